"""When snapshots are taken, and how they affect the event loop."""

from itertools import pairwise
from pathlib import Path

import msgpack
import pytest
from pysyncobj.config import SERIALIZER_STATE

from raftreg.consensus.core.snapshots import POSTPONED
from tests.consensus.fake_engines import PIECE_BYTES, Host, MemoryLog, app
from tests.consensus.snapshot_helpers import NO_OP, follow, long_log
from tests.fake_clock import FakeClock


def test_snapshot_threshold_counts_commands_not_entries(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, snapshot_entries=1000)
    host.machine.effort_each = 100
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    follow(host, [b"many"] * 10)
    assert [] == host.store.indexes()
    follow(host, [b"many"])
    assert [13] == host.store.indexes()
    follow(host, [b"many"] * 10)
    assert [13] == host.store.indexes()


@pytest.mark.parametrize("effort_each", [0, 2], ids=["by entries", "by commands"])
def test_members_stagger_their_snapshots(tmp_path: Path, clock: FakeClock, effort_each: int) -> None:
    """Otherwise all members would be slowed down at the same time."""
    written: dict[str, list[int]] = {}
    for member in "abc":
        leader = "b" if member == "a" else "a"
        host = Host(tmp_path / member, clock, member=member, snapshot_entries=60)
        host.machine.effort_each = effort_each
        seen = written[member] = []
        host.append(leader, 1, 1, 0, [(NO_OP, 1)], commit=2)
        for number in range(300):
            follow(host, [b"%d" % number], leader)
            host.machine.applied.clear()  # otherwise the rule for large states applies
            seen += [index for index in host.store.indexes()[:1] if index not in seen]
    turns = sorted((index, member) for member, indexes in written.items() for index in indexes)
    assert {"a", "b", "c"} == {member for _, member in turns[:3]}
    assert 5 <= min(later - sooner for (sooner, _), (later, _) in pairwise(turns))


def test_snapshot_thread_yields_after_each_chunk(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    for _ in range(10):
        follow(host, [b"x" * 300_000])
    host.raft.snapshotter.write_now()
    snapshot = host.store.newest()
    assert snapshot is not None
    assert [b"x" * 300_000] * 10 == msgpack.unpackb(b"".join(snapshot.state))
    assert 3_000_000 < host.rests * PIECE_BYTES


def test_next_snapshot_waits_until_the_log_is_half_the_state_size(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, snapshot_entries=1000)
    host.machine.effort_each = 100
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    follow(host, [b"x" * 4000] * 11)
    assert [13] == host.store.indexes()
    follow(host, [b"little"] * 20)
    assert [13] == host.store.indexes()
    follow(host, [b"x" * 24_000])
    assert [34, 13] == host.store.indexes()
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=1000)
    again.machine.effort_each = 100
    follow(again, [b"little"] * 20)
    assert [34, 13] == again.store.indexes()
    follow(again, [b"x" * 36_000])
    assert [55, 34] == again.store.indexes()


@pytest.mark.parametrize(("entries", "effort_each"), [(5000, 100), (2500, 0)], ids=["commands", "entries"])
def test_restart_replays_the_log_before_taking_a_snapshot(
    tmp_path: Path, clock: FakeClock, entries: int, effort_each: int
) -> None:
    """So that the snapshot does not delay readiness."""
    host = Host(tmp_path / "a", clock, snapshot_entries=entries)
    host.machine.effort_each = effort_each
    body = [(app(b"%d" % number), 1) for number in range(5000)]
    for start in range(0, len(body), 500):
        host.append("b", 1, 1 + start, 1 if start else 0, body[start : start + 500], commit=1)
    host.append("b", 1, 5001, 1, [], commit=5001)
    host.raft.tick()
    assert host.raft.member.applied_index < host.raft.member.commit_index
    assert [] == host.store.indexes()
    while host.raft.member.applied_index < host.raft.member.commit_index:
        host.raft.tick()
    assert [5001] == host.store.indexes()


