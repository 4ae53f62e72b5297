"""Generates the xDS resources of all services from the state.

The same state gives the same resources on every node, except that a deleted subset keeps its cluster for DRAIN_S.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, count, islice
from typing import Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

from msgspec import field

from raftreg.errors import Refused
from raftreg.formats.addresses import Address, parse_address
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.mesh.names import is_valid_name, spiffe_id
from raftreg.model import ConfigEntry
from raftreg.state.catalog import ServiceRow
from raftreg.structs import FrozenStruct
from raftreg.xds import clusters, envoy, mutual_tls
from raftreg.xds.caches import SizedCache, size_of
from raftreg.xds.encoding import JSON, ResourceEncoding
from raftreg.xds.envoy import WILDCARD, Action, Json, Kind
from raftreg.xds.fault_injection import Fault
from raftreg.xds.grpc_matches import for_grpc
from raftreg.xds.mesh_instances import MeshInstances
from raftreg.xds.mutual_tls import INBOUND, SERVER_LISTENER
from raftreg.xds.routing import Chooser, Problem, Remote, Rules, Services, Target, choose_all
from raftreg.xds.steps import Steps, batches, finish
from raftreg.xds.validation import SPLITS_MAX

T = TypeVar("T")

# --- Resource sets. Clients with the same subscription share one set and its cached diffs.

_VARIANTS_MAX: Final = 16  # results of `without` that a selection caches


class Selection:
    """An immutable set of encoded resources by name, compared by identity."""

    def __init__(self, resources: Mapping[str, bytes], *, is_variant: bool = False) -> None:
        """A variant (a result of `without`) caches no variants itself, so clients cannot grow the cache unboundedly."""
        self.resources = resources
        self._is_variant = is_variant
        self._deltas: WeakKeyDictionary[Selection, tuple[Collection[str], bytes]] = WeakKeyDictionary()
        self._variants: dict[tuple[str, ...], Selection] = {}

    @cached_property
    def whole(self) -> bytes:
        return b"".join(self.resources.values())

    def news(self, former: "Selection") -> tuple[Collection[str], bytes]:
        """Return the names and the concatenation of the resources that are new or changed since `former`."""
        found = self._deltas.get(former)
        if found is None:
            previous_of = former.resources.get
            news = {name: one for name, one in self.resources.items() if previous_of(name) != one}
            found = self._deltas[former] = tuple(news), b"".join(news.values())
        return found

    def without(self, names: Collection[str]) -> "Selection":
        key = tuple(name for name in names if name in self.resources)
        if not key:
            return self
        found = self._variants.get(key)
        if found is None:
            left = dict(self.resources)
            for name in key:
                left.pop(name, None)
            found = Selection(left, is_variant=True)
            if len(self._variants) >= _VARIANTS_MAX:
                self._variants.clear()
            if not self._is_variant:
                self._variants[key] = found
        return found


NOTHING: Final = Selection({})


LISTEN: Final = Address("127.0.0.1", 9001)  # a sidecar's default listen address
DRAIN_S: Final = 10.0  # A deleted subset keeps its cluster this long, for clients that still route to it.
WARM_UP_S: Final = 0.8  # The time that a REST client gets to load a new cluster before routes use it.
# Maximum number of resource names per request.
_NAMES_MAX: Final[Mapping[Kind, int]] = {
    "clusters": 20_000,
    "endpoints": 20_000,
    "routes": 500,
    "listeners": 500,
    "secrets": 500,
}
_SPELLINGS_MAX: Final = 8  # listeners per host in one request, differing in port or case
_LISTEN_MAX: Final = 100  # characters; more than any valid address has
_UNKNOWN_MAX: Final = 1000  # unknown clusters in one request that get an empty list of endpoints
_HOST: Final = lazy_pattern(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?")  # names that are valid in a Host header
_CACHED_BYTES_MAX: Final = 2 << 20  # per kind: the cached responses to requests that name their resources
_HASHED_AT_ONCE: Final = 1 << 19  # bytes
_AT_ONCE: Final = 1000  # names or resources to copy per step
_SERIALS: Final = count()


class Traffic(FrozenStruct, frozen=True):
    """The input from which xDS resources are built.

    `faults` is keyed by lowercased service name. `choose` evaluates subset filters, `domains` are the DNS domains,
    `form` is the output encoding, and `now` is the Unix time. `remote` returns the instances in other datacenters,
    and is None without links. `trust_domain` is set for clients with an identity, and then `catalog` has all
    services, including those that the token may not read.
    """

    services: Sequence[ServiceRow]
    entries: Sequence[ConfigEntry] = ()
    faults: Mapping[str, Fault] = field(default_factory=dict)
    choose: Chooser = choose_all
    domains: tuple[str, ...] = ("consul",)
    datacenter: str = "dc1"
    form: ResourceEncoding = JSON
    now: float = 0.0
    remote: Remote | None = None
    trust_domain: str = ""
    catalog: Sequence[ServiceRow] = ()


class ResourceRequest(NamedTuple):
    """A request for resources of one type: those in `names`, or all. The other fields describe the sidecar."""

    kind: Kind
    names: tuple[str, ...] = ()
    listen: Address = LISTEN
    inbound: Address | None = None
    detects_consul_proxy: bool = False  # whether it has `consul_proxy.REQUIRED_EXTENSION`


def parse_listen(text: str) -> Address:
    """Parse a sidecar's listen address. Raises ValueError with a message for the user."""
    address = parse_address(text[:_LISTEN_MAX])
    if not envoy.is_ip(address.host):
        raise ValueError(f'"{address.host}" is not an IP address')
    return address


