"""Watches leave a node that hangs, but only for one that responds."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest

from raftreg.client.failover import RegistryRequest
from tests.asynchronous import until
from tests.client.nodes import answering, nodes, silent

MONITOR = "raftreg.client.core.node_monitor"
QUERY = RegistryRequest("GET", "/v1/kv/a")


@pytest.fixture(autouse=True)
def _short_timers(monkeypatch):
    monkeypatch.setattr(f"{MONITOR}._QUIET_S", 0.05)
    monkeypatch.setattr(f"{MONITOR}._LATE_S", 0.1)
    monkeypatch.setattr(f"{MONITOR}._PING_TIMEOUT_S", 0.1)
    monkeypatch.setattr("raftreg.client.core.transport._SILENT_S", 600)


@asynccontextmanager
async def connected(*answers):
    async with nodes(*answers) as cluster:
        requests = cluster.requests()
        try:
            yield cluster, requests
        finally:
            await requests.close()
            await asyncio.sleep(0.05)  # The nodes must accept the connection of a last ping to close it.


def pings(cluster, node):
    return sum(number == node and "/livez" in seen.line for number, seen in cluster.seen)


async def test_all_watches_leave_a_hung_node():
    async with connected(silent, answering(200)) as (cluster, requests), asyncio.timeout(30):
        assert [None, None] == await asyncio.gather(
            requests.watch_once(QUERY, 1), requests.watch_once(QUERY, 1)
        )
        assert cluster.urls[1] == requests.nodes.in_order()[0].url


async def test_a_stream_leaves_a_hung_node():
    async def hangs_after_the_headers(seen):
        if "/livez" in seen.line:
            await silent(seen)
        return b"HTTP/1.1 200 OK\r\nServer: raftreg\r\nTransfer-Encoding: chunked\r\n\r\n"

    async with (
        connected(hangs_after_the_headers, answering(200)) as (_, requests),
        asyncio.timeout(30),
        requests.streamed(requests.nodes.in_order()[0], QUERY, 600) as response,
    ):
        with pytest.raises(aiohttp.ClientError):
            await response.content.readline()


@pytest.mark.parametrize("cause", ["all nodes are silent", "the program is overloaded"])
async def test_a_watch_stays_if_its_node_may_not_be_to_blame(monkeypatch, cause):
    other = silent
    if cause == "the program is overloaded":
        other = answering(200)
        monkeypatch.setattr(f"{MONITOR}._OVERLOAD_S", -1)  # Every timer counts as late.
    async with connected(silent, other) as (cluster, requests):
        watch = asyncio.create_task(requests.watch_once(QUERY, 1))
        await until(lambda: pings(cluster, 0) >= 3)
        assert not watch.done()
        watch.cancel()


async def test_any_response_replaces_a_ping(monkeypatch):
    monkeypatch.setattr(f"{MONITOR}._QUIET_S", 600)
    async with connected(answering(200), silent) as (cluster, requests):
        await requests.send(QUERY, 30, hedge_s=30)
        for _ in range(5):
            await requests.watch_once(QUERY, 1)
        assert 0 == pings(cluster, 0)
