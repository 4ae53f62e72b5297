"""ACL rules for catalog writes, whether through the agent API, the catalog API or a transaction.

A write needs write permission on the records that it creates, replaces or removes. It also needs it on records with the
same ID and address on any node, because clients could no longer distinguish the two.
"""

from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from msgspec.structs import replace

from raftreg.access.authorizer import Authorizer, RequiredPermission
from raftreg.errors import Refused
from raftreg.model import REGISTERED_AT, SERF_HEALTH, SERVER_SERVICE, Check, Node, Service
from raftreg.model.acl_rules import WRITE
from raftreg.model.instances import (
    SERVICE_MAINTENANCE,
    SOURCE,
    ZERO_WEIGHT,
    fold_address,
    is_machine_maintenance,
    service_source,
)
from raftreg.state import State
from raftreg.state.aliases import HIDES_NODE, allowed_services, option
from raftreg.state.catalog import Catalog, destinations
from raftreg.state.catalog_indexes import MARK, IdIndex
from raftreg.state.changes import fold
from raftreg.state.commands import Deregister, Register, TxnOperation
from raftreg.state.host import Host
from raftreg.state.instance_lookup import checks_called, place_of, services_called
from raftreg.versions import HOSTS

Record = TypeVar("Record", Service, Check)
# The services that a transaction registers, by folded node name and ID.
Registered = dict[tuple[str, str], Service]

_SERVICE_CHECK: Final = "service:"
_SUFFIXES_MAX: Final = 3  # lookups by ID strip at most this many suffixes


def register(authorizer: Authorizer, state: State, command: Register) -> None:
    """Require write on the node if it is new or changes, and on the service and the checks."""
    catalog = state.catalog
    node = command.node_name
    service = command.service
    by_host = command.moves and state.level >= HOSTS
    host = catalog.host(node)
    if host is None or (command.node is not None and _changes(host.node, command.node)):
        authorizer.require("node", "write", node)
    if command.node is not None:
        _require_renamed(authorizer, catalog, command.node.id, node)
    if service is not None:
        _put_service(authorizer, catalog, node, service, moves=command.moves, by_host=by_host)
    for check in command.checks:
        owner = None if host is None else host.services.get(check.service_id)
        if service is not None and check.service_id == service.id:
            owner = service
        elif owner is not None:
            authorizer.require_found("service", "write", owner.name, display_name=check.service_id)
        elif check.service_id:
            raise Refused(500, f"Unknown service '{check.service_id}' for check '{check.id}'")
        _put_check(authorizer, catalog, node, check, owner, by_host=by_host)


def deregister(authorizer: Authorizer, state: State, command: Deregister) -> None:
    """Require write on the node, or on the service that is removed or owns the check."""
    host = state.catalog.host(command.node)
    service = None
    names = []
    if host is not None and command.service_id:
        service = host.services.get(command.service_id)
        names = [] if service is None else _names(service)
    elif host is not None and command.check_id:
        check = host.checks.get(command.check_id)
        service = None if check is None else host.services.get(check.service_id)
        names = [check.service_name] if check is not None and check.service_id else []
    node = RequiredPermission("node", "write", command.node)
    # A moved instance still belongs to the node that it will return to.
    origin = (service.extra or {}).get(REGISTERED_AT) if service else None
    if origin and authorizer.rights.level("node", str(origin)) >= WRITE:
        node = RequiredPermission("node", "write", str(origin))
    if not names:
        authorizer.require(*node)
    for name in names:
        given = name if name == command.service_id else None
        authorizer.require_either(node, RequiredPermission("service", "write", name), display_name=given)


def operate(authorizer: Authorizer, state: State, step: TxnOperation, made: Registered) -> None:
    """Require the permissions for one operation of a transaction that writes a node, a service or a check."""
    catalog = state.catalog
    is_set = step.verb in ("set", "cas")
    if step.node is not None:
        authorizer.require("node", "write", step.node.name)
        _require_renamed(authorizer, catalog, step.node.id, step.node.name)
    elif (service := step.service) is not None:
        host = catalog.host(service.node)
        existing = None if host is None else host.services.get(service.id)
        if service.name or existing is None:
            authorizer.require("service", "write", service.name or service.id)
        if is_set:
            _put_service(authorizer, catalog, service.node, service)
            made[fold(service.node), service.id] = service
        elif existing is not None:
            _require_service(authorizer, existing, service.id)
    elif (check := step.check) is not None:
        host = catalog.host(check.node)
        replaced = None if host is None else host.checks.get(check.id)
        if replaced is not None and not is_set:
            require_check(authorizer, replaced)
            return
        owner = made.get((fold(check.node), check.service_id))
        owner = owner or (None if host is None else host.services.get(check.service_id))
        if owner is not None:
            authorizer.require_found("service", "write", owner.name, display_name=check.service_id)
        _put_check(authorizer, catalog, check.node, check, owner)


