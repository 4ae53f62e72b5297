"""Resolves the service or check ID in an agent request to a catalog record.

Agent registrations are stored under the node that received them. But an instance is identified by its ID and address,
and later requests for it may arrive at any node.

An ID resolves to the instance that the sender's host registered. Once that instance is removed, the ID is unknown to
that host, even if other hosts use it. If the host never registered the ID, it resolves to the only instance, else to
the one at the client's address. For a client on the node's machine, it resolves to the one registered through that
node. Anything else is ambiguous and is rejected with an error that shows how to select one.

Behind a trusted proxy, the host is the one that the proxy names. If it names none, the newest registration is meant.
"""

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Final, TypeVar

from raftreg.api.context import ApiContext
from raftreg.errors import Refused
from raftreg.http.message import ClientConnection, Request, remote_address
from raftreg.model import OWN_HOST, REGISTERED_AT, SERF_HEALTH, SERVER_SERVICE, Check, Service, moved_from
from raftreg.model.instances import LOOPBACK, UNKNOWN_HOST, check_source, fold_address, service_source
from raftreg.runtime.lru_cache import bounded_cache
from raftreg.state.catalog_indexes import MARK
from raftreg.state.instance_lookup import (
    given_check_id,
    given_service_id,
    own_checks_called,
    own_services_called,
)
from raftreg.state.queries import ChecksCalled, ServiceNodes, ServicesCalled
from raftreg.state.removed_hosts import Kind

Record = TypeVar("Record", Check, Service)

# --- The host that a request comes from

_LOCALHOST: Final = frozenset({LOOPBACK, "::1"})
_PROXY_ADVICE: Final = (
    "If the client is behind a load balancer or NAT, list its addresses in the setting trusted-proxies."
)


def client_address(context: ApiContext, request: Request) -> str | None:
    """Return the client's IP address, or None if it is unknown or belongs to this node's machine.

    Behind a proxy that is not trusted, this is the proxy's address.
    """
    if request.is_proxied:
        return request.forwarded_for or None
    peer = request.peer
    if peer is None:
        return None
    address = fold_address(peer)
    return None if is_own_address(context, request, address) else address


def source_address(context: ApiContext, request: Request) -> str:
    """Return the address that identifies the client's host at every node, or "" if it is unknown."""
    if request.is_proxied:
        return request.forwarded_for or UNKNOWN_HOST
    return source_of_connection(context, request.connection)


def is_remote(context: ApiContext, request: Request) -> bool:
    """Return whether the request came from another machine, or through a trusted proxy."""
    return request.is_proxied or client_address(context, request) is not None


def source_of_connection(context: ApiContext, connection: ClientConnection | None) -> str:
    """Return a connection's source address. Localhost maps to the node's advertised address, as peers see it."""
    address = fold_address(remote_address(connection) or "")
    if address not in _LOCALHOST:
        return address
    own = fold_address(context.advertise_address)
    return LOOPBACK if _is_loopback(own) else own


def is_loopback_alias(source: str) -> bool:
    """Return whether `source` is a loopback address such as 127.0.0.2, which counts as a separate host."""
    return source.startswith("127.") and source != LOOPBACK


def is_own_address(context: ApiContext, request: Request, address: str) -> bool:
    """Return whether a normalized address belongs to this node's machine.

    A local client that connects to one of the machine's addresses also has that address as its source.
    """
    if _is_loopback(address):
        return True
    arrived = None if request.connection is None else request.connection.get_extra_info("sockname")
    own = fold_address(str(arrived[0])) if isinstance(arrived, tuple) and arrived else None
    return address in (own, fold_address(context.advertise_address))


@bounded_cache(512, 64 * 1024, len)
def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address in ("", "localhost")


_NAMED_MAX: Final = 3  # addresses listed in an ambiguity error


def permission_for(record: Service | Check, access: str) -> tuple[str, str, str]:
    """Return the ACL permission (resource, access, name) that an agent request needs for a record."""
    if isinstance(record, Check) and not record.service_id:
        return "node", access, record.node
    return "service", access, record.name if isinstance(record, Service) else record.service_name


def find_service(
    context: ApiContext, request: Request, service_id: str, access: str = "read"
) -> Service | None:
    """Resolve a service ID on any node. Raises Refused (409) if it is ambiguous.

    Among several candidates, only those on which the token has `access` are considered.
    """
    if service_id == SERVER_SERVICE:
        return None
    source = source_address(context, request)
    own = (
        []
        if source == UNKNOWN_HOST
        else own_services_called(context.registry.state.catalog, source, service_id)
    )
    if len(own) == 1 and _may(context, own[0], access):
        return own[0]
    found = permitted(context, context.registry.whole.local(ServicesCalled(service_id)).value, access)
    claimed = _claimed(context, source, "service", service_id, found, access)
    if claimed is None and access == "read" and context.agent_view == "host" and source != UNKNOWN_HOST:
        claimed = [row for row in found if row[0] == source or _given_id(context, row[1]) != service_id]
    if claimed is not None and not claimed:
        _suggest_proxies(context, request, found)
    return _resolve(context, request, service_id, found if claimed is None else claimed)


