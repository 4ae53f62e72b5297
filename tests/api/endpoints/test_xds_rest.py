"""xDS over REST: Envoy's long polls return when a resource changes."""

import asyncio

import pytest

from raftreg.xds.fault_injection import Fault
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

PATH = "/v3/discovery:endpoints"
PATIENT = {"x-envoy-expected-rq-timeout-ms": "60000"}
WEB = {"Name": "web", "Port": 80}


async def ask(node, version="", headers=None, kind="endpoints", names=("web",)):
    """One request as Envoy sends it."""
    body = {"version_info": version, "resource_names": names, "node": {"id": "x", "extensions": [{}]}}
    return await node.call("POST", f"/v3/discovery:{kind}", body, headers)


@pytest.mark.real_time
@async_test(run)
async def test_poll_is_held_until_its_endpoints_change(node: Node):
    first = await ask(node)
    assert (200, []) == (first.status, first.json["resources"][0]["endpoints"])
    held = [asyncio.create_task(ask(node, first.json["version_info"], PATIENT)) for _ in range(3)]
    await node.put("/v1/agent/service/register", {"Name": "db", "Port": 1})
    done, _ = await asyncio.wait(held, timeout=0.1)
    assert not done
    await node.put("/v1/agent/service/register", WEB)
    async with asyncio.timeout(5):
        answers = await asyncio.gather(*held)
    assert {200} == {answer.status for answer in answers}
    assert 1 == len({answer.json["version_info"] for answer in answers} - {first.json["version_info"]})


@pytest.mark.real_time
@async_test(run)
async def test_unchanged_poll_returns_before_the_client_times_out(node: Node):
    version = (await ask(node)).json["version_info"]
    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(2):
        assert 304 == (await ask(node, version)).status
        assert 304 == (await ask(node, version, {"x-envoy-expected-rq-timeout-ms": "200"})).status
    assert 0.1 < asyncio.get_running_loop().time() - began


@async_test(run)
async def test_fields_may_be_in_camel_case_and_names_a_wildcard(node: Node):
    """Protobuf's JSON allows both spellings."""
    await node.put("/v1/agent/service/register", WEB)
    found = (await node.call("POST", PATH, {"resourceNames": ["web"]})).json
    assert ["web"] == [one["cluster_name"] for one in found["resources"]]
    again = {"resourceNames": ["web"], "versionInfo": found["version_info"]}
    assert 304 == (await node.call("POST", PATH, again)).status
    assert 2 == len((await ask(node, kind="clusters", names=["*"])).json["resources"])


@pytest.mark.real_time
@async_test(run)
async def test_routes_to_a_new_cluster_come_after_that_cluster(node: Node):
    """Envoy polls for both separately, and needs time to load the cluster."""
    await node.put("/v1/agent/service/register", WEB)
    held = {}
    for kind in ("routes", "clusters"):
        version = (await ask(node, kind=kind, names=())).json["version_info"]
        held[kind] = asyncio.create_task(ask(node, version, PATIENT, kind, ()))
    entry = {"Kind": "service-resolver", "Name": "web", "Subsets": {"v1": {}}, "DefaultSubset": "v1"}
    await node.put("/v1/config", entry)
    assert "web/v1" in (await held["clusters"]).text
    await asyncio.sleep(0.05)
    assert not held["routes"].done()
    assert "web/v1" in (await held["routes"]).text


@async_test(run)
async def test_shutdown_releases_waiting_clients(node: Node):
    version = (await ask(node)).json["version_info"]
    held = asyncio.create_task(ask(node, version, PATIENT))
    await asyncio.sleep(0.01)
    await node.registry.stop()
    async with asyncio.timeout(5):
        assert 304 == (await held).status


@pytest.mark.real_time
@async_test(run)
async def test_fault_start_and_expiry_reach_clients_immediately(node: Node):
    await node.put("/v1/agent/service/register", WEB)
    before = await ask(node, kind="routes", names=())
    held = asyncio.create_task(ask(node, before.json["version_info"], PATIENT, "routes", ()))
    await asyncio.sleep(0.01)
    fault = Fault(0.0, 503, 100.0, node.context.clock.wall() + 0.3)
    await node.put("/v1/kv/raftreg/faults/web", fault.json())
    async with asyncio.timeout(5):
        during = await held
        assert "503" in during.text
        assert fault.json() == (await node.get("/v1/raftreg/explain/web")).json["Fault"]
        after = await ask(node, during.json["version_info"], PATIENT, "routes", ())
    assert before.json == after.json
    assert (await node.get("/v1/raftreg/explain/web")).json["Fault"] is None


@pytest.mark.parametrize(
    ("body", "headers", "text"),
    [
        (b"[", {}, "not a valid DiscoveryRequest"),
        ({"version_info": 1}, {}, "not a valid DiscoveryRequest"),
        ({}, {"x-envoy-expected-rq-timeout-ms": "soon"}, "not a number of milliseconds"),
        ({"node": {"metadata": {"listen": "nowhere"}}}, {}, "node.metadata.listen"),
        ({"node": {"metadata": {"listen": "web.example:80"}}}, {}, "not an IP address"),
    ],
)
@async_test(run)
async def test_malformed_requests_are_rejected(node: Node, *, body, headers, text):
    reply = await node.call("POST", "/v3/discovery:listeners", body, headers)
    assert 400 == reply.status
    assert text in reply.text
