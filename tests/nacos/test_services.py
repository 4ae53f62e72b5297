"""Registration and discovery, as Nacos clients and Consul's API see them."""

import gc
import time
import tracemalloc

import pytest

from raftreg.errors import Refused
from raftreg.nacos.discovery import NacosDiscovery
from raftreg.nacos.names import NacosName
from tests.asynchronous import until
from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time


async def test_instance_comes_back_exactly_and_is_a_consul_service():
    metadata = {"a.b": "c", "methods": "m" * 600}
    async with nacos_node() as node:
        client = await node.connect()
        for weight, rounded in ((0, 1), (0.25, 1), (2.6, 3), (99999, 65535)):
            await client.register("web", 80, weight=weight, metadata=metadata, clusterName="A")
            [host], [row] = await client.hosts("web"), await node.api("GET", "health/service/web")
            assert (weight, rounded) == (host["weight"], row["Service"]["Weights"]["Passing"])
        assert metadata == host["metadata"] == row["Service"]["Meta"]
        assert ("A", "DEFAULT_GROUP@@web", True) == (
            host["clusterName"],
            host["serviceName"],
            host["ephemeral"],
        )
        assert ("web/10.9.0.11:80/A", "10.9.0.11") == (row["Service"]["ID"], row["Service"]["Address"])
        assert [[80], []] == [await client.ports("web", cluster=cluster) for cluster in ("B,A", "B")]
        assert "Nacos" == (await node.api("GET", "raftreg/explain/web"))["Instances"][0]["Protocol"]


async def test_client_sees_only_its_namespace_group_and_spelling():
    scopes = [{"namespace": ""}, {"namespace": "dev"}, {"namespace": "public", "groupName": "G"}]
    async with nacos_node() as node:
        client = await node.connect()
        for port, scope in enumerate(scopes):
            await client.register("pay", port, scope=scope)
        await client.register("Pay", 3)
        assert [[0], [1], [2]] == [await client.ports("pay", **scope) for scope in scopes]
        assert [3] == await client.ports("Pay", namespace="public")
        names = {"Pay", "pay", "dev--DEFAULT_GROUP--pay", "public--G--pay", "consul"}
        assert names == set(await node.api("GET", "catalog/services"))
        pages = [await client.ok("ServiceListRequest", pageNo=page, pageSize=1) for page in range(4)]
        assert [["Pay"], ["Pay"], ["pay"], []] == [page["serviceNames"] for page in pages]
        assert {2} == {page["count"] for page in pages}
        assert ["pay"] == (await client.ok("ServiceListRequest", namespace="dev"))["serviceNames"]


@pytest.mark.parametrize(
    "parts",
    [
        ("a--b", "G", "web"),
        ("a-", "G", "web"),
        ("a", "G--H", "web"),
        ("a", "G-", "web"),
        ("", "", "a--G--web"),
        ("", "", "G@@web"),
        ("", "", ""),
        ("", "", "a\nb"),
    ],
)
def test_ambiguous_names_are_rejected(parts):
    with pytest.raises(Refused, match=r"ambiguous|printable"):
        NacosName.of(*parts)


@pytest.mark.parametrize(
    "parts", [("", "", "a--b"), ("dev", "-G", "-a--b--c"), ("", "", "providers:a.B:1.0:")]
)
def test_other_names_lead_back_to_their_service(parts):
    name = NacosName.of(*parts)
    assert name == NacosName.parse(name.in_catalog)


async def test_connection_has_one_registration_per_service():
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        await client.register("web", 2)
        assert [2] == await client.ports("web")
        for ports in ([3, 4], [4, 5]):
            instances = [{"ip": "10.9.0.11", "port": port} for port in ports]
            await client.ok(
                "BatchInstanceRequest", serviceName="web", type="batchRegisterInstance", instances=instances
            )
            assert ports == await client.ports("web")
        await (await node.connect()).register("web", 4, action="deregisterInstance")
        assert [4, 5] == await client.ports("web")
        await client.register("web", 99, action="deregisterInstance")
        assert [] == await client.ports("web")


async def test_unhealthy_is_critical_and_disabled_is_maintenance():
    lease = {"Nacos connection": "passing"}
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1, healthy=False)
        assert [False] == [host["healthy"] for host in await client.hosts("web")]
        assert [] == await client.hosts("web", healthyOnly=True)
        assert lease | {"Nacos health": "critical"} == await node.checks("web")
        await client.register("web", 1, enabled=False)
        assert [] == await client.hosts("web")
        assert lease | {"Service Maintenance Mode": "critical"} == await node.checks("web")
        await client.register("web", 1)
        assert ([1], lease) == (await client.ports("web", healthyOnly=True), await node.checks("web"))


