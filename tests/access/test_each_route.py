"""Every route with no token, an unknown token, no permissions, exactly the required ones, and fewer."""

from typing import NamedTuple

import pytest

from raftreg.api.errors import MISSING
from raftreg.api.routes import NAMED, OPEN, REGISTRY, ROUTES
from tests.access.populated_node import SECRET, furnish, grant, rule
from tests.access.test_tables import ADMIN, NOBODY, UNKNOWN
from tests.api.in_process import Node, Reply, run
from tests.asynchronous import async_test


class Row(NamedTuple):
    """A request and the rules that it requires. If there are none, it must reveal nothing."""

    target: str
    rules: tuple[str, ...] = ()
    body: object = None


def read(kind: str, name: str) -> str:
    """A rule to read."""
    return rule(kind, name, "read")


WEB, N1 = read("service", "web"), read("node", "n1")
SIDECAR = read("service", "web-sidecar-proxy")
WRITES_WEB, WRITES_N1 = rule("service", "web"), rule("node", "n1")
INTENTIONS = 'service "web" { policy = "read" intentions = "write" }'
INTENTION = {"SourceName": "api", "DestinationName": "web", "Action": "deny"}
HELD = {"Service": {"Service": "web"}}
# Routes whose permissions depend on names in the request. The others declare theirs in their guard.
ROWS = {
    "GET /v1/raftreg/services": Row("", (WEB, N1)),
    "GET /v1/raftreg/targets": Row("?service=web", (WEB, N1)),
    **{f"POST /v3/discovery:{kind}": Row("", (WEB, N1), {}) for kind in ("clusters", "endpoints", "routes")},
    "POST /v3/discovery:listeners": Row("", (), {"node": {"metadata": {"listen": "192.0.2.1:80"}}}),
    "POST /v3/discovery:secrets": Row("", (WRITES_WEB,), {"node": {"metadata": {"service": "web"}}}),
    "GET /v1/raftreg/locks": Row("", (read("key", "a/lock"), read("session", "n1"))),
    "GET /v1/raftreg/sessions": Row("", (read("session", "n1"),)),
    "GET /v1/raftreg/explain/{name...}": Row("web", (WEB, N1)),
    "GET /v1/raftreg/events": Row("?since=1&kind=key", (read("key", "a/b"),)),
    **{
        f"{method} /v1/raftreg/kv/rules{end}": Row("r/", (f'operator = "{access}"\n',))
        for method, access in (("GET", "read"), ("PUT", "write"), ("DELETE", "write"))
        for end in ("", "/{prefix...}")
    },
    "GET /v1/raftreg/kv/history/{key...}": Row("r/a", (read("key", "r/a"),)),
    "DELETE /v1/raftreg/kv/history/{key...}": Row("r/a", ('operator = "write"\n',)),
    "GET /v1/raftreg/kv/value/{key...}": Row("r/a?raw&instance=web", (read("key", "r/a"),)),
    "POST /v1/raftreg/kv/rollback": Row("", (rule("key", "r/a"),), {"Key": "r/a"}),
    "POST /v1/raftreg/kv/validate": Row(
        "", (read("key", "r/a"),), {"Changes": [{"Key": "r/a", "Base64": ""}]}
    ),
    "POST /v1/raftreg/kv/rollback/preview": Row("", (rule("key", "r/a"),), {"Key": "r/a"}),
    "GET /v1/raftreg/kv/diff/{key...}": Row("r/a", (read("key", "r/a"),)),
    "GET /v1/raftreg/kv/rollouts": Row("", (read("key", "r/a"), WEB)),
    "POST /v1/raftreg/kv/rollouts": Row(
        "",
        (rule("key", "r/b"), WEB),
        {"Service": "web", "Percent": 1, "Changes": [{"Key": "r/b", "Value": ""}]},
    ),
    "GET /v1/raftreg/kv/rollouts/{id...}": Row("rollout", (read("key", "r/a"), WEB)),
    "POST /v1/raftreg/kv/rollouts/{id...}/promote": Row("rollout", (rule("key", "r/a"), WEB)),
    "POST /v1/raftreg/kv/rollouts/{id...}/abort": Row("rollout", (rule("key", "r/a"), WEB)),
    "GET /v1/raftreg/catalog": Row("?name=dc1", (WEB, N1)),
    "GET /v1/raftreg/activity": Row("?kind=key", (read("key", "a/b"),)),
    "GET /v1/raftreg/acl/allowed": Row("?permission=service:write:web", (WRITES_WEB,)),
    "GET /v1/connect/ca/configuration": Row("", ('operator = "write"\n',)),
    "PUT /v1/connect/ca/configuration": Row("", ('operator = "write"\n',), {"Config": {"LeafCertTTL": "1h"}}),
    "POST /v1/raftreg/mesh/rotate": Row("", ('operator = "write"\n',)),
    "PUT /v1/raftreg/mesh/mode/{name...}": Row("web", (INTENTIONS,), {"Mode": "audit"}),
    "GET /v1/agent/connect/ca/leaf/{name...}": Row("web", (WRITES_WEB,)),
    "GET /v1/connect/intentions": Row("", (WEB,)),
    "POST /v1/connect/intentions": Row("", (INTENTIONS,), INTENTION | {"SourceName": "new"}),
    "GET /v1/connect/intentions/match": Row("?by=destination&name=web", (WEB,)),
    "GET /v1/connect/intentions/check": Row("?source=api&destination=web", (WEB,)),
    **{
        f"{method} /v1/connect/intentions/{end}": Row(
            target, (WEB if method == "GET" else INTENTIONS,), INTENTION
        )
        for method in ("GET", "PUT", "DELETE")
        for end, target in (("exact", "?source=api&destination=web"), ("{id...}", "{intention}"))
    },
    "POST /v1/agent/connect/authorize": Row(
        "", (WRITES_WEB,), {"Target": "web", "ClientCertURI": "spiffe://a.consul/ns/default/dc/dc1/svc/api"}
    ),
    "GET /v1/agent/members": Row("", (N1,)),
    "GET /v1/agent/services": Row("", (WEB,)),
    "GET /v1/agent/service/{id...}": Row("web", (WEB,)),
    "PUT /v1/agent/service/register": Row("", (rule("service", "new"),), {"Name": "new"}),
    "PUT /v1/agent/service/deregister/{id...}": Row("web", (WRITES_WEB,)),
    "PUT /v1/agent/service/maintenance/{id...}": Row("web?enable=true", (WRITES_WEB,)),
    "GET /v1/agent/checks": Row("", (N1,)),
    "PUT /v1/agent/check/register": Row("", (WRITES_N1,), {"Name": "new", "TTL": "9s"}),
    "PUT /v1/agent/check/deregister/{id...}": Row("disk", (WRITES_N1,)),
    "PUT /v1/agent/check/pass/{id...}": Row("service:web", (WRITES_WEB,)),
    "PUT /v1/agent/check/warn/{id...}": Row("service:web", (WRITES_WEB,)),
    "PUT /v1/agent/check/fail/{id...}": Row("disk", (WRITES_N1,)),
    "PUT /v1/agent/check/update/{id...}": Row("disk", (WRITES_N1,), {"Status": "passing"}),
    "GET /v1/agent/health/service/id/{id...}": Row("web", (WEB,)),
    "GET /v1/agent/health/service/name/{name...}": Row("web", (WEB,)),
    "PUT /v1/catalog/register": Row("", (rule("node", "n2"),), {"Node": "n2", "Address": "10.0.0.2"}),
    "PUT /v1/raftreg/weight": Row(
        "", (WRITES_WEB,), {"Node": "n1", "Service": "web", "ID": "web", "Weight": 2}
    ),
    "PUT /v1/catalog/deregister": Row("", (WRITES_WEB,), {"Node": "n1", "ServiceID": "web"}),
    "GET /v1/catalog/nodes": Row("", (N1,)),
    "GET /v1/catalog/services": Row("", (WEB,)),
    "GET /v1/catalog/service/{name...}": Row("web", (WEB, N1)),
    "GET /v1/catalog/connect/{name...}": Row("web", (WEB, SIDECAR, N1)),
    "GET /v1/catalog/node/{node...}": Row("n1", (N1,)),
    "GET /v1/catalog/node-services/{node...}": Row("n1", (N1,)),
    "GET /v1/catalog/gateway-services/{name...}": Row("web"),
    "GET /v1/health/node/{node...}": Row("n1", (N1,)),
    "GET /v1/health/checks/{name...}": Row("web", (WEB, N1)),
    "GET /v1/health/state/{state...}": Row("any", (N1,)),
    "GET /v1/health/service/{name...}": Row("web", (WEB, N1)),
    "GET /v1/health/connect/{name...}": Row("web", (WEB, SIDECAR, N1)),
    "GET /v1/health/ingress/{name...}": Row("web"),
    "GET /v1/peerings": Row(""),
    "GET /v1/exported-services": Row(""),
    "GET /v1/imported-services": Row(""),
    "GET /v1/query": Row("", (read("query", "q"),)),
    "POST /v1/query": Row("", (rule("query", "new"),), {"Name": "new", **HELD}),
    "GET /v1/query/{id...}": Row("{query}", (read("query", "q"),)),
    "PUT /v1/query/{id...}": Row("{query}", (rule("query", "q"),), {"Name": "q", **HELD}),
    "DELETE /v1/query/{id...}": Row("{query}", (rule("query", "q"),)),
    "GET /v1/query/{id...}/execute": Row("q", (WEB, N1)),
    "GET /v1/query/{id...}/explain": Row("q", (read("query", "q"),)),
    "PUT /v1/session/create": Row("", (rule("session", "n1"),)),
    "PUT /v1/session/destroy/{id...}": Row("{session}", (rule("session", "n1"),)),
    "PUT /v1/session/renew/{id...}": Row("{session}", (rule("session", "n1"),)),
    "GET /v1/session/info/{id...}": Row("{session}", (read("session", "n1"),)),
    "GET /v1/session/list": Row("", (read("session", "n1"),)),
    "GET /v1/session/node/{node...}": Row("n1", (read("session", "n1"),)),
    "PUT /v1/txn": Row("", (rule("key", "new"),), [{"KV": {"Verb": "set", "Key": "new", "Value": "eA=="}}]),
    "GET /v1/kv/{key...}": Row("a/b", (read("key", "a/b"),)),
    "PUT /v1/kv/{key...}": Row("a/b", (rule("key", "a/b"),), b"x"),
    "DELETE /v1/kv/{key...}": Row("a?recurse", (rule("key_prefix", "a"),)),
    "PUT /v1/event/fire/{name...}": Row("deploy", (rule("event", "deploy"),)),
    "POST /v1/event/fire/{name...}": Row("deploy", (rule("event", "deploy"),)),
    "GET /v1/event/list": Row("", (read("event", "deploy"),)),
    "GET /v1/coordinate/datacenters": Row("", (N1,)),
    "GET /v1/coordinate/nodes": Row("", (N1,)),
    "GET /v1/coordinate/node/{node...}": Row("n1", (N1,)),
    "PUT /v1/coordinate/update": Row("", (WRITES_N1,), {"Node": "n1", "Coord": {"Vec": [0.1] * 8}}),
    "PUT /v1/config": Row("", (WRITES_WEB,), {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}),
    "GET /v1/config/{kind...}": Row("service-defaults/web", (WEB,)),
    "DELETE /v1/config/{kind...}": Row("service-defaults/web", (WRITES_WEB,)),
    "GET /v1/raftreg/acl/missing": Row("", ('acl = "read"\n',)),
    "DELETE /v1/raftreg/acl/missing": Row("", ('acl = "write"\n',)),
    "PUT /v1/raftreg/acl/mode": Row("", ('acl = "write"\n',), {"Mode": "allow"}),
}
OF_THE_NODE = ("agent", "node")
ID = "a" * 36
_RULED = {f"{method} {route.path}": route for route in ROUTES for method in route.methods}


