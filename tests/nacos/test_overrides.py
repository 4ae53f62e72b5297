"""Draining, weights and metadata that an operator sets, and one process in several protocols."""

import asyncio

import pytest

from tests.asynchronous import until
from tests.eureka.harness import instance
from tests.nacos.client import MANAGEMENT, nacos_node

pytestmark = pytest.mark.real_time

ID, EUREKA = "web/10.9.0.11:1", "/eureka/apps/WEB/10.9.0.11:1"
WEB = {"serviceName": "web", "ip": "10.9.0.11", "port": 1}
RECORD = {"ID": ID, "Name": "web", "Address": "10.9.0.11", "Port": 1}


async def update(node, **fields):
    reply = await node.form("PUT", "v1/ns/instance", **WEB | fields)
    assert "ok" == reply.text


async def serving(node):
    """Return how many instances get traffic from the clients of Nacos, Consul and Eureka."""
    hosts = (await node.form("GET", "v1/ns/instance/list", **WEB, healthyOnly="true")).json()["hosts"]
    eureka = (await node.http("GET", "/eureka/vips/web")).text.count("<status>UP<")
    passing = await node.api("GET", "health/service/web?passing")
    return sum(host["weight"] > 0 for host in hosts), len(passing), eureka


async def reconnect(node, client, **fields):
    """Close the connection, and register again once the node has noticed."""

    async def is_released():
        return "passing" != (await node.checks("web")).get("Nacos connection")

    await client.close()
    await until(is_released)
    client = await node.connect()
    assert ([], (0, 0, 0)) == (await client.hosts("web"), await serving(node))
    await client.register("web", 1, **fields)
    return client


def register_in_eureka(node, app="web"):
    body = instance(app, "10.9.0.11:1", "10.9.0.11", port={"$": 1, "@enabled": "true"})
    return node.http("POST", f"/eureka/apps/{app.upper()}", body)


@pytest.mark.parametrize(
    ("drain", "undo"),
    [
        ({"enabled": "false"}, {"enabled": "true"}),
        ({"weight": 0}, {"weight": 1}),
        ({"enabled": "false", "healthy": "false"}, {"enabled": "true", "healthy": "true"}),
        (None, {"enabled": "true"}),
    ],
)
async def test_drained_instance_is_out_for_all_protocols_and_stays_out_after_a_reconnection(drain, undo):
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        assert (1, 1, 1) == await serving(node)
        await (
            update(node, **drain) if drain else node.api("PUT", f"agent/service/maintenance/{ID}?enable=true")
        )
        assert (0, 0, 0) == await serving(node)
        await reconnect(node, client)
        await update(node, metadata="a=b")
        assert (0, 0, 0) == await serving(node)
        await update(node, **undo)
        assert (1, 1, 1) == await serving(node)


@pytest.mark.slow
async def test_changes_end_with_a_deregistration_or_when_the_client_stays_away(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.overrides._OVERRIDE_TTL_S", 0.2)

    async def is_gone():
        return not await node.api("GET", "health/service/web")

    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        await update(node, enabled="false")
        await client.register("web", 1, action="deregisterInstance")
        await client.register("web", 1)
        assert (1, 1, 1) == await serving(node)
        await update(node, enabled="false")
        await client.close()
        await until(is_gone)


async def test_instance_that_starts_disabled_stays_enabled_until_its_client_disables_it_anew():
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1, enabled=False)
        await update(node, enabled="true")
        client = await reconnect(node, client, enabled=False)
        assert (1, 1, 1) == await serving(node)
        await client.register("web", 1)
        await client.register("web", 1, enabled=False)
        assert (0, 0, 0) == await serving(node)


@pytest.mark.parametrize("api", ["nacos", "consul"])
async def test_weight_from_either_api_reaches_all_clients_and_outlasts_a_reconnection(api):
    async def weights(client):
        [host], [row] = await client.hosts("web"), await node.api("GET", "health/service/web?passing")
        return host["weight"], row["Service"]["Weights"]["Passing"]

    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1, weight=100)
        if api == "nacos":
            await update(node, weight=7.25)
        else:
            await node.api(
                "PUT", "agent/service/register", RECORD | {"Weights": {"Passing": 7, "Warning": 1}}
            )
        expected = 7.25 if api == "nacos" else 7, 7
        assert expected == await weights(client)
        for _ in range(2):
            client = await reconnect(node, client, weight=100)
            assert expected == await weights(client)


async def test_client_with_the_weight_0_gets_no_traffic_and_consul_cannot_pretend_to_change_that():
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1, weight=0)
        assert (0, 0, 0) == await serving(node)
        assert [(0, True)] == [(host["weight"], host["healthy"]) for host in await client.hosts("web")]
        body = RECORD | {"Weights": {"Passing": 7, "Warning": 1}}
        assert 409 == (await node.http("PUT", "/v1/agent/service/register", body)).status
        assert 409 == (await node.http("PUT", f"/v1/agent/service/maintenance/{ID}?enable=false")).status
        assert "set a weight above 0" in (await node.http("GET", "/v1/raftreg/explain/web")).text
        await client.register("web", 1, weight=2)
        assert (1, 1, 1) == await serving(node)


