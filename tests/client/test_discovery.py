"""Lookups are served from a cache, report their age, and survive a registry outage."""

import asyncio
import contextlib
import json
import time

import pytest

from raftreg.client import AsyncClient, Client, NoInstance, Refused, Unavailable
from raftreg.client.failover import RegistryRequest
from tests.client.nodes import answering, nodes, silent
from tests.dev_node import DevNode
from tests.e2e.cluster import wait_until


def test_lookup_is_kept_current_by_a_watch(node):
    node.register("found", 1, Tags=["v2"], Meta={"zone": "a"})
    node.register("found", 2, "critical")
    with Client(node.address) as registry:
        found = registry.lookup("found")
        assert (["found-1"], 2) == ([one.id for one in found], len(found.all))
        assert ("127.0.0.1:1", ("v2",), {"zone": "a"}) == (str(found[0]), found[0].tags, found[0].meta)
        assert "found-2 127.0.0.1:2 the port is critical" in str(found)
        node.register("found", 3)
        wait_until("the registration", lambda: len(registry.lookup("found")) == 2, 10)
        assert ["found-1"] == [one.id for one in registry.lookup("found", tag="v2").all]
        sent = registry.stats.requests
        for _ in range(100):
            registry.pick("found")
        assert registry.stats.requests <= sent + 1


def test_no_instance_error_gives_the_reason(node):
    node.register("sick", 1, "critical")
    node.register("sick", 2, "warning")
    with Client(node.address) as registry:
        with pytest.raises(
            NoInstance, match='none of 2 instances of "sick" is healthy; sick-1: the port is crit'
        ):
            registry.pick("sick")
        with pytest.raises(NoInstance, match='the registry has no service "nothing here"'):
            registry.pick("nothing here")


def test_cached_result_survives_an_outage(tmp_path):
    with DevNode() as node:
        address = node.address
        registry = Client(address, timeout=0.5, cache_dir=tmp_path)
        assert 1 == len(registry.lookup("consul"))
        wait_until("the cache file", lambda: bool(list(tmp_path.glob("service-consul-*.json"))), 10)
    with registry:
        time.sleep(0.05)
        assert registry.lookup("consul").age > 0.04
        with pytest.raises(Unavailable):
            registry.lookup("consul", max_age=0.01)
        assert "consul" == registry.pick("consul").name
    with Client(address, cache_dir=tmp_path) as later:
        assert 1 == len(later.lookup("consul"))
        assert later.lookup("consul").age > 0.5
    (kept,) = tmp_path.glob("service-consul-*.json")
    kept.write_bytes(kept.read_bytes()[:-7])
    with Client(address, timeout=0.6, cache_dir=tmp_path) as damaged, pytest.raises(Unavailable):
        damaged.lookup("consul")
    with Client(address, timeout=0.2) as without, pytest.raises(Unavailable, match="lookup of consul"):
        without.lookup("consul")


def test_max_age_0_always_queries_a_node(node):
    node.register("fresh", 1)
    with Client(node.address) as registry:
        registry.lookup("fresh")
        sent = registry.stats.requests
        assert registry.lookup("fresh", max_age=0).age < 0.1
        assert sent + 1 == registry.stats.requests


def _health(ids, index):
    rows = [{"Node": {"Address": "10.0.0.1"}, "Service": {"Service": "a", "ID": one}} for one in ids]
    return answering(200, json.dumps(rows), X_Consul_Index=str(index))


def test_proxy_error_page_does_not_replace_the_cached_result():

    async def run():
        current = answering(200, "<html>Log in</html>")

        async def answer(seen):
            return await current(seen)

        async with nodes(answer) as found, AsyncClient(found.urls, timeout=2) as registry:
            with pytest.raises(Refused, match="not a valid registry response: b'<html>"):
                await registry.lookup("a")
            current = _health(["a-1"], 5)
            while True:
                with contextlib.suppress(Refused):
                    return len((await registry.lookup("a")).all)
                await asyncio.sleep(0.05)

    assert 1 == asyncio.run(asyncio.wait_for(run(), 10))


def test_silent_watch_fails_over_to_another_node(monkeypatch):
    monkeypatch.setattr("raftreg.client.core.transport._SILENT_S", 0.2)

    async def run():
        async with nodes(silent, _health([], 8)) as found:
            requests = found.requests()
            reply = await asyncio.wait_for(
                requests.watch(RegistryRequest("GET", "/v1/health/service/a"), 7), 5
            )
            await requests.close()
            return reply.node == found.urls[1]

    assert asyncio.run(run())
