"""Instances and services in the HTTP API, and the targets for Prometheus."""

import json

import pytest

from tests.asynchronous import until
from tests.eureka.harness import basic
from tests.nacos.client import MANAGEMENT, nacos_node

pytestmark = pytest.mark.real_time

V1, V2, V3 = "v1/ns/instance", "v2/ns/instance", "v3/client/ns/instance"
WEB = {"serviceName": "web", "ip": "10.9.0.11", "port": 1}


async def hosts(node, **fields):
    return (await node.form("GET", f"{V1}/list", **{"serviceName": "web"} | fields)).json()["hosts"]


async def test_instance_comes_back_in_the_shape_of_each_version():
    scope = {"namespaceId": "dev", "groupName": "G", "serviceName": "web"}
    async with nacos_node() as node:
        fields = WEB | {"namespaceId": "dev", "serviceName": "G@@web", "clusterName": "A", "weight": 0.5}
        assert "ok" == (await node.form("POST", V1, **fields, metadata="a=b,c=")).text
        for port, path in ((2, V2), (3, V3)):
            reply = await node.form("POST", path, **WEB | scope | {"port": port}, metadata='{"n": 1}')
            assert {"code": 0, "message": "success", "data": "ok"} == reply.json()
        info = (await node.form("GET", f"{V1}/list", **scope, clusters="A")).json()
        [host] = info["hosts"]
        assert ("G@@web", "A", 0.5) == (info["name"], info["clusters"], host["weight"])
        assert {"a": "b", "c": ""} == host["metadata"]
        assert [host] == await (await node.connect()).hosts(
            "web", namespace="dev", groupName="G", cluster="A"
        )
        assert [host] == (await node.form("GET", f"{V2}/list", **scope, clusterName="A")).json()["data"][
            "hosts"
        ]
        assert 3 == len((await node.form("GET", f"{V3}/list", **scope)).json()["data"])
        assert host | {"service": "G@@web"} == (await node.form("GET", V1, **fields)).json()
        assert {"count": 1, "doms": ["web"]} == (await node.form("GET", "v1/ns/service/list", **scope)).json()
        page = (await node.form("GET", "v2/ns/service/list", **scope, pageNo=2, pageSize=1)).json()
        assert {"count": 1, "services": []} == page["data"]
        for _ in range(2):
            assert "ok" == (await node.form("DELETE", V1, **fields)).text
        assert [2, 3] == [host["port"] for host in await hosts(node, **scope)]
        assert 404 == (await node.form("GET", V1, **fields)).status
        assert {"status": "UP"} == (await node.form("GET", "v1/ns/operator/metrics")).json()


async def test_invalid_instance_is_rejected():
    wrong = {
        "port": ["", "-1", "65536", "x", "9" * 5000],
        "weight": ["-1", "nan", "inf", "x"],
        "enabled": ["maybe"],
        "metadata": ["x", "{", '{"a": {}}', '{"a":' + "[" * 50_000],
        "serviceName": ["", "consul", "a@@b@@c"],
        "ip": [""],
    }
    async with nacos_node() as node:
        for name, values in wrong.items():
            for value in values:
                assert 400 == (await node.form("POST", V1, **WEB | {name: value})).status, (name, value[:20])
        for beat in ("{", "{}", '{"ip": "a", "port": 1, "weight": "nan"}'):
            assert 400 == (await node.form("PUT", f"{V1}/beat", serviceName="web", beat=beat)).status
        assert ["consul"] == list(await node.api("GET", "catalog/services"))
        assert 501 == (await node.form("GET", "v1/ns/service/list", selector='{"type": "label"}')).status


