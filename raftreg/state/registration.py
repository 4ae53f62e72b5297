"""Applies Register, Deregister, CheckUpdate and Rehome to the catalog.

A command either raises Refused before it changes anything, or is applied completely.
"""

from collections.abc import Callable

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import (
    PASSED_AT,
    SERF_HEALTH,
    SERVER_SERVICE,
    SIDECAR_ENDING,
    SIDECAR_OF,
    Check,
    Node,
    Service,
    moved_from,
)
from raftreg.model.instances import OF_HOST, host_of
from raftreg.state.catalog import NODE_LEVEL, Catalog, Host
from raftreg.state.changes import Changes, fold
from raftreg.state.commands import CheckUpdate, Deregister, Register, Rehome
from raftreg.state.instance_lookup import ending_of, services_called
from raftreg.state.outages import lacks_pass_in_outage, marked_definition, outage_of, retained_definition

Settle = Callable[[Host, Register], tuple[Host, Register]]


def register(catalog: Catalog, changes: Changes, command: Register, settle: Settle | None = None) -> bool:
    """Apply a registration, or raise Refused.

    `settle` decides which node stores an instance that may have been registered through another node before.
    """
    host = catalog.host(command.node_name)
    _require_node_and_service(host, command)
    if command.node is not None:
        refuse_taken_name(catalog, host, command.node, command.node_name)
        host = put_node(catalog, changes, host, replace(command.node, name=command.node_name))
    assert host is not None, "a registration without a node is refused above"
    if command.moves and settle is not None:
        host, command = settle(host, command)
    service = command.service
    if service is not None:
        if command.moves and settle is None:
            _move_here(catalog, changes, host, service)
        put_service(catalog, changes, host, service)
        if command.replace_checks:
            check_ids = {check.id for check in command.checks}
            for check in host.checks_of(service.id):
                if check.id not in check_ids:
                    catalog.drop_check(changes, host, check)
    keep_status = set(command.keep_status)
    for check in command.checks:
        if service is not None and not _has_service(host, check.service_id):
            # The check names the instance by an id that it has just lost.
            check = replace(check, service_id=service.id)
        put_check(catalog, changes, host, check, keep_status=check.id in keep_status)
    return True


def deregister(
    catalog: Catalog, changes: Changes, command: Deregister, *, with_sidecars: bool = False
) -> bool:
    """Remove the service if one is named, else the check, else the node. A missing record counts as removed.

    Return False and remove nothing if the check that caused this has changed since the sender saw it.
    """
    host = catalog.host(command.node)
    if command.expected_modify_index is not None:
        cause: Check | Service | None = host.checks.get(command.cause) if host is not None else None
        if host is not None and not command.cause and command.service_id:
            cause = host.services.get(command.service_id)
        if cause is None or cause.modify_index != command.expected_modify_index:
            return False
    if host is None:
        return True
    if command.service_id:
        service = host.services.get(command.service_id)
        if service is not None:
            if with_sidecars:
                drop_sidecars(catalog, changes, host, service)
            catalog.drop_service(changes, host, service)
    elif command.check_id:
        check = host.checks.get(command.check_id)
        if check is not None:
            catalog.drop_check(changes, host, check)
    else:
        catalog.drop_node(changes, host)
    return True


