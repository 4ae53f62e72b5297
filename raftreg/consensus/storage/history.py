"""A summary of a member's committed entries, by which two members can tell that their histories differ.

Raft assumes that entries with equal index and term are equal. That fails if a majority is restored from old images,
because it can use a term for a second time. So each entry extends a running checksum.

The checksum covers the bytes of log entries, not the state. It therefore depends neither on the release that applied
them, nor on whether a member got them through a snapshot. The restore of a backup is a series of ordinary entries. All
members begin the checksum at the same entry, `origin`: the one that raises the feature level to `versions.HISTORIES`,
or the first one of a recovered cluster.
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from raftreg.consensus.storage.checksum import crc32c

# A term's first entry is always the same no-op. Its second tells apart two leaders that used the same term.
_CHECKPOINTS_PER_TERM = 2
CHECKPOINTS_MAX = 1024
RECENT_MAX = 1 << 16  # checksums of single entries; 4 bytes each


class Checkpoint(NamedTuple):
    """A committed entry, and the running checksum up to and including it."""

    log_index: int
    term: int
    checksum: int


class HistorySummary(NamedTuple):
    """What a snapshot stores of the history. The last checkpoint is the snapshot's last entry."""

    origin: int
    checkpoints: Sequence[Checkpoint]


class History:
    """Knows the checksums of the recent entries, and of the first entries of the last several hundred terms.

    The latter let a member check a peer that is further behind than its log reaches.
    """

    def __init__(self, summary: HistorySummary | None = None) -> None:
        self.origin = 0  # 0 until the first entry is added
        self.last_index = 0
        self._term = 0
        self._term_start = 0
        self._checkpoints: list[Checkpoint] = []
        self._recent = array("I", [0])  # ends with the checksum at `last_index`
        if summary is not None:
            self.origin = summary.origin
            *self._checkpoints, newest = summary.checkpoints
            self.last_index = newest.log_index
            self._term = newest.term
            self._term_start = next(
                point.log_index for point in summary.checkpoints if point.term == newest.term
            )
            self._recent[0] = newest.checksum

    def add(self, data: bytes, index: int, term: int) -> None:
        """Extend the history by the next committed entry."""
        checksum = crc32c(data, self._recent[-1])
        self._recent.append(checksum)
        self.last_index = index
        if term != self._term:
            self.origin = self.origin or index
            self._term = term
            self._term_start = index
        if index - self._term_start < _CHECKPOINTS_PER_TERM:
            self._checkpoints.append(Checkpoint(index, term, checksum))

    def prune(self, applied_index: int) -> None:
        """Bound the memory. After a restart this waits for the state machine, whose snapshots need `summary_at`."""
        if applied_index >= self.last_index:
            del self._recent[:-RECENT_MAX]
            del self._checkpoints[:-CHECKPOINTS_MAX]

    def summary_at(self, index: int, term: int) -> HistorySummary | None:
        """Return the history up to the last applied entry, or None if it begins later."""
        if not 0 < self.origin <= index:
            return None
        checksum = self._recent_checksum(index)
        assert checksum is not None, "`prune` keeps the checksum of the last applied entry"
        earlier = [point for point in self._checkpoints if point.log_index <= index]
        return HistorySummary(self.origin, [*earlier, Checkpoint(index, term, checksum)])

    def latest(self) -> list[Checkpoint]:
        """Return what a peer needs to check this history: the beginning of the last terms, and the last entry."""
        if not self.origin:
            return []
        newest = Checkpoint(self.last_index, self._term, self._recent[-1])
        return [*self._checkpoints[-2 * _CHECKPOINTS_PER_TERM :], newest]

    def contradicts(self, point: Checkpoint) -> bool:
        """Return whether this history has another entry than a peer's. False if it does not know that entry."""
        position = bisect_right(self._checkpoints, point.log_index, key=attrgetter("log_index"))
        if position == 0 or point.log_index > self.last_index:
            return False
        # Every term begins with a checkpoint, so the preceding one has the entry's term.
        preceding = self._checkpoints[position - 1]
        if preceding.term != point.term:
            return True
        if preceding.log_index == point.log_index:
            return preceding.checksum != point.checksum
        return self._recent_checksum(point.log_index) not in (None, point.checksum)

    def _recent_checksum(self, index: int) -> int | None:
        age = self.last_index - index
        return self._recent[-1 - age] if age < len(self._recent) else None
