"""The audit log file: format, rotation and write failures."""

import asyncio
import json
import logging
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftreg.config import load
from raftreg.config.client_limits import AuditOptions
from raftreg.runtime import audit_log
from raftreg.runtime.audit_log import AuditEvent, AuditFile
from tests.asynchronous import until


def event(number: int = 0) -> AuditEvent:
    """An event with a distinct ID."""
    return AuditEvent(
        0.5, f"{number:04}", "n1", "a", "10.0.0.7", "PUT", "/v1/kv/x", 'key:write "x"', "allow", 200
    )


def ids(file: Path) -> list[str]:
    """The ids in a file, each from a whole line."""
    return [json.loads(line)["id"] for line in file.read_text().splitlines()] if file.exists() else []


def auditing(
    file: Path,
    scenario: Callable[[AuditFile], Awaitable[None]],
    *,
    rotate_bytes: int = 0,
    files_max: int = 2,
) -> AuditFile:
    """Run a scenario with an audit log, and stop it."""
    audit = AuditFile(AuditOptions(file, has_reads=False, rotate_bytes=rotate_bytes, files_max=files_max))

    async def main() -> None:
        await audit.start()
        await asyncio.wait_for(scenario(audit), 20)
        await audit.stop()

    asyncio.run(main())
    return audit


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "GATHER_S", 0.005)
    monkeypatch.setattr(audit_log, "RETRY_S", 0.01)


def test_each_event_is_one_line_in_a_private_file(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"

    async def scenario(audit: AuditFile) -> None:
        audit.note(event(7))

    auditing(file, scenario)
    line = (
        '{"time":"1970-01-01T00:00:00.500Z","id":"0007","node":"n1","accessor":"a","remote":"10.0.0.7","method":"PUT",'
        '"path":"/v1/kv/x","needs":"key:write \\"x\\"","decision":"allow","status":200}\n'
    )
    assert line == file.read_text()
    assert 0o600 == stat.S_IMODE(file.stat().st_mode)


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o640, 0o640)])
def test_world_readable_file_is_made_private(tmp_path: Path, before: int, after: int) -> None:
    file = tmp_path / "audit.log"
    file.touch()
    file.chmod(before)

    async def scenario(audit: AuditFile) -> None:
        audit.note(event())

    auditing(file, scenario)
    assert after == stat.S_IMODE(file.stat().st_mode)


def test_file_is_rotated_at_the_size_limit(tmp_path: Path) -> None:
    file = tmp_path / "audit.log"

    async def scenario(audit: AuditFile) -> None:
        for number in range(100):
            audit.note(event(number))

    auditing(file, scenario, rotate_bytes=2000)
    files = [file.with_name("audit.log.2"), file.with_name("audit.log.1"), file]
    found = [one for path in files for one in ids(path)]
    assert [f"{number:04}" for number in range(100)][-len(found) :] == found
    assert all(0 < path.stat().st_size <= 2000 for path in files)
    assert 3 == len(list(tmp_path.iterdir()))


@pytest.mark.real_time
def test_missing_directory_is_logged_once_and_events_are_buffered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftreg")
    folder = tmp_path / "logs"
    file = folder / "audit.log"

    async def scenario(audit: AuditFile) -> None:
        await until(lambda: "cannot be written: No such file or directory" in caplog.text)
        for number in range(3):
            audit.note(event(number))
            await asyncio.sleep(0.02)
        folder.mkdir()
        await until(lambda: len(ids(file)) == 3)

    assert 0 == auditing(file, scenario).dropped
    assert 1 == caplog.text.count("cannot be written")
    assert 1 == caplog.text.count("is written again")


def test_events_dropped_on_a_full_disk_are_counted(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(audit_log, "WAITING_MAX", 10)

    async def scenario(audit: AuditFile) -> None:
        audit.note(event())
        await until(lambda: "No space left on device" in caplog.text)
        for number in range(30):
            audit.note(event(number))
        await until(lambda: "events are missing" in caplog.text)

    audit = auditing(Path("/dev/full"), scenario)
    assert 31 == audit.dropped
    assert 1 == caplog.text.count("No space left on device")
    assert "31 events are missing in the audit log" in caplog.text


def test_reload_applies_settings_but_cannot_toggle_the_audit_log(tmp_path: Path) -> None:
    other = tmp_path / "other.log"
    off, on = load({}, {}, in_dev=True), load({"audit-file": str(other)}, {}, in_dev=True)

    async def scenario(audit: AuditFile) -> None:
        assert "disabling the audit log requires a restart" == await audit.reload(off)
        assert f"opened {other} again" == await audit.reload(on)
        audit.note(event(5))
        assert ["", "enabling the audit log requires a restart"] == [
            await audit_log.wait_for_restart(config) for config in (off, on)
        ]

    auditing(tmp_path / "audit.log", scenario)
    assert ["0005"] == ids(other)


def test_file_moved_by_logrotate_is_reopened(tmp_path: Path) -> None:
    file, moved = tmp_path / "audit.log", tmp_path / "moved"

    async def scenario(audit: AuditFile) -> None:
        audit.note(event(1))
        await until(lambda: ids(file) == ["0001"])
        file.rename(moved)
        audit.note(event(2))
        await until(lambda: ids(file) == ["0002"])

    auditing(file, scenario)
    assert ["0001"] == ids(moved)
