"""Requests that another datacenter handles."""

import asyncio
import gzip
import json
import os

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.asynchronous import until
from tests.certificates import Authority
from tests.datacenters.sites import ROOT, Sites, quick_links

NO_PATH = (500, "No path to datacenter")
SECRET = "00000000-0000-4000-8000-00000000bbbb"


def outcome(reply):
    return reply.status, reply.text


async def pair(sites, **flags):
    dc2 = await sites.start("dc2", **flags)
    dc1 = await sites.start("dc1", {"dc2": dc2}, {"dc2": ROOT} if "acl" in flags else None, **flags)
    await dc1.until_up("dc2")
    return dc1, dc2


async def relay(sites, site, intercept):
    """Return the address of an HTTP proxy to a site. `intercept(request, send)` handles forwarded requests."""
    session = await sites.enter_async_context(aiohttp.ClientSession())

    async def handle(request):
        async def send():
            headers = {name: value for name, value in request.headers.items() if name != "Transfer-Encoding"}
            url = f"http://{site.address}{request.path_qs}"
            return await session.request(request.method, url, data=await request.read(), headers=headers)

        if "X-Raftreg-Forwarded" in request.headers:
            return await intercept(request, send)
        async with await send() as stream:
            headers = {name: text for name, text in stream.headers.items() if name.startswith("X-")}
            response = web.StreamResponse(headers=headers)
            await response.prepare(request)
            async for chunk in stream.content.iter_any():
                await response.write(chunk)
        return response

    server = await sites.enter_async_context(RawTestServer(handle))
    return f"127.0.0.1:{server.port}"


async def test_only_the_remote_cluster_authorizes_with_the_callers_token(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites, acl="deny")
        for site in (dc1, dc2):
            assert (await site.put("/v1/agent/token/default", {"Token": ROOT}, token=ROOT)).status == 200
        assert (await dc2.put("/v1/kv/a", "x")).json
        for _ in range(3):
            assert (await dc2.get("/v1/kv/a?dc=dc2")).status == 200
            assert (await dc1.get("/v1/kv/a?dc=dc2")).status == 403
        assert (await dc1.put("/v1/kv/a?dc=dc2", "x")).status == 403
        assert (await dc1.get("/v1/acl/tokens?dc=dc2")).status == 403
        local, _ = await dc1.create_token('key_prefix "" { policy = "write" }')
        assert outcome(await dc1.put("/v1/kv/a?dc=dc2", "x", token=local["SecretID"])) == (
            403,
            "ACL not found",
        )

        rules = " ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in ("key", "node", "service"))
        await dc2.create_token(rules, SECRET)
        for size in (1, 10_000, 400_000):
            value = os.urandom(size)
            assert (await dc1.put("/v1/kv/a?dc=dc2", value, token=SECRET)).json
            assert (await dc1.get(f"/v1/kv/a?dc=dc2&raw&token={SECRET}")).body == value
            assert (await dc1.put("/v1/kv/a?dc=dc2", value)).status == 403
        large = {"Node": "x", "Address": "10.0.0.1", "Service": {"Service": "s", "Tags": ["t" * 100] * 50}}
        assert (await dc1.put("/v1/catalog/register", large | {"datacenter": "dc2"}, token=SECRET)).json
        assert (await dc1.put("/v1/catalog/register", large, token=SECRET)).status == 403
        assert len((await dc1.get("/v1/catalog/service/s?dc=dc2", token=ROOT)).json) == 1


async def test_unknown_and_twice_forwarded_requests_have_no_path(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, _ = await pair(sites)
        for path in ("kv/a?dc=DC2", "kv/a?dc=*", "raftreg/status?dc=x", "catalog/nodes?consistent&dc=x"):
            assert outcome(await dc1.get(f"/v1/{path}")) == NO_PATH
        entry = {"Kind": "service-defaults", "Name": "web"}
        assert outcome(await dc1.put("/v1/config?dc=x", entry)) == NO_PATH
        assert outcome(await dc1.put("/v1/catalog/register", {"Datacenter": "x", "Node": "n"})) == NO_PATH
        assert outcome(await dc1.get("/v1/kv/a?dc=dc2", headers={"X-Raftreg-Forwarded": "dc0"})) == NO_PATH
        node = {"Node": "n", "Address": "10.0.0.1", "NodeMeta": {"datacenter": "dc2"}}
        assert (await dc1.put("/v1/catalog/register", node)).json
        assert (await dc1.get("/v1/catalog/node/n")).json


async def test_a_node_without_links_does_not_apply_writes_for_another_datacenter(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="allow")
        for method, path in (
            ("DELETE", "raftreg/acl/missing"),
            ("GET", "raftreg/status"),
            ("GET", "acl/token/self"),
            ("POST", "acl/logout"),
        ):
            assert outcome(await dc2.request(method, f"/v1/{path}?dc=dc3", token=ROOT)) == NO_PATH, path
        # It arrives here if an address of dc2 is listed for dc3 by mistake.
        entry, marked = {"Kind": "service-defaults", "Name": "web"}, {"X-Raftreg-Forwarded": "dc1"}
        assert outcome(await dc2.put("/v1/config?dc=dc3", entry, headers=marked)) == NO_PATH
        assert (await dc2.put("/v1/config?dc=dc2", entry, headers=marked)).json


async def test_the_datacenter_in_a_body_is_read_like_any_other_field(tmp_path):
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites)
        for number, field in enumerate(
            (
                r'"\u0044atacenter": "dc2"',
                r'"DATACENTER": "dc\u0032"',
                r'"Datacenter": "dc1", "d\u0061tacenter": "dc2"',
            )
        ):
            body = f'{{{field}, "Node": "x{number}", "Address": "10.0.0.1"}}'
            assert (await dc1.put("/v1/catalog/register", body)).json
            assert [bool(one.server.state.catalog.host(f"x{number}")) for one in (dc1, dc2)] == [False, True]


