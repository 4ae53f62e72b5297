"""`raftreg kv`: rules, history, diff, rollback, rollouts, and imports that prune."""

import base64
import json
from pathlib import Path

import pytest

from tests.cli.test_cli import Runner, Stranger
from tests.cli.test_kv_commands import Editor, kept
from tests.cli.test_streaming_commands import following, line_of
from tests.e2e.cluster import request

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def login_name(monkeypatch):
    monkeypatch.setenv("LOGNAME", "deploy")


def versions(cli, key):
    return json.loads(cli.output("kv", "history", key, "--json"))


def write(cli, key, *values):
    """Put the key's folder under a rule, write each value, and return the indexes."""
    cli.output("kv", "rule", "set", key.partition("/")[0] + "/")
    for value in values:
        cli.output("kv", "put", key, "-", given=value)
    return [one["Index"] for one in reversed(versions(cli, key)[: len(values)])]


def exported(values):
    rows = [{"key": key, "value": base64.b64encode(value).decode()} for key, value in values.items()]
    return json.dumps(rows).encode()


def test_a_schema_file_with_a_repeated_name_is_rejected(cli, tmp_path):
    (tmp_path / "s.json").write_text('{"properties": {}, "properties": {}}')
    message = cli.failure("kv", "rule", "set", "twice/", "--schema", f"@{tmp_path}/s.json")
    assert 's.json: duplicate name "properties"' in message


def test_rules_are_set_listed_and_deleted(cli, tmp_path):
    (tmp_path / "schema.json").write_text('{"type": "integer"}')
    cli.output("kv", "put", "rule/old", "text")
    options = ("--history", "0", "--format", "yaml", "--schema", f"@{tmp_path}/schema.json")
    result = cli.run("kv", "rule", "set", "rule/", *options)
    assert (0, 'stored the rule for "rule/"\n') == (result.exit_code, result.stdout)
    assert 'already stored: invalid value for key "rule/old"' in result.stderr
    assert ["rule/", "0", "yaml", "yes"] in [
        row.split() for row in cli.output("kv", "rule", "list").splitlines()
    ]
    assert {"type": "integer"} in [
        one["Schema"] for one in json.loads(cli.output("kv", "rule", "list", "--json"))
    ]
    assert 'invalid value for key "rule/new"' in cli.failure("kv", "put", "rule/new", "text")
    assert 'deleted the rule for "rule/"\n' == cli.output("kv", "rule", "delete", "rule/", "--why", "x")
    assert cli.failure("kv", "rule", "delete", "rule/").startswith('no rule for "rule/"')
    cli.output("kv", "put", "rule/new", "text")


@pytest.mark.parametrize(
    ("schema", "message"),
    [("schema.json", "use @FILE"), ("@absent", "cannot be read"), ("null", "must be an object")],
)
def test_an_unusable_schema_is_rejected(cli, schema, message):
    assert message in cli.failure("kv", "rule", "set", "never/", "--schema", schema)


def test_history_shows_who_and_why_as_plain_text(cli):
    write(cli, "log/a", b"\xff\x00", b"long " * 50)
    cli.output("kv", "put", "log/a", "\x1b[2J", "--why", "回滚 100%")
    cli.output("kv", "delete", "log/a", "--why", "unused")
    head, deleted, escaped, long, binary = cli.output("kv", "history", "log/a").splitlines()
    assert ["Index", "Time", "Kind", "Who", "From", "Why", "Value"] == head.split()
    assert ["delete", "deploy", "127.0.0.1", "unused", "(deleted)"] == deleted.split()[2:]
    assert ["回滚", "100%", r"\x1b[2J"] == escaped.split()[-3:]
    assert long.endswith("...")
    assert binary.endswith("(2 bytes)")
    assert "only keys with a rule" in cli.failure("kv", "history", "elsewhere")
    assert 2 == cli.run("kv", "put", "log/a", "", "--why", "x" * 257).exit_code


def test_a_purge_below_a_folder_key_needs_recurse(cli):
    cli.output("kv", "put", "folder/", "")
    write(cli, "folder/a", b"1", b"2")
    result = cli.run("kv", "history", "folder/", "--purge")
    assert "purged the earlier versions of folder/\n" == result.stdout
    assert "add `--recurse`" in result.stderr
    assert 2 == len(versions(cli, "folder/a"))
    cli.output("kv", "history", "folder/", "--purge", "--recurse")
    assert 1 == len(versions(cli, "folder/a"))


