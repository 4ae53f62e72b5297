"""Routing by Consul's config entries."""

import pytest

from raftreg.api.schema.config_entry import _ROUTE, take
from raftreg.model import ConfigEntry
from raftreg.xds.envoy import NO_RETRIES, Action, grpc_routes_of
from raftreg.xds.resources import Traffic
from tests.xds.fixtures import endpoints, instance, made, resources, row

V2 = {"Filter": "v2"}


def choose(text):
    """A filter that compares the version of an instance."""
    return lambda found: (found[1].meta or {}).get("version") == text


def planned(entries, *rows):
    """The resources for a service in two versions, and one more."""
    versions = [instance("web", port=port, meta={"version": f"v{port}"}) for port in (1, 2)]
    services = [row("web", *versions), row("Old", instance("Old", port=3)), *rows]
    made_of = [ConfigEntry(f"service-{kind}", name, body) for kind, name, body in entries]
    return made(Traffic(services, made_of, choose=choose))


def routes(found, name="web"):
    """The routes of a service, with the clusters of each and their shares in per cent."""
    (hosts,) = (one for one in resources(found, "routes")["services"]["virtual_hosts"] if one["name"] == name)
    rows = []
    for one in hosts["routes"]:
        to = one["route"]
        shares = to.get("weighted_clusters", {}).get("clusters") or [{"name": to["cluster"], "weight": 1e6}]
        rows.append((one["match"], {share["name"]: share["weight"] / 1e4 for share in shares}, to))
    return rows


def led_to(found, name="web"):
    """Return the default route's destination."""
    return routes(found, name)[-1][1]


def test_nested_splitter_weights_are_multiplied():
    splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 9.5, "ServiceSubset": "v2"}]
    found = planned(
        [
            ("splitter", "web", {"Splits": [*splits, {"Weight": 0.5, "Service": "old"}]}),
            ("splitter", "old", {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "new"}]}),
            ("resolver", "web", {"Subsets": {"v1": {"Filter": "v1"}, "v2": V2}}),
        ]
    )
    assert {"web/v1": 90.0, "web/v2": 9.5, "Old": 0.25, "new": 0.25} == led_to(found)
    assert [("10.0.0.1", 2, 1)] == endpoints(found, "web/v2")
    assert 2 == len(endpoints(found, "web"))


def test_a_resolver_redirects_and_names_the_default_subset():
    """Also for a name that has no instance of its own."""
    found = planned(
        [
            ("resolver", "www", {"Redirect": {"Service": "WEB"}}),
            ("resolver", "web", {"DefaultSubset": "v2", "Subsets": {"v2": V2}, "ConnectTimeout": "2s"}),
        ]
    )
    assert {"web/v2": 100.0} == led_to(found, "www") == led_to(found)
    assert "2s" == resources(found, "clusters")["web/v2"]["connect_timeout"]


def test_failover_applies_only_when_no_instance_passes():
    entries = [("resolver", name, {"Failover": {"*": {"Service": "old"}}}) for name in ("web", "db")]
    down = row("db", instance("db", status="critical"))
    found = planned(entries, down)
    assert [("10.0.0.1", 3, 1)] == endpoints(found, "db")
    assert [1, 2] == [port for _, port, _ in endpoints(found, "web")]


def test_a_router_chooses_by_path_header_query_and_method():
    """The first route that matches counts, and all other requests go to the service."""
    http = {
        "PathExact": "/a",
        "Header": [{"Name": "x-a", "Prefix": "b", "Invert": True}, {"Name": "x-b", "Present": True}],
        "QueryParam": [{"Name": "q", "Regex": "a+"}],
        "Methods": ["PUT", "POST"],
    }
    to = {
        "Service": "old",
        "PrefixRewrite": "/b",
        "RequestTimeout": "1.5s",
        "NumRetries": 2,
        "RetryOnStatusCodes": [503],
    }
    found = planned([("router", "web", {"Routes": [{"Match": {"HTTP": http}, "Destination": to}]})])
    (match, clusters, route), *others = routes(found)
    assert {
        "path": "/a",
        "headers": [
            {"name": "x-a", "string_match": {"prefix": "b"}, "invert_match": True},
            {"name": "x-b", "present_match": True},
            {"name": ":method", "string_match": {"safe_regex": {"regex": "PUT|POST"}}},
        ],
        "query_parameters": [{"name": "q", "string_match": {"safe_regex": {"regex": "a+"}}}],
    } == match
    assert ({"Old": 100.0}, "/b", "1.5s") == (clusters, route["prefix_rewrite"], route["timeout"])
    policy = route["retry_policy"]
    assert ("retriable-status-codes", 2, [503]) == (
        policy["retry_on"],
        policy["num_retries"],
        policy["retriable_status_codes"],
    )
    assert [{"web": 100.0}] * 2 == [clusters for _, clusters, _ in others]