def require_check(authorizer: Authorizer, check: Check) -> None:
    """Require write on the service or the node that owns a stored check."""
    if check.service_id:
        authorizer.require_found("service", "write", check.service_name)
    else:
        authorizer.require_found("node", "write", check.node)


def _changes(old: Node, new: Node) -> bool:
    return old != replace(
        new, name=old.name, id=new.id or old.id, create_index=old.create_index, modify_index=old.modify_index
    )


def _require_renamed(authorizer: Authorizer, catalog: Catalog, node_id: str, name: str) -> None:
    """Require write on the node that has this ID under another name, because the change removes it."""
    previous = catalog.hosts.get(catalog.name_of_id.get(node_id, "")) if node_id else None
    if previous is not None and fold(previous.node.name) != fold(name):
        authorizer.require_found("node", "write", previous.node.name)


def _names(service: Service) -> list[str]:
    """Return the services that clients reach through an instance: its own, and the destination of a proxy."""
    others = destinations(service)
    return [service.name, *others - {fold(service.name)}] if others else [service.name]


def _require_service(authorizer: Authorizer, stored: Service, display_name: str) -> None:
    for name in _names(stored):
        authorizer.require_found("service", "write", name, display_name=display_name)


def _put_service(
    authorizer: Authorizer,
    catalog: Catalog,
    node: str,
    service: Service,
    *,
    moves: bool = False,
    by_host: bool = False,
) -> None:
    names = _names(service)
    for name in names:
        authorizer.require("service", "write", name)
    if authorizer.writes_all("service"):
        return
    if service.id == SERVER_SERVICE:
        # This ID marks a node as a member of the cluster.
        authorizer.require("service", "write", SERVER_SERVICE)
    host = catalog.host(node)
    replaced = None if host is None else host.services.get(service.id)
    if replaced is not None and not (by_host and _are_from_different_hosts(host, service, replaced)):
        _require_service(authorizer, replaced, service.name)
    if not moves and _is_stored(host, service):
        return
    records = _colliding_records(catalog, catalog.service_nodes, service.id)
    colliding = (at.services[one] for at, one in records)
    if _has_suffix(service.id) or any(
        one.name != service.name or (one.extra and _names(one) != names) for one in colliding
    ):
        for other in _records_sharing_id(services_called, catalog, service.id, _place(host, node, service)):
            _require_service(authorizer, other, service.name)


def _put_check(
    authorizer: Authorizer,
    catalog: Catalog,
    node: str,
    check: Check,
    owner: Service | None,
    *,
    by_host: bool = False,
) -> None:
    """Require the permissions for a check, apart from write on `owner`, which is None for a check of the node."""
    if owner is None or not check.service_id or _is_reserved(check):
        authorizer.require("node", "write", node)
    if check.type == "script":
        authorizer.require("agent", "write", node)
    if check.probe is not None and check.probe.kind == "alias":
        _require_alias(authorizer, check)
    if authorizer.writes_all("service", "node"):
        return
    host = catalog.host(node)
    replaced = None if host is None else host.checks.get(check.id)
    if replaced is not None and not _is_misnamed(replaced, owner):
        other = None if host is None else host.services.get(replaced.service_id)
        if not (by_host and _are_from_different_hosts(host, owner, other)):
            require_check(authorizer, replaced)
    # A node-level check has no address, and thousands of nodes may share its ID.
    if owner is None or (
        replaced is not None and replaced.service_id == owner.id and _is_stored(host, owner)
    ):
        return
    colliding = (at.checks[one] for at, one in _colliding_records(catalog, catalog.check_nodes, check.id))
    if _has_suffix(check.id) or any(one.service_name != owner.name for one in colliding):
        for shared in _records_sharing_id(checks_called, catalog, check.id, _place(host, node, owner)):
            if not _is_misnamed(shared, owner):
                require_check(authorizer, shared)


