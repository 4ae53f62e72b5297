"""Resolves the service or check ID in an agent request to a catalog record.

Agent registrations are stored under the node that received them. But an instance is identified by its ID and address,
and later requests for it may arrive at any node.

An ID resolves to the instance that the sender's host registered. Once that instance is removed, the ID is unknown to
that host, even if other hosts use it. If the host never registered the ID, it resolves to the only instance, else to
the one at the client's address. For a client on the node's machine, it resolves to the one registered through that
node. Anything else is ambiguous and is rejected with an error that shows how to select one.

Behind a trusted proxy, the host is the one that the proxy names. If it names none, the newest registration is meant.
"""

from collections.abc import Iterable, Sequence
from typing import Final, TypeVar

from raftreg.agent.caller import Caller, LocalNode
from raftreg.errors import Refused
from raftreg.model import OWN_HOST, REGISTERED_AT, SERF_HEALTH, SERVER_SERVICE, Check, Service, moved_from
from raftreg.model.instances import (
    LOOPBACK,
    UNKNOWN_HOST,
    check_source,
    fold_address,
    host_of,
    service_source,
)
from raftreg.state.catalog_indexes import MARK
from raftreg.state.host_checks import find_host_check
from raftreg.state.instance_lookup import (
    given_check_id,
    given_service_id,
    own_checks_called,
    own_services_called,
)
from raftreg.state.queries import ChecksCalled, ServiceNodes, ServicesCalled
from raftreg.state.removed_hosts import Kind

Record = TypeVar("Record", Check, Service)

_ADDRESSES_MAX: Final = 3  # addresses listed in an ambiguity error
_PROXY_ADVICE: Final = (
    "If the client is behind a load balancer or NAT, list its addresses in the setting trusted-proxies."
)


def is_loopback_alias(source: str) -> bool:
    """Return whether `source` is a loopback address such as 127.0.0.2, which counts as a separate host."""
    return source.startswith("127.") and source != LOOPBACK


def permission_for(record: Service | Check, access: str) -> tuple[str, str, str]:
    """Return the ACL permission (resource, access, name) that an agent request needs for a record."""
    if isinstance(record, Check) and not record.service_id:
        return "node", access, record.node
    return "service", access, record.name if isinstance(record, Service) else record.service_name


def find_service(caller: Caller, service_id: str, access: str = "read") -> Service | None:
    """Resolve a service ID on any node. Raises Refused (409) if it is ambiguous.

    Among several candidates, only those on which the token has `access` are considered.
    """
    if service_id == SERVER_SERVICE:
        return None
    source = caller.source
    catalog = caller.registry.state.catalog
    own = [] if source == UNKNOWN_HOST else own_services_called(catalog, source, service_id)
    if len(own) == 1 and _may(caller, own[0], access):
        return own[0]
    found = permitted(caller.node, caller.registry.whole.local(ServicesCalled(service_id)).value, access)
    host_records = _records_of_host(caller, source, "service", service_id, found, access)
    has_host_view = caller.node.agent_view == "host"
    if host_records is None and access == "read" and has_host_view and source != UNKNOWN_HOST:
        host_records = [row for row in found if row[0] == source or _given_id(caller, row[1]) != service_id]
    if host_records is not None and not host_records:
        _suggest_proxies(caller, found)
    return _resolve(caller, service_id, found if host_records is None else host_records)


def find_check(caller: Caller, check_id: str, access: str = "read") -> Check | None:
    """Like `find_service`, for a check."""
    if check_id == SERF_HEALTH:
        return None
    source = caller.source
    own = [] if source == UNKNOWN_HOST else own_checks_called(caller.registry.state.catalog, source, check_id)
    if len(own) == 1 and _may(caller, own[0], access):
        return own[0]
    if not own and (host_check := find_host_check(caller.registry.state.catalog, source, check_id)):
        return host_check
    called = caller.registry.whole.local(ChecksCalled(check_id)).value
    # All hosts use the same IDs for their host checks, so another host's is meant only with its suffix.
    candidates = [(place, check) for place, check in called if not host_of(check) or MARK in check_id]
    found = permitted(caller.node, candidates, access)
    host_records = _records_of_host(caller, source, "check", check_id, found, access)
    if host_records is None:
        host_records = _of_own_service(caller, source, check_id, found, access)
    if len({check.service_name for _, check in host_records}) > 1:
        # A default check ID such as `service:web` resolves to that service's check, even if another service reuses it.
        namesakes = [row for row in host_records if _is_named_after(caller, row[1], check_id)]
        host_records = namesakes or host_records
    if not host_records:
        _suggest_proxies(caller, found)
    return _resolve(caller, check_id, host_records)


