"""While a large result keeps changing, its watchers get the changes together."""

import asyncio
from itertools import count

import pytest
from msgspec.structs import replace

from raftreg.http.shared_waits import SharedWait, SharedWaits
from raftreg.model import Node, Service
from raftreg.registry import ReadOptions, pacing
from raftreg.state.commands import KVOperand, KVSet, Register, Transaction, TxnOperation
from raftreg.state.queries import KVList, ServiceHealth
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.http.test_bypass import turns

WEB = ServiceHealth("web")
NUMBERS = count()


@pytest.fixture
def long_pause(monkeypatch):
    """Make a pause outlast the test."""
    monkeypatch.setattr(pacing, "PAUSE_S_MAX", 600.0)
    monkeypatch.setattr(pacing, "PAUSE_PER_ROW_S", 6.0)


async def add_instances(node, instances=1):
    for _ in range(instances):
        service = Service("h", f"web{next(NUMBERS)}", "web")
        written = await node.registry.write(Register("h", Node("h", "", "10.0.0.1"), service, ()))
    return written.index


async def watch(node, index, query=WEB, wait_s=600.0):
    task = asyncio.create_task(
        node.registry.read(query, ReadOptions(index=index, wait_s=wait_s, may_be_paced=True))
    )
    await turns(20)
    return task


async def first_change(node, instances=100):
    """Change a service that has been quiet, check that its watcher is served at once, and return the index."""
    watcher = await watch(node, await add_instances(node, instances))
    index = await add_instances(node)
    await turns(20)
    assert index == watcher.result().index
    return index


@async_test(run)
async def test_changes_during_a_pause_are_sent_together_when_it_ends(node, *, long_pause):
    index = await first_change(node)
    early = await watch(node, index)
    await add_instances(node)
    late = await watch(node, index)
    last_index = await add_instances(node)
    await turns(20)
    assert not early.done()
    assert not late.done()
    node.registry._reader._pacer._end(WEB)
    assert [last_index, last_index] == [(await early).index, (await late).index]


@async_test(run)
async def test_watchers_of_a_pause_get_one_result_and_later_requests_cannot_join_them(node, *, long_pause):
    index = await first_change(node)
    waits = SharedWaits()
    options = ReadOptions(index=index, wait_s=600.0, may_be_paced=True, sharing=SharedWait(waits, b"request"))
    watchers = [asyncio.create_task(node.registry.read(WEB, options)) for _ in range(200)]
    index = await add_instances(node)
    await turns(20)
    assert waits.open
    node.registry._reader._pacer._end(WEB)
    assert not waits.open
    await add_instances(node)
    assert not all(watcher.done() for watcher in watchers)
    assert {index} == {result.index for result in await asyncio.gather(*watchers)}
    held = await watch(node, index)
    assert not held.done()
    held.cancel()


@async_test(run)
async def test_watchers_of_a_first_change_get_one_result_and_later_requests_cannot_join_them(
    node, *, long_pause
):
    index = await add_instances(node, 100)
    waits = SharedWaits()
    options = ReadOptions(index=index, wait_s=600.0, may_be_paced=True)
    sharings = [SharedWait(waits, b"request %d" % number) for number in range(200)]
    watchers = [
        asyncio.create_task(node.registry.read(WEB, replace(options, sharing=one))) for one in sharings
    ]
    await turns(20)
    assert 200 == len(waits.open)
    index = await add_instances(node)
    await asyncio.wait(watchers, return_when=asyncio.FIRST_COMPLETED)
    await add_instances(node)
    assert not all(watcher.done() for watcher in watchers)
    still_open = len(waits.open)
    assert {index} == {result.index for result in await asyncio.gather(*watchers)}
    assert 0 == still_open


@async_test(run)
async def test_change_after_a_quiet_pause_is_sent_at_once(node, *, long_pause):
    watcher = await watch(node, await first_change(node))
    node.registry._reader._pacer._end(WEB)
    await turns(20)
    assert not watcher.done()
    index = await add_instances(node)
    await turns(20)
    assert index == watcher.result().index


@async_test(run)
async def test_pause_is_bounded_for_any_size(node, *, monkeypatch):
    assert pacing.PAUSE_S_MAX <= 0.25
    monkeypatch.setattr(pacing, "PAUSE_PER_ROW_S", 6.0)
    watcher = await watch(node, await first_change(node, 1))
    assert await add_instances(node) == (await watcher).index


@async_test(run)
async def test_small_result_is_not_paced(node):
    watcher = await watch(node, await first_change(node, 10))
    index = await add_instances(node)
    await turns(20)
    assert index == watcher.result().index


@async_test(run)
async def test_pause_holds_only_http_watchers_that_have_the_first_change(node, *, long_pause):
    index = await first_change(node)
    last_index = await add_instances(node)
    request = asyncio.create_task(node.get(f"/v1/health/service/web?index={index}"))
    assert last_index == (await watch(node, index - 1)).result().index
    assert last_index == (await node.registry.read(WEB)).index
    assert last_index == (await node.registry.read(WEB, ReadOptions(index=index, wait_s=600.0))).index
    assert last_index == (await (await watch(node, index, wait_s=0.01))).index
    assert not request.done()
    request.cancel()


@async_test(run)
async def test_keys_are_never_paced_because_semaphores_watch_them(node, *, long_pause):
    keys = tuple(TxnOperation("set", kv=KVOperand(f"a/{number}")) for number in range(100))
    index = (await node.registry.write(Transaction(keys))).index
    for value in (b"1", b"2", b"3"):
        watcher = await watch(node, index, KVList("a/"))
        index = (await node.registry.write(KVSet("a/.lock", value))).index
        await turns(20)
        assert index == watcher.result().index


@async_test(run)
async def test_watcher_that_arrives_during_a_pause_does_not_run_the_query(node, *, long_pause, monkeypatch):
    await first_change(node)
    index = await add_instances(node)
    runs = []
    run_query = ServiceHealth.run
    monkeypatch.setattr(ServiceHealth, "run", lambda *args: runs.append(args) or run_query(*args))
    watcher = await watch(node, index - 1)
    assert [] == runs
    node.registry._reader._pacer._end(WEB)
    assert index == (await watcher).index
    assert 1 == len(runs)
