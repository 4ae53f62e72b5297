"""Programs learn of changed instances and settings without polling."""

import asyncio
import threading

import pytest

from raftreg.client import AsyncClient, Client
from tests.asynchronous import until
from tests.client.following import Pool, eventually, logged

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


async def test_iterator_yields_the_instances_with_a_tag_when_they_change(node):
    async with AsyncClient(node.address) as registry:
        results = registry.watch("notified", tag="v2")
        assert 0 == len(await anext(results))
        following = asyncio.ensure_future(anext(results))
        node.register("notified", 1)
        await until(lambda: registry.lookup("notified"))
        node.register("notified", 2, Tags=["v2"])
        assert [2] == [instance.port for instance in await following]
    assert [] == [result async for result in results]


async def test_iterator_yields_only_valid_settings(node):
    async with AsyncClient(node.address) as registry:
        settings = await registry.config("iterated/", Pool)
        values = settings.watch()
        assert Pool() == await anext(values)
        following = asyncio.ensure_future(anext(values))
        await registry.kv.put("iterated/size", "many")
        await until(lambda: not registry.health().ok)
        await registry.kv.put("iterated/size", "2")
        assert Pool(2) == await following
        await settings.close()
        assert [] == [value async for value in values]


def test_slow_and_failing_callbacks_affect_nothing_else(node, caplog):
    may_continue = threading.Event()
    slow_sizes = []
    failed_sizes = []

    def slow(pool):
        slow_sizes.append(pool.size)
        may_continue.wait()

    def failing(pool):
        failed_sizes.append(pool.size)
        raise RuntimeError

    with Client(node.address) as registry:
        settings = registry.config("called/", Pool)
        settings.on_change(slow)
        settings.on_change(failing)
        eventually(lambda: slow_sizes and failed_sizes)
        for size in (1, 2):
            registry.kv.put("called/size", str(size))
            eventually(lambda size=size: size in failed_sizes)
        may_continue.set()
        eventually(lambda: 2 in slow_sizes)
        assert [0, 2] == slow_sizes
        eventually(lambda: len(logged(caplog, "ERROR", "callback")) == 3)


def test_callback_may_use_the_client_and_ends_with_its_subscription(node):
    counts = []
    with Client(node.address) as registry:

        def record(instances):
            registry.kv.get("anything")
            counts.append(len(instances))

        with registry.on_change("subscribed", record):
            eventually(lambda: counts == [0])
            node.register("subscribed", 1)
            eventually(lambda: counts == [0, 1])
        node.register("subscribed", 2)
        eventually(lambda: len(registry.lookup("subscribed")) == 2)
        with pytest.raises(TypeError, match="callback"):
            registry.on_change("subscribed", asyncio.sleep)
    assert [0, 1] == counts
