"""Fields that current Consul clients send: storage, snapshots, filters and validation."""

import pytest

from raftreg.state import State
from raftreg.state.commands import LevelRaise
from raftreg.versions import INSTANCES, LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

_LOCALITY = {"Region": "eu", "Zone": "eu-1"}
_PORTS = [{"name": "admin", "port": 81}, {"name": "http", "port": 80, "default": True}]
_SERVICE = {
    "ID": "web-1",
    "Service": "web",
    "Ports": _PORTS,
    "SocketPath": "/run/web",
    "Locality": _LOCALITY,
    "PeerName": "",
    "Datacenter": "dc1",
    "Partition": "default",
}
_CHECK = {
    "CheckID": "c",
    "Name": "c",
    "ServiceID": "web-1",
    "ExposedPort": 21500,
    "PeerName": "",
    "Definition": {"TCP": "a:1", "TCPUseTLS": True, "OSService": "web", "Interval": "10s", "Unknown": 1},
}
_NODE = {"Node": "h", "Address": "10.0.0.1", "Locality": _LOCALITY, "PeerName": "", "Partition": ""}


async def _register(node: Node) -> None:
    """Register a node with all these fields, in a cluster whose members all support them."""
    await node.registry.write(LevelRaise(LEVEL_MAX))
    reply = await node.put("/v1/catalog/register", {**_NODE, "Service": _SERVICE, "Checks": [_CHECK]})
    assert 200 == reply.status, reply.text


def _expect(wanted: dict[str, object], shown: object) -> None:
    """Each of the fields is there as it was given."""
    assert isinstance(shown, dict)
    assert wanted == {name: shown.get(name) for name in wanted}


@async_test(run)
async def test_new_fields_are_returned_and_survive_a_snapshot(node: Node) -> None:
    await _register(node)
    restarted = State()
    restarted.load(node.registry.state.dump())
    assert node.registry.state.digest() == restarted.digest()
    (row,) = await node.rows("/v1/health/service/web")
    _expect({"Locality": _LOCALITY}, row["Node"])
    given = {name: _SERVICE[name] for name in ("Ports", "SocketPath", "Locality", "Datacenter")}
    _expect({**given, "Port": 80}, row["Service"])
    (flat,) = await node.rows("/v1/catalog/service/web")
    _expect({"ServicePort": 80, "ServicePorts": _PORTS, "ServiceSocketPath": "/run/web"}, flat)
    (check,) = await node.rows("/v1/health/checks/web")
    definition = {"TCP": "a:1", "TCPUseTLS": True, "OSService": "web", "Interval": "10s"}
    beside = {"Interval": "10s", "Timeout": "", "ExposedPort": 21500}
    _expect({**beside, "Definition": definition}, check)


@async_test(run)
async def test_agent_shows_check_interval_timeout_and_datacenter(node: Node) -> None:
    checks = [{"CheckID": "t", "TTL": "30s"}, {"CheckID": "h", "TCP": "a:1", "Interval": "90s"}]
    service = {"Name": "web", "Checks": checks, "Connect": {"Unknown": 1}}
    assert 200 == (await node.put("/v1/agent/service/register", service)).status
    shown = await node.table("/v1/agent/checks")
    _expect({"Interval": "", "Timeout": "", "ExposedPort": 0}, shown["t"])
    _expect({"Interval": "1m30s", "Timeout": "", "ExposedPort": 0}, shown["h"])
    assert ["Interval", "Timeout", "ExposedPort", "Definition"] == list(shown["t"])[10:14]
    _expect({"Datacenter": "dc1"}, (await node.table("/v1/agent/services"))["web"])


@pytest.mark.parametrize(
    ("path", "selector"),
    [
        ("/v1/health/service/web", 'Service.PeerName == ""'),
        ("/v1/health/service/web", 'Node.PeerName == ""'),
        ("/v1/health/service/web", 'Node.Locality.Zone == "eu-1"'),
        ("/v1/health/service/web", 'Service.Proxy.Mode == ""'),
        ("/v1/health/service/web", "Service.Proxy.TransparentProxy.DialedDirectly == false"),
        ("/v1/health/checks/web", "Definition.TCPUseTLS == true"),
        ("/v1/health/checks/web", 'Partition == ""'),
        ("/v1/catalog/service/web", 'ServiceLocality.Region == "eu"'),
        ("/v1/health/service/web", 'Service.SocketPath == "/run/web"'),
        ("/v1/health/service/web", "Checks.ExposedPort == 21500"),
        ("/v1/health/checks/web", 'Interval == "10s"'),
        ("/v1/health/checks/web", 'Timeout == ""'),
        ("/v1/catalog/service/web", 'ServiceSocketPath == "/run/web"'),
    ],
)
@async_test(run)
async def test_new_fields_can_be_used_in_filters(node: Node, *, path: str, selector: str) -> None:
    await _register(node)
    for text, count in ((selector, 1), (f"not ({selector})", 0)):
        escaped = text.replace(" ", "%20").replace("=", "%3D").replace('"', "%22")
        assert count == len(await node.rows(f"{path}?filter={escaped}"))


