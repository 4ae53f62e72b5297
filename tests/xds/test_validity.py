"""Whatever is configured or registered, Envoy and gRPC clients accept the resources."""

import json
import subprocess
from contextlib import suppress
from random import Random

import pytest
import re2
from google.protobuf import json_format

from raftreg.api.schema.config_entry import KINDS, take
from raftreg.api.schema.config_validation import normalized
from raftreg.errors import Refused
from raftreg.model import ConfigEntry
from raftreg.xds import conflicts
from raftreg.xds.encoding import JSON
from raftreg.xds.envoy import REGISTRY, TYPE_URLS, is_ip
from raftreg.xds.fault_injection import Fault
from raftreg.xds.protobuf import PROXYLESS, WIRE, DiscoveryResponse
from raftreg.xds.resources import ResourceRequest, Traffic
from raftreg.xds.steps import finish
from tests.interop.installed import ENVOY, needs
from tests.xds.envoy_rules import violations
from tests.xds.fixtures import instance, made, resources, row

SERVICES = ["web", "db", "Api", "xds", "web/v1", "*", "ü", "web.service.consul"]
OTHERS = [*SERVICES, "WEB", "nobody", "a\nb", "\ud800"]
SUBSETS = ["v1", "v2", "a b", "x\0"]
TEXTS = ["a", "/a", "/a.B/Get", "/ü?", "/a\nb", "/\0", "/\ud800", "/" + "x" * 5000]
PATTERNS = ["/a.*", "/a.B/.*", "/orders/[0-9a-f-]{36}", r"\pL+", "a|b/.*", "(", "(?=a)", r"\Qa", "\ud800"]
NAMES = ["x-a", "X-B", ":method", ":authority", "a b", "n" * 2000, "\n"]
DURATIONS = ["1s", "1.5ms", "100h", "1ns", 15, "-1s", "2562047h47m16.8s"]
VALUES = [
    "a",
    "",
    "100%",
    "%%%",
    "%NO%",
    "%REQ(:path)%",
    "%UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    "%START_TIME%",
    "%REQ(a",
    "ü",
    "\n",
]
NUMBERS = [1, 3, 503, 2**32 - 1, -1, 600, 2**32]
ADDRESSES = [
    "",
    "10.0.0.2",
    "::1",
    "0::1",
    "::ffff:10.0.0.2",
    "a.example",
    "fe80::1%eth0",
    "a b",
    "[::1]",
    "\0",
]


def _entry(random):
    """A routing entry with a mix of ordinary and hostile values."""

    def some(chance=0.3, **choices):
        return {name: random.choice(values) for name, values in choices.items() if random.random() < chance}

    def several(make):
        return [make() for _ in range(random.randrange(3))]

    def target():
        return some(0.6, Service=OTHERS) | some(0.2, ServiceSubset=SUBSETS)

    def matcher(**more):
        return some(1, Name=NAMES) | some(Present=[True, False], Exact=TEXTS, Regex=PATTERNS, **more)

    def edits():
        name = random.choice([*NAMES, "Host", *["x-a"] * 10])
        changes = some(
            0.6, Remove=[[name]], **{verb: [{name: text} for text in VALUES] for verb in ("Add", "Set")}
        )
        return some(RequestHeaders=[changes], ResponseHeaders=[changes])

    def route():
        http = some(CaseInsensitive=[True], PathExact=TEXTS, PathPrefix=TEXTS, PathRegex=PATTERNS) | some(
            0.2,
            Methods=[["get"], ["POST", "a*|"], ["("], [""], [f"M{number}THOD" for number in range(30)]],
            Header=[several(lambda: matcher(Prefix=TEXTS, Suffix=TEXTS, Invert=[True]))],
            QueryParam=[several(matcher)],
        )
        options = some(
            0.2, RequestTimeout=DURATIONS, NumRetries=NUMBERS, RetryOnStatusCodes=NUMBERS, PrefixRewrite=TEXTS
        )
        options |= some(0.2, IdleTimeout=DURATIONS, RetryOn=[["5xx", "internal"], ["retriable-4xx"], ["x"]])
        return {"Match": {"HTTP": http}, "Destination": target() | options | edits()}

    def balancer():
        fields = ["header", "cookie", "query_parameter", "x"]
        hashed = several(lambda: some(0.9, Field=fields, FieldValue=NAMES) | some(0.1, SourceIP=[True]))
        return some(1, Policy=["ring_hash", "maglev", "random", "least_request", "x"]) | some(
            HashPolicies=[hashed]
        )

    weights = random.choice([[100], [90, 10], [0, 100], [150, -50], [99.9999, 0.0001], [1e15, 100 - 1e15]])
    resolver = some(0.7, Subsets=[{name: {} for name in random.sample(SUBSETS, 2)}]) | some(
        0.25,
        DefaultSubset=SUBSETS,
        Redirect=[target()],
        Failover=[{"*": target()}, {"*": {"Targets": several(target)}}],
        RequestTimeout=DURATIONS,
        ConnectTimeout=DURATIONS,
        LoadBalancer=[balancer()],
    )
    kind, body = random.choice(
        [
            ("service-router", {"Routes": [route(), *several(route)[:1]]}),
            ("service-splitter", {"Splits": [{"Weight": weight} | target() | edits() for weight in weights]}),
            ("service-resolver", resolver),
            ("service-defaults", {"Protocol": "grpc"}),
        ]
    )
    return ConfigEntry(kind, random.choice(SERVICES), take(body, KINDS[kind], "", []))


