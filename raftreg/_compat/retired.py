"""Definitions that only programs written for earlier releases use, and adapters for their signatures."""

import json
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, closing, contextmanager
from functools import reduce, wraps
from operator import or_
from typing import Any, Concatenate, ParamSpec, TypeVar

import aiohttp
from msgspec import field, structs

from raftreg.access import AclResolver
from raftreg.agent import registration
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.catalog import parse_registration
from raftreg.api.endpoints.near import all_coordinates, distance
from raftreg.api.filter import Filter
from raftreg.api.filter.subsets import filter_error
from raftreg.api.responses import FOUND
from raftreg.api.schema import encode, snapshot_archive
from raftreg.api.schema.encode import Json
from raftreg.cli.common.environment import client_for
from raftreg.cli.supervisor.child import Child
from raftreg.cli.supervisor.signals import SERVER
from raftreg.client.core.blocking_queries import responses
from raftreg.client.core.transport import Requests
from raftreg.client.environment import DEFAULT_PORT, THIS_MACHINE
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest, Reply
from raftreg.client.process.blocks import entered_on_loop
from raftreg.client.records import ServiceInstance, instances_from_rows
from raftreg.client.services.calls import Choose, ChosenInstance
from raftreg.client.services.discovery import Lookups
from raftreg.client.services.http_sessions import (
    _PLACEHOLDER_HOST,
    _TIMEOUT,
    _BalancedSession,
    _BalancingMiddleware,
    _Response,
    _Tried,
)
from raftreg.client.sync import Blocking
from raftreg.clock import Clock
from raftreg.dns import wire
from raftreg.dns.plans import AnswerPlan, RecordGroup
from raftreg.dns.records import Follow
from raftreg.dns.server import DnsService
from raftreg.dns.zone import ZoneQuery, reverse_digits
from raftreg.errors import RaftregError, Refused
from raftreg.formats.addresses import Address
from raftreg.http.message import Request, Response
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, Check, KVEntry, Node, Service, Session
from raftreg.model.acl import AclToken
from raftreg.model.instances import Instance
from raftreg.registry import Registry
from raftreg.registry.writes import BATCH_BYTES_MAX
from raftreg.state import snapshot
from raftreg.state.catalog import Catalog, destinations
from raftreg.state.codec import shape_of
from raftreg.state.commands import COMMAND_TYPES, Register
from raftreg.state.features import acl, autopilot, config_entries, coordinates, events, prepared_queries
from raftreg.state.index_times import Times
from raftreg.state.kv import KVTable
from raftreg.state.queries import NodeChecks, NodeServices, ServiceNodes
from raftreg.state.removed_hosts import Departures
from raftreg.state.results import Results
from raftreg.state.sessions import SessionTable
from raftreg.state.tables import CollectedParts, Limits, StateTables
from raftreg.structs import FrozenStruct

DEFAULT_ADDRESS = f"{THIS_MACHINE}:{DEFAULT_PORT}"
ANSWER_TIMEOUT_S = 30.0
CONNECT_TIMEOUT_S = 5.0
SNAPSHOT_ENTRIES = 2000
USUAL = frozenset((b"200", b"404"))
# Of the old chart of stale reads.
TOP = 12.0
SHORTEST_S = 0.0001
LONGEST_S = 10.0
READING_BYTES = BATCH_BYTES_MAX // 8
Hosts = tuple[tuple[Node, tuple[Service, ...]], ...]
Places = set[str]
HealthRows = tuple[Instance, ...]
T = TypeVar("T")
P = ParamSpec("P")


def address_from(text: str | None) -> Address:
    """The first node of a client: the text given, else what the environment names, else 127.0.0.1:8500."""
    return client_for(text).address


def is_printable(path: str) -> bool:
    """Whether a decoded path holds printable characters only. What is no UTF-8 counts as printable."""
    return all(letter.isprintable() or "\ud800" <= letter <= "\udfff" for letter in path)


def local_check(context: ApiContext, check_id: str) -> Check | None:
    """The check of that id that was registered through this node."""
    return next((check for check in local_checks(context) if check.id == check_id), None)


def local_service(context: ApiContext, service_id: str) -> Service | None:
    """The service of that id that was registered through this node."""
    return next((service for service in local_services(context) if service.id == service_id), None)


async def write_here(context: ApiContext, request: Request, command: Register) -> None:
    await registration.register(HttpCaller(context, request), command)


async def write_at_service(
    context: ApiContext, request: Request, service_id: str, check_of: Callable[[Service], Check]
) -> Check | None:
    return await registration.register_check(HttpCaller(context, request), service_id, check_of)


async def remove_check(context: ApiContext, request: Request, check: Check, name: str) -> None:
    await registration.remove_check(HttpCaller(context, request), check, name)