def check_names(kind: Kind, names: Collection[str]) -> None:
    """Raise Refused (400) if a request names too many resources."""
    if len(names) > _NAMES_MAX[kind]:
        raise Refused(400, f"Bad request: a request may name up to {_NAMES_MAX[kind]} {kind}")
    if kind == "listeners" and max(Counter(map(_host_of, names)).values(), default=0) > _SPELLINGS_MAX:
        raise Refused(400, f"Bad request: a request may name up to {_SPELLINGS_MAX} listeners of one service")


def _host_of(target: str) -> str:
    return target.partition(":")[0].lower()


class ServiceRoutes(NamedTuple):
    """The routes and injected fault of one service.

    `encoded` is its virtual host for Envoy, or its routes for gRPC clients. `clusters` are the gRPC routes'
    destinations.
    """

    actions: Sequence[Action]
    fault: Json | None
    domains: tuple[str, ...]
    encoded: bytes
    clusters: frozenset[str]


class _Routing(NamedTuple):
    """The resources that do not depend on instances. `hosts` is keyed by domain."""

    made_from: object
    entries: Sequence[ConfigEntry]
    rules: Rules
    hosts: Mapping[str, ServiceRoutes]
    routes: Mapping[str, bytes]


class Resources:
    """All xDS resources, encoded once for all clients.

    They were built at state index `index` and are valid until `until`. Polling clients should not get the routes before
    `routes_at`. Both are Unix times.
    """

    def __init__(self, traffic: Traffic, encoded: dict[Kind, Mapping[str, bytes]]) -> None:
        self.index = 0
        self.until = math.inf
        self.routes_at = 0.0
        self.serial = next(_SERIALS)  # equal only to that of a predecessor with the same resources
        self.encoded = encoded
        self.problems: Collection[Problem] = ()
        self.hosts: Mapping[str, ServiceRoutes] = {}
        # Cached JSON responses with their versions: for all resources of a type, and (`_cache_by_name`) by name.
        self.answers: dict[ResourceRequest, tuple[str, bytes]] = {}
        self._cache_by_name: dict[Kind, SizedCache[ResourceRequest, tuple[str, bytes]]] = {
            kind: SizedCache(_CACHED_BYTES_MAX) for kind in envoy.TYPE_URLS
        }
        # The next five fields are inputs for the next `make`.
        self.routing: _Routing | None = None
        self.services: Services = {}
        self.pieces: dict[str, tuple[object, clusters.Encoded]] = {}  # by cluster, with its inputs
        self.draining: dict[Target, tuple[Rules, float]] = {}  # deleted subsets: their rules and expiry time
        self.cluster_added_at = 0.0  # when a cluster was last added
        self._encoding = traffic.form
        self._trust_domain = traffic.trust_domain
        # Weak, so that a selection lives only while a client refers to it.
        self._selections: WeakValueDictionary[ResourceRequest, Selection] = WeakValueDictionary()
        self._previous_selections: WeakValueDictionary[ResourceRequest, Selection] = self._selections

    def follows(self, former: "Resources") -> None:
        """Reuse the previous resources' objects and cached responses for each unchanged resource type."""
        same = {kind for kind, found in self.encoded.items() if found == former.encoded[kind]}
        self.encoded |= {kind: former.encoded[kind] for kind in same}
        if self.hosts is former.hosts or self.hosts == former.hosts:
            same.add("listeners")
            self.hosts = former.hosts
        if len(same) == len(envoy.TYPE_URLS):
            self.serial = former.serial
        self.answers |= {
            resource_request: cached
            for resource_request, cached in former.answers.items()
            if resource_request.kind in same
        }
        self._cache_by_name |= {kind: former._cache_by_name[kind] for kind in same}
        self._previous_selections = former._selections
        for request, cached in former._selections.items():
            if request.kind in same:
                self._selections[request] = cached

    def can_follow(self, former: "Resources | None", now: float) -> bool:
        """Return whether clients with `former` may get these resources, although they were built from others.

        History matters while subsets drain, which those clients may never have seen, and while routes change.
        """
        if self.draining or self.routing is None:
            return False
        if former is None or former.routing is None:
            return True
        if former.routing.entries != self.routing.entries or former.routes_at > max(now, self.routes_at):
            return False
        return not _draining_rules(now, self.routing.rules, former)

    def all_of(self, kind: Kind) -> Mapping[str, object]:
        """Return the source of a resource type. It is the same object while nothing changes."""
        return self.hosts if kind == "listeners" else self.encoded[kind]

    def needs_endpoints(self, cluster: str) -> bool:
        """Return whether the cluster exists, and clients request its endpoints separately."""
        return cluster in self.pieces and not self.pieces[cluster][1].by_dns

    def answer(self, wanted: ResourceRequest) -> tuple[str, bytes]:
        """Return the version and the JSON DiscoveryResponse for a request."""
        return finish(self.answering(wanted))

    def answering(self, resource_request: ResourceRequest) -> Steps[tuple[str, bytes]]:
        """Like `answer`, in steps."""
        kind = resource_request.kind
        names = resource_request.names
        is_all = kind != "listeners" and (
            not names or WILDCARD in names or (kind == "routes" and envoy.ROUTES in names)
        )
        if kind != "listeners":
            resource_request = ResourceRequest(kind, () if is_all else names)
        cache = self.answers if is_all else self._cache_by_name[kind]
        found = cache.get(resource_request)
        if found is None:
            found = yield from json_response(kind, (yield from self._choose(resource_request)).values())
            if is_all:
                self.answers[resource_request] = found
            else:
                self._cache_by_name[kind].put(resource_request, found, len(found[1]) + size_of(names))
        return found

    def select(self, wanted: ResourceRequest) -> Selection:
        """Return the requested resources as an object that clients share and that is reused while unchanged."""
        return finish(self.selecting(wanted))

    def selecting(self, resource_request: ResourceRequest) -> Steps[Selection]:
        """Like `select`, in steps."""
        found = self._selections.get(resource_request)
        if found is None:
            chosen = yield from self._choose(resource_request)
            previous = self._previous_selections.get(resource_request)
            found = previous if previous is not None and previous.resources == chosen else Selection(chosen)
            found = self._selections.setdefault(resource_request, found)
        return found

    def _choose(self, resource_request: ResourceRequest) -> Steps[Mapping[str, bytes]]:
        """Return the requested resources by name. An unknown cluster gets an empty list of endpoints."""
        if resource_request.kind == "listeners":
            return (yield from self._listeners(resource_request))
        encoded = self.encoded[resource_request.kind]
        if not resource_request.names or WILDCARD in resource_request.names:
            return encoded
        found: dict[str, bytes] = {}
        for batch in batches(resource_request.names, _AT_ONCE):
            found |= {name: encoded[name] for name in batch if name in encoded}
            yield
        if resource_request.kind == "endpoints" and len(found) < len(resource_request.names):
            for name in islice(
                (name for name in resource_request.names if name not in encoded), _UNKNOWN_MAX
            ):
                found[name] = self._encoding.resource("endpoints", envoy.assignment(name, {}, ""))
                yield
        return found

    def _listeners(self, resource_request: ResourceRequest) -> Steps[dict[str, bytes]]:
        """Return a sidecar's listener, or the listeners that gRPC clients request by service name."""
        found = {}
        for name in resource_request.names:
            if host := self.host(name):
                found[name] = yield from self.listener(name, host)
            elif self._trust_domain and name.startswith(SERVER_LISTENER):
                with suppress(ValueError):
                    found[name] = self._inbound(name, parse_listen(name.removeprefix(SERVER_LISTENER)))
                yield
        is_named = envoy.ROUTES in resource_request.names and not found and self._encoding.source != "grpc"
        if not resource_request.names or WILDCARD in resource_request.names or is_named:
            build = mutual_tls.outbound_listener if self._trust_domain else envoy.listener
            sidecar = build(resource_request.listen, self._encoding.source)
            found[envoy.ROUTES] = self._encoding.resource("listeners", sidecar)
            if resource_request.inbound is not None:
                found[INBOUND] = self._inbound(
                    INBOUND,
                    resource_request.inbound,
                    detects_consul_proxy=resource_request.detects_consul_proxy,
                )
        return found

    def _inbound(self, name: str, address: Address, *, detects_consul_proxy: bool = False) -> bytes:
        """Encode a listener for callers. It holds nothing private, because the rules are in its routes."""
        listener = mutual_tls.inbound_listener(
            name,
            address,
            self._encoding.source,
            self._trust_domain,
            detects_consul_proxy=detects_consul_proxy,
        )
        return self._encoding.resource("listeners", listener)

    def host(self, target: str) -> ServiceRoutes | None:
        """Return the service for a gRPC client's xds:///TARGET."""
        return self.hosts.get(_host_of(target))

    def listener(self, name: str, host: ServiceRoutes, standby: Collection[str] = ()) -> Steps[bytes]:
        """Encode the listener of a gRPC client. The client also loads the `standby` clusters, without using them."""
        form = self._encoding
        parts = [host.encoded if form.source == "grpc" else (yield from _grpc_routes(form, host.actions))]
        yield
        for batch in batches(sorted(standby), SPLITS_MAX):
            parts.append(form.elements("routes", [envoy.standby_route(batch)]))
            yield
        return form.resource("listeners", envoy.api_listener(name, form.joined(parts), host.fault))


