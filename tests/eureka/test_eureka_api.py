"""Eureka's requests, and what they mean for clients of both protocols."""

import asyncio
import json
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftreg.model import Node
from raftreg.state.commands import Register, Rehome
from tests.eureka.harness import CENTER, instance, serving

RECORDED = sorted((Path(__file__).parent / "recorded").glob("*.jsonl"))
A = "/eureka/apps/SHOP/a"
XML = b"""<?xml version="1.0"?><instance><hostName>h</hostName><app>SHOP</app><ipAddr>10.0.0.1</ipAddr>
  <port enabled="false">80</port><securePort enabled="true">8443</securePort><metadata><a.b>c</a.b></metadata>
  <leaseInfo/><dataCenterInfo><name>MyOwn</name></dataCenterInfo></instance>"""


@pytest.mark.parametrize("path", RECORDED, ids=lambda path: path.stem)
async def test_recorded_requests_of_real_clients_get_the_same_statuses(path):
    """tests/interop/test_eureka.py records them."""
    async with serving() as server:
        await server.consul("agent/service/register", {"Name": "pay", "Port": 1, "Meta": {"1st": "\x01"}})
        for line in path.read_text().splitlines():
            method, target, headers, body, status = json.loads(line)
            reply = await server.call(method, target, body.encode(), headers)
            assert status == reply.status, line
            if method == "GET":
                assert reply.text.startswith("{" if "json" in headers.get("Accept", "") else "<applications>")
            elif status < 300:
                assert "" == reply.text
            if method == "POST":
                given = json.loads(body)["instance"]
                shown = (await server.fetch())[1][f"{given['app'].upper()}/{given['instanceId']}"]
                for name in ("status", "hostName", "ipAddr", "vipAddress"):
                    assert given[name] == shown[name]
        assert "PAY/n1:pay" in (await server.fetch())[1]


async def test_an_instance_is_a_service_with_a_lease_and_a_status():
    async with serving() as server:
        assert ("", {}) == await server.fetch()
        metadata = {"a.b": "c", "n": 1, "yes": True, "none": None, "@class": "java.util.HashMap"}
        await server.register(
            "Shop", metadata=metadata, Tags=["x"], leaseInfo={"durationInSecs": "10", "x": 1}
        )
        (row,) = await server.health("?passing")
        meta = {"a.b": "c", "n": "1", "yes": "true"}
        assert ["shop/a", "shop", "10.0.0.1", 6001, meta] == [
            row["Service"][name] for name in ("ID", "Service", "Address", "Port", "Meta")
        ]
        lease = server.leader.state.catalog.host("n1").checks["eureka:lease:shop/a"].probe
        assert (20, 60) == (lease.ttl_s, lease.deregister_after_s)
        shown = await server.shown()
        assert ("SHOP", "Shop", "UP", meta) == (
            shown["app"],
            shown["vipAddress"],
            shown["status"],
            shown["metadata"],
        )
        assert "Tags" not in shown
        assert "x" not in shown["leaseInfo"]
        assert shown == await server.shown("v2/instances/a/") == await server.shown("apps/shop/a/")
        for path in ("apps/", "/apps", "v2/apps?regions=x", "vips/Shop"):
            assert ("UP_1_", {"SHOP/a": shown}) == await server.fetch(path)
        assert ("", {}) == await server.fetch("vips/shop") == await server.fetch("svips/Shop")
        application = (await server.call("GET", "/eureka/apps/shop")).json
        assert {"application": {"name": "SHOP", "instance": [shown]}} == application
        assert 200 == await server.status("DELETE", A)
        assert [] == await server.health()


async def test_unknown_things_are_404_and_wrong_methods_405():
    async with serving() as server:
        await server.register()
        for request in (
            *("GET apps/NONE", "GET apps/SHOP/A", "GET instances/b", "GET other", "PUT apps/SHOP/b"),
            *("DELETE apps/SHOP/b", "PUT apps/SHOP/b/status?value=UP", "DELETE apps/SHOP/b/status"),
            *("PUT apps/SHOP/b/metadata?a=b", "PUT apps/SHOP/a~10.0.0.1"),
        ):
            assert 404 == await server.status(*request.replace(" ", " /eureka/").split()), request
        assert 405 == await server.status("DELETE", "/eureka/apps")


