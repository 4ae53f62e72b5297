"""Per-host views of services and checks, which emulate a local Consul agent on each client host.

A host sees what it registered through any node, under the IDs it chose. Another host's record with the same ID is shown
with an address suffix (`web~10.0.0.7`). With agent-view = node, a host also sees this node's other records, except
Nomad's.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, repeat
from typing import Final, Generic, cast

from msgspec.structs import replace

from raftreg.agent.lookup import Record
from raftreg.api.callers import is_remote, source_address, source_of_connection
from raftreg.api.context import ApiContext
from raftreg.http.message import Request
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, Check, Node, Service
from raftreg.model.instances import NOMAD_PREFIX, Instance, check_source, host_of, service_source
from raftreg.registry import ReadResult
from raftreg.runtime.event_loop import paced
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import ending_of, given_check_id, given_service_id, place_of
from raftreg.state.lazy_rows import Entry

CheckRows = Sequence[tuple[Node, Check]]
_BATCH: Final = 500  # records per event loop iteration
# Longer lists are not sorted: this node's records come first, in order, then the client's others.
_SORTED_MAX: Final = 5000
_AFTER_NOMAD: Final = NOMAD_PREFIX[:-1] + chr(ord(NOMAD_PREFIX[-1]) + 1)
_SHARED_IDS: Final = "shared IDs"  # key in the cache of a query result
_SHARED_ID_BYTES: Final = 300


class _Listing(Generic[Record]):
    """Records keyed by their displayed ID. On a collision, the record with the higher rank keeps the ID."""

    def __init__(self) -> None:
        self._records: dict[str, Record] = {}
        self._claims: dict[str, tuple[int, str]] = {}  # rank and ID suffix

    def add(self, record: Record, rank: int, ending: str) -> None:
        """Add a record. `ending` is appended to its ID if it loses a collision, now or later."""
        while (claim := self._claims.get(record.id)) is not None:
            if rank > claim[0]:
                self._claims[record.id] = rank, ending
                self._records[record.id], record = record, self._records[record.id]
                ending = claim[1]
            record = replace(record, id=record.id + ending)
            rank = 0
        self._records[record.id] = record
        self._claims[record.id] = (rank, ending)

    def records(self) -> list[Record]:
        """Return the records, ordered by ID unless there are too many."""
        if len(self._records) > _SORTED_MAX:
            return list(self._records.values())
        return [self._records[key] for key in sorted(self._records)]


async def visible_services(context: ApiContext, request: Request) -> list[Service]:
    source = source_address(context, request)
    listing = _Listing[Service]()
    async for host, (service, _) in paced(_entries(context, source), _BATCH):
        if service.id != SERVER_SERVICE:
            rank = _rank(context, host, service, source)
            listing.add(_with_given_id(host, service) if rank else service, rank, ending_of(host, service))
    return listing.records()


async def visible_checks(context: ApiContext, request: Request) -> list[Check]:
    """Return the checks for /v1/agent/checks, with their newest outputs."""
    source = source_address(context, request)
    listing = _Listing[Check]()
    separate = {(check.node, check.id): (host, check) for host, check in _separate_checks(context, request)}
    own_ids = await _own_ranks(context, source)
    async for host, (service, checks) in paced(_entries(context, source), _BATCH):
        rank = _rank(context, host, service, source)
        ending = ending_of(host, service)
        service_id = given_service_id(host, service) if rank else service.id
        if own_ids.get(service_id, 0) > rank:
            service_id += ending
        for check in checks:
            is_own = separate.pop((check.node, check.id), None) is not None or rank > 0
            check_id = given_check_id(host, service, check) if is_own else check.id
            listing.add(_current_check(context, check, check_id, service_id), rank or is_own, ending)
    for host, check in separate.values():
        is_own = check_source(check) == source != ""
        owner = host.services.get(check.service_id)
        check_id = given_check_id(host, owner, check) if is_own else check.id
        rank = is_own + (is_own and fold(check.node) == fold(context.node_name))
        ending = MARK + fold(check.node) if owner is None else ending_of(host, owner)
        listing.add(_current_check(context, check, check_id, check.service_id), rank, ending)
    return listing.records()


async def _own_ranks(context: ApiContext, source: str) -> dict[str, int]:
    """Map each service ID that the host registered to the highest `_rank` among its services with that ID."""
    ranks: dict[str, int] = {}
    async for host, (service, _) in paced(_entries(context, source, with_node=False), _BATCH):
        given = given_service_id(host, service)
        ranks[given] = max(ranks.get(given, 0), _rank(context, host, service, source))
    return ranks


def _entries(context: ApiContext, source: str, *, with_node: bool = True) -> Iterator[tuple[Host, Entry]]:
    """Return the visible services with their checks. Later changes of the catalog do not affect the result."""
    catalog = context.registry.state.catalog
    node = catalog.host(context.node_name) if with_node and context.agent_view == "node" else None
    parts: list[tuple[Host, Iterable[str]]] = []
    own = catalog.sources.services(source)
    if node is not None:
        ids = node.ordered_services
        begin = bisect_left(ids, NOMAD_PREFIX)
        end = bisect_left(ids, _AFTER_NOMAD)
        own_ids = own.get(fold(node.node.name), frozenset())
        parts.append((node, chain(ids[:begin], ids[end:])))
        if begin < end:
            parts.append((node, [one for one in own_ids if one.startswith(NOMAD_PREFIX)]))
    parts += [(catalog.hosts[name], own[name]) for name in sorted(own) if catalog.hosts[name] is not node]
    return chain(*[zip(repeat(host), list(map(host.entries.__getitem__, part))) for host, part in parts])


def _separate_checks(context: ApiContext, request: Request) -> list[tuple[Host, Check]]:
    """Return the visible node checks, and the checks that the client added to other hosts' services."""
    catalog = context.registry.state.catalog
    source = source_address(context, request)
    found = [
        (catalog.hosts[name], catalog.hosts[name].checks[check_id])
        for name, ids in sorted(catalog.sources.checks(source).items())
        for check_id in ids
    ]
    node = catalog.host(context.node_name)
    if node is None:
        return found
    checks = [
        one for one in node.node_checks if one.id != SERF_HEALTH and not one.id.startswith(NOMAD_PREFIX)
    ]
    if context.agent_view == "host":
        # Node maintenance has no source. It belongs to the node's own machine.
        is_local = not is_remote(context, request)
        checks = [one for one in checks if is_local and not check_source(one)]
    return found + [(node, check) for check in checks]