def json_response(kind: Kind, resources: Iterable[bytes]) -> Steps[tuple[str, bytes]]:
    """Return a version, which is a hash of the resources, and the DiscoveryResponse in JSON."""
    digest = hashlib.blake2b(digest_size=8)
    parts: list[bytes] = []
    for resource in resources:
        if parts:
            digest.update(b"\n")
            parts.append(b",")
        parts.append(resource)
        for at in range(0, len(resource), _HASHED_AT_ONCE):
            digest.update(memoryview(resource)[at : at + _HASHED_AT_ONCE])
            yield
    version = digest.hexdigest()
    head = f'{{"version_info":"{version}","type_url":"{envoy.ALL_TYPE_URLS[kind]}","resources":['
    return version, b"".join((head.encode(), *parts, b"]}"))


def services_of(rows: Iterable[ServiceRow]) -> Steps[tuple[Services, list[str]]]:
    """Return the instances of the routable services, and the names of the other services."""
    services = {}
    others = []
    for name, _, instances in rows:
        if envoy.is_routable(name):
            services[name] = instances
        else:
            others.append(name)
        yield
    return services, others


def make(traffic: Traffic, former: Resources | None = None) -> Generator[None, None, Resources]:
    """Build the resources in short steps.

    Unchanged parts of `former` are reused, and its deleted subsets are drained.
    """
    before = former or Resources(traffic, {"clusters": {}, "endpoints": {}, "routes": {}})
    services, skipped = yield from services_of(traffic.services)
    mesh = MeshInstances(traffic.entries) if traffic.trust_domain else None
    if mesh is not None:
        services = yield from mesh.replaced(services, traffic.catalog, is_grpc=traffic.form.source == "grpc")
    routing = yield from _build_routes(traffic, services, before.routing)
    made = Resources(traffic, {"routes": routing.routes})
    made.routing = routing
    made.hosts = routing.hosts
    made.services = services
    made.draining = _draining_rules(traffic.now, routing.rules, before)
    made.until = min((end for _, end in made.draining.values()), default=math.inf)
    yield from _make_clusters(traffic, routing.rules, made, before, mesh)
    made.problems = [*made.problems, *map(clusters.unroutable, skipped)]
    yield
    has_no_new_cluster = made.pieces.keys() <= before.pieces.keys()
    made.cluster_added_at = before.cluster_added_at if has_no_new_cluster else traffic.now
    # Only config entries can move requests from a working cluster to a new one.
    is_rerouted = routing.entries != (before.routing.entries if before.routing else ())
    made.routes_at = made.cluster_added_at + WARM_UP_S if is_rerouted else before.routes_at
    if former is not None:
        made.follows(former)
    return made


