"""Checks that each call on a key appears to take effect atomically between its invocation and its response."""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftreg.checkers.history import Operation, render
from raftreg.errors import RaftregError

# --- Sequential specifications


class Model(Protocol):
    """A deterministic object. Its states are hashable, and never None."""

    def informed(self, operations: Sequence[Operation]) -> "Model":
        """Return a model that uses facts from the whole history to shorten the search."""

    def initial(self) -> Hashable:
        """Return the state before any call."""

    def step(self, state: Hashable, operation: Operation) -> Hashable | None:
        """Return the state after a call, None if the call cannot have had its result in `state`.

        For a call of unknown outcome, the caller assumes that it had an effect.
        """

    def unseen(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return calls that no other call can have observed. Removing any of them preserves linearizability."""

    def looks(self, operation: Operation) -> bool:
        """Return whether a call is read-only. It may still reveal an unknown part of the state."""

    def writes_differ(self, operations: Sequence[Operation]) -> bool:
        """Return whether every written value is unique."""

    def group(self, state: Hashable) -> Hashable:
        """Return the group of a state. States of different groups never cover one another."""

    def covers(self, one: Hashable, other: Hashable) -> bool:
        """Return whether state `one` allows every history that `other`, of the same group, allows."""


class Cell(NamedTuple):
    """A key: whether it exists, its value, and `changed_at`, the index of its last change.

    An unknown `changed_at` is above `floor` and not in `excluded`. An absent key has index 0.
    """

    present: bool
    value: Hashable
    changed_at: int | None
    floor: int
    excluded: frozenset[int]


ABSENT = Cell(False, None, 0, 0, frozenset())


class KeyModel:
    """A key with a modify index, as in Consul's key-value store.

        kind     argument                  result
        read     None                      None if absent, else (value, index or None)
        write    value                     index of the change, or None if unknown
        cas      (expected index, value)   (succeeded, index or None); index 0 expects an absent key
        delete   None                      ignored

    Writing the current value changes nothing, not even the index.
    """

    def __init__(self, index_of: dict[object, int] | None = None) -> None:
        """`index_of` maps values to the index at which they were written, where known."""
        self._index_of = index_of or {}
        self._owned_indexes = frozenset(self._index_of.values())

    def informed(self, operations: Sequence[Operation]) -> "KeyModel":
        """Collect the index of each value. A value written only once has one index, which any read reveals."""
        if not self.writes_differ(operations):
            return self
        index_of: dict[object, int] = {}
        for each in operations:
            if each.kind == "read" and isinstance(each.result, tuple) and each.result[1] is not None:
                index_of.setdefault(each.result[0], each.result[1])
        return KeyModel(index_of)

    def initial(self) -> Cell:
        return ABSENT

    def step(self, state: Hashable, operation: Operation) -> Cell | None:
        assert isinstance(state, Cell)
        match operation.kind:
            case "read":
                return _read(state, operation.result)
            case "write":
                observed = operation.result if operation.known else None
                return self._write(state, operation.argument, observed)
            case "cas":
                return self._cas(state, operation)
            case "delete":
                return ABSENT._replace(floor=_floor(state)) if state.present else state
        raise ValueError(f"unknown operation kind {operation.kind}")

    def _write(self, cell: Cell, value: object, index: object) -> Cell | None:
        """Return the cell after a write. `index` is None if the response had none."""
        if cell.present and cell.value == value:
            return cell
        floor = _floor(cell)
        index = self._index_of.get(value) if index is None else index
        if not isinstance(index, int):
            return Cell(True, value, None, floor, self._owned_indexes)
        return Cell(True, value, index, floor, frozenset()) if index > floor else None

    def _cas(self, cell: Cell, operation: Operation) -> Cell | None:
        assert isinstance(operation.argument, tuple)
        expected, value = operation.argument
        if _done(operation):
            matched = _bind(cell, expected)
            observed = (
                operation.result[1] if operation.known and isinstance(operation.result, tuple) else None
            )
            return None if matched is None else self._write(matched, value, observed)
        if cell.changed_at is None:
            return cell if expected <= cell.floor else cell._replace(excluded=cell.excluded | {expected})
        return cell if cell.changed_at != expected else None

    def unseen(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return reads and failed compare-and-sets, plus unread writes if no call depends on an index."""
        read_only = [each for each in operations if self.looks(each)]
        if any(each.kind == "cas" for each in operations) or not self.writes_differ(operations):
            return read_only
        results = [each.result for each in operations if each.kind == "read"]
        read = {result[0] for result in results if isinstance(result, tuple)}
        return read_only + [each for each in operations if each.kind == "write" and each.argument not in read]

    def looks(self, operation: Operation) -> bool:
        """Return True for reads and failed compare-and-sets."""
        return operation.kind == "read" or (operation.kind == "cas" and not _done(operation))

    def writes_differ(self, operations: Sequence[Operation]) -> bool:
        values = [
            each.argument[1] if each.kind == "cas" and isinstance(each.argument, tuple) else each.argument
            for each in operations
            if each.kind in ("write", "cas")
        ]
        return len(values) == len(set(values))

    def group(self, state: Hashable) -> Hashable:
        assert isinstance(state, Cell)
        return state.present, state.value

    def covers(self, one: Hashable, other: Hashable) -> bool:
        """Return whether `one` restricts the index no more than `other`."""
        assert isinstance(one, Cell)
        assert isinstance(other, Cell)
        if one.changed_at is None and other.changed_at is not None:
            return _bind(one, other.changed_at) is not None
        same_origin = one.changed_at == other.changed_at and _floor(one) <= _floor(other)
        return same_origin and one.excluded <= other.excluded


def _floor(cell: Cell) -> int:
    return max(cell.floor, cell.changed_at or 0)


def _bind(cell: Cell, index: int) -> Cell | None:
    """Fix the cell's index at `index`. Return None if that contradicts what is known."""
    if cell.changed_at is not None:
        return cell if cell.changed_at == index else None
    if index <= cell.floor or index in cell.excluded:
        return None
    return cell._replace(changed_at=index, excluded=frozenset())


def _read(cell: Cell, result: object) -> Cell | None:
    if not cell.present or not isinstance(result, tuple):
        return None if cell.present or result is not None else cell
    value, index = result
    if value != cell.value:
        return None
    return cell if index is None else _bind(cell, index)


def _done(operation: Operation) -> bool:
    """Return whether a compare-and-set succeeded. One of unknown outcome counts as a success here."""
    return not operation.known or (isinstance(operation.result, tuple) and bool(operation.result[0]))


STEPS_MAX = 5_000_000


class Undecided(RaftregError):
    """The search took too many steps: the history has too many concurrent calls, or too many of unknown outcome."""


@dataclass(frozen=True, slots=True)
class Contradiction:
    """A small subset of the calls on `key` that is not linearizable by itself."""

    key: str
    operations: tuple[Operation, ...]

    def __str__(self) -> str:
        return f"{self.key} is not linearizable:\n{render(self.operations)}"


def check(
    operations: Iterable[Operation], model: Model | None = None, steps_max: int = STEPS_MAX
) -> Contradiction | None:
    """Return a small counterexample for the first non-linearizable key, in sorted order, or None.

    Raises Undecided after `steps_max` search steps on one key.
    """
    model = model or KeyModel()
    by_key: defaultdict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    for key in sorted(by_key):
        relevant = _relevant(by_key[key])
        if not linearizable(relevant, model, steps_max):
            return Contradiction(key, tuple(_shrink_history(relevant, model, steps_max)))
    return None


def _relevant(operations: Iterable[Operation]) -> list[Operation]:
    """Drop calls that had no effect, and reads without a response."""
    remaining = [each for each in operations if each.ok is not False and (each.known or each.kind != "read")]
    return sorted(remaining, key=lambda operation: (operation.invoked_s, operation.ended_s))


def linearizable(operations: Sequence[Operation], model: Model, steps_max: int = STEPS_MAX) -> bool:
    """Return whether the calls on one key, in the order of their invocation, are linearizable. Raises Undecided."""
    return _first_failure(operations, model, steps_max) is None


def _first_failure(operations: Sequence[Operation], model: Model, steps_max: int) -> Operation | None:
    """Return the first call whose response makes the history non-linearizable, or None."""
    return _Frontier(_without_unseen(operations, model), model.informed(operations), steps_max).failure()


def _without_unseen(operations: Sequence[Operation], model: Model) -> list[Operation]:
    """Drop calls of unknown outcome that no other call can have observed, to shorten the search."""
    needless = {id(operation) for operation in model.unseen(operations) if not operation.known}
    return [operation for operation in operations if id(operation) not in needless]


SearchPath = tuple[int, Hashable]
"""A path of the search: the open calls that have taken effect (a bit each), and the state after them."""

_Candidate = tuple[int, Hashable, Hashable]
"""A path that is being extended, and `before_unknown`: if its last call has an unknown outcome, the state before that
call, and otherwise None. Both types are plain tuples, because a search creates millions of them.
"""


class _Frontier:
    """All possible states of the key, advanced from one response to the next.

    A call takes effect at its response, or just before another call's response. Three pruning rules keep the frontier
    small; they drop only paths that a retained path subsumes:

    * A read takes effect as early as possible, since it affects no other call.
    * A call of unknown outcome takes effect only just before a call that needs it.
    * Of two paths to the same state, the one that uses fewer calls of unknown outcome is retained.

    The first two require that every written value is unique.

    A call is identified by its position in `operations`. A set of calls is an integer with the bit `1 << call` for
    each, which is much cheaper to copy and hash than a frozenset.
    """

    def __init__(self, operations: Sequence[Operation], model: Model, steps_max: int) -> None:
        self.operations = operations
        self.model = model
        self.steps_left = steps_max
        self.predecessors = _predecessors(operations)
        self.values_are_unique = model.writes_differ(operations)
        self.is_read_only = [model.looks(operation) for operation in operations]
        self.unknown = sum(1 << call for call, each in enumerate(operations) if not each.known)
        self.open: dict[int, int] = {}  # the calls that are invoked and have not returned, with their bits
        self.paths: set[SearchPath] = {(0, model.initial())}
        self.returned = 0  # the set of calls whose responses all paths explain

    def failure(self) -> Operation | None:
        """Return the first call whose response no path explains."""
        events = []
        for call, operation in enumerate(self.operations):
            events.append((operation.invoked_s, False, call))
            if operation.known:
                events.append((operation.ended_s, True, call))
        for _, is_return, call in sorted(events):
            if not is_return:
                self.open[call] = 1 << call
                continue
            self.paths = self._prune_paths(self._extend_until_applied(call))
            if not self.paths:
                return self.operations[call]
            self.returned |= self.open.pop(call)
        return None

    def _extend_until_applied(self, returning_call: int) -> set[SearchPath]:
        """Extend each path by open calls in every possible order, until the returning call has taken effect."""
        returning_bit = self.open[returning_call]
        extended: set[SearchPath] = set()
        visited: set[_Candidate] = set()
        pending: list[_Candidate] = [(applied, state, None) for applied, state in self.paths]
        while pending:
            applied, state, before_unknown = self._apply_reads(pending.pop())
            if applied & returning_bit:
                # A path lists only open calls, and this one is about to leave them.
                extended.add((applied - returning_bit, state))
                continue
            for call, bit in self.open.items():
                if applied & bit:
                    continue
                after = self._state_after(call, applied, state, before_unknown)
                if after is None:
                    continue
                candidate = (applied | bit, after, None if self.operations[call].known else state)
                if candidate not in visited:
                    visited.add(candidate)
                    pending.append(candidate)
        return extended

    def _apply_reads(self, candidate: _Candidate) -> _Candidate:
        """Apply all reads that can take effect now (the first pruning rule)."""
        applied, state, before_unknown = candidate
        for call, bit in self.open.items():
            if not self.is_read_only[call] or applied & bit:
                continue
            after = self._state_after(call, applied, state, before_unknown)
            # A read may reveal the state's index. That rules out no other order if only one write has its value.
            identifies_write = self.values_are_unique and self.operations[call].kind == "read"
            if after is not None and (after == state or identifies_write):
                applied |= bit
                state = after
                before_unknown = None
        return applied, state, before_unknown

    def _state_after(
        self, call: int, applied: int, state: Hashable, before_unknown: Hashable
    ) -> Hashable | None:
        """Return the state after a call that is not in `applied`, or None if it cannot or need not take effect now."""
        self.steps_left -= 1
        if self.steps_left < 0:
            raise Undecided(f"{len(self.operations)} calls on one key: no verdict in the steps allowed")
        predecessor = self.predecessors[call]
        if predecessor is not None and not (applied | self.returned) & (1 << predecessor):
            return None
        operation = self.operations[call]
        if before_unknown is not None and self.values_are_unique:
            # The second pruning rule: another path covers this call if it also works without the unknown one.
            alternative = self.model.step(before_unknown, operation)
            is_failed_cas = self.is_read_only[call] and operation.kind != "read"
            if alternative is not None and (alternative == before_unknown or not is_failed_cas):
                return None
        after = self.model.step(state, operation)
        return None if after == state and not operation.known else after

    def _prune_paths(self, paths: set[SearchPath]) -> set[SearchPath]:
        """Drop paths that another path subsumes (the third pruning rule)."""
        groups: defaultdict[tuple[int, Hashable], list[SearchPath]] = defaultdict(list)
        for path in sorted(paths, key=self._unknown_count):
            applied, state = path
            known_calls = applied & ~self.unknown
            group = groups[known_calls, self.model.group(state)]
            if not any(self._covers(other, path) for other in group):
                group.append(path)
        return {path for group in groups.values() for path in group}

    def _unknown_count(self, path: SearchPath) -> int:
        applied, _ = path
        return (applied & self.unknown).bit_count()

    def _covers(self, path: SearchPath, other: SearchPath) -> bool:
        applied, state = path
        other_applied, other_state = other
        extra_unknown_calls = applied & ~other_applied & self.unknown
        return not extra_unknown_calls and self.model.covers(state, other_state)


def _predecessors(operations: Sequence[Operation]) -> list[int | None]:
    """Return each call's completed predecessor from the same client, which a coarse clock may not order."""
    last: dict[int, int] = {}
    earlier: list[int | None] = []
    for number, operation in enumerate(operations):
        before = last.get(operation.client)
        follows = before is not None and operations[before].ended_s <= operation.invoked_s
        earlier.append(before if follows else None)
        if operation.known:
            last[operation.client] = number
    return earlier


def _shrink_history(operations: list[Operation], model: Model, steps_max: int) -> list[Operation]:
    """Return a smaller counterexample: the shortest failing prefix, without unobserved calls.

    Each removal preserves linearizability, so the remainder still proves the violation.
    """
    failure = _first_failure(operations, model, steps_max)
    assert failure is not None
    # The proof may need later responses to calls that were still in flight.
    ends = sorted(each.ended_s for each in operations if each.known and each.ended_s >= failure.ended_s)
    low, high = 0, len(ends) - 1
    while low < high:
        middle = (low + high) // 2 if low else 0
        if linearizable(_history_until(operations, ends[middle]), model, steps_max):
            low = middle + 1
        else:
            high = middle
    remaining = _history_until(operations, ends[high])
    size = len(remaining)
    while size:
        size = min(size, len(remaining))
        unseen = model.unseen(remaining)
        for start in range(0, len(unseen), size):
            gone = set(map(id, unseen[start : start + size]))
            others = [other for other in remaining if id(other) not in gone]
            if not linearizable(others, model, steps_max):
                remaining = others
                break
        else:
            size //= 2
    return remaining


def _history_until(operations: Sequence[Operation], end_s: float) -> list[Operation]:
    """Return the history as of `end_s`. Calls in flight at that time get an unknown outcome."""
    remaining = []
    for each in operations:
        if each.invoked_s > end_s or (each.ended_s > end_s and each.kind == "read"):
            continue
        if each.ended_s > end_s:
            open_call = (each.client, each.kind, each.key, each.argument, None, each.invoked_s, None, None)
            each = Operation(*open_call)
        remaining.append(each)
    return remaining
