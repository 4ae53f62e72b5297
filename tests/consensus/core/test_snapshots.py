"""Snapshots: crash recovery, chunked transfer and corruption."""

import errno
from collections.abc import Iterable
from pathlib import Path

import msgpack
import pytest

from raftreg.consensus import messages as m
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.messages import ACK
from raftreg.consensus.storage import snapshot_files as snapshots
from raftreg.errors import Damaged, StartRefused
from tests.consensus import rpc
from tests.consensus.fake_engines import Host, MemoryLog, app
from tests.consensus.snapshot_helpers import NO_OP, filled, long_log, pump, spoil
from tests.fake_clock import FakeClock


def test_snapshot_compacts_the_log_and_two_are_retained(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    newest, older = host.store.indexes()
    assert len(host.raft.member.log) <= 11
    assert host.log.dropped_through == older - 2
    assert newest == host.raft.snapshotter.durable_index


def test_a_restart_loads_snapshot_and_tail(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert host.raft.member.log.last == again.raft.member.log.last
    assert again.machine.applied == host.machine.applied[: len(again.machine.applied)]
    assert again.raft.member.applied_index == host.store.indexes()[0]


def test_crash_between_snapshot_and_compaction_keeps_the_tail(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, snapshot_entries=10)
    body = [(NO_OP, 1)] + [(app(b"%d" % number), 1) for number in range(28)]
    host.append("b", 1, 1, 0, body[:12], commit=13)
    host.append("b", 1, 13, 1, body[12:], commit=13)
    host.raft.tick()
    host.sync()
    assert [13] == host.store.indexes()
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert (30, 13, 12) == (
        again.raft.member.log.last,
        again.raft.member.applied_index,
        again.raft.member.log.first,
    )


def test_partial_snapshot_files_are_deleted_at_start(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    kept = sorted(path.name for path in (tmp_path / "a").iterdir())
    for name in ("snapshot-00000000000000000099.new", "receiving"):
        (tmp_path / "a" / name).write_bytes(b"half")
    (tmp_path / "a" / "meta.new").write_bytes(b"not ours")
    Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert sorted([*kept, "meta.new"]) == sorted(path.name for path in (tmp_path / "a").iterdir())


def test_a_member_without_the_entries_gets_a_snapshot(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    pump(leader, member)
    assert leader.machine.applied == member.machine.applied
    assert leader.raft.member.log.last == member.raft.member.log.last
    assert {} == leader.raft.transfer.active


def test_received_snapshot_is_decoded_in_the_worker_thread(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    monkeypatch.setattr("raftreg.consensus.core.snapshot_transfer.DECODED_BYTES", 16)
    decoded: list[int] = []
    decode = member.machine.decode

    def note(pieces: Iterable[bytes]) -> object:
        kept = list(pieces)
        decoded.extend(map(len, kept))
        return decode(kept)

    monkeypatch.setattr(member.machine, "decode", note)
    member.hold_jobs = True
    pump(leader, member)
    assert ([], []) == (decoded, member.machine.applied)
    (work, done) = member.jobs.pop()
    outcome = work()
    assert 16 == max(decoded)
    assert len(decoded) == member.rests
    assert [] == member.machine.applied
    done(outcome)
    assert leader.machine.applied[:40] == member.machine.applied[:40]


def test_a_transfer_survives_lost_chunks(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    pump(leader, member, loss=2)
    assert "c" in leader.raft.transfer.active
    for _ in range(6):
        clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()
        pump(leader, member)
    assert leader.machine.applied == member.machine.applied


def test_disconnected_member_keeps_no_old_snapshot_open(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    pump(leader, member, loss=2)
    leader.raft.replication.peer_down("c")
    leader.raft.tick()
    assert "c" in leader.raft.transfer.active
    leader.raft.snapshotter.write_now()
    leader.raft.tick()
    assert {} == leader.raft.transfer.active
    leader.raft.replication.peer_up("c")
    for _ in range(3):
        pump(leader, member)
        clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()
    assert leader.machine.applied == member.machine.applied


def test_redundant_snapshot_is_acked_but_not_installed(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    host.sent.clear()
    host.raft.receive(
        "b", rpc.install_snapshot(term=1, index=12, index_term=1, size=100, offset=0, crc=0, data=b"")
    )
    host.sync()
    assert rpc.ack(term=1, next_index=13, reset=False, success=True, stamp=0) == host.last(ACK)


def test_a_snapshot_chunk_commits_nothing(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock).lead().settle()
    outcome = host.propose(b"stale")
    host.raft.tick()
    before = list(host.machine.applied)
    host.raft.receive(
        "c", rpc.install_snapshot(term=9, index=1000, index_term=9, size=100, offset=0, crc=0, data=b"")
    )
    host.raft.tick()
    assert (before, [(None, False)]) == (host.machine.applied, outcome)


@pytest.mark.parametrize("place", [0, 20, 60, -3])
def test_corrupt_snapshot_is_reported_with_file_and_offset(
    tmp_path: Path, clock: FakeClock, place: int
) -> None:
    host = filled(tmp_path / "a", clock)
    path = host.store.path(host.store.indexes()[0])
    spoil(path, place)
    log = MemoryLog(_record(*entry) for entry in host.raft.member.log.entries)
    with pytest.raises(Damaged, match=rf"{path}: .* at offset \d+\. The other members continue"):
        Host(tmp_path / "a", clock, log=log)
    assert path.exists()


@pytest.mark.parametrize("place", [0, 20, 60, -3])
def test_corrupt_snapshot_falls_back_to_the_older_one_and_the_log(
    tmp_path: Path, clock: FakeClock, caplog: pytest.LogCaptureFixture, place: int
) -> None:
    host = filled(tmp_path / "a", clock)
    newest, older = host.store.indexes()
    spoil(host.store.path(newest), place)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert (older, host.raft.member.log.last) == (again.raft.member.applied_index, again.raft.member.log.last)
    assert again.machine.applied == host.machine.applied[: len(again.machine.applied)]
    (warning,) = [record.getMessage() for record in caplog.records if "damaged" in record.getMessage()]
    assert str(host.store.path(newest)) in warning
    assert f"recovered from snapshot {older}" in warning
    assert [older] == again.store.indexes()
    assert (tmp_path / "a" / f"damaged-snapshot-{newest:020}").exists()


def test_complete_log_recovers_without_any_valid_snapshot(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    for index in host.store.indexes():
        spoil(host.store.path(index), 30)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert ([], host.raft.member.log.last) == (again.store.indexes(), again.raft.member.log.last)


def test_start_fails_if_the_log_ends_below_a_corrupt_snapshot(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    newest, older = host.store.indexes()
    spoil(host.store.path(newest), 30)
    records = [record for record in host.log.records if msgpack.unpackb(record)[1] < newest]
    with pytest.raises(Damaged, match=str(host.store.path(newest))):
        Host(tmp_path / "a", clock, log=MemoryLog(records))
    assert [newest, older] == host.store.indexes()


def test_start_fails_if_a_snapshot_is_missing(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    log = MemoryLog()
    raft: Raft = host.raft
    for data, index, term in raft.member.log.entries:
        log.append(_record(data, index, term))
    for index in host.store.indexes():
        host.store.path(index).unlink()
    with pytest.raises(Damaged, match="the log begins at"):
        Host(tmp_path / "a", clock, log=log)


def test_start_fails_if_the_log_does_not_overlap_the_snapshot(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock, count=36)
    newest = host.store.indexes()[0]
    entries = [entry for entry in host.raft.member.log.entries if entry[1] >= newest]
    assert entries[-1][1] > newest
    with pytest.raises(Damaged, match=f"the log begins at entry {newest}"):
        Host(tmp_path / "a", clock, log=MemoryLog(_record(*entry) for entry in entries))


def _record(data: bytes, index: int, term: int) -> bytes:
    return bytes(msgpack.packb((0, index, term, data)))


def test_snapshot_of_another_cluster_is_rejected(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    path = host.store.path(host.store.indexes()[0])
    with pytest.raises(Damaged, match="of cluster test, not other"):
        snapshots.decode(str(path), "other", path.read_bytes())


def test_restart_takes_the_commit_index_from_the_snapshot(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    assert host.store.indexes()[0] == again.raft.member.commit_index


def test_corrupt_snapshot_is_not_resent_forever(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    damaged = leader.store.path(leader.store.indexes()[0])
    blob = bytearray(damaged.read_bytes())
    blob[-20] ^= 1
    damaged.write_bytes(blob)
    pump(leader, member)
    for number in range(14):
        leader.propose(b"more %d" % number)
        leader.raft.tick()
        leader.sync()
        leader.ack("b")
        leader.raft.tick()
    for _ in range(12):
        clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()
        pump(leader, member)
    assert leader.machine.applied == member.machine.applied


def test_leader_rewrites_its_corrupt_snapshot(
    tmp_path: Path,
    clock: FakeClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    damaged = leader.store.path(leader.store.indexes()[0])
    blob = bytearray(damaged.read_bytes())
    blob[-20] ^= 1
    damaged.write_bytes(blob)
    for _ in range(12):
        pump(leader, member)
        clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()
    assert leader.machine.applied == member.machine.applied
    told = [text for text in caplog.messages if "rewriting it from memory" in text]
    assert 1 == len(told)
    assert f"{damaged}: a wrong checksum at offset" in told[0]
    assert leader.store.newest() is not None


def test_snapshot_transfer_waits_for_disk_space(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)

    def full() -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(member.store, "open_incoming", full)
        pump(leader, member)
    for _ in range(6):
        clock.time += 0.21
        leader.ack("b")
        leader.raft.tick()
        pump(leader, member)
    assert leader.machine.applied == member.machine.applied


def test_unreadable_snapshot_gives_a_one_line_error(tmp_path: Path, clock: FakeClock) -> None:
    host = filled(tmp_path / "a", clock)
    newest = host.store.path(host.store.indexes()[0])
    newest.unlink()
    newest.mkdir()
    with pytest.raises(StartRefused, match=f"{newest}: cannot read: Is a directory"):
        host.store.newest()


def test_member_catches_up_while_the_leader_keeps_writing(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, member = long_log(tmp_path, clock, monkeypatch)
    for step in range(100):
        for source, target in ((leader, member), (member, leader)):
            messages, source.sent = source.sent, []
            for to, message in messages:
                if to == target.member:
                    target.raft.receive(source.member, message)
            target.sync()
        clock.time += 0.05
        for number in range(4):
            leader.propose(b"%d.%d" % (step, number))
            leader.raft.tick()
            leader.sync()
            leader.ack("b")
            leader.raft.tick()
        member.raft.tick()
        member.sync()
    assert {} == leader.raft.transfer.active
    assert leader.raft.member.commit_index - member.raft.member.applied_index < 20


@pytest.mark.parametrize("behind", [19, 3])
def test_leader_elected_after_installing_a_snapshot_needs_a_quorum_to_commit(tmp_path, clock, behind):
    leader, member = Host(tmp_path / "a", clock, "a", snapshot_entries=20), Host(tmp_path / "c", clock, "c")
    leader.lead().settle()
    while not (index := leader.raft.snapshotter.durable_index):
        leader.propose(b"x")
        leader.sync()
        leader.settle()
    member.append("a", 1, 1, 0, [(app(b"x"), 1)] * (index - behind - 1), commit=index - behind)
    member.raft.tick()
    leader.raft.transfer.begin("c")
    for _ in range(5):
        for sender, receiver, kind in ((leader, member, m.INSTALL_SNAPSHOT), (member, leader, m.CHUNK_ACK)):
            sent, sender.sent = sender.sent, []
            for message in (message for _, message in sent if message[0] == kind):
                receiver.raft.receive(sender.member, message)
            receiver.sync()
    assert index == member.raft.member.applied_index
    member.lead()
    outcomes = [member.propose(b"alone") for _ in range(8)]
    member.raft.tick()
    assert ([[]] * 8, index, index) == (
        outcomes,
        member.raft.member.applied_index,
        member.raft.member.commit_index,
    )
