"""The read cases: every GET route, and the expensive parameters of those with large responses."""

import re
import socket
from collections.abc import Callable, Iterator
from functools import partial

from bench.event_loop.measurement import Case, Outcome
from bench.harness.datasets import BIG, SERVICE, SMALL
from raftreg.api.routes import ROUTES
from raftreg.http.router import Router
from tests.dns.messages import make_query
from tests.e2e.cluster import Node

# Endless streams, a case of `writes`, and routes that are always rejected.
EXCLUDED = frozenset(
    {"/v1/agent/monitor", "/v1/raftreg/catalog", "/v1/raftreg/events", "/v1/snapshot", "/v1/operator/keyring"}
)
_REJECTED = ("/v1/acl/", "/v1/agent/connect/{", "/v1/connect/{", "/v1/discovery-chain/")

_TREE = f"/v1/kv/{BIG}?recurse"
_HEALTH, _CATALOG = f"/v1/health/service/{SERVICE}", f"/v1/catalog/service/{SERVICE}"
_SELECTED = "?filter=blue+in+Service.Tags"

# Sent to the leader. {node} stands for its name.
TARGETS: tuple[str, ...] = (
    _TREE,
    f"{_TREE}&pretty",
    f"/v1/kv/{BIG}?keys",
    f"/v1/kv/{SMALL}?recurse",
    f"/v1/kv/{SMALL}?keys",
    f"/v1/kv/{SMALL}?keys&pretty",
    f"/v1/kv/{SMALL}?keys&separator=/",
    "/v1/kv/?keys&separator=/",
    f"/v1/kv/{BIG}0000000",
    "/v1/health/state/any",
    "/v1/health/state/any?pretty",
    "/v1/health/state/any?near=n1",
    "/v1/health/state/any?filter=Status==critical",
    "/v1/health/state/passing",
    "/v1/health/state/critical",
    _HEALTH,
    f"{_HEALTH}?pretty",
    f"{_HEALTH}?passing",
    f"{_HEALTH}?tag=blue",
    f"{_HEALTH}?near=n1",
    f"{_HEALTH}{_SELECTED}",
    f"{_HEALTH}?cached",
    f"/v1/health/connect/{SERVICE}",
    f"/v1/health/checks/{SERVICE}",
    "/v1/health/node/{node}",
    _CATALOG,
    f"{_CATALOG}?pretty",
    f"{_CATALOG}?tag=blue",
    f"{_CATALOG}?near=n1",
    f"{_CATALOG}?filter=blue+in+ServiceTags",
    f"/v1/catalog/connect/{SERVICE}",
    "/v1/catalog/services?filter=blue+in+ServiceTags",
    "/v1/catalog/nodes",
    "/v1/catalog/nodes?near=n1",
    "/v1/catalog/node/{node}",
    "/v1/catalog/node-services/{node}",
    "/v1/agent/services",
    "/v1/agent/services?filter=blue+in+Tags",
    f"/v1/agent/service/{SERVICE}-{{node}}-0",
    f"/v1/agent/health/service/name/{SERVICE}",
    f"/v1/agent/health/service/id/{SERVICE}-{{node}}-0",
    "/v1/agent/metrics?format=prometheus",
    "/v1/session/node/n1",
    "/v1/session/info/00000000-0000-0000-0000-000000000000",
    "/v1/query/00000000-0000-0000-0000-000000000000",
    "/v1/query/for-host-0/execute",
    "/v1/query/for-host-0/execute?near=n1",
    "/v1/query/for-host-0/explain",
    "/v1/config/service-defaults",
    "/v1/coordinate/node/host-0",
    "/v1/raftreg/status?digest",
    f"/v1/raftreg/explain/{SERVICE}",
    f"/v1/raftreg/targets?service={SERVICE}",
    f"/v1/raftreg/services?name={SERVICE}",
)
# Also requested with gzip, and as stale reads at a follower.
ALSO_COMPRESSED = (_TREE, f"/v1/kv/{SMALL}?keys", "/v1/health/state/any", _HEALTH)
ALSO_STALE = (
    f"{_TREE}&stale",
    f"/v1/kv/{SMALL}?keys&stale",
    "/v1/health/state/any?stale",
    f"{_HEALTH}?stale",
)
_TIMEOUT_S = 300.0


def cases() -> Iterator[tuple[str, Case]]:
    """Yield the name and the case of each read. None needs preparation."""

    def at_leader(send: Callable[[Node], Outcome]) -> Case:
        return lambda bench: lambda leader, follower: send(leader)

    def at_follower(send: Callable[[Node], Outcome]) -> Case:
        return lambda bench: lambda leader, follower: send(follower)

    for target in (*TARGETS, *other_routes()):
        yield f"GET {target}", at_leader(partial(_get, target))
    for target in ALSO_COMPRESSED:
        yield f"GET {target} (gzip)", at_leader(partial(_get, target, Accept_Encoding="gzip"))
    for target in ALSO_STALE:
        yield f"GET {target} (follower)", at_follower(partial(_get, target))
    yield "POST /v3/discovery:endpoints", at_leader(_discover)
    for kind in ("A", "SRV"):
        yield f"DNS {SERVICE}.service.consul {kind}", at_leader(partial(_query_dns, kind))


def other_routes() -> list[str]:
    """Return a path for each GET route that TARGETS does not cover."""
    router = Router(ROUTES)
    found = (
        router.find(target.partition("?")[0]) for target in TARGETS if "?" not in target or "{" in target
    )
    covered = EXCLUDED | {route[0].path for route in found if route is not None}
    paths = [
        route.path for route in ROUTES if "GET" in route.methods and not route.path.startswith(_REJECTED)
    ]
    return [re.sub(r"\{.*?\}", "any", path) for path in paths if path not in covered]


def _get(target: str, node: Node, **headers: str) -> Outcome:
    reply = node.get(target.replace("{node}", node.name), timeout_s=_TIMEOUT_S, **headers)
    return Outcome(str(reply.status), len(reply.body))


def _discover(node: Node) -> Outcome:
    """Query the REST variant of Envoy's endpoint discovery."""
    reply = node.request("POST", "/v3/discovery:endpoints", b"{}", timeout_s=_TIMEOUT_S)
    return Outcome(str(reply.status), len(reply.body))


def _query_dns(kind: str, node: Node) -> Outcome:
    """Use TCP, so that the answer has as many instances as fit."""
    found = re.search(r"DNS on 127\.0\.0\.1:(\d+)", node.said())
    assert found is not None, "the node did not log its DNS address"
    query = make_query(f"{SERVICE}.service.consul", kind)
    with socket.create_connection(("127.0.0.1", int(found[1])), timeout=_TIMEOUT_S) as connection:
        connection.sendall(len(query).to_bytes(2) + query)
        with connection.makefile("rb") as answer:
            size = int.from_bytes(answer.read(2))
            reply = answer.read(size)
    return Outcome(f"rcode {reply[3] & 15}", len(reply))
