"""Invalid snapshots and log entries."""

import contextlib
import gc
import sys
import tracemalloc
from io import BytesIO
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.errors import NewerFormat
from raftreg.model import Check, Node, Service, Session
from raftreg.state import State, codec, queries
from raftreg.state.commands import (
    FORGOTTEN,
    Failed,
    KVLock,
    KVOperand,
    KVSet,
    LevelRaise,
    Ok,
    Register,
    SessionCreate,
    SessionDestroy,
    SessionsKeep,
    Transaction,
    TxnOperation,
    WriteRequest,
)
from raftreg.state.sections import LAYOUT
from raftreg.state.snapshot import BYTES_PER_SLICE, ROWS_PER_SLICE
from raftreg.state.wire import decode_batch, encode_batch, encode_request
from tests.state.strategies import commands, requests_of


def small_state() -> State:
    """A state with something in every table."""
    state = State()
    state.apply(WriteRequest(b"1", 0, KVSet("a", b"x")))
    checks = (Check("n", "c", "c", service_id="web"),)
    service = Service("n", "web", "web", ("x",), extra={"Kind": "typical", "Proxy": {"a": [1, 2.5, None]}})
    state.apply(WriteRequest(b"2", 0, Register("n", Node("n", "id", "10.0.0.1"), service, checks)))
    for session in (Session("s1", "n", lock_delay_ns=5), Session("s2", "n", "name", "delete", "10s", 10.0)):
        state.apply(WriteRequest(b"c" + session.id.encode(), 0, SessionCreate(session)))
        state.apply(WriteRequest(b"l" + session.id.encode(), 0, KVLock(session.id, b"x", 0, session.id)))
    state.apply(WriteRequest(b"3", 0, SessionDestroy("s1")))
    return state


SMALL = small_state().dump()


@given(st.integers(0, len(SMALL) - 1), st.integers(0, 255))
def test_corrupt_dump_raises_value_error_and_changes_nothing(place: int, byte: int) -> None:
    state = small_state()
    damaged = bytearray(SMALL)
    damaged[place] = byte
    try:
        state.load(bytes(damaged))
    except (ValueError, NewerFormat):
        assert state.dump() == SMALL
    else:
        state.load(state.dump())


def test_truncated_or_extended_dump_is_rejected() -> None:
    state = State()
    empty = state.dump()
    for size in range(len(SMALL)):
        with pytest.raises(ValueError, match="state"):
            state.load(SMALL[:size])
    with pytest.raises(ValueError, match="state"):
        state.load(SMALL + b"\x00")
    assert empty == state.dump()


@given(st.binary(max_size=60))
def test_random_bytes_are_rejected_as_a_dump(data: bytes) -> None:
    with pytest.raises((ValueError, NewerFormat), match="state"):
        State().load(data)
    with pytest.raises(ValueError, match="state"):
        State().load(bytes((codec.VERSION,)) + data)


def test_dump_of_another_version_is_rejected() -> None:
    with pytest.raises(ValueError, match="format version"):
        State().load(bytes((codec.VERSION - 1,)) + SMALL[1:])
    with pytest.raises(NewerFormat, match="format version 2; this release knows 1"):
        State().load(bytes((codec.VERSION + 1,)) + SMALL[1:])


def test_dump_includes_the_feature_level_only_once_raised() -> None:
    state = State()
    former = state.dump()
    assert 17 == len(msgpack.Unpacker(BytesIO(former[1:])).unpack())
    for number, (wish, level) in enumerate(((2, 2), (1, 2))):
        (applied,) = state.apply_entry(
            encode_batch([encode_request(WriteRequest(b"%d" % number, 0, LevelRaise(wish)))])
        )
        assert isinstance(applied.result, Ok)
        assert (level, level) == (applied.result.value, state.level)
    other = State()
    other.load(state.dump())
    assert (2, state.dump()) == (other.level, other.dump())
    other.load(former)
    assert other.level == 1
    archive = State()
    archive.load(b"".join(state.freeze_archive()()))
    assert archive.level == 1


def test_dump_with_unknown_counters_is_a_newer_format() -> None:
    unpacker = msgpack.Unpacker(BytesIO(SMALL[1:]))
    count = len(LAYOUT.counters)
    header = [*unpacker.unpack(), *[1] * count][: count + 1]
    rest = SMALL[1 + unpacker.tell() :]
    with pytest.raises(NewerFormat, match=f"a header of {count + 1} counters; this release knows {count}"):
        State().load(SMALL[:1] + msgpack.packb(header) + rest)
    with pytest.raises(ValueError, match=f"{count + 1} counters"):
        State().check_archive([SMALL[:1] + msgpack.packb(header) + rest])


def test_entry_with_an_unknown_command_is_not_applied_at_all() -> None:
    state = State()
    known = encode_request(WriteRequest(b"1", 0, SessionsKeep()))
    level = msgpack.packb([b"3", 0, 26, [99]])
    for newer in (b"\x01" + msgpack.packb([b"2", 0, 200, []]), b"\x02\x90", b"\x01" + level):
        with pytest.raises(NewerFormat, match="this release knows"):
            state.apply_entry(encode_batch([known, newer]))
        assert (1, State().digest()) == (state.index, state.digest())