def find_check(context: ApiContext, request: Request, check_id: str, access: str = "read") -> Check | None:
    """Like `find_service`, for a check."""
    if check_id == SERF_HEALTH:
        return None
    source = source_address(context, request)
    own = (
        [] if source == UNKNOWN_HOST else own_checks_called(context.registry.state.catalog, source, check_id)
    )
    if len(own) == 1 and _may(context, own[0], access):
        return own[0]
    found = permitted(context, context.registry.whole.local(ChecksCalled(check_id)).value, access)
    claimed = _claimed(context, source, "check", check_id, found, access)
    if claimed is None:
        claimed = _of_own_service(context, source, check_id, found, access)
    if len({check.service_name for _, check in claimed}) > 1:
        # A default check ID such as `service:web` resolves to that service's check, even if another service reuses it.
        claimed = [row for row in claimed if _is_named_after(context, row[1], check_id)] or claimed
    if not claimed:
        _suggest_proxies(context, request, found)
    return _resolve(context, request, check_id, claimed)


def _suggest_proxies(context: ApiContext, request: Request, others: Iterable[tuple[str, Record]]) -> None:
    """Name `trusted-proxies` in the error if the sender and another host may be two addresses of one proxy."""
    if request.is_proxied:
        return
    for _, record in others:
        service = _instance_of(context, record)
        if _sources(context, record) and (service is None or OWN_HOST not in (service.extra or ())):
            request.advice = f"Another source address registered this ID. {_PROXY_ADVICE}"
            return


def _may(context: ApiContext, record: Service | Check, access: str) -> bool:
    return not context.registry.is_guarded or context.registry.may(*permission_for(record, access))


def permitted(
    context: ApiContext, found: Sequence[tuple[str, Record]], access: str
) -> Sequence[tuple[str, Record]]:
    """Keep the records on which the token has `access`. If there are none, return all for the caller to reject."""
    if len(found) < 2 or not context.registry.is_guarded:
        return found
    rights = [permission_for(record, access) for _, record in found]
    allowed = {right for right in dict.fromkeys(rights) if context.registry.may(*right)}
    return [row for row, right in zip(found, rights, strict=True) if right in allowed] or found


def _claimed(
    context: ApiContext, source: str, kind: Kind, name: str, found: Sequence[tuple[str, Record]], access: str
) -> Sequence[tuple[str, Record]] | None:
    """Return the records in `found` that belong to the host `source`, or None if it never registered the ID.

    A record at the address of the host's removed instance counts as that instance, even if another host re-registered
    it.
    """
    if source == UNKNOWN_HOST:
        return None
    if _has_records(context, source) and (
        own := [row for row in found if source in _sources(context, row[1])]
    ):
        return own
    gone = context.registry.state.departures.find(kind, source, name)
    if gone is None:
        return None
    # Else a token for another service could block requests by registering and removing the ID.
    if found and gone.service_name and not context.registry.may("service", access, gone.service_name):
        return None
    return [
        (place, record)
        for place, record in found
        if gone.was_at(place) or (place == source and _sources(context, record) <= {UNKNOWN_HOST})
    ]


def _of_own_service(
    context: ApiContext, source: str, name: str, found: Sequence[tuple[str, Check]], access: str
) -> Sequence[tuple[str, Check]]:
    """Drop checks whose ID is derived from a service ID that resolves to a different instance for this host."""
    departures, rest = context.registry.state.departures, name.partition(":")[2]
    for service_id in dict.fromkeys((rest, rest.rpartition(":")[0])):
        if not service_id or not (
            source == UNKNOWN_HOST
            or _has_records(context, source)
            or departures.find("service", source, service_id)
        ):
            continue
        services = permitted(context, context.registry.whole.local(ServicesCalled(service_id)).value, access)
        claimed = _claimed(context, source, "service", service_id, services, access)
        if source == UNKNOWN_HOST and len(services) > 1:
            claimed = [_newest(context, services)]
        if claimed is not None:
            others = {(one.node, one.id) for _, one in services} - {(one.node, one.id) for _, one in claimed}
            found = [
                (place, check)
                for place, check in found
                if (check.node, check.service_id) not in others or _given_id(context, check) != name
            ]
    return found


def _has_records(context: ApiContext, source: str) -> bool:
    index = context.registry.state.catalog.sources
    return bool(index.services(source) or index.checks(source))