async def test_metadata_of_an_operator_covers_that_of_the_client():
    async def metadata():
        return (await node.form("GET", "v1/ns/instance", **WEB)).json()["metadata"]

    async with nacos_node() as node:
        await node.form("POST", "v1/ns/instance", **WEB, metadata="a=1,b=1")
        await update(node, metadata="b=operator,c=operator")
        await node.form("POST", "v1/ns/instance", **WEB, metadata="a=2,b=2")
        assert {"a": "2", "b": "operator", "c": "operator"} == await metadata()
        await update(node, metadata="{}")
        assert {"a": "2", "b": "2"} == await metadata()


async def test_update_applies_to_instances_of_other_protocols_with_the_least_token():
    async with nacos_node(acl="deny") as node:
        secret, _ = await node.token('service "web" { policy = "write" }')
        await node.api("PUT", "agent/service/register", RECORD | {"ID": "own"})
        for fields, passing in (
            ({"weight": 0}, 0),
            ({"enabled": "false"}, 0),
            ({"weight": 5, "enabled": "true"}, 1),
        ):
            await update(node, **fields, accessToken=secret)
            assert passing == len(rows := await node.api("GET", "health/service/web?passing"))
        assert 5 == rows[0]["Service"]["Weights"]["Passing"]
        for fields in ({"port": 2}, {"metadata": "a=b"}, {"healthy": "false"}):
            reply = await node.form("PUT", "v1/ns/instance", **WEB | fields, accessToken=MANAGEMENT)
            assert 400 == reply.status


@pytest.mark.parametrize("order", ["eureka first", "nacos first", "together"])
async def test_process_with_the_same_id_in_eureka_and_nacos_keeps_both_registrations(order, monkeypatch):
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 0.05)

    async def has_both():
        if (await node.http("PUT", EUREKA)).status == 404:
            await register_in_eureka(node)
        return 2 == len(await node.api("GET", "health/service/web?passing"))

    async with nacos_node() as node:
        client = await node.connect()
        steps = [register_in_eureka(node), client.register("web", 1)]
        if order == "together":
            await asyncio.gather(*steps)
            await until(has_both)
        else:
            for step in steps if order == "eureka first" else reversed(steps):
                await step
        await register_in_eureka(node)
        await client.register("web", 1)
        assert (200, (1, 2, 2)) == ((await node.http("PUT", EUREKA)).status, await serving(node))
        assert 3 == len(await node.api("GET", "health/checks/web"))
        await update(node, enabled="false")
        assert (0, 0, 0) == await serving(node)
        await update(node, enabled="true")
        for status, counts in (("OUT_OF_SERVICE", (0, 0, 0)), ("UP", (1, 2, 2))):
            await node.http("PUT", f"{EUREKA}/status?value={status}")
            assert counts == await serving(node)
        await node.http("DELETE", EUREKA)
        await client.register("web", 1)
        assert (1, 1, 1) == await serving(node)
        await register_in_eureka(node)
        await client.register("web", 1, action="deregisterInstance")
        assert (200, (1, 1, 1)) == ((await node.http("PUT", EUREKA)).status, await serving(node))


async def test_process_in_eureka_and_in_a_nacos_cluster_is_listed_once_and_drained_whole():
    async with nacos_node() as node:
        await register_in_eureka(node)
        await (await node.connect()).register("web", 1, clusterName="HZ")
        assert (1, 2, 2) == await serving(node)
        assert 1 == len((await node.form("GET", "prometheus")).json())
        assert "HZ" == (await node.form("GET", "v1/ns/instance", **WEB)).json()["clusterName"]
        assert 400 == (await node.form("PUT", "v1/ns/instance", **WEB, clusterName="SH", weight=0)).status
        await update(node, enabled="false")
        assert (0, 0, 0) == await serving(node)


async def test_repeated_override_drains_a_nacos_registration_that_came_later():
    async with nacos_node() as node:
        await register_in_eureka(node)
        await node.http("PUT", f"{EUREKA}/status?value=OUT_OF_SERVICE")
        await (await node.connect()).register("web", 1)
        await node.http("PUT", f"{EUREKA}/status?value=OUT_OF_SERVICE")
        assert (0, 0, 0) == await serving(node)


@pytest.mark.parametrize("status", ["OUT_OF_SERVICE", "DOWN"])
async def test_weight_and_override_of_a_eureka_instance_are_independent(status):
    async with nacos_node() as node:
        await register_in_eureka(node)
        await update(node, weight=0)
        assert "<status>OUT_OF_SERVICE<" in (await node.http("GET", EUREKA)).text
        await node.http("PUT", f"{EUREKA}/status?value={status}")
        await update(node, weight=5)
        assert f"<status>{status}<" in (await node.http("GET", EUREKA)).text
        await node.http("DELETE", f"{EUREKA}/status")
        await register_in_eureka(node)
        [row] = await node.api("GET", "health/service/web?passing")
        assert 5 == row["Service"]["Weights"]["Passing"]


async def test_mixed_case_name_is_found_from_every_protocol():
    async with nacos_node() as node:
        client = await node.connect()
        await register_in_eureka(node, "orderService")
        await client.register("orderService", 2)
        await node.api("PUT", "agent/service/register", {"Name": "OrderService", "Port": 3})
        assert [1, 2, 3] == sorted(await client.ports("orderService"))
        assert 3 == len(await node.api("GET", "health/service/orderService"))
        for path in ("apps/orderService", "vips/orderService"):
            assert 3 == (await node.http("GET", f"/eureka/{path}")).text.count("<instance>")
