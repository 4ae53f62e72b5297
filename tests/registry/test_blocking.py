"""Blocking queries: wakeups, timeouts and cost."""

import asyncio
import gc
import weakref
from dataclasses import dataclass, field

import pytest

from raftreg.errors import NoLeader, Refused
from raftreg.registry import EVERYTHING, ReadOptions, Registry, Replica
from raftreg.state import QueryResult, State, Topic
from raftreg.state.commands import KVSet
from raftreg.state.queries import KVGet, KVList
from tests.asynchronous import async_test
from tests.fake_cluster import FakeCluster, run

SHORT_S = 0.2
LONG_S = 60.0


@dataclass(frozen=True)
class CountedGet:
    """KVGet that counts how often it runs."""

    key: str
    runs: list[int] = field(default_factory=list, compare=False)

    def topics(self) -> tuple[Topic, ...]:
        return KVGet(self.key).topics()

    def run(self, state: State) -> QueryResult[object]:
        self.runs.append(state.index)
        found = KVGet(self.key).run(state)
        return QueryResult(found.index, found.value)


def watched(registry: Registry) -> int:
    """The number of topics with waiters."""
    replica: Replica = registry._replica
    return len(replica.watch)


async def _spin() -> None:
    """Run the event loop until idle, without advancing time."""
    for _ in range(20):
        await asyncio.sleep(0)