async def test_beat_tells_the_client_to_register_or_registers_what_it_describes():
    async with nacos_node() as node:
        assert 20404 == (await node.form("PUT", f"{V1}/beat", **WEB)).json()["code"]
        assert 21003 == (await node.form("POST", V3, **WEB, heartBeat="true")).json()["code"]
        assert [] == await hosts(node)
        metadata = {"preserved.heart.beat.interval": "2000"}
        beat = json.dumps({"ip": "10.9.0.11", "port": 1, "weight": 3, "metadata": metadata})
        for fields in ({"serviceName": "web", "beat": beat}, WEB):
            reply = (await node.form("PUT", f"{V1}/beat", **fields)).json()
            assert (10200, 2000) == (reply["code"], reply["clientBeatInterval"])
        assert [(3, True)] == [(host["weight"], host["ephemeral"]) for host in await hosts(node)]


@pytest.mark.slow
async def test_instance_without_beats_turns_unhealthy_and_is_removed_unless_it_is_persistent():
    metadata = "preserved.heart.beat.timeout=500,preserved.ip.delete.timeout=2500"

    async def has(*states):
        return list(states) == [host["healthy"] for host in await hosts(node)]

    async with nacos_node() as node:
        await node.form("POST", V1, **WEB, metadata=metadata)
        await node.form("POST", V1, **WEB | {"port": 2}, metadata=metadata, ephemeral="false")
        await until(lambda: has(False, True))
        assert 0 == (await node.form("POST", V3, **WEB, heartBeat="true")).json()["code"]
        assert await has(True, True)
        await until(lambda: has(True))
        assert 400 == (await node.form("POST", V1, **WEB | {"port": 2})).status
        assert "ok" == (await node.form("DELETE", V1, **WEB | {"port": 2}, ephemeral="false")).text
        assert await has()


async def test_deregistration_is_rejected_if_the_instance_would_stay():
    async with nacos_node() as node:
        await (await node.connect()).register("web", 1)
        await node.api("PUT", "agent/service/register", {"Name": "web", "Address": "10.9.0.11", "Port": 2})
        for port in (1, 2):
            reply = await node.form("DELETE", V1, **WEB | {"port": port})
            assert (409, True) == (reply.status, "enabled=false" in reply.text)
        assert 2 == len(await hosts(node))


async def test_registration_does_not_take_an_instance_from_its_connected_client():
    """The client would undo the first after 15 s, and the second would outlive its process."""
    async with nacos_node() as node:
        await (await node.connect()).register("web", 1)
        for fields in ({"enabled": "false"}, {"ephemeral": "false"}):
            assert 409 == (await node.form("POST", V1, **WEB, **fields)).status
        assert {"Nacos connection": "passing"} == await node.checks("web")


async def test_prometheus_gets_the_instances_that_the_token_may_read():
    async def targets(path, secret=MANAGEMENT):
        return [
            one["targets"][0] for one in (await node.form("GET", f"prometheus{path}", basic(secret))).json()
        ]

    async with nacos_node(acl="deny") as node:
        secret, _ = await node.token('service "web" { policy = "read" }')
        fields = WEB | {"accessToken": MANAGEMENT, "metadata": "a.b-c=1,2x=2"}
        await node.form("POST", V1, **fields, enabled="false")
        await node.form("POST", V1, **fields | {"ip": "::1"}, namespaceId="dev")
        await node.form("POST", V1, **fields | {"serviceName": "db", "port": 2}, namespaceId="dev")
        labels = {"__meta_clusterName": "DEFAULT", "a_b_c": "1", "_2x": "2"}
        reply = await node.form("GET", "prometheus", basic(secret))
        assert [{"targets": ["10.9.0.11:1"], "labels": labels}] == reply.json()
        assert 3 == len(await targets("/"))
        assert ["10.9.0.11:2", "[::1]:1"] == await targets("/namespaceId/dev")
        assert ["[::1]:1"] == await targets("/namespaceId/dev/service/web")
        assert [] == await targets("", "")
        assert 501 == (await node.form("GET", "prometheus/other")).status


