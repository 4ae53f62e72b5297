"""`raftreg snapshot`: save, retention, verification and restore."""

import json
import os
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from raftreg.cli.cluster.snapshot import delete_older
from tests.cli.test_cli import Runner, Stranger
from tests.cli.test_kv_commands import on_terminal
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until


def names(folder: Path) -> list[str]:
    """All that is in a folder, hidden files included."""
    return sorted(path.name for path in folder.iterdir())


def test_restore_brings_back_the_data_without_lowering_indexes(
    cli: Runner, node: DevNode, tmp_path: Path
) -> None:
    archive = tmp_path / "a.snap"
    cli.output("kv", "put", "b/kept", "1")
    cli.output("services", "register", "web", "--address", "127.0.0.1", "--port", "80")
    assert cli.output("snapshot", "save", str(archive)).startswith(f"saved {archive}, ")
    cli.output("kv", "put", "b/kept", "2")
    cli.output("kv", "put", "b/later", "")
    cli.output("services", "deregister", "web")
    paths = ("/v1/kv/b/kept", "/v1/kv/b/later", "/v1/catalog/services", "/v1/health/service/web")
    before = [int(request(node.port, "GET", path).headers["x-consul-index"]) for path in paths]
    assert cli.output("snapshot", "restore", str(archive)).startswith(f"restored {archive}: ")
    assert "1\n" == cli.output("kv", "get", "b/kept")
    assert "b/kept\n" == cli.output("kv", "list", "b/")
    assert "127.0.0.1" in cli.output("services", "find", "web")
    after = [int(request(node.port, "GET", path).headers["x-consul-index"]) for path in paths]
    assert all(new > old for old, new in zip(before, after, strict=True))


def test_restore_prompts_on_a_terminal_unless_yes_is_given(
    cli: Runner, node: DevNode, tmp_path: Path
) -> None:
    archive = str(tmp_path / "a.snap")
    cli.output("snapshot", "save", archive)
    cli.output("kv", "put", "asked", "")
    code, said = on_terminal(node, "n\n", "snapshot", "restore", archive)
    assert (1, True) == (code, f"replace all data in the cluster at {node.address}" in said)
    assert "asked\n" == cli.output("kv", "list", "asked")
    assert 0 == on_terminal(node, "", "snapshot", "restore", archive, "--yes")[0]
    assert "" == cli.output("kv", "list", "asked")


def test_snapshot_file_is_readable_only_by_its_owner(cli: Runner, tmp_path: Path) -> None:
    archive = tmp_path / "a.snap"
    archive.write_text("old")
    archive.chmod(0o644)
    cli.output("snapshot", "save", str(archive))
    assert 0o600 == stat.S_IMODE(archive.stat().st_mode)