@async_test(run)
async def test_blocking_query_returns_after_a_write_to_its_key(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    written = await registry.write(KVSet("k", b"1"))
    query = CountedGet("k")
    options = ReadOptions(index=written.index, wait_s=LONG_S)
    reading = asyncio.get_running_loop().create_task(registry.read(query, options))
    await _spin()
    runs = len(query.runs)
    await registry.write(KVSet("other", b"1"))
    await _spin()
    assert not reading.done()
    assert runs == len(query.runs)
    changed = await registry.write(KVSet("k", b"2"))
    assert (await reading).index == changed.index
    assert watched(registry) == 0


@async_test(run)
async def test_blocking_query_with_an_old_index_returns_immediately(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    await registry.write(KVSet("k", b"1"))
    written = await registry.write(KVSet("k", b"2"))
    answer = await registry.read(KVGet("k"), ReadOptions(index=written.index - 1, wait_s=LONG_S))
    assert answer.index == written.index


@pytest.mark.parametrize("mode", ["default", "stale"])
@async_test(run)
async def test_blocking_query_times_out_with_the_unchanged_result(cluster: FakeCluster, *, mode: str) -> None:
    registry = cluster.registry("a")
    written = await registry.write(KVSet("k", b"1"))
    stale = ReadOptions("stale", index=written.index + 1000, wait_s=0.01)
    options = stale if mode == "stale" else ReadOptions(index=written.index, wait_s=0.01)
    answer = await registry.read(KVGet("k"), options)
    assert answer.index == written.index
    assert watched(registry) == 0


@pytest.mark.real_time
@async_test(run)
async def test_blocking_query_that_times_out_on_a_partitioned_node_fails(cluster: FakeCluster) -> None:
    registry = cluster.registry("b", timeout_s=SHORT_S)
    answer = await registry.read(KVGet("k"))
    options = ReadOptions(index=answer.index, wait_s=0.1)
    reading = asyncio.get_running_loop().create_task(registry.read(KVGet("k"), options))
    await _spin()
    cluster.elect(None)
    with pytest.raises(NoLeader):
        await reading


@async_test(run)
async def test_cancelled_blocking_query_leaves_no_waiter(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    options = ReadOptions(index=1000, wait_s=LONG_S)
    reading = asyncio.get_running_loop().create_task(registry.read(KVList("p"), options))
    await _spin()
    assert watched(registry) == 2  # the prefix, and the folder around it
    reading.cancel()
    await asyncio.wait([reading])
    assert watched(registry) == 0


@async_test(run)
async def test_identical_waiters_share_one_query_execution(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    written = await registry.write(KVSet("k", b"1"))
    query = CountedGet("k")
    options = ReadOptions(index=written.index, wait_s=LONG_S)
    reading = [asyncio.get_running_loop().create_task(registry.read(query, options)) for _ in range(1000)]
    await _spin()
    assert len(query.runs) == 1
    await registry.write(KVSet("k", b"2"))
    answers = await asyncio.gather(*reading)
    assert len(query.runs) == 2
    answers[0].encodings.keep("json", b"{}")
    assert {b"{}"} == {answer.encodings.get("json") for answer in answers}


@async_test(run)
async def test_restore_wakes_all_waiters_and_clears_cached_results(cluster: FakeCluster) -> None:
    leader, registry = cluster.registry("a"), cluster.registry("b")
    told: list[Topic] = []
    registry.on_topics(told.extend)
    cluster.nodes["b"].lags = True
    answer = await registry.read(KVGet("k"), ReadOptions("stale"))
    options = ReadOptions("stale", index=answer.index, wait_s=LONG_S)
    reading = asyncio.get_running_loop().create_task(registry.read(KVGet("k"), options))
    await _spin()
    written = await leader.write(KVSet("k", b"v"))
    machine = cluster.nodes["b"].machine
    assert machine is not None
    machine.become(machine.decode([leader.state.dump()]))
    assert (await reading).index == written.index
    assert told == [EVERYTHING]


@async_test(run)
async def test_stop_releases_blocking_queries(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    options = ReadOptions(index=1000, wait_s=LONG_S)
    reading = asyncio.get_running_loop().create_task(registry.read(KVGet("k"), options))
    await _spin()
    await registry.stop()
    assert (await reading).value is None
    assert (await registry.read(KVGet("k"), options)).value is None


@async_test(run)
async def test_stop_fails_a_read_waiting_for_min_index(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    options = ReadOptions("stale", min_index=1000)
    reading = asyncio.get_running_loop().create_task(registry.read(KVGet("k"), options))
    await _spin()
    await registry.stop()
    with pytest.raises(Refused, match="min-index 1000 was not reached"):
        await reading


@async_test(run)
async def test_waiting_query_does_not_retain_its_old_result(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    written = await registry.write(KVSet("k", b"1"))
    query = RememberedGet("k")
    options = ReadOptions(index=written.index, wait_s=LONG_S)
    reading = asyncio.get_running_loop().create_task(registry.read(query, options))
    await _spin()
    assert query.found
    await registry.write(KVSet("other", b"1"))
    registry.local(KVGet("k"))  # the first query on a new state evicts the old results
    gc.collect()
    assert [None] * len(query.found) == [found() for found in query.found]
    reading.cancel()


class Thing:
    """Something to be referred to weakly."""


@dataclass(frozen=True)
class RememberedGet:
    """A key query that keeps weak references to its results."""

    key: str
    found: list[weakref.ref[Thing]] = field(default_factory=list, compare=False)

    def topics(self) -> tuple[Topic, ...]:
        return KVGet(self.key).topics()

    def run(self, state: State) -> QueryResult[object]:
        thing = Thing()
        self.found.append(weakref.ref(thing))
        return QueryResult(KVGet(self.key).run(state).index, thing)


@async_test(run)
async def test_repeated_blocking_queries_leave_few_young_objects(cluster: FakeCluster) -> None:
    """Each replaces one that has ended, so Python starts no collection, and a later one would scan them all."""
    registry = cluster.registry("a")
    written = await registry.write(KVSet("k", b"1"))
    options = ReadOptions(index=written.index, wait_s=LONG_S)
    watchers = []
    gc.disable()
    try:
        for _ in range(1000):
            watchers.append(asyncio.create_task(registry.read(KVGet("k"), options)))
            await asyncio.sleep(0)
        await _spin()
        young = sum(type(one) is asyncio.Task for one in gc.get_objects(0))
    finally:
        gc.enable()
    await registry.write(KVSet("k", b"2"))
    await asyncio.gather(*watchers)
    assert young < len(watchers) / 3
