"""Watches survive exceptions and outages, report them once, and end with their client."""

import asyncio
import gc
import json
import logging
import time
import weakref
from contextlib import suppress
from contextvars import ContextVar

import pytest

from raftreg.client import AsyncClient, Client, Unavailable
from raftreg.client.core.watch import WatchSupervisor
from raftreg.client.supervision import describe_failure
from raftreg.clock import SystemClock
from tests.asynchronous import until
from tests.client.following import Consumer, Follower, Pool, call, eventually, fill, logged, register
from tests.client.nodes import answering, nodes, silent
from tests.dev_node import DevNode

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


async def test_watch_restarts_after_any_exception(caplog):
    watches = WatchSupervisor(SystemClock())
    state = watches.new_state("watch of a\nb")
    failures = [AssertionError("again"), AssertionError("first")]

    async def run():
        if failures:
            raise failures.pop()
        state.confirm()

    watches.start(state, run)
    await until(lambda: not watches.is_running(state))
    (warning,) = logged(caplog, "WARNING")
    assert "AssertionError (first)" in warning
    assert ["The watch of a\\nb has recovered."] == logged(caplog, "INFO")


def test_old_data_is_unhealthy_even_without_a_failure():
    state = WatchSupervisor(SystemClock()).new_state("watch")
    state.confirm(age_s=31)
    assert not state.health().ok


def test_outage_is_reported_once_for_each_watch(monkeypatch, caplog):
    with DevNode() as node:
        fill(node)
        registry = Client(node.address)
        program = Follower(registry)
        assert registry.health().ok
        assert [] == logged(caplog, "WARNING")
        monkeypatch.setattr("raftreg.client.core.blocking_queries.OUTAGE_S", 0.1)
    with registry:
        eventually(lambda: len(program.errors("refused the connection")) == 3)
        eventually(lambda: program.settings.age > 1)
        assert not registry.health()
        program.assert_first_data()
    assert 3 == len(logged(caplog, "WARNING"))


def test_idle_lookup_stops_its_watch_but_keeps_its_result(monkeypatch, caplog):
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 0.3)
    with DevNode() as node:
        fill(node)
        registry = Client(node.address)
        registry.lookup("db")
        eventually(lambda: not registry.health().watches)
        register(node, 2)
        eventually(lambda: len(registry.lookup("db")) == 2)
        eventually(lambda: not registry.health().watches)
        assert not logged(caplog, "WARNING")
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 600)
    with registry:
        assert 2 == len(registry.lookup("db"))
        assert "no registry node responded" in registry.health().watches[0].error


async def idle_client_of_a_stopped_node(monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 0.3)
    with DevNode() as node:
        fill(node)
        registry = AsyncClient(node.address)
        await registry.lookup("db")
        await until(lambda: not registry.health().watches)
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 600)
    return registry


async def has_instances_in_time(registry):
    """Look up a service repeatedly, each time with a timeout that is shorter than the wait for a node."""
    for _ in range(100):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                return bool(await registry.lookup("db"))
    return False


async def test_calls_with_a_short_timeout_get_an_idle_lookup_in_an_outage(monkeypatch):
    registry = await idle_client_of_a_stopped_node(monkeypatch)
    async with registry:
        assert await has_instances_in_time(registry)


async def test_calls_with_a_short_timeout_get_a_stored_lookup_in_an_outage(tmp_path):
    with DevNode() as node:
        fill(node)
        async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
            await registry.lookup("db")
            await until(lambda: list(tmp_path.glob("cluster-*.json")))
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        assert await has_instances_in_time(registry)


async def test_batch_of_calls_reports_an_outage_once(monkeypatch):
    registry = await idle_client_of_a_stopped_node(monkeypatch)
    reports = []
    registry._lookups._watched["db"].watch.state.on_failure = lambda: reports.append(None)
    async with registry:
        await asyncio.gather(*(registry.lookup("db") for _ in range(50)))
    assert 1 == len(reports)


