"""`raftreg kv sync` and `kv export --dir`, and what they share with `kv import`."""

import base64
import json
import os
import shlex
import shutil
import signal

import pytest

from raftreg.cli.common.transport import Client, Unreachable
from raftreg.cli.kv import changes as kv_changes
from raftreg.cli.kv import sync as kv_sync
from raftreg.model.keys import LOCK_FLAG, SEMAPHORE_FLAG
from tests.cli.test_cli import Runner, Stranger
from tests.cli.test_kv_history import exported, versions
from tests.dev_node import DevNode
from tests.e2e.cluster import request

pytestmark = pytest.mark.quick

FILES = {
    "bom.yml": b"\xef\xbb\xbfa: 1\r\nb: 2\r\n",
    "with space/größe 中文?#%41.txt": "wert ä".encode("utf-16"),
    "deep/er/empty": b"",
    "binary": bytes(range(256)),
    "large": b"x" * 512 * 1024,
}


def fill(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return str(directory)


def files_in(directory):
    return {
        str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()
    }


def values(cli, prefix):
    rows = json.loads(cli.output("kv", "export", prefix))
    return {row["key"].removeprefix(prefix): base64.b64decode(row["value"]) for row in rows}


def revert(cli, output):
    """Run the printed commands, and return how many there were."""
    commands = [
        shlex.split(line)[1:] for line in output.splitlines() if line.startswith("  raftreg kv rollback")
    ]
    for command in commands:
        cli.output(*command)
    return len(commands)


def acquire(node, key):
    session = request(node.port, "PUT", "/v1/session/create").json()["ID"]
    assert request(node.port, "PUT", f"/v1/kv/{key}?acquire={session}", b"held").json() is True


def before_write(monkeypatch, number, action):
    """Call `action` just before the batch with that number, counted from 1, is sent."""
    original, seen = kv_changes.BatchWriter.write, []

    def write(self, batch):
        seen.append(batch)
        if len(seen) == number:
            action()
        return original(self, batch)

    monkeypatch.setattr(kv_changes.BatchWriter, "write", write)


def test_files_arrive_byte_for_byte_and_a_second_run_writes_nothing(cli, tmp_path, monkeypatch):
    source = fill(tmp_path / "in", FILES | {".git/config": b"token", "deep/.env": b"secret"})
    assert "no rule keeps the history" in cli.output("kv", "sync", source, "bytes")
    assert FILES == values(cli, "bytes/")
    monkeypatch.delattr(kv_changes.BatchWriter, "write")
    assert cli.output("kv", "sync", source, "bytes/", "--delete").startswith("nothing to change")
    assert "exported 5 keys" in cli.output("kv", "export", "bytes", "--dir", str(tmp_path / "out"))
    assert FILES == files_in(tmp_path / "out")


@pytest.mark.parametrize(
    ("count", "commands"), [(3, 1), (300, 1), pytest.param(1100, 9, marks=pytest.mark.slow)]
)
def test_the_printed_command_reverts_the_whole_change(cli, tmp_path, count, commands):
    prefix = f"it's {count}/"
    cli.output("kv", "rule", "set", prefix)
    cli.output("kv", "put", f"{prefix}old", "1")
    cli.output("kv", "put", f"{prefix}0", "1", "--flags", "7")
    source = fill(tmp_path, {str(number): b"2" for number in range(count)})
    dry_run = cli.output("kv", "sync", source, prefix, "--delete", "--dry-run")
    assert (commands > 1) == ("too large for one rollback" in dry_run)
    output = cli.output("kv", "sync", source, prefix, "--delete", "--why", "c0ffee")
    assert f"({count - 1} created, 1 updated, 1 deleted)" in output
    newest = versions(cli, f"{prefix}0")[0]
    assert ("c0ffee", 7, count) == (newest["Why"], newest["Flags"], len(values(cli, prefix)))
    assert commands == revert(cli, output)
    assert {"old": b"1", "0": b"1"} == values(cli, prefix)


def test_the_revert_command_names_the_same_cluster(cli, tmp_path):
    cli.output("kv", "rule", "set", "where/")
    options = ["--http-addr", cli.address, "--dc", "dc1"]
    result = json.loads(cli.output("kv", "sync", fill(tmp_path, {"a": b"1"}), "where/", "--json", *options))
    assert [{"Key": "where/a", "Action": "create"}] == result["Changes"]
    assert options == result["Revert"][0].split()[-4:]


def test_a_dry_run_prints_a_diff(cli, tmp_path):
    cli.output("kv", "rule", "set", "dry/")
    cli.output("kv", "import", "-", given=exported({"dry/a": b"x\ny\n", "dry/gone": b"1"}))
    source = fill(tmp_path, {"a": b"x\nz\n", "new": b"n"})
    assert [
        *("--- dry/a", "+++ dry/a", "@@ -1,2 +1,2 @@", " x", "-y", "+z"),
        *("--- dry/new (absent)", "+++ dry/new", "@@ -0,0 +1 @@", "+n"),
        *("--- dry/gone", "+++ dry/gone (absent)", "@@ -1 +0,0 @@", "-1"),
        "dry run: 3 keys would change (1 created, 1 updated, 1 deleted)",
    ] == cli.output("kv", "sync", source, "dry/", "--delete", "--dry-run").splitlines()
    assert {"a": b"x\ny\n", "gone": b"1"} == values(cli, "dry/")


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_everything_is_validated_before_the_first_write(cli, tmp_path, options):
    cli.output("kv", "rule", "set", "valid/", "--format", "json")
    files = {f"k{number}": b"1" for number in range(100, 300)} | {"k250": b"{", "z": b"\xef\xbb\xbf1"}
    result = cli.run("kv", "sync", fill(tmp_path, files), "valid/", *options)
    first, second, last = result.stderr.splitlines()
    assert f'{tmp_path}/k250: invalid value for key "valid/k250": line 1' in first
    assert (True, True) == (f"{tmp_path}/z: " in second, "byte order mark" in second)
    assert (1, "raftreg: found 2 problems; nothing was changed") == (result.exit_code, last)
    given = exported({f"valid/{name}": value for name, value in files.items()})
    result = cli.run("kv", "import", "-", *options, given=given)
    assert (1, True) == (result.exit_code, '"valid/k250"' in result.stderr)
    assert {} == values(cli, "valid/")


def test_delete_spares_locks_neighbours_and_keys_that_no_file_can_have(cli, node, tmp_path):
    spared = {"2/a": b"1", "": b"1", "/job/.lock": b"1", "/folder/": b""}
    cli.run(
        "kv",
        "import",
        "-",
        given=exported({f"app{name}": one for name, one in (spared | {"/x": b""}).items()}),
    )
    acquire(node, "app/leader")
    assert "add --yes" in cli.failure("kv", "sync", fill(tmp_path, {".keep": b""}), "app", "--delete")
    result = cli.run("kv", "sync", str(tmp_path), "app", "--delete", "--yes")
    assert (0, True) == (result.exit_code, '"app/leader" is not deleted, because a session' in result.stderr)
    assert spared | {"/leader": b"held"} == values(cli, "app")
    result = cli.run("kv", "sync", fill(tmp_path, {"a": b"1", "leader": b"mine"}), "app")
    assert (1, True) == (result.exit_code, 'a session holds the lock on "app/leader"' in result.stderr)
    assert spared | {"/leader": b"held"} == values(cli, "app")


def test_prune_spares_a_semaphore_in_use_and_export_skips_released_locks(cli, node, tmp_path):
    for key, flags in (("used", SEMAPHORE_FLAG), ("unused", SEMAPHORE_FLAG), ("released", LOCK_FLAG)):
        request(node.port, "PUT", f"/v1/kv/slots/{key}/.lock?flags={flags}", b"{}")
    acquire(node, "slots/used/holder")
    result = cli.run("kv", "export", "slots/", "--dir", str(tmp_path))
    assert (0, {}) == (result.exit_code, files_in(tmp_path))
    cli.run("kv", "import", "-", "--prune", "slots/", given=exported({"slots/a": b"1"}))
    assert {"a", "used/.lock", "used/holder"} == set(values(cli, "slots/"))


@pytest.mark.parametrize("command", ["sync", "import"])
@pytest.mark.parametrize("key", ["k250", "k299", "old"])
def test_a_concurrent_lock_stops_the_run_and_survives(cli, node, tmp_path, monkeypatch, command, key):
    prefix, files = f"race-{command}-{key}/", {f"k{number}": b"2" for number in range(100, 300)}
    before = {"k250": b"1", "old": b"1"}
    cli.output("kv", "rule", "set", prefix)
    cli.output("kv", "import", "-", given=exported({prefix + name: one for name, one in before.items()}))
    before_write(monkeypatch, 2, lambda: acquire(node, prefix + key))
    if command == "sync":
        result = cli.run("kv", "sync", fill(tmp_path, files), prefix, "--delete")
    else:
        given = exported({prefix + name: one for name, one in files.items()})
        result = cli.run("kv", "import", "-", "--prune", prefix, given=given)
    assert 1 == result.exit_code
    assert f'changed 128 of 201 keys: another client changed or locked "{prefix}{key}"' in result.stderr
    created = [line.removeprefix(f"created {prefix}") for line in result.stdout.splitlines()[:-2]]
    assert before | {key: b"held"} | dict.fromkeys(created, b"2") == values(cli, prefix)
    assert 1 == revert(cli, result.stdout)
    assert before | {key: b"held"} == values(cli, prefix)


def test_a_single_write_does_not_overwrite_a_concurrent_one(cli, node, tmp_path, monkeypatch):
    before_write(monkeypatch, 1, lambda: request(node.port, "PUT", "/v1/kv/single/a", b"theirs"))
    assert "changed 0 of 1 key: another" in cli.failure("kv", "sync", fill(tmp_path, {"a": b"1"}), "single/")
    assert {"a": b"theirs"} == values(cli, "single/")


@pytest.mark.parametrize("cause", ["lost response", "interrupted"])
def test_a_batch_with_an_unknown_outcome_is_reported_and_reverted(cli, tmp_path, monkeypatch, cause):
    original = kv_changes.BatchWriter.write

    def write(self, batch):
        index = original(self, batch)
        if self.applied and cause == "interrupted":
            signal.raise_signal(signal.SIGTERM)
        if self.applied:
            raise Unreachable(cause)
        return index

    monkeypatch.setattr(kv_changes.BatchWriter, "write", write)
    cli.output("kv", "rule", "set", f"{cause}/")
    result = cli.run("kv", "sync", fill(tmp_path, {f"k{number}": b"" for number in range(100, 230)}), cause)
    assert f"changed 128 of 130 keys, and the outcome for 2 more is unknown: {cause}" in result.stderr
    assert (1, True) == (result.exit_code, f"may have created {cause}/k229" in result.stdout)
    assert (1, {}) == (revert(cli, result.stdout), values(cli, f"{cause}/"))


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda path: path.symlink_to("../secret"), "leaves the directory"),
        (lambda path: path.symlink_to(".."), "leaves the directory"),
        (lambda path: path.symlink_to(".git/config"), "link to a dot file"),
        (lambda path: path.symlink_to("."), "inside another such link"),
        (lambda path: path.symlink_to("missing"), "cannot be read: No such file"),
        (lambda path: path.symlink_to("bad"), "cannot be read"),
        (lambda path: path.write_bytes(b"x" * (512 * 1024 + 1)), "has 524289 bytes"),
        (lambda path: path.with_name("bad\udcff").touch(), "not valid UTF-8"),
        (os.mkfifo, "not a regular file"),
    ],
)
def test_a_file_that_cannot_be_synced_is_named(cli, tmp_path, create, message):
    fill(tmp_path, {"secret": b"s", "in/good": b"1", "in/.git/config": b"s"})
    create(tmp_path / "in/bad")
    result = cli.run("kv", "sync", str(tmp_path / "in"), "unread/")
    line = result.stderr.splitlines()[0]
    assert (1, True, True) == (result.exit_code, f"{tmp_path}/in/bad" in line, message in line)
    assert {} == values(cli, "unread/")