def _draining_rules(now: float, rules: Rules, before: Resources) -> dict[Target, tuple[Rules, float]]:
    found = dict(before.draining)
    if before.routing is not None and before.routing.rules is not rules:
        old = before.routing.rules
        found |= {target: (old, now + DRAIN_S) for target in old.targets if target.subset}
    draining = {target: (old, end) for target, (old, end) in found.items() if now < end <= now + DRAIN_S}
    return {target: drain for target, drain in draining.items() if not rules.defines(target)}


def _make_clusters(
    traffic: Traffic, rules: Rules, made: Resources, before: Resources, mesh: MeshInstances | None
) -> Steps[None]:
    """Add a cluster for each service and subset, and for every other destination of a route."""
    remote = traffic.remote if mesh is None else mesh.only_plain(traffic.remote)
    todo = rules.targets | dict.fromkeys(made.draining)
    names: Iterable[str] = made.services
    if made.routing is before.routing and made.draining == before.draining:
        made.pieces = dict(before.pieces)
        names = [name for name, found in made.services.items() if found is not before.services.get(name)]
    yield
    for target in chain((target for target in map(Target, names) if target not in todo), todo):
        its_rules = made.draining[target][0] if target in made.draining else rules
        name = str(target)
        candidates = its_rules.candidates(target, made.services, remote)
        options = its_rules.options(target.service)
        if mesh is not None:
            sources = dict.fromkeys(one.service.lower() for one in candidates if is_valid_name(one.service))
            peers = tuple(spiffe_id(traffic.trust_domain, traffic.datacenter, source) for source in sources)
            options = options._replace(peers=peers, is_strict=mesh.is_strict(candidates[0].service))
        made_from = candidates, options
        chunk = before.pieces.get(name)
        if chunk is None or chunk[0] != made_from:
            instances = yield from its_rules.instances(made_from[0])
            found = yield from clusters.encode(
                traffic.form, traffic.datacenter, name, instances, made_from[1]
            )
            chunk = made_from, found
        made.pieces[name] = made_from, chunk[1]
        yield
    # The same order on every node, because versions are hashes.
    ordered = sorted(made.pieces)
    encoded: dict[str, bytes] = {}
    endpoints: dict[str, bytes] = {}
    made.encoded |= {"clusters": encoded, "endpoints": endpoints}
    made.problems = problems = dict(rules.problems)
    for batch in batches(ordered, _AT_ONCE):
        yield
        for name in batch:
            encoded[name], endpoints[name], _, skipped = made.pieces[name][1]
            problems |= dict.fromkeys(skipped)