def _suggest_proxies(caller: Caller, others: Iterable[tuple[str, Record]]) -> None:
    """Name `trusted-proxies` in the error if the sender and another host may be two addresses of one proxy."""
    if caller.is_proxied:
        return
    for _, record in others:
        service = _instance_of(caller, record)
        if _sources(caller, record) and (service is None or OWN_HOST not in (service.extra or ())):
            caller.advise(f"Another source address registered this ID. {_PROXY_ADVICE}")
            return


def _may(caller: Caller, record: Service | Check, access: str) -> bool:
    return not caller.registry.is_guarded or caller.registry.may(*permission_for(record, access))


def permitted(
    context: LocalNode, found: Sequence[tuple[str, Record]], access: str
) -> Sequence[tuple[str, Record]]:
    """Keep the records on which the token has `access`. If there are none, return all for the caller to reject."""
    if len(found) < 2 or not context.registry.is_guarded:
        return found
    permissions = [permission_for(record, access) for _, record in found]
    allowed = {permission for permission in dict.fromkeys(permissions) if context.registry.may(*permission)}
    return [row for row, permission in zip(found, permissions, strict=True) if permission in allowed] or found


def _records_of_host(
    caller: Caller, source: str, kind: Kind, name: str, found: Sequence[tuple[str, Record]], access: str
) -> Sequence[tuple[str, Record]] | None:
    """Return the records in `found` that belong to the host `source`, or None if it never registered the ID.

    A record at the address of the host's removed instance counts as that instance, even if another host re-registered
    it.
    """
    if source == UNKNOWN_HOST:
        return None
    if _has_records(caller, source) and (own := [row for row in found if source in _sources(caller, row[1])]):
        return own
    gone = caller.registry.state.departures.find(kind, source, name)
    if gone is None:
        return None
    # Else a token for another service could block requests by registering and removing the ID.
    if found and gone.service_name and not caller.registry.may("service", access, gone.service_name):
        return None
    return [
        (place, record)
        for place, record in found
        if gone.was_at(place) or (place == source and _sources(caller, record) <= {UNKNOWN_HOST})
    ]


def _of_own_service(
    caller: Caller, source: str, name: str, found: Sequence[tuple[str, Check]], access: str
) -> Sequence[tuple[str, Check]]:
    """Drop checks whose ID is derived from a service ID that resolves to a different instance for this host."""
    departures = caller.registry.state.departures
    rest = name.partition(":")[2]
    for service_id in dict.fromkeys((rest, rest.rpartition(":")[0])):
        if not service_id or not (
            source == UNKNOWN_HOST
            or _has_records(caller, source)
            or departures.find("service", source, service_id)
        ):
            continue
        services = permitted(
            caller.node, caller.registry.whole.local(ServicesCalled(service_id)).value, access
        )
        host_records = _records_of_host(caller, source, "service", service_id, services, access)
        if source == UNKNOWN_HOST and len(services) > 1:
            host_records = [_newest(caller, services)]
        if host_records is not None:
            on_host = {(one.node, one.id) for _, one in host_records}
            others = {(one.node, one.id) for _, one in services} - on_host
            found = [
                (place, check)
                for place, check in found
                if (check.node, check.service_id) not in others or _given_id(caller, check) != name
            ]
    return found


def _has_records(caller: Caller, source: str) -> bool:
    index = caller.registry.state.catalog.sources
    return bool(index.services(source) or index.checks(source))


def _is_named_after(caller: Caller, check: Check, name: str) -> bool:
    """Return whether a check ID has the form `service:ID`, `service:ID:1` or `_service_maintenance:ID`."""
    service = _service_of(caller, check)
    if service is None:
        return False
    rest = name.partition(":")[2]
    service_id = _given_id(caller, service)
    # Below feature level INSTANCES, a moved service got the ID suffix `@NODE`.
    return not {service_id, service_id.rpartition("@")[0] or service_id}.isdisjoint(
        (rest, rest.rpartition(":")[0])
    )


def _service_of(caller: Caller, check: Check) -> Service | None:
    return caller.registry.state.catalog.hosts[check.node.lower()].services.get(check.service_id)


def _instance_of(caller: Caller, record: Service | Check) -> Service | None:
    return record if isinstance(record, Service) else _service_of(caller, record)


def _newest(caller: Caller, found: Iterable[tuple[str, Record]]) -> tuple[str, Record]:
    """Return the record that was registered last, preferring those of cluster members."""
    members = _members(caller)
    return max(found, key=lambda row: (row[1].node.lower() in members, _registered_index(caller, row[1])))


def _registered_index(caller: Caller, record: Service | Check) -> int:
    """Return the index of a record's last registration. Status changes and moves between nodes do not count."""
    service = _instance_of(caller, record)
    if service is None:
        return record.create_index
    return service.create_index if REGISTERED_AT in (service.extra or ()) else service.modify_index


