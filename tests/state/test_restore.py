"""Restoring a backup is atomic, and raises every index above all previous ones."""

import io
from collections.abc import Callable
from dataclasses import fields, is_dataclass, replace
from typing import cast

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.model import PreparedQuery, ServiceQuery
from raftreg.state import EVERYTHING, State
from raftreg.state.codec import new_packer
from raftreg.state.commands import (
    Command,
    Failed,
    KVLock,
    KVSet,
    LockDelaysEnd,
    Ok,
    RestoreAbandon,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    WriteRequest,
)
from raftreg.state.features.acl import AclGet, AclList
from raftreg.state.features.events import RecentEvents
from raftreg.state.features.prepared_queries import QueryPut
from raftreg.state.lazy_rows import NodeRows
from raftreg.state.ordered_table import ChunkedSequence
from raftreg.state.queries import LockDelays, RestoreProgress
from raftreg.state.restore import RESERVE
from raftreg.state.wire import encode_batch, encode_request
from tests.state.restores import chunks_of, restore_commands
from tests.state.strategies import all_queries, commands
from tests.state.test_snapshot import small_state

QUERIES = all_queries()


def apply_all(state: State, sequence: list[Command]) -> list[object]:
    """Apply commands; the results."""
    results: list[object] = []
    for command in sequence:
        request_id = b"%d" % state.index
        results.append(state.apply(WriteRequest(request_id, state.index, command)).result)
    return results


def content(value: object) -> object:
    """A value without its modify_index, which a restore raises."""
    if isinstance(value, tuple | list | ChunkedSequence | NodeRows):
        return [content(item) for item in value]
    if is_dataclass(value):
        shown = {field.name: getattr(value, field.name) for field in fields(value)}
        return {name: content(item) for name, item in shown.items() if name != "modify_index"}
    return value


@settings(max_examples=40, deadline=None)
@given(st.lists(commands, max_size=15), st.lists(commands, max_size=15), st.integers(1, 400))
def test_restored_state_returns_the_saved_results_with_higher_indexes(
    before: list[Command], after: list[Command], chunk_size: int
) -> None:
    """Every index must exceed all indexes from before the restore."""
    state = State()
    apply_all(state, before)
    archived = {query: content(query.run(state).value) for query in QUERIES}
    restore = list(restore_commands(state.dump(), chunk_size=chunk_size))
    apply_all(state, after)
    handed_out = state.index + len(restore)
    assert all(isinstance(result, Ok) for result in apply_all(state, restore))
    for query in QUERIES:
        found = query.run(state)
        # These may come from the time before the restore.
        if isinstance(query, RecentEvents | AclList | AclGet):
            continue
        assert archived[query] == content(found.value)
        assert found.index > handed_out
    twin = State()
    twin.load(state.dump())
    assert state.digest() == twin.digest()


@settings(max_examples=30, deadline=None)
@given(st.lists(commands, max_size=10), st.integers(0, 30))
def test_replica_started_from_a_mid_restore_snapshot_converges(before: list[Command], place: int) -> None:
    """The snapshot contains the partial restore."""
    state, late = State(), State()
    apply_all(state, before)
    sequence = [*restore_commands(state.dump()), KVSet("after", b"x")]
    for number, command in enumerate(sequence):
        request = WriteRequest(b"r%d" % number, state.index, command)
        result = state.apply(request).result
        if number > place:
            assert result == late.apply(request).result
        elif number == place:
            late.load(state.dump())
    if place < len(sequence):
        assert state.digest() == late.digest()


def test_restore_wakes_all_watchers_and_keeps_request_deduplication() -> None:
    state = State()
    dump = small_state().dump()
    first = WriteRequest(b"first", 1, KVSet("k", b"1"))
    told = state.apply(first).result
    *parts, commit = restore_commands(dump)
    apply_all(state, parts)
    index = state.index
    applied = state.apply(WriteRequest(b"commit", index, commit))
    assert ((EVERYTHING,), Ok(state.index, True)) == (applied.topics, applied.result)
    assert told == state.apply(first).result
    assert None is state.kv.get("k")
    assert RESERVE < state.index
    assert None is RestoreProgress().run(state).value


def test_corrupt_chunk_aborts_the_restore_without_changes() -> None:
    state = small_state()
    before = state.kv.get("a")
    begin, first, *_ = restore_commands(small_state().dump())
    assert isinstance(first, RestoreChunk)
    results = apply_all(state, [begin, RestoreChunk("r", 0, first.data[:-1]), first])
    assert [Ok, Failed, Failed] == [type(result) for result in results]
    assert before == state.kv.get("a")
    assert None is RestoreProgress().run(state).value


@pytest.mark.parametrize("missing", [1, 2, -2])
def test_missing_or_reordered_chunk_is_rejected(missing: int) -> None:
    state = State()
    sequence = list(restore_commands(small_state().dump(), chunk_size=1))
    del sequence[missing]
    apply_all(state, [*sequence, KVSet("k", b"1")])
    assert None is state.kv.get("a")
    assert None is not state.kv.get("k")