def update_check(
    catalog: Catalog,
    changes: Changes,
    command: CheckUpdate,
    *,
    marks: bool = False,
    hides_marks: bool = False,
    marks_any_pass: bool = False,
) -> bool:
    """Set status and output. Return False if the check does not exist, or changed since the sender saw it.

    With `hides_marks`, a healthy check keeps its indexes if only its marks change, since clients do not see those.
    With `marks_any_pass`, checks without a removal delay get the mark PASSED_AT too.
    """
    host = catalog.host(command.node)
    check = host.checks.get(command.check_id) if host is not None else None
    if host is None or check is None:
        return False
    if command.expected_modify_index is not None and command.expected_modify_index != check.modify_index:
        return False
    definition = marked_definition(catalog, changes, host, check, command) if marks else check.definition
    if marks_any_pass and command.status != "critical" and lacks_pass_in_outage(catalog, check):
        definition = {**(definition or {}), PASSED_AT: changes.index}
    looks_same = (check.status, check.output) == (command.status, command.output)
    if looks_same and hides_marks and check.status != "critical":
        catalog.mark_check(host, replace(check, definition=definition))
    elif not looks_same or check.definition != definition:
        updated = replace(check, status=command.status, output=command.output, modify_index=changes.index)
        catalog.put_check(changes, host, replace(updated, definition=definition))
    return True


def rehome(catalog: Catalog, changes: Changes, command: Rehome) -> int:
    """Move the services that have their own address to another node. Return how many moved.

    If the ID of a service or one of its checks is taken there, all of them get the old node's name as a suffix
    (`web@n1`), so that both instances stay registered.
    """
    source = catalog.host(command.node)
    target = catalog.host(command.to)
    if source is None or target is None or source is target:
        return 0
    moved = 0
    for service_id in sorted(source.services):
        service = source.services[service_id]
        suffix = ""
        if _has_id_conflict(source, target, service_id, suffix):
            suffix = moved_from(command.node)
        if service.address and not _has_id_conflict(source, target, service_id, suffix):
            _move(catalog, changes, source, target, service, add=suffix)
            moved += 1
    return moved


def _has_service(host: Host, service_id: str) -> bool:
    """Return whether a check may name that service: it exists, or the id is that of the node level."""
    return service_id == NODE_LEVEL or service_id in host.services


def _has_id_conflict(source: Host, target: Host, service_id: str, suffix: str) -> bool:
    """Return whether the service, or one of its checks, would replace a record at the target."""
    return service_id + suffix in target.services or any(
        check.id + suffix in target.checks for check in source.checks_of(service_id)
    )


def _require_node_and_service(host: Host | None, command: Register) -> None:
    """Raise Refused if the registration needs a node or a service that neither exists nor comes with it."""
    if host is None and command.node is None:
        raise Refused(500, f'Missing node registration of node "{command.node_name}"')
    service_ids = {NODE_LEVEL} if command.service is None else {NODE_LEVEL, command.service.id}
    for check in command.checks:
        if check.service_id not in service_ids and (host is None or check.service_id not in host.services):
            text = f'failed inserting check: Missing service registration on node "{command.node_name}"'
            raise Refused(500, text)


def refuse_taken_name(catalog: Catalog, host: Host | None, node: Node, name: str) -> None:
    """Raise Refused if a live node with another ID has this name.

    The name of a dead node may be taken over, and so may that of a node without serfHealth, which a client registered.
    """
    if host is None or not node.id or not host.node.id or node.id == host.node.id:
        return
    health = host.checks.get(SERF_HEALTH)
    if health is not None and outage_of(catalog, name) is None:
        text = f'failed inserting node: name "{name}" belongs to the living node with ID "{host.node.id}"'
        raise Refused(500, text)


def put_node(catalog: Catalog, changes: Changes, host: Host | None, node: Node) -> Host:
    """Add or update the node.

    An existing ID with a new name renames the node: the old name is removed with its services and checks. A name keeps
    the spelling of its first registration. The node keeps its ID if none is given.
    """
    create_index = changes.index
    previous = catalog.hosts.get(catalog.name_of_id.get(node.id, "")) if node.id else None
    if previous is not None and fold(previous.node.name) != fold(node.name):
        create_index = previous.node.create_index
        catalog.drop_node(changes, previous)
    if host is not None:
        old = host.node
        node = replace(
            node,
            name=old.name,
            id=node.id or old.id,
            create_index=old.create_index,
            modify_index=old.modify_index,
        )
        if node == old:
            return host
        create_index = old.create_index
    return catalog.put_node(changes, replace(node, create_index=create_index, modify_index=changes.index))