def _are_from_different_hosts(host: Host | None, one: Service | None, other: Service | None) -> bool:
    """Return whether the two services were registered by different client hosts, with different addresses.

    The node then stores both, with their checks, even if the IDs match, as two Consul agents would. See
    `state.placement`.
    """
    if host is None or one is None or other is None or SOURCE not in (one.extra or ()):
        return False
    return service_source(other) not in ("", service_source(one)) and place_of(host, one) != place_of(
        host, other
    )


def _is_misnamed(stored: Check, owner: Service | None) -> bool:
    """Return whether a check of another service has the default check ID of `owner`, such as `service:db-1`.

    The owner may replace it. Otherwise any service could block a registration by taking that ID first.
    """
    if owner is None or not stored.service_id or not _starts_with(owner.id, owner.name):
        return False
    name = stored.id.removeprefix(_SERVICE_CHECK)
    head, _, number = name.rpartition(":")
    ids = (name, head) if number.isdigit() else (name,)
    is_own = stored.service_id in ids or _starts_with(name, stored.service_name)
    return stored.id != name and owner.id in ids and not is_own


def _starts_with(record_id: str, name: str) -> bool:
    """Return whether the ID is the name, or begins with it as a whole word."""
    record_id = fold(record_id)
    name = fold(name)
    return record_id.startswith(name) and not record_id[len(name) : len(name) + 1].isalnum()


def _colliding_records(catalog: Catalog, index: IdIndex, record_id: str) -> Iterator[tuple[Host, str]]:
    """Yield the node and ID of each record whose ID may collide with this one.

    Usually they all belong to one service, which is much cheaper to check than their addresses.
    """
    hosts = catalog.hosts
    return ((hosts[node], one) for one in index.like(record_id) for node in index.of(one))


def _has_suffix(record_id: str) -> bool:
    return MARK in record_id or "@" in record_id


def _is_stored(host: Host | None, service: Service) -> bool:
    """Return whether the node already has this ID at this address, so that a registration claims nothing new."""
    stored = None if host is None else host.services.get(service.id)
    return stored is not None and stored.address == service.address


def _is_reserved(check: Check) -> bool:
    """Return whether a service check has an ID that would block the maintenance mode or health of something else."""
    if check.id.startswith(SERVICE_MAINTENANCE):
        # The ID has the address as a suffix if another check has taken the plain one.
        own = SERVICE_MAINTENANCE + check.service_id, ZERO_WEIGHT + check.service_id
        return check.id not in own and check.id.rpartition(MARK)[0] not in own
    return check.id == SERF_HEALTH or is_machine_maintenance(check.id)


def _require_alias(authorizer: Authorizer, alias: Check) -> None:
    """Require read on everything that an alias may follow, now or later: it copies their status and output."""
    node = option(alias, "AliasNode")
    names = allowed_services(alias)
    if node:
        authorizer.require("node", "read", node)
    elif not option(alias, HIDES_NODE):
        authorizer.require_all("node")
    target = option(alias, "AliasService")
    if target and names is None:
        authorizer.require_all("service")
    for name in names or ():
        authorizer.require_found("service", "read", name, display_name=target)


def _place(host: Host | None, node: str, service: Service) -> str:
    return fold_address(service.address or node) if host is None else place_of(host, service)


def _records_sharing_id(
    called: Callable[[Catalog, str], list[tuple[str, Record]]], catalog: Catalog, record_id: str, place: str
) -> Iterator[Record]:
    """Yield the stored records that clients could confuse with a new one that has this ID and address.

    Clients may append an address to an ID (`db~10.0.0.7`), and lookups ignore such suffixes. So an ID with a suffix
    collides with the record that it names, and with the record of the bare ID at the same address.
    """
    yield from (one for at, one in called(catalog, record_id) if at == place or MARK in record_id)
    for _ in range(_SUFFIXES_MAX):
        end = max(record_id.rfind(MARK), record_id.rfind("@"))
        if end < 0:
            return
        record_id = record_id[:end]
        yield from (one for at, one in called(catalog, record_id) if at == place)
