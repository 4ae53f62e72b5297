"""Builders for Envoy API resources in their JSON form: clusters, endpoints, virtual hosts and listeners.

See https://www.envoyproxy.io/docs/envoy/latest/api-v3/api. Envoy rejects a whole response for one invalid field.
"""

import hashlib
import ipaddress
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, Literal, NamedTuple
from urllib.parse import quote

from raftreg.formats.addresses import Address, canonical_host
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.model.instances import Instance, is_passing, weight
from raftreg.xds.grpc_matches import for_grpc, reads_of
from raftreg.xds.headers import Edit, fields_of
from raftreg.xds.validation import GRPC_RETRY_ON, UNAVAILABLE_RETRY_ON

Json = dict[str, object]
Kind = Literal["clusters", "endpoints", "routes", "listeners", "secrets"]

_TYPE: Final = "@type"
_TYPE_URL_PREFIX: Final = "type.googleapis.com/envoy."
_EXTENSIONS: Final = _TYPE_URL_PREFIX + "extensions."
TYPE_URLS: Final[Mapping[Kind, str]] = {
    "clusters": _TYPE_URL_PREFIX + "config.cluster.v3.Cluster",
    "endpoints": _TYPE_URL_PREFIX + "config.endpoint.v3.ClusterLoadAssignment",
    "routes": _TYPE_URL_PREFIX + "config.route.v3.RouteConfiguration",
    "listeners": _TYPE_URL_PREFIX + "config.listener.v3.Listener",
}
# Secrets are only for clients with an identity, and are never cached.
ALL_TYPE_URLS: Final[Mapping[Kind, str]] = {
    **TYPE_URLS,
    "secrets": _EXTENSIONS + "transport_sockets.tls.v3.Secret",
}
HTTP2_OPTIONS: Final = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
ROUTES: Final = "services"  # name of the route configuration, and of the listener
# The registry's own cluster in the bootstrap. It adds the sidecar's token to requests, so no service may have this
# name: see `cluster_name`. Running sidecars depend on it, because REST config sources refer to it.
REGISTRY: Final = "xds"
WILDCARD: Final = "*"  # the resource name that subscribes to all resources
PROGRAM_SIZE_MAX: Final = 1_000_000  # Envoy's RE2 limit; above the size of any regex that raftreg accepts
DNS_FAMILY: Final = "V4_PREFERRED"  # Envoy's default ignores the IPv4 addresses of a name that has IPv6 ones.
CONNECT_TIMEOUT_S: Final = 1.0
# Envoy polls again this long after a response. Requests are long polls, so this only limits retries on a dead node.
_REFRESH_DELAY: Final = "0.05s"
REQUEST_TIMEOUT: Final = "30s"
_CONCURRENCY_MAX: Final = 65_536  # circuit breaker limit for requests, connections and retries per service
# retry conditions under which the instance never saw the request
_CONNECT_FAILURES: Final = "connect-failure,refused-stream"
_TRIES: Final = 3
_UNAVAILABLE: Final = "unavailable"  # the gRPC status when a server is gone, even in the middle of a call
_GRPC_RETRIES_MAX: Final = 4  # gRPC makes at most five attempts
_HOST_NAME: Final = lazy_pattern(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,253}")
_RESERVED: Final = frozenset("%/:")  # the escape character, and the separators of subsets and xdstp: URIs
NAME_MAX: Final = 512  # characters of a service name; DNS allows half as many
_IP_MAX: Final = 45  # characters
_PORTS: Final = range(1, 65_536)
MANAGER: Final = "filters.network.http_connection_manager.v3.HttpConnectionManager"
HTTP1_OPTIONS: Final[Json] = {
    # nginx uses HTTP/1.0 for its upstreams, and a request in that version may lack a Host header.
    "accept_http_10": True,
    "default_host_for_http_10": "localhost",
    # Apache HttpClient offers an upgrade to TLS (RFC 2817), to which Envoy would respond with 403.
    "ignore_http_11_upgrade": [{"prefix": "TLS/", "ignore_case": True}],
}
_FAULT: Final = "envoy.filters.http.fault"
_HTTP_FAULT: Final = "filters.http.fault.v3.HTTPFault"

# The config source of dependent resources: REST polling or the ADS stream. "grpc" is the ADS stream of a proxyless gRPC
# client, which supports only a subset of Envoy's API.
Source = Literal["rest", "ads", "grpc"]


def rest_source(request_timeout: str) -> Json:
    return {
        "resource_api_version": "V3",
        "api_config_source": {
            "api_type": "REST",
            "transport_api_version": "V3",
            "cluster_names": [REGISTRY],
            "refresh_delay": _REFRESH_DELAY,
            "request_timeout": request_timeout,
        },
    }


