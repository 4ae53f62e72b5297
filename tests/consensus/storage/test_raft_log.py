"""The Raft log: bounded slices, member sets and replay after a restart."""

import gc

import msgpack
import pytest

from raftreg.consensus.members import Members
from raftreg.consensus.storage.raft_log import (
    APPLIED_BYTES,
    SLICE_BYTES,
    SLICE_ENTRIES,
    MembersEntry,
    RaftLog,
)
from raftreg.errors import Fatal, StartRefused
from tests.consensus.fake_engines import CLUSTER, Host, MemoryLog, app

GENESIS = CLUSTER.encode()


def journal(log: MemoryLog | None = None, base: MembersEntry | None = None) -> RaftLog:
    """A journal over the records of a log."""
    log = log or MemoryLog()
    return RaftLog(log, list(log.records), GENESIS, base)


def test_an_empty_log_begins_with_the_genesis() -> None:
    fresh = journal()
    assert (1, 0, GENESIS) == (fresh.last, fresh.term_at(1), fresh.entries[0][0])
    assert CLUSTER == fresh.latest.members


def test_the_garbage_collector_does_not_scan_appended_entries() -> None:
    log = journal()
    log.add(b"x", 2, 1)
    gc.collect(0)
    assert not gc.is_tracked(log.entries[-1])


def test_an_open_slice_is_bounded_by_entries() -> None:
    long = journal()
    for index in range(2, SLICE_ENTRIES + 100):
        long.add(b"x", index, 1)
    assert SLICE_ENTRIES == len(long[5:])
    assert SLICE_ENTRIES == len(long[0:99_999])


