"""Transactions are atomic, and their retained outcomes are bounded."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.model import Check, Node, Service, Session
from raftreg.state import State, queries, transactions
from raftreg.state.changes import Changes
from raftreg.state.commands import (
    Command,
    Failed,
    KVDelete,
    KVLock,
    KVOperand,
    KVSet,
    Ok,
    OperationError,
    Register,
    SessionCreate,
    Transaction,
    TxnOperation,
    TxnOutcome,
    WriteRequest,
)
from raftreg.state.queries import TransactionRead
from raftreg.state.results import LARGE_BYTES_MAX, Results
from raftreg.state.transactions import copy_of
from raftreg.state.wire import decode_outcome, encode_outcome
from tests.state.strategies import commands, operations, session_commands
from tests.state.test_properties import answers


def applied(state: State, command: Command) -> Ok | Failed:
    """Apply a command under an id of its own."""
    return state.apply(WriteRequest(b"%d" % state.index, state.index, command)).result


def outcome_of(state: State, *steps: TxnOperation) -> TxnOutcome:
    """A transaction's outcome."""
    result = applied(state, Transaction(steps))
    assert isinstance(result, Ok)
    assert isinstance(result.value, bytes)
    return decode_outcome(result.value)


@given(st.lists(commands | session_commands, max_size=20), st.lists(operations, max_size=6).map(tuple))
def test_transaction_applies_all_operations_in_order_or_none(
    sequence: list[Command], steps: tuple[TxnOperation, ...]
) -> None:
    """Compared with applying the operations one by one."""
    state = State()
    for command in sequence:
        applied(state, command)
    plain = State()
    plain.load(state.dump())
    before = answers(state)
    expected = transactions.run(plain.core, Changes(state.index + 1), steps)
    assert expected == outcome_of(state, *steps)
    assert (before if expected.errors else answers(plain)) == answers(state)
    twin = State()
    twin.load(state.dump())
    assert state.digest() == twin.digest()


@given(st.lists(commands, max_size=20), st.lists(operations, max_size=6).map(tuple))
def test_reading_transaction_changes_nothing(
    sequence: list[Command], steps: tuple[TxnOperation, ...]
) -> None:
    """Its results are the same through the Raft log and locally."""
    state = State()
    for command in sequence:
        applied(state, command)
    reads = tuple(step for step in steps if not transactions.writes(step))
    digest = state.digest()
    found = TransactionRead(reads).run(state)
    assert (state.index, digest) == (found.index, state.digest())
    assert found.value == outcome_of(state, *reads)


def test_transaction_with_an_oversized_outcome_is_rejected_without_changes() -> None:
    state = State()
    for number in range(3):
        applied(state, KVSet(f"big/{number}", b"x" * 400_000))
    steps = (TxnOperation("set", KVOperand("a", b"1")), TxnOperation("get-tree", KVOperand("big/")))
    result = applied(state, Transaction(steps))
    assert isinstance(result, Failed)
    assert (413, True) == (result.status, result.text.startswith("Transaction result("))
    assert queries.KVGet("a").run(state).value is None


def test_repeated_transaction_returns_its_first_outcome() -> None:
    state = State()
    request = WriteRequest(b"id", 1, Transaction((TxnOperation("cas", KVOperand("a", b"1", index=0)),)))
    first = state.apply(request).result
    assert first == state.apply(request).result
    assert isinstance(first, Ok)
    assert isinstance(first.value, bytes)
    assert not decode_outcome(first.value).errors


@pytest.mark.parametrize("reload", [False, True], ids=["same", "loaded"])
def test_retained_large_outcomes_are_bounded(reload: bool) -> None:
    size = LARGE_BYTES_MAX // 4
    results = Results(100)
    results.remember(b"small", Ok(1, b"x"))
    for number in range(4):
        results.remember(b"%d" % number, Ok(2 + number, b"x" * size))
    if reload:
        results = Results(100, 0, results.copy())
    results.remember(b"one more", Ok(9, b"y" * size))
    assert Ok(1, b"x") == results.find(b"small")
    assert Ok(2, b"") == results.find(b"0")
    assert Ok(3, b"x" * size) == results.find(b"1")
    assert Ok(9, b"y" * size) == results.find(b"one more")


def test_expired_large_outcomes_free_their_budget() -> None:
    size = LARGE_BYTES_MAX // 2
    results = Results(2)
    for number in range(6):
        results.remember(b"%d" % number, Ok(number, b"x" * size))
        results.remember(b"small %d" % number, Ok(number, True))
        assert Ok(number, b"x" * size) == results.find(b"%d" % number)
    assert 2 == len(list(results.copy()))