async def test_maintenance_by_an_operator_outlasts_registrations():
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        await node.api("PUT", "agent/service/maintenance/web/10.9.0.11:1?enable=true")
        await client.register("web", 1, enabled=False)
        await client.register("web", 1)
        assert [] == await client.ports("web")
        await node.api("PUT", "agent/service/maintenance/web/10.9.0.11:1?enable=false")
        assert [1] == await client.ports("web")


async def test_closed_connection_deregisters_only_what_is_still_its_own():
    async with nacos_node() as node:
        old, new = await node.connect(), await node.connect()
        for name in ("moved", "web"):
            await old.register(name, 1)
        await new.register("moved", 1)
        for port in (1, 2):
            await old.register("db", port, ephemeral=False)
        await new.subscribe("web")
        await old.close()
        assert [] == await new.pushed_ports()
        assert ([1], [1, 2], {}) == (await new.ports("moved"), await new.ports("db"), await node.checks("db"))
        await new.register("db", 1, ephemeral=False, action="deregisterInstance")
        assert [(2, False)] == [(host["port"], host["ephemeral"]) for host in await new.hosts("db")]


async def test_subscriber_gets_the_whole_list_at_once_and_after_each_change():
    async with nacos_node() as node:
        client = await node.connect()
        assert [] == (await client.subscribe("db", clusters="DEFAULT"))["hosts"]
        await node.api("PUT", "agent/service/register", {"Name": "db", "Port": 1, "Check": {"TTL": "1h"}})
        info = (await client.push("NotifySubscriberRequest"))["serviceInfo"]
        assert "DEFAULT" == info["clusters"]
        assert [("127.0.0.1", False)] == [(host["ip"], host["healthy"]) for host in info["hosts"]]
        await client.ok("SubscribeServiceRequest", serviceName="db", subscribe=False, clusters="DEFAULT")
        await client.subscribe("web")
        await node.api("PUT", "agent/service/deregister/db")
        await client.register("web", 2)
        assert [2] == await client.pushed_ports()


async def test_last_ref_time_is_a_time_that_grows_between_nodes_whose_clocks_differ(monkeypatch):
    registries = []

    def noting(registry, subscriptions):
        registries.append(registry)
        return NacosDiscovery(registry, subscriptions)

    monkeypatch.setattr("raftreg.nacos.requests.NacosDiscovery", noting)
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 0)
        [registry] = registries

        async def stamp(discovery=None):
            """Without `discovery`, use a new one, as after a move to another node."""
            discovery = discovery or NacosDiscovery(registry, None)
            return (await discovery.service_info(registry, NacosName.parse("web"), ""))["lastRefTime"]

        same, began = NacosDiscovery(registry, None), time.time()
        stamps = [await stamp(same)]
        assert began - 60 < stamps[0] / 1000 < time.time() + 1
        monkeypatch.setattr(registry.clock, "earliest_wall", lambda: began - 4)
        for port in range(1, 6):
            await client.register("web", port)
            stamps.append(await stamp())
        monkeypatch.setattr(registry.clock, "earliest_wall", lambda: began + 1000)
        stamps.append(await stamp(same))
        monkeypatch.setattr(registry.clock, "earliest_wall", lambda: began)
        await client.register("web", 6)
        stamps.append(await stamp(same))
        assert sorted(set(stamps)) == stamps


async def test_instance_of_a_live_connection_is_restored(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.server.RENEW_S", 0.05)
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1)
        for path in ("check/fail/nacos:lease:", "service/deregister/"):
            await node.api("PUT", f"agent/{path}web/10.9.0.11:1")
            assert [1] == await until(lambda: client.ports("web", healthyOnly=True))


async def test_subscriptions_do_not_keep_their_responses(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.discovery._FIRST_PUSH_S", 3600)
    # That cache has its own limit.
    monkeypatch.setattr("raftreg.registry.read_cache.Encodings.keep", lambda *_: None)
    async with nacos_node() as node:
        client = await node.connect()
        await client.register("web", 1, metadata={"a": "b" * 60_000})
        tracemalloc.start()
        try:
            for at in range(40):
                await client.ok(
                    "SubscribeServiceRequest", serviceName="web", subscribe=True, clusters=f"DEFAULT,{at}"
                )
            gc.collect()
            traces = tracemalloc.take_snapshot().filter_traces(
                [tracemalloc.Filter(True, "*/nacos/discovery.py")]
            )
        finally:
            tracemalloc.stop()
        assert sum(trace.size for trace in traces.traces) < 20 * 60_000
