"""Invariant checks that no mutant triggers first, tested on synthetic logs."""

from unittest.mock import Mock

import pytest

from raftreg.consensus.members import Members
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.sim.invariants import Checks, Violation, differ_at

pytestmark = pytest.mark.quick


class Paper:
    """A log that stores nothing."""

    def __init__(self) -> None:
        self.seq = self.synced = 0

    def append(self, record: bytes, entry_index: int | None = None) -> int:
        self.seq += 1
        return self.seq

    def drop_through(self, entry_index: int) -> None:
        """Nothing to drop."""


def journal(*entries: tuple[bytes, int]) -> RaftLog:
    """A log with these (data, term) entries after the genesis."""
    made = RaftLog(Paper(), [], Members.genesis(["a.1"]).encode(), None)
    for number, (data, term) in enumerate(entries):
        made.add(data, number + 2, term)
    return made


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ([(b"x", 1), (b"y", 1)], [(b"x", 1), (b"y", 1)], None),
        ([(b"x", 1), (b"y", 1)], [(b"x", 1)], None),
        ([(b"x", 1), (b"y", 1)], [(b"x", 1), (b"z", 2)], None),
        ([(b"x", 1), (b"y", 2)], [(b"w", 1), (b"y", 2)], 2),
        ([(b"x", 1), (b"y", 1), (b"z", 3)], [(b"x", 1), (b"v", 2), (b"z", 3)], 3),
    ],
)
def test_log_matching_violation_is_detected(
    one: list[tuple[bytes, int]], other: list[tuple[bytes, int]], expected: int | None
) -> None:
    assert expected == differ_at(journal(*one), journal(*other))
    assert expected == differ_at(journal(*other), journal(*one))


def test_only_a_node_in_an_earlier_term_may_drop_a_committed_entry():
    checks = Checks(Mock(), frozenset({"truncation"}))
    commit_term = 4
    checks.committed.append((commit_term, 2, 1))  # entry 2, of term 1
    log = journal((b"x", 1))
    log.setCurrentTerm(commit_term - 1, None)
    checks.truncates(log, 2)
    log.setCurrentTerm(commit_term, None)
    with pytest.raises(Violation, match="entry 2 of term 1"):
        checks.truncates(log, 2)