@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("PUT", "/v1/catalog/register", {**_NODE, "Partition": "a"}, "Partition"),
        (
            "PUT",
            "/v1/catalog/register",
            {"Node": "h", "Address": "a", "Check": {"Namespace": "a"}},
            "Namespace",
        ),
        ("PUT", "/v1/catalog/deregister", {"Node": "h", "Namespace": "a"}, "Namespace"),
        ("PUT", "/v1/agent/service/register", {"Name": "web", "Namespace": "a"}, "Namespace"),
        ("PUT", "/v1/agent/check/register", {"Name": "c", "TTL": "9s", "Partition": "a"}, "Partition"),
        ("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "a", "Namespace": "a"}}], "Namespace"),
        ("PUT", "/v1/session/create", {"Namespace": "a"}, "Namespace"),
        ("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web", "Partition": "a"}}, "Partition"),
    ],
)
@async_test(run)
async def test_other_namespaces_and_partitions_are_rejected(
    node: Node, *, method: str, path: str, body: object, field: str
) -> None:
    reply = await node.call(method, path, body)
    said = f'Invalid field: "{field}" - {field}s are a Consul Enterprise feature'
    assert (400, said) == (reply.status, reply.text)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        (
            {"Ports": [{"port": 1, "default": True}, {"port": 2, "default": True}]},
            "only one of them can be the default",
        ),
        ({"Port": 3, "Ports": [{"port": 1}]}, "leave Port out, or give it the number of the main one, 1"),
    ],
)
@async_test(run)
async def test_conflicting_ports_are_rejected(node: Node, *, fields: dict[str, object], said: str) -> None:
    agent = await node.put("/v1/agent/service/register", {"Name": "web", **fields})
    body = {"Node": "h", "Address": "a", "Service": {"Service": "web", **fields}}
    catalog = await node.put("/v1/catalog/register", body)
    assert [(400, f"Invalid Ports: {said}")] * 2 == [(one.status, one.text) for one in (agent, catalog)]


@pytest.mark.parametrize(
    ("method", "path", "body", "what"),
    [
        ("PUT", "/v1/catalog/register", {"Node": "h", "Address": "a", "Locality": _LOCALITY}, "Locality"),
        (
            "POST",
            "/v1/query",
            {"Name": "q", "Service": {"Service": "w", "Failover": {"Targets": [{"Datacenter": "dc2"}]}}},
            "Targets",
        ),
        (
            "PUT",
            "/v1/txn",
            [{"KV": {"Verb": "set", "Key": "a"}}, {"KV": {"Verb": "get-or-empty", "Key": "b"}}],
            "the verb get-or-empty",
        ),
        (
            "PUT",
            "/v1/txn",
            [{"Node": {"Verb": "set", "Node": {"Node": "h", "Locality": _LOCALITY}}}],
            "Locality",
        ),
    ],
)
@async_test(run)
async def test_new_fields_need_all_members_upgraded(
    node: Node, *, method: str, path: str, body: object, what: str
) -> None:
    reply = await node.call(method, path, body)
    said = f"{what} needs feature level {INSTANCES}, and the cluster is at 1"
    assert (409, said) == (reply.status, reply.text.partition(". The level")[0])
    await node.registry.write(LevelRaise(LEVEL_MAX))
    assert 200 == (await node.call(method, path, body)).status


@async_test(run)
async def test_snapshot_with_new_fields_needs_all_members_upgraded(node: Node) -> None:
    """Otherwise the members' states would diverge."""
    await _register(node)
    archive = b"".join(node.registry.state.freeze_archive()())
    with pytest.raises(ValueError, match=f"needs feature level {INSTANCES}, and the cluster is at 1"):
        State().check_archive([archive])
    assert node.registry.state.index == node.registry.state.check_archive([archive])
