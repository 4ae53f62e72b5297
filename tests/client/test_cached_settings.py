"""With `cache_dir`, a restarted program gets the settings that it would have if it had kept running."""

import asyncio
import os
import time
from dataclasses import dataclass, make_dataclass
from functools import partial

import pytest

from raftreg.client import AsyncClient, Client, Delete, Put, Unavailable
from raftreg.client.core.disk_cache import DiskCache
from raftreg.clock import SystemClock
from tests.client.following import Pool, logged
from tests.client.listening import Gateway


@dataclass
class Required:
    size: int
    limit: int = 0
    name: str = ""


# The same class in a later release of the program
NextRelease = make_dataclass("Required", [("size", int), ("user", str), ("limit", int, 0)])
NextRelease.__module__ = Required.__module__


def run_briefly(address, folder, prefix, model, **options):
    """Return the settings of a program that ends as soon as it has them."""

    async def run():
        async with AsyncClient(address, cache_dir=folder, **options) as registry:
            return (await registry.config(prefix, model)).value

    return asyncio.run(run())


@pytest.fixture
def kv(node):
    with Client(node.address) as registry:
        yield registry.kv


@pytest.mark.parametrize("fault", ["invalid", "deleted"])
def test_a_restarted_program_keeps_the_last_valid_values(node, kv, tmp_path, fault):
    prefix = f"last-valid-{fault}/"
    kv.txn([Put(f"{prefix}size", "5"), Put(f"{prefix}limit", "7")])
    run_briefly(node.address, tmp_path, prefix, Required)
    size = Put(f"{prefix}size", "5o") if fault == "invalid" else Delete(f"{prefix}size")
    kv.txn([size, Put(f"{prefix}limit", "7o"), Put(f"{prefix}name", "new")])
    with Client(node.address, cache_dir=tmp_path) as registry:
        assert Required(size=5, limit=7, name="new") == registry.config(prefix, Required).value
        assert not registry.health().ok


def test_last_valid_values_survive_a_new_required_field(node, kv, tmp_path):
    kv.txn([Put("new-field/size", "5"), Put("new-field/limit", "7")])
    run_briefly(node.address, tmp_path, "new-field/", Required)
    kv.txn([Put("new-field/user", "shop"), Put("new-field/limit", "7o")])
    assert NextRelease(5, "shop", 7) == run_briefly(node.address, tmp_path, "new-field/", NextRelease)


def test_a_slow_node_is_preferred_to_the_cache(node, kv, tmp_path):
    with Gateway(node) as gateway:
        kv.put("slow-node/size", "1")
        run_briefly(gateway.address, tmp_path, "slow-node/", Pool)
        kv.put("slow-node/size", "2")
        gateway.delay_s = 1
        assert Pool(2) == run_briefly(gateway.address, tmp_path, "slow-node/", Pool)
        gateway.delay_s = 3
        assert Pool(2) == run_briefly(gateway.address, tmp_path, "slow-node/", Pool, timeout=1)


def test_a_program_waits_for_a_node_if_the_cache_lacks_a_required_key(node, kv, tmp_path):
    with Gateway(node) as gateway:
        kv.put("lacking/size", "5")
        run_briefly(gateway.address, tmp_path, "lacking/", Required)
        kv.put("lacking/user", "shop")
        with pytest.raises(Unavailable):
            run_briefly("127.0.0.1:1", tmp_path, "lacking/", NextRelease, timeout=1)
        gateway.leaderless_until = time.monotonic() + 1.5
        assert NextRelease(5, "shop") == run_briefly(
            gateway.address, tmp_path, "lacking/", NextRelease, timeout=20
        )


def test_a_short_program_warns_that_it_uses_the_cache(node, kv, tmp_path, caplog):
    kv.put("old-cache/size", "5")
    run_briefly(node.address, tmp_path, "old-cache/", Pool)
    for file in tmp_path.iterdir():
        os.utime(file, (0, 0))
    assert Pool(5) == run_briefly("127.0.0.1:1", tmp_path, "old-cache/", Pool)
    (warning,) = logged(caplog, "WARNING")
    assert "is not up to date" in warning
    assert "127.0.0.1:1" in warning


def test_cache_dir_may_begin_with_a_tilde(node, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    run_briefly(node.address, "~/cache", "tilde/", Pool)
    assert ["cache"] == [file.name for file in tmp_path.iterdir()]


def test_a_short_program_warns_that_its_lookup_is_from_the_cache(node, tmp_path, caplog):
    node.register("looked-up-once", 1)
    for address in (node.address, "127.0.0.1:1"):
        with Client(address, cache_dir=tmp_path) as registry:
            assert 1 == len(registry.lookup("looked-up-once"))
    assert logged(caplog, "WARNING", "The lookup of looked-up-once is not up to date")


def test_a_partial_function_can_be_a_model(node, tmp_path):
    assert Pool(3) == run_briefly(node.address, tmp_path, "partial/", partial(Pool, size=3))


async def test_a_running_program_restores_an_entry_that_another_has_overwritten(tmp_path):
    running, short_job = (DiskCache(tmp_path, SystemClock()) for _ in range(2))
    await running.store("entry", b"2")
    await short_job.store("entry", b"1")
    await running.store("entry", b"2")
    body, _age_s = await short_job.load("entry")
    assert b"2" == body


def test_an_empty_name_means_the_working_directory(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_briefly(node.address, "", "here/", Pool)
    assert list(tmp_path.glob("config-here*.json"))