def test_devices_are_not_replaced(cli: Runner, tmp_path: Path) -> None:
    """A pipe stands for them here. A link is followed."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to(tmp_path / "pipe")
    for name in ("pipe", "link"):
        assert "is a device or a pipe" in cli.failure("snapshot", "save", str(tmp_path / name))
    assert (tmp_path / "pipe").is_fifo()
    (tmp_path / "latest").symlink_to(tmp_path / "a.snap")
    cli.output("snapshot", "save", str(tmp_path / "latest"))
    assert (True, True) == ((tmp_path / "latest").is_symlink(), (tmp_path / "a.snap").is_file())


def test_damaged_download_keeps_the_old_snapshot(cli: Runner, tmp_path: Path) -> None:
    archive = tmp_path / "a.snap"
    cli.output("snapshot", "save", str(archive))
    good = archive.read_bytes()
    with Stranger(good[:-1]) as node:
        said = Runner(node.address).failure("snapshot", "save", str(archive))
    assert "nothing was saved, because the snapshot is corrupt" in said
    assert (good, ["a.snap"]) == (archive.read_bytes(), names(tmp_path))


def test_retention_keeps_the_newest_snapshots(cli: Runner, tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    folder.mkdir()
    (folder / "mine.snap").touch()
    (folder / ".raftreg-part-1").touch()
    (folder / ".raftreg-part-2").touch()
    os.utime(folder / ".raftreg-part-1", (0, 0))
    saved = []
    for _ in range(5):
        line = cli.output("snapshot", "save", f"{folder}/", "--keep", "3").splitlines()[0]
        saved.append(Path(line.removeprefix("saved ").rpartition(",")[0]).name)
    assert [".raftreg-part-2", "mine.snap", *saved[2:]] == names(folder)


def test_failed_save_deletes_no_old_snapshot(cli: Runner, tmp_path: Path) -> None:
    save = ("snapshot", "save", f"{tmp_path}/", "--keep", "1")
    cli.output(*save)
    (old,) = names(tmp_path)
    assert "cannot reach" in Runner(f"127.0.0.1:{free_ports(1)[0]}").failure(*save)
    assert [old] == names(tmp_path)
    failed = cli.run(*save, "--then", "exit 3;")
    assert (1, True) == (
        failed.exit_code,
        "exited with code 3; no older snapshot was deleted" in failed.stderr,
    )
    assert (2, True) == (len(names(tmp_path)), old in names(tmp_path))
    cli.output(*save)
    assert 1 == len(names(tmp_path))


def test_retention_keeps_snapshots_of_a_lost_cluster(tmp_path: Path) -> None:
    """A new cluster starts at low indexes, and the clock may be set back."""
    lost = tmp_path / "raftreg-20260101T000000.000Z-900.snap"
    former = [tmp_path / f"raftreg-2026010{day}T000000.000Z-{day}.snap" for day in (2, 3, 4)]
    newest = tmp_path / "raftreg-20200101T000000.000Z-5.snap"
    for path in (lost, *former, newest):
        path.touch()
    assert ([], [lost]) == delete_older(newest, 9)
    assert (former[:2], [lost]) == delete_older(newest, 2)
    assert (former[2:], [lost]) == delete_older(newest, 1)
    assert [newest.name, lost.name] == names(tmp_path)


def test_snapshots_with_higher_indexes_are_reported(cli: Runner, tmp_path: Path) -> None:
    (tmp_path / "raftreg-20260101T000000.000Z-9000000000.snap").touch()
    saved = cli.run("snapshot", "save", f"{tmp_path}/", "--keep", "1")
    assert (0, 2) == (saved.exit_code, len(names(tmp_path)))
    assert (
        "kept, because the cluster is now at a lower index and may lack their data: raftreg-20260101T"
        in saved.stderr
    )


@pytest.mark.parametrize("command", ["cp -t copies", 'cp "$1" copies/'])
def test_command_receives_the_snapshot_path(
    cli: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("copies").mkdir()
    cli.output("snapshot", "save", "my backup.snap", "--then", command)
    assert ["my backup.snap"] == names(tmp_path / "copies")


def test_check_reports_the_restored_counts(tmp_path: Path) -> None:
    archive = str(tmp_path / "a.snap")
    with DevNode() as node:
        cli = Runner(node.address)
        for number in range(3):
            cli.output("kv", "put", f"c/{number}", "x")
            cli.output("services", "register", "api", "--id", f"{number}", "--address", f"127.0.0.{number}")
        request(node.port, "PUT", "/v1/session/create", b"{}")
        cli.output("snapshot", "save", archive)
    counts = json.loads(cli.output("snapshot", "check", archive, "--json"))
    size = counts.pop("StateBytes")
    assert 5000 < size < 50_000
    assert {"Keys": 3, "Services": 1, "Instances": 3, "Sessions": 1} == counts
    said = f"{archive} can be restored: 3 keys, 1 service, 3 instances, 1 session\n"
    said += f"its state takes {size} bytes, so a max-state-bytes of 1MiB is enough\n"
    assert said == cli.output("snapshot", "check", archive)


@pytest.mark.parametrize("command", ["check", "inspect", "restore"])
def test_one_flipped_bit_is_found(cli: Runner, tmp_path: Path, command: str) -> None:
    """Before anything is restored."""
    archive = tmp_path / "a.snap"
    cli.output("snapshot", "save", str(archive))
    content = bytearray(archive.read_bytes())
    content[len(content) // 2] ^= 4
    archive.write_bytes(content)
    assert f"{archive} cannot be restored, use another snapshot: " in cli.failure(
        "snapshot", command, str(archive)
    )


def test_inspect_shows_the_save_time_and_index(cli: Runner, tmp_path: Path) -> None:
    archive = str(tmp_path / "a.snap")
    cli.output("snapshot", "save", archive, "--stale")
    document = json.loads(cli.output("snapshot", "inspect", archive, "--json"))
    assert {"Saved", "Index", "Term", "Size", "Servers", "Stale"} == set(document)
    assert document["Stale"] is False, "the leader confirmed the state"
    assert document["Saved"] in cli.output("snapshot", "inspect", archive)


def test_periodic_save_survives_failures(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    command = [
        sys.executable,
        "-m",
        "raftreg",
        "snapshot",
        "save",
        f"{tmp_path}/",
        "--keep",
        "2",
        "--every",
        "100ms",
    ]
    environ = os.environ | {"RAFTREG_HTTP_ADDR": str(port), "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environ) as saving:
        try:
            assert saving.stderr is not None
            assert saving.stderr.readline().endswith("; retrying\n")
            with DevNode(http=f"127.0.0.1:{port}"):
                (first, *_) = wait_until("the first archive", lambda: list(tmp_path.glob("*.snap")) or None)
                wait_until("later ones", lambda: not first.exists())
        finally:
            saving.send_signal(signal.SIGTERM)
        assert 0 == saving.wait(20)
    assert 2 == len(list(tmp_path.glob("*.snap")))