@pytest.mark.parametrize(
    "http",
    [
        {"PathRegex": "("},
        {"Methods": ["GET|("]},
        {"Header": [{"Name": "a b", "Present": True}]},
        {"QueryParam": [{"Name": "q", "Regex": "*"}]},
    ],
)
def test_malformed_route_is_skipped(http):
    """Envoy would reject the routes of all services."""
    found = planned([("router", "web", {"Routes": [{"Match": {"HTTP": http}}]})])
    assert 2 == len(routes(found))


def test_cyclic_entries_terminate():
    """Consul rejects only some cycles on write."""
    found = planned(
        [
            ("resolver", "web", {"Redirect": {"Service": "old"}}),
            ("resolver", "old", {"Redirect": {"Service": "web"}}),
            ("splitter", "a", {"Splits": [{"Weight": 100, "Service": "b"}]}),
            ("splitter", "b", {"Splits": [{"Weight": 100, "Service": "a"}]}),
        ]
    )
    assert 1 == len(led_to(found)) == len(led_to(found, "a"))


def test_nested_splitters_take_linear_work():
    """Twenty layers of ten splitters that all lead to each of the next layer have 10**20 paths."""
    entries = [
        (
            "splitter",
            f"s{layer}-{number}",
            {"Splits": [{"Weight": 10, "Service": f"s{layer + 1}-{to}"} for to in range(10)]},
        )
        for layer in range(20)
        for number in range(10)
    ]
    found = planned(entries)
    assert {f"s20-{number}": 10.0 for number in range(10)} == led_to(found, "s0-0")
    assert not found.problems


@pytest.mark.parametrize("kind", ["resolver", "splitter"])
def test_a_chain_beyond_the_limit_is_cut_and_reported(kind):
    """Neither the stack nor the work grows with its length."""

    def body(to):
        return (
            {"Redirect": {"Service": to}}
            if kind == "resolver"
            else {"Splits": [{"Weight": 100, "Service": to}]}
        )

    found = planned([(kind, f"s{number}", body(f"s{number + 1}")) for number in range(1200)])
    assert {"s1200": 100.0} == led_to(found, "s1195")
    assert any("more than 32" in problem.text for problem in found.problems)


def test_a_huge_router_of_an_earlier_release_is_cut_and_reported():
    """The first thousand routes work."""
    found = planned([("router", "web", {"Routes": [{"Destination": {"NumRetries": 1}}] * 100_000})])
    assert 1000 + 2 == len(routes(found))
    assert ["Route[1000]"] == [problem.text.split()[0] for problem in found.problems]


def test_hash_policies_give_session_affinity():
    hashed = [{"Field": "header", "FieldValue": "x-user", "Terminal": True}, {"SourceIP": True}]
    found = planned([("resolver", "web", {"LoadBalancer": {"Policy": "ring_hash", "HashPolicies": hashed}})])
    assert "RING_HASH" == resources(found, "clusters")["web"]["lb_policy"]
    assert [
        {"header": {"header_name": "x-user"}, "terminal": True},
        {"connection_properties": {"source_ip": True}},
    ] == routes(found)[-1][2]["hash_policy"]


def test_the_timeout_of_a_resolver_applies_unless_a_route_has_its_own():
    """Also through a redirect."""
    own = {
        "Match": {"HTTP": {"PathExact": "/a"}},
        "Destination": {"RequestTimeout": "1s", "IdleTimeout": "2s"},
    }
    found = planned(
        [
            ("resolver", "web", {"RequestTimeout": "5s"}),
            ("router", "web", {"Routes": [own]}),
            ("resolver", "Old", {"Redirect": {"Service": "web"}}),
        ]
    )
    timeouts = [(to["timeout"], to.get("idle_timeout")) for _, _, to in routes(found)[::2]]
    assert [("1s", "2s"), ("5s", None)] == timeouts
    assert "5s" == routes(found, "Old")[-1][2]["timeout"]


