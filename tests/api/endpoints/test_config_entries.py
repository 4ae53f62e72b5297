"""Storing, reading and validating config entries."""

import asyncio
import json

import pytest

from raftreg.state.commands import LevelRaise
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Node, run
from tests.asynchronous import async_test

SHOWN: dict[str, dict[str, object]] = {
    '{"Kind":"service-defaults","Name":"web","Protocol":"HTTP"}': {
        "Kind": "service-defaults",
        "Name": "web",
        "TransparentProxy": {},
        "Protocol": "http",
        "MeshGateway": {},
        "Expose": {},
    },
    '{"kind":"service-defaults","name":"x","mesh_gateway":{"mode":"local"},"external_sni":"sni",'
    '"expose":{"checks":true,"paths":[{"path":"/x","local_path_port":80}]}}': {
        "Kind": "service-defaults",
        "Name": "x",
        "TransparentProxy": {},
        "Protocol": "",
        "MeshGateway": {"Mode": "local"},
        "Expose": {
            "Checks": True,
            "Paths": [{"Path": "/x", "LocalPathPort": 80, "ParsedFromCheck": False}],
        },
        "ExternalSNI": "sni",
    },
    '{"Kind":"proxy-defaults","Name":"any","Config":{"n":{"a":[1,2.5,"x"]},"protocol":"http"}}': {
        "Kind": "proxy-defaults",
        "Name": "global",
        "Config": {"n": {"a": [1, 2.5, "x"]}, "protocol": "http"},
        "MeshGateway": {},
        "Expose": {},
    },
    '{"Kind":"service-router","Name":"web"}': {"Kind": "service-router", "Name": "web", "Routes": None},
    '{"Kind":"service-router","Name":"web","Namespace":"default","Partition":""}': {
        "Kind": "service-router",
        "Name": "web",
        "Routes": None,
    },
    '{"Kind":"service-router","Name":"web","Routes":[{"Match":{"HTTP":{"PathPrefix":"/a",'
    '"Header":[{"Name":"x","Present":true}]}},"Destination":{"Service":"other","RequestTimeout":"5s"}}]}': {
        "Kind": "service-router",
        "Name": "web",
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/a", "Header": [{"Name": "x", "Present": True}]}},
                "Destination": {"RequestTimeout": "5s", "Service": "other"},
            }
        ],
    },
    '{"Kind":"service-splitter","Name":"web","Splits":[{"Weight":0.5},{"weight":99.5,"service":"b"}]}': {
        "Kind": "service-splitter",
        "Name": "web",
        "Splits": [{"Weight": 0.5}, {"Weight": 99.5, "Service": "b"}],
    },
    '{"Kind":"service-resolver","Name":"web","DefaultSubset":"v1","ConnectTimeout":"15s",'
    '"Subsets":{"v1":{"Filter":"Service.Meta.version == v1"}},"Failover":{"*":{"Datacenters":["dc2"]}}}': {
        "Kind": "service-resolver",
        "Name": "web",
        "DefaultSubset": "v1",
        "Subsets": {"v1": {"Filter": "Service.Meta.version == v1"}},
        "Failover": {"*": {"Datacenters": ["dc2"]}},
        "ConnectTimeout": "15s",
    },
    '{"Kind":"ingress-gateway","Name":"ig"}': {
        "Kind": "ingress-gateway",
        "Name": "ig",
        "TLS": {"Enabled": False},
        "Listeners": None,
    },
    '{"Kind":"ingress-gateway","Name":"ig","Listeners":[{"Port":80,"Protocol":"http",'
    '"Services":[{"Name":"web","Hosts":["a.com"]}]}]}': {
        "Kind": "ingress-gateway",
        "Name": "ig",
        "TLS": {"Enabled": False},
        "Listeners": [{"Port": 80, "Protocol": "http", "Services": [{"Name": "web", "Hosts": ["a.com"]}]}],
    },
    '{"Kind":"terminating-gateway","Name":"tg","Services":[{"Name":"web","CAFile":"/a","SNI":"x"}]}': {
        "Kind": "terminating-gateway",
        "Name": "tg",
        "Services": [{"Name": "web", "CAFile": "/a", "SNI": "x"}],
    },
    '{"Kind":"service-defaults","Name":5,"Protocol":["a"]}': {
        "Kind": "service-defaults",
        "Name": "5",
        "TransparentProxy": {},
        "Protocol": "a",
        "MeshGateway": {},
        "Expose": {},
    },
}


