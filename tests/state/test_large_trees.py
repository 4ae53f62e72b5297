"""Large key trees are deleted in whole blocks, and notified as one topic."""

from typing import cast

import pytest

from raftreg.model import Node, Session
from raftreg.state import State, kv
from raftreg.state.changes import TREE, Applied
from raftreg.state.commands import (
    Command,
    KVDeleteTree,
    KVLock,
    KVSet,
    Register,
    SessionCreate,
    SessionDestroy,
    WriteRequest,
)


def apply(state: State, *commands: Command) -> Applied:
    """Apply the commands and return the last one's effect."""
    for command in commands:
        applied = state.apply(WriteRequest(b"%d" % state.index, 0, command))
    return applied


def test_large_tree_deletion_notifies_once_and_is_freed_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "TOPICS_MAX", 10)
    state = State()
    apply(
        state, *(KVSet(f"a/{number:02d}", b"v") for number in range(11)), KVSet("b/1", b""), KVSet("b/2", b"")
    )
    small = apply(state, KVDeleteTree("b/"))
    assert ((("kv", "b/1"), ("kv", "b/2")), 0) == (small.topics, len(state.garbage))
    large = apply(state, KVDeleteTree("a/"))
    assert ((TREE, "a/"),) == large.topics
    assert 11 == sum(map(len, cast("list[list[object]]", state.garbage))) / 2
    assert 0 == len(state.kv.entries)


@pytest.mark.parametrize("others", [0, 50])
def test_deleting_a_tree_releases_its_locks(others: int) -> None:
    state, session = State(), Session("s", "n1", node_checks=())
    apply(state, Register("n1", Node("n1", "", "10.0.0.1")), SessionCreate(session))
    apply(state, *(KVLock(f"{name}", b"", 0, "s") for name in ("a/1", "a/2", "b")))
    apply(state, *(KVLock(f"c/{number}", b"", 0, "s") for number in range(others)), KVSet("a/3", b""))
    apply(state, KVDeleteTree("a/"))
    assert {b"b", *(b"c/%d" % number for number in range(others))} == state.kv.held["s"].keys()


@pytest.mark.parametrize("count", [10, 11])
def test_session_with_delete_behavior_deletes_its_locked_keys(
    monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr(kv, "TOPICS_MAX", 10)
    state, session = State(), Session("s", "n1", node_checks=(), behavior="delete", lock_delay_ns=1)
    apply(state, Register("n1", Node("n1", "", "10.0.0.1")), SessionCreate(session), KVSet("a/1", b""))
    keys = [f"a/{number:02d}" for number in range(count)]
    apply(state, *(KVLock(key, b"v", 0, "s") for key in reversed(keys)))
    applied = apply(state, SessionDestroy("s"))
    topics = {("kv", key) for key in keys} if count == 10 else {(TREE, "a/")}
    assert topics == {topic for topic in applied.topics if topic[0].startswith("kv")}
    assert [("key", "delete", key) for key in keys] == [row for row in applied.records if row[0] == "key"]
    assert ["a/1"] == [row.key for row in state.kv.under("").rows]
    assert {state.index} == {state.kv.tombstones.index(key.encode()) for key in keys}
    assert ({}, set(keys)) == (state.kv.held, {name.decode() for name in state.sessions.delays})


def test_many_released_locks_are_notified_as_one_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "TOPICS_MAX", 10)
    for count, expected in (
        (10, {("kv", f"é/a{number:02d}") for number in range(10)}),
        (11, {(TREE, "é/a")}),
    ):
        state, session = State(), Session("s", "n1", node_checks=(), lock_delay_ns=0)
        apply(state, Register("n1", Node("n1", "", "10.0.0.1")), SessionCreate(session))
        apply(
            state, KVSet("é/b", b""), *(KVLock(f"é/a{number:02d}", b"v", 0, "s") for number in range(count))
        )
        applied = apply(state, SessionDestroy("s"))
        assert expected == {topic for topic in applied.topics if topic[0].startswith("kv")}
        found = state.kv.under("é/a")
        assert {(b"v", None, 1, state.index)} == {
            (row.value, row.session, row.lock_index, row.modify_index) for row in found.rows
        }
        assert (count, state.index) == (len(found.rows), found.newest)