async def compute_and_look_up(registry):
    time.sleep(0.1)  # noqa: ASYNC251  # stands for work that occupies the event loop
    return len(await registry.lookup("db"))


@pytest.mark.real_time
async def test_batch_that_is_slow_to_begin_gets_current_instances_after_a_pause(monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 0.3)

    with DevNode() as node:
        fill(node)
        async with AsyncClient(node.address) as registry:
            await registry.lookup("db")
            await until(lambda: not registry.health().watches)
            monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 600)
            register(node, 2)
            assert {2} == set(await asyncio.gather(*(compute_and_look_up(registry) for _ in range(7))))


@pytest.mark.real_time
def test_batch_that_is_slow_to_begin_gets_current_instances_in_a_new_event_loop():
    async def run_batch():
        async with registry:
            return await asyncio.gather(*(compute_and_look_up(registry) for _ in range(7)))

    with DevNode() as node:
        register(node, 1)
        registry = AsyncClient(node.address)
        asyncio.run(registry.lookup("db"))
        register(node, 2)
        assert {2} == set(asyncio.run(run_batch()))


def test_idle_lookup_forgets_a_failure_from_before_its_pause(monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery._IDLE_S", 3)
    with DevNode() as node:
        fill(node)
        registry = Client(node.address)
        registry.lookup("db")
    with DevNode(http=node.address) as replacement, registry:
        eventually(lambda: not registry.health().watches)
        register(replacement, 2)
        assert 2 == len(registry.lookup("db"))


async def fail_a_call(registry):
    with suppress(ConnectionError):
        async with registry.using("db"):
            raise ConnectionError


async def test_failed_call_keeps_refreshing_a_lookup_whose_node_hangs(monkeypatch):
    monkeypatch.setattr("raftreg.client.core.transport._SILENT_S", 600)
    monkeypatch.setattr("raftreg.client.services.discovery.WAIT_S", 600)
    with DevNode() as node:
        register(node, 1)
        rows = call(node, "GET", "health/service/db")

    async def hangs_in_blocking_queries(seen):
        if "index=" in seen.line:
            return await silent(seen)
        # The index grows with each read.
        return await answering(200, json.dumps(rows), X_Consul_Index=str(len(found.seen)))(seen)

    async with nodes(hangs_in_blocking_queries) as found, AsyncClient(found.urls) as registry:
        await registry.lookup("db")
        await until(lambda: len(found.seen) == 2)
        restarting = rows.pop()
        await fail_a_call(registry)
        async with asyncio.timeout(30):
            async for instances in registry.watch("db"):
                if not instances:
                    break
            rows.append(restarting)
            async for instances in registry.watch("db"):
                if instances:
                    break
        assert 1 == (await registry.pick("db")).port


async def test_failed_calls_refresh_a_lookup_once_if_nothing_changes(monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery.WAIT_S", 600)
    monkeypatch.setattr("raftreg.client.core.transport.WAIT_S", 300)
    monkeypatch.setattr("raftreg.client.core.transport._SILENT_S", 600)
    with DevNode() as node:
        register(node, 1)
        async with AsyncClient(node.address) as registry:
            for _ in range(5):
                await fail_a_call(registry)
                await asyncio.sleep(0.3)
            assert 3 == registry.stats.requests  # the first read, the blocking query and one refresh


async def test_failed_calls_need_no_new_connection_to_a_node_that_works(monkeypatch):
    monkeypatch.setattr("raftreg.client.services.discovery.WAIT_S", 0)
    with DevNode() as node:
        register(node, 1)
        async with AsyncClient(node.address) as registry:
            await registry.lookup("db")
            await asyncio.sleep(0.2)
            await registry.kv.put("key", "opens a second connection")

            async def cannot_resolve(*arguments, **options):
                raise OSError("Temporary failure in name resolution")

            monkeypatch.setattr("aiohttp.TCPConnector._resolve_host", cannot_resolve)
            for _ in range(3):
                await fail_a_call(registry)
                await asyncio.sleep(0.6)
            assert await registry.kv.put("key", "still has that connection")


def test_invalid_setting_shows_in_health(node):
    with Client(node.address) as registry:
        registry.kv.put("unhealthy/size", "many")
        settings = registry.config("unhealthy/", Pool)
        assert "unhealthy/size is not in use" in registry.health().watches[0].error
        registry.kv.put("unhealthy/size", "2")
        eventually(lambda: registry.health().ok)
        assert 2 == settings.value.size


def test_close_ends_all_iterators(node):
    with Client(node.address) as registry:
        index = registry.kv.put("closing/a", "1")
        iterators = [
            registry.kv.watch("closing/"),
            registry.events(since=index - 1),
            registry.watch("closing"),
        ]
        consumers = [Consumer(iterator) for iterator in iterators]
        eventually(lambda: all(consumer.values for consumer in consumers))
    eventually(lambda: not any(consumer.is_alive() for consumer in consumers))
    assert [None] * 3 == [consumer.error for consumer in consumers]


async def test_cancelling_a_consumer_ends_its_watch(node):
    async with AsyncClient(node.address) as registry:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await anext(registry.kv.watch("nothing/"))
        assert () == registry.health().watches


def test_program_without_log_handlers_shows_the_end_of_an_outage(monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("raftreg.client"), "propagate", False)
    state = WatchSupervisor(SystemClock()).new_state("watch")
    state.fail("It broke")
    state.confirm()
    assert "The watch is not up to date. It broke.\nThe watch has recovered.\n" == capsys.readouterr().err


def test_outage_of_the_event_stream_names_its_route(monkeypatch):
    monkeypatch.setattr("raftreg.client.events.OUTAGE_S", 0.1)
    with DevNode() as node:
        registry = Client(node.address)
        events = Consumer(registry.events(since=registry.kv.put("a", "1") - 1))
        eventually(lambda: events.values)
    with registry:
        eventually(lambda: "refused the connection" in str(registry.health().watches[0].error))
        assert "GET /v1/raftreg/events" in registry.health().watches[0].error


async def test_closed_settings_do_not_pile_up(node):
    async with AsyncClient(node.address) as registry:
        settings = await registry.config("closed/", Pool)
        await settings.close()
        reference = weakref.ref(settings)
        settings = await registry.config("closed/", Pool)
        gc.collect()
        assert reference() is None


def test_a_rate_limit_is_not_blamed_on_the_network():
    with DevNode(**{"client-rate": "1"}) as limited, Client(limited.address, timeout=0.5) as registry:
        registry.kv.get("first")
        with pytest.raises(Unavailable) as raised:
            registry.kv.get("second")
    assert describe_failure(raised.value).endswith("raise the setting client-rate.")


async def test_watch_does_not_keep_the_context_of_its_first_caller():
    """A tracer would add each later query to the trace of that request."""
    request = ContextVar("request", default=None)
    request.set("first")
    seen = []

    async def run():
        seen.append(request.get())

    watches = WatchSupervisor(SystemClock())
    watches.start(watches.new_state("lookup of web"), run)
    await until(lambda: seen)
    assert [None] == seen


async def test_watch_starts_with_a_task_factory_that_takes_no_context():
    """aiotask-context installs such a factory."""
    loop = asyncio.get_running_loop()
    has_run = asyncio.Event()

    async def run():
        has_run.set()

    watches = WatchSupervisor(SystemClock())
    loop.set_task_factory(lambda loop, coroutine: asyncio.Task(coroutine, loop=loop))
    try:
        watches.start(watches.new_state("lookup of web"), run)
    finally:
        loop.set_task_factory(None)
    assert await asyncio.wait_for(has_run.wait(), 10)
