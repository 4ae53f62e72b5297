"""Checks monotonic reads: a key's index never decreases on a node, and each index has one value."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from raftreg.checkers.history import ObservedRead


@dataclass(frozen=True, slots=True)
class MonotonicFault:
    """`later` contradicts `earlier`; `why` explains it."""

    earlier: ObservedRead
    later: ObservedRead
    why: str

    def __str__(self) -> str:
        return f"{self.later.key} on {self.later.node}: {self.why}\n  {self.earlier}\n  {self.later}"


def check(sightings: Iterable[ObservedRead]) -> list[MonotonicFault]:
    """Return all violations.

    A read must return at least the index of any earlier completed read of that key on the same node. Reads with the
    same index must return the same value, on any node.
    """
    by_node_key: defaultdict[tuple[str, str], list[ObservedRead]] = defaultdict(list)
    meaning: dict[tuple[str, int], ObservedRead] = {}
    faults = []
    for read in sorted(sightings, key=lambda each: each.invoked_s):
        by_node_key[read.node, read.key].append(read)
        first = meaning.setdefault((read.key, read.index), read)
        if first.value != read.value:
            faults.append(MonotonicFault(first, read, f"another value at the same index {read.index}"))
    for place in by_node_key.values():
        faults += _index_steps(place)
    return faults


def _index_steps(sightings: list[ObservedRead]) -> list[MonotonicFault]:
    """Find decreasing indexes. `sightings` are for one node and key, in invocation order."""
    faults = []
    by_end = sorted(sightings, key=lambda each: each.returned_s)
    highest: ObservedRead | None = None  # among reads that completed before this one was invoked
    position = 0
    for read in sightings:
        while by_end[position].returned_s < read.invoked_s:
            ended = by_end[position]
            highest = ended if highest is None or ended.index > highest.index else highest
            position += 1
        if highest is not None and highest.index > read.index:
            why = f"index {read.index} after {highest.index}"
            faults.append(MonotonicFault(highest, read, why))
    return faults
