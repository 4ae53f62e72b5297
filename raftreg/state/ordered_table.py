"""A table of records sorted by key, stored in copy-on-write blocks, and helpers for other sorted collections.

Reading or removing all records under a prefix costs one step per block, however many records it holds. A block that a
reader may still hold is copied before it changes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, filterfalse
from operator import itemgetter
from typing import Generic, Protocol, TypeVar, overload

from sortedcontainers import SortedList

from raftreg.runtime.memory import untracked

BLOCK_MAX = 1024  # records; a fuller block is split
_REMOVAL_COST = 10  # Removing one key takes as long as scanning this many.


class TableRecord(Protocol):
    """An immutable record with the index of its last change."""

    @property
    def modify_index(self) -> int: ...


T_co = TypeVar("T_co", covariant=True)
Row = TypeVar("Row", bound=TableRecord)
Key = TypeVar("Key")
Value = TypeVar("Value")


class ChunkedSequence(Sequence[T_co]):
    """An immutable sequence that is stored in several lists."""

    __slots__ = ("_length", "lists")

    def __init__(self, lists: Sequence[Sequence[T_co]]) -> None:
        self.lists = lists
        self._length = sum(map(len, lists))

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[T_co]:
        return chain.from_iterable(self.lists)

    @overload
    def __getitem__(self, place: int) -> T_co: ...
    @overload
    def __getitem__(self, place: slice) -> Sequence[T_co]: ...
    def __getitem__(self, place: int | slice) -> T_co | Sequence[T_co]:
        if isinstance(place, slice):
            return self._slice(*place.indices(self._length))
        at = place + self._length if place < 0 else place
        if at >= 0:
            for each in self.lists:
                if at < len(each):
                    return each[at]
                at -= len(each)
        raise IndexError(place)

    def _slice(self, start: int, stop: int, step: int) -> Sequence[T_co]:
        found: list[T_co] = []
        begin = 0
        for each in self.lists:
            if begin < stop and begin + len(each) > start:
                found += each[max(0, start - begin) : stop - begin]
            begin += len(each)
        return found[::step]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sequence) or len(other) != self._length:
            return False
        return all(mine == theirs for mine, theirs in zip(self, other, strict=True))

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))


class Range(Generic[Row]):
    """A point-in-time view of all records under a prefix."""

    __slots__ = ("_blocks", "names", "rows")

    def __init__(self, blocks: "Sequence[_Block[Row]]") -> None:
        self._blocks = blocks
        self.names: ChunkedSequence[bytes] = ChunkedSequence([block.names for block in blocks])
        self.rows: ChunkedSequence[Row] = ChunkedSequence([block.rows for block in blocks])

    def size(self, size_of: Callable[[Row], int]) -> int:
        """Return the total size of the records. `size_of` is the table's; only partial blocks need it."""
        return sum(block.size_bytes or sum(map(size_of, block.rows)) for block in self._blocks)

    @property
    def newest(self) -> int:
        """The highest modify_index of the records, or 0. This may scan all of them."""
        return max((block.newest() for block in self._blocks), default=0)


class _Block(Generic[Row]):
    """Sorted names, and their records at the same positions."""

    __slots__ = ("_newest", "names", "rows", "shared", "size_bytes")

    def __init__(
        self, names: list[bytes], rows: list[Row], newest: int | None = None, size_bytes: int = 0
    ) -> None:
        self.names = names
        self.rows = rows
        self.size_bytes = size_bytes  # kept up to date by the table; 0 in a partial copy
        self.shared = False  # whether a reader may hold the lists
        self._newest = newest

    def newest(self) -> int:
        """Return the highest modify_index of the records."""
        if self._newest is None:
            self._newest = max((row.modify_index for row in self.rows), default=0)
        return self._newest

    def forget_newest(self) -> None:
        """Invalidate the cached result of `newest`."""
        self._newest = None

    def places(self, names: Sequence[bytes]) -> Sequence[int]:
        """Return the positions of sorted names that exist in this block. They are usually adjacent."""
        first = bisect_left(self.names, names[0])
        if self.names[first : first + len(names)] == names:
            return range(first, first + len(names))
        return [bisect_left(self.names, name, first) for name in names]

    def part(self, begin: int, end: int) -> "_Block[Row]":
        """Return a new block with some of the records."""
        return _Block(self.names[begin:end], self.rows[begin:end])

    def put(self, place: int, name: bytes, row: Row) -> Row | None:
        """Set the record of a name at its known position. Return the record that it replaces."""
        if self._newest is not None and row.modify_index > self._newest:
            self._newest = row.modify_index
        if place < len(self.names) and self.names[place] == name:
            old = self.rows[place]
            if old.modify_index == self._newest != row.modify_index:
                self._newest = None
            self.rows[place] = row
            return old
        self.names.insert(place, name)
        self.rows.insert(place, row)
        return None

    def delete(self, begin: int, end: int) -> None:
        """Remove the records between two positions."""
        if end - begin != 1 or self.rows[begin].modify_index == self._newest:
            self._newest = None
        del self.names[begin:end], self.rows[begin:end]

    def copy(self) -> "_Block[Row]":
        return _Block(
            untracked(self.names.copy()), untracked(self.rows.copy()), self._newest, self.size_bytes
        )