@pytest.mark.parametrize(
    ("section", "text"),
    [(2, "names a node that is not there"), (15, "locked by a session that is not there")],
    ids=["node", "session"],
)
def test_dump_with_dangling_references_is_rejected(section: int, text: str) -> None:
    unpacker = msgpack.Unpacker()
    unpacker.feed(SMALL[1:])
    header, *parts = unpacker
    kept = [part for part in parts if part[0] != section]
    (left_out,) = (rows for number, rows in parts if number == section)
    kept[-1] = [-1, parts[-1][1] - len(left_out)]
    data = SMALL[:1] + b"".join(msgpack.packb(part) for part in (header, *kept))
    with pytest.raises(ValueError, match=text):
        State().load(data)


def test_dump_is_written_in_small_chunks() -> None:
    state = State()
    large = b"x" * (BYTES_PER_SLICE // 8)
    for number in range(ROWS_PER_SLICE + 10):
        state.apply(WriteRequest(b"%d" % number, 0, KVSet(f"k{number:04d}", large if number < 10 else b"")))
    data = state.dump()
    unpacker = msgpack.Unpacker(max_buffer_size=len(data))
    unpacker.feed(data[1:])
    sizes = [len(rows) for number, rows in list(unpacker)[1:-1] if number == 0]
    assert [7, ROWS_PER_SLICE, 3] == sizes
    other = State()
    other.load(data)
    assert data == other.dump()


def test_large_checks_are_dumped_in_small_chunks() -> None:
    state = State()
    checks = tuple(Check("n", f"c{number}", "c", "passing", notes="x" * 20_000) for number in range(100))
    state.apply(WriteRequest(b"large", 0, Register("n", Node("n", "", "10.0.0.1"), checks=checks)))
    pieces = list(state.freeze()())
    assert 100 * 20_000 < sum(map(len, pieces))
    assert max(map(len, pieces)) < 2 * BYTES_PER_SLICE


def test_large_retained_results_are_dumped_in_small_chunks() -> None:
    state = State()
    state.apply(WriteRequest(b"set", 0, KVSet("k", b"x" * (BYTES_PER_SLICE // 2))))
    for number in range(20):
        state.apply(WriteRequest(b"%d" % number, 0, Transaction((TxnOperation("get", KVOperand("k")),))))
    pieces = list(state.freeze()())
    assert 20 * BYTES_PER_SLICE // 2 < sum(map(len, pieces))
    assert max(map(len, pieces)) < 2 * BYTES_PER_SLICE


@pytest.mark.slow
def test_state_copy_is_freed_incrementally(request) -> None:
    # Not sys.getallocatedblocks, which walks the heap that all earlier tests have left, at every traced line.
    tracemalloc.start()
    request.addfinalizer(tracemalloc.stop)
    state = State()
    for number in range(6000):
        service = Service("n", f"web-{number}", "web", (f"tag-{number}",))
        state.apply(WriteRequest(b"%d" % number, 0, Register("n", Node("n", "id", "10.0.0.1"), service)))
    copy = state.freeze()()
    del state
    gc.collect()  # Garbage must not be freed during the measurement.
    first = before = tracemalloc.get_traced_memory()[0]
    largest_step = 0

    def look(*_: object) -> Any:
        nonlocal before, largest_step
        now = tracemalloc.get_traced_memory()[0]
        largest_step = max(largest_step, before - now)
        before = now
        return look

    tracer = sys.gettrace()
    sys.settrace(look)
    try:
        for _ in copy:
            pass
    finally:
        sys.settrace(tracer)
    freed = first - before
    assert 6000 * 100 < freed
    assert largest_step < freed / 3


@given(st.lists(requests_of(commands) | st.binary(max_size=10), max_size=8))
def test_every_item_of_a_batch_gets_an_index_and_a_result(items: list[WriteRequest | bytes]) -> None:
    """Malformed items fail individually, and the well-formed ones are applied."""
    state = State()
    batch = [item if isinstance(item, bytes) else encode_request(item) for item in items]
    try:
        applied = state.apply_entry(encode_batch(batch))
    except NewerFormat:
        assert state.index == 1
        return
    assert len(items) == len(applied)
    assert 1 + len(items) == state.index
    for item, outcome in zip(items, applied, strict=True):
        if isinstance(item, bytes):
            assert isinstance(outcome.result, Failed)
            assert outcome.result.status == 500
            assert outcome.topics == ()


@given(st.binary(max_size=60))
def test_undecodable_entry_is_recorded_as_one_failure(data: bytes) -> None:
    state = State()
    with contextlib.suppress(ValueError):
        with contextlib.suppress(NewerFormat):
            decode_batch(data)
        return
    (applied,) = state.apply_entry(data)
    assert isinstance(applied.result, Failed)
    assert (2, 500) == (applied.result.index, applied.result.status)


def test_request_older_than_the_deduplication_window_has_unknown_outcome() -> None:
    state = State(results_max=2)
    old = WriteRequest(b"old", 1, KVSet("a", b"x"))
    assert Ok(2, True) == state.apply(old).result
    for number in range(2):
        state.apply(WriteRequest(b"%d" % number, state.index, KVSet("b", b"%d" % number)))
    assert Failed(5, 500, FORGOTTEN) == state.apply(old).result
    assert Failed(5, 500, FORGOTTEN) == state.apply(old).result
    assert queries.KVGet("a").run(state).index == 2


def test_error_messages_truncate_quoted_input() -> None:
    """Tens of thousands of results are retained."""
    state = small_state()
    session = Session("s3", "n", node_checks=("x" * 1_000_000,))
    result = state.apply(WriteRequest(b"refused", 1, SessionCreate(session))).result
    assert isinstance(result, Failed)
    assert result.text.startswith("Missing check 'xxx")
    assert 5000 > len(state.dump())