def rules_of(
    entries: Sequence[ConfigEntry],
    services: Iterable[str],
    choose: Chooser = choose_all,
    datacenter: str = "",
) -> Rules:
    """Return the rules of these entries. Registered services are spelled as in the catalog."""
    entries = [entry for entry in entries if len(entry.name) <= envoy.NAME_MAX]
    names = {entry.name.lower(): entry.name for entry in entries} | {name.lower(): name for name in services}
    return Rules(entries, names, choose, datacenter)


def _build_routes(traffic: Traffic, services: Services, previous: _Routing | None) -> Steps[_Routing]:
    """Build the routes of all services, or reuse `previous` if only instances changed."""
    datacenter = "" if traffic.remote is None else traffic.datacenter
    made_from = tuple(services), traffic.entries, traffic.faults, traffic.domains, datacenter
    if previous is not None and previous.made_from == made_from:
        return previous
    rules = rules_of(traffic.entries, services, traffic.choose, datacenter)
    yield
    hosts: dict[str, ServiceRoutes] = {}
    encoded = []
    names = sorted(dict.fromkeys((*services, *rules.routed)))
    yield
    for name, domains in _hosts(names, traffic.domains):
        actions = yield from rules.compile(name)
        if domains:
            fault = traffic.faults.get(name.lower())
            fields = None if fault is None else fault.filter_fields()
            host = None if previous is None else previous.hosts.get(domains[0])
            if host is None or (host.actions, host.fault, host.domains) != (actions, fields, domains):
                host = yield from _host(traffic.form, name, domains, actions, fields)
            hosts |= dict.fromkeys(domains, host)
            encoded.append(host.encoded)
        yield
    routes = {} if traffic.form.source == "grpc" else {envoy.ROUTES: traffic.form.routes(encoded)}
    return _Routing(made_from, traffic.entries, rules, hosts, routes)


