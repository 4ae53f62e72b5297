"""The limit on client connections over all listeners."""

import asyncio
import json
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from raftreg.datacenters.forwarder import Forwarder
from raftreg.errors import Overloaded
from raftreg.runtime import connection_budget
from raftreg.runtime.connection_budget import ConnectionBudget, shares
from tests.asynchronous import until
from tests.http.test_listener import Client, get, put
from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time

LIMIT, RESERVE = 3, 4


@pytest.fixture(autouse=True)
def _few_descriptors(monkeypatch):
    monkeypatch.setattr(connection_budget, "shares", lambda files: (LIMIT, RESERVE))


@asynccontextmanager
async def full_node(**settings):
    """Yield a node at its limit, a function that connects to a port, and the admitted connections."""
    async with nacos_node(**settings) as node, AsyncExitStack() as stack:

        async def connect(port=node.server.http_port):
            client = Client(*await asyncio.open_connection("127.0.0.1", port))
            stack.callback(client.writer.close)
            return client

        admitted = [await connect() for _ in range(LIMIT)]
        for client in admitted:
            assert 200 == (await client.ask(put("/v1/kv/a", b"1")))[0]
        yield node, connect, admitted


async def is_closed(client):
    with suppress(ConnectionError):
        return b"" == await asyncio.wait_for(client.reader.read(), 5)
    return True


@pytest.mark.parametrize(("files", "limit"), [(256, 112), (1024, 608), (65_536, 64_128)])
def test_the_limit_leaves_descriptors_for_probes_and_raft(files, limit):
    assert limit == shares(files)[0]


@pytest.mark.parametrize(
    "target", ["/v1/kv/a?index=999", "/v1/raftreg/events", "/v1/raftreg/catalog?name=dc1"]
)
@pytest.mark.parametrize("is_split", [False, True])
async def test_requests_that_would_stay_are_rejected_above_the_limit(target, is_split):
    async with full_node() as (_, connect, _):
        client, request = await connect(), get(target)
        if is_split:
            client.send(request[:6])
            await asyncio.sleep(0.02)
        status, headers, text = await client.ask(request[6:] if is_split else request)
        assert (503, "1", True) == (status, headers["retry-after"], b"open file limit" in text)
        assert await is_closed(client)


@pytest.mark.parametrize("sent", [get("/livez"), put("/v1/kv/b", b"2"), get("/v1/snapshot")])
async def test_one_short_request_is_served_although_silent_clients_fill_the_reserve(sent):
    async with full_node() as (_, connect, admitted):
        silent = [await connect() for _ in range(2 * RESERVE)]
        client = await connect()
        status, headers, _ = await client.ask(sent)
        assert (200, "close", True) == (status, headers["connection"], await is_closed(client))
        assert await is_closed(silent[0])
        assert 200 == (await admitted[0].ask(get("/v1/kv/a")))[0]


async def test_a_closed_connection_makes_room():
    async with full_node() as (_, connect, admitted):
        admitted[0].writer.close()

        async def is_admitted():
            return "connection" not in (await (await connect()).ask(get("/v1/kv/a")))[1]

        await until(is_admitted)
        metrics = (await admitted[1].ask(get("/metrics")))[2].decode().splitlines()
        assert {"raftreg_client_connections 3", "raftreg_client_connections_max 3"} <= {
            line.removesuffix(".0") for line in metrics
        }


async def test_dns_connections_count_too():
    async with full_node(dns="127.0.0.1:0") as (node, connect, _):
        silent = [await connect(node.server.dns_port) for _ in range(RESERVE + 1)]
        assert await is_closed(silent[0])


async def test_forwarded_requests_count_too():
    budget = ConnectionBudget()
    budget.borrowed = LIMIT
    with pytest.raises(Overloaded, match="open file limit"):
        await Forwarder(lambda: False, budget).send(None, None)


async def test_monitors_of_locks_and_semaphores_are_served_above_the_limit():
    async with full_node() as (_, connect, [holder, *_]):
        _, _, session = await holder.ask(put("/v1/session/create", b"{}"))
        await holder.ask(put(f"/v1/kv/a?acquire={json.loads(session)['ID']}", b""))
        for target in ("/v1/kv/a?index=1", "/v1/kv/?consistent=&index=1&recurse="):
            monitor = await connect()
            assert 200 == (await monitor.ask(get(target)))[0]
