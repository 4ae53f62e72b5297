"""Checks a set of unique values, such as created keys: none is lost, resurrected or duplicated.

The operation kinds are add and remove (argument: the value) and read (result: a sequence of values). A history must add
each value at most once, whatever the outcome, and must not contain stale reads.
"""

import math
from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import dataclass

from raftreg.checkers.history import Operation


@dataclass(frozen=True, slots=True)
class SetFaults:
    """Values by kind of fault, each in the order of its first fault."""

    lost: tuple[Hashable, ...] = ()  # acknowledged, or seen once, and missing without a removal
    resurrected: tuple[Hashable, ...] = ()  # seen after an acknowledged removal, or without the addition
    twice: tuple[Hashable, ...] = ()  # more than once in one response
    unwritten: tuple[Hashable, ...] = ()  # seen though no client had tried to add them

    def __bool__(self) -> bool:
        return bool(self.lost or self.resurrected or self.twice or self.unwritten)


@dataclass(slots=True)
class _Lifetime:
    """The times from which a value may and must be present, and from which it may and must be absent."""

    may_be_s: float = math.inf
    must_be_s: float = math.inf
    may_go_s: float = math.inf
    must_go_s: float = math.inf


def check(operations: Iterable[Operation]) -> SetFaults:
    """Return all faults, key by key. SetFaults() is falsy."""
    history = list(operations)
    lost: dict[Hashable, None] = {}
    resurrected: dict[Hashable, None] = {}
    twice: dict[Hashable, None] = {}
    unwritten: dict[Hashable, None] = {}
    for key in dict.fromkeys(each.key for each in history):
        key_history = [each for each in history if each.key == key]
        lives = _lifetimes(key_history)
        reads = sorted((each for each in key_history if each.kind == "read" and each.known), key=_end_time)
        for read in reads:
            found = Counter(_values(read))
            twice.update(dict.fromkeys(value for value, count in found.items() if count > 1))
            for value in found:
                lifetime = lives.setdefault(value, _Lifetime())
                if lifetime.must_go_s < read.invoked_s:
                    resurrected[value] = None
                elif lifetime.may_be_s > read.ended_s:
                    tried = any(each.kind == "add" and each.argument == value for each in key_history)
                    (resurrected if tried else unwritten)[value] = None
                lifetime.must_be_s = min(lifetime.must_be_s, read.ended_s)
            for value, lifetime in lives.items():
                must_be_found = lifetime.must_be_s < read.invoked_s and lifetime.may_go_s > read.ended_s
                if must_be_found and value not in found:
                    lost[value] = None
    return SetFaults(tuple(lost), tuple(resurrected), tuple(twice), tuple(unwritten))


def _end_time(operation: Operation) -> float:
    return operation.ended_s


def _values(read: Operation) -> list[Hashable]:
    assert isinstance(read.result, (list, tuple, set, frozenset)), "a read gives a sequence of values"
    return list(read.result)


def _lifetimes(operations: Iterable[Operation]) -> dict[Hashable, _Lifetime]:
    """Return the times of each value, in the order of the history."""
    lives: dict[Hashable, _Lifetime] = {}
    for each in operations:
        if each.kind not in ("add", "remove") or each.ok is False:
            continue
        assert isinstance(each.argument, Hashable)
        lifetime = lives.setdefault(each.argument, _Lifetime())
        if each.kind == "add":
            lifetime.may_be_s = each.invoked_s
            lifetime.must_be_s = each.ended_s
        else:
            lifetime.may_go_s = min(lifetime.may_go_s, each.invoked_s)
            lifetime.must_go_s = min(lifetime.must_go_s, each.ended_s)
    return lives