async def test_identical_requests_are_forwarded_each_time(tmp_path):
    """Neither the response cache, shared waits nor direct writes treat them as local."""
    async with Sites(tmp_path) as sites:
        dc1, dc2 = await pair(sites)
        await dc1.put("/v1/kv/a%20b", "local")
        for value in ("1", "2", "3"):
            await dc1.put("/v1/kv/a%20b?dc=dc2", value)
            reply = await dc1.get("/v1/kv/a%20b?raw&dc=dc2")
            assert reply.text == value
        waiting = asyncio.gather(*(dc1.get(f"/v1/kv/a%20b?raw&dc=dc2&index={reply.index}") for _ in range(3)))
        await dc1.put("/v1/kv/a%20b", "still local")
        await dc2.put("/v1/kv/a%20b", "4" * 5000)
        assert [reply.text for reply in await waiting] == ["4" * 5000] * 3
        assert (await dc1.get("/v1/kv/a%20b?raw")).text == "still local"


async def test_a_write_is_retried_at_the_next_address_and_applied_once(tmp_path):
    seen = []

    async def lose_the_first_response(request, send):
        seen.append(request)
        async with await send() as response:
            if len(seen) == 1:
                request.transport.abort()
            return web.Response(status=response.status, body=await response.read())

    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", acl="allow")
        addresses = [await relay(sites, dc2, lose_the_first_response) for _ in range(2)]
        dc1 = await sites.start("dc1", {"dc2": addresses})
        await dc1.until_up("dc2")
        await until(lambda: dc2.server.state.catalog.host("n0"))
        created = (await dc1.put("/v1/session/create?dc=dc2", {"Checks": []})).json
        assert [session["ID"] for session in (await dc2.get("/v1/session/list")).json] == [created["ID"]]
        assert {request.host for request in seen} == set(addresses)
        assert {request.headers["X-Raftreg-Forwarded"] for request in seen} == {"dc1"}

        seen.clear()
        value = os.urandom(300_000)
        assert (await dc1.put("/v1/kv/a?dc=dc2&cas=0", value, headers={"Idempotency-Key": "mine"})).json
        assert [request.headers["Idempotency-Key"] for request in seen] == ["mine", "mine"]
        assert (await dc2.get("/v1/kv/a?raw")).body == value

        for method, path, body, listing in (
            ("PUT", "acl/policy", {"Name": "once"}, "acl/policies"),
            ("PUT", "acl/token", {"Description": "once"}, "acl/tokens"),
            ("POST", "query", {"Name": "once", "Service": {"Service": "web"}}, "query"),
            ("PUT", "event/fire/once", "", "event/list"),
            ("PUT", "config", {"Kind": "service-defaults", "Name": "once"}, "config/service-defaults"),
        ):
            seen.clear()
            result = (await dc1.request(method, f"/v1/{path}?dc=dc2&cas=0", body, token=ROOT)).json
            listed = (await dc2.get(f"/v1/{listing}", token=ROOT)).text
            assert (len(seen), listed.count('"once"')) == (2, 1)
            assert result is True or result.get("ID", result.get("AccessorID")) in listed, path

        seen.clear()
        reply = await dc1.put(
            "/v1/snapshot?dc=dc2", (await dc2.get("/v1/snapshot", token=ROOT)).body, token=ROOT
        )
        assert (reply.status, len(seen)) == (500, 1)
        assert reply.text.startswith("rpc error")