def put_service(catalog: Catalog, changes: Changes, host: Host, service: Service) -> None:
    """Add or update the service. An equal record changes nothing."""
    old = host.services.get(service.id)
    place = host.node.name
    index = changes.index
    if old is None:
        service = replace(service, node=place, create_index=index, modify_index=index)
    else:
        service = replace(service, node=place, create_index=old.create_index, modify_index=old.modify_index)
        if service == old:
            return
        service = replace(service, modify_index=index)
    catalog.put_service(changes, host, service)


def put_check(catalog: Catalog, changes: Changes, host: Host, check: Check, *, keep_status: bool) -> None:
    """Add or update the check, with the name and tags of its service. An equal record changes nothing."""
    old = host.checks.get(check.id)
    if old is not None and host_of(old) and check.probe is None and not check.service_id:
        # An update through the catalog API must not extend a host's check to the whole node.
        check = replace(check, definition={**(check.definition or {}), OF_HOST: host_of(old)})
    status_source = old if old is not None and keep_status else check
    service = host.services.get(check.service_id)
    check = replace(
        check,
        node=host.node.name,
        service_name="" if service is None else service.name,
        service_tags=None if service is None else service.tags,
        status=status_source.status,
        output=status_source.output,
        definition=retained_definition(check, status_source),
        create_index=changes.index if old is None else old.create_index,
        modify_index=changes.index if old is None else old.modify_index,
    )
    if old is None:
        catalog.put_check(changes, host, check)
    elif check != old:
        catalog.put_check(changes, host, replace(check, modify_index=changes.index))


def _move_here(catalog: Catalog, changes: Changes, host: Host, service: Service) -> None:
    """Move the same instance here from other nodes, because it was registered again through this node.

    It loses any suffix that it got when it moved from a failed node.
    """
    if not service.address:
        return
    suffixes = ["", *(moved_from(member.node.name) for member, _ in catalog.instances(SERVER_SERVICE))]
    for suffix in suffixes:
        for other in catalog.hosts_with_service(service.id + suffix):
            found = other.services[service.id + suffix]
            same = (found.name, found.address, found.port) == (service.name, service.address, service.port)
            if not same or (other is host and not suffix):
                continue
            if service.id in host.services:
                catalog.drop_service(changes, other, found)
            else:
                _move(catalog, changes, other, host, found, drop=suffix)


def _move(
    catalog: Catalog,
    changes: Changes,
    source: Host,
    target: Host,
    service: Service,
    *,
    drop: str = "",
    add: str = "",
) -> None:
    """Move a service to another node, with those of its checks whose IDs are free there. All keep their status.

    Their IDs lose the suffix `drop` and get the suffix `add`.
    """
    checks = source.checks_of(service.id)
    catalog.drop_service(changes, source, service)
    place = target.node.name
    service_id = service.id.removesuffix(drop) + add
    moved = replace(service, id=service_id, node=place, modify_index=changes.index)
    catalog.put_service(changes, target, moved)
    for check in checks:
        check_id = check.id.removesuffix(drop) + add
        if check_id not in target.checks:
            here = replace(check, id=check_id, service_id=service_id, node=place)
            catalog.put_check(changes, target, replace(here, modify_index=changes.index))


def drop_sidecars(catalog: Catalog, changes: Changes, host: Host, service: Service) -> None:
    """Remove the sidecars of a service that is about to be removed, whichever node has their records."""
    name = service.id
    ending = ending_of(host, service)
    while name.endswith(ending):
        name = name.removesuffix(ending)
    for _, sidecar in services_called(catalog, name + SIDECAR_ENDING):
        is_own_sidecar = (sidecar.extra or {}).get(SIDECAR_OF) == [name, service.address]
        if is_own_sidecar and (service.address or sidecar.node == service.node):
            catalog.drop_service(changes, catalog.hosts[fold(sidecar.node)], sidecar)
