"""Byte strings in order, with the range below a prefix, and copies of tables that are put in order later."""

from collections.abc import Collection, Iterable, Iterator
from itertools import filterfalse
from operator import itemgetter
from typing import TypeVar

from sortedcontainers import SortedList

from raftreg.runtime.garbage import untracked
from raftreg.state.blocks import end_of

Key = TypeVar("Key")
Row = TypeVar("Row")

_REBUILT = 10  # To remove a key takes as long as to look at so many.


class OrderedKeys:
    """A sorted set of byte strings: the typed part of sortedcontainers that the tables need.

    Bytes, not text, because keys are listed in bytewise order and a prefix may end in the middle of a character.
    """

    def __init__(self, keys: Iterable[bytes] = ()) -> None:
        self._keys = SortedList(keys)

    def add(self, key: bytes) -> None:
        """Add a new key."""
        self._keys.add(key)

    def remove(self, key: bytes) -> None:
        """Remove an existing key."""
        self._keys.remove(key)

    def add_all(self, keys: Iterable[bytes]) -> None:
        """Add many new keys, several times faster than one by one."""
        self._keys.update(keys)

    def remove_all(self, keys: Collection[bytes]) -> None:
        """Remove existing keys."""
        if len(keys) * _REBUILT < len(self._keys):
            for key in keys:
                self._keys.remove(key)
        elif keys:
            self._keys = SortedList(filterfalse(set(keys).__contains__, self._keys))

    def under(self, prefix: bytes) -> Iterator[bytes]:
        """Return the keys that begin with the prefix, in order. The set must not change meanwhile."""
        keys: Iterator[bytes] = self._keys.irange(prefix, end_of(prefix), inclusive=(True, False))
        return keys


def pairs_of(table: dict[Key, Row]) -> Iterator[tuple[Key, Row]]:
    """Copy a table now, and return its pairs in the order of their insertion.

    The reader makes the pairs. For 16,000 that takes ten times as long as the copy, and more for an OrderedDict.
    """
    return zip(untracked(list(dict.keys(table))), untracked(list(dict.values(table))), strict=True)


def sorted_pairs_of(table: dict[Key, Row]) -> Iterator[tuple[Key, Row]]:
    """Copy a table now, and return its pairs by their keys. They are sorted when the reader takes the first."""
    return _sorted(pairs_of(table))


def _sorted(pairs: Iterator[tuple[Key, Row]]) -> Iterator[tuple[Key, Row]]:
    yield from sorted([pair for pair in pairs], key=itemgetter(0))  # noqa: C416  # Other threads run meanwhile.