def test_links_inside_the_directory_are_followed_as_in_a_config_map(cli, tmp_path):
    fill(tmp_path, {"in/..2030/a": b"1", "in/..2030/sub/b": b"2"})
    for name, target in {
        "in/..data": "..2030",
        "in/a": "..data/a",
        "in/sub": "..data/sub",
        "link": "in",
    }.items():
        (tmp_path / name).symlink_to(target)
    cli.output("kv", "sync", str(tmp_path / "link"), "linked/")
    assert {"a": b"1", "sub/b": b"2"} == values(cli, "linked/")


def test_export_writes_nothing_outside_the_directory(cli, tmp_path):
    outside = {"outside/file": b"mine", "outside/hard": b"mine"}
    fill(tmp_path, outside | {"out/unrelated": b"u"})
    (tmp_path / "out/folder").symlink_to("../outside")
    (tmp_path / "out/link").symlink_to("../outside/file")
    (tmp_path / "out/hard").hardlink_to(tmp_path / "outside/hard")
    bad = [
        "../up",
        f"{tmp_path}/abs",
        "a/../../up",
        ".git/hooks/x",
        "folder/x",
        "link",
        "both",
        "n" * 300,
        "\0",
        "d/",
    ]
    good = ["both/inner", "hard"]
    cli.run("kv", "import", "-", given=exported({f"names/{name}": b"v" for name in bad + good}))
    result = cli.run("kv", "export", "names/", "--dir", str(tmp_path / "out"))
    assert (1, len(bad)) == (result.exit_code, result.stderr.count("is not exported: "))
    expected = outside | {"out/unrelated": b"u", "out/link": b"mine"} | {f"out/{name}": b"v" for name in good}
    assert expected == files_in(tmp_path)