def reverse_address(labels: list[bytes]) -> bytes | None:
    """The address that a name below in-addr.arpa or ip6.arpa stands for, packed; None for any other name."""
    size, digits = reverse_digits(labels) or (0, "")
    return bytes.fromhex(digits) if size and len(digits) == 2 * size else None


def services_named(context: ApiContext, name: str) -> list[Service]:
    """The instances of a service that were registered through this node, or all if it has none."""
    found = [one for _, one in context.registry.whole.local(ServiceNodes(name)).value if one.name == name]
    own = context.node_name.lower()
    return [one for one in found if one.node.lower() == own] or found


def sort_near(context: ApiContext, near: str, rows: Sequence[T], node_of: Callable[[T], Node]) -> Sequence[T]:
    """The rows, the nearest first. They keep their order if `near` has no coordinate."""
    places = {row.node.lower(): row for row in all_coordinates(context) if not row.segment}
    here = places.get(near.lower()) if near else None
    if here is None:
        return rows
    start = here
    return sorted(rows, key=lambda row: distance(start, places.get(node_of(row).name.lower())))


def speaks_connect(service: Service) -> bool:
    """Whether the service is a Connect proxy, or speaks Connect natively."""
    return bool(destinations(service))


def select(wanted: Filter | None, rows: list[Json]) -> list[Json]:
    """The rows that pass the filter, if there is one."""
    return rows if wanted is None else wanted.select(rows)


class Agenda(dict[T, float]):
    """Unique items with their due times. The prober now uses `duties.deadlines`."""

    def add(self, thing: T, due: float) -> None:
        self[thing] = due

    def discard(self, thing: T) -> None:
        self.pop(thing, None)

    def take(self, now: float) -> T | None:
        if (due := self.next_due()) is None or due > now:
            return None
        del self[thing := min(self, key=self.__getitem__)]
        return thing

    def next_due(self) -> float | None:
        return min(self.values(), default=None)


def _shapes(*numbers: int) -> tuple[Any, ...]:
    return tuple(COMMAND_TYPES[number] for number in numbers)


KV_ENTRY = shape_of(KVEntry)
NODE = shape_of(Node)
SERVICE = shape_of(Service)
CHECK = shape_of(Check)
SESSION = shape_of(Session)
TOKEN = shape_of(AclToken)
TRANSACTION, LEVEL_RAISE = _shapes(25, 26)
CLUSTER_SHAPES = _shapes(*range(7, 16))
QUERY_SHAPES = _shapes(23, 24)
ACL_SHAPES = _shapes(*range(27, 35))
LOGIN_SHAPES = _shapes(*range(35, 40))
ClusterCommand = reduce(or_, [shape.kind for shape in (*CLUSTER_SHAPES, LEVEL_RAISE)])
SessionCommand = reduce(or_, [shape.kind for shape in _shapes(*range(16, 23))])
QueryCommand = prepared_queries.QueryPut | prepared_queries.QueryDelete
ACL_SECTIONS = len(acl.FEATURE.sections)


class Tables(FrozenStruct, frozen=True):
    """What `raftreg.state.tables.StateTables` was before features were declared. `snapshot.freeze` accepts it."""

    index: int
    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    results: Results
    events: events.Events
    config: config_entries.ConfigEntries
    coordinates: coordinates.Coordinates
    autopilot: autopilot.AutopilotTable
    prepared: prepared_queries.PreparedTable
    acl: acl.AclTable
    collected: CollectedParts | None = None
    level: int = 1
    times: Times = field(default_factory=Times)
    departures: Departures = field(default_factory=Departures)


class DnsServiceAdapter(DnsService):
    """Also takes the `registry` that release 0.1.0 had in place of `access`."""

    def __init__(self, *args: Any, **named: Any) -> None:
        named |= zip(
            ("config", "access", "clock", "metrics", "audit", "datacenters", "budget"), args, strict=False
        )
        access = named.pop("access", None) or named.pop("registry")
        if isinstance(access, Registry):
            access = AclResolver(access, named["clock"])
        super().__init__(access=access, **named)


class World(FrozenStruct, frozen=True):
    """What `Callbacks` was in release 0.1.0."""

    outlet: Callable[[str, list[Any]], bool]
    clock: Clock
    jobs: Any
    want_tick: Callable[[], None]
    want_sync: Callable[[], None]
    on_change: Callable[[], None]
    rest: Callable[[], None]
    on_members: Callable[[], None] = lambda: None
    on_outsider: Callable[[str], None] = lambda member: None
    addresses: Callable[[], Any] = dict
    levels_of: Callable[[str], Any] = lambda member: None


def agent_service_json(service: Service, datacenter: str | None = None) -> Json:
    """Return an instance as its agent shows it. Without a datacenter, that field is left out."""
    shown = encode.agent_service_json(service, datacenter or "")
    if datacenter is None:
        del shown["Datacenter"]
    return shown


