"""Shrinks a linearizability violation to a readable counterexample.

A call is removed together with all calls that depend on it: for a write, the reads of its value and the
compare-and-sets that expected its index. This preserves linearizability, because each remaining call still follows the
write that it depends on. So if the remainder is not linearizable, it proves the violation by itself.

Histories with deletions, or in which a value is written twice, are not shrunk.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from raftreg.checkers.history import Operation
from raftreg.checkers.linearizability import STEPS_MAX, KeyModel, Undecided, linearizable

WRITES = ("write", "cas")


def shrink(faulty: Sequence[Operation], known: Iterable[Operation] = ()) -> list[Operation]:
    """Return a small non-linearizable subset of the calls on one key, in invocation order.

    `known` is the key's full history, whose responses reveal more of the write indexes.
    """
    remaining = sorted(faulty, key=lambda each: (each.invoked_s, each.ended_s))
    model = KeyModel()
    if any(each.kind == "delete" for each in remaining) or not model.writes_differ(remaining):
        return remaining
    dependencies = CallDependencies([*known, *remaining])
    size = len(remaining) // 2
    while size:
        start = 0
        while start < len(remaining):
            gone = dependencies.closure(remaining[start : start + size], remaining)
            others = [each for each in remaining if id(each) not in gone]
            if others and _is_faulty(others, model):
                remaining = others
            else:
                start += size
        size //= 2
    return remaining


def _is_faulty(operations: Sequence[Operation], model: KeyModel) -> bool:
    try:
        return not linearizable(operations, model, STEPS_MAX)
    except Undecided:
        return False


def value_of(operation: Operation) -> object:
    """Return the value that a write or a compare-and-set writes."""
    return operation.argument[1] if isinstance(operation.argument, tuple) else operation.argument


class CallDependencies:
    def __init__(self, operations: Iterable[Operation]) -> None:
        all_operations = list(operations)
        self._index_of: dict[object, int] = {}
        for each in all_operations:
            result = each.result
            if each.kind == "read" and isinstance(result, tuple) and isinstance(result[1], int):
                self._index_of.setdefault(result[0], result[1])
            elif each.kind == "write" and each.known and isinstance(result, int):
                self._index_of[value_of(each)] = result
            elif (
                each.kind == "cas" and each.known and isinstance(result, tuple) and isinstance(result[1], int)
            ):
                self._index_of[value_of(each)] = result[1]
        self._written_indexes = set(self._index_of.values())

    def closure(self, removed: Iterable[Operation], among: Sequence[Operation]) -> set[int]:
        """Return the ids of the removed calls, and of those that depend on them."""
        readers: defaultdict[object, list[Operation]] = defaultdict(list)
        expecting: defaultdict[int, list[Operation]] = defaultdict(list)
        # Compare-and-sets that failed, and those that expect an index that no known write produced.
        refused = []
        unowned = []
        for each in among:
            if each.kind == "read" and isinstance(each.result, tuple):
                readers[each.result[0]].append(each)
            elif each.kind == "cas" and isinstance(each.argument, tuple):
                if _is_refused(each):
                    refused.append(each)
                elif each.argument[0] and each.argument[0] not in self._written_indexes:
                    unowned.append(each)
                else:
                    expecting[each.argument[0]].append(each)
        gone: set[int] = set()
        waiting = list(removed)
        while waiting:
            each = waiting.pop()
            if id(each) in gone:
                continue
            gone.add(id(each))
            if each.kind in WRITES and not _is_refused(each):
                value = value_of(each)
                index = self._index_of.get(value)
                waiting += readers[value] + refused
                waiting += unowned if index is None else expecting[index]
        return gone


def _is_refused(operation: Operation) -> bool:
    """Return whether the call is a compare-and-set that returned false."""
    result = operation.result
    return operation.kind == "cas" and operation.known and isinstance(result, tuple) and not result[0]