class OrderedTable(Generic[Row]):
    """Records by name.

    Names are bytes: they are listed in bytewise order, and a prefix may end within a character.
    `size_bytes` is the sum of `size_of` over all records.
    """

    def __init__(self, size_of: Callable[[Row], int] = lambda row: 0) -> None:
        self._size_of = size_of
        self.size_bytes = 0
        self._starts = [b""]  # for each block, the smallest name that belongs in it
        self._blocks: list[_Block[Row]] = [_Block([], [], 0)]
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def copy(self) -> "OrderedTable[Row]":
        """Return a copy with the same records. It costs one step for each block."""
        table = OrderedTable[Row](self._size_of)
        for block in self._blocks:
            block.shared = True
        table._starts = self._starts.copy()
        table._blocks = self._blocks.copy()
        table._length = self._length
        table.size_bytes = self.size_bytes
        return table

    def __contains__(self, name: bytes) -> bool:
        return self.get(name) is not None

    def __getitem__(self, name: bytes) -> Row:
        row = self.get(name)
        if row is None:
            raise KeyError(name)
        return row

    def get(self, name: bytes) -> Row | None:
        block = self._blocks[bisect_right(self._starts, name) - 1]
        names = block.names
        place = bisect_left(names, name)
        return block.rows[place] if place < len(names) and names[place] == name else None

    def put(self, name: bytes, row: Row) -> None:
        """Add or replace a record."""
        number = bisect_right(self._starts, name) - 1
        block = self._blocks[number]
        if block.shared:
            block = self._writable_block(number)
        names = block.names
        # Most new names come after all others, and need no search.
        place = len(names) if not names or names[-1] < name else bisect_left(names, name)
        old = block.put(place, name, row)
        growth = self._size_of(row) if old is None else self._size_of(row) - self._size_of(old)
        block.size_bytes += growth
        self.size_bytes += growth
        if old is None:
            self._length += 1
            if len(names) > BLOCK_MAX:
                self._split(number)

    def replace(self, names: Sequence[bytes], make: Callable[[Sequence[Row]], Iterable[Row]]) -> None:
        """Replace the records with these names, which must exist and be sorted.

        `make` is called with the old records of each block, and returns new ones of the same sizes.
        """
        for number, part in self._by_block(names):
            block = self._writable_block(number)
            places = block.places(part)
            if isinstance(places, range):
                block.rows[places.start : places.stop] = make(block.rows[places.start : places.stop])
            else:
                for place, row in zip(places, make([block.rows[place] for place in places]), strict=True):
                    block.rows[place] = row
            block.forget_newest()

    def remove_all(self, names: Sequence[bytes]) -> list[Row]:
        """Remove and return the records with these names, which must exist and be sorted."""
        removed: list[list[Row]] = []
        for number, part in reversed(self._by_block(names)):
            block = self._writable_block(number)
            places = block.places(part)
            removed.append([block.rows[place] for place in places])
            if isinstance(places, range):
                self._delete(block, places.start, places.stop)
            else:
                for place in reversed(places):
                    self._delete(block, place, place + 1)
            self._drop_empty(number)
        self._length -= len(names)
        return list(chain.from_iterable(reversed(removed)))

    def _by_block(self, names: Sequence[bytes]) -> list[tuple[int, Sequence[bytes]]]:
        """Group sorted names by the number of their block."""
        found = []
        begin = 0
        starts = self._starts
        while begin < len(names):
            after = bisect_right(starts, names[begin])
            end = len(names) if after == len(starts) else bisect_left(names, starts[after], begin)
            found.append((after - 1, names[begin:end]))
            begin = end
        return found

    def remove(self, name: bytes) -> Row:
        """Remove and return the record of a name. Raises KeyError."""
        number = bisect_right(self._starts, name) - 1
        block = self._writable_block(number)
        place = bisect_left(block.names, name)
        if place == len(block.names) or block.names[place] != name:
            raise KeyError(name)
        row = block.rows[place]
        self._delete(block, place, place + 1)
        self._length -= 1
        self._drop_empty(number)
        return row

    def under(self, prefix: bytes) -> Range[Row]:
        """Return all records whose names begin with the prefix."""
        return self._range(*self._bounds(prefix, end_of(prefix)))

    def _range(self, first: int, begin: int, last: int, end: int) -> Range[Row]:
        if first == last:
            return Range([self._blocks[first].part(begin, end)])
        inner = self._blocks[first + 1 : last]
        for block in inner:
            block.shared = True
        edges = self._blocks[first], self._blocks[last]
        return Range([edges[0].part(begin, len(edges[0].names)), *inner, edges[1].part(0, end)])

    def neighbours(self, name: bytes) -> list[bytes]:
        """Return the last name before this one and the first from it on, as far as they exist."""
        number = bisect_right(self._starts, name) - 1
        names = self._blocks[number].names
        place = bisect_left(names, name)
        before = names[place - 1 : place] if place else self._blocks[number - 1].names[-1:] if number else []
        is_last = place == len(names) and number + 1 < len(self._blocks)
        return before + (self._blocks[number + 1].names[:1] if is_last else names[place : place + 1])

    def remove_under(self, prefix: bytes) -> Range[Row]:
        """Remove and return all records whose names begin with the prefix."""
        return self.remove_between(prefix, end_of(prefix))

    def remove_between(self, start: bytes, stop: bytes | None) -> Range[Row]:
        """Remove and return the records from the name `start` up to but without `stop`. None is after all names."""
        first, begin, last, end = self._bounds(start, stop)
        found = self._range(first, begin, last, end)
        if first == last:
            self._delete(self._writable_block(first), begin, end)
        else:
            self._delete(self._writable_block(first), begin, len(self._blocks[first].names))
            self._delete(self._writable_block(last), 0, end)
            self.size_bytes -= sum(block.size_bytes for block in self._blocks[first + 1 : last])
            del self._starts[first + 1 : last], self._blocks[first + 1 : last]
            self._drop_empty(first + 1)
        self._drop_empty(first)
        self._length -= len(found.rows)
        return found

    def _delete(self, block: _Block[Row], begin: int, end: int) -> None:
        freed = sum(map(self._size_of, block.rows[begin:end]))
        block.size_bytes -= freed
        self.size_bytes -= freed
        block.delete(begin, end)

    def _bounds(self, start: bytes, end: bytes | None) -> tuple[int, int, int, int]:
        """Return the block and position of the first record in a range, then those after the last one."""
        first = bisect_right(self._starts, start) - 1
        begin = bisect_left(self._blocks[first].names, start)
        last = len(self._blocks) - 1 if end is None else bisect_right(self._starts, end) - 1
        names = self._blocks[last].names
        return first, begin, last, len(names) if end is None else bisect_left(names, end)

    def _writable_block(self, number: int) -> _Block[Row]:
        """Return the block of that number. If a reader may hold it, replace it by a copy first."""
        block = self._blocks[number]
        if block.shared:
            block = self._blocks[number] = block.copy()
        return block

    def _drop_empty(self, number: int) -> None:
        """Remove a block without names, unless it is the first. Its range then belongs to the block before it."""
        if number and not self._blocks[number].names:
            del self._starts[number], self._blocks[number]

    def _split(self, number: int) -> None:
        """Split a block in two. The last block is left nearly full, since names often come in order."""
        block = self._blocks[number]
        middle = BLOCK_MAX if number == len(self._blocks) - 1 else BLOCK_MAX // 2
        parts = [
            _Block(untracked(block.names[half]), untracked(block.rows[half]))
            for half in (slice(middle), slice(middle, None))
        ]
        for part in parts:
            part.newest()  # computed now, so that the first reader does not look at every record
        parts[1].size_bytes = sum(map(self._size_of, parts[1].rows))
        parts[0].size_bytes = block.size_bytes - parts[1].size_bytes
        self._blocks[number : number + 1] = parts
        self._starts.insert(number + 1, parts[1].names[0])