def unpack(data: bytes) -> bytes:
    """Return the state in a snapshot archive. Raises Refused for anything else."""
    return b"".join(snapshot_archive.unpack([data]))


def load(
    pieces: bytes | Iterable[bytes] = b"",
    limits: Limits | None = None,
    size_max: int | None = None,
    *,
    data: bytes | None = None,
) -> StateTables:
    """Decode a snapshot of the state. Release 0.1.0 took it as one string of bytes, named `data`."""
    if limits is None:
        raise TypeError("load() needs the argument limits")
    given = pieces if data is None else data
    return snapshot.load([given] if isinstance(given, bytes) else given, limits, size_max)


def parse_simple_registration(context: ApiContext, body: bytes) -> Register | None:
    """Parse a registration. Return None if it is invalid or needs a read first."""
    try:
        command, skips_node = parse_registration(context, Request("PUT", "", "", body=body))
    except Refused:
        return None
    return None if skips_node else command


def local_services(context: ApiContext) -> list[Service]:
    """Return the services that were registered through this node, by id, without the cluster's own service."""
    found = context.registry.whole.local(NodeServices(context.node_name)).value
    return [] if found is None else [service for service in found[1] if service.id != SERVER_SERVICE]


def local_checks(context: ApiContext) -> list[Check]:
    """Return the checks registered through this node, sorted by ID, with their replicated output."""
    rows = context.registry.whole.local(NodeChecks(context.node_name)).value
    return [check for _, check in rows if check.id != SERF_HEALTH]


def unknown_response() -> Response:
    """Return an empty 200 for deleting a missing record, as Consul's clients expect, with X-Raftreg-Found: false."""
    return Response(200, {FOUND: "false"})


class ServiceProcess:
    """The child process of `raftreg run` up to release 0.4.0. `beside` runs in a background thread."""

    def __init__(
        self,
        command: tuple[str, ...],
        environ: Mapping[str, str],
        before_stop: Callable[[], None],
        beside: Callable[[], None],
    ) -> None:
        self._child = Child(command, environ, SERVER, before_stop=before_stop)
        threading.Thread(target=beside, daemon=True).start()

    def wait(self) -> int:
        return self._child.wait()

    def end_descendants(self) -> None:
        with closing(self._child):
            self._child.wait_for_descendants()


def is_filter(text: str) -> bool:
    return filter_error(text) is None


async def follow(
    requests: Requests, asked: RegistryRequest, refused: Callable[[RaftregError], None]
) -> AsyncIterator[Reply]:
    """Yield the current response, then each new one. `refused` is called with each rejection."""
    state = requests.watches.new_state(f"watch of {asked.path}")

    def on_failure() -> None:
        if isinstance(state.failure, RaftregError) and not isinstance(state.failure, Unavailable):
            refused(state.failure)

    state.on_failure = on_failure
    async for reply in responses(requests, asked, state):
        state.confirm()
        yield reply


def alias_plan(host: str, within: ZoneQuery, ttl: int, follow: Follow) -> AnswerPlan | None:
    """Return a CNAME record and the records of its target as one group, or None if the host has no valid name."""
    target = wire.encode_name(host)
    if target is None:
        return None
    followed = follow(target, within)
    records = [wire.record(wire.QUESTION_NAME, wire.CNAME, ttl, target)]
    records += [(extra.owner or b"") + extra.rest for extra in followed.records]
    group = RecordGroup(b"".join(records), len(records))
    return structs.replace(within.found(((group,),)), outside=followed.outside)


def entered(
    function: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
) -> Callable[Concatenate[Any, P], AbstractContextManager[T]]:
    """Wrap a method that returns an async context manager as one that returns a synchronous one."""

    @wraps(function)
    @contextmanager
    def enter(self: Blocking, /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        manager = function(self._wrapped(), *arguments, **named)
        with entered_on_loop(manager) as value:
            yield value

    return enter


def http_session(lookups: Lookups, service: str, choose: Choose) -> aiohttp.ClientSession:
    """Return a session with its own connections, which the caller must close."""

    async def choose_with_statistics(tried: _Tried) -> ChosenInstance:
        found = await lookups.find(service, tag=None, max_age=None)
        return ChosenInstance(await choose(tried), found.healthy, lookups.calls(service))

    middleware = _BalancingMiddleware(service, choose_with_statistics)
    return _BalancedSession(
        f"http://{_PLACEHOLDER_HOST}", middlewares=(middleware,), response_class=_Response, timeout=_TIMEOUT
    )


def instances_of(body: bytes) -> tuple[ServiceInstance, ...]:
    """Parse a /v1/health/service response into instances, sorted by ID.

    Raises Refused for any other body, such as a proxy's error page.
    """
    try:
        return instances_from_rows(json.loads(body))
    except (KeyError, TypeError, ValueError, AttributeError):
        raise Refused(502, f"not a valid registry response: {body[:80]!r}") from None