def test_an_old_version_can_be_read_until_it_is_purged(cli):
    first, _ = write(cli, "secret/a", b"hunter2", b"clean")
    assert "hunter2\n" == cli.output("kv", "get", "secret/a", "--at", str(first))
    assert "purged the earlier versions of secret/a\n" == cli.output("kv", "history", "secret/a", "--purge")
    assert 1 == len(versions(cli, "secret/a"))
    message = cli.failure("kv", "get", "secret/a", "--at", str(first))
    assert ("410" in message, "{" in message) == (True, False)
    assert 2 == cli.run("kv", "diff", "secret/a").exit_code


def test_diff_exits_with_1_for_a_difference_and_2_for_an_error(cli):
    first, second, third = write(cli, "diff/a", b"a\nb\n", b"a\nc\n", b"a\nb\n")
    result = cli.run("kv", "diff", "diff/a")
    expected = f"--- diff/a at index {second}\n+++ diff/a at index {third}\n@@ -1,2 +1,2 @@\n a\n-c\n+b\n"
    assert (1, expected) == (result.exit_code, result.stdout)
    assert "" == cli.output("kv", "diff", "diff/a", "--from", str(first))
    assert cli.run("kv", "diff", "diff/a", "--to", str(second)).stdout.endswith("-b\n+c\n")
    assert "(absent)" in cli.run("kv", "diff", "diff/a", "--to", str(first)).stdout
    assert 2 == cli.run("kv", "diff", "diff/none").exit_code


@pytest.mark.parametrize(
    ("old", "command", "line"),
    [
        (b"a", ("put", "a\n"), "the final newline was added"),
        (b"\xff", ("put", "ab"), "binary values differ: 1 and 2 bytes"),
        (b"a", ("put", "a", "--flags", "7"), "the flags changed from 0 to 7"),
        (b"", ("delete",), "the key was deleted"),
    ],
)
def test_diff_names_differences_that_lines_do_not_show(cli, old, command, line):
    write(cli, "diff/b", old)
    cli.output("kv", command[0], "diff/b", *command[1:])
    result = cli.run("kv", "diff", "diff/b")
    assert (1, [line]) == (result.exit_code, result.stdout.splitlines()[2:])


def test_rollback_of_a_key_and_of_a_prefix(cli):
    first, _ = write(cli, "back/a", b"1", b"2")
    message = cli.output("kv", "rollback", "back/a", "--why", "too slow")
    newest = versions(cli, "back/a")[0]
    assert f"rolled back back/a at index {newest['Index']}\n" == message
    assert ("rollback", "deploy", "too slow") == (newest["Kind"], newest["Who"], newest["Why"])
    assert cli.output("kv", "rollback", "back/", "--to", newest["Time"]).startswith("nothing to roll back")
    write(cli, "back/a", b"3")
    write(cli, "back/b", b"new")
    lines = cli.output("kv", "rollback", "back/", "--to", str(first)).splitlines()
    assert (True, ["  back/a", "  back/b"]) == (lines[0].startswith("rolled back 2 keys"), lines[1:])
    assert {"back/a": (b"1", 0)} == kept(cli, "back/")


def test_undo_overwrites_a_later_change_only_with_force(cli):
    _, second, _ = write(cli, "undo/a", b"1", b"2", b"3")
    undo = ("kv", "rollback", "undo/", "--undo", str(second))
    assert f"undo/a changed after index {second}; --force" in cli.failure(*undo)
    assert ["undo/a"] == json.loads(cli.output(*undo, "--force", "--json"))["Keys"]
    assert "1\n" == cli.output("kv", "get", "undo/a")