@pytest.mark.parametrize("body", SHOWN)
@async_test(run)
async def test_entry_is_returned_in_consuls_format(node: Node, *, body: str) -> None:
    reply = await node.put("/v1/config", body.encode())
    assert (200, "true") == (reply.status, reply.text)
    expected = SHOWN[body]
    shown = (await node.get(f"/v1/config/{expected['Kind']}/{expected['Name']}")).json
    assert isinstance(shown, dict)
    assert shown.pop("CreateIndex") == shown.pop("ModifyIndex")
    assert expected == shown


UNDECODABLE = "Bad request: Request decoding failed: "
REFUSED = {
    "nope": (400, UNDECODABLE + "invalid character 'o' in literal null (expecting 'u')"),
    "": (400, UNDECODABLE + "EOF"),
    "[]": (400, UNDECODABLE + "'' expected a map, got 'slice'"),
    "{}": (400, UNDECODABLE + "Payload does not contain a kind/Kind key at the top level"),
    '{"KIND":"service-defaults","Name":"x"}': (
        400,
        UNDECODABLE + "Payload does not contain a kind/Kind key at the top level",
    ),
    '{"Kind":5}': (400, UNDECODABLE + "Kind value in payload is not a string"),
    '{"Kind":"nonsense","Name":"x"}': (400, UNDECODABLE + "invalid config entry kind: nonsense"),
    '{"Kind":"service-intentions","Name":"x"}': (
        400,
        UNDECODABLE
        + "invalid config entry kind: service-intentions"
        + " (intentions need the mesh: run `raftreg mesh enable`)",
    ),
    '{"Kind":"service-defaults","Name":"x","Bogus":1}': (
        400,
        UNDECODABLE + '1 error occurred:\n\t* invalid config key "Bogus"\n\n',
    ),
    '{"Kind":"service-defaults","Name":"x","Namespace":"team-b"}': (
        400,
        UNDECODABLE
        + '1 error occurred:\n\t* invalid config key "Namespace", namespaces are a consul enterprise feature\n\n',
    ),
    '{"Kind":"service-defaults","Name":"x","MeshGateway":"local"}': (
        400,
        UNDECODABLE + "1 error(s) decoding:\n\n* 'MeshGateway' expected a map, got 'string'",
    ),
    '{"Kind":"service-resolver","Name":"x","ConnectTimeout":"abc"}': (
        400,
        UNDECODABLE
        + "1 error(s) decoding:\n\n* error decoding 'ConnectTimeout': time: invalid duration \"abc\"",
    ),
    '{"Kind":"service-defaults"}': (500, "serviceName is required"),
    '{"Kind":"service-router"}': (500, "Name is required"),
    '{"Kind":"ingress-gateway"}': (500, "failed inserting config entry: object missing primary index"),
    '{"Kind":"service-router","Name":"w","Routes":[{"Match":{"HTTP":{"PathPrefix":"a"}}}]}': (
        500,
        "Route[0] PathPrefix doesn't start with '/': \"a\"",
    ),
    '{"Kind":"service-splitter","Name":"w"}': (500, "no splits configured"),
    '{"Kind":"service-splitter","Name":"w","Splits":[{"Weight":50}]}': (
        500,
        "the sum of all split weights must be 100, not 50.000000",
    ),
    '{"Kind":"service-resolver","Name":"w","DefaultSubset":"v9"}': (
        500,
        'DefaultSubset "v9" is not a valid subset',
    ),
    '{"Kind":"service-resolver","Name":"w","Redirect":{}}': (500, "Redirect is empty"),
    '{"Kind":"service-resolver","Name":"w","ConnectTimeout":"-1s"}': (
        500,
        "Bad ConnectTimeout '-1s', must be >= 0",
    ),
    '{"Kind":"service-resolver","Name":"w","Failover":{"*":{}}}': (
        500,
        'Bad Failover["*"] one of Service, ServiceSubset, Namespace, or Datacenters is required',
    ),
    '{"Kind":"service-resolver","Name":"w","Failover":{"zz":{"Service":"y"}}}': (
        500,
        'Bad Failover["zz"]: not a valid subset',
    ),
    '{"Kind":"ingress-gateway","Name":"i","Listeners":[{"Port":0,"Protocol":"zz"}]}': (
        500,
        "protocol must be 'tcp', 'http', 'http2', or 'grpc'. 'zz' is an unsupported protocol",
    ),
    '{"Kind":"ingress-gateway","Name":"i","Listeners":[{"Port":80,"Protocol":"tcp","Services":[]}]}': (
        500,
        "No service declared for listener with port 80",
    ),
    '{"Kind":"ingress-gateway","Name":"i","Listeners":[{"Port":80,"Services":[{"Name":"*"}]}]}': (
        500,
        "Wildcard service name is only valid for protocol = 'http' (listener on port 80)",
    ),
    '{"Kind":"terminating-gateway","Name":"t","Services":[{"Name":""}]}': (
        500,
        "Service name cannot be blank.",
    ),
    '{"Kind":"terminating-gateway","Name":"t","Services":[{"Name":"a"},{"Name":"a"}]}': (
        500,
        'Service "a" was specified more than once within a namespace',
    ),
    '{"Kind":"terminating-gateway","Name":"t","Services":[{"Name":"a","CertFile":"c"}]}': (
        500,
        'Service "a" must have a CertFile, CAFile, and KeyFile specified for TLS origination',
    ),
}


