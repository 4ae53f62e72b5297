"""Resolves the IDs that clients use to instances. An instance is one ID at one address, whichever node stores it.

A record keeps the ID that its client gave it. If another instance has that ID on the same node, the address is appended
as a suffix (`web~10.0.0.7`). Older releases appended the name of a failed node (`web@n1`). Clients may use either their
own ID or the one with the suffix. A service without an address runs on the host of its node.
"""

from collections.abc import Iterator
from typing import Final

from raftreg.model import OWN_HOST, SERVER_SERVICE, Check, Service, moved_from
from raftreg.model.instances import (
    LOOPBACK,
    SOURCE,
    UNKNOWN_HOST,
    check_source,
    fold_address,
    protocol_of,
    service_source,
)
from raftreg.state.catalog import Catalog, Host, destinations
from raftreg.state.catalog_indexes import MARK, IdIndex
from raftreg.state.changes import Changes, fold

_SCANNED_MAX: Final = 64  # services of one host; with more, a lookup by ID is usually faster than a scan


def address_of(host: Host, service: Service) -> str:
    """Return the address of a service on a node: its own, else that of the node.

    For a node outside this cluster it is the node's name: the client that registered the node manages its services.
    """
    return service.address or (host.node.address if SERVER_SERVICE in host.services else host.node.name)


def place_of(host: Host, service: Service) -> str:
    """Return the address of a service, normalized for comparison."""
    return fold_address(address_of(host, service))


def ending_of(host: Host, service: Service) -> str:
    """Return the suffix that an instance and its checks get if their IDs are taken."""
    return MARK + address_of(host, service)


def given_service_id(host: Host, service: Service) -> str:
    """Return the ID that the client gave the service."""
    return _strip_suffix(service.id, ending_of(host, service)) if MARK in service.id else service.id


def given_check_id(host: Host, service: Service | None, check: Check) -> str:
    """Return the ID that the client gave a check of this service, or of the node."""
    if MARK not in check.id:
        return check.id
    if service is not None:
        return _strip_suffix(check.id, ending_of(host, service))
    source = check_source(check)
    return _strip_suffix(check.id, MARK + source) if source else check.id


def _strip_suffix(record_id: str, ending: str) -> str:
    while record_id.endswith(ending):
        record_id = record_id.removesuffix(ending)
    return record_id


def is_id_taken(host: Host, service: Service) -> bool:
    """Return whether the ID of a new registration belongs to an instance that another host may have registered.

    A record without a source may be replaced only from the node's own machine.
    """
    other = host.services.get(service.id)
    source = (service.extra or {}).get(SOURCE)
    if other is None or source is None:
        return False
    if other_source := service_source(other):
        return other_source != source
    return source not in (LOOPBACK, fold_address(host.node.address), place_of(host, other))


def drop_superseded(catalog: Catalog, changes: Changes, host: Host, service: Service) -> None:
    """Remove the instance that the same host registered on this node under the same ID at its previous address.

    This applies only to records with a suffix. One without is simply overwritten.
    """
    source = (service.extra or {}).get(SOURCE)
    if source is None or OWN_HOST in (service.extra or ()):
        return
    own = catalog.sources.services(str(source)).get(fold(host.node.name), frozenset())
    for service_id in catalog.service_nodes.like(service.id):
        if service_id != service.id and service_id in own:
            old = host.services[service_id]
            is_same = (given_service_id(host, old), old.name) == (service.id, service.name)
            if is_same and OWN_HOST not in (old.extra or ()):
                catalog.drop_service(changes, host, old)


def is_same_service(one: Service, other: Service) -> bool:
    """Return whether two instances have the same name and destinations, so that one permission covers both."""
    return one.name == other.name and destinations(one) == destinations(other)


def previous_instances(catalog: Catalog, host: Host, service: Service) -> list[Service]:
    """Return what the same host registered under this ID at other addresses, least recently changed first.

    On other nodes, a service without an address runs on that node's machine, and is another instance. The exception
    is a client behind a proxy, whose service has a node's address only because its own is unknown.
    """
    source = (service.extra or {}).get(SOURCE)
    here = place_of(host, service)
    found = []
    for node, ids in catalog.sources.services(str(source)).items() if source else ():
        at = catalog.hosts[node]
        for old in (at.services[one] for one in catalog.service_nodes.like(service.id) if one in ids):
            is_movable = source == UNKNOWN_HOST or (old.address and service.address)
            is_same = given_service_id(at, old) == service.id and is_same_service(old, service)
            if is_same and place_of(at, old) != here and (at is host or is_movable):
                found.append(old)
    return sorted(found, key=lambda old: (old.modify_index, old.node, old.id))