def _host(
    form: ResourceEncoding, name: str, domains: tuple[str, ...], actions: Sequence[Action], fault: Json | None
) -> Steps[ServiceRoutes]:
    if form.source == "grpc":
        encoded = yield from _grpc_routes(form, actions)
        used = frozenset(name for one in actions if for_grpc(one.match) for name, _ in one.clusters)
        return ServiceRoutes(actions, fault, domains, encoded, used)
    parts = []
    for action in actions:
        parts.append(form.elements("routes", list(envoy.routes_of(action))))
        yield
    encoded = form.virtual_host(envoy.host_with(name, domains, form.joined(parts), fault))
    return ServiceRoutes(actions, fault, domains, encoded, frozenset())


def _grpc_routes(form: ResourceEncoding, actions: Iterable[Action]) -> Steps[bytes]:
    parts = []
    for action in actions:
        parts.append(form.elements("routes", list(envoy.grpc_routes_of(action))))
        yield
    return form.separator.join(filter(None, parts))


def _hosts(names: Sequence[str], domains: Sequence[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each service with its unique domains; none if its name is not valid in a Host header."""
    taken = {name.lower() for name in names}
    for name in names:
        plain = name.lower()
        fqdns = dict.fromkeys(f"{plain}.service.{domain.lower()}" for domain in domains)
        yield name, (plain, *(host for host in fqdns if host not in taken)) if _HOST.fullmatch(plain) else ()
        taken.update(fqdns)