def test_history_and_diff_of_a_prefix_include_deleted_keys(cli):
    write(cli, "hour/a", b"1")
    (index,) = write(cli, "hour/b", b"old")
    cli.output("kv", "put", "hour/a", "2")
    cli.output("kv", "delete", "hour/b")
    rows = [
        row.split()[2:4] for row in cli.output("kv", "history", "hour/", "--since", str(index)).splitlines()
    ]
    assert [["Key", "Kind"], ["hour/b", "delete"], ["hour/a", "set"]] == rows
    assert (
        "newest 1 of 4 versions" in cli.run("kv", "history", "hour/", "--since", "1h", "--limit", "1").stderr
    )
    result = cli.run("kv", "diff", "hour/", "--since", str(index))
    lines = [line for line in result.stdout.splitlines() if not line.startswith(("---", "+++", "@@"))]
    assert (1, ["-1", "+2", "-old"]) == (result.exit_code, lines)
    assert "hour/a" not in cli.run("kv", "diff", "hour/").stdout
    assert "all keys under hour/" in cli.output("kv", "history", "hour/", "--purge")
    assert 2 == len(versions(cli, "hour/"))
    result = cli.run("kv", "diff", "hour/", "--since", str(index))
    assert (2, True) == (result.exit_code, 'cannot compare "hour/a"' in result.stderr)


def test_a_dry_run_prints_the_changes_and_makes_none(cli):
    first, _ = write(cli, "dry/a", b"1", b"2")
    write(cli, "dry/b", b"new")
    lines = cli.output("kv", "rollback", "dry/", "--to", str(first), "--dry-run").splitlines()
    assert {"-2", "+1", "-new", "+++ dry/b (absent)"} <= set(lines)
    assert "dry run: 2 keys would change, of which 1 would be deleted" == lines[-1]
    assert {"dry/a": (b"2", 0), "dry/b": (b"new", 0)} == kept(cli, "dry/")
    assert "Unix time, use 2030-03-17T17:46:40.000Z" in cli.failure(
        "kv", "rollback", "dry/a", "--to", "1900000000"
    )


def test_a_terminal_gets_a_prompt_before_keys_are_deleted_or_left_out(cli, monkeypatch):
    write(cli, "prompt/short", b"1")
    first, _ = write(cli, "prompt/a", b"1", b"2")
    write(cli, "prompt/short", b"2")
    write(cli, "prompt/new", b"1")
    cli.output("kv", "history", "prompt/short", "--purge")
    command, before = ("kv", "rollback", "prompt/", "--to", str(first)), kept(cli, "prompt/")
    message = cli.failure(*command)
    assert ('"prompt/short"' in message, "--skip-missing" in message) == (True, True)
    monkeypatch.setattr("raftreg.cli.kv.history._is_terminal", lambda: True)
    for replies in (b"n\n", b"y\nn\n"):
        assert (1, before) == (cli.run(*command, given=replies).exit_code, kept(cli, "prompt/"))
    result = cli.run(*command, given=b"y\ny\n")
    assert ("  prompt/new\n" in result.stderr, 'did not roll back "prompt/short"' in result.stderr) == (
        True,
        True,
    )
    assert {"prompt/a": (b"1", 0), "prompt/short": (b"2", 0)} == kept(cli, "prompt/")
    write(cli, "prompt/new", b"1")
    assert "  prompt/new\n" in cli.run(*command, "--skip-missing", "--yes").stdout


def test_a_rollback_that_leaves_out_a_setting_fails(cli, node, monkeypatch):
    def acquire(key):
        assert request(node.port, "PUT", f"/v1/kv/part/{key}?acquire={session}", b"held").json()

    session = request(node.port, "PUT", "/v1/session/create").json()["ID"]
    write(cli, "part/held", b"1")
    first, _ = write(cli, "part/a", b"1", b"2")
    command = ("kv", "rollback", "part/", "--to", str(first))
    acquire("leader")
    assert 0 == cli.run(*command, "--dry-run").exit_code
    acquire("held")
    with monkeypatch.context() as patched:
        patched.setattr("raftreg.cli.kv.history._is_terminal", lambda: True)
        assert (1, b"2") == (cli.run(*command, given=b"n\n").exit_code, kept(cli, "part/")["part/a"][0])
    for result in (cli.run(*command, "--dry-run"), cli.run(*command)):
        assert (1, True) == (result.exit_code, '"part/held": a session holds' in result.stderr)
    assert b"1" == kept(cli, "part/")["part/a"][0]
    assert 0 == cli.run(*command, "--skip-missing").exit_code


@pytest.mark.parametrize("command", ["diff a", "history a/", "history a/ --purge", "rollback a --dry-run"])
def test_a_node_without_the_route_is_named_as_too_old(command):
    with Stranger(b"", status=404) as old:
        assert "is too old for" in Runner(old.address).run("kv", *command.split()).stderr