def test_a_rollout_stages_the_change(cli, tmp_path):
    cli.output("services", "register", "staged", "--address", "127.0.0.1", "--port", "1")
    cli.output("kv", "put", "stage/old", "1")
    command = ("kv", "sync", fill(tmp_path, {"a": b"2"}), "stage/", "--delete", "--rollout", "staged")
    assert 2 == cli.run(*command).exit_code
    command += ("--steps", "10,50", "--wait", "7m", "--why", "c0ffee")
    assert '"stage/a" has no rule' in cli.run(*command, "--dry-run").stderr
    cli.output("kv", "rule", "set", "stage/")
    rollout = json.loads(cli.output(*command, "--json"))["Rollout"]
    status = json.loads(cli.output("kv", "rollout", "status", rollout, "--json"))
    assert ([10, 50], "7m0s", "c0ffee") == (status["Steps"], status["Wait"], status["Why"])
    assert {"old": b"1"} == values(cli, "stage/")
    assert "this change aborts it" in cli.run(*command[:4], "--dry-run").stderr
    cli.output("kv", "rollout", "promote", rollout)
    assert {"a": b"2"} == values(cli, "stage/")


@pytest.mark.parametrize("commit", [{"a": b"2"}, {"b": b"2"}])
def test_a_reverted_commit_names_the_rollout_that_would_still_release_it(cli, tmp_path, commit):
    name, before = tmp_path.name, fill(tmp_path / "before", {"a": b"1"})
    cli.output("services", "register", "undone", "--address", "127.0.0.1", "--port", "3")
    cli.output("kv", "rule", "set", f"{name}/")
    cli.output("kv", "sync", before, name)
    options = (name, "--delete", "--rollout", "undone", "--steps", "50")
    after = fill(tmp_path / "after", {"a": b"1"} | commit)
    assert 2 == cli.run("kv", "sync", after, *options[:-1], "50,10", "--dry-run").exit_code
    abort = f"rollout abort {json.loads(cli.output('kv', 'sync', after, *options, '--json'))['Rollout']}"
    assert abort in cli.failure("kv", "sync", before, *options)
    for arguments in (options[:2], (*options, "--dry-run")):
        result = cli.run("kv", "sync", before, *arguments)
        assert (0, True) == (result.exit_code, abort in result.stderr)
    cli.output("kv", *abort.split())
    assert "nothing to change" in cli.output("kv", "sync", before, *options)