def _given_id(caller: Caller, record: Service | Check) -> str:
    host = caller.registry.state.catalog.hosts[record.node.lower()]
    if isinstance(record, Service):
        return given_service_id(host, record)
    return given_check_id(host, host.services.get(record.service_id), record)


def _sources(caller: Caller, record: Service | Check) -> set[str]:
    """Return the hosts that are known to have registered a record, or the service of a check."""
    if isinstance(record, Service):
        return {service_source(record)} - {""}
    service = _service_of(caller, record)
    return {check_source(record), "" if service is None else service_source(service)} - {""}


def _resolve(caller: Caller, name: str, found: Iterable[tuple[str, Record]]) -> Record | None:
    """Pick the record that the request refers to from (address, record) pairs. Raises Refused (409) if ambiguous.

    Older releases may have left several records at one address; the newest wins.
    """
    by_address = dict(found)
    if len(by_address) > 1:
        members = _members(caller)
        on_members = {place: record for place, record in by_address.items() if record.node.lower() in members}
        # Prefer cluster members: records on external nodes belong to whoever registered them through the catalog API.
        by_address = on_members or by_address
    if len(by_address) < 2:
        return next(iter(by_address.values()), None)
    client = caller.client_address()
    source = caller.source
    if source == UNKNOWN_HOST:
        return _newest(caller, by_address.items())[1]
    if source in by_address and (client is not None or is_loopback_alias(source)):
        return by_address[source]
    if client is None or caller.node.register_address == "node":
        own = _local_record(caller, by_address, members)
        if own is not None:
            return own
    error = _ambiguity_error(caller, name, by_address)
    if not caller.is_proxied and any(_sources(caller, one) - {place} for place, one in by_address.items()):
        caller.advise(_PROXY_ADVICE)
    raise error


def _ambiguity_error(caller: Caller, name: str, by_place: dict[str, Record]) -> Refused:
    """Return the error for an ID at several addresses. It names only those that the token can see in the catalog."""
    registry = caller.registry
    registry.require(*permission_for(next(iter(by_place.values())), "read"))
    nodes = {node for node in {one.node for one in by_place.values()} if registry.may("node", "read", node)}
    places = sorted(
        place for place, one in by_place.items() if one.node in nodes and _may(caller, one, "read")
    )
    text = f'"{name}" is at several addresses'
    if places:
        has_more = len(by_place) > min(len(places), _ADDRESSES_MAX)
        text += f" ({', '.join(places[:_ADDRESSES_MAX])}{' and others' if has_more else ''})"
    example = f"{name}{MARK}{places[0] if places else 'ADDRESS'}"
    return Refused(409, f"{text}: name one, as in {example}, or give each instance an ID of its own")


def _local_record(caller: Caller, by_place: dict[str, Record], members: dict[str, str]) -> Record | None:
    """Return the only record on this machine, else the only one registered through a node on it, else None.

    If several nodes run on this machine, it does not matter which one received the request.
    """
    node = caller.node.node_name.lower()
    here = [record for place, record in by_place.items() if place == node or caller.is_local(place)]
    nodes = {name for name, address in members.items() if address == members.get(node)} | {node}
    through = [record for record in by_place.values() if record.node.lower() in nodes]
    moved = [record for record in by_place.values() if record.id.endswith(moved_from(node))]
    return next((records[0] for records in (here, through, moved) if len(records) == 1), None)


def _members(caller: Caller) -> dict[str, str]:
    """Map the cluster's node names to their addresses."""
    rows = caller.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {node.name.lower(): fold_address(node.address) for node, _ in rows}


def vet_change(context: LocalNode, record: Service | Check | None, unknown: str) -> None:
    """With ACLs enabled, require that the record exists (else 404 with `unknown`) and the token may write it.

    As in Consul, any valid token can learn whether an ID exists.
    """
    if not context.registry.accessor:
        return
    if record is None:
        raise Refused(404, unknown)
    context.registry.require(*permission_for(record, "write"))


def vet_service(context: LocalNode, service: Service | None, service_id: str) -> None:
    vet_change(context, service, unknown_service(service_id).text if service is None else "")


def vet_check(context: LocalNode, check: Check | None, check_id: str) -> None:
    vet_change(context, check, unknown_check(check_id).text if check is None else "")


def unknown_service(service_id: str) -> Refused:
    """Return the 404 for an unknown service ID. Clients re-register when they see it."""
    hint = "Ensure that the service ID is passed, not the service name."
    return Refused(404, f'Unknown service ID "{service_id}". {hint}')


def unknown_check(check_id: str) -> Refused:
    return Refused(
        404, f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.'
    )