@pytest.mark.parametrize(
    ("command", "status", "body", "headers"),
    [
        ("rollback upgrade/a --dry-run", 404, b"", {}),
        ("history upgrade/", 404, b"", {"X-Consul-Index": "6"}),
        ("rollback upgrade/ --to 1h --skip-missing", 400, b'json: unknown field "SkipMissing"', {}),
        ("get upgrade/a --at 0s", 400, b"Invalid at: give an index, or a time such as", {}),
    ],
)
def test_the_next_address_is_tried_if_a_node_is_too_old(cli, command, status, body, headers):
    cli.output("kv", "rule", "set", "upgrade/")
    cli.output("kv", "put", "upgrade/a", "1")
    cli.output("kv", "put", "upgrade/a", "2")
    with Stranger(body, status=status, headers=headers) as old:
        result = Runner(f"{old.address},{cli.address}").run("kv", *command.split())
    assert old.seen
    assert 0 == result.exit_code, result.stderr


def test_rollback_reports_a_cluster_that_is_too_old():
    with Stranger(b"needs feature level 7", status=409) as old:
        assert "needs feature level 7" in Runner(old.address).failure("kv", "rollback", "a")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("kv rollback a/", "a prefix needs --to"),
        ("kv rollback a --undo 5", "--undo needs a prefix"),
        ("kv rollback a/ --undo 5 --to 4", "cannot be used together"),
        ("kv rollout start web --percent 5", "no change was given"),
        ("kv rollout start web a --percent 5", "expected KEY=VALUE"),
        ("kv rollout start web a=1", "exactly one of"),
        ("kv rollout start web a=1 --steps half", "expected percentages"),
        ("kv rollout start web a=1 --percent 5 --wait 1m", "--wait needs --steps"),
        ("kv import - --prune=", "--prune needs a prefix"),
        ("watch services --instance web-1", "only to watch key and watch prefix"),
    ],
)
def test_wrong_usage_is_explained(cli, command, message):
    result = cli.run(*command.split())
    assert (2, True) == (result.exit_code, message in result.stderr)


def test_import_prunes_in_one_transaction_that_can_be_undone(cli):
    cli.output("kv", "rule", "set", "sync/")
    same = {f"sync/same/{number}": b"0" for number in range(200)}
    cli.output("kv", "import", "-", given=exported(same | {"sync/old": b"1", "sync/a": b"1", "synced": b"1"}))
    before = kept(cli, "sync")
    new = {f"sync/new/{number}": b"2" for number in range(126)}
    file, command = exported(same | {"sync/a": b"2"} | new), ("kv", "import", "-", "--prune", "sync/")
    assert [
        "update sync/a",
        *(f"create {key}" for key in new),
        "delete sync/old",
        "dry run: 128 keys would change",
    ] == cli.output(*command, "--dry-run", given=file).splitlines()
    assert before == kept(cli, "sync")
    assert "stored 327 keys, deleted 1 key\n" == cli.output(*command, "--why", "release", given=file)
    assert {*same, *new, "sync/a", "synced"} == kept(cli, "sync").keys()
    changed, deleted = versions(cli, "sync/a")[0], versions(cli, "sync/old")[0]
    assert (changed["Index"], "release") == (deleted["Index"], deleted["Why"])
    cli.output("kv", "rollback", "sync/", "--undo", str(changed["Index"]))
    assert before == kept(cli, "sync")


def test_import_does_not_prune_a_held_lock(cli, node):
    session = json.loads(request(node.port, "PUT", "/v1/session/create", b"").body)["ID"]
    request(node.port, "PUT", f"/v1/kv/pruned/leader?acquire={session}", b"me")
    cli.output("kv", "put", "pruned/old", "1")
    result = cli.run("kv", "import", "-", "--prune", "pruned/", given=exported({"pruned/a": b"1"}))
    assert (0, True) == (result.exit_code, '"pruned/leader" is not deleted' in result.stderr)
    assert {"pruned/a", "pruned/leader"} == kept(cli, "pruned/").keys()


def test_import_stores_nothing_if_a_rule_rejects_one_value(cli):
    cli.output("kv", "rule", "set", "strict/", "--format", "json")
    result = cli.run("kv", "import", "-", given=exported({"strict/a": b"1", "strict/b": b"{"}))
    assert (1, True) == (result.exit_code, '409: invalid value for key "strict/b"' in result.stderr)
    assert "" == cli.output("kv", "list", "strict/")