@pytest.mark.parametrize(
    "body",
    [
        *(instance(**{name: None}) for name in ("hostName", "ipAddr", "dataCenterInfo")),
        instance("other"),
        instance(dataCenterInfo={"name": "MyOwn"}),
        instance(countryId="x"),
        instance(countryId=2**31),
        instance(lastDirtyTimestamp="x"),
        instance(port={"$": 70000}),
        instance(metadata={"a": {}}),
        instance(metadata="a"),
        instance(vipAddress="," * 256),
        [],
        b"{",
        b"<instance>",
        XML.replace(b"<instance>", b'<!DOCTYPE instance [<!ENTITY a "b">]><instance>'),
    ],
    ids=lambda body: "body",
)
async def test_an_invalid_registration_is_rejected(body):
    async with serving() as server:
        assert 400 == await server.status("POST", "/eureka/apps/SHOP", body)
        assert ("", {}) == await server.fetch()


async def test_values_that_java_cannot_read_are_replaced():
    async with serving() as server:
        await server.register(
            status="WEIRD", port=80, dataCenterInfo={"@class": "X", "name": "dc1", "metadata": {}}
        )
        shown = await server.shown()
        assert ("UNKNOWN", {"$": 80, "@enabled": "true"}) == (shown["status"], shown["port"])
        assert CENTER == shown["dataCenterInfo"]


@pytest.mark.parametrize(("given", "expected"), [(None, "i-0abc"), ("", "i-0abc"), ("own", "own")])
async def test_an_instance_at_amazon_has_its_instance_id_by_default(given, expected):
    center = {
        "@class": "com.netflix.appinfo.AmazonInfo",
        "name": "Amazon",
        "metadata": {"instance-id": "i-0abc"},
    }
    async with serving() as server:
        await server.register("shop", given, dataCenterInfo=center)
        for method in ("PUT", "DELETE"):
            assert 200 == await server.status(method, f"/eureka/apps/SHOP/{expected}")


async def test_the_server_sets_the_timestamps_of_a_lease():
    async with serving() as server:
        began = time.time()
        await server.register(status="STARTING", leaseInfo={"serviceUpTimestamp": 1, "evictionTimestamp": 1})
        lease = (await server.shown())["leaseInfo"]
        assert began - 60 < lease["registrationTimestamp"] / 1000 < time.time() + 60
        assert lease["registrationTimestamp"] == lease["lastRenewalTimestamp"]
        assert (0, 0) == (lease["serviceUpTimestamp"], lease["evictionTimestamp"])
        await server.status("PUT", f"{A}/status?value=UP")
        assert lease["registrationTimestamp"] <= (await server.shown())["leaseInfo"]["serviceUpTimestamp"]


async def test_xml_in_both_directions():
    async with serving() as server:
        assert 204 == await server.status("POST", "/eureka/apps/shop", XML)
        assert 8443 == (await server.health())[0]["Service"]["Port"]
        pairs = "1st=a&a/b=c&x:y=d&%E5%8C%BA=e&%C2%B2=f&ns=%01%3C%26&dc=other&token=secret"
        assert 200 == await server.status("PUT", f"/eureka/apps/SHOP/h/metadata?{pairs}")
        assert {"a.b", "1st", "a/b", "x:y", "区", "²", "ns", "dc"} == (await server.shown("instances/h"))[
            "metadata"
        ].keys()
        shown = (await server.xml("apps")).find("application/instance")
        assert {"a.b": "c", "区": "e", "ns": "<&", "dc": "other"} == {
            one.tag: one.text for one in shown.find("metadata")
        }
        assert ("8443", "true") == (shown.findtext("securePort"), shown.find("securePort").get("enabled"))
        assert ("UNKNOWN", "90") == (
            shown.findtext("overriddenstatus"),
            shown.findtext("leaseInfo/durationInSecs"),
        )
        assert CENTER["@class"] == shown.find("dataCenterInfo").get("class")
        assert ["application", "instance"] == [
            (await server.xml(path)).tag for path in ("apps/SHOP", "instances/h")
        ]