def test_a_write_just_before_the_rollout_starts_aborts_it(cli, node, tmp_path, monkeypatch):
    cli.output("services", "register", "late", "--address", "127.0.0.1", "--port", "2")
    cli.output("kv", "rule", "set", "late/")
    original = kv_sync._stage

    def stage(*arguments):
        request(node.port, "PUT", "/v1/kv/late/a", b"theirs")
        original(*arguments)

    monkeypatch.setattr(kv_sync, "_stage", stage)
    source = fill(tmp_path, {"a": b"2"})
    message = cli.failure("kv", "sync", source, "late/", "--rollout", "late", "--steps", "50")
    assert (
        "aborted"
        == json.loads(cli.output("kv", "rollout", "status", message.split()[-3], "--json"))["Status"]
    )


def test_a_reader_can_dry_run_and_a_partial_writer_writes_nothing(tmp_path):
    with DevNode(node="n1") as node:
        cli = Runner(node.address)
        root = json.loads(cli.run("acl", "bootstrap", "--json").stdout)["SecretID"]
        client = Client(*kv_sync.client_for(node.address).addresses, token=lambda: root)
        client.put("/v1/raftreg/acl/mode", {"Mode": "deny"})
        client.put("/v1/raftreg/kv/rules/app/", {"Format": "json"})

        def run(rules, *options):
            policy = client.put(
                "/v1/acl/policy", {"Name": f"p{len(rules)}-{len(options)}", "Rules": rules}
            ).json()
            token = client.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}).json()["SecretID"]
            (tmp_path / ".token").write_text(token)
            return cli.run(
                "kv", "sync", str(tmp_path), "app/", "--token-file", str(tmp_path / ".token"), *options
            )

        fill(tmp_path, {f"k{number}": b"1" for number in range(130)} | {"z": b"1"})
        reader = 'key_prefix "app/" { policy = "read" }'
        assert 0 == run(reader, "--dry-run").exit_code
        client.put("/v1/agent/service/register", {"Name": "web"})
        assert '"web" was not checked' in run(reader, "--dry-run", "--rollout", "web", "--steps", "50").stderr
        assert "403" in run('key_prefix "other/" { policy = "write" }', "--dry-run").stderr
        result = run(reader + ' key_prefix "app/k" { policy = "write" }')
        assert (1, True) == (result.exit_code, 'the token may not write "app/z"' in result.stderr)
        assert 404 == client.call("GET", "/v1/kv/app/", {"keys": True}, accept=(200, 404)).status
        client.call("PUT", "/v1/kv/app/hidden", body=b"1")
        run('key_prefix "app/k" { policy = "read" }', "--dry-run")
        assert 2 == cli.run("kv", "diff", "app/", "--token-file", str(tmp_path / ".token")).exit_code


