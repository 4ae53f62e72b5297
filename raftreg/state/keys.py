"""The names of keys below a prefix, made during iteration, since they may be a great many."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator

from raftreg.state.blocks import Pieces, end_of
from raftreg.state.tombstones import as_name, as_text


class Keys(Iterable[str]):
    """Names in order, each cut after the first separator that follows the prefix, each once.

    Keys that are cut to the same name stand side by side, so iteration skips all but the first of them.
    """

    __slots__ = ("_names", "_separator", "_start")

    def __init__(self, names: Pieces[bytes], start: int, separator: bytes) -> None:
        """`start` is the length in bytes of the prefix that all names have.

        With the separator b"" names are not cut.
        """
        self._names, self._start, self._separator = names, start, separator

    def __bool__(self) -> bool:
        return bool(self._names)

    def __iter__(self) -> Iterator[str]:
        if not self._separator:
            return map(as_text, self._names)
        return self._cut()

    def is_folder(self, name: str) -> bool:
        """Return whether a name of this listing was cut, so that it stands for all keys that begin with it."""
        return bool(self._separator) and as_name(name).find(self._separator, self._start) >= 0

    def firsts(self, folder: bytes, bounds: Iterable[bytes]) -> Iterator[str]:
        """Yield for each bound the first key that is not before it, if that key is in the folder."""
        lists = self._names.lists
        if not self._names:
            return
        # Only the first and the last list may be empty.
        begin, end = int(not lists[0]), len(lists) - (not lists[-1])
        for bound in bounds:
            at = bisect_left(lists, bound, begin, end, key=lambda names: names[-1])
            if at < end and (name := lists[at][bisect_left(lists[at], bound)]).startswith(folder):
                yield as_text(name)

    def _cut(self) -> Iterator[str]:
        separator, beyond = self._separator, b""  # the least name that is not cut to the last one
        for names in self._names.lists:
            place = bisect_left(names, beyond)
            while place < len(names):
                name = names[place]
                end = name.find(separator, self._start)
                if end < 0:
                    yield as_text(name)
                    place += 1
                    continue
                cut = name[: end + len(separator)]
                yield as_text(cut)
                after = end_of(cut)
                if after is None:
                    return
                beyond = after
                place = bisect_left(names, beyond, place)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Iterable) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(tuple(self))