@pytest.mark.parametrize("path", ["my%20host:a+b/c%25d;e", "my%20host%3Aa+b%2Fc%25d;e"])
async def test_an_id_may_contain_any_character(path):
    async with serving() as server:
        await server.register("shop", "my host:a+b/c%d;e")
        assert 200 == await server.status("PUT", f"/eureka/apps/SHOP/{path}")
        assert 200 == await server.status("PUT", f"/eureka/apps/SHOP/{path}/status?value=DOWN")
        assert "DOWN" == (await server.shown(f"instances/{path}"))["status"]


async def test_services_of_consul_clients_are_listed():
    async with serving() as server:
        await server.consul("agent/service/register", {"Name": "Pay", "Port": 1, "Check": {"TTL": "1m"}})
        secure = {"Name": "pay", "ID": "p", "Address": "::1", "Port": 2, "Meta": {"secure": "true"}}
        await server.consul("agent/service/register", secure)
        code, listed = await server.fetch()
        first, second = listed["PAY/n1:Pay"], listed["PAY/n1:p"]
        assert ("DOWN_1_UP_1_", "Pay", "127.0.0.1") == (code, first["vipAddress"], first["hostName"])
        assert ("[::1]", "::1", "false") == (second["hostName"], second["ipAddr"], second["port"]["@enabled"])
        assert {"$": 2, "@enabled": "true"} == second["securePort"]
        await server.consul("agent/check/warn/service:Pay")
        await server.consul("agent/service/maintenance/p?enable=true")
        assert "OUT_OF_SERVICE_1_UP_1_" == (await server.fetch())[0]
        await server.consul("agent/maintenance?enable=true")
        assert "OUT_OF_SERVICE_2_" == (await server.fetch())[0]


async def test_heartbeats_cost_no_write_and_change_no_status():
    async with serving() as server:
        await server.register(status="STARTING", lastDirtyTimestamp=2000)
        index = server.leader.state.index
        for query, status in (("", 200), ("1000", 200), ("2000&status=UP", 200), ("3000", 404), ("x", 400)):
            assert status == await server.status("PUT", f"{A}?lastDirtyTimestamp={query}")
        await server.register(status="UP", lastDirtyTimestamp=1000)
        assert (index, "STARTING") == (server.leader.state.index, (await server.shown())["status"])
        assert [] == await server.health("?passing")


async def test_a_node_that_is_cut_off_fails_a_heartbeat_without_waiting_for_the_leader(monkeypatch):
    async with serving() as server:
        await server.register()
        monkeypatch.setattr(server.registry.standing, "is_cut_off", lambda: True)
        assert 500 == await server.status("PUT", A)


async def test_a_lagging_node_accepts_the_heartbeat_of_a_new_registration():
    async with serving() as server:
        await server.register(lastDirtyTimestamp=1000)
        service = server.leader.state.catalog.host("n1").services["shop/a"]
        fields = service.extra["Eureka"] | {"lastDirtyTimestamp": "2000"}
        newer = Register("n1", service=replace(service, extra=service.extra | {"Eureka": fields}))
        assert 200 == (await server.after(newer, "PUT", f"{A}?lastDirtyTimestamp=2000", token="")).status


async def test_a_missed_lease_is_down_until_the_next_heartbeat_and_explained():
    async with serving() as server:

        async def explained():
            (one,) = (await server.call("GET", "/v1/raftreg/explain/shop")).json["Instances"]
            return one["Protocol"], [reason["Cause"] for reason in one["Reasons"]]

        await server.register()
        await server.expire()
        assert ("DOWN", ("Eureka", ["missed-lease"])) == ((await server.shown())["status"], await explained())
        assert 200 == await server.status("PUT", A)
        assert "UP" == (await server.shown())["status"]
        await server.register(status="DOWN")
        assert ("Eureka", ["heartbeat"]) == await explained()


