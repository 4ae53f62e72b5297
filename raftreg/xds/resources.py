"""Generates the resources of all services from the state.

The same state gives the same resources on every node, except that a deleted subset keeps its cluster for DRAIN_S.
"""

import hashlib
import math
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence, Sized
from itertools import islice
from typing import Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import msgspec
from msgspec import field

from raftreg.addresses import Address, parse_address
from raftreg.errors import Refused
from raftreg.model import ConfigEntry
from raftreg.patterns import late_pattern
from raftreg.state.overview import ServiceRow
from raftreg.structs import FrozenStruct
from raftreg.xds import clusters, pieces
from raftreg.xds.faults import Fault
from raftreg.xds.forms import JSON, Form, encode_json
from raftreg.xds.grpc_matches import for_grpc
from raftreg.xds.pieces import WILDCARD, Action, Json, Kind
from raftreg.xds.rules import Chooser, Problem, Rules, Services, Target, choose_all
from raftreg.xds.selections import Selection
from raftreg.xds.steps import Steps, finish

LISTEN: Final = Address("127.0.0.1", 9001)  # where a sidecar takes requests unless it says otherwise
DRAIN_S: Final = 10.0  # A deleted subset keeps its cluster this long, for clients that still route to it.
WARM_UP_S: Final = 0.8  # The time that a REST client gets to load a new cluster before routes use it.
# Resource names in one request.
_NAMES_MAX: Final[Mapping[Kind, int]] = {
    "clusters": 50_000,
    "endpoints": 50_000,
    "routes": 500,
    "listeners": 500,
}
_UNKNOWN_MAX: Final = 1000  # unknown clusters in one request that get an empty list of endpoints
_HOST: Final = late_pattern(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?")  # names that a Host header can have
_ANSWERS_MAX: Final = 10_000  # distinct requests whose answers are kept
T = TypeVar("T")


class Traffic(FrozenStruct, frozen=True):
    """What decides where requests go. `faults` has names of services in lower case, `domains` are those of DNS.

    `choose` evaluates the filters of subsets. `form` is that of the resources. `now` is in seconds since the
    Unix epoch.
    """

    services: Sequence[ServiceRow]
    entries: Sequence[ConfigEntry] = ()
    faults: Mapping[str, Fault] = field(default_factory=dict)
    choose: Chooser = choose_all
    domains: tuple[str, ...] = ("consul",)
    datacenter: str = "dc1"
    form: Form = JSON
    now: float = 0.0


class Wanted(NamedTuple):
    """What a client asks for: resources of a kind, those with these names, or all. `listen` is for its listener."""

    kind: Kind
    names: tuple[str, ...] = ()
    listen: Address = LISTEN


def parse_listen(text: str) -> Address:
    """Parse where a sidecar listens. Raises ValueError with a text for the user."""
    address = parse_address(text)
    if not pieces.is_ip(address.host):
        raise ValueError(f'"{address.host}" is no IP address')
    return address


def check_names(kind: Kind, names: Sized) -> None:
    """Raise Refused (400) if a request names too many resources."""
    if len(names) > _NAMES_MAX[kind]:
        raise Refused(400, f"Bad request: a request may name up to {_NAMES_MAX[kind]} {kind}")


class ServiceRoutes(NamedTuple):
    """What happens to requests for a service.

    `encoded` is its virtual host for Envoy, or its routes for gRPC clients. These route to `clusters`.
    """

    actions: Sequence[Action]
    fault: Json | None
    domains: tuple[str, ...]
    encoded: bytes
    clusters: frozenset[str]


class _Routing(NamedTuple):
    """All that does not depend on instances. `hosts` is by domain."""

    made_from: object
    entries: Sequence[ConfigEntry]
    rules: Rules
    hosts: Mapping[str, ServiceRoutes]
    routes: Mapping[str, bytes]


class Resources:
    """All resources, encoded once for all clients.

    `index` is that of the state that they were made from. They hold until `until`. Clients that poll should get these
    routes no earlier than `routes_at`. Both are in seconds since the Unix epoch.
    """

    def __init__(self, traffic: Traffic, encoded: dict[Kind, Mapping[str, bytes]]) -> None:
        self.index = 0
        self.until = math.inf
        self.routes_at = 0.0
        self.serial = 0  # the same while the resources are
        self.encoded = encoded
        self.problems: Collection[Problem] = ()
        self.hosts: Mapping[str, ServiceRoutes] = {}
        self.answers: dict[Wanted, tuple[str, bytes]] = {}
        # The next five are for the following `make`.
        self.routing: _Routing | None = None
        self.services: Services = {}
        self.pieces: dict[str, tuple[object, clusters.Encoded]] = {}  # by cluster, with what it was made from
        self.draining: dict[Target, tuple[Rules, float]] = {}  # deleted subsets: their rules, and their end
        self.grown_at = 0.0  # when a cluster was last added
        self._form = traffic.form
        # Only while clients have them.
        self._selections: WeakValueDictionary[Wanted, Selection] = WeakValueDictionary()
        self._former: WeakValueDictionary[Wanted, Selection] = self._selections

    def follows(self, former: "Resources") -> None:
        """Take over what clients have got from the former resources, as far as it is the same."""
        same = {kind for kind, found in self.encoded.items() if found == former.encoded[kind]}
        self.encoded |= {kind: former.encoded[kind] for kind in same}
        if self.hosts is former.hosts or self.hosts == former.hosts:
            same.add("listeners")
            self.hosts = former.hosts
        self.serial = former.serial + (len(same) < len(pieces.TYPE_URLS))
        self.answers |= {wanted: kept for wanted, kept in former.answers.items() if wanted.kind in same}
        self._former = former._selections
        self._selections.update(
            {wanted: kept for wanted, kept in former._selections.items() if wanted.kind in same}
        )

    def all_of(self, kind: Kind) -> Mapping[str, object]:
        """Return what the resources of a kind are chosen or made from: the same object while nothing changes."""
        return self.hosts if kind == "listeners" else self.encoded[kind]

    def needs_endpoints(self, cluster: str) -> bool:
        """Return whether the cluster exists, and clients request its endpoints separately."""
        return cluster in self.pieces and not self.pieces[cluster][1].by_dns

    def answer(self, wanted: Wanted) -> tuple[str, bytes]:
        """Return the version of these resources and the whole answer with them, in JSON."""
        found = self.answers.get(wanted)
        if found is None:
            chosen = self._choose(wanted).values()
            version = hashlib.blake2b(b"\n".join(chosen), digest_size=8).hexdigest()
            url, resources = pieces.TYPE_URLS[wanted.kind], list(map(msgspec.Raw, chosen))
            found = version, encode_json({"version_info": version, "type_url": url, "resources": resources})
            if len(self.answers) >= _ANSWERS_MAX:
                self.answers.clear()
            self.answers[wanted] = found
        return found

    def select(self, wanted: Wanted) -> Selection:
        """Return the wanted resources. It is the same object for all clients, and while they are the same."""
        found = self._selections.get(wanted)
        if found is None:
            chosen = self._choose(wanted)
            former = self._former.get(wanted)
            found = former if former is not None and former.resources == chosen else Selection(chosen)
            self._selections[wanted] = found
        return found

    def _choose(self, wanted: Wanted) -> Mapping[str, bytes]:
        """Return the wanted resources by name. A cluster that is gone has no endpoints."""
        if wanted.kind == "listeners":
            return self._listeners(wanted)
        known = self.encoded[wanted.kind]
        if not wanted.names or WILDCARD in wanted.names:
            return known
        found = {name: known[name] for name in wanted.names if name in known}
        if wanted.kind == "endpoints":
            gone = islice((name for name in wanted.names if name not in known), _UNKNOWN_MAX)
            found |= {
                name: self._form.resource("endpoints", pieces.assignment(name, {}, "")) for name in gone
            }
        return found

    def _listeners(self, wanted: Wanted) -> dict[str, bytes]:
        """Return the listener of a sidecar, or those that gRPC clients ask for by the names of services."""
        found = {name: self.listener(name, host) for name in wanted.names if (host := self.host(name))}
        is_named = pieces.ROUTES in wanted.names and not found and self._form.source != "grpc"
        if not wanted.names or WILDCARD in wanted.names or is_named:
            sidecar = pieces.listener(wanted.listen, self._form.source)
            found[pieces.ROUTES] = self._form.resource("listeners", sidecar)
        return found

    def host(self, target: str) -> ServiceRoutes | None:
        """Return the service that a gRPC client means by xds:///TARGET."""
        return self.hosts.get(target.partition(":")[0].lower())

    def listener(self, name: str, host: ServiceRoutes, standby: Collection[str] = ()) -> bytes:
        """Encode the listener of a gRPC client. The client also loads the `standby` clusters, without using them."""
        form = self._form
        parts = [host.encoded if form.source == "grpc" else finish(_grpc_routes(form, host.actions))]
        if standby:
            parts.append(form.elements("routes", [pieces.standby_route(standby)]))
        return form.resource("listeners", pieces.api_listener(name, form.joined(parts), host.fault))


def make(traffic: Traffic, former: Resources | None = None) -> Generator[None, None, Resources]:
    """Make the resources in short steps, and return them.

    `former` makes that faster, and has the subsets that may have to drain.
    """
    before = former or Resources(traffic, {"clusters": {}, "endpoints": {}, "routes": {}})
    services = {name: instances for name, _, instances in traffic.services if name.isprintable()}
    yield
    routing = yield from _routing(traffic, services, before.routing)
    made = Resources(traffic, {"routes": routing.routes})
    made.routing, made.hosts, made.services = routing, routing.hosts, services
    made.draining = _draining(traffic.now, routing.rules, before)
    made.until = min((end for _, end in made.draining.values()), default=math.inf)
    yield from _make_clusters(traffic, routing.rules, made, before)
    yield
    made.grown_at = before.grown_at if made.pieces.keys() <= before.pieces.keys() else traffic.now
    # Only config entries can move requests from a working cluster to a new one.
    is_rerouted = routing.entries != (before.routing.entries if before.routing else ())
    made.routes_at = made.grown_at + WARM_UP_S if is_rerouted else before.routes_at
    if former is not None:
        made.follows(former)
    return made


def _draining(now: float, rules: Rules, before: Resources) -> dict[Target, tuple[Rules, float]]:
    found = dict(before.draining)
    if before.routing is not None and before.routing.rules is not rules:
        old = before.routing.rules
        found |= {target: (old, now + DRAIN_S) for target in old.targets if target.subset}
    return {
        target: (old, end)
        for target, (old, end) in found.items()
        if now < end <= now + DRAIN_S and not rules.defines(target)
    }


def _make_clusters(traffic: Traffic, rules: Rules, made: Resources, before: Resources) -> Steps[None]:
    """Add a cluster for each service and subset, and for every other destination of a route."""
    todo = dict.fromkeys(rules.targets, rules) | {target: old for target, (old, _) in made.draining.items()}
    names: Iterable[str] = made.services
    if made.routing is before.routing and made.draining == before.draining:
        made.pieces = dict(before.pieces)
        names = [name for name, found in made.services.items() if found is not before.services.get(name)]
    yield
    for target, its_rules in (dict.fromkeys(map(Target, names), rules) | todo).items():
        name = str(target)
        made_from = its_rules.candidates(target, made.services), its_rules.options(target.service)
        piece = before.pieces.get(name)
        if piece is None or piece[0] != made_from:
            instances = yield from its_rules.instances(made_from[0])
            found = yield from clusters.encode(
                traffic.form, traffic.datacenter, name, instances, made_from[1]
            )
            piece = made_from, found
        made.pieces[name] = made_from, piece[1]
        yield
    # The same order on every node, because versions are hashes.
    ordered = [(name, made.pieces[name][1]) for name in sorted(made.pieces)]
    yield
    made.encoded["clusters"] = {name: one.cluster for name, one in ordered}
    made.encoded["endpoints"] = {name: one.endpoints for name, one in ordered}
    made.problems = rules.problems | {problem: None for _, one in ordered for problem in one.problems}


def rules_of(entries: Sequence[ConfigEntry], services: Iterable[str], choose: Chooser = choose_all) -> Rules:
    """Return the rules of these entries, which spell the names of registered services as the catalog does."""
    names = {entry.name.lower(): entry.name for entry in entries} | {name.lower(): name for name in services}
    return Rules(entries, names, choose)


def _routing(traffic: Traffic, services: Services, former: _Routing | None) -> Steps[_Routing]:
    """Make the routes of all services, unless only instances have changed."""
    made_from = tuple(services), traffic.entries, traffic.faults, traffic.domains
    if former is not None and former.made_from == made_from:
        return former
    rules = rules_of(traffic.entries, services, traffic.choose)
    yield
    hosts: dict[str, ServiceRoutes] = {}
    encoded = []
    for name, domains in _hosts(sorted({*services, *rules.routed}), traffic.domains):
        actions = yield from rules.compile(name)
        if domains:
            fault = traffic.faults.get(name.lower())
            fields = None if fault is None else fault.filter_fields()
            host = None if former is None else former.hosts.get(domains[0])
            if host is None or (host.actions, host.fault, host.domains) != (actions, fields, domains):
                host = yield from _host(traffic.form, name, domains, actions, fields)
            hosts |= dict.fromkeys(domains, host)
            encoded.append(host.encoded)
        yield
    routes = {} if traffic.form.source == "grpc" else {pieces.ROUTES: traffic.form.routes(encoded)}
    return _Routing(made_from, traffic.entries, rules, hosts, routes)


def _host(
    form: Form, name: str, domains: tuple[str, ...], actions: Sequence[Action], fault: Json | None
) -> Steps[ServiceRoutes]:
    if form.source == "grpc":
        encoded = yield from _grpc_routes(form, actions)
        used = frozenset(name for one in actions if for_grpc(one.match) for name, _ in one.clusters)
        return ServiceRoutes(actions, fault, domains, encoded, used)
    parts = []
    for action in actions:
        parts.append(form.elements("routes", list(pieces.routes_of(action))))
        yield
    encoded = form.virtual_host(pieces.host_with(name, domains, form.joined(parts), fault))
    return ServiceRoutes(actions, fault, domains, encoded, frozenset())


def _grpc_routes(form: Form, actions: Iterable[Action]) -> Steps[bytes]:
    parts = []
    for action in actions:
        parts.append(form.elements("routes", list(pieces.grpc_routes_of(action))))
        yield
    return form.separator.join(filter(None, parts))


def _hosts(names: Sequence[str], domains: Sequence[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each service with its hosts, none if a Host header cannot name it. No two have the same host."""
    taken = {name.lower() for name in names}
    for name in names:
        plain = name.lower()
        longer = dict.fromkeys(f"{plain}.service.{domain.lower()}" for domain in domains)
        yield name, (plain, *(host for host in longer if host not in taken)) if _HOST.fullmatch(plain) else ()
        taken.update(longer)