def test_open_slice_is_bounded_by_bytes_but_never_empty() -> None:
    heavy = journal()
    for index in range(2, 8):
        heavy.add(bytes(SLICE_BYTES // 2), index, 1)
    assert 2 == len(heavy[1:])
    heavy.add(bytes(SLICE_BYTES * 2), 8, 1)
    assert 1 == len(heavy[7:])


def test_apply_batch_is_bounded_by_bytes() -> None:
    long = journal()
    for index in range(2, 100):
        long.add(bytes(APPLIED_BYTES // 10), index, 1)
    assert 10 == len(long[1:99])
    assert 2 == len(long[1:3])


class Data(bytes):
    """Counts those that were freed."""

    freed = 0

    def __del__(self) -> None:
        Data.freed += 1


@pytest.mark.parametrize("through", [None, 490])
def test_dropped_entries_are_freed_incrementally(through: int | None) -> None:
    long = journal()
    for index in range(2, 502):
        long.add(Data(b"x"), index, 1)
    Data.freed = 0
    if through is None:
        long.clear()
    else:
        long.deleteEntriesTo(through + 1)
    assert 0 == Data.freed
    steps = 1
    while long.free_some():
        steps += 1
    assert steps > 5
    assert (500 if through is None else through) == Data.freed
    assert sum(len(data) for data, _, _ in long.entries) == long.size_bytes


def test_oversized_entry_is_sent_in_one_append(host: Host) -> None:
    host.lead().settle()
    data = bytes(2 * SLICE_BYTES)
    host.propose(data)
    host.raft.tick()
    sent = host.last("E")
    assert app(data) == sent[6][0][0]


def test_replay_drops_entries_that_a_snapshot_covers() -> None:
    log = MemoryLog()
    before = journal(log)
    for index in range(2, 5001):
        before.add(b"x", index, 1)
    # An unfinished tail is replaced, below and above the snapshot.
    for position, end in ((3990, 5001), (4500, 4600)):
        before.deleteEntriesFrom(position - before.first)
        for index in range(position, end):
            before.add(b"y", index, 2)
    whole = journal(log)
    for covered in (4000, 4599, 9000):
        after = RaftLog(log, list(log.records), GENESIS, None, covered)
        assert len(after) <= 2 * 1024
        assert (whole.last, whole.durable, whole.entries[-len(after) :]) == (
            after.last,
            after.durable,
            after.entries,
        )
        assert after.first <= min(covered, after.last)


def test_recovery_drops_large_entries_that_a_snapshot_covers() -> None:
    log = MemoryLog()
    before = journal(log)
    for index in range(2, 42):
        before.add(bytes(500_000), index, 1)
    after = RaftLog(log, list(log.records), GENESIS, None, 40)
    assert (41, True, True) == (after.last, after.first <= 40, after.size_bytes < 9 << 20)


def test_append_rejects_a_gap() -> None:
    with pytest.raises(Fatal, match="append at index 3 after 1"):
        journal().add(b"x", 3, 1)


def test_member_set_applies_on_append_and_reverts_on_truncation() -> None:
    changes: list[frozenset[str]] = []
    log = journal()
    log.on_members = lambda: changes.append(log.latest.members.voters)
    fewer = Members("test", frozenset("ab"))
    log.add(fewer.encode(), 2, 1)
    log.deleteEntriesFrom(1)
    assert [frozenset("ab"), frozenset("abc")] == changes


def test_the_member_set_of_a_dropped_prefix_becomes_the_base() -> None:
    log = journal()
    fewer = Members("test", frozenset("ab"))
    log.add(fewer.encode(), 2, 1)
    for index in range(3, 9):
        log.add(b"x", index, 1)
    log.deleteEntriesTo(5)
    assert (2, fewer) == (log.latest.index, log.latest.members)


def test_removed_members_are_derived_from_the_log() -> None:
    log = journal()
    assert frozenset() == log.former
    fewer = Members(CLUSTER.cluster_id, frozenset({"a.1", "b.1"}))
    log.add(fewer.encode(), 2, 1)
    assert CLUSTER.all - fewer.all == log.former != frozenset()
    log.deleteEntriesTo(1)
    assert CLUSTER.all - fewer.all == log.former
    log.deleteEntriesFrom(0)
    assert frozenset() == log.former


def test_a_restart_replays_appends_truncations_and_votes() -> None:
    log = MemoryLog()
    first = journal(log)
    for index in range(2, 6):
        first.add(b"%d" % index, index, 1)
    first.deleteEntriesFrom(3)
    first.add(b"other", 4, 2)
    first.setCurrentTerm(2, "b")
    again = journal(MemoryLog(log.records))
    assert first.entries == again.entries
    assert (4, 2, "b") == (again.durable, again.getCurrentTerm(), again.getVotedForNodeId())


def test_clear_drops_entries_but_keeps_term_and_vote() -> None:
    log = MemoryLog()
    first = journal(log)
    first.setCurrentTerm(7, "c")
    first.base = first.latest
    first.clear()
    first.add(b"e0", 50, 6)
    first.add(b"e1", 51, 6)
    again = journal(MemoryLog(log.records), first.base)
    assert (50, 51, 7, "c") == (again.first, again.last, again.getCurrentTerm(), again.getVotedForNodeId())


def test_segments_begin_with_term_and_vote() -> None:
    log = journal()
    log.setCurrentTerm(4, "a")
    again = journal(MemoryLog(log.preamble()))
    assert (4, "a") == (again.getCurrentTerm(), again.getVotedForNodeId())


def test_gap_in_the_records_is_detected() -> None:
    records = [msgpack.packb((0, index, 1, b"x")) for index in (5, 6, 8)]
    with pytest.raises(StartRefused, match="gap"):
        journal(MemoryLog(records))


def test_unknown_record_kind_is_rejected() -> None:
    with pytest.raises(StartRefused, match="unknown kind 9"):
        journal(MemoryLog([msgpack.packb((9,))]))


def test_compaction_keeps_the_last_two_entries_of_the_snapshot() -> None:
    log = MemoryLog()
    journal(log).release(100)
    assert 98 == log.dropped_through