def generated(seed):
    """Instances, entries and faults. Even seeds have entries that the API accepts, odd ones any stored entries."""
    random, entries = Random(seed), {}
    for _ in range(60):
        entry = _entry(random)
        with suppress(Refused):
            if seed % 2 == 0:
                normalized(entry.kind, entry.name, entry.body)
                if finish(conflicts.introduced(list(entries.values()), entry.kind, entry.name, entry.body)):
                    continue
            entries[entry.kind, entry.name] = entry
    places = {
        "address": ADDRESSES,
        "port": [1, 80, 80, 65_535, 0, -1, 70_000],
        "weight": [1, 9, 65_535, 0, 2**40],
    }
    rows = [
        row(
            name,
            *(instance(name, **{key: random.choice(some) for key, some in places.items()}) for _ in range(4)),
        )
        for name in sorted(random.sample(SERVICES, 6))
    ]
    return rows, list(entries.values()), {"web": Fault(0.001, 503, 0.00001, 1.0)}


def _walk(value, key):
    """Yield all values of that key."""
    if isinstance(value, dict) and key in value:
        yield value[key]
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from _walk(inner, key)


def _checked(found, kind, *names):
    """The resources of a stream as JSON, after they have passed Envoy's rules."""
    response = DiscoveryResponse.FromString(found.select(ResourceRequest(kind, names)).whole)
    assert [] == [text for one in response.resources for text in violations(one, kind)]
    return [json_format.MessageToDict(one, preserving_proto_field_name=True) for one in response.resources]


def _check_routes(routes, clusters):
    splits = [split["clusters"] for split in _walk(routes, "weighted_clusters")]
    used = {*_walk(routes, "cluster"), *(one["name"] for split in splits for one in split)}
    assert used <= {one["name"] for one in clusters} - {REGISTRY}
    assert all(0 < sum(one["weight"] for one in split) < 2**32 for split in splits)
    for matcher in _walk(routes, "safe_regex"):
        assert re2.compile(f"^(?:{matcher['regex']})$")


@pytest.mark.parametrize("seed", range(40))
def test_envoy_accepts_the_resources(seed):
    """By the rules in its proto files, and by those in its code. REST and gRPC deliver the same."""
    traffic = generated(seed)
    wire, rest = made(Traffic(*traffic, form=WIRE)), made(Traffic(*traffic, form=JSON))
    found = {kind: _checked(wire, kind) for kind in TYPE_URLS}
    _check_routes(found["routes"], found["clusters"])
    domains = [domain for some in _walk(found["routes"], "domains") for domain in some]
    assert len(domains) == len(set(domains))
    for matcher in _walk(found["routes"], "safe_regex"):
        assert re2.compile(matcher["regex"]).programsize <= matcher.get("google_re2", {}).get(
            "max_program_size", 100
        )
    assert all(is_ip(one["address"]) for one in _walk(found["endpoints"], "socket_address"))
    for kind in ("routes", "endpoints"):
        parsed = json_format.ParseDict(
            {"resources": list(resources(rest, kind).values())}, DiscoveryResponse()
        )
        assert found[kind] == json_format.MessageToDict(parsed, preserving_proto_field_name=True)["resources"]
    assert seed % 2 or all(problem.text.startswith("instance") for problem in wire.problems)


@pytest.mark.parametrize("seed", range(40))
def test_grpc_clients_accept_the_resources(seed):
    """By gRFC A27, A28 and A44."""
    found = made(Traffic(*generated(seed), form=PROXYLESS))
    clusters, listeners = _checked(found, "clusters"), _checked(found, "listeners", *SERVICES)
    _check_routes(listeners, clusters)
    assert {"EDS"} == {one["type"] for one in clusters}
    assert {"RING_HASH"} >= set(_walk(clusters, "lb_policy"))  # ROUND_ROBIN is the default, and not shown
    assert [] == list(_walk(clusters, "outlier_detection"))  # It makes calls of grpc-java hang.
    assert ":method" not in _walk(listeners, "name")
    assert all(1 <= times <= 4 for times in _walk(listeners, "num_retries"))
    for assignment in _checked(found, "endpoints"):
        addresses = [tuple(one.values()) for one in _walk(assignment, "socket_address")]
        localities = list(map(str, _walk(assignment, "locality")))
        assert (len(addresses), len(localities)) == (len(set(addresses)), len(set(localities)))
        assert all(is_ip(host) for host, _ in addresses)


def test_the_rules_find_a_wrong_port():
    """Otherwise the tests above would show nothing."""
    address = {"socket_address": {"address": "::1", "port_value": 70_000}}
    fields = {"cluster_name": "a", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]}
    (resource,) = DiscoveryResponse.FromString(WIRE.resource("endpoints", fields)).resources
    assert ["lte"] == [text.split()[1] for text in violations(resource)]


@needs("envoy")
@pytest.mark.parametrize("seed", range(6))
def test_envoy_itself_validates_the_resources(seed, tmp_path):
    """As a static configuration, with Envoy's default limit for regular expressions."""
    found = made(Traffic(*generated(seed)))
    plain = {
        kind: {
            name: {key: value for key, value in one.items() if key != "@type"} for name, one in some.items()
        }
        for kind in TYPE_URLS
        for some in [resources(found, kind)]
    }
    for name, cluster in plain["clusters"].items():
        if cluster.pop("eds_cluster_config", None):
            cluster |= {"type": "STATIC", "load_assignment": plain["endpoints"][name]}
    manager = plain["listeners"]["services"]["filter_chains"][0]["filters"][0]["typed_config"]
    del manager["rds"]
    manager["route_config"] = plain["routes"]["services"]
    static = {kind: list(plain[kind].values()) for kind in ("clusters", "listeners")}
    file = tmp_path / "envoy.json"
    file.write_text(json.dumps({"static_resources": static}))
    result = subprocess.run(
        [ENVOY, "--mode", "validate", "-c", file], capture_output=True, text=True, check=False
    )
    assert 0 == result.returncode, result.stderr[-1500:]
