"""The application's own code does not stop a watch without a warning."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from raftreg.client import AsyncClient, Client
from tests.asynchronous import until
from tests.client.following import Pool, eventually, logged

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


@pytest.fixture
def release():
    """An event that application code waits for. It is set at the latest when the test ends."""
    event = threading.Event()
    yield event
    event.set()


async def test_client_needs_no_thread_of_the_default_executor(node, tmp_path, release):
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    job = loop.run_in_executor(None, release.wait)
    try:
        # The host name, the disk cache and the model each need a thread.
        async with asyncio.timeout(20), AsyncClient(f"localhost:{node.port}", cache_dir=tmp_path) as registry:
            settings = await registry.config("busy/", Pool)
            await registry.kv.put("busy/size", "1")
            await until(lambda: settings.value.size == 1)
    finally:
        release.set()
        await job


async def test_validator_that_exits_only_rejects_the_value(node, caplog):
    @dataclass
    class Strict(Pool):
        def __post_init__(self):
            if self.size > 10:
                sys.exit("too large")

    async with AsyncClient(node.address) as registry:
        settings = await registry.config("exiting/", Strict)
        await registry.kv.put("exiting/size", "11")
        await until(lambda: logged(caplog, "WARNING", "too large"))
        await registry.kv.put("exiting/size", "2")
        await until(lambda: settings.value.size == 2)


def test_validator_that_hangs_is_reported(node, monkeypatch, caplog, release):
    monkeypatch.setattr("raftreg.client.core.cached_watch._STUCK_S", 0.3)

    @dataclass
    class Hanging(Pool):
        def __post_init__(self):
            if self.size == 1:
                release.wait()

    with Client(node.address) as registry:
        settings = registry.config("hanging/", Hanging)
        registry.kv.put("hanging/size", "1")
        eventually(lambda: "validation" in str(registry.health().watches[0].error))
        eventually(lambda: logged(caplog, "WARNING", "validation"))
        assert not registry.health().ok
        release.set()
        eventually(lambda: registry.health().ok and settings.value.size == 1)


def test_disk_cache_that_hangs_is_reported(node, monkeypatch, caplog, tmp_path, release):
    monkeypatch.setattr("raftreg.client.core.cached_watch._STUCK_S", 0.3)
    monkeypatch.setattr("raftreg.client.core.disk_cache.DiskCache._store", lambda *_: release.wait())
    with Client(node.address, cache_dir=tmp_path) as registry:
        registry.lookup("slow-disk")
        eventually(lambda: logged(caplog, "WARNING", "`cache_dir`"))
        assert registry.health().ok
        release.set()


async def test_watch_does_not_wait_for_the_disk_cache(node, monkeypatch, tmp_path):
    """On a busy event loop, a write waits for those of all other watches."""
    turn = asyncio.Event()
    monkeypatch.setattr("raftreg.client.core.disk_cache.DiskCache._wait_for_turn", lambda _: turn.wait())
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        settings = await registry.config("queued/", Pool)
        await registry.kv.put("queued/size", "1")
        await until(lambda: settings.value.size == 1)
        assert [] == list(tmp_path.iterdir())
        turn.set()
        await until(lambda: any(b"MQ==" in file.read_bytes() for file in tmp_path.glob("config-*.json")))


def test_callback_that_hangs_is_reported_once(node, monkeypatch, caplog, release):
    monkeypatch.setattr("raftreg.client.core.cached_watch._STUCK_S", 0.3)
    sizes = []

    def callback(pool):
        sizes.append(pool.size)
        release.wait()

    with Client(node.address) as registry:
        registry.config("stuck/", Pool).on_change(callback)
        eventually(lambda: sizes)
        registry.kv.put("stuck/size", "1")
        eventually(lambda: logged(caplog, "WARNING", "callback"))
        assert "callback" in registry.health().watches[0].error
        release.set()
        eventually(lambda: logged(caplog, "INFO", "callback"))
        assert registry.health().ok
        eventually(lambda: sizes == [0, 1])
    assert 1 == len(logged(caplog, "WARNING", "callback"))