@pytest.mark.parametrize(
    "words", [("", "--delete"), ("a/", "--steps", "10"), ("a/", "--rollout", "", "--steps", "1")]
)
def test_wrong_usage_exits_with_2(cli, tmp_path, words):
    assert 2 == cli.run("kv", "sync", fill(tmp_path, {"a": b""}), *words).exit_code


def test_an_empty_argument_is_not_the_current_directory(cli):
    assert 2 == cli.run("kv", "sync", "", "a/").exit_code
    assert 2 == cli.run("kv", "export", "a/", "--dir", "").exit_code


def test_an_older_node_is_detected_with_a_small_request(tmp_path):
    with Stranger(b"", status=404) as old:
        cli = Runner(old.address)
        assert "upgrade that node" in cli.failure("kv", "sync", fill(tmp_path, {"a": bytes(200_000)}), "a/")
        result = cli.run("kv", "import", "-", "--dry-run", given=exported({"a": bytes(200_000)}))
    assert (0, True) == (result.exit_code, "not validated in advance" in result.stderr)
    assert max(int(headers.get("Content-Length", 0)) for headers in old.seen) < 100


def test_delete_needs_yes_for_an_empty_directory_with_keys(cli, tmp_path):
    source = fill(
        tmp_path, {"a": b"1", "lib/a": b"1", "lib/shared/db/x": b"1", "lib/shared/.git": b"", "gone/x": b"1"}
    )
    command = ("kv", "sync", source, "module/", "--delete")
    cli.output(*command)
    shutil.rmtree(tmp_path / "gone")
    (tmp_path / "without-keys").mkdir()
    assert "deleted module/gone/x" in cli.output(*command)
    shutil.rmtree(tmp_path / "lib/shared/db")
    assert "lib/shared has no files" in cli.failure(*command, "--dry-run")
    assert "lib/shared has no files" in cli.failure(*command)
    assert "deleted module/lib/shared/db/x" in cli.output(*command, "--yes")


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_nothing_is_written_after_a_concurrent_change_of_a_matching_key(
    cli, node, tmp_path, monkeypatch, method
):
    prefix = f"mixed-{method}/"
    cli.output("kv", "sync", fill(tmp_path, {"host": b"0", "port": b"0"}), prefix)
    before_write(monkeypatch, 1, lambda: request(node.port, method, f"/v1/kv/{prefix}port", b"1"))
    message = cli.failure("kv", "sync", fill(tmp_path, {"host": b"1"}), prefix)
    assert f'another client changed or locked "{prefix}port"' in message
    assert b"0" == values(cli, prefix)["host"]


