"""Maps command indexes to the time of their Raft log entries.

From the feature level `versions.TIMES` on, the leader puts its clock's milliseconds into each entry. The highest value
wins, so time does not go back between leaders whose clocks differ slightly. From level 6 on, an entry that is more than
REWIND_MS behind sets the time back, so that a clock that was once ahead does not freeze it. All nodes have the same
(index, time) pairs, even after loading a snapshot.

A pair is stored every STEP_MS. When there are too many, the old ones are thinned out, so the error of a time is at most
a hundredth of its age.
"""

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

STEP_MS: Final = 100
PAIRS_MAX: Final = 8192
REWIND_MS: Final = 60_000
_PRECISION: Final = 256
_REWINDS_FROM_LEVEL: Final = 6


class Times:
    """The time of each command. `now` is that of the last entry, 0 while no entry had one."""

    def __init__(self, now: int = 0, pairs: Iterable[tuple[int, int]] = ()) -> None:
        self.now = now
        self._indexes: list[int] = []
        self._times: list[int] = []
        self._rewound_to = 0
        self.restore(pairs)

    def restore(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Add pairs of a snapshot, oldest first."""
        for index, time in pairs:
            if self._times and time < self._times[-1]:
                self._rewound_to = time
            self._indexes.append(index)
            self._times.append(time)

    def note(self, index: int, time: int, level: int = 1) -> None:
        """Record the time of the entry whose first command has this index."""
        rewinds = time < self.now - REWIND_MS and level >= _REWINDS_FROM_LEVEL
        self.now = time if rewinds else max(self.now, time)
        if rewinds or not self._times or self.now - self._times[-1] >= STEP_MS:
            self._indexes.append(index)
            self._times.append(self.now)
            if rewinds:
                self._rewound_to = time
            if len(self._times) > PAIRS_MAX:
                self._downsample()

    def of(self, index: int) -> int | None:
        """Return the time of a command in milliseconds since the epoch, None if it is older than all times."""
        place = bisect_right(self._indexes, index)
        return self.corrected(self._times[place - 1]) if place else None

    def distinct_time(self, index: int) -> int:
        """Like `of`, plus 1 ms for each command since the pair, up to the step. Returns 0 for an unknown time."""
        place = bisect_right(self._indexes, index)
        return (self.of(index) or 0) + min(index - self._indexes[place - 1], STEP_MS - 1) if place else 0

    def corrected(self, time: int) -> int:
        """Return a stored time for display. One in the future becomes the moment when the time was set back.

        Stored times are not rewritten, because it may be the later clock that is wrong.
        """
        return time if time <= self.now else self._rewound_to or self.now or time

    def _last_rewind(self) -> int:
        times = self._times
        return next((times[at] for at in range(len(times) - 1, 0, -1) if times[at] < times[at - 1]), 0)

    def pairs(self) -> list[tuple[int, int]]:
        """Return the pairs, oldest first, as a new list."""
        return list(zip(self._indexes, self._times, strict=True))

    def _downsample(self) -> None:
        retained = [(self._indexes[0], self._times[0])]
        for index, time in self.pairs():
            step = time - retained[-1][1]
            if step < 0 or step >= max(STEP_MS, abs(self.now - time) // _PRECISION):
                retained.append((index, time))
        # Only a clock that jumps back and forth leaves so many.
        del retained[: -PAIRS_MAX * 7 // 8]
        self._indexes, self._times = map(list, zip(*retained, strict=True))
        self._rewound_to = self._last_rewind()