def test_edit_keeps_the_text_that_a_rule_rejects(cli, tmp_path, monkeypatch):
    editor = Editor(tmp_path, monkeypatch)
    cli.output("kv", "rule", "set", "edit/", "--format", "json")
    editor.does('echo "{oops" >"$2"')
    message = cli.failure("kv", "edit", "edit/a")
    assert 'invalid value for key "edit/a": line 1' in message
    assert "{oops\n" == Path(message.rpartition(" ")[2]).read_text()
    editor.does('echo 1 >"$2"')
    cli.output("kv", "edit", "edit/a", "--why", "typo")
    assert "typo" == versions(cli, "edit/a")[0]["Why"]


def register(node, service):
    for number in (1, 2):
        body = {"Name": service, "ID": f"{service}-{number}", "Address": "127.0.0.1", "Port": number}
        request(node.port, "PUT", "/v1/agent/service/register", json.dumps(body).encode())


def test_a_rollout_reaches_its_instance_and_is_promoted(cli, node):
    register(node, "web")
    write(cli, "web/a", b"old")
    write(cli, "web/b", b"unused")
    changes = ("web/a=x=1", "--delete", "web/b")
    message = cli.output("kv", "rollout", "start", "web", *changes, "--instance", "web-2", "--why", "trial")
    rollout = message.split()[2]
    assert f"started rollout {rollout} on web-2\n" == message
    assert "web/a:x=1\n" == cli.output("kv", "get", "web/", "--recurse", "--instance", "web-2")
    assert "old\n" == cli.output("kv", "get", "web/a", "--instance", "web-1")
    row = cli.output("kv", "rollout", "status").splitlines()[1]
    assert [rollout, "web", "running", "web-2", "web/a,web/b", "deploy"] == row.split()[:6]
    assert "Why        trial\n" in cli.output("kv", "rollout", "status", rollout)
    assert f"promoted rollout {rollout} of web/a, web/b\n" == cli.output("kv", "rollout", "promote", rollout)
    assert {"web/a": (b"x=1", 0)} == kept(cli, "web/")
    assert "409" in cli.failure("kv", "rollout", "abort", rollout)
    assert cli.failure("kv", "rollout", "abort", "0" * 8).startswith("no such rollout")


@pytest.mark.real_time
def test_watch_and_events_follow_a_rollout_until_it_is_aborted(cli, node):
    register(node, "api")
    (index,) = write(cli, "api/a", b"old")
    with (
        following(node.address, "watch", "key", "api/a", "--instance", "api-1") as watch,
        following(
            node.address, "events", "--since", str(index), "--kind", "rule", "--kind", "rollout"
        ) as events,
    ):

        def watched():
            return base64.b64decode(json.loads(line_of(watch))["Value"])

        assert b"old" == watched()
        cli.output("kv", "rule", "set", "other/", "--why", "audit")
        options = ("--steps", "60,90", "--wait", "1h", "--grace", "10s", "--json")
        started = json.loads(cli.output("kv", "rollout", "start", "api", "api/a=new", *options))
        assert ([60, 90], "1h0m0s", "10s") == (started["Steps"], started["Wait"], started["Grace"])
        assert b"new" == watched()
        assert cli.output("kv", "rollout", "abort", started["ID"]).startswith("aborted rollout")
        assert b"old" == watched()
        assert "other/" in line_of(events)
        assert "running" in line_of(events)
        assert "aborted" in line_of(events)


@pytest.mark.parametrize("flags", [(), ("--dry-run",), ("--prune", "held/")])
def test_import_names_the_held_keys_that_it_overwrites(cli, node, flags):
    request(node.port, "DELETE", "/v1/kv/held/?recurse")
    session = request(node.port, "PUT", "/v1/session/create").json()["ID"]
    request(node.port, "PUT", f"/v1/kv/held/leader?acquire={session}", b"a")
    request(node.port, "PUT", f"/v1/kv/held/same?acquire={session}", b"b")
    rows = [{"key": f"held/{name}", "value": "Yg=="} for name in ("leader", "same", "new")]
    result = cli.run("kv", "import", "-", *flags, given=json.dumps(rows).encode())
    assert 0 == result.exit_code
    assert (
        'raftreg: the import overwrites "held/leader", although a session holds its lock\n' == result.stderr
    )