def test_truncated_dump_with_a_valid_digest_is_rejected() -> None:
    dump = small_state().dump()
    end = list(chunks_of(dump, 1))[-1]
    state = State()
    results = apply_all(state, list(restore_commands(dump[: -len(end)], chunk_size=10_000)))
    assert isinstance(results[-1], Failed)
    assert "the end is missing" in results[-1].text
    assert None is state.kv.get("a")


def forged(state: State, edit: Callable[[list[int], dict[int, list[list[object]]]], None]) -> bytes:
    """The dump of a state with its header and its rows by section as `edit` leaves them."""
    header, *pieces, _ = msgpack.Unpacker(io.BytesIO(state.dump()[1:]), unicode_errors="surrogateescape")
    rows = dict[int, list[list[object]]](pieces)
    edit(header, rows)
    end = (-1, sum(map(len, rows.values())))
    return b"\1" + b"".join(map(new_packer(), [header, *rows.items(), end]))


@pytest.mark.parametrize(
    ("section", "field", "value"),
    [(0, 1, b"y"), (2, 1, "other"), (3, 2, "db"), (4, 6, ""), (15, 8, ["c"]), (17, 0, "q2"), (17, 1, "n2")],
)
def test_duplicate_records_are_rejected(section: int, field: int, value: object) -> None:
    source = small_state()
    apply_all(source, [QueryPut(PreparedQuery("q1", "n", ServiceQuery("web")))])

    def twin(_: list[int], rows: dict[int, list[list[object]]]) -> None:
        rows[section].append([*rows[section][0][:field], value, *rows[section][0][field + 1 :]])

    dump = forged(source, twin)
    state = State()
    with pytest.raises(ValueError, match=r"twice|same name|indexes"):
        state.check_archive([dump])
    results = apply_all(state, list(restore_commands(dump)))
    assert isinstance(results[-1], Failed)
    assert None is state.kv.get("a")


def test_counters_near_overflow_are_rejected_or_wrap() -> None:

    def huge(header: list[int], rows: dict[int, list[list[object]]]) -> None:
        header[0] = 2**64 - RESERVE
        rows[0][0][3] = 2**64 - 1

    dump = forged(small_state(), huge)
    state = State()
    begin, *rest = restore_commands(dump)
    (refused,) = state.apply_entry(encode_batch([encode_request(WriteRequest(b"r", 1, begin))]))
    assert "too large a number" in str(refused.result)
    apply_all(state, [replace(cast("RestoreBegin", begin), index=1), *rest, KVLock("a", b"x", 0, "s2")])
    assert 0 == state.kv.entries[b"a"].lock_index
    State().load(state.dump())


def test_restore_restarts_lock_delays() -> None:
    state = small_state()
    (delay,) = LockDelays().run(state).value
    apply_all(state, [*restore_commands(state.dump()), LockDelaysEnd((delay[::2],))])
    assert ((delay[0], delay[1], state.index - 1),) == LockDelays().run(state).value


def test_later_restore_supersedes_an_earlier_one() -> None:
    state = State()
    *old, old_commit = restore_commands(small_state().dump(), "old")
    new = list(restore_commands(State().dump(), "new"))
    apply_all(state, [*old, new[0]])
    assert isinstance(apply_all(state, [old_commit])[0], Failed)
    assert all(isinstance(result, Ok) for result in apply_all(state, new[1:]))
    assert None is state.kv.get("a")


def test_aborted_restore_leaves_nothing_behind() -> None:
    state = State()
    clean = len(state.dump())
    apply_all(state, list(restore_commands(small_state().dump()))[:-1])
    assert ("r", 2) <= (RestoreProgress().run(state).value or ("", 0))
    assert [Ok(state.index + 1, False)] == apply_all(state, [RestoreAbandon("other")])
    assert [Ok(state.index + 1, True)] == apply_all(state, [RestoreAbandon("r")])
    assert None is RestoreProgress().run(state).value
    assert len(state.dump()) < clean + 400


def test_restore_is_rejected_after_too_many_concurrent_writes() -> None:
    """The reserved index must still exceed all others."""
    state = State()
    begin, *rest = restore_commands(small_state().dump())
    apply_all(state, [begin])
    state.index += 2 * RESERVE
    results = apply_all(state, rest)
    assert isinstance(results[-1], Failed)
    assert "try again" in results[-1].text
    assert None is state.kv.get("a")


def test_commit_without_a_begun_restore_is_rejected() -> None:
    state = State()
    assert isinstance(apply_all(state, [RestoreCommit("r", "")])[0], Failed)
    assert isinstance(apply_all(state, [RestoreBegin("r", 1), RestoreCommit("r", "")])[1], Failed)