def _is_named_after(context: ApiContext, check: Check, name: str) -> bool:
    """Return whether a check ID has the form `service:ID`, `service:ID:1` or `_service_maintenance:ID`."""
    service = _service_of(context, check)
    if service is None:
        return False
    rest, service_id = name.partition(":")[2], _given_id(context, service)
    # Below feature level INSTANCES, a moved service got the ID suffix `@NODE`.
    return not {service_id, service_id.rpartition("@")[0] or service_id}.isdisjoint(
        (rest, rest.rpartition(":")[0])
    )


def _service_of(context: ApiContext, check: Check) -> Service | None:
    return context.registry.state.catalog.hosts[check.node.lower()].services.get(check.service_id)


def _instance_of(context: ApiContext, record: Service | Check) -> Service | None:
    return record if isinstance(record, Service) else _service_of(context, record)


def _newest(context: ApiContext, found: Iterable[tuple[str, Record]]) -> tuple[str, Record]:
    """Return the record that was registered last, preferring those of cluster members."""
    members = _members(context)
    return max(found, key=lambda row: (row[1].node.lower() in members, _registered_index(context, row[1])))


def _registered_index(context: ApiContext, record: Service | Check) -> int:
    """Return the index of a record's last registration. Status changes and moves between nodes do not count."""
    service = _instance_of(context, record)
    if service is None:
        return record.create_index
    return service.create_index if REGISTERED_AT in (service.extra or ()) else service.modify_index


def _given_id(context: ApiContext, record: Service | Check) -> str:
    host = context.registry.state.catalog.hosts[record.node.lower()]
    if isinstance(record, Service):
        return given_service_id(host, record)
    return given_check_id(host, host.services.get(record.service_id), record)


def _sources(context: ApiContext, record: Service | Check) -> set[str]:
    """Return the hosts that are known to have registered a record, or the service of a check."""
    if isinstance(record, Service):
        return {service_source(record)} - {""}
    service = _service_of(context, record)
    return {check_source(record), "" if service is None else service_source(service)} - {""}


def _resolve(
    context: ApiContext, request: Request, name: str, found: Iterable[tuple[str, Record]]
) -> Record | None:
    """Pick the record that the request refers to from (address, record) pairs. Raises Refused (409) if ambiguous.

    Older releases may have left several records at one address; the newest wins.
    """
    by_place = dict(found)
    if len(by_place) > 1:
        members = _members(context)
        inside = {place: record for place, record in by_place.items() if record.node.lower() in members}
        # Prefer cluster members: records on external nodes belong to whoever registered them through the catalog API.
        by_place = inside or by_place
    if len(by_place) < 2:
        return next(iter(by_place.values()), None)
    client, source = client_address(context, request), source_address(context, request)
    if source == UNKNOWN_HOST:
        return _newest(context, by_place.items())[1]
    if source in by_place and (client is not None or is_loopback_alias(source)):
        return by_place[source]
    if client is None or context.register_address == "node":
        own = _own(context, request, by_place, members)
        if own is not None:
            return own
    error = _ambiguous(context, name, by_place)
    if not request.is_proxied and any(_sources(context, one) - {place} for place, one in by_place.items()):
        request.advice = _PROXY_ADVICE
    raise error


def _ambiguous(context: ApiContext, name: str, by_place: dict[str, Record]) -> Refused:
    """Return the error for an ID at several addresses. It names only those that the token can see in the catalog."""
    registry = context.registry
    registry.require(*permission_for(next(iter(by_place.values())), "read"))
    nodes = {node for node in {one.node for one in by_place.values()} if registry.may("node", "read", node)}
    places = sorted(
        place for place, one in by_place.items() if one.node in nodes and _may(context, one, "read")
    )
    text = f'"{name}" is at several addresses'
    if places:
        has_more = len(by_place) > min(len(places), _NAMED_MAX)
        text += f" ({', '.join(places[:_NAMED_MAX])}{' and others' if has_more else ''})"
    example = f"{name}{MARK}{places[0] if places else 'ADDRESS'}"
    return Refused(409, f"{text}: name one, as in {example}, or give each instance an ID of its own")


def _own(
    context: ApiContext, request: Request, by_place: dict[str, Record], members: dict[str, str]
) -> Record | None:
    """Return the only record on this machine, else the only one registered through a node on it, else None.

    If several nodes run on this machine, it does not matter which one received the request.
    """
    node = context.node_name.lower()
    here = [
        record
        for place, record in by_place.items()
        if place == node or is_own_address(context, request, place)
    ]
    nodes = {name for name, address in members.items() if address == members.get(node)} | {node}
    through = [record for record in by_place.values() if record.node.lower() in nodes]
    moved = [record for record in by_place.values() if record.id.endswith(moved_from(node))]
    return next((records[0] for records in (here, through, moved) if len(records) == 1), None)


def _members(context: ApiContext) -> dict[str, str]:
    """Map the cluster's node names to their addresses."""
    rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {node.name.lower(): fold_address(node.address) for node, _ in rows}
