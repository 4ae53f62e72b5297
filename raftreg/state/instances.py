"""Decides which records are the same instance: one id at one address, whichever node keeps the record.

A record keeps the id that its client gave it. If another instance has that id on the same node, the address is appended
(`web~10.0.0.7`). Former releases appended the name of a lost node (`web@n1`). Clients go on using their own id, or id
and address in this form. A service without an address is on the host of its node.
"""

import ipaddress
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache

from raftreg.model import SERVER_SERVICE, Check, Service, moved_from
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import fold
from raftreg.state.ids import MARK, Whereabouts


@lru_cache(maxsize=4096)
def fold_address(address: str) -> str:
    """Return the form in which addresses are compared: one for all spellings of an IP address, lower case for names."""
    if ":" in address:  # An IPv4 address has one spelling only.
        with suppress(ValueError):
            ip = ipaddress.IPv6Address(address)
            return str(ip.ipv4_mapped or ip)
    return address.lower().removesuffix(".")


def address_of(host: Host, service: Service) -> str:
    """Return the address of a service on a node: its own, else that of the node.

    For a node outside this cluster it is the node's name: the client that registered the node manages its services.
    """
    return service.address or (host.node.address if SERVER_SERVICE in host.services else host.node.name)


def place_of(host: Host, service: Service) -> str:
    """Return the address of a service on a node, in the form in which addresses are compared."""
    return fold_address(address_of(host, service))


def ending_of(host: Host, service: Service) -> str:
    """Return the ending for the ids of an instance and its checks where another instance has these ids."""
    return MARK + address_of(host, service)


def services_called(catalog: Catalog, name: str) -> list[tuple[str, Service]]:
    """Return the services that a client means by that id, each with its address, in the order in which they changed."""
    found = _services(catalog, name)
    head, _, address = name.rpartition(MARK)
    if not found and head:
        found = [one for one in _services(catalog, head) if one[0] == fold_address(address)]
    return sorted(found, key=lambda one: one[1].modify_index)


def checks_called(catalog: Catalog, name: str) -> list[tuple[str, Check]]:
    """Return the checks that a client means by that id, each with its address.

    They come in the order in which their services changed.
    """
    found = _checks(catalog, name)
    head, _, address = name.rpartition(MARK)
    if not found and head:
        found = [one for one in _checks(catalog, head) if one[1] == fold_address(address)]
    return [(place, check) for _, place, check in sorted(found, key=lambda one: one[0])]


def _services(catalog: Catalog, name: str) -> list[tuple[str, Service]]:
    found = []
    for host, service_id in _records(catalog, catalog.service_places, name):
        service = host.services[service_id]
        if service_id == name or _is_called(catalog, service_id, name, ending_of(host, service)):
            found.append((place_of(host, service), service))
    return found


def _checks(catalog: Catalog, name: str) -> list[tuple[int, str, Check]]:
    """Return the checks of that id, each with the last change of its service, and its address."""
    found = []
    for host, check_id in _records(catalog, catalog.check_places, name):
        check = host.checks[check_id]
        service = host.services.get(check.service_id)
        place = fold(host.node.name) if service is None else place_of(host, service)
        if _is_called(catalog, check_id, name, MARK + place if service is None else ending_of(host, service)):
            found.append((0 if service is None else service.modify_index, place, check))
    return found


def _records(catalog: Catalog, places: Whereabouts, name: str) -> Iterator[tuple[Host, str]]:
    """Yield the nodes and ids of the records with that id, with or without an ending."""
    for record_id in places.like(name):
        for place in places.of(record_id):
            yield catalog.hosts[place], record_id


def _is_called(catalog: Catalog, record_id: str, name: str, ending: str) -> bool:
    """Return whether the client used `name` for this record: only an ending of ours follows it in the record's id."""
    rest = record_id.removeprefix(name)
    return not rest.replace(ending, "") or any(
        rest == moved_from(member.node.name) for member, _ in catalog.instances(SERVER_SERVICE)
    )
