"""Blocking queries for a prefix without keys: a write beside it ends the wait."""

import asyncio
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.model import KVEntry
from raftreg.registry import ReadOptions, watch
from raftreg.state import ordered_table
from raftreg.state.commands import KVDelete, KVDeleteTree, KVSet
from raftreg.state.queries import KVKeys, KVList
from tests.asynchronous import async_test
from tests.fake_cluster import run

MISSING = "config/application/"
HISTORIES = {
    "an empty store": [],
    "a sibling": [KVSet("config/order/a", b"1")],
    "a deleted parent": [KVSet(MISSING + "a", b"1"), KVDeleteTree("config/")],
    "a deleted key": [KVSet(MISSING + "a", b"1"), KVSet("config/order/a", b"1"), KVDelete(MISSING + "a")],
    "deleted keys and others": [KVSet("other", b"1"), KVSet(MISSING + "a", b"1"), KVDeleteTree("config/")],
}


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch):
    monkeypatch.setattr(watch, "SIBLING_INTERVAL_S", 0.001)


async def _block(registry, query):
    options = ReadOptions(index=(await registry.read(query, ReadOptions())).index, wait_s=60.0)
    task = asyncio.create_task(registry.read(query, options))
    await asyncio.sleep(0.01)
    assert not task.done()
    return task


@pytest.mark.parametrize("kind", [KVList, KVKeys])
@pytest.mark.parametrize("prefix", [MISSING, "config/application.yml", MISSING + "dev/"])
@pytest.mark.parametrize("history", HISTORIES)
@async_test(run)
async def test_a_write_beside_a_missing_prefix_ends_the_wait(cluster, *, history, prefix, kind):
    """Also after its keys were deleted. The result is empty, and has the index of that write."""
    registry = cluster.registry("a")
    for command in [KVSet("first", b""), *HISTORIES[history]]:
        await registry.write(command)
    reading = await _block(registry, kind(prefix))
    written = await registry.write(KVSet("config/order/a", b"2"))
    answer = await asyncio.wait_for(reading, 10)
    assert (written.index, []) == (answer.index, list(answer.value))


@async_test(run)
async def test_unrelated_waiters_are_not_woken(cluster):
    registry = cluster.registry("a")
    for key in ("config/order/a", "config/user/a", "jobs/a", "locks/a/b"):
        await registry.write(KVSet(key, b"1"))
    await registry.write(KVDelete("locks/a/b"))
    others = [await _block(registry, KVList(prefix)) for prefix in ("config/user/", "jobs/b/", "locks/a/")]
    missing = await _block(registry, KVList(MISSING))
    await registry.write(KVSet("config/order/a", b"2"))
    await asyncio.wait_for(missing, 10)
    await asyncio.sleep(0.01)
    assert [False] * 3 == [task.done() for task in others]
    for task in others:
        task.cancel()


async def test_sibling_waiters_are_woken_in_batches_by_a_timer(monkeypatch):
    timers = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda _, call: timers.append(call))
    watches = watch.Watches()

    def register(number):
        return watches.register(((watch.UNDER, f"config/{number}/"), (watch.BESIDE, "config/")))

    async def woken(waiters):
        for _ in range(watch.SIBLING_BATCH):
            await asyncio.sleep(0)
        return sum(waiter.future.done() for waiter in waiters)

    old = [register(number) for number in range(2 * watch.SIBLING_BATCH)]
    watches.notify([(watch.KEY, "config/order/a")])
    new = [register("new"), register("created")]
    watches.notify([(watch.KEY, "config/created/a")])
    assert (0, 1) == (await woken(old), await woken(new))
    for expected in ((watch.SIBLING_BATCH, 1), (len(old), 1), (len(old), 2)):
        assert 1 == len(timers)
        timers.pop()()
        assert expected == (await woken(old), await woken(new))
    assert ([], 0) == (timers, len(watches))


@given(
    st.sets(st.integers(0, 3 * ordered_table.BLOCK_MAX), max_size=3),
    st.integers(0, 3 * ordered_table.BLOCK_MAX),
)
def test_neighbours_are_found_across_blocks(kept, number):
    """Also if the block of the name has no other names."""
    table = _TABLE.copy()
    table.remove_all([name for at, name in enumerate(_NAMES) if at not in kept])
    names, name = [_NAMES[at] for at in sorted(kept)], _NAMES[number]
    expected = [one for one in names if one < name][-1:] + [one for one in names if one >= name][:1]
    assert expected == table.neighbours(name)


_NAMES = [b"%05d" % number for number in range(3 * ordered_table.BLOCK_MAX + 1)]
_TABLE = ordered_table.OrderedTable()
for _name in _NAMES:
    _TABLE.put(_name, KVEntry(_name.decode(), b"", 0, 0, None, 1, 1))


@pytest.mark.parametrize("change", [KVSet("config/order/a", b"2"), KVDelete("config/order/b")])
def test_a_woken_query_does_not_scan_the_tombstones_of_the_folder(change):
    """A folder can have thousands of them, and hundreds of queries are woken per second."""

    async def scenario(cluster):
        registry = cluster.registry("a")
        for command in [KVSet("config/order/b", b""), *HISTORIES["a deleted key"]]:
            await registry.write(command)
        written = await registry.write(change)
        gone = registry.state.kv.tombstones
        with mock.patch.object(gone, "newest_under", wraps=gone.newest_under) as scan:
            assert written.index == (await registry.read(KVList(MISSING), ReadOptions())).index
        assert {MISSING.encode()} == {call.args[0] for call in scan.call_args_list}

    run(scenario)