def test_lagging_member_applies_more_per_loop_iteration(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    host.append("b", 1, 1, 0, [(app(bytes(1000)), 1)] * 300, commit=301)
    host.raft.tick()
    assert 100 < host.raft.member.applied_index < 301
    while host.raft.member.applied_index < 301:
        host.raft.tick()
    before = host.raft.member.applied_index
    host.append("b", 1, 301, 1, [(app(bytes(1000)), 1)] * 60, commit=361)
    host.raft.tick()
    assert host.raft.member.applied_index - before < 40


@pytest.mark.parametrize(("applying_s", "turns"), [(0.0, 1), (0.002, POSTPONED + 1)])
def test_snapshot_waits_a_bounded_time_for_an_idle_iteration(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch, applying_s: float, turns: int
) -> None:
    host = Host(tmp_path / "a", clock, snapshot_entries=10)
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    follow(host, [b"few"] * 8)
    apply = host.machine.apply

    def taking_its_time(index: int, data: bytes) -> object:
        clock.time += applying_s
        return apply(index, data)

    monkeypatch.setattr(host.machine, "apply", taking_its_time)
    seen = 0
    while not host.store.indexes():
        last = host.raft.member.log.last
        host.append("b", 1, last, 1, [(app(b"more"), 1)], commit=last + 1)
        host.raft.tick()
        seen += 1
    assert turns == seen


def test_apply_continues_while_a_snapshot_is_written(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock, snapshot_entries=10)
    host.hold_jobs = True
    body = [(NO_OP, 1)] + [(app(b"%d" % number), 1) for number in range(20)]
    host.append("b", 1, 1, 0, body, commit=22)
    host.raft.tick()
    host.append("b", 1, 22, 1, [(app(b"later"), 1)], commit=23)
    host.raft.tick()
    assert (1, [], b"later") == (len(host.jobs), host.store.indexes(), host.machine.applied[-1])
    host.run_jobs()
    host.raft.tick()
    assert [22] == host.store.indexes()
    snapshot = host.store.newest()
    assert snapshot is not None
    assert b"later" not in b"".join(snapshot.state)


def test_few_large_entries_trigger_a_snapshot(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftreg.consensus.core.snapshots.LOG_BYTES", 4500)
    first = {}
    for member, leader in (("a", "b"), ("b", "a"), ("c", "a")):
        host = Host(tmp_path / member, clock, member=member, snapshot_entries=1000)
        host.append(leader, 1, 1, 0, [(NO_OP, 1)], commit=2)
        for index in range(2, 40):
            follow(host, [b"x" * 500], leader)
            if member not in first and host.store.indexes():
                first[member] = index
        assert host.raft.member.log.size_bytes < 6000
        assert (
            sum(len(data) for data, _, _ in host.raft.member.log.entries) == host.raft.member.log.size_bytes
        )
    assert first["c"] < first["b"] < first["a"]


def test_stalled_member_cannot_make_the_log_grow_without_bound(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _ = long_log(tmp_path, clock, monkeypatch)
    leader.raft.transfer.begin("c")
    monkeypatch.setattr("raftreg.consensus.core.snapshots.LOG_BYTES", 5000)
    leader.raft.member.snapshot_entries = 1000
    largest = 0
    for _ in range(100):
        clock.time += 0.01
        leader.propose(b"x" * 500)
        largest = max(largest, leader.raft.member.log.size_bytes)
        leader.sync()
        leader.ack("b")
        leader.raft.tick()
        leader.raft.tick()
    assert leader.raft.progress.needs_log
    assert 2 * 5000 < largest < 3 * 5000


def test_snapshots_of_a_large_state_are_staggered_too(tmp_path: Path, clock: FakeClock) -> None:
    written: list[tuple[int, str]] = []
    for member in "abc":
        leader = "b" if member == "a" else "a"
        host = Host(tmp_path / member, clock, member=member, snapshot_entries=600)
        host.append(leader, 1, 1, 0, [(NO_OP, 1)], commit=2)
        follow(host, [b"x" * 60_000], leader)
        follow(host, [b"y", b"y"], leader)
        host.raft.snapshotter.write_now()
        host.raft.tick()
        host.machine.effort_each = 60
        seen = set(host.store.indexes())
        for _ in range(250):
            follow(host, [b"y" * 1000], leader)
            del host.machine.applied[1:]
            written += [(index, member) for index in host.store.indexes()[:1] if index not in seen]
            seen.update(host.store.indexes())
    written.sort()
    assert 12 <= len(written)
    assert all(3 <= sum(one == member for _, one in written) for member in "abc")
    assert 2 <= min(later - sooner for (sooner, _), (later, _) in pairwise(written))


def test_snapshot_after_restart_is_due_only_after_replay(tmp_path: Path, clock: FakeClock) -> None:
    host = Host(tmp_path / "a", clock)
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    follow(host, [b"first"] * 8)
    host.raft.snapshotter.write_now()
    follow(host, [b"more"] * 30)
    again = Host(tmp_path / "a", clock, log=MemoryLog(host.log.records), snapshot_entries=10)
    again.hold_jobs = True
    for _ in range(3):
        again.raft.tick()
    assert ([], [10]) == (again.jobs, again.store.indexes())
    again.hold_jobs = False
    again.append("b", 2, again.raft.member.log.last, 1, [(NO_OP, 2)], commit=41)
    again.raft.tick()
    again.sync()
    again.raft.tick()
    assert [41, 10] == again.store.indexes()


def test_large_log_triggers_only_one_snapshot(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftreg.consensus.core.snapshots.LOG_BYTES", 3000)
    host = Host(tmp_path / "a", clock)
    host.hold_jobs = True
    host.append("b", 1, 1, 0, [(NO_OP, 1)], commit=2)
    follow(host, [b"x" * 500] * 8)
    follow(host, [b"little"])
    host.run_jobs()
    host.raft.tick()
    first = host.store.indexes()
    follow(host, [b"little"])
    host.run_jobs()
    assert ([], first) == (host.jobs, host.store.indexes())


def test_compaction_is_deferred_while_a_member_installs_a_snapshot(
    tmp_path: Path, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _ = long_log(tmp_path, clock, monkeypatch)
    leader.propose(b"more")
    leader.sync()
    leader.ack("b")
    leader.raft.tick()
    leader.hold_jobs = True
    leader.raft.snapshotter.write_now()
    leader.raft.transfer.begin("c")
    (sent,) = [sending.index for sending in leader.raft.transfer.active.values()]
    leader.run_jobs()
    assert sent < leader.store.indexes()[0]
    leader.raft.tick()
    assert leader.raft.member.log.first <= sent
    assert leader.raft.snapshotter.under_way
    leader.raft.transfer.forget("c")
    clock.time += 5.0
    leader.raft.tick()
    assert leader.raft.member.log.first > sent
    assert (SERIALIZER_STATE.NOT_SERIALIZING, None) == leader.raft.snapshotter.checkSerializing()
