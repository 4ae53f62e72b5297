"""Lookups with `?dc=` between datacenters in one process."""

import asyncio
import gc
import sys

import pytest

from raftreg.registry import ReadOptions
from raftreg.state.queries import Nodes
from tests.asynchronous import until
from tests.datacenters.sites import ROOT, Sites, quick_links

pytestmark = pytest.mark.real_time

LOOKUPS = (
    "/v1/catalog/nodes?",
    "/v1/catalog/services?",
    "/v1/catalog/service/web?tag=v2",
    "/v1/catalog/connect/web?",
    "/v1/catalog/node/n1?",
    "/v1/catalog/node-services/n1?",
    "/v1/catalog/gateway-services/web?",
    "/v1/health/node/n0?",
    "/v1/health/checks/web?",
    "/v1/health/state/any?",
    "/v1/health/service/web?passing&stale",
    "/v1/health/service/probed?",
    "/v1/health/service/none?",
    "/v1/health/service/web?filter=Node.Datacenter==dc2",
    "/v1/health/connect/web?",
)
WEB = "/v1/health/service/web?dc=dc2"
ALL_WEB = "/v1/health/service/web?dc=*"
NO_PATH = (500, "No path to datacenter")


def nodes(reply):
    return [row["Node"]["Node"] for row in reply.json]


async def blocked(site, path, **options):
    """Start a blocking query, and return its task once it waits."""
    before = await site.get(path, **options)
    watches = [
        site.datacenters._watch,
        *(one.registry.reader.watch for one in site.datacenters.links.values()),
    ]
    task = asyncio.create_task(site.get(f"{path}&index={before.index}&wait=5m", **options))
    await until(lambda: any(map(len, watches)))
    assert not task.done()
    return asyncio.wait_for(task, 30)


