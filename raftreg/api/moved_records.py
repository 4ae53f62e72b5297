"""Redirects catalog writes that name a lost member to the nodes that store its instances meanwhile.

This happens before authorization, so a token needs its permissions on the record that really changes.

The redirection is not atomic with the write. A registration takes one write per node, and a transaction that races with
a move may not find its instance. With `cas` or `delete-cas`, such a transaction fails.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import REGISTERED_AS, REGISTERED_AT, SERVER_SERVICE, Check, Service
from raftreg.registry import Registry
from raftreg.state.catalog import Catalog
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register, TxnOperation
from raftreg.state.moved_names import moved_check, moved_service
from raftreg.state.placement import stored_check_id
from raftreg.state.queries import Nothing


def _is_member(catalog: Catalog, node: str) -> bool:
    host = catalog.host(node)
    return host is not None and SERVER_SERVICE in host.services


def may_be_redirected(catalog: Catalog, command: Register) -> bool:
    """Return whether a registration names a member, or an instance that was moved away from a former member."""
    node = command.node_name
    service_ids = {check.service_id for check in command.checks}
    if command.service is not None:
        service_ids.add(command.service.id)
    return _is_member(catalog, node) or any(moved_service(catalog, node, one) for one in service_ids)


async def current_catalog(registry: Registry, nodes: Iterable[str]) -> Catalog:
    """Return the catalog. If one of the nodes is a member, first wait until it shows all moves so far."""
    state = registry.state
    if any(_is_member(state.catalog, node) for node in nodes):
        await registry.whole.read(Nothing())
    return state.catalog


def stored_service(catalog: Catalog, command: Register) -> Service | None:
    """Return the record that the service of a registration would replace on the registration's node."""
    host = catalog.host(command.node_name)
    return None if host is None or command.service is None else host.services.get(command.service.id)


def redirect_deregistration(catalog: Catalog, command: Deregister) -> Deregister:
    if command.service_id:
        if service := moved_service(catalog, command.node, command.service_id):
            return replace(command, node=service.node, service_id=service.id)
    elif command.check_id and (check := moved_check(catalog, command.node, command.check_id)):
        return replace(command, node=check.node, check_id=check.id)
    return command


def redirect_registration(catalog: Catalog, command: Register) -> list[Register]:
    """Return one registration for each node that stores some of the records."""
    origin = command.node_name
    service = command.service and _redirect_service(catalog, origin, command.service)
    checks = [_redirect_check(catalog, origin, check) for check in command.checks]
    if service is None and not any(checks):
        return [command]
    staying = tuple(check for check, moved in zip(command.checks, checks, strict=True) if moved is None)
    by_node = {origin: replace(command, service=None if service else command.service, checks=staying)}
    if service is not None:
        by_node[service.node] = Register(service.node, service=service)
    for check in filter(None, checks):
        registration = by_node.get(check.node) or Register(check.node)
        by_node[check.node] = replace(registration, checks=(*registration.checks, check))
    return list(by_node.values())


def redirect_operation(catalog: Catalog, operation: TxnOperation) -> TxnOperation:
    is_set = operation.verb in ("set", "cas")
    if service := operation.service:
        if is_set:
            return replace(operation, service=_redirect_service(catalog, service.node, service) or service)
        if stored := moved_service(catalog, service.node, service.id):
            return replace(operation, service=replace(service, node=stored.node, id=stored.id))
    elif check := operation.check:
        if is_set:
            return replace(operation, check=_redirect_check(catalog, check.node, check) or check)
        if stored_check := moved_check(catalog, check.node, check.id):
            return replace(operation, check=replace(check, node=stored_check.node, id=stored_check.id))
    return operation


def _redirect_service(catalog: Catalog, node: str, service: Service) -> Service | None:
    """Return the record that replaces a moved instance and still returns with its member, or None if none moved."""
    stored = moved_service(catalog, node, service.id)
    if stored is None:
        return None
    # An empty address would mean the other member's machine, and a suffix contains the address.
    if not service.address or (MARK in stored.id and service.address != stored.address):
        raise Refused(
            409,
            f'The address of "{service.id}" cannot change while the instance is moved away from node "{node}". '
            "Deregister the instance first.",
        )
    marks = {
        key: value for key, value in (stored.extra or {}).items() if key in (REGISTERED_AT, REGISTERED_AS)
    }
    return replace(service, node=stored.node, id=stored.id, extra={**(service.extra or {}), **marks})


def _redirect_check(catalog: Catalog, node: str, check: Check) -> Check | None:
    service = moved_service(catalog, node, check.service_id) if check.service_id else None
    if service is None:
        return None
    stored = moved_check(catalog, node, check.id)
    if stored is not None and (stored.node, stored.service_id) == (service.node, service.id):
        check_id = stored.id
    else:
        check_id = stored_check_id(catalog.hosts[fold(service.node)], check.id, service, may_replace=False)
    return replace(check, node=service.node, id=check_id, service_id=service.id)