@pytest.mark.parametrize("override", ["OUT_OF_SERVICE", "DOWN", "STARTING"])
@pytest.mark.parametrize("end", [("PUT", f"{A}/status?value=UP"), ("DELETE", f"{A}/status")])
async def test_an_override_is_maintenance_and_outlasts_registrations(override, end):
    async with serving() as server:

        async def statuses():
            shown = await server.shown()
            return shown["status"], shown["overriddenStatus"], len(await server.health("?passing"))

        await server.register(overriddenstatus="OUT_OF_SERVICE")
        assert ("OUT_OF_SERVICE", "OUT_OF_SERVICE", 0) == await statuses()
        assert 400 == await server.status("PUT", f"{A}/status?value=WEIRD")
        assert 200 == await server.status("PUT", f"{A}/status?value={override}")
        await server.register(status="DOWN")
        assert ("DOWN", override, 0) == await statuses()
        await server.register(address="10.0.0.2")
        assert (override, override, 0) == await statuses()
        assert 200 == await server.status(*end)
        assert ("UP", "UP" if "PUT" in end else "UNKNOWN", 1) == await statuses()


async def test_a_new_address_replaces_the_instance_on_any_node():
    async with serving() as server:
        await server.leader.write(Register("n2", Node("n2", "", "10.1.1.2")))
        await server.register("other")
        await server.register()
        await server.leader.write(Rehome("n1", "n2"))
        await server.register(address="10.0.0.2")
        assert ["10.0.0.2"] == [row["Service"]["Address"] for row in await server.health()]
        assert 200 == await server.status("PUT", A)

        # What concurrent registrations at two nodes leave behind.
        service = server.leader.state.catalog.host("n2").services["shop/a"]
        await server.leader.write(Register("n1", service=replace(service, address="10.0.0.3")))
        code, listed = await server.fetch()
        assert ("UP_2_", "10.0.0.3") == (code, listed["SHOP/a"]["ipAddr"])
        await server.register(address="10.0.0.3")
        assert ["10.0.0.3"] == [row["Service"]["Address"] for row in await server.health()]


async def test_concurrent_changes_of_metadata_are_all_kept_up_to_a_limit():
    async with serving() as server:
        await server.register()
        await asyncio.gather(*(server.call("PUT", f"{A}/metadata?{key}=1") for key in "abc"))
        assert dict.fromkeys("abc", "1") == (await server.shown())["metadata"]
        assert 413 == await server.status("PUT", f"{A}/metadata?d={'x' * 65_536}")


async def test_fetches_fail_without_a_leader():
    async with serving() as server:
        await server.register()
        await server.fetch()
        server.cluster.elect(None)
        assert 500 == await server.status("GET", "/eureka/apps?stale")


@pytest.mark.parametrize("path", ["agent/service/register", "catalog/register", "txn"])
async def test_a_consul_client_can_write_back_what_it_has_read(path):
    def body(service):
        if path == "txn":
            return [{"Service": {"Verb": "set", "Node": "n1", "Service": service}}]
        if path == "catalog/register":
            return {"Node": "n1", "SkipNodeUpdate": True, "Service": service}
        return {"Name" if key == "Service" else key: value for key, value in service.items()}

    async with serving() as server:
        await server.register(hostName="vm", metadata={"management.port": "6001"})
        before, read = await server.shown(), (await server.health())[0]["Service"]
        service = {key: read[key] for key in ("ID", "Service", "Address", "Port", "Meta")}
        await server.consul(path, body(service | {"Tags": ["canary"]}))
        assert 1 == len(await server.health("?tag=canary&passing"))
        assert before == await server.shown()
        assert 200 == await server.status("PUT", "/eureka/apps/SHOP/a")
        for change in ({"Meta": {"new.key": "1"}}, {"Port": 1}):
            assert (
                "invalid characters" in (await server.call("PUT", f"/v1/{path}", body(service | change))).text
            )
        await server.consul("agent/service/deregister/shop/a")
        assert {"SHOP/a": "DELETED"} == await server.delta()
