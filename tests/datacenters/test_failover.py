"""DNS, prepared queries and xDS follow the copies and their links."""

import asyncio

import pytest

from tests.asynchronous import until
from tests.conformance import dns_client
from tests.datacenters.sites import ROOT, Sites, quick_links
from tests.e2e.cluster import free_ports

EVERY = 'node_prefix "" { policy = "read" } query_prefix "" { policy = "read" } '


async def start_with_dns(sites, links, tokens=None, **flags):
    return await sites.start("dc1", links, tokens, dns=f"127.0.0.1:{free_ports(1)[0]}", **flags)


async def dig(site, name, kind="A"):
    """Return the sorted addresses or SRV targets, or else the response code."""
    found = await asyncio.to_thread(
        dns_client.ask, ("127.0.0.1", site.server.dns_port), f"{name}.consul", kind, tcp=True
    )
    data = [record["data"] for record in found["answer"]]
    return sorted(one["target"] if kind == "SRV" else one for one in data) or found["rcode"]


async def expect_dns(site, name, expected):
    async def matches():
        return await dig(site, name) == expected

    await until(matches)


async def create_query(site, name, failover, token=None, **fields):
    body = {"Name": name, "Service": {"Service": "web", "Failover": failover}} | fields
    assert (await site.request("POST", "/v1/query", body, token=token)).json


async def execute(site, name, token=None):
    result = (await site.get(f"/v1/query/{name}/execute", token=token)).json
    return result["Datacenter"], result["Failovers"], [one["Node"]["Address"] for one in result["Nodes"]]