@pytest.mark.parametrize("size_max", [1, 3, 7])
def test_copy_of_retained_outcomes_is_unaffected_by_later_changes(
    monkeypatch: pytest.MonkeyPatch, size_max: int
) -> None:
    monkeypatch.setattr("raftreg.state.results.PART", 3)
    monkeypatch.setattr("raftreg.state.results.LARGE_BYTES_MAX", 2500)
    results, expected, copies = Results(size_max), [], []
    for number in range(20):
        results.remember(b"%d" % number, Ok(number, b"x" * 1000 if number % 3 else True))
        there = range(max(0, number + 1 - size_max), number + 1)
        expected.append([(b"%d" % each, results.find(b"%d" % each)) for each in there])
        copies.append(results.copy())
    assert expected == list(map(list, copies))


def test_outcome_round_trip() -> None:
    state = State()
    outcome_of(state, TxnOperation("set", KVOperand("\udcff", b"\x00")))
    applied(state, KVDelete("b"))
    outcome = TxnOutcome(errors=(OperationError(3, 'key "\udcff" exists'),))
    assert outcome == decode_outcome(encode_outcome(outcome))
    full = outcome_of(state, TxnOperation("get", KVOperand("\udcff")))
    assert b"\x00" == full.results[0].value  # type: ignore[union-attr]
    with pytest.raises(ValueError, match="outcome"):
        decode_outcome(b"\x01\x90")


def test_trial_copy_holds_only_the_records_the_transaction_touches() -> None:
    state = State()
    applied(state, Register("large", Node("large", "", "192.0.2.1")))
    for number in range(50):
        check = Check("large", f"c{number}", "up", service_id=f"s{number}")
        applied(state, Register("large", None, Service("large", f"s{number}", "web"), (check,)))
    steps = (
        TxnOperation("delete", service=Service("large", "s7", "")),
        TxnOperation("get", check=Check("large", "c9", "")),
    )
    (host,) = copy_of(state.core, steps).catalog.all_hosts()
    assert (["s7", "s9"], ["c7", "c9"]) == (host.ordered_services, host.ordered_checks)


def test_a_transaction_that_locks_a_key_copies_no_other_key_of_the_session() -> None:
    """It costs the same for a session with thousands of locks. That also holds if the session may end."""
    state, session = State(), "00000000-0000-0000-0000-000000000001"
    applied(state, Register("n1", Node("n1", "", "192.0.2.1")))
    applied(state, SessionCreate(Session(session, "n1")))
    for number in range(50):
        applied(state, KVLock(f"locked/{number}", b"", 0, session))
    lock = TxnOperation("lock", kv=KVOperand("locked/7", session=session))
    assert ["locked/7"] == [row.key for row in copy_of(state.core, (lock,)).kv.under("").rows]
    end = TxnOperation("delete", node=Node("n1", "", ""))
    assert 1 == len(copy_of(state.core, (lock, end)).kv.under("").rows)


@pytest.mark.parametrize("key", ["k", "ключ", "\udcff"], ids=["ascii", "utf-8", "not utf-8"])
def test_result_limit_is_exact(monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    """Stopping early changes no outcome, so Raft logs of earlier releases replay to the same state."""
    state = State()
    applied(state, Register("n1", Node("n1", "", "192.0.2.1")))
    for number in range(1100):
        applied(state, KVSet(f"{key}{number}", b"v" * (number % 3), flags=2**64 - 1 - number))
    steps = (TxnOperation("get", node=Node("n1", "", "")), TxnOperation("get-tree", KVOperand(key)))
    expected = encode_outcome(transactions.run(state.core, Changes(state.index), steps))
    monkeypatch.setattr(transactions, "OUTCOME_BYTES_MAX", len(expected))
    assert expected == applied(state, Transaction(steps)).value
    monkeypatch.setattr(transactions, "OUTCOME_BYTES_MAX", len(expected) - 1)
    assert 413 == applied(state, Transaction(steps)).status
    monkeypatch.setattr(transactions, "OUTCOME_BYTES_MAX", 100)
    errors = outcome_of(state, *steps, TxnOperation("get", KVOperand("missing"))).errors
    assert [2] == [error.index for error in errors]


@pytest.mark.parametrize("letter", ["k", "\U0001f600"])
def test_unconditional_writes_with_an_oversized_outcome_change_nothing(letter: str) -> None:
    """They usually skip the dry run, which also checks the size."""
    state = State()
    before = answers(state)
    key = letter * (transactions.OUTCOME_BYTES_MAX // len(letter.encode()))
    result = applied(state, Transaction((TxnOperation("set", KVOperand(key, b"value")),)))
    assert isinstance(result, Failed)
    assert 413 == result.status
    assert state.kv.get(key) is None
    assert before == answers(state)