SOURCES: Final[Mapping[Source, Json]] = {
    "rest": rest_source(REQUEST_TIMEOUT),
    "ads": {"resource_api_version": "V3", "ads": {}},
    "grpc": {"resource_api_version": "V3", "ads": {}},
}


def cluster_name(service: str, subset: str = "") -> str:
    """Return a cluster name that is unique per service and subset, and never equals REGISTRY."""
    if subset:
        return f"{_hashed_name(service)}/{_hashed_name(subset)}"
    return (
        f"%{ord(service[0]):02X}{service[1:]}" if service in (REGISTRY, WILDCARD) else _hashed_name(service)
    )


def is_routable(service: str) -> bool:
    """Return whether the name is short and printable enough for the service to get xDS resources."""
    return len(service) <= NAME_MAX and service.isprintable()


def _hashed_name(name: str) -> str:
    if len(name) <= NAME_MAX:
        is_plain = name.isprintable() and _RESERVED.isdisjoint(name)
        escaped = name if is_plain else quote(name, safe="", errors="surrogatepass")
        if len(escaped) <= NAME_MAX:
            return escaped
    # No escaped name has two percent signs in a row.
    return "%%" + hashlib.blake2b(name.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def typed(name: str, **fields: object) -> Json:
    """Return the `typed_config` of an Envoy extension."""
    return {_TYPE: _EXTENSIONS + name, **fields}


def http2_options() -> Json:
    """Return the options of a cluster whose instances speak HTTP/2, such as gRPC servers."""
    options = typed(
        "upstreams.http.v3.HttpProtocolOptions", explicit_http_config={"http2_protocol_options": {}}
    )
    return {HTTP2_OPTIONS: options}


def address_json(address: Address) -> Json:
    return {"socket_address": {"address": address.host, "port_value": address.port}}


def places_of(instances: Iterable[Instance]) -> dict[Address, int]:
    """Return the distinct addresses of the passing instances, with their weights."""
    places: dict[Address, int] = {}
    for node, service, checks in instances:
        host = service.address or node.address
        if service.port and address_error(host, service.port) is None and is_passing(checks):
            places.setdefault(Address(canonical_host(host), service.port), weight(service, checks))
    return places


def address_error(host: str, port: int) -> str | None:
    """Return why clients would reject this address."""
    if port not in _PORTS:
        return f"port {port} is not between 1 and 65535"
    if not is_ip(host) and not _HOST_NAME.fullmatch(host):
        return f"address {host[:60]!r} is neither an IP address nor a host name"
    return None


def is_ip(host: str) -> bool:
    """Return whether Envoy accepts the host where it expects an IP address."""
    return len(host) <= _IP_MAX and _is_ip(host)


@lru_cache(maxsize=10_000)
def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host


def endpoints_of(places: Iterable[tuple[Address, int]]) -> list[Json]:
    """Return an LbEndpoint for each address and weight."""
    return [
        {"endpoint": {"address": address_json(address)}, "load_balancing_weight": weight}
        for address, weight in places
    ]


def locality(zone: str, endpoints: object, sub_zone: str = "", share: int = 1) -> Json:
    """Return a LocalityLbEndpoints. gRPC ignores endpoints without a weighted locality."""
    where = {"region": zone, "sub_zone": sub_zone} if sub_zone else {"region": zone}
    return {"locality": where, "load_balancing_weight": share, "lb_endpoints": endpoints}


def assignment(name: str, places: Mapping[Address, int], zone: str) -> Json:
    return {
        "cluster_name": name,
        "endpoints": [locality(zone, endpoints_of(places.items()))] if places else [],
    }


class ClusterOptions(NamedTuple):
    """Connection and load balancing options of a cluster."""

    speaks_http2: bool = False
    connect_timeout_s: float = 0.0  # 0: the default
    policy: str = ""  # load balancing policy
    # For a caller with an identity: the SPIFFE IDs of the service and of its failover targets, and the service's mode.
    peers: tuple[str, ...] = ()
    is_strict: bool = False


HASH_POLICIES: Final = frozenset({"ring_hash", "maglev"})
POLICIES: Final = HASH_POLICIES | {"least_request", "round_robin", "random"}


def cluster(name: str, source: Source, named: Json | None, options: ClusterOptions) -> Json:
    """Return a service's Cluster: STRICT_DNS with the load assignment `named` if that is given, else EDS."""
    limits = dict.fromkeys(
        ("max_connections", "max_pending_requests", "max_requests", "max_retries"), _CONCURRENCY_MAX
    )
    found: Json = {
        "name": name,
        "connect_timeout": duration(options.connect_timeout_s or CONNECT_TIMEOUT_S),
        "circuit_breakers": {"thresholds": [limits]},
    }
    # With outlier detection, a grpc-java 1.85 call hangs past its deadline if its endpoint was just removed.
    if source != "grpc":
        found["outlier_detection"] = {
            "interval": "1s",
            "base_ejection_time": "5s",
            "max_ejection_time": "60s",
            "max_ejection_percent": 50,
        }
    if named is None:
        found |= {"type": "EDS", "eds_cluster_config": {"eds_config": SOURCES[source]}}
    else:
        found |= {"type": "STRICT_DNS", "dns_lookup_family": DNS_FAMILY, "load_assignment": named}
    if options.speaks_http2:
        found["typed_extension_protocol_options"] = http2_options()
    policy = options.policy.lower()
    if source == "grpc":  # Only these two policies exist in all gRPC languages.
        found["lb_policy"] = "RING_HASH" if policy in HASH_POLICIES else "ROUND_ROBIN"
    elif policy in POLICIES:
        found["lb_policy"] = policy.upper()
    return found


class Retries(NamedTuple):
    """A user-defined retry policy. Without one, requests are retried whenever that is safe."""

    times: int
    connect_failure: bool
    statuses: tuple[int, ...] = ()
    conditions: tuple[str, ...] = ()  # Envoy's `retry_on` values


class Action(NamedTuple):
    """A route: its match, its weighted destination clusters, and its options."""

    match: Json
    clusters: tuple[tuple[str, int], ...]
    timeout_s: float = 0.0
    rewrite: str = ""  # replaces the matched path prefix
    retries: Retries | None = None
    hashed: tuple[Json, ...] = ()
    idle_s: float = 0.0
    edits: tuple[Edit, ...] = ()
    split_edits: tuple[tuple[Edit, ...], ...] = ()  # one per entry of `clusters`, or empty


def _retries(on: str, times: int = _TRIES) -> Json:
    """Return a retry policy that avoids the instances that already failed."""
    previous = typed("retry.host.previous_hosts.v3.PreviousHostsPredicate")
    return {
        "retry_on": on,
        "num_retries": times,
        "retry_host_predicate": [
            {"name": "envoy.retry_host_predicates.previous_hosts", "typed_config": previous}
        ],
        "host_selection_retry_max_attempts": _TRIES,
        "retry_back_off": {"base_interval": "0.005s", "max_interval": "0.1s"},
    }


_IS_READ: Final[Json] = {"name": ":method", "string_match": {"safe_regex": {"regex": "GET|HEAD"}}}
_RETRIED_READS: Final = _retries(f"{_CONNECT_FAILURES},reset")
_RETRIED_WRITES: Final = _retries(_CONNECT_FAILURES)
# A request that has reached an instance is never repeated.
NO_RETRIES: Final = Retries(times=0, connect_failure=False, statuses=(), conditions=())


def routes_of(action: Action) -> Iterator[Json]:
    """Yield the Envoy routes of an action: one for reads and one for the rest, unless it has a retry policy."""
    to = _destination(action)
    edits = fields_of(action.edits)
    if action.retries == NO_RETRIES:
        yield {"match": action.match, "route": to | {"retry_policy": _RETRIED_WRITES}, **edits}
        return
    if action.retries is not None:
        times, connect_failure, statuses, conditions = action.retries
        on = [_CONNECT_FAILURES] * connect_failure + ["retriable-status-codes"] * bool(statuses)
        on += conditions
        retries = _retries(",".join(on) or _CONNECT_FAILURES, times)
        if statuses:
            retries["retriable_status_codes"] = statuses
        yield {"match": action.match, "route": to | {"retry_policy": retries}, **edits}
        return
    headers = action.match.get("headers", [])
    assert isinstance(headers, list)
    reads = action.match | {"headers": [*headers, _IS_READ]}
    yield {"match": reads, "route": to | {"retry_policy": _RETRIED_READS}, **edits}
    yield {"match": action.match, "route": to | {"retry_policy": _RETRIED_WRITES}, **edits}


def _destination(action: Action) -> Json:
    """Return the RouteAction without its retry policy."""
    to = _clusters(action.clusters, action.split_edits) | {"timeout": duration(action.timeout_s)}
    if action.idle_s:
        to["idle_timeout"] = duration(action.idle_s)
    if action.rewrite:
        to["prefix_rewrite"] = action.rewrite
    if action.hashed:
        to["hash_policy"] = action.hashed
    return to


def _clusters(shares: Sequence[tuple[str, int]], edits: Sequence[Sequence[Edit]] = ()) -> Json:
    if len(shares) == 1 and not edits:
        return {"cluster": shares[0][0]}
    clusters: list[Json] = [{"name": name, "weight": share} for name, share in shares]
    for one, its_edits in zip(clusters, edits, strict=False):
        one.update(fields_of(its_edits))
    return {"weighted_clusters": {"clusters": clusters}}


def duration(seconds: float) -> str:
    """Format a duration for protobuf's JSON mapping."""
    return f"{seconds:.6f}".rstrip("0").rstrip(".") + "s"


def virtual_host(
    name: str, hosts: Sequence[str], actions: Iterable[Action], fault: Json | None = None
) -> Json:
    """Return a VirtualHost for these domains. `fault` has the fields of the fault filter."""
    return host_with(name, hosts, [route for action in actions for route in routes_of(action)], fault)


def host_with(name: str, hosts: Sequence[str], routes: object, fault: Json | None) -> Json:
    """Return a virtual host whose routes may be encoded already."""
    host: Json = {"name": name, "domains": list(hosts), "routes": routes}
    return host | {"typed_per_filter_config": {_FAULT: typed(_HTTP_FAULT, **fault)}} if fault else host


def route_configuration(virtual_hosts: object) -> Json:
    """Return the RouteConfiguration for all services. A port in the `Host` header is ignored."""
    return {"name": ROUTES, "virtual_hosts": virtual_hosts, "ignore_port_in_host_matching": True}


ROUTER: Final[Json] = {
    "name": "envoy.filters.http.router",
    "typed_config": typed("filters.http.router.v3.Router"),
}
_FILTERS: Final[Sequence[Json]] = ({"name": _FAULT, "typed_config": typed(_HTTP_FAULT)}, ROUTER)


def header_filter(**mutations: Sequence[Json]) -> Json:
    config = typed("filters.http.header_mutation.v3.HeaderMutation", mutations=mutations)
    return {"name": "envoy.filters.http.header_mutation", "typed_config": config}


def listener(address: Address, source: Source, filters: Sequence[Json] = ()) -> Json:
    """Return a sidecar's listener, which accepts requests for all services. `filters` precede the usual ones."""
    manager = typed(
        MANAGER,
        stat_prefix=ROUTES,
        rds={"route_config_name": ROUTES, "config_source": SOURCES[source]},
        http_filters=(*filters, *_FILTERS),
        http_protocol_options=HTTP1_OPTIONS,
        upgrade_configs=[{"upgrade_type": "websocket"}],
        stream_idle_timeout="0s",  # The default ends a request after five minutes without data.
    )
    network = {"name": "envoy.filters.network.http_connection_manager", "typed_config": manager}
    return {"name": ROUTES, "address": address_json(address), "filter_chains": [{"filters": [network]}]}


def grpc_listener(name: str, actions: Iterable[Action], fault: Json | None) -> Json:
    """Return a proxyless gRPC client's listener for a service, with inline routes."""
    return api_listener(name, [route for action in actions for route in grpc_routes_of(action)], fault)


def api_listener(name: str, routes: object, fault: Json | None) -> Json:
    """Return the listener of a gRPC client, whose routes may be encoded already."""
    host = host_with(name, [WILDCARD], routes, fault)
    config = {"name": name, "virtual_hosts": [host]}
    manager = typed(MANAGER, stat_prefix=ROUTES, route_config=config, http_filters=_FILTERS)
    return {"name": name, "api_listener": {"api_listener": manager}}


def grpc_routes_of(action: Action) -> Iterator[Json]:
    """Yield the gRPC routes of an action. By default, read-only methods are retried on UNAVAILABLE."""
    match = for_grpc(action.match)
    if match is None:
        return
    shares: Counter[str] = Counter()
    for name, share in action.clusters:  # Splits with different headers may have the same cluster.
        shares[name] += share
    to = _clusters(tuple(shares.items()))
    if action.timeout_s:  # gRPC ignores `timeout` (gRFC A31).
        to["max_stream_duration"] = {"max_stream_duration": duration(action.timeout_s)}
    if action.hashed:
        to["hash_policy"] = action.hashed
    times = _TRIES if action.retries is None else min(action.retries.times, _GRPC_RETRIES_MAX)
    on = _UNAVAILABLE if action.retries is None else _grpc_conditions(action.retries)
    retry_match = reads_of(match) if action.retries is None else match if on and times else None
    if retry_match is not None:
        yield {"match": retry_match, "route": to | {"retry_policy": {"retry_on": on, "num_retries": times}}}
    if retry_match != match:
        yield {"match": match, "route": to}


def _grpc_conditions(retries: Retries) -> str:
    """Return the status codes on which gRPC retries (gRFC A44)."""
    on = {_UNAVAILABLE if one in UNAVAILABLE_RETRY_ON else one for one in retries.conditions}
    if retries.connect_failure or retries.statuses or not on:
        on.add(_UNAVAILABLE)
    return ",".join(one for one in GRPC_RETRY_ON if one in on)


def standby_route(clusters: Iterable[str]) -> Json:
    """Return a route that makes a gRPC client preload clusters. It follows the catch-all, so it gets no calls."""
    return {"match": {"prefix": "/"}, "route": _clusters([(name, 1) for name in sorted(clusters)])}
