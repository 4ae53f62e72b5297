"""Heartbeats wait for each other only if neither a status nor their client depends on it."""

import asyncio
from contextlib import ExitStack

import pytest

from raftreg.agent import heartbeats
from raftreg.registry.leader_rpc import LeaderRpc
from tests.asynchronous import until
from tests.eureka.harness import instance
from tests.http.test_bursts import connect
from tests.http.test_listener import put
from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time

PASS = "/v1/agent/check/pass/service:web"
PAY = "serviceName=pay&ip=10.0.0.1&port=80"


@pytest.fixture
def delays(monkeypatch):
    """The delays that were requested for heartbeats."""
    found, tell = [], LeaderRpc.tell

    async def record(self, kind, payload, delay_s=0.0):
        if "ttl" == (payload[1] if kind == "if" else kind):
            found.append(delay_s)
        return await tell(self, kind, payload, delay_s)

    monkeypatch.setattr(LeaderRpc, "tell", record)
    return found


async def register(node, ttl="60s"):
    await node.api(
        "PUT", "agent/service/register", {"Name": "web", "Check": {"TTL": ttl, "Status": "passing"}}
    )


async def beat(node, paths, idle_s):
    """Send heartbeats on one connection, after it has been idle for `idle_s`."""
    with ExitStack() as stack:
        ((reader, writer),) = await connect(stack, node.server.http_port, 1)
        await asyncio.sleep(idle_s)
        for path in paths:
            writer.write(put(path, b""))
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "path",
    [PASS, "/eureka/apps/SHOP/a", "/nacos/v1/ns/instance/beat?serviceName=pay&ip=10.0.0.1&port=80"],
    ids=["Consul", "Eureka", "Nacos"],
)
async def test_a_periodic_heartbeat_waits_for_others(delays, path):
    async with nacos_node() as node:
        await register(node)
        reply = await node.http("POST", "/eureka/apps/SHOP", instance(), Content_Type="application/json")
        assert 204 == reply.status
        await node.form("POST", "v1/ns/instance", serviceName="pay", ip="10.0.0.1", port="80")
        await beat(node, [path], 0.2)
    assert [heartbeats.DELAY_S_MAX] == delays


async def test_consecutive_heartbeats_on_one_connection_do_not_wait(delays):
    async with nacos_node() as node:
        await register(node)
        await beat(node, [PASS] * 30, 0.2)
    assert (heartbeats.DELAY_S_MAX, 0.0) == (delays[0], min(delays))


async def test_heartbeats_with_a_short_ttl_do_not_wait(delays):
    async with nacos_node() as node:
        await register(node, "900ms")
        await beat(node, [PASS], 0.1)
    assert not any(delays)


async def test_a_change_of_status_neither_waits_nor_is_undone_by_a_delayed_heartbeat(delays, monkeypatch):
    monkeypatch.setattr(heartbeats, "DELAY_S_MAX", 600.0)
    monkeypatch.setattr("raftreg.api.endpoints.agent.checks.heartbeat_interval_s", lambda connection: 3600.0)
    async with nacos_node() as node:
        await register(node, "24h")
        delayed = asyncio.create_task(node.http("PUT", PASS))
        await until(lambda: delays)
        assert 200 == (await node.http("PUT", "/v1/agent/check/fail/service:web")).status
        assert 200 == (await delayed).status
        assert ["critical"] == [check["Status"] for check in await node.api("GET", "health/checks/web")]


@pytest.mark.parametrize(
    ("path", "removal"),
    [
        (PASS, ("PUT", "/v1/agent/service/deregister/web")),
        ("/eureka/apps/SHOP/a", ("DELETE", "/eureka/apps/SHOP/a")),
        (f"/nacos/v1/ns/instance/beat?{PAY}", ("DELETE", f"/nacos/v1/ns/instance?{PAY}")),
    ],
    ids=["Consul", "Eureka", "Nacos"],
)
async def test_a_delayed_heartbeat_fails_if_its_instance_was_removed(monkeypatch, path, removal):
    tell, is_waiting, is_removed = LeaderRpc.tell, asyncio.Event(), asyncio.Event()

    async def hold(self, kind, payload, delay_s=0.0):
        if delay_s:
            is_waiting.set()
            await is_removed.wait()
        return await tell(self, kind, payload, delay_s)

    monkeypatch.setattr(LeaderRpc, "tell", hold)
    async with nacos_node() as node:
        await register(node)
        await node.http("POST", "/eureka/apps/SHOP", instance(), Content_Type="application/json")
        await node.http("POST", f"/nacos/v1/ns/instance?{PAY}")
        with ExitStack() as stack:
            ((reader, writer),) = await connect(stack, node.server.http_port, 1)
            await asyncio.sleep(0.2)
            writer.write(put(path, b""))
            await until(is_waiting.is_set)
            assert 200 == (await node.http(*removal)).status
            is_removed.set()
            assert (await reader.readline()).startswith((b"HTTP/1.1 404", b"HTTP/1.1 500"))
