"""The checks and the maintenance of application hosts, which any member may store (see `state.host_checks`)."""

from collections.abc import Collection

from msgspec.structs import replace

from raftreg.access.authorizer import RequiredPermission
from raftreg.access.preconditions import write_step
from raftreg.agent.caller import Caller, LocalNode
from raftreg.agent.registration import register, remove_check
from raftreg.errors import Refused
from raftreg.model import SERVER_SERVICE, Check
from raftreg.model.instances import fold_address, host_of
from raftreg.model.probe_targets import is_local_check
from raftreg.state.commands import Deregister, Move, Register
from raftreg.state.host_checks import find_host_check, replaced_checks
from raftreg.state.instance_lookup import own_checks_called
from raftreg.versions import HOST_CHECKS, level_required_text


def is_application_host(context: LocalNode, address: str) -> bool:
    """Having registered instances at other addresses does not count, because operators do that too."""
    state = context.registry.state
    if address in state.catalog.host_index.checks or state.departures.had_instance_at(address):
        return True
    return any(fold_address(service.address) == address for _, service in state.catalog.instances_on(address))


def has_host_check(caller: Caller, check_id: str) -> bool:
    """Return whether the caller's own host has this check."""
    return find_host_check(caller.registry.state.catalog, caller.source, check_id) is not None


def place_host_check(context: LocalNode, check: Check) -> Check:
    """Return the check on the member that is to store it. Requires write on the records that it replaces."""
    catalog = context.registry.state.catalog
    replaced = replaced_checks(catalog, check)
    for stored in replaced:
        context.registry.require("node", "write", stored.node)
    if is_local_check(check):
        return check
    # A host's checks stay together, because those of a session must be on one node.
    for stored in (*replaced, *catalog.host_index.checks.get(host_of(check), ())):
        if stored.probe is not None and context.registry.has_permission("node", "write", stored.node):
            return replace(check, node=stored.node)
    return check


async def remove_namesakes(caller: Caller, check_id: str, registered: Check) -> None:
    """Remove the host check that a service's new check replaces, or the reverse. It would get no more heartbeats."""
    registry = caller.registry
    catalog = registry.state.catalog
    if host_of(registered):
        for old in own_checks_called(catalog, caller.source, check_id):
            if registry.has_permission("service", "write", old.service_name):
                await registry.write(Deregister(old.node, check_id=old.id, cause=old.id))
    elif registered.service_id:
        stored = find_host_check(catalog, caller.source, check_id)
        if stored is not None and registry.has_permission("node", "write", stored.node):
            await registry.write(Deregister(stored.node, check_id=stored.id, cause=stored.id))


async def gather_host_checks(context: LocalNode, checks: Collection[Check]) -> None:
    """Move the host checks among `checks` to the member that stores the others, so that a session can name them all."""
    registry = context.registry
    nodes = {check.node for check in checks if not host_of(check)}
    if len(nodes) != 1:
        return
    (target,) = nodes
    member = registry.state.catalog.host(target)
    if member is None or SERVER_SERVICE not in member.services:
        return
    for check in checks:
        # A move could end a session that already depends on the check.
        if check.node == target or any(registry.state.sessions.leaning_on(check.node, check.id)):
            continue
        if all(registry.has_permission("node", "write", node) for node in (check.node, target)):
            move = Move(check.node, target, host_checks=(check.id,))
            await write_step(registry, move, RequiredPermission("node", "write", check.node))


async def set_host_maintenance(caller: Caller, check: Check, *, enable: bool) -> None:
    """Add or remove a host's maintenance check. Enabling it again keeps the first reason."""
    state = caller.registry.state
    if enable and state.level < HOST_CHECKS:
        raise Refused(409, level_required_text("a host's maintenance", HOST_CHECKS, state.level))
    stored = find_host_check(state.catalog, host_of(check), check.id)
    if enable and stored is None:
        await register(caller, Register(check.node, checks=(check,)))
    elif not enable and stored is not None:
        await remove_check(caller, stored, stored.id)