async def test_request_without_a_cluster_finds_the_instance_in_its_own():
    """nacos-sdk-python 1.0 registers in the cluster "None", and names no cluster in its other requests."""
    beat = json.dumps({"ip": "10.9.0.11", "port": 1})
    async with nacos_node() as node:
        await node.form("POST", V1, **WEB, clusterName="None")
        assert 10200 == (await node.form("PUT", f"{V1}/beat", serviceName="web", beat=beat)).json()["code"]
        assert "ok" == (await node.form("PUT", V1, **WEB, weight=2)).text
        assert 400 == (await node.form("PUT", V1, **WEB, weight=3, clusterName="other")).status
        await node.form("DELETE", V1, **WEB, clusterName="other")
        await node.form("DELETE", V1, **WEB | {"serviceName": "Web"})
        assert [("None", 2)] == [(host["clusterName"], host["weight"]) for host in await hosts(node)]
        await node.form("POST", V1, **WEB, clusterName="second", ephemeral="false")
        assert "ok" == (await node.form("DELETE", V1, **WEB)).text
        assert [] == await hosts(node)


async def test_update_that_would_change_nothing_is_rejected():
    path = "/nacos/v1/ns/instance?serviceName=web&ip=10.9.0.11&port=1"
    async with nacos_node() as node:
        await node.form("POST", V1, **WEB)
        for query, body in (("", None), ("&enbled=false", None), ("&weight=2", {"enabled": False})):
            assert 400 == (await node.http("PUT", path + query, body)).status, query


async def test_brackets_of_an_ipv6_address_reach_only_nacos_clients():
    """Spring Cloud Alibaba registers them, and its consumers put the address into URLs as it is."""
    async with nacos_node() as node:
        await (await node.connect()).register("web", 1, ip="[2001:db8::1]")
        assert ["[2001:db8::1]"] == [host["ip"] for host in await hosts(node)]
        [row] = await node.api("GET", "catalog/service/web")
        assert ("2001:db8::1", "web/[2001:db8::1]:1") == (row["ServiceAddress"], row["ServiceID"])
        assert ["[2001:db8::1]:1"] == (await node.form("GET", "prometheus")).json()[0]["targets"]
        for weight, ip in enumerate(("[2001:db8::1]", "2001:db8:0:0:0:0:0:1"), 2):
            assert "ok" == (await node.form("PUT", V1, **WEB | {"ip": ip}, weight=weight)).text
            assert [("[2001:db8::1]", weight)] == [(one["ip"], one["weight"]) for one in await hosts(node)]


async def test_parameters_are_trimmed_except_in_configurations():
    async with nacos_node() as node:
        padded = {"serviceName": " web", "ip": "192.0.2.5 ", "port": "80\n", "ephemeral": "false "}
        assert "ok" == (await node.form("POST", "v1/ns/instance", **padded)).text
        assert ["192.0.2.5"] == [host["ip"] for host in await hosts(node)]
        reply = await node.form("POST", "v1/ns/instance", **padded | {"ip": "192.0.2.5 172.17.0.1 "})
        assert "give exactly one address" in reply.text
        await node.form("DELETE", "v1/ns/instance", **padded)
        assert [] == await hosts(node)
        await node.form("POST", "v1/cs/configs", dataId="a", group="G", content=" x\n")
        assert " x\n" == (await node.form("GET", "v1/cs/configs", dataId="a", group="G")).text


async def test_instance_that_is_updated_during_its_hosts_maintenance_returns_afterwards():
    async with nacos_node() as node:
        for ip in ("10.9.0.11", "10.9.0.12"):
            await node.form("POST", V1, **WEB | {"ip": ip})
        await node.api("PUT", "raftreg/maintenance?enable=true&host=10.9.0.11")
        assert "ok" == (await node.form("PUT", V1, **WEB, weight=2)).text
        assert ["10.9.0.12"] == [host["ip"] for host in await hosts(node) if host["enabled"]]
        await node.api("PUT", "raftreg/maintenance?enable=false&host=10.9.0.11")
        assert [True, True] == [host["enabled"] for host in await hosts(node)]