@pytest.mark.parametrize("body", REFUSED)
@async_test(run)
async def test_invalid_entries_get_consuls_errors(node: Node, *, body: str) -> None:
    reply = await node.put("/v1/config", body.encode())
    assert REFUSED[body] == (reply.status, reply.text)
    assert [] == await node.rows("/v1/config/")


@pytest.mark.parametrize(
    ("method", "target", "status", "text"),
    [
        ("GET", "/v1/config/nonsense", 500, "invalid config entry kind: nonsense"),
        ("DELETE", "/v1/config/nonsense/x", 400, "invalid config entry kind: nonsense"),
        ("DELETE", "/v1/config/service-defaults", 404, "Must provide both a kind and name to delete"),
        ("DELETE", "/v1/config/service-defaults/none", 200, "{}"),
        ("GET", "/v1/config/service-defaults?dc=x", 500, "No path to datacenter"),
        ("PUT", "/v1/config/service-defaults/x", 405, "method PUT not allowed"),
    ],
)
@async_test(run)
async def test_kind_and_name_in_the_path_are_validated_as_in_consul(
    node: Node, *, method: str, target: str, status: int, text: str
) -> None:
    reply = await node.call(method, target)
    assert (status, text) == (reply.status, reply.text)


@async_test(run)
async def test_entries_support_cas_listing_and_blocking_queries(node: Node) -> None:
    body = {"Kind": "service-defaults", "Name": "web"}
    assert ["true", "false"] == [(await node.put("/v1/config?cas=0", body)).text for _ in range(2)]
    assert 500 == (await node.put("/v1/config?cas=x", body)).status
    row = (await node.rows("/v1/config/service-defaults"))[0]
    assert "true" == (await node.put(f"/v1/config?cas={row['ModifyIndex']}", body)).text
    index = (await node.get("/v1/config/service-defaults")).headers["X-Consul-Index"]
    blocked = asyncio.create_task(node.get(f"/v1/config/service-defaults?index={index}&wait=10s"))
    await asyncio.sleep(0.02)
    await node.call("DELETE", "/v1/config/service-defaults/WEB")
    assert [] == json.loads((await blocked).text)
    missing = await node.get("/v1/config/service-defaults/web")
    assert 404 == missing.status
    assert int(missing.headers["X-Consul-Index"]) > int(index)


@async_test(run)
async def test_delete_honors_cas(node: Node) -> None:
    """Members on an earlier release would delete unconditionally."""
    target = "/v1/config/service-defaults/web"
    await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
    row = (await node.rows("/v1/config/service-defaults"))[0]
    early = await node.call("DELETE", f"{target}?cas={row['ModifyIndex']}")
    assert (409, 200) == (early.status, (await node.get(target)).status)
    await node.registry.write(LevelRaise(LEVEL_MAX))
    assert "false" == (await node.call("DELETE", f"{target}?cas=1")).text
    assert 200 == (await node.get(target)).status
    assert "true" == (await node.call("DELETE", f"{target}?cas={row['ModifyIndex']}")).text
    assert 404 == (await node.get(target)).status


@pytest.mark.parametrize("meta", [None, {}, {"Namespace": "shop"}], ids=str)
@async_test(run)
async def test_every_entry_may_have_meta(node: Node, *, meta: dict[str, str] | None) -> None:
    """It is shown again unless it is null or empty, and its keys are not taken for fields."""
    for kind in ("service-defaults", "proxy-defaults", "service-router", "service-resolver"):
        reply = await node.put("/v1/config", {"Kind": kind, "Name": "global", "Meta": meta})
        assert (200, False) == (reply.status, "Warning" in reply.headers), reply
        assert [meta or None] == [row.get("Meta") for row in await node.rows(f"/v1/config/{kind}")]