def own_services_called(catalog: Catalog, source: str, name: str) -> list[Service]:
    """Return the services that a host registered under this ID, however many other hosts use it.

    The result is also empty if the host has too many services to scan. Use `services_called` then.
    """
    return [
        host.services[service_id]
        for host, service_id in _scan_instances(catalog, source)
        if service_id.startswith(name) and given_service_id(host, host.services[service_id]) == name
    ]


def own_checks_called(catalog: Catalog, source: str, name: str) -> list[Check]:
    """Like `own_services_called`, for the checks of the host's services."""
    # Most IDs are unique, and every heartbeat comes here.
    node = catalog.check_nodes.unique_node(name)
    if node is not None and MARK not in name:
        check = catalog.hosts[node].checks[name]
        return [check] if check.service_id in catalog.sources.services(source).get(node, ()) else []
    return [
        check
        for host, service_id in _scan_instances(catalog, source)
        for check in host.checks_of(service_id)
        if check.id.startswith(name) and given_check_id(host, host.services[service_id], check) == name
    ]


def _scan_instances(catalog: Catalog, source: str) -> list[tuple[Host, str]]:
    by_node = catalog.sources.services(source)
    if sum(map(len, by_node.values())) > _SCANNED_MAX:
        return []
    found = [(catalog.hosts[node], service_id) for node, ids in by_node.items() for service_id in ids]
    # Only the lookup by ID recognizes the suffixes of older releases.
    return [] if any("@" in service_id for _, service_id in found) else found


def services_called(catalog: Catalog, name: str) -> list[tuple[str, Service]]:
    """Return the services that a client's ID refers to, each with its address, least recently changed first."""
    found = _services(catalog, name)
    head, _, address = name.rpartition(MARK)
    if not found and head:
        found = [one for one in _services(catalog, head) if one[0] == fold_address(address)]
    return sorted(found, key=lambda one: one[1].modify_index)


def id_for_protocol(catalog: Catalog, service_id: str, protocol: str) -> str:
    """Return the ID for an instance of Eureka or Nacos. It gets a suffix if the other protocol has the same ID."""
    own = f"{service_id}+{protocol.lower()}"
    is_taken = any(protocol_of(one) not in ("", protocol) for _, one in _services(catalog, service_id))
    return own if is_taken or _services(catalog, own) else service_id


def checks_called(catalog: Catalog, name: str) -> list[tuple[str, Check]]:
    """Return the checks that a client's ID refers to, each with its address, sorted by their service's last change."""
    found = _checks(catalog, name)
    head, _, address = name.rpartition(MARK)
    if not found and head:
        found = [one for one in _checks(catalog, head) if one[1] == fold_address(address)]
    return [(place, check) for _, place, check in sorted(found, key=lambda one: one[0])]


def _services(catalog: Catalog, name: str) -> list[tuple[str, Service]]:
    found = []
    for host, service_id in _records(catalog, catalog.service_nodes, name):
        service = host.services[service_id]
        if service_id == name or _is_called(catalog, service_id, name, ending_of(host, service)):
            found.append((place_of(host, service), service))
    return found


def _checks(catalog: Catalog, name: str) -> list[tuple[int, str, Check]]:
    """Return the checks with this ID, each with its service's modify_index and its address."""
    found = []
    for host, check_id in _records(catalog, catalog.check_nodes, name):
        check = host.checks[check_id]
        service = host.services.get(check.service_id)
        place = _node_check_place(host, check) if service is None else place_of(host, service)
        if _is_called(catalog, check_id, name, MARK + place if service is None else ending_of(host, service)):
            found.append((0 if service is None else service.modify_index, place, check))
    return found


def _node_check_place(host: Host, check: Check) -> str:
    """Return the node's name, or the source of a check whose ID another host already had on that node."""
    return fold(host.node.name) if given_check_id(host, None, check) == check.id else check_source(check)


def _records(catalog: Catalog, places: IdIndex, name: str) -> Iterator[tuple[Host, str]]:
    """Yield the node and ID of each record that has this ID, with or without a suffix."""
    for record_id in places.like(name):
        for place in places.of(record_id):
            yield catalog.hosts[place], record_id


def _is_called(catalog: Catalog, record_id: str, name: str, ending: str) -> bool:
    """Return whether the record's ID is `name` plus nothing but suffixes that raftreg added."""
    rest = record_id.removeprefix(name)
    return not rest.replace(ending, "") or any(
        rest == moved_from(member.node.name) for member, _ in catalog.instances(SERVER_SERVICE)
    )