async def test_a_request_leaves_a_silent_address_with_the_link(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    monkeypatch.setattr("raftreg.datacenters.link.DOWN_S", 30.0)
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2")
        wires = [await sites.wire(dc2) for _ in range(2)]
        dc1 = await sites.start("dc1", {"dc2": wires})
        await dc1.until_up("dc2")
        next(wire for wire in wires if wire.address == str(dc1.datacenters.links["dc2"].address)).drop()
        async with asyncio.timeout(20):
            assert (await dc1.put("/v1/kv/a?dc=dc2", "x")).json


async def test_requests_end_when_the_link_goes_down(tmp_path, monkeypatch):
    quick_links(monkeypatch)
    async with Sites(tmp_path) as sites:
        wire = await sites.wire(await sites.start("dc2"))
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_up("dc2")
        wire.drop()
        read, write = await asyncio.gather(
            dc1.get("/v1/kv/a?dc=dc2&index=99&wait=5m"), dc1.put("/v1/kv/a?dc=dc2", "x")
        )
        assert outcome(read) == NO_PATH
        assert write.text.startswith("rpc error: outcome unknown: datacenter dc2: ")
        assert outcome(await dc1.put("/v1/kv/a?dc=dc2", "x")) == NO_PATH
        assert (await dc1.get("/readyz")).status == 200
        wire.restore()
        await dc1.until_up("dc2")
        assert (await dc1.put("/v1/kv/a?dc=dc2", "x")).json


async def test_a_stopping_node_ends_forwarded_blocking_queries(tmp_path):
    async with Sites(tmp_path) as sites:
        wire = await sites.wire(await sites.start("dc2"))
        dc1 = await sites.start("dc1", {"dc2": wire})
        await dc1.until_up("dc2")
        waiting = asyncio.ensure_future(dc1.get("/v1/kv/a?dc=dc2&index=99&wait=5m"))
        await until(lambda: wire.connections == 3)
        await dc1.stop()
        assert outcome(await waiting) == (503, "this node is stopping")


async def test_snapshots_and_events_are_streamed(tmp_path):
    async with Sites(tmp_path) as sites, aiohttp.ClientSession() as session:
        dc1, dc2 = await pair(sites)
        async with session.get(f"http://{dc1.address}/v1/raftreg/events?dc=dc2&since=1") as events:
            await dc2.put("/v1/kv/streamed", "x")
            while b"streamed" not in (line := await events.content.readline()):
                assert line
        for number in range(4):
            await dc2.put(f"/v1/kv/{number}", os.urandom(400_000))
        snapshot = (await dc1.get("/v1/snapshot?dc=dc2")).body
        assert len(gzip.decompress(snapshot)) > 1_600_000
        await dc2.request("DELETE", "/v1/kv/?recurse")

        async def chunked():
            yield snapshot

        async with session.put(f"http://{dc1.address}/v1/snapshot?dc=dc2", data=chunked()) as restored:
            assert restored.status == 200
        assert len((await dc2.get("/v1/kv/?keys")).json) == 5
        assert (await dc1.get("/v1/kv/?keys")).json == []


async def test_a_cut_response_does_not_look_complete(tmp_path):
    async def cut(request, send):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"the beginning")
        request.transport.close()
        return response

    async with Sites(tmp_path) as sites:
        dc1 = await sites.start("dc1", {"dc2": await relay(sites, await sites.start("dc2"), cut)})
        await dc1.until_up("dc2")
        for path in ("snapshot?dc=dc2", "kv/?recurse&dc=dc2", "catalog/nodes?consistent&dc=dc2"):
            with pytest.raises(aiohttp.ClientError):
                await dc1.get(f"/v1/{path}")
        assert (await dc1.put("/v1/txn?dc=dc2", [])).text.startswith("rpc error")


async def test_both_audit_logs_record_a_forwarded_request(tmp_path):
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", audit_file=tmp_path / "dc2.log")
        dc1 = await sites.start("dc1", {"dc2": dc2}, audit_file=tmp_path / "dc1.log")
        await dc1.until_up("dc2")
        await dc1.put("/v1/kv/a?dc=dc2", "x", headers={"X-Request-Id": "one"})
        await dc1.get("/v1/kv/a?dc=dc2", headers={"X-Request-Id": "two"})
    for name, field, other in (("dc1", "forwarded_to", "dc2"), ("dc2", "forwarded_from", "dc1")):
        events = map(json.loads, (tmp_path / f"{name}.log").read_text().splitlines())
        found = [(event["id"], event["method"], event["status"], event[field]) for event in events]
        assert found == [("one", "PUT", 200, other), ("two", "GET", 200, other)]


async def test_forwarding_over_https_with_a_delay(tmp_path):
    authority = Authority(tmp_path)
    certificate, key = authority.issue("dc2")
    async with Sites(tmp_path) as sites:
        dc2 = await sites.start("dc2", https="127.0.0.1:0", tls_cert_file=certificate, tls_key_file=key)
        wire = await sites.wire(dc2.server.https_port, delay_s=0.08)
        links = {"dc2": f"https://{wire.address}"}
        dc1 = await sites.start("dc1", links, datacenter_ca_file=authority.files.certificate)
        await dc1.until_up("dc2")
        assert (await dc1.put("/v1/kv/a?dc=dc2", "x", headers={"Origin": f"http://{dc1.address}"})).json
        assert (
            await dc1.put("/v1/kv/a?dc=dc2", "y", headers={"Origin": "http://other.example"})
        ).status == 403
        assert (await dc1.get("/v1/kv/a?dc=dc2&raw")).text == "x"
        node = {"Node": "new", "Address": "10.0.0.1"}
        assert (await dc1.put("/v1/txn?dc=dc2", [{"Node": {"Verb": "set", "Node": node}}])).json
        assert (await dc1.get("/v1/catalog/node/new?dc=dc2")).json
        assert (await dc1.put("/v1/kv/a?dc=dc2", bytes(600_000))).status == 413
