"""Resolves a node and an ID that a client holds to the record that was moved away from that node when it was lost.

The name of a removed member resolves only until its instance moves again.
"""

from bisect import bisect_left
from collections.abc import Iterator

from raftreg.model import REGISTERED_AS, SERVER_SERVICE, Check, Service
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import ending_of, given_check_id, given_service_id
from raftreg.state.outages import registration_node


def moved_service(catalog: Catalog, node: str, service_id: str) -> Service | None:
    """Return the instance that had this ID on the node. None if the node still has the ID, or it is ambiguous."""
    origin = catalog.host(node)
    if origin is not None and service_id in origin.services:
        return None
    found = [
        host.services[stored_id]
        for host in _possible_holders(catalog, node)
        for stored_id in _ids_like(host.ordered_services, service_id)
        if registration_node(host, stored_id) == fold(node) and _original_id(host, stored_id) == service_id
    ]
    return found[0] if len(found) == 1 else None


def moved_check(catalog: Catalog, node: str, check_id: str) -> Check | None:
    """Like `moved_service`, for a check of an instance."""
    origin = catalog.host(node)
    if origin is not None and check_id in origin.checks:
        return None
    found = []
    for host in _possible_holders(catalog, node):
        for stored_id in _ids_like(host.ordered_checks, check_id):
            check = host.checks[stored_id]
            if registration_node(host, check.service_id) != fold(node):
                continue
            service = host.services[check.service_id]
            given_id = given_check_id(host, service, check)
            had_suffix = _original_id(host, service.id) != given_service_id(host, service)
            if check_id == given_id + ending_of(host, service) or (check_id == given_id and not had_suffix):
                found.append(check)
    return found[0] if len(found) == 1 else None


def _possible_holders(catalog: Catalog, node: str) -> list[Host]:
    return [host for host, _ in catalog.instances(SERVER_SERVICE) if fold(host.node.name) != fold(node)]


def _original_id(host: Host, stored_id: str) -> str:
    service = host.services[stored_id]
    return str((service.extra or {}).get(REGISTERED_AS) or given_service_id(host, service))


def _ids_like(ordered_ids: list[str], record_id: str) -> Iterator[str]:
    """Yield the IDs that differ from this one at most in their suffix."""
    stem = record_id.partition(MARK)[0]
    at = bisect_left(ordered_ids, stem)
    if ordered_ids[at : at + 1] == [stem]:
        yield stem
    at = bisect_left(ordered_ids, stem + MARK)
    while at < len(ordered_ids) and ordered_ids[at].startswith(stem + MARK):
        yield ordered_ids[at]
        at += 1