async def test_dns_follows_changes_links_and_reloads(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        wire = await sites.wire(dc2)
        dc1 = await start_with_dns(sites, {})
        await dc1.register("web", address="10.1.0.1")
        assert await dig(dc1, "web.service.dc2") == "NXDOMAIN"
        assert await dig(dc1, "web.service.all") == ["10.1.0.1"]
        wire.drop()
        await dc1.relink({"dc2": wire})
        assert await dig(dc1, "web.service.dc2") == "SERVFAIL"
        wire.restore()
        await expect_dns(dc1, "web.service.dc2", "NXDOMAIN")
        assert await dig(dc1, "b.node.dc2") == "NXDOMAIN"

        await dc2.register("web", node="a.b", address="10.2.0.1")
        await expect_dns(dc1, "web.service.dc2.dc", ["10.2.0.1"])
        assert await dig(dc1, "web.service.dc2") == ["10.2.0.1"]
        assert await dig(dc1, "a.b.node.dc2") == ["10.2.0.1"]
        assert await dig(dc1, "web.service.dc2", "SRV") == ["a.b.node.dc2.consul."]
        assert await dig(dc1, "web.service.all", "SRV") == ["a.b.node.dc2.consul.", "n1.node.dc1.consul."]
        for name in ("b.node.dc2", "service.dc2", "dc2", "dc2.dc", "all"):
            assert await dig(dc1, name) == "NOERROR"
        await dc1.register("web", address="10.1.0.2")
        await expect_dns(dc1, "web.service.all", ["10.1.0.2", "10.2.0.1"])

        wire.drop()
        await expect_dns(dc1, "web.service.all", ["10.1.0.2"])
        assert await dig(dc1, "web.service.dc2") == ["10.2.0.1"]
        await dc1.relink({})
        assert await dig(dc1, "web.service.dc2") == "NXDOMAIN"


async def test_dns_serves_a_large_remote_service(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        dc1 = await start_with_dns(sites, {"dc2": dc2})
        addresses = sorted(f"10.2.0.{number}" for number in range(250))
        await asyncio.gather(*(dc2.register("web", node=f"n-{one}", address=one) for one in addresses))
        await create_query(dc1, "q", {"NearestN": 1})
        for left in (addresses, addresses[1:]):
            for name in ("web.service.dc2", "web.service.all", "q.query"):
                await expect_dns(dc1, name, left)
            await dc2.put("/v1/catalog/deregister", {"Node": f"n-{addresses[0]}"})


async def test_a_prepared_query_skips_and_counts_a_down_link(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        dc2, dc3 = await sites.start("dc2"), await sites.start("dc3")
        wire = await sites.wire(dc2)
        dc1 = await start_with_dns(sites, {"dc2": wire, "dc3": dc3})
        await dc2.register("web", address="10.2.0.1")
        await dc3.register("web", address="10.3.0.1")
        targets = [{"Datacenter": name} for name in ("dc1", "dc2", "nope", "dc2", "dc3")]
        await create_query(dc1, "q", {"Targets": targets})
        await create_query(dc1, "only", {"Datacenters": ["dc2"]})
        template = {"Type": "name_prefix_match"}
        await create_query(dc1, "in-", {"Targets": [{"Datacenter": "${name.suffix}"}]}, Template=template)
        await expect_dns(dc1, "q.query", ["10.2.0.1"])
        await expect_dns(dc1, "in-dc3.query", ["10.3.0.1"])
        assert await execute(dc1, "q") == ("dc2", 1, ["10.2.0.1"])

        wire.drop()
        await expect_dns(dc1, "q.query", ["10.3.0.1"])
        assert await execute(dc1, "q") == ("dc3", 2, ["10.3.0.1"])
        assert await execute(dc1, "only") == ("dc1", 1, [])
        wire.restore()
        await expect_dns(dc1, "q.query", ["10.2.0.1"])
        await dc1.register("web", address="10.1.0.1")
        assert await dig(dc1, "q.query") == ["10.1.0.1"]
        assert await execute(dc1, "q") == ("dc1", 0, ["10.1.0.1"])


async def test_the_nearest_datacenter_is_tried_first(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2, dc3 = await sites.start("dc2"), await sites.start("dc3")
        await dc2.register("web", address="10.2.0.1")
        await dc3.register("web", address="10.3.0.1")
        dc1 = await start_with_dns(sites, {"dc2": await sites.wire(dc2, delay_s=0.3), "dc3": dc3})
        await dc1.until_up("dc2", "dc3")
        await create_query(dc1, "q", {"NearestN": 1, "Datacenters": ["dc2"]})
        assert await execute(dc1, "q") == ("dc3", 1, ["10.3.0.1"])
        await dc3.register("web", address="10.3.0.1", status="critical")
        await expect_dns(dc1, "q.query", ["10.2.0.1"])
        assert await execute(dc1, "q") == ("dc2", 2, ["10.2.0.1"])


async def endpoints(site, version="", token=None):
    """Return the version and the addresses of the cluster web, once the version differs."""
    body = {"resource_names": ["web"], "version_info": version}
    headers = {"x-envoy-expected-rq-timeout-ms": "30000"}
    found = (await site.request("POST", "/v3/discovery:endpoints", body, headers=headers, token=token)).json
    places = [one for place in found["resources"][0]["endpoints"] for one in place["lb_endpoints"]]
    return found["version_info"], [one["endpoint"]["address"]["socket_address"]["address"] for one in places]


async def test_xds_clients_are_woken_by_copies_and_links(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.xds.cache._POLL_S", 600.0)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        await dc2.register("web", address="10.2.0.1")
        wire = await sites.wire(dc2)
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_up("dc2")
        resolver = {"Kind": "service-resolver", "Name": "web", "Failover": {"*": {"Datacenters": ["dc2"]}}}
        assert "Warning" not in (await dc1.put("/v1/config", resolver)).headers
        version, found = await endpoints(dc1)
        assert found == ["10.2.0.1"]
        for change, expected in (
            (lambda: dc2.register("web", address="10.2.0.2"), ["10.2.0.2"]),
            (wire.drop, []),
            (wire.restore, ["10.2.0.2"]),
            (lambda: dc1.register("web", address="10.1.0.1"), ["10.1.0.1"]),
        ):
            waiting = asyncio.ensure_future(endpoints(dc1, version))
            await dc1.get("/livez")
            if pending := change():
                await pending
            version, found = await waiting
            assert found == expected


async def test_the_links_token_grants_callers_nothing(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        await dc2.register("web", address="10.2.0.1")
        dc1 = await start_with_dns(sites, {"dc2": dc2}, {"dc2": ROOT}, acl="deny")
        await dc1.until_up("dc2")
        blind = (await dc1.create_token(EVERY))[0]["SecretID"]
        reader = (await dc1.create_token(EVERY + 'service "web" { policy = "read" }'))[0]["SecretID"]
        await create_query(dc1, "plain", {"NearestN": 1}, ROOT)
        await create_query(dc1, "own", {"NearestN": 1}, ROOT, Token=reader)
        resolver = {"Kind": "service-resolver", "Name": "web", "Redirect": {"Datacenter": "dc2"}}
        assert (await dc1.put("/v1/config", resolver, token=ROOT)).json
        for token, visible in ((blind, []), (reader, ["10.2.0.1"]), (blind, [])):
            assert (await dc1.put("/v1/agent/token/dns", {"Token": token}, token=ROOT)).status == 200
            for name in ("web.service.dc2", "web.service.all", "plain.query"):
                assert await dig(dc1, name) == (visible or "NXDOMAIN")
            assert await dig(dc1, "own.query") == ["10.2.0.1"]
            assert (await execute(dc1, "plain", token))[2] == visible
            assert (await execute(dc1, "own", token))[2] == ["10.2.0.1"]
            assert (await endpoints(dc1, token=token))[1] == visible


async def test_wan_addresses_are_translated_for_all_protocols(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        dc1 = await start_with_dns(sites, {"dc2": dc2}, translate_wan_addrs=True)
        tagged = {"wan": {"Address": "198.51.100.2", "Port": 8443}}
        await dc2.register("web", Address="10.2.0.1", TaggedAddresses=tagged)
        await dc1.register("own", Address="10.1.0.1", TaggedAddresses=tagged)
        node = {"Node": "n2", "Address": "10.2.0.9", "TaggedAddresses": {"wan": "198.51.100.9"}}
        assert (await dc2.put("/v1/catalog/register", node | {"Service": {"Service": "db"}})).json
        await dc1.until_copied(dc2)
        for mode in ("", "&consistent"):
            reply = await dc1.get(f"/v1/health/service/web?dc=dc2{mode}")
            service = reply.json[0]["Service"]
            assert (service["Address"], service["Port"]) == ("198.51.100.2", 8443)
            assert reply.headers["X-Consul-Translate-Addresses"] == "true"
            assert (await dc1.get(f"/v1/catalog/service/db?dc=dc2{mode}")).json[0][
                "Address"
            ] == "198.51.100.9"
        query = {"Name": "web", "Service": {"Service": "web", "Failover": {"NearestN": 1}}}
        assert (await dc1.request("POST", "/v1/query", query)).json
        reply = await dc1.get("/v1/query/web/execute")
        assert reply.json["Nodes"][0]["Service"]["Address"] == "198.51.100.2"
        assert reply.headers["X-Consul-Translate-Addresses"] == "true"
        assert await dig(dc1, "web.service.dc2") == ["198.51.100.2"]
        assert await dig(dc1, "db.service.dc2") == await dig(dc1, "n2.node.dc2") == ["198.51.100.9"]
        assert await dig(dc1, "own.service.all") == ["10.1.0.1"]
        resolver = {"Kind": "service-resolver", "Name": "web", "Redirect": {"Datacenter": "dc2"}}
        assert (await dc1.put("/v1/config", resolver)).json
        assert (await endpoints(dc1))[1] == ["198.51.100.2"]

        dc1.flags["translate-wan-addrs"] = "false"
        await dc1.relink({"dc2": dc2})
        await expect_dns(dc1, "web.service.dc2", ["10.2.0.1"])


@pytest.mark.slow
async def test_a_filter_sees_the_registered_address_in_a_copy_and_when_forwarded(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        dc1 = await sites.start("dc1", {"dc2": dc2}, translate_wan_addrs=True)
        tagged = {"wan": {"Address": "198.51.100.2", "Port": 8443}}
        # The second registration changes only what the translation hides.
        for address, port in (("10.2.0.1", 80), ("10.2.0.2", 81)):
            node = {"Node": "far", "Address": address, "TaggedAddresses": {"wan": "198.51.100.9"}}
            service = {"Service": "web", "Address": address, "Port": port, "TaggedAddresses": tagged}
            assert (await dc2.put("/v1/catalog/register", node | {"Service": service})).json
            await dc1.until_copied(dc2)
            filters = {
                "health/service/web": f'Node.Address == "{address}" and Service.Port == {port}',
                "catalog/service/web": f'Address == "{address}" and ServiceAddress == "{address}"',
                "catalog/services": f"ServicePort == {port}",
                "catalog/nodes": f'Address == "{address}"',
                "catalog/node/far": f"Port == {port}",
            }
            for path, text in filters.items():
                target = f"/v1/{path}?dc=dc2&filter={text}"
                copied = (await dc1.get(target)).json
                assert copied, path
                assert copied == (await dc1.get(f"{target}&consistent")).json


@pytest.mark.slow
async def test_dns_runs_a_prepared_query_of_a_linked_datacenter(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        dc1 = await start_with_dns(sites, {"dc2": dc2}, translate_wan_addrs=True)
        await dc1.until_up("dc2")
        await dc2.register("web", address="10.2.0.1")
        assert await dig(dc1, "find.query.dc2") == "NXDOMAIN"
        await create_query(dc2, "find", {}, DNS={"TTL": "7s"})
        assert await dig(dc1, "find.query.dc2") == ["10.2.0.1"]
        await dc1.until_copied(dc2)
        assert await dig(dc1, "find.query.dc2", "SRV") == await dig(dc1, "web.service.dc2", "SRV")
        await dc2.register("web", TaggedAddresses={"wan": {"Address": "198.51.100.2", "Port": 1}})
        server = ("127.0.0.1", dc1.server.dns_port)
        (record,) = (await asyncio.to_thread(dns_client.ask, server, "find.query.dc2.consul", "A"))["answer"]
        assert record["data"] == "198.51.100.2"
        assert record["ttl"] == 7
        await dc2.stop()
        assert await dig(dc1, "find.query.dc2") == "SERVFAIL"


@pytest.mark.slow
async def test_a_remote_prepared_query_runs_with_the_dns_token_unless_that_is_local(tmp_path, caplog):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        dc1 = await start_with_dns(sites, {"dc2": dc2}, {"dc2": ROOT}, acl="deny")
        await dc1.until_up("dc2")
        await dc2.register("web", address="10.2.0.1")
        await create_query(dc2, "find", {}, token=ROOT)

        async def use_new_token(**fields):
            secret = (await dc1.put("/v1/acl/token", fields, token=ROOT)).json["SecretID"]
            assert (await dc1.put("/v1/agent/token/dns", {"Token": secret}, token=ROOT)).status == 200
            return secret

        rules = EVERY + 'service "web" { policy = "read" }'
        assert await dig(dc1, "find.query.dc2") == "NXDOMAIN"
        secret = await use_new_token()
        assert await dig(dc1, "find.query.dc2") == "SERVFAIL"
        assert "DNS token was rejected" in caplog.text
        await dc2.create_token(rules, secret)
        assert await dig(dc1, "find.query.dc2") == ["10.2.0.1"]
        await dc2.create_token(rules, await use_new_token(Local=True))
        assert await dig(dc1, "find.query.dc2") == "NXDOMAIN"


@pytest.mark.slow
async def test_a_remote_prepared_query_never_uses_the_default_token_and_fails_with_a_deleted_one(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="deny")
        dc1 = await start_with_dns(sites, {"dc2": dc2}, {"dc2": ROOT}, acl="deny")
        await dc1.until_up("dc2")
        await dc2.register("web", address="10.2.0.1")
        await create_query(dc2, "find", {}, token=ROOT)
        token = (await dc1.put("/v1/acl/token", {}, token=ROOT)).json
        await dc2.create_token(EVERY + 'service "web" { policy = "read" }', token["SecretID"])
        answers = {}
        for kind in ("default", "dns"):
            await dc1.put(f"/v1/agent/token/{kind}", {"Token": token["SecretID"]}, token=ROOT)
            answers[kind] = await dig(dc1, "find.query.dc2")
        await dc1.request("DELETE", f"/v1/acl/token/{token['AccessorID']}", token=ROOT)
        answers["deleted"] = await dig(dc1, "find.query.dc2")
        assert answers == {"default": "NXDOMAIN", "dns": ["10.2.0.1"], "deleted": "SERVFAIL"}
