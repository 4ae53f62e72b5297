"""A file in `cache_dir` that is valid JSON, but not a valid response, is reported and ignored. So is a failed write."""

import asyncio
import json
import socket

import pytest

from raftreg.client import AsyncClient, Unavailable
from raftreg.client.core.disk_cache import DiskCache
from raftreg.client.process.threads import ThreadGroup
from raftreg.clock import SystemClock
from tests.asynchronous import until
from tests.client.following import Pool, logged
from tests.client.scripts import run_script

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_waits")]


async def only_file(directory, pattern):
    await until(lambda: list(directory.glob(pattern)))
    (file,) = directory.glob(pattern)
    return file


async def test_settings_ignore_an_edited_cache_file(node, tmp_path, caplog):
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        await registry.kv.put("edited/size", "7")
        await registry.config("edited/", Pool)
        file = await only_file(tmp_path, "config-*.json")
        await registry.kv.delete("edited/size")
    row = {"Key": "edited/size", "Value": "Nw==", "Flags": 0, "CreateIndex": 1, "ModifyIndex": 1}
    edits = [
        [{"Key": "edited/size", "Value": "Nw=="}],
        [row | {"Value": "70"}],
        [row | {"Value": 70}],
        [row | {"Key": 70}],
        {},
    ]
    for number, edited in enumerate(edits):
        caplog.clear()
        directory = tmp_path / str(number)  # The previous client may still be writing to its own.
        directory.mkdir()
        (directory / file.name).write_text(json.dumps(edited))
        # An empty response makes the client consult its cache, like an outage.
        async with AsyncClient(node.address, cache_dir=directory) as registry:
            assert Pool() == (await registry.config("edited/", Pool)).value
        assert logged(caplog, "WARNING", "is damaged"), edited


async def test_lookup_ignores_an_edited_cache_file(node, tmp_path, caplog):
    async with AsyncClient(node.address, cache_dir=tmp_path) as registry:
        await registry.lookup("consul")
        file = await only_file(tmp_path, "service-*.json")
    rows = json.loads(file.read_text())
    rows[0]["Service"]["Port"] = "http"
    file.write_text(json.dumps(rows))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        async with AsyncClient(address, cache_dir=tmp_path, timeout=0.1) as registry:
            with pytest.raises(Unavailable):
                await registry.lookup("consul")
    assert logged(caplog, "WARNING", "is damaged")


def test_a_failed_write_leaves_no_file(node, tmp_path):
    program = f"""
        import logging, resource

        logging.disable()
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))  # Every write to a file fails, as on a full disk.
        with Client(cache_dir={str(tmp_path)!r}) as registry:
            registry.lookup("uncached")
            wait_for(lambda: registry._client._lookups._watched["uncached"].watch._has_written)
    """
    run_script(node, program)
    assert [] == list(tmp_path.iterdir())


async def test_a_failing_entry_is_logged_once_while_others_succeed(tmp_path, caplog):
    cache = DiskCache(tmp_path, SystemClock())
    cache._file("failing").mkdir()
    for _ in range(3):
        await cache.store("failing", b"[]")
        await cache.store("working", b"[]")
    assert 1 == caplog.text.count("cannot cache failing")


async def test_simultaneous_writes_let_the_event_loop_run_between_them(tmp_path, monkeypatch):
    """Starting a thread blocks the loop, for a long time if the application's threads are busy."""
    loop = asyncio.get_running_loop()
    start = ThreadGroup.start
    steps = []

    def start_and_record(group, function, name):
        steps.append("thread")
        loop.call_soon(steps.append, "loop")
        start(group, function, name)

    monkeypatch.setattr(ThreadGroup, "start", start_and_record)
    cache = DiskCache(tmp_path, SystemClock())
    await asyncio.gather(*(cache.store(f"service {number}", b"[]") for number in range(5)))
    assert ["thread", "loop"] * 5 == steps


async def test_relative_cache_dir_stays_in_place_after_a_change_of_directory(tmp_path, monkeypatch):
    (tmp_path / "job").mkdir()
    monkeypatch.chdir(tmp_path)
    cache = DiskCache("cache", SystemClock())
    monkeypatch.chdir(tmp_path / "job")
    await cache.store("config", b"[]")
    assert [tmp_path / "cache"] == [file.parent for file in tmp_path.rglob("*.json")]


async def test_relative_cache_dir_in_a_deleted_directory_only_warns(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    await DiskCache("cache", SystemClock()).store("config", b"[]")
    assert "cannot cache config in cache" in caplog.text