def test_the_first_failover_target_with_a_passing_instance_takes_over():
    """In the order of the list."""
    targets = [{"Service": name} for name in ("nobody", "Old", "web")]
    found = planned([("resolver", "db", {"Failover": {"*": {"Targets": targets}}})])
    assert [3] == [port for _, port, _ in endpoints(found, "db")]


def test_an_expression_can_ignore_case():
    """Envoy does not apply `case_sensitive` to expressions."""
    route = {"Match": {"HTTP": {"PathRegex": "/a.*", "CaseInsensitive": True}}}
    assert (
        "(?i)/a.*" == routes(planned([("router", "web", {"Routes": [route]})]))[0][0]["safe_regex"]["regex"]
    )


def linked(entries, *, local="passing", remote=()):
    """The resources of dc1. `remote` has (datacenter, service, port, status), and the port is also the version."""

    def one(name, port, status):
        return instance(name, port=port, status=status, meta={"version": f"v{port % 10}"})

    def instances(datacenter, service):
        return [one(*found[1:]) for found in remote if found[:2] == (datacenter, service)]

    services = [row("web", one("web", 1, local), one("web", 2, local)), row("db", one("db", 3, "passing"))]
    resolvers = [ConfigEntry("service-resolver", name, body) for name, body in entries.items()]
    return made(Traffic(services, resolvers, choose=choose, remote=instances))


def ports(found, name="web"):
    """The ports that requests for a service reach."""
    (cluster,) = led_to(found, name)
    return [port for _, port, _ in endpoints(found, cluster)]


REMOTE = [
    ("dc2", "web", 21, "critical"),
    ("dc2", "db", 23, "passing"),
    ("dc3", "web", 31, "passing"),
    ("dc3", "web", 32, "passing"),
]


@pytest.mark.parametrize(
    ("resolver", "expected"),
    [
        ({"Failover": {"*": {"Datacenters": ["nope", "dc1", "dc2", "dc3"]}}}, [31, 32]),
        ({"Failover": {"*": {"Datacenters": ["dc2"]}}}, []),
        ({"Failover": {"*": {"Service": "db", "Datacenters": ["dc2"]}}}, [23]),
        ({"Failover": {"*": {"Service": "db", "Datacenters": ["dc1", "dc2"]}}}, [3]),
        ({"Failover": {"*": {"Targets": [{"Datacenter": "dc2"}, {"Datacenter": "dc3"}]}}}, [31, 32]),
        ({"Subsets": {"v2": V2}, "DefaultSubset": "v2", "Failover": {"v2": {"Datacenters": ["dc3"]}}}, [32]),
    ],
)
def test_failover_to_the_first_datacenter_with_a_passing_instance(resolver, expected):
    assert expected == ports(linked({"web": resolver}, local="critical", remote=REMOTE))
    assert max(ports(linked({"web": resolver}, remote=REMOTE))) == 2


@pytest.mark.parametrize(
    ("redirect", "expected"),
    [
        ({"Datacenter": "dc3"}, [31, 32]),
        ({"Datacenter": "dc1"}, [1, 2]),
        ({"Datacenter": "nope"}, []),
        ({"Service": "db", "Datacenter": "dc2"}, [23]),
        ({"Service": "db", "Datacenter": "dc1"}, [3]),
    ],
)
def test_a_redirect_to_a_datacenter_leaves_other_services_alone(redirect, expected):
    found = linked({"web": {"Redirect": redirect}, "alias": {"Redirect": {"Service": "web"}}}, remote=REMOTE)
    assert (expected, expected, [3]) == (ports(found), ports(found, "alias"), ports(found, "db"))


def test_datacenters_have_no_effect_without_links():
    assert [1, 2] == ports(planned([("resolver", "web", {"Redirect": {"Datacenter": "dc2"}})]))


def test_zero_retries_turn_off_the_repetition_of_reads():
    route = take({"Destination": {"NumRetries": 0}}, _ROUTE, "", [])
    (_, _, to), *_ = routes(planned([("router", "web", {"Routes": [route]})]))
    assert "connect-failure,refused-stream" == to["retry_policy"]["retry_on"]
    (grpc_route,) = grpc_routes_of(Action(match={"prefix": "/"}, clusters=(("web", 1),), retries=NO_RETRIES))
    assert "retry_policy" not in grpc_route["route"]
