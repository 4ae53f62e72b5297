"""Generates structurally valid but extreme requests for every route: wide, deep, repeated and huge.

Each one starts as a valid request, of which one to three parts are inflated to sizes around the limits or far beyond.
The sequence depends only on the seed. Health checks probe no address but the one that the caller passes.
"""

import copy
import json
import random
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final
from urllib.parse import quote

from bench.harness.protocol_requests import (
    EUREKA_REGISTER,
    PROTOCOL_METHODS,
    encode_form,
    eureka_instance,
    valid_form,
)
from raftreg.api.routes import ROUTES, Route

BYTES_MAX: Final = 20 << 20  # of a generated body
# With the management token these would stop a node, change the members or the leader, or disable ACLs.
_DISRUPTIVE: Final = (
    "/v1/agent/leave",
    "/v1/operator/raft/peer",
    "/v1/operator/raft/transfer-leader",
    "/v1/raftreg/members/",
    "/v1/raftreg/acl/mode",
)
_COUNTS: Final = (16, 64, 127, 128, 250, 500, 512, 1000, 1300, 2000, 4000, 4096, 8000, 30_000, 160_000)
_LENGTHS: Final = (200, 500, 1000, 4000, 16_000, 60_000, 65_001, 500_000, 4_000_000, 17_000_000)
_DEPTHS: Final = (30, 55, 63, 65, 200, 250, 300, 2000, 100_000)
_UNITS: Final = (
    *("a", "a", "a", "ab", "a/", "ä", "\ud800", "\x00", '"', "\\", "[", ",", "%", ".", " ", "9", "1s", "0s"),
    *("${name.full}", "x{0,1000}", r"\pL", "(", 'key "a" { policy = "read" }\n', "a == b or ", "not "),
)
_PATTERNS: Final = ("a.*b", "[ab]*a[ab]{500}c", ".{1000}", r"\pL{8}", r"(?i)\PL|" * 60, "(x{0,1000})" * 10)
_SELECTORS: Final = ("Service.Service", "Checks.Notes", "Checks.Status", "Node", "Notes", "ServiceID", "ID")
_PARAMETERS: Final = (
    *("tag", "node-meta", "near", "separator", "note", "reason", "name", "service", "node", "dc", "cas"),
    *("flags", "limit", "max_stale", "acquire", "ns", "since", "kind", "prefix", "format", "loglevel"),
    *("from", "to", "at", "instance"),
)
_HEADERS: Final = ("Accept-Encoding", "Cache-Control", "Idempotency-Key", "X-Request-Id", "Origin", "Accept")
# Values that decide what a health check connects to. A sidecar without checks would get a TCP check.
_TARGETS: Final = frozenset({"HTTP", "SidecarService"})
_UUID: Final = "11111111-2222-3333-4444-555555555555"
_CONFIGURATION: Final = "/v1/raftreg/kv/"
_RULED: Final = "schema0/"  # `extreme_schemas` gives it a rule, and with that a history
_PROTOCOL_ROUTES: Final = [
    (Route(path), method) for path, methods in PROTOCOL_METHODS.items() for method in methods
]
_PROTOCOL_SHARE: Final = 0.15
_RAW: Final = "@raw@"  # stands for JSON text that `json` cannot write


@dataclass(slots=True)
class Extreme:
    """One request. `caller` is none, unknown, reader or management. It is sent `copies` times at once."""

    method: str
    route: str
    target: str
    caller: str
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    chunk_size: int = 0  # 0: with Content-Length
    copies: int = 1
    changes: list[str] = field(default_factory=list)  # what was inflated

    def __str__(self) -> str:
        what = "; ".join(self.changes)
        return f"{self.method} {self.route} as {self.caller}, {self.copies} x {len(self.body)} bytes: {what}"