def by_guard(name: str) -> Row:
    """Return the row for a route whose guard names the permission, or for an ACL route."""
    method, path = name.split()
    resource, _, access = _RULED[name].guard.partition(":")
    access = access or ("read" if method in ("GET", "HEAD") else "write")
    if resource == REGISTRY:
        assert path.startswith("/v1/acl/"), f"{name} has no row: add it to ROWS"
        resource, access = "acl", "read" if method == "GET" or "preview" in path else "write"
    if resource in OF_THE_NODE:
        return Row(ID, (rule(resource, "n1", access),), {})
    return Row(ID, (f'{resource} = "{access}"\n',), {})


def target_of(path: str, part: str, ids: dict[str, str]) -> str:
    """The path with its open end filled in, or with a query string."""
    begin, brace, rest = path.partition("{")
    part = part.format(**ids)
    if not brace:
        return path + (part if part[:1] == "?" else "")
    return begin + part + rest.partition("}")[2]


async def ask(node: Node, name: str, row: Row, ids: dict[str, str], token: str) -> Reply:
    """Send a request. The returned text also says whether it wrote anything."""
    method, path = name.split()
    before = node.registry.state.index
    headers = {"X-Consul-Token": token} if token else {}
    reply = await node.call(method, target_of(path, row.target, ids), row.body, headers)
    reply.text += " (written)" if node.registry.state.index > before else ""
    return reply