def _rank(context: ApiContext, host: Host, service: Service, source: str) -> int:
    """Rank a service for ID collisions: 0 if another host registered it.

    Among the client's own services, one at its address ranks highest, then one on this node.
    """
    if not source or service_source(service) != source:
        return 0
    return 1 + (fold(service.node) == fold(context.node_name)) + 2 * (place_of(host, service) == source)


def _with_given_id(host: Host, service: Service) -> Service:
    return replace(service, id=given_service_id(host, service)) if MARK in service.id else service


def _current_check(context: ApiContext, check: Check, check_id: str, service_id: str) -> Check:
    return _with_ids(context.check_outputs.newest(check), check_id, service_id)


def _with_ids(check: Check, check_id: str, service_id: str) -> Check:
    if (check.id, check.service_id) == (check_id, service_id):
        return check
    return replace(check, id=check_id, service_id=service_id)


async def own_instances(context: ApiContext, source: str, name: str) -> list[Instance]:
    """Return the instances of a service that a host registered, by node and ID."""
    found = [
        (host.node, service, host.node_checks + host.inherited.get(service.id, ()) + checks)
        async for host, (service, checks) in paced(_entries(context, source, with_node=False), _BATCH)
        if service.name == name
    ]
    return sorted(found, key=lambda one: (fold(one[0].name), one[1].id))


