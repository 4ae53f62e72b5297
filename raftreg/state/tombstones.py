"""The numbers of the commands that deleted names, so that an index never decreases after a deletion."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence

from raftreg.state.ordered import OrderedKeys, pairs_of

TOMBSTONES_MAX = 16_384  # per table
_FEW = 512  # up to so many names are removed from the order one by one; for more it is rebuilt


class Tombstones:
    """The last `size_max` deleted names, with the numbers of the commands that deleted them.

    Older ones fold into `floor`, and no index of the table is reported below it any more. That can only raise an index.
    A raised index costs a waiting client one look at an unchanged answer, never a missed change.
    """

    def __init__(self, size_max: int, floor: int = 0, rows: Iterable[tuple[bytes, int]] = ()) -> None:
        self.floor = floor
        self._size_max = size_max
        self._index_of = OrderedDict(rows)  # oldest first; nothing is ever moved, see `pairs_of`
        self._order = OrderedKeys(self._index_of)

    def bury(self, name: bytes, index: int) -> None:
        """Note that command `index` deleted the name. Indexes never decrease from call to call."""
        self.forget(name)
        self._index_of[name] = index
        self._order.add(name)
        if len(self._index_of) > self._size_max:
            oldest, gone_at = self._index_of.popitem(last=False)
            self._order.remove(oldest)
            self.floor = gone_at

    def bury_all(self, names: Sequence[bytes], index: int) -> None:
        """Note that one command deleted many names, as `bury` would one by one. None of them has a tombstone yet."""
        old, kept = self._index_of, names[max(0, len(names) - self._size_max) :]
        going = min(len(old), max(0, len(old) + len(kept) - self._size_max))
        if going == len(old):  # also without old ones: to rebuild all takes a third of the time
            self.floor = index if len(kept) < len(names) else next(reversed(old.values()), self.floor)
            self._index_of = OrderedDict.fromkeys(kept, index)
            self._order = OrderedKeys(kept)
            return
        for _ in range(going):
            oldest, self.floor = old.popitem(last=False)
            if going <= _FEW:
                self._order.remove(oldest)
        for name in kept:
            old[name] = index
        if going <= _FEW:
            self._order.add_all(kept)
        else:
            self._order = OrderedKeys(old)

    def forget(self, name: bytes) -> None:
        """Remove the tombstone of a name that exists again. Its own index is above that of its deletion from now on."""
        if name in self._index_of:
            del self._index_of[name]
            self._order.remove(name)

    def index(self, name: bytes) -> int:
        """Return at least the number of the command that deleted the name; 0 if it never existed."""
        return max(self._index_of.get(name, 0), self.floor)

    def newest_under(self, prefix: bytes) -> int:
        """Return at least the highest number of a deleted name with the prefix; 0 without one."""
        index_of = self._index_of
        return max((index_of[name] for name in self._order.under(prefix)), default=0)

    def rows(self) -> list[tuple[bytes, int]]:
        """Return names and numbers, oldest first, as a new list."""
        return list(self.hold())

    def hold(self) -> Iterator[tuple[bytes, int]]:
        """Return the present names and numbers, oldest first, for a reader that takes them later."""
        return pairs_of(self._index_of)


def as_name(text: str) -> bytes:
    """Return the bytes by which the tables order a text."""
    return text.encode("utf-8", "surrogateescape")


def as_text(name: bytes) -> str:
    """Return the text of a name that `as_name` made."""
    return name.decode("utf-8", "surrogateescape")