@pytest.mark.parametrize(
    "name", [name for name, route in _RULED.items() if name in ROWS or route.guard != OPEN]
)
def test_each_route_requires_exactly_its_permission(name):
    row = ROWS.get(name) or by_guard(name)
    names_a_right = name not in ROWS

    async def scenario(node: Node) -> None:
        ids = await furnish(node)
        unknown = await ask(node, name, row, ids, UNKNOWN)
        assert unknown.status in (403, 500), unknown
        assert "ACL not found" in unknown.text or "lookup" in unknown.text, unknown
        refused = [await ask(node, name, row, ids, token) for token in ("", NOBODY)]
        assert not any(address in reply.text for reply in refused for address in ("127.0.0.1", "10.0.0"))
        for number in range(len(row.rules)):
            await grant(node, "".join(row.rules[:number] + row.rules[number + 1 :]))
            refused.append(await ask(node, name, row, ids, SECRET))
            if "write" in row.rules[number]:
                await grant(node, "".join(row.rules).replace("write", "read"))
                refused.append(await ask(node, name, row, ids, SECRET))
        await grant(node, "".join(row.rules))
        granted = await ask(node, name, row, ids, SECRET)
        assert MISSING not in granted.headers, granted
        assert names_a_right or 200 == granted.status, granted
        for reply in refused:
            assert "written" not in reply.text, reply
            assert "treasure" not in reply.text, reply
            if names_a_right:
                assert MISSING in reply.headers, reply
            elif row.rules:
                assert reply.text != granted.text or reply.status != granted.status, reply
            else:
                assert (reply.status, reply.text) == (granted.status, granted.text)

    run(scenario)


@pytest.mark.parametrize(
    "name", [name for name, route in _RULED.items() if name not in ROWS and route.guard == OPEN]
)
@async_test(run)
async def test_public_routes_need_no_token(node: Node, *, name):
    ids = await furnish(node)
    await node.put("/v1/acl/bootstrap")  # which is done once
    row = Row(ID, body={})
    replies = [await ask(node, name, row, ids, token) for token in ("", NOBODY, ADMIN)]
    assert 1 == len({reply.status for reply in replies}), replies


def test_every_row_matches_an_existing_route():
    assert set() == set(ROWS) - set(_RULED)
    assert NAMED in {route.guard for route in ROUTES}