def with_given_ids(context: ApiContext, instance: Instance) -> Instance:
    """Return an instance with the service and check IDs as registered, without collision suffixes."""
    node, service, checks = instance
    host = context.registry.state.catalog.host(node.name)
    if host is None:
        return instance
    given = _with_given_id(host, service)
    rows = [
        _with_ids(check, given_check_id(host, service, check), given.id)
        if check.service_id
        else _as_given(host, check)
        for check in checks
    ]
    return node, given, tuple(rows)


def _as_given(host: Host, check: Check) -> Check:
    return replace(check, id=given_check_id(host, None, check)) if host_of(check) else check


def checks_for_host(
    context: ApiContext, request: Request, name: str, result: ReadResult[CheckRows]
) -> ReadResult[CheckRows]:
    """Rewrite the IDs in a /v1/health/checks/NAME result if the client's instance ID collides with another host's.

    A rewritten result is never cached or shared. The plain result is, but not with the affected hosts.
    """
    catalog = context.registry.state.catalog
    shared = cast("dict[str, set[str]] | None", result.encodings.get(_SHARED_IDS))
    if shared is None:
        shared = _shared_ids(catalog, name, result.value)
        result.encodings.keep(_SHARED_IDS, shared, len(shared) * _SHARED_ID_BYTES)
    source = source_address(context, request) if shared else ""
    if source not in shared:
        if shared and result.repeat is not None:
            # A proxy's connection may carry the request of any host.
            result.repeat.is_for = lambda client: (
                not (context.proxies.is_proxy(client) or source_of_connection(context, client) in shared)
            )
            result.repeat.held_bytes += len(shared) * _SHARED_ID_BYTES
        return result
    seen = _id_mapper(catalog, source, shared[source])
    rows = [(node, seen(check)) for node, check in result.value]
    return ReadResult(
        result.index, rows, result.known_leader, result.last_contact_ms, filtered=result.filtered
    )


def _shared_ids(catalog: Catalog, name: str, rows: CheckRows) -> dict[str, set[str]]:
    """Return, per source address, the registered service IDs that are ambiguous, suffixed or have a suffixed check."""
    suffixed = {(node.name, check.service_id) for node, check in rows if MARK in check.id}
    places = list(catalog.instances(name))
    ids = list(chain.from_iterable(service_ids for _, service_ids in places))
    if len(set(ids)) == len(ids) and MARK not in "".join(ids) and not suffixed:
        return {}
    stored = Counter(ids)
    claims: dict[tuple[str, str], list[bool]] = {}  # per instance: whether it needs rewriting
    for host, service_ids in places:
        for service in map(host.services.__getitem__, service_ids):
            is_ambiguous = stored[service.id] > 1 or (host.node.name, service.id) in suffixed
            if is_ambiguous or MARK in service.id:
                given = given_service_id(host, service)
                claims.setdefault((service_source(service), given), []).append(
                    is_ambiguous or given != service.id
                )
    shared: dict[str, set[str]] = {}
    for (source, given), found in claims.items():
        if source and found == [True]:
            shared.setdefault(source, set()).add(given)
    return shared


def _id_mapper(catalog: Catalog, source: str, given_ids: set[str]) -> Callable[[Check], Check]:
    """Return a function that restores `given_ids` on the host's own checks and suffixes them on other hosts'."""
    by_node = catalog.sources.services(source)
    own = {catalog.hosts[node].node.name: ids for node, ids in by_node.items()}

    def seen(check: Check) -> Check:
        is_own = check.service_id in own.get(check.node, ())
        host = catalog.host(check.node) if is_own or check.service_id in given_ids else None
        service = None if host is None else host.services.get(check.service_id)
        if host is None or service is None:
            return check
        if not is_own:
            ending = ending_of(host, service)
            return _with_ids(check, check.id.removesuffix(ending) + ending, service.id + ending)
        given = given_service_id(host, service)
        return _with_ids(check, given_check_id(host, service, check), given) if given in given_ids else check

    return seen
