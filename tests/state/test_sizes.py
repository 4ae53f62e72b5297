"""The size of the state is exact bookkeeping of an estimate, and tables with a row limit are limited in bytes too."""

import tracemalloc
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.errors import Refused
from raftreg.model import Check, Node, Service
from raftreg.state import State, results, tombstones
from raftreg.state.commands import (
    Command,
    Deregister,
    Failed,
    KVDelete,
    KVDeleteTree,
    KVSet,
    LevelRaise,
    Register,
    Transaction,
)
from raftreg.state.queries import ChecksSince
from raftreg.state.results import Results
from raftreg.state.sizes import text_size
from raftreg.state.tables import size_of
from raftreg.versions import BOUNDED_TOMBSTONES
from tests.state.strategies import commands, operations, session_commands
from tests.state.test_transactions import applied

_transactions = st.lists(operations, max_size=6).map(lambda steps: Transaction(tuple(steps)))


def _reloaded(state: State) -> State:
    twin = State()
    twin.load(state.dump())
    return twin


@given(st.lists(commands | session_commands | _transactions, max_size=30))
def test_size_does_not_depend_on_history(sequence: list[Command]) -> None:
    """A node that loads a snapshot gets the size of the node that applied the commands."""
    state = State()
    for command in sequence:
        applied(state, command)
    assert size_of(state) == size_of(_reloaded(state))


def test_deleting_trees_across_blocks_frees_their_size() -> None:
    """Also while a reader holds the blocks."""
    state, empty = State(), size_of(State())
    for number in range(5000):
        applied(state, KVSet(f"{number % 3}/{number}", bytes(number % 50)))
    for prefix in ("1/", "0/1", ""):
        state.kv.under("")
        applied(state, KVDeleteTree(prefix))
        assert size_of(state) == size_of(_reloaded(state))
    assert empty == size_of(state)


def _instance(number: int) -> Command:
    name = f"web-{number}"
    service = Service("n", name, f"web-{number // 10}", ("a tag",), f"10.0.{number}", meta={"version": name})
    check = Check("n", f"service:{name}", f"check of {name}", service_id=name)
    return Register("n", Node("n", "", "192.0.2.1"), service, (check,))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda number: KVSet(f"folder/{number}", bytes(100)),
        lambda number: Register(f"n{number}", Node(f"n{number}", "", "192.0.2.1")),
        lambda number: Register(
            "n", Node("n", "", ""), Service("n", str(number), "s", extra={"a": [{}] * 50})
        ),
        _instance,
    ],
    ids=["keys", "nodes", "nested", "instances"],
)
def test_estimate_is_close_to_the_allocated_memory(make: Callable[[int], Command]) -> None:
    """It is no more than a fifth too low, and no more than four times too high."""
    state = State(results_max=1)
    for number in range(1000):
        applied(state, make(number))
    dump = state.dump()
    tracemalloc.start()
    try:
        state.load(dump)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.8 <= size_of(state) / allocated <= 4


def test_snapshot_above_the_quota_is_rejected() -> None:
    """The check stops while it loads the snapshot."""
    state = State()
    applied(state, KVSet("a", bytes(100_000)))
    assert state.index == State().check_archive(state.freeze_archive()(), 200_000)
    with pytest.raises(Refused, match="storage quota exceeded") as refused:
        State().check_archive(state.freeze_archive()(), 100_000)
    assert 507 == refused.value.status


@pytest.mark.parametrize("level", [BOUNDED_TOMBSTONES - 1, BOUNDED_TOMBSTONES])
def test_tombstones_of_long_keys_are_limited_in_bytes(level: int) -> None:
    """Only at the feature level that all members share, and in the same way after a snapshot."""
    state, length = State(), 60_000
    applied(state, LevelRaise(level))
    for number in range(100):
        applied(state, KVSet(str(number).ljust(length), b""))
    applied(state, KVDeleteTree("1"))
    twin = _reloaded(state)
    for replica in (state, twin):
        applied(replica, KVDelete("0".ljust(length)))
        applied(replica, KVDeleteTree(""))
    expected = tombstones.TOMBSTONE_BYTES_MAX // length if level == BOUNDED_TOMBSTONES else 100
    assert (expected, state.digest()) == (len(state.kv.tombstones.rows()), twin.digest())


def test_remembered_errors_are_limited_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest keep their status and the beginning of their message."""
    monkeypatch.setattr(results, "ERROR_BYTES_MAX", 10_000)
    kept = Results(50)
    for number in range(300):
        kept.remember(b"%d" % number, Failed(number, 500, "x" * 2000))
    sizes = [text_size(result.text) for _, result in kept.copy()]
    assert [60] * 45 + [2000] * 5 == sizes


def test_long_check_ids_are_not_retained_but_their_changes_are_noticed() -> None:
    """The reader is told to read all checks again."""
    state = State()
    applied(state, Register("n", Node("n", "", ""), checks=(Check("n", "x" * 5000, ""),)))
    since = state.index
    applied(state, Deregister("n"))
    assert (0, None) == (len(state.catalog.check_changes), ChecksSince("n", since).run(state).value)
    assert {} == ChecksSince("n", state.index).run(state).value