def _bodies(name: str, probed: str) -> dict[str, list[Any]]:
    """Return valid bodies, by the path of their route."""
    free = {"a": ["b"], "c": {"d": 1}}
    proxy = {"DestinationServiceName": name, "Config": free, "Upstreams": [{"DestinationName": "db"}]}
    service = {"ID": name, "Tags": ["t"], "Meta": {"k": "v"}, "Port": 80, "Address": "127.0.0.1"}
    service |= {"TaggedAddresses": {"lan": {"Address": "a", "Port": 1}}}
    ttl = {"TTL": "10m", "Notes": "n", "Status": "passing"}
    http = {"HTTP": f"http://{probed}/", "Interval": "1h", "Header": {"X-A": ["b"]}, "Body": "b"}
    check = {"CheckID": "c", "Name": "c", "Notes": "n", "Output": "o", "ServiceID": name}
    node = {"Node": "fuzzed", "Address": "a"}
    listed = service | {"Service": name}
    sidecar = {"SidecarService": {"Check": {"TTL": "10m"}}}
    match = {"PathRegex": "/a", "Header": [{"Name": "h", "Exact": "x"}], "Methods": ["GET"]}
    wanted = {"Service": name, "Tags": ["t"], "NodeMeta": {"k": "v"}, "IgnoreCheckIDs": ["c"]}
    template = {"Type": "name_prefix_match", "Regexp": "(a)"}
    links = {"Policies": [{"Name": "reader"}], "ServiceIdentities": [{"ServiceName": name}]}
    changes = {"Changes": [{"Key": f"{_RULED}0", "Base64": "W10="}]}
    rollbacks = [{"Prefix": _RULED, "To": "1s", "SkipMissing": True, "Why": "w"}, {"Key": name, "To": "1s"}]
    return {
        f"{_CONFIGURATION}rules/{{prefix...}}": [{"History": 100}],
        f"{_CONFIGURATION}validate": [changes],
        f"{_CONFIGURATION}rollback": rollbacks,
        f"{_CONFIGURATION}rollback/preview": rollbacks,
        f"{_CONFIGURATION}rollouts": [changes | {"Service": name, "Instances": [name], "Wait": "1s"}],
        "/v1/agent/service/register": [
            service | {"Name": name, "Checks": [ttl]},
            {"Name": name, "Checks": [http]},
            {"Name": name, "Checks": [{"AliasService": "web"}]},
            {"Name": name, "Port": 80, "Tags": ["t"], "Connect": sidecar},
            {"Name": f"{name}-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy},
        ],
        "/v1/agent/check/register": [ttl | {"Name": name}, http | {"Name": name}],
        "/v1/agent/check/update/{id...}": [{"Status": "passing", "Output": "o"}],
        "/v1/agent/token/{kind...}": [{"Token": "t"}],
        "/v1/catalog/register": [node | {"NodeMeta": {"k": "v"}, "Service": listed, "Checks": [check]}],
        "/v1/catalog/deregister": [node, node | {"ServiceID": name}],
        "/v1/txn": [
            [{"KV": {"Verb": "set", "Key": name, "Value": "eHh4"}}],
            [{"KV": {"Verb": "get-tree", "Key": "w"}}],
            [{"Service": {"Verb": "set", "Node": "fuzzed", "Service": listed}}],
            [{"Node": {"Verb": "set", "Node": node | {"Meta": {"k": "v"}}}}],
            [{"Check": {"Verb": "set", "Check": check | {"Node": "fuzzed"}}}],
        ],
        "/v1/session/create": [{"Name": "s", "TTL": "10s", "LockDelay": "1s", "NodeChecks": ["serfHealth"]}],
        "/v1/query": [
            {"Name": name, "Service": wanted, "DNS": {"TTL": "1s"}},
            {"Name": name[:1], "Service": wanted, "Template": template},
            {"Session": _UUID, "Service": wanted},
        ],
        "/v1/config": [
            {"Kind": "proxy-defaults", "Name": "global", "Config": free | {"protocol": "http"}},
            {"Kind": "service-defaults", "Name": name, "Protocol": "http", "Meta": {"k": "v"}},
            {"Kind": "service-router", "Name": name, "Routes": [{"Match": {"HTTP": match}}]},
            {"Kind": "service-router", "Name": name, "Routes": [{"Destination": {"Service": "db"}}]},
            {"Kind": "service-splitter", "Name": name, "Splits": [{"Weight": 100, "Service": "db"}]},
            {"Kind": "service-resolver", "Name": name, "Subsets": {"v": {"Filter": "Service.ID == a"}}},
        ],
        "/v1/coordinate/update": [{"Node": "fuzzed", "Segment": "s", "Coord": {"Vec": [0.1] * 8}}],
        "/v1/operator/autopilot/configuration": [{"LastContactThreshold": "1s", "UpgradeVersionTag": "t"}],
        "/v1/acl/policy": [{"Name": name, "Rules": 'acl = "read"', "Datacenters": ["dc1"]}],
        "/v1/acl/token": [links | {"Description": "d", "ExpirationTTL": "1m"}],
        "/v1/acl/role": [links | {"Name": name}],
        "/v1/acl/auth-method": [{"Name": name, "Type": "jwt", "Config": {"BoundAudiences": ["a"]}}],
        "/v1/acl/binding-rule": [{"AuthMethod": name, "Selector": "a", "BindType": "role", "BindName": "a"}],
        "/v1/acl/login": [{"AuthMethod": name, "BearerToken": "a.b.c", "Meta": {"k": "v"}}],
        "/v3/discovery": [{"node": {"metadata": free}, "resource_names": [name]}],
    }


@cache
def _gzip_bomb() -> bytes:
    """Return about 1 MiB that unpacks to 1,008 MiB."""
    packer = zlib.compressobj(9, zlib.DEFLATED, 31)
    return (packer.compress(bytes(16 << 20)) + packer.flush()) * 63


def _places(value: Any, path: str = "") -> Iterator[tuple[Any, Any, str]]:
    """Yield the container, the key and the path of each value that may be changed."""
    for key in list(value)[:8] if isinstance(value, dict) else range(min(1, len(value))):
        inner = value[key]
        if key in _TARGETS and (isinstance(inner, str) or key != "HTTP"):
            continue
        here = f"{path}.{str(key)[:20]}"
        yield value, key, here
        if isinstance(inner, dict | list):
            yield from _places(inner, here)


def _numbered(value: Any, number: int) -> Any:
    """Return a copy that does not replace the original."""
    if isinstance(value, str):
        return f"{value}{number}"
    if isinstance(value, dict):
        names = [
            key for key in ("CheckID", "ServiceName", "DestinationName", "Service", "Key") if key in value
        ]
        return value | {key: _numbered(value[key], number) for key in names}
    return value


class ExtremeRequests:
    """An endless sequence of requests. It visits every method of every route before it repeats one."""

    def __init__(self, seed: int, probed: str) -> None:
        """`probed` is the HOST:PORT for health checks. The caller must hold that port."""
        self._random, self._probed = random.Random(seed), probed
        self._due: list[tuple[Route, str]] = []
        self._raw = ""

    def one(self) -> Extreme:
        """Return the next request."""
        rng = self._random
        name = rng.choice(("web", "web", "db", "api"))
        bodies = _bodies(name, self._probed)
        route, method = self._next_route(bodies)
        callers = ["none", "unknown", "reader"]
        if not route.path.startswith(_DISRUPTIVE):
            callers += ["management"] * 6
        made = Extreme(method, route.path, "", rng.choice(callers))
        has_body = method in ("PUT", "POST")
        made.target = self._path(made, name, 0.1 if has_body else 0.3)
        if route.path in PROTOCOL_METHODS:
            self._add_parameters(made, name)
        else:
            made.target += self._query(made, route)
            if has_body or rng.random() < 0.03:
                made.body = self._body(made, bodies.get(route.path.partition(":")[0], [{"Name": name}]))
        if rng.random() < 0.05:
            header = rng.choice(_HEADERS)
            made.headers[header] = rng.choice(("a", ",", "gzip;", "a=")) * rng.choice((100, 12_000))
            made.changes.append(f"long {header}")
        elif rng.random() < 0.3:
            made.headers["Accept-Encoding"] = "gzip"
        if made.body and rng.random() < 0.05:
            made.chunk_size = 1 if len(made.body) < 100_000 else 4096
            made.changes.append(f"chunks of {made.chunk_size}")
        if rng.random() < 0.04:
            made.copies = 16 if len(made.body) > 100_000 else 64
        return made

    def _next_route(self, bodies: dict[str, list[Any]]) -> tuple[Route, str]:
        """Alternate between all routes in turn, and those that have the most to parse or to filter."""
        rng = self._random
        if rng.random() < _PROTOCOL_SHARE:
            return rng.choice(_PROTOCOL_ROUTES)
        if rng.random() < 0.5:
            route = rng.choice([one for one in ROUTES for _ in bodies.get(one.path, ())])
            return route, "POST" if "POST" in route.methods else "PUT"
        if rng.random() < 0.2:
            return rng.choice([one for one in ROUTES if one.by_peer is not None]), "GET"
        if not self._due:
            self._due = [(route, method) for route in ROUTES for method in route.methods] + _PROTOCOL_ROUTES
            rng.shuffle(self._due)
        return self._due.pop()

    def _text(self, length_max: int) -> tuple[str, str]:
        """Return a long text, and its description."""
        unit = self._random.choice(_UNITS)
        count = min(self._random.choice(_LENGTHS), length_max) // len(unit)
        return unit * count, f"{unit[:12]!a} x {count}"

    def _path(self, made: Extreme, name: str, share: float) -> str:
        begin, brace, rest = made.route.partition("{")
        if not brace:
            return begin
        text = {"node...": "fuzzed", "state...": "any"}.get(rest.partition("}")[0], name)
        if begin.startswith(_CONFIGURATION) and rest.startswith("key"):
            text = self._random.choice((name, _RULED, f"{_RULED}0"))
        if self._random.random() < share:
            text, what = self._text(65_001)
            made.changes.append(f"path {what}")
        escaped = quote(text, errors="surrogatepass")
        return begin + escaped[: 65_001 if "%" not in escaped else 63_000] + rest.partition("}")[2]

    def _query(self, made: Extreme, route: Route) -> str:
        rng = self._random
        pairs = [flag for flag in ("pretty", "recurse", "stale", "cached") if rng.random() < 0.1]
        if made.target.endswith(_RULED):
            pairs.append("recurse")
        if route.filters and rng.random() < 0.7:
            term = f"{rng.choice(_SELECTORS)} " + rng.choice(
                ("== x", "contains x", f"matches `{rng.choice(_PATTERNS)}|@`")
            )
            count = rng.choice((1, 2, 8, 16, 100, 128, 1000))
            text = " or ".join(term.replace("@", f"z{rng.randrange(10**6)}") for _ in range(count))
            depth = rng.choice((0, 0, 0, 99, 2000))
            pairs.append("filter=" + quote("(" * depth + text + ")" * depth, safe="()")[:60_000])
            made.changes.append(f"filter {term[:40]} x {count}, depth {depth}")
        elif rng.random() < (0.4 if made.method == "GET" else 0.1):
            name = rng.choice(_PARAMETERS)
            if rng.random() < 0.5:
                count = rng.choice((100, 250, 4000))
                pairs += [f"{name}={number}" for number in range(count)]
                made.changes.append(f"{name} x {count}")
            else:
                text, what = self._text(60_000)
                pairs.append(f"{name}={quote(text, errors='surrogatepass')[:60_000]}")
                made.changes.append(f"{name}={what}")
        return "?" + "&".join(pairs) if pairs else ""

    def _add_parameters(self, made: Extreme, name: str) -> None:
        """Complete a request of Nacos or Eureka."""
        is_json = (made.route, made.method) == (EUREKA_REGISTER, "POST")
        valid = eureka_instance(name) if is_json else valid_form(made.route, name)
        data = self._body(made, [valid], json.dumps if is_json else encode_form)
        if made.method == "POST" or (made.method == "PUT" and made.route.startswith("/nacos/")):
            made.body = data
        else:
            made.target += f"?{data[:60_000].decode()}"

    def _body(self, made: Extreme, valid: list[Any], encode: Callable[[Any], str] | None = None) -> bytes:
        rng = self._random
        if made.route == "/v1/snapshot" and rng.random() < 0.5:
            made.changes.append("gzip bomb")
            return _gzip_bomb()
        if made.route.startswith(("/v1/kv/", "/v1/event/", "/v1/snapshot")):
            return rng.choice((b"[", b"x")) * rng.choice(_LENGTHS)
        root, self._raw = [copy.deepcopy(rng.choice(valid))], "0"
        # Some of these requests stay valid, so that later ones find instances, histories and rollouts.
        is_valid = (encode is not None or made.route.startswith(_CONFIGURATION)) and rng.random() < 0.3
        for _ in range(0 if is_valid else rng.choice((1, 1, 1, 2, 2, 3))):
            container, key, path = rng.choice(list(_places(root)))
            room = BYTES_MAX // len(json.dumps(root)) * len(json.dumps(container[key])) // 2
            container[key], what = self._inflated(container[key], room)
            made.changes.append(f"{path[3:] or 'body'} {what}")
        encode = encode or partial(json.dumps, separators=(",", ":"), ensure_ascii=rng.random() < 0.5)
        text, count = encode(root[0]), max(1, BYTES_MAX // 2 // len(self._raw))
        if encode is encode_form:
            text = text.replace(f"%22{_RAW}%22", _RAW).replace(_RAW, quote(self._raw), count)
        else:
            text = text.replace(f'"{_RAW}"', self._raw, count)
        return text.encode("utf-8", "surrogatepass")[:BYTES_MAX]

    def _inflated(self, value: Any, room: int) -> tuple[Any, str]:
        """Return a larger value of about `room` bytes at most, and its description."""
        rng = self._random
        count = min(rng.choice(_COUNTS), max(1, room // len(json.dumps(value))))
        if rng.random() < 0.1:
            depth = rng.choice(_DEPTHS)
            opening, closing = rng.choice((("[", "]"), ('{"a":', "}")))
            self._raw = opening * depth + "1" + closing * depth
            return _RAW, f"nested {depth} deep"
        if isinstance(value, list) and value:
            return [_numbered(value[0], number) for number in range(count)], f"x {count}"
        if isinstance(value, dict) and value:
            first = next(iter(value.values()))
            return value | {f"k{number}": first for number in range(count)}, f"+ {count} keys"
        if isinstance(value, str):
            return self._text(max(room, 4_000_000 if room > 100_000 else 0))
        self._raw = rng.choice(("9" * 4000, "1e999", "-1", "0." + "1" * 100_000, str(2**63 - 1)))
        return _RAW, f"number {self._raw[:8]}"