async def test_responses_and_indexes_equal_those_of_the_origin(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", Tags=["v2"])
        await dc2.put("/v1/agent/service/register", {"Name": "probed", "Check": {"TTL": "1h"}})
        dc1 = await sites.start("dc1", {"dc2": dc2})
        for status in ("warning", "critical", "passing"):
            await dc1.until_copied(dc2)
            for path in LOOKUPS:
                own, copied = await dc2.get(path), await dc1.get(f"{path}&dc=dc2")
                assert (copied.status, copied.body, copied.index) == (200, own.body, own.index), path
                assert copied.headers["X-Consul-KnownLeader"] == "true"
            await dc2.register("web", node="n2", status=status)
        assert (await dc1.get("/v1/health/service/web")).json == []
        assert len((await dc1.get(f"{WEB}&datacenter=dc2")).json) == 2
        assert [(await dc1.get(f"{WEB}&cached")).headers["X-Cache"] for _ in range(2)] == ["MISS", "HIT"]
        for path in ("/v1/catalog/services?dc=DC2", "/v1/catalog/nodes?dc=nope", "/v1/health/node/n0?dc=*"):
            reply = await dc1.get(path)
            assert (reply.status, reply.text) == NO_PATH
        # A link has one direction.
        assert (await dc2.get("/v1/catalog/nodes?dc=dc1")).status == 500


async def test_blocking_queries_need_only_the_connections_of_the_link(tmp_path):
    async def is_counted():
        return "\nraftreg_http_blocking_queries 20" in (await dc1.get("/metrics")).text

    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_up("dc2")
        waiting = [await blocked(dc1, WEB) for _ in range(20)]
        await until(is_counted)
        await dc2.register("db")
        await dc2.register("web")
        assert [nodes(reply) for reply in await asyncio.gather(*waiting)] == [["n1"]] * 20
        await until(lambda: wire.connections == 2)
        now = await dc1.get(WEB)
        assert (await dc1.get(f"{WEB}&index={now.index}&wait=10ms")).body == now.body
        # A node that stops does not keep its clients waiting.
        last = await blocked(dc1, WEB)
        await dc1.stop()
        assert nodes(await last) == ["n1"]


async def test_last_copy_is_served_while_packets_are_lost(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc2, dc3 = await sites.start("dc2"), await sites.start("dc3")
        await dc2.register("web")
        near, far = await sites.wire(dc2), await sites.wire(dc3, delay_s=0.1)
        near.drop()
        dc1 = await sites.start("dc1", {"dc1": "127.0.0.1:1", "dc2": near, "dc3": far})

        async def is_listed(*names):
            return (await dc1.get("/v1/catalog/datacenters?dc=nope")).json == list(names)

        async def has_leader(known):
            return (await dc1.get(WEB)).headers["X-Consul-KnownLeader"] == known

        reply = await dc1.get(WEB)
        assert (reply.status, reply.text) == NO_PATH
        await until(lambda: is_listed("dc1", "dc3", "dc2"))
        near.restore()
        await dc1.until_up("dc2", "dc3")
        dc1.datacenters.links["dc2"].round_trip_s = dc1.datacenters.links["dc3"].round_trip_s + 1
        await until(lambda: is_listed("dc1", "dc3", "dc2"))
        assert dc1.datacenters.links["dc3"].round_trip_s >= 0.19

        near.drop()
        await dc2.put("/v1/catalog/deregister", {"Node": "n1"})
        await dc2.register("web", node="n2")
        await until(lambda: has_leader("false"))
        old = await dc1.get(f"{WEB}&max_stale=1h")
        assert nodes(old) == ["n1"]
        assert int(old.headers["X-Consul-LastContact"]) >= 900
        reply = await dc1.get(f"{WEB}&stale&max_stale=500ms")
        assert (reply.status, reply.text) == NO_PATH
        assert nodes(await dc1.get(ALL_WEB)) == []
        assert (await dc1.get("/readyz")).status == 200
        assert "no response" in dc1.datacenters.links["dc2"].error

        near.restore()
        await until(lambda: has_leader("true"))
        assert nodes(await dc1.get(WEB)) == ["n2"]


async def test_all_datacenters_are_merged(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2, dc3 = await sites.start("dc2"), await sites.start("dc3")
        dc1 = await sites.start("dc1", {"dc2": dc2, "dc3": dc3})
        await dc2.relink({"dc1": dc1})
        await dc1.register("web", Tags=["a"])
        await dc2.register("web", Tags=["b"], Connect={"Native": True})
        await dc3.register("db", status="critical")
        await dc1.until_copied(dc2)
        await dc1.until_copied(dc3)
        merged = await dc1.get(ALL_WEB)
        assert [(row["Node"]["Node"], row["Node"]["Datacenter"]) for row in merged.json] == [
            ("n1", "dc1"),
            ("n1.dc2", "dc2"),
        ]
        assert merged.index == sum(
            [(await one.get("/v1/health/service/web")).index for one in (dc1, dc2, dc3)]
        )
        services = (await dc1.get("/v1/catalog/services?dc=*")).json
        assert services == {"consul": [], "db": [], "web": ["a", "b"]}
        assert (await dc1.get("/v1/catalog/services?dc=*&filter=Datacenter==dc2")).json["web"] == ["b"]
        for path, expected in {
            "catalog/nodes?": ["n0", "n1", "n0.dc2", "n1.dc2", "n0.dc3", "n1.dc3"],
            "catalog/service/web?tag=b&consistent": ["n1.dc2"],
            "catalog/connect/web?stale": ["n1.dc2"],
            "health/checks/web?": ["n1", "n1.dc2"],
            "health/state/critical?stale": ["n1.dc3"],
        }.items():
            assert [row["Node"] for row in (await dc1.get(f"/v1/{path}&dc=*")).json] == expected, path
        # Copies are not passed on.
        await dc2.until_copied(dc1)
        assert "db" not in (await dc2.get("/v1/catalog/services?dc=*")).json

        for site, count in ((dc3, 3), (dc1, 4)):
            waiting = await blocked(dc1, ALL_WEB)
            await site.register("web", node="n2")
            assert len((await waiting).json) == count
            assert len((await dc1.get(ALL_WEB)).json) == count
        before, waiting = await dc1.get(ALL_WEB), await blocked(dc1, ALL_WEB)
        await dc1.relink({"dc3": dc3})
        after = await waiting
        assert (nodes(after), after.index < before.index) == (["n1", "n2", "n2.dc3"], True)
        assert (await dc1.get(WEB)).status == 500
        assert (await dc1.get(f"{ALL_WEB}&index={after.index}&wait=10ms")).body == after.body


async def test_restored_or_recreated_datacenter_is_copied_again(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        backup = (await dc2.get("/v1/snapshot")).body
        await dc2.register("web", node="n2")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_copied(dc2)
        waiting = await blocked(dc1, WEB)
        assert (await dc2.put("/v1/snapshot", backup)).status == 200
        restored = await waiting
        assert nodes(restored) == ["n1"]

        recreated = await sites.start("dc2")
        await recreated.register("web", node="n3")
        waiting, wire.port = await blocked(dc1, WEB), recreated.server.http_port
        await dc2.stop()
        assert nodes(await waiting) == ["n3"]
        # The new indexes are lower. A client that still has an old one must not wait for it.
        assert nodes(await asyncio.wait_for(dc1.get(f"{WEB}&index={restored.index}"), 30)) == ["n3"]


async def test_cached_results_do_not_keep_the_records_of_a_dropped_copy(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        dc1 = await sites.start("dc1", {"dc2": dc2})
        await dc1.until_copied(dc2)
        held = [dc1.datacenters.links["dc2"].copy.state.catalog.host("n1").services["web-1"], object()]
        assert nodes(await dc1.get(WEB)) == ["n1"]
        await dc1.relink({})
        await until(lambda: sys.getrefcount(held[0]) == sys.getrefcount(held[1]))


async def test_default_deny_on_both_sides(tmp_path):
    def reads(*services):
        return 'node "n1" { policy = "read" }' + "".join(
            f' service "{one}" {{ policy = "read" }}' for one in services
        )

    async def names(token):
        return list((await dc1.get("/v1/catalog/services?dc=dc2", token=token)).json)

    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        for name in ("web", "db", "secret"):
            await dc2.register(name)
        exporter, policy = await dc2.create_token(reads("web", "db"))
        dc1 = await sites.start("dc1", {"dc2": dc2}, acl="deny")
        await until(lambda: "Add a token to datacenter-tokens-file" in dc1.datacenters.links["dc2"].error)
        assert (await dc1.get(WEB, token=ROOT)).status == 500
        await dc1.relink({"dc2": dc2}, tokens={"dc2": exporter["SecretID"]})
        await dc1.until_up("dc2")
        assert await names(ROOT) == ["db", "web"]

        caller, _ = await dc1.create_token(reads("web"))
        secret = caller["SecretID"]
        assert (await names(secret), await names(None)) == (["web"], [])
        for path, expected in ((WEB, ["n1"]), (ALL_WEB, ["n1.dc2"])):
            assert nodes(await dc1.get(path, token=secret)) == expected
            assert nodes(await dc1.get(path)) == []
            assert (await dc1.get(path, token=exporter["SecretID"])).status == 403
        assert (await dc1.get("/v1/health/state/any?dc=*")).json == []
        for path in (WEB, ALL_WEB):
            caller, _ = await dc1.create_token(reads("web"))
            waiting = await blocked(dc1, path, token=caller["SecretID"])
            await dc1.request("DELETE", f"/v1/acl/token/{caller['AccessorID']}", token=ROOT)
            assert (await waiting).status == 403

        waiting = await blocked(dc1, WEB, token=ROOT)
        await dc2.put(f"/v1/acl/policy/{policy['ID']}", policy | {"Rules": reads("db")}, token=ROOT)
        assert (nodes(await waiting), await names(ROOT)) == ([], ["db"])
        await dc2.request("DELETE", f"/v1/acl/token/{exporter['AccessorID']}", token=ROOT)
        link = dc1.datacenters.links["dc2"]
        await until(lambda: not link.has_copy)
        assert (link.state, link.error) == ("down", f"{dc2.address}: status 403: ACL not found")


async def test_blocking_queries_of_a_copy_leave_few_young_objects(tmp_path):
    """Otherwise one garbage collection would scan all of them, and block the event loop."""
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web")
        dc1 = await sites.start("dc1", {"dc2": dc2})
        await dc1.until_copied(dc2)
        copy = dc1.datacenters.links["dc2"].registry
        options = ReadOptions(index=copy.local(Nodes()).index, wait_s=300)
        watchers = []
        gc.disable()
        try:
            for _ in range(1000):
                watchers.append(asyncio.create_task(copy.read(Nodes(), options)))
                await asyncio.sleep(0)
            young = sum(type(one) is asyncio.Task for one in gc.get_objects(0))
        finally:
            gc.enable()
        await dc2.register("web", node="n2")
        await asyncio.gather(*watchers)
        assert young < len(watchers) / 3
