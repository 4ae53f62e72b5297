"""Removed data is freed incrementally."""

import pytest

from raftreg.state import State
from raftreg.state.commands import Command, KVDeleteTree, KVSet
from raftreg.state.deferred_free import AT_ONCE, free_some
from tests.state.restores import restore_commands
from tests.state.test_restore import apply_all

MANY = 6 * AT_ONCE


class Value(bytes):
    """Counts those that were freed."""

    freed = 0

    def __del__(self) -> None:
        Value.freed += 1


def steps(state: State) -> list[int]:
    """How many values each step frees, until nothing is left."""
    found = []
    while state.garbage:
        before = Value.freed
        free_some(state.garbage)
        found.append(Value.freed - before)
    return found


def filled() -> State:
    """A state with many values."""
    state = State()
    apply_all(state, [KVSet(f"a/{number}", Value(number)) for number in range(MANY)])
    return state


@pytest.mark.parametrize(
    "commands", [[KVDeleteTree("a/")], list(restore_commands(State().dump()))], ids=["delete", "restore"]
)
def test_bulk_deleted_values_are_freed_incrementally(commands: list[Command]) -> None:
    """Nothing is freed during apply, and each later step frees a bounded number."""
    state = filled()
    Value.freed = 0
    apply_all(state, commands)
    assert 0 == Value.freed
    found = steps(state)
    assert max(found) <= 2 * AT_ONCE
    assert MANY == sum(found)


def test_replaced_state_is_freed_incrementally() -> None:
    state = filled()
    Value.freed = 0
    state.load(State().dump())
    assert 0 == Value.freed
    found = steps(state)
    assert max(found) <= 2 * AT_ONCE
    assert MANY == sum(found)


def test_a_nested_index_with_few_keys_is_freed_incrementally() -> None:
    state = State()
    state.garbage.append({name: {node: [Value(node)] for node in range(AT_ONCE // 2)} for name in range(12)})
    found = steps(state)
    assert max(found) <= 2 * AT_ONCE
    assert MANY == sum(found)
