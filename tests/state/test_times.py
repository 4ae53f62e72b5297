"""Command timestamps, and the times of the last change of checks and locks."""

import pytest

from raftreg.model import Check, Node, Session
from raftreg.state import State
from raftreg.state.commands import (
    CheckUpdate,
    KVLock,
    KVUnlock,
    LevelRaise,
    Register,
    RestoreBegin,
    SessionCreate,
    WriteRequest,
)
from raftreg.state.index_times import PAIRS_MAX, STEP_MS, Times
from raftreg.state.wire import encode_batch, encode_request

SESSION = "aaaaaaaa-2222-3333-4444-555555555555"


class Log:
    """A state to which commands are applied, each in an entry with a time."""

    def __init__(self) -> None:
        self.state, self._count = State(), 0

    def apply(self, time, *commands):
        self._count += 1
        requests = [
            encode_request(WriteRequest(b"%d-%d" % (self._count, number), 0, command))
            for number, command in enumerate(commands)
        ]
        return self.state.apply_entry(encode_batch(requests, time))[-1].result.index


def test_time_never_decreases():
    log = Log()
    indexes = [log.apply(time, RestoreBegin("r", 0)) for time in (5_000, 3_000, 9_000)]
    assert [5_000, 5_000, 9_000] == [log.state.times.of(index) for index in indexes]
    assert log.state.times.of(1) is None
    assert 9_000 == log.state.times.now


@pytest.mark.slow
def test_old_times_are_downsampled_with_bounded_error():
    times, real, now = Times(), {}, 0
    for index in range(1, 30_000):
        now += 2_100_000 if index % 2 else STEP_MS  # a year in all
        real[index] = now
        times.note(index, now)
        assert len(times.pairs()) <= PAIRS_MAX
    for index in range(1, 30_000, 97):
        assert 0 <= real[index] - times.of(index) <= max(STEP_MS, (now - real[index]) / 100)
    again = Times(times.now, times.pairs())
    assert times.of(15_000) == again.of(15_000)


def test_since_time_survives_a_snapshot_and_resets_on_a_status_change():
    log = Log()
    check = Check("n1", "c", "c", "passing")
    log.apply(1_000, Register("n1", Node("n1", "", "10.0.0.1"), None, (check,)))
    log.apply(2_000, CheckUpdate("n1", "c", "critical", "down"))
    log.apply(3_000, CheckUpdate("n1", "c", "critical", "still down"))
    log.apply(4_000, SessionCreate(Session(SESSION, "n1")))
    taken = log.apply(5_000, KVLock("lock", b"1", 0, SESSION))
    log.apply(6_000, KVLock("lock", b"2", 0, SESSION))
    dump = log.state.dump()
    log.state.load(dump)
    assert dump == log.state.dump()
    assert {"c": 2_000} == log.state.catalog.hosts["n1"].since
    assert {SESSION: {b"lock": (taken, 5_000)}} == log.state.kv.held
    assert 5_000 == log.state.times.of(taken)
    log.apply(7_000, KVUnlock("lock", b"", 0, SESSION), CheckUpdate("n1", "c", "passing", ""))
    assert {} == log.state.kv.held
    assert {"c": 7_000} == log.state.catalog.hosts["n1"].since


def test_entries_without_a_time_keep_the_older_dump_format():
    log = Log()
    log.apply(None, Register("n1", Node("n1", "", "10.0.0.1"), None, (Check("n1", "c", "c"),)))
    assert {} == log.state.catalog.hosts["n1"].since
    assert 0 == log.state.times.now
    assert log.state.times.of(2) is None


YEAR_MS = 365 * 86_400_000


def _check(log, time, name):
    return log.apply(
        time, Register("n1", Node("n1", "", "10.0.0.1"), None, (Check("n1", name, name, "passing"),))
    )


def test_time_that_was_pushed_into_the_future_recovers_from_level_6_on():
    """Older logs replay as they did. Future times show as the moment of the correction, also after a snapshot."""
    log = Log()
    log.apply(1_000, LevelRaise(5))
    before = _check(log, 2_000, "before")
    wrong = _check(log, YEAR_MS, "wrong")
    log.apply(3_000, LevelRaise(6))
    assert YEAR_MS == log.state.times.now
    _check(log, 4_000, "after")
    last = _check(log, 9_000, "last")
    for _ in range(2):
        times, since = log.state.times, log.state.catalog.host("n1").since
        assert [2_000, 4_000, 9_000] == [times.of(index) for index in (before, wrong, last)]
        shown = {name: times.corrected(time) for name, time in since.items()}
        assert {"before": 2_000, "wrong": 4_000, "after": 4_000, "last": 9_000} == shown
        log.state.load(log.state.dump())


def test_clock_that_was_briefly_behind_changes_no_earlier_time():
    times = Times()
    for index, time in enumerate((YEAR_MS, 5_000, YEAR_MS + 9_000, YEAR_MS + 1_000), 1):
        times.note(index, time, 6)
    assert (YEAR_MS, YEAR_MS + 9_000) == (times.of(1), times.now)


def test_clock_that_jumps_back_and_forth_takes_bounded_memory():
    """Thinning alone would keep every jump."""
    times = Times()
    for index in range(1, 3 * PAIRS_MAX):
        times.note(index, index + YEAR_MS * (index % 2), 6)
    assert len(times.pairs()) <= PAIRS_MAX
