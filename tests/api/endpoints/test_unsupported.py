"""Endpoints of features that raftreg lacks: federation, service mesh and Consul Enterprise."""

import asyncio

import pytest

from tests.api.in_process import Node, run
from tests.asynchronous import async_test


@pytest.mark.real_time
@pytest.mark.parametrize(
    "target",
    [
        "/v1/peerings",
        "/v1/exported-services",
        "/v1/imported-services",
        "/v1/catalog/gateway-services/web",
        "/v1/health/ingress/web",
    ],
)
@async_test(run)
async def test_empty_lists_support_blocking_queries(node: Node, *, target: str) -> None:
    """Without an index, clients would poll in a busy loop."""
    reply = await node.get(target)
    assert (200, [], "true") == (reply.status, reply.json, reply.headers["X-Consul-KnownLeader"])
    index = reply.headers["X-Consul-Index"]
    waiting = asyncio.create_task(node.get(f"{target}?index={index}&wait=50ms"))
    await node.put("/v1/agent/service/register", {"Name": "web"})
    assert not waiting.done()
    assert ([], index) == ((await waiting).json, (await waiting).headers["X-Consul-Index"])


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "/v1/connect/ca/roots"),
        ("GET", "/v1/connect/ca/configuration"),
        ("POST", "/v1/connect/intentions"),
        ("DELETE", "/v1/connect/intentions/exact?source=a&destination=b"),
        ("GET", "/v1/agent/connect/ca/leaf/web"),
        ("POST", "/v1/agent/connect/authorize"),
        ("GET", "/v1/discovery-chain/web"),
        ("POST", "/v1/discovery-chain/web"),
    ],
)
@async_test(run)
async def test_mesh_endpoints_return_consuls_error_text(node: Node, *, method: str, target: str) -> None:
    reply = await node.call(method, target)
    text = "Connect must be enabled in order to use this endpoint"
    assert (500, text) == (reply.status, reply.text)


@pytest.mark.parametrize(
    ("method", "target", "feature"),
    [
        ("POST", "/v1/peering/token", "cluster peering"),
        ("DELETE", "/v1/peering/west", "cluster peering"),
        ("GET", "/v1/namespaces", "namespaces"),
        ("PUT", "/v1/namespace", "namespaces"),
        ("GET", "/v1/partition/web", "admin partitions"),
        ("GET", "/v1/operator/license", "licenses"),
        ("GET", "/v1/operator/segment", "network segments"),
        ("PUT", "/v1/operator/area/a/join", "network areas"),
        ("GET", "/v1/internal/ui/services", "Consul's internal API"),
    ],
)
@async_test(run)
async def test_paths_of_missing_features_name_them(
    node: Node, *, method: str, target: str, feature: str
) -> None:
    """The status is 404, by which clients detect that a feature is missing."""
    reply = await node.call(method, target)
    assert (404, f"raftreg does not support {feature}") == (reply.status, reply.text)


_HOST = {"Node": "h", "Address": "10.0.0.1"}
_PEER = {"PeerName": "west"}


@pytest.mark.parametrize(
    ("request_line", "body", "feature"),
    [
        ("PUT /v1/kv/a?peer=west", None, "cluster peering"),
        ("GET /v1/agent/services?peer=west", None, "cluster peering"),
        ("GET /v1/health/service/a?sameness-group=all", None, "Sameness groups"),
        ("PUT /v1/catalog/register", _HOST | _PEER, "cluster peering"),
        ("PUT /v1/catalog/register", _HOST | {"Service": {"Service": "a", **_PEER}}, "cluster peering"),
        ("PUT /v1/catalog/register", _HOST | {"Check": {"Name": "a", **_PEER}}, "cluster peering"),
        ("PUT /v1/catalog/register", _HOST | {"Namespace": "a"}, "Namespaces"),
        ("PUT /v1/catalog/deregister", {"Node": "n1", **_PEER}, "cluster peering"),
        ("PUT /v1/txn", [{"Node": {"Verb": "set", "Node": _HOST | _PEER}}], "cluster peering"),
        ("PUT /v1/agent/service/register", {"Name": "a", "AI": {"Role": "a"}}, "AI roles"),
        ("PUT /v1/session/create", {"ServiceChecks": [{"ID": "a", "Namespace": "a"}]}, "Namespaces"),
        ("PUT /v1/coordinate/update", {"Node": "n1", "Partition": "a"}, "Partitions"),
        ("POST /v1/query", {"Service": {"Service": "a", "SamenessGroup": "all"}}, "sameness groups"),
        ("POST /v1/query", {"Service": {"Failover": {"Targets": [{"Peer": "west"}]}}}, "cluster peering"),
        ("PUT /v1/config", {"Kind": "http-route", "Name": "a"}, "API gateways"),
    ],
)
@async_test(run)
async def test_parameters_and_fields_of_missing_features_name_them(
    node: Node, *, request_line: str, body: object, feature: str
) -> None:
    """Nothing is written."""
    index = node.registry.state.index
    reply = await node.call(*request_line.split(), body)
    assert (400, True, index) == (reply.status, feature in reply.text, node.registry.state.index), reply


@async_test(run)
async def test_events_are_fired_by_post_too(node: Node) -> None:
    """Spring Cloud Consul sends them so."""
    assert 200 == (await node.call("POST", "/v1/event/fire/refresh", b"all")).status
    assert ["refresh"] == [event["Name"] for event in await node.rows("/v1/event/list")]
