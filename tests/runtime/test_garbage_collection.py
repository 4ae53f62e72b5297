"""Scheduling of garbage collections."""

import asyncio
import gc
import weakref
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from raftreg.model import Check, Node, Probe, Service
from raftreg.registry import Replica
from raftreg.runtime.memory import (
    APPLIED_BYTES,
    FULL_EVERY_S,
    FULL_EVERY_S_LEADING,
    YOUNG_THRESHOLDS,
    GcScheduler,
    forget,
)
from raftreg.state import State
from raftreg.state.commands import KVSet, Register, WriteRequest
from raftreg.state.wire import encode_batch, encode_request
from tests.consensus.loops import on_loop


class Cycle:
    """Refers to itself, so that only the collector frees it."""

    def __init__(self) -> None:
        self.me = self


@pytest.fixture(autouse=True)
def _as_before() -> Iterator[None]:
    thresholds = gc.get_threshold()
    yield
    gc.set_threshold(*thresholds)
    gc.unfreeze()
    gc.enable()


@pytest.mark.parametrize(("leads", "every_s"), [(False, FULL_EVERY_S), (True, FULL_EVERY_S_LEADING)])
def test_a_full_collection_is_rare_and_rarer_on_the_leader(leads: bool, every_s: float) -> None:
    time = [1000.0]
    collections = GcScheduler(lambda: leads, lambda: time[0])
    cycle = Cycle()
    gc.collect()  # It is old now.
    died = weakref.ref(cycle)
    del cycle
    time[0] += every_s - 1
    assert (False, True) == (collections.look(), died() is not None)
    time[0] += 1
    assert (True, None) == (collections.look(), died())
    assert not collections.look()


def test_automatic_full_collections_are_disabled() -> None:
    collections = GcScheduler(lambda: False, lambda: 0.0)
    assert YOUNG_THRESHOLDS == gc.get_threshold()[:2]
    collections.settle()
    assert gc.get_freeze_count() > 1000
    assert gc.isenabled() == (gc.get_threshold()[2] > 1_000_000)


def test_writes_that_replace_records_leave_few_young_objects() -> None:
    """Freeing an old record lowers Python's allocation count, so it would not collect the new ones."""
    GcScheduler(lambda: False, lambda: 0.0).settle()
    replica = Replica(State())
    ages: list[int] = []

    def note(phase: str, info: dict[str, int]) -> None:
        if phase == "stop":
            ages.append(info["generation"])

    gc.callbacks.append(note)
    gc.disable()  # so that only the replica collects
    try:
        for number in range(4):
            write = WriteRequest(bytes((number,)), 0, KVSet("key", bytes(APPLIED_BYTES // 2)))
            replica.apply(number, encode_batch([encode_request(write)]))
    finally:
        gc.callbacks.remove(note)
    assert 2 == len(ages)


def test_automatic_collection_is_disabled_on_incremental_gc(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Python 3.14.0 to 3.14.4 mark every object in a young collection."""
    monkeypatch.setattr(gc, "get_threshold", lambda: (1000, 10, 0))
    collections = GcScheduler(lambda: False, lambda: 0.0)
    collections.settle()
    assert not gc.isenabled()
    old = Cycle()
    gc.collect()
    new = Cycle()
    died = weakref.ref(old), weakref.ref(new)
    del old, new
    collections.look()
    assert died[1]() is not None  # One new object does not justify a collection.
    many = [[number] for number in range(1000)]
    assert not collections.look()
    assert (True, False) == (died[0]() is not None, died[1]() is not None)
    assert 1000 == len(many)


def test_keys_and_results_are_untracked() -> None:
    state, copy = State(), State()
    state.apply(WriteRequest(b"r", 0, KVSet("k", b"v")))
    copy.load(state.dump())
    for each in (state, copy):
        assert not gc.is_tracked(each.kv.get("k"))
        assert not gc.is_tracked(each.results.find(b"r"))


@pytest.mark.slow
def test_tables_are_untracked() -> None:
    state = State()
    for number in range(2000):
        service = Service("n", f"s{number}", "web", meta={"a": "b"}, extra={"Connect": {"Native": True}})
        register = Register("n", Node("n", "", "10.0.0.1"), service, (Check("n", f"c{number}", "up"),))
        state.apply(WriteRequest(b"%d" % number, state.index, register))
        if number % 1000 == 999:
            assert len(list(forget(state.tables()))) > 1
            host = state.catalog.hosts["n"]
            assert not [
                each for each in host.services.values() if gc.is_tracked(each) or gc.is_tracked(each.extra)
            ]
            assert not any(map(gc.is_tracked, (host.services, host.checks, state.results._results)))


def test_fields_of_a_record_are_followed_only_while_they_are_tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    header = {"Accept": ["text/plain"]}
    table = [Check("n", "c", "up", probe=Probe("http", options={"Header": header}))]
    list(forget(table))
    assert not gc.is_tracked(header["Accept"])
    get_referents = Mock(wraps=gc.get_referents)
    monkeypatch.setattr(gc, "get_referents", get_referents)
    list(forget(table))
    get_referents.assert_called_once_with(table)


@on_loop
async def test_tables_are_untracked_before_a_full_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.runtime.memory.POLL_S", 0.0)
    monkeypatch.setattr("raftreg.runtime.memory.YOUNG_POLL_S", 0.0)
    time, record = [0.0], {"a": [1]}
    collections = GcScheduler(lambda: False, lambda: time[0], lambda: [record])
    running = asyncio.ensure_future(collections.run())
    await asyncio.sleep(0.01)
    assert gc.is_tracked(record)
    time[0] = FULL_EVERY_S
    await asyncio.sleep(0.05)
    assert not gc.is_tracked(record)
    running.cancel()


def test_collector_is_disabled_during_startup() -> None:
    collections = GcScheduler(lambda: False, lambda: 0.0)
    gc.disable()
    looked = gc.get_stats()[2]["collections"]
    collections.settle()
    assert looked == gc.get_stats()[2]["collections"]