@pytest.mark.parametrize("command", ["sync", "import"])
def test_a_key_that_was_created_concurrently_fails_a_run_that_deletes(
    cli, node, tmp_path, monkeypatch, command
):
    prefix = f"extra-{command}/"
    before_write(monkeypatch, 1, lambda: request(node.port, "PUT", f"/v1/kv/{prefix}theirs", b"1"))
    if command == "sync":
        result = cli.run("kv", "sync", fill(tmp_path, {"mine": b"1"}), prefix, "--delete")
    else:
        result = cli.run("kv", "import", "-", "--prune", prefix, given=exported({f"{prefix}mine": b"1"}))
    assert 1 == result.exit_code
    assert f'another client changed "{prefix}theirs"' in result.stderr
    assert "a mixture of both changes" in result.stderr


def test_the_second_of_two_simultaneous_rollouts_is_aborted(cli, node, tmp_path, monkeypatch):
    cli.output("services", "register", "twice", "--address", "127.0.0.1", "--port", "4")
    cli.output("kv", "rule", "set", "twice/")
    cli.output("kv", "sync", fill(tmp_path, {"host": b"0", "port": b"0"}), "twice/")
    original = kv_sync._stage

    def stage(*arguments):
        other = {"Service": "twice", "Steps": [50], "Changes": [{"Key": "twice/port", "Value": "1"}]}
        request(node.port, "POST", "/v1/raftreg/kv/rollouts", json.dumps(other).encode())
        original(*arguments)

    monkeypatch.setattr(kv_sync, "_stage", stage)
    source = fill(tmp_path, {"host": b"1"})
    message = cli.failure("kv", "sync", source, "twice/", "--rollout", "twice", "--steps", "50")
    assert "another client started a rollout" in message
    assert "0\n" == cli.output("kv", "get", "twice/host", "--instance", "twice")


def test_a_dry_run_checks_the_service_of_a_rollout(cli, node, tmp_path):
    cli.output("kv", "rule", "set", "typo/")
    command = (
        "kv",
        "sync",
        fill(tmp_path, {"a": b"1"}),
        "typo/",
        "--rollout",
        "wbe",
        "--steps",
        "50",
        "--dry-run",
    )
    assert 'the service "wbe" does not exist' in cli.failure(*command)
    request(node.port, "PUT", "/v1/agent/service/register", b'{"Name": "wbe", "Check": {"TTL": "1h"}}')
    result = cli.run(*command)
    assert 0 == result.exit_code
    assert "has no healthy instance" in result.stderr