def end_of(prefix: bytes) -> bytes | None:
    """Return the smallest byte string above all that have the prefix, or None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,)) if stem else None


class OrderedKeys:
    """A sorted set of byte strings: the typed part of sortedcontainers that the tables need.

    Bytes, not text, because keys are listed in bytewise order and a prefix may end in the middle of a character.
    """

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self._keys = SortedList(keys)

    def add(self, key: bytes) -> None:
        self._keys.add(key)

    def remove(self, key: bytes) -> None:
        self._keys.remove(key)

    def add_all(self, keys: Iterable[bytes]) -> None:
        """Add many new keys, several times faster than one by one."""
        self._keys.update(keys)

    def remove_all(self, keys: Collection[bytes]) -> None:
        if len(keys) * _REMOVAL_COST < len(self._keys):
            for key in keys:
                self._keys.remove(key)
        elif keys:
            self._keys = SortedList(filterfalse(set(keys).__contains__, self._keys))

    def under(self, prefix: bytes) -> Iterator[bytes]:
        """Return the keys that begin with the prefix, in order. The set must not change meanwhile."""
        keys: Iterator[bytes] = self._keys.irange(prefix, end_of(prefix), inclusive=(True, False))
        return keys


def pairs_of(table: dict[Key, Value]) -> Iterator[tuple[Key, Value]]:
    """Copy a dict now, and return its items lazily in insertion order.

    For 16,000 items, building the pairs takes ten times as long as the copy, and longer for an OrderedDict.
    """
    return zip(untracked(list(dict.keys(table))), untracked(list(dict.values(table))), strict=True)


def sorted_pairs_of(table: dict[Key, Value]) -> Iterator[tuple[Key, Value]]:
    """Copy a dict now, and return its items by key. They are sorted when the reader takes the first."""
    return _sorted(pairs_of(table))


def _sorted(pairs: Iterator[tuple[Key, Value]]) -> Iterator[tuple[Key, Value]]:
    yield from sorted([pair for pair in pairs], key=itemgetter(0))  # noqa: C416  # Other threads run meanwhile.
