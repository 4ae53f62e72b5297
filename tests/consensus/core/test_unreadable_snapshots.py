"""Snapshots that cannot be read, opened or listed."""

import errno
import os
from pathlib import Path
from typing import NoReturn

import msgpack
import pytest

from raftreg.consensus.storage.disk import RealDisk
from raftreg.errors import StartRefused
from tests.consensus.fake_engines import Host, MemoryLog
from tests.consensus.snapshot_helpers import filled, follow, long_log, pump, spoil
from tests.fake_clock import FakeClock

BYTES_LEFT = {"a cut header": 22, "a cut body": 100, "an empty file": 0}


def ruin_newest(leader: Host, patch: pytest.MonkeyPatch, how: str) -> None:
    """Corrupt the leader's newest snapshot."""
    path = leader.store.path(leader.store.indexes()[0])
    if how == "a failing disk":
        fail_to_read(patch, leader, path)
    elif how == "a flipped bit in the head":
        spoil(path, 30)
    else:
        path.write_bytes(path.read_bytes()[: BYTES_LEFT[how]])


@pytest.mark.parametrize(
    "what", ["a flipped bit in the head", "a cut header", "an empty file", "a failing disk"]
)
def test_leader_rewrites_an_unreadable_snapshot(
    tmp_path: Path,
    clock: FakeClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    what: str,
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    leader.propose(b"more")
    leader.raft.tick()
    leader.sync()
    leader.ack("b")
    ruin_newest(leader, monkeypatch, what)
    catch_up(leader, member, 8.0)
    assert leader.machine.applied == member.machine.applied
    assert 1 == len([text for text in caplog.messages if "rewriting it from memory" in text])


def fail_to_read(patch: pytest.MonkeyPatch, host: Host, path: Path) -> None:
    """Make reads of one file fail."""
    disk, bad = host.store.disk, path.stat().st_ino
    read, read_file = disk.read, disk.read_file

    def failing_read(handle: int, offset: int, size: int) -> bytes:
        if os.fstat(handle).st_ino == bad:
            raise OSError(errno.EIO, "Input/output error")
        return read(handle, offset, size)

    def failing_read_file(place: Path) -> bytes:
        if place.stat().st_ino == bad:
            raise OSError(errno.EIO, "Input/output error")
        return read_file(place)

    patch.setattr(disk, "read", failing_read)
    patch.setattr(disk, "read_file", failing_read_file)


@pytest.mark.parametrize("what", ["a cut body", "a failing disk"])
def test_snapshot_that_fails_during_transfer_is_rewritten(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    leader.raft.transfer.begin("c")
    assert "c" in leader.raft.transfer.active
    ruin_newest(leader, monkeypatch, what)
    catch_up(leader, member, 8.0)
    assert leader.machine.applied == member.machine.applied
    assert leader.store.newest() is not None


@pytest.mark.parametrize("number", [errno.EIO, errno.EMFILE])
def test_start_falls_back_if_newest_snapshot_is_lost_and_reports_other_errors(
    tmp_path: Path,
    clock: FakeClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    number: int,
) -> None:
    host = filled(tmp_path / "a", clock)
    newest, older = host.store.indexes()
    open_any = RealDisk.open

    def open_others(disk: RealDisk, path: Path, *, create: bool = False) -> int:
        if path == host.store.path(newest):
            raise OSError(number, os.strerror(number))
        return open_any(disk, path, create=create)

    monkeypatch.setattr(RealDisk, "open", open_others)
    log = MemoryLog(host.log.records)
    if number == errno.EMFILE:
        with pytest.raises(StartRefused, match="cannot read: Too many open files"):
            Host(tmp_path / "a", clock, log=log, snapshot_entries=10)
        assert [newest, older] == host.store.indexes()
        return
    again = Host(tmp_path / "a", clock, log=log, snapshot_entries=10)
    assert (older, host.raft.member.log.last) == (again.raft.member.applied_index, again.raft.member.log.last)
    assert f"{host.store.path(newest)}: cannot be read (Input/output error) at offset 0; " in caplog.text
    records = [record for record in host.log.records if msgpack.unpackb(record)[1] < newest]
    host.store.path(newest).touch()
    with pytest.raises(
        StartRefused, match=r"cannot be read \(Input/output error\) at offset 0. The disk is failing"
    ):
        Host(tmp_path / "a", clock, log=MemoryLog(records))


def out_of_files(*_: object) -> NoReturn:
    raise OSError(errno.EMFILE, "Too many open files")


def catch_up(leader: Host, member: Host, seconds: float) -> None:
    """Advance time, ticking the leader and delivering all messages."""
    for _ in range(round(seconds / 0.21)):
        pump(leader, member)
        leader.clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()


def test_a_snapshot_that_cannot_be_opened_is_sent_later(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(leader.store.disk, "open", out_of_files)
        catch_up(leader, member, 6.0)
        told = [line for line in caplog.messages if "cannot send a snapshot to c, retrying in 5 s" in line]
        assert len(told) == 2
        leader.propose(b"more")
        leader.raft.tick()
        assert [] == [message for to, message in leader.sent if to == "c" and message[0] in "ES"]
    catch_up(leader, member, 6.0)
    leader.ack("b")
    catch_up(leader, member, 1.0)
    assert leader.machine.applied == member.machine.applied


def test_log_is_not_compacted_while_snapshots_cannot_be_listed(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = filled(tmp_path / "a", clock)
    kept, durable = host.log.dropped_through, host.raft.snapshotter.durable_index
    with monkeypatch.context() as patch:
        patch.setattr(host.store.disk, "listdir", out_of_files)
        host.raft.snapshotter.became_durable()
    assert (kept, durable) == (host.log.dropped_through, host.raft.snapshotter.durable_index)
    follow(host, [b"x"] * 12)
    assert host.raft.snapshotter.durable_index > durable
    assert host.log.dropped_through > kept
