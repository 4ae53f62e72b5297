"""The indexes at which names were deleted, so that a query's index never decreases after a deletion."""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, repeat

from raftreg.runtime.memory import untracked
from raftreg.state.ordered_table import OrderedKeys, pairs_of

TOMBSTONES_MAX = 16_384  # per table
TOMBSTONE_BYTES_MAX = 4 * 1024 * 1024  # of the names in one table
_HASHED_MAX = 2048  # up to this many names are hashed, which takes a millisecond
_RECENT_COUNT = 1024  # `newest_since` searches this many of the latest tombstones first
_RUNS_MAX = 8  # A lookup searches each run. With this many in a full table, one has few names left.


class _Run:
    """Many sorted names that one command deleted. They are found by bisection, because hashing 16,000 takes 5 ms."""

    __slots__ = ("names",)

    def __init__(self, names: Iterable[bytes]) -> None:
        self.names = untracked(list(names))

    def has_under(self, prefix: bytes) -> bool:
        """Return whether a name begins with the prefix."""
        place = bisect_left(self.names, prefix)
        return place < len(self.names) and self.names[place].startswith(prefix)

    def place(self, name: bytes) -> int | None:
        """Return the position of the name, None if it is not here."""
        place = bisect_left(self.names, name)
        return place if place < len(self.names) and self.names[place] == name else None


class Tombstones:
    """The last `size_max` deleted names, each with the index of its deletion.

    Older ones are folded into `floor`, the lowest index that the table reports. That can only raise an index, which may
    return an unchanged result to a blocking query, but never hides a change.
    """

    def __init__(self, size_max: int, floor: int = 0, rows: Iterable[tuple[bytes, int]] = ()) -> None:
        self.floor = floor
        self._size_max = size_max
        self._index_of: OrderedDict[bytes | _Run, int] = OrderedDict()  # oldest first
        self._order = OrderedKeys()  # of the names that are in no run
        self._runs: list[_Run] = []
        self._size = 0
        self._bytes = 0
        self.bytes_max: int | None = None  # if set, the oldest are also dropped while the names take more
        self.restore(rows)

    def restore(self, rows: Iterable[tuple[bytes, int]]) -> None:
        """Add tombstones of a snapshot, oldest first."""
        added = dict(rows)
        new = [name for name in added if name not in self._index_of]
        self._index_of.update(added.items())
        self._order.add_all(new)
        self._size += len(new)
        self._bytes += sum(map(len, new))

    def add(self, name: bytes, index: int) -> None:
        """Record the deletion of a name. The index must not decrease between calls."""
        self.forget(name)
        self._index_of[name] = index
        self._order.add(name)
        self._size += 1
        self._bytes += len(name)
        if self._size > self._size_max:
            self._drop_oldest(1)
        self._enforce_byte_limit()

    def _enforce_byte_limit(self) -> None:
        while self.bytes_max is not None and self._bytes > self.bytes_max:
            self._drop_oldest(1)

    def add_all(self, names: Sequence[bytes], index: int) -> None:
        """Record that one command deleted the names."""
        for name in names:
            self.add(name, index)

    def add_sorted(self, names: Sequence[bytes], index: int) -> None:
        """A much faster `add_all` for sorted names that have no tombstones yet."""
        retained = names[max(0, len(names) - self._size_max) :]
        self._drop_oldest(self._size + len(retained) - self._size_max)
        if len(retained) < len(names):
            self.floor = index
        self._size += len(retained)
        self._bytes += sum(map(len, retained))
        if len(retained) <= _HASHED_MAX:
            self._index_of.update(zip(retained, repeat(index)))
            self._order.add_all(retained)
        else:
            if len(self._runs) == _RUNS_MAX:
                self._expand_run(min(self._runs, key=lambda run: len(run.names)))
            self._runs.append(_Run(retained))
            self._index_of[self._runs[-1]] = index
        self._enforce_byte_limit()

    # Their released names.
    bury = add
    bury_all = add_all
    bury_sorted = add_sorted

    def _expand_run(self, run: _Run) -> None:
        """Replace a run with one tombstone per name, at the same position."""
        later = []
        while (row := self._index_of.popitem())[0] is not run:
            later.append(row)
        self._index_of.update(chain(zip(run.names, repeat(row[1])), reversed(later)))
        self._order.add_all(run.names)
        self._runs.remove(run)

    def _drop_oldest(self, count: int) -> None:
        """Fold the oldest `count` tombstones into the floor."""
        index_of = self._index_of
        dropped = []
        if count == self._size > 0:
            self.floor = next(reversed(index_of.values()))
            self._size = 0
            self._bytes = 0
            self._index_of = OrderedDict()
            self._order = OrderedKeys()
            self._runs = []
            return
        while count > 0:
            oldest = next(iter(index_of))
            if isinstance(oldest, _Run):
                self.floor = index_of[oldest]
                drop_count = min(count, len(oldest.names))
                self._remove_from_run(oldest, 0, drop_count)
                count -= drop_count
            else:
                self.floor = index_of.pop(oldest)
                dropped.append(oldest)
                count -= 1
        self._size -= len(dropped)
        self._bytes -= sum(map(len, dropped))
        self._order.remove_all(dropped)

    def _remove_from_run(self, run: _Run, begin: int, count: int) -> None:
        self._bytes -= sum(map(len, run.names[begin : begin + count]))
        del run.names[begin : begin + count]
        self._size -= count
        if not run.names:
            del self._index_of[run]
            self._runs.remove(run)

    def forget(self, name: bytes) -> None:
        """Remove the tombstone of a name that exists again. Its own index is now higher than that of the deletion."""
        if name in self._index_of:
            del self._index_of[name]
            self._order.remove(name)
            self._size -= 1
            self._bytes -= len(name)
            return
        for run in self._runs:
            if (place := run.place(name)) is not None:
                self._remove_from_run(run, place, 1)
                return

    def index(self, name: bytes) -> int:
        """Return at least the index of the name's deletion, or 0 if it never existed."""
        held = next((run for run in self._runs if run.place(name) is not None), name)
        return max(self._index_of.get(held, 0), self.floor)

    def newest_under(self, prefix: bytes) -> int:
        """Return at least the highest index of a deletion under the prefix, or 0 if there is none."""
        index_of = self._index_of
        runs = [index_of[run] for run in self._runs if run.has_under(prefix)]
        return max(chain(map(index_of.__getitem__, self._order.under(prefix)), runs), default=0)

    def newest_since(self, prefix: bytes, index: int) -> int:
        """Return `max(index, newest_under(prefix))`. Needs no full scan after a recent change there."""
        for held, deleted in islice(reversed(self._index_of.items()), _RECENT_COUNT):
            if deleted <= index:
                return index
            if held.has_under(prefix) if isinstance(held, _Run) else held.startswith(prefix):
                return deleted
        return max(index, self.newest_under(prefix))

    def rows(self) -> list[tuple[bytes, int]]:
        """Return names and indexes, oldest first, as a new list."""
        return list(self.hold())

    def hold(self) -> Iterator[tuple[bytes, int]]:
        """Copy the names and indexes for a snapshot, oldest first."""
        runs = {run: untracked(run.names.copy()) for run in self._runs}
        return chain.from_iterable(
            zip(runs[held], repeat(index)) if isinstance(held, _Run) else ((held, index),)
            for held, index in pairs_of(self._index_of)
        )


def as_name(text: str) -> bytes:
    """Encode a string as the bytes by which the tables sort it."""
    return text.encode("utf-8", "surrogateescape")


def as_text(name: bytes) -> str:
    """The inverse of `as_name`."""
    return name.decode("utf-8", "surrogateescape")
