"""Remembers which deleted keys have lost their histories, so that only rollbacks that need them are affected."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

GAPS_MAX: Final = 1024
NAME_BYTES_MAX: Final = 256  # A longer name is cut, and stands for all that begin like it.


class Gap(NamedTuple):
    """Keys from the name `first` to `last` may have existed from the index `created` until `deleted`."""

    first: bytes
    last: bytes
    created: int
    deleted: int

    def overlaps(self, prefix: bytes) -> bool:
        prefix = prefix[:NAME_BYTES_MAX]
        return self.first[: len(prefix)] <= prefix <= self.last

    @property
    def is_one_key(self) -> bool:
        return self.first == self.last and len(self.first) < NAME_BYTES_MAX

    @property
    def prefix(self) -> bytes:
        """The longest prefix of all its keys."""
        return self.first[: _common_length(self.first, self.last)]


def gap_of(first: bytes, last: bytes, created: int, deleted: int) -> Gap:
    return Gap(first[:NAME_BYTES_MAX], last[:NAME_BYTES_MAX], created, deleted)


def with_gaps(gaps: list[Gap], added: Iterable[Gap]) -> list[Gap]:
    """Return a new sorted list. If it gets too long, the neighbours with the most similar names are merged.

    So many deletions in one folder become one gap, and a single key elsewhere keeps its name.
    """
    gaps = sorted([*gaps, *added])
    if len(gaps) <= GAPS_MAX:
        return gaps
    lengths = [_common_length(one.first, other.first) for one, other in pairwise(gaps)]
    borders = sorted(range(len(lengths)), key=lengths.__getitem__)[: GAPS_MAX // 2]
    merged = []
    for begin, end in pairwise([0, *sorted([border + 1 for border in borders]), len(gaps)]):
        first, last, created, deleted = zip(*gaps[begin:end], strict=True)
        merged.append(Gap(first[0], max(last), min(created), max(deleted)))
    return sorted(merged)


def _common_length(one: bytes, other: bytes) -> int:
    length = min(len(one), len(other))
    difference = int.from_bytes(one[:length]) ^ int.from_bytes(other[:length])
    return length - (difference.bit_length() + 7) // 8
