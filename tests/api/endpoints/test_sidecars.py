"""Connect.SidecarService: a proxy that is registered and deregistered with its service."""

import asyncio

import pytest

from raftreg.api.endpoints.agent.check_restrictions import SCRIPTS_DISABLED
from raftreg.state.commands import LevelRaise
from raftreg.versions import INSTANCES, LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

_WEB = {"Name": "web", "ID": "w1", "Port": 80, "Address": "10.0.0.5", "Tags": ["a"], "Meta": {"b": "c"}}


async def _register(node: Node, sidecar: object, **fields: object) -> tuple[int, str]:
    """Register a service with this sidecar, in a cluster whose members all support sidecars."""
    await node.registry.write(LevelRaise(LEVEL_MAX))
    body = {**_WEB, "Connect": {"SidecarService": sidecar}, **fields}
    reply = await node.put("/v1/agent/service/register", body)
    return reply.status, reply.text


@async_test(run)
async def test_sidecar_inherits_defaults_from_its_service(node: Node) -> None:
    assert (200, "") == await _register(node, {})
    services = await node.table("/v1/agent/services")
    assert {"w1", "w1-sidecar-proxy"} == services.keys()
    assert "Connect" not in services["w1"]
    proxy = services["w1-sidecar-proxy"]
    expected = {
        "Kind": "connect-proxy",
        "Service": "web-sidecar-proxy",
        "Address": "10.0.0.5",
        "Port": 21000,
        "Tags": ["a"],
        "Meta": {"b": "c"},
    }
    assert expected == {name: proxy[name] for name in expected}
    target = {
        "DestinationServiceName": "web",
        "DestinationServiceID": "w1",
        "LocalServiceAddress": "127.0.0.1",
        "LocalServicePort": 80,
    }
    assert {"MeshGateway": {}, "Expose": {}, **target} == proxy["Proxy"]
    checks = (await node.table("/v1/agent/checks")).values()
    assert [
        ("Connect Sidecar Listening", "tcp", "w1-sidecar-proxy"),
        ("Connect Sidecar Aliasing w1", "alias", "w1-sidecar-proxy"),
    ] == [(check["Name"], check["Type"], check["ServiceID"]) for check in checks]


@async_test(run)
async def test_explicit_sidecar_fields_override_the_defaults(node: Node) -> None:
    sidecar = {
        "Name": "p",
        "Port": 9,
        "Tags": ["x"],
        "Proxy": {"LocalServicePort": 7},
        "Check": {"TTL": "9s"},
    }
    assert (200, "") == await _register(node, sidecar)
    proxy = (await node.table("/v1/agent/services"))["w1-sidecar-proxy"]
    assert ("p", 9, ["x"]) == (proxy["Service"], proxy["Port"], proxy["Tags"])
    assert isinstance(proxy["Proxy"], dict)
    assert 7 == proxy["Proxy"]["LocalServicePort"]
    assert ["service:w1-sidecar-proxy"] == list(await node.table("/v1/agent/checks"))


@async_test(run)
async def test_sidecars_on_one_host_get_distinct_stable_ports(node: Node) -> None:
    names = [f"w{number}" for number in range(5)]
    await asyncio.gather(*(_register(node, {}, ID=name) for name in names))
    before = await node.table("/v1/agent/services")
    ports = {name: before[f"{name}-sidecar-proxy"]["Port"] for name in names}
    assert set(range(21000, 21005)) == set(ports.values())
    await _register(node, {}, ID="w2")
    await _register(node, {}, ID="other", Address="10.0.0.6")
    after = await node.table("/v1/agent/services")
    assert ports == {name: after[f"{name}-sidecar-proxy"]["Port"] for name in names}
    assert 21000 == after["other-sidecar-proxy"]["Port"]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/agent/service/deregister/w1", None),
        ("/v1/catalog/deregister", {"Node": "n1", "ServiceID": "w1"}),
    ],
)
@async_test(run)
async def test_sidecar_is_deregistered_with_its_service(node: Node, *, path: str, body: object) -> None:
    await _register(node, {})
    await _register(node, {}, ID="w2")
    assert 200 == (await node.put(path, body)).status
    assert {"w2", "w2-sidecar-proxy"} == (await node.table("/v1/agent/services")).keys()
    checks = (await node.table("/v1/agent/checks")).values()
    assert {"w2-sidecar-proxy"} == {check["ServiceID"] for check in checks}


@pytest.mark.parametrize(
    ("sidecar", "said"),
    [
        ({"ID": "x"}, "Invalid SidecarService: its ID is always w1-sidecar-proxy: leave it out"),
        ({"Connect": {"SidecarService": {}}}, "Invalid SidecarService: a sidecar cannot have one of its own"),
        ({"Foo": 1}, 'Request decode failed: json: unknown field "Foo"'),
        ({"Check": {"HTTP": "x"}}, "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks"),
    ],
)
@async_test(run)
async def test_invalid_sidecar_rejects_the_whole_registration(
    node: Node, *, sidecar: object, said: str
) -> None:
    assert (400, said) == await _register(node, sidecar)
    assert {} == await node.table("/v1/agent/services")


@async_test(run)
async def test_sidecar_script_checks_must_be_enabled(node: Node) -> None:
    assert (500, SCRIPTS_DISABLED) == await _register(node, {"Check": {"Args": ["true"], "Interval": "9s"}})
    assert {} == await node.table("/v1/agent/services")


@async_test(run)
async def test_sidecar_needs_all_members_upgraded(node: Node) -> None:
    """An earlier release would not deregister it with its service."""
    reply = await node.put("/v1/agent/service/register", {**_WEB, "Connect": {"SidecarService": {}}})
    said = f"Connect.SidecarService needs feature level {INSTANCES}, and the cluster is at 1"
    assert (409, said) == (reply.status, reply.text.partition(". The level")[0])
