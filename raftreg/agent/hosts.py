"""The checks and the maintenance of application hosts, which any member may store (see `state.host_checks`)."""

from msgspec.structs import replace

from raftreg.agent.caller import Caller, LocalNode
from raftreg.agent.registration import register, remove_check
from raftreg.errors import Refused
from raftreg.model import Check
from raftreg.model.instances import fold_address, host_of
from raftreg.model.probe_targets import is_local_check
from raftreg.state.commands import Register
from raftreg.state.host_checks import find_host_check, replaced_checks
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


async def set_host_maintenance(caller: Caller, check: Check, *, enable: bool) -> None:
    """Add or remove a host's maintenance check. Enabling it again keeps the first reason."""
    state = caller.registry.state
    if state.level < HOST_CHECKS:
        raise Refused(409, level_required_text("a host's maintenance", HOST_CHECKS, state.level))
    stored = find_host_check(state.catalog, host_of(check), check.id)
    if enable and stored is None:
        await register(caller, Register(check.node, checks=(check,)))
    elif not enable and stored is not None:
        await remove_check(caller, stored, stored.id)
