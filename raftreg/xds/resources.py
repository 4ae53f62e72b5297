"""Makes the resources of all services from the state: the same state gives the same resources on every node."""

import hashlib
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import msgspec
from msgspec import field

from raftreg.addresses import Address, parse_address
from raftreg.model import ConfigEntry
from raftreg.model.instances import Instance
from raftreg.patterns import late_pattern
from raftreg.state.overview import ServiceRow
from raftreg.structs import FrozenStruct, MutableStruct
from raftreg.xds import pieces
from raftreg.xds.faults import Fault
from raftreg.xds.forms import JSON, Form, encode_json
from raftreg.xds.pieces import Action, ClusterOptions, Json, Kind
from raftreg.xds.rules import Chooser, Rules, choose_all
from raftreg.xds.selections import Selection

LISTEN: Final = Address("127.0.0.1", 9001)  # where a sidecar takes requests unless it says otherwise
_AT_ONCE: Final = 4  # pieces to make in one turn of the event loop: for gRPC they take a millisecond or two
_KEPT_AT_ONCE: Final = 200  # services in one turn whose pieces were made before
_INSTANCES_AT_ONCE: Final = 250  # of a service, to look at in one turn
_HOST: Final = late_pattern(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?")  # names that a Host header can have
_ANSWERS_MAX: Final = 10_000  # distinct requests whose answers are kept
T = TypeVar("T")
_Pieces = dict[object, tuple[object, bytes]]  # by name: what a piece was made from, and the piece


class Traffic(FrozenStruct, frozen=True):
    """What decides where requests go. `faults` has names of services in lower case, `domains` are those of DNS.

    `choose` evaluates the filters of subsets. `form` is that of the resources.
    """

    services: Sequence[ServiceRow]
    entries: Sequence[ConfigEntry] = ()
    faults: Mapping[str, Fault] = field(default_factory=dict)
    choose: Chooser = choose_all
    domains: tuple[str, ...] = ("consul",)
    datacenter: str = "dc1"
    form: Form = JSON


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


class _Host(NamedTuple):
    """What happens to requests for a host."""

    actions: Sequence[Action]
    fault: Json | None


class Resources:
    """All resources, encoded once for all clients.

    `index` is that of the state that they were made from. They hold until `until`, in seconds since the Unix epoch.
    """

    def __init__(self, traffic: Traffic, encoded: dict[Kind, Mapping[str, bytes]]) -> None:
        self.index = 0
        self.until = math.inf
        self.serial = 0  # the same while the resources are
        self.encoded = encoded
        self.pieces: _Pieces = {}  # this and the next three are what `make` may use again
        self.virtual_hosts: _Pieces = {}
        self.routes_from: object = None
        self.services: Mapping[str, Sequence[Instance]] = {}
        self.answers: dict[Wanted, tuple[str, bytes]] = {}
        self.hosts: dict[str, _Host] = {}
        self._form = traffic.form
        # Only while clients have them.
        self._selections: WeakValueDictionary[Wanted, Selection] = WeakValueDictionary()
        self._former: WeakValueDictionary[Wanted, Selection] = self._selections

    def follows(self, former: "Resources") -> None:
        """Take over what clients have got from the former resources, as far as it is the same."""
        same = {kind for kind, found in self.encoded.items() if found == former.encoded[kind]}
        self.serial = former.serial + (len(same) < len(self.encoded))
        self.encoded |= {kind: former.encoded[kind] for kind in same}
        same |= {"listeners"} if "routes" in same else set()
        self.answers |= {wanted: kept for wanted, kept in former.answers.items() if wanted.kind in same}
        self._former = former._selections
        self._selections.update(
            {wanted: kept for wanted, kept in former._selections.items() if wanted.kind in same}
        )

    def all_of(self, kind: Kind) -> Mapping[str, bytes]:
        """Return what the resources of a kind are chosen or made from: the same object while nothing changes."""
        return self.encoded["routes" if kind == "listeners" else kind]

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
        if not wanted.names:
            return known
        found = {name: known[name] for name in wanted.names if name in known}
        if wanted.kind == "endpoints":
            gone = (name for name in wanted.names if name not in known)
            found |= {
                name: self._form.resource("endpoints", pieces.assignment(name, {}, "")) for name in gone
            }
        return found

    def _listeners(self, wanted: Wanted) -> dict[str, bytes]:
        """Return the listener of a sidecar, or those that gRPC clients ask for by the names of services."""
        encode = self._form.resource
        if not wanted.names or (wanted.names == (pieces.ROUTES,) and pieces.ROUTES not in self.hosts):
            return {pieces.ROUTES: encode("listeners", pieces.listener(wanted.listen, self._form.source))}
        found = {}
        for name in wanted.names:
            known = self.hosts.get(name.partition(":")[0].lower())
            if known is not None:
                found[name] = encode("listeners", pieces.grpc_listener(name, known.actions, known.fault))
        return found


class _Maker(MutableStruct):
    """Makes pieces, or takes them from the former resources if what they are made from is the same."""

    former: _Pieces
    pieces: _Pieces = field(default_factory=dict)
    made: int = 0  # since the last turn of the event loop

    def knows(self, key: object, made_from: object) -> bool:
        known = self.former.get(key)
        return known is not None and known[0] == made_from

    def make(self, key: object, made_from: object, make: Callable[[], bytes]) -> bytes:
        known = self.former.get(key)
        if known is None or known[0] != made_from:
            known = made_from, make()
            self.made += 1
        self.pieces[key] = known
        return known[1]

    def is_due(self, number: int) -> bool:
        """Return whether other work should have a turn before the next service, which has this number."""
        is_due = self.made >= _AT_ONCE or number % _KEPT_AT_ONCE == 0
        self.made = 0 if is_due else self.made
        return is_due


def make(traffic: Traffic, former: Resources | None = None) -> Generator[None, None, Resources]:
    """Make the resources in steps, and return them.

    `former` makes that faster, and changes nothing else.
    """
    services = {name: instances for name, _, instances in traffic.services if name.isprintable()}
    known = {entry.name.lower(): entry.name for entry in traffic.entries if entry.name.isprintable()}
    known |= {name.lower(): name for name in services}
    rules = Rules(traffic.entries, known, traffic.choose)
    names = tuple(sorted({*services, *rules.routed}))  # the same order on every node
    routes_from = names, traffic.entries, traffic.faults, traffic.domains
    if former is not None and former.routes_from == routes_from:
        # Only instances have changed. The routed services may lead to those of others.
        routes, by_host, virtual_hosts = former.encoded["routes"], former.hosts, former.virtual_hosts
        routed = set(rules.routed)
        todo = [n for n in names if n in routed or services.get(n) is not former.services.get(n)]
        clusters, endpoints = dict(former.encoded["clusters"]), dict(former.encoded["endpoints"])
        maker = _Maker(former.pieces, former.pieces)
    else:
        routes, by_host, virtual_hosts = yield from _make_routes(rules, traffic, names, former)
        todo, clusters, endpoints = list(names), {}, {}
        maker = _Maker({} if former is None else former.pieces)
    for number, name in enumerate(todo, 1):
        options = rules.options(name)
        for cluster, instances in rules.clusters(name, services):
            found = yield from _cluster(maker, traffic, cluster, instances, options)
            endpoints[cluster], clusters[cluster] = found
        if maker.is_due(number):
            yield
    made = Resources(traffic, {"clusters": clusters, "endpoints": endpoints, "routes": routes})
    made.pieces, made.routes_from, made.services = maker.pieces, routes_from, services
    made.hosts, made.virtual_hosts = by_host, virtual_hosts
    if former is not None:
        made.follows(former)
    return made


def _make_routes(
    rules: Rules, traffic: Traffic, names: Iterable[str], former: Resources | None
) -> Generator[None, None, tuple[dict[str, bytes], dict[str, _Host], _Pieces]]:
    """Make the route configuration in steps. Return it with what happens to requests for each host."""
    maker = _Maker({} if former is None else former.virtual_hosts)
    by_host: dict[str, _Host] = {}
    encoded = []
    for number, (name, hosts) in enumerate(_hosts(names, traffic.domains), 1):
        fault = traffic.faults.get(name.lower())
        host = _Host(rules.actions(name), None if fault is None else fault.filter_fields())
        by_host |= dict.fromkeys(hosts, host)
        made_from = name, hosts, *host

        def virtual_host(made_from: tuple[Any, ...] = made_from) -> bytes:
            return traffic.form.virtual_host(pieces.virtual_host(*made_from))

        encoded.append(maker.make(name, made_from, virtual_host))
        if maker.is_due(number):
            yield
    return {pieces.ROUTES: traffic.form.routes(encoded)}, by_host, maker.pieces


def _cluster(
    maker: _Maker, traffic: Traffic, name: str, instances: Sequence[Instance], options: ClusterOptions
) -> Generator[None, None, tuple[bytes, bytes]]:
    """Return the endpoints of a cluster, and the cluster itself. Thousands of instances take several steps."""
    form, key = traffic.form, ("endpoints", name)
    is_named = False
    for some in _some_of(instances, _INSTANCES_AT_ONCE):
        is_named |= not all(pieces.is_ip(service.address or node.address) for node, service, _ in some)
        if len(some) < len(instances):
            yield
    named = pieces.assignment(name, pieces.places_of(instances), traffic.datacenter) if is_named else None
    made = b"" if maker.knows(key, instances) else (yield from _endpoints(traffic, name, instances))

    def cluster() -> bytes:
        return form.resource("clusters", pieces.cluster(name, form.source, named, options))

    return (
        maker.make(key, instances, lambda: made),
        maker.make(("clusters", name), (named, options), cluster),
    )


def _endpoints(traffic: Traffic, name: str, instances: Sequence[Instance]) -> Generator[None, None, bytes]:
    """Return the endpoints of a cluster."""
    form, zone = traffic.form, traffic.datacenter
    places: dict[Address, int] = {}
    for some in _some_of(instances, _INSTANCES_AT_ONCE):
        for at, weight in pieces.places_of(some).items():
            if pieces.is_ip(at.host):
                places.setdefault(at, weight)
        if len(some) < len(instances):
            yield
    if len(places) <= form.endpoints_at_once:
        return form.resource("endpoints", pieces.assignment(name, places, zone))
    parts = []
    for few in _some_of(list(places.items()), form.endpoints_at_once):
        parts.append(form.endpoints(pieces.endpoints_of(few)))
        yield
    return form.assignment(name, zone, parts)


def _some_of(items: Sequence[T], at_once: int) -> Iterator[Sequence[T]]:
    rest = iter(items)  # A slice of instances would make all of their rows.
    while some := tuple(islice(rest, at_once)):
        yield some


def _hosts(names: Iterable[str], domains: Sequence[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the services that a Host header can name, each with its hosts. No two have the same host."""
    taken = {name.lower() for name in names}
    for name in names:
        plain = name.lower()
        if _HOST.fullmatch(plain):
            longer = (f"{plain}.service.{domain}" for domain in domains)
            yield name, (plain, *(host for host in longer if host not in taken))
