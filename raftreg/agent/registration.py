"""Registers and deregisters instances and checks, which may move between nodes meanwhile."""

import contextlib
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from raftreg.access.authorizer import RequiredPermission
from raftreg.access.preconditions import write_step
from raftreg.agent.aliases import scope_aliases
from raftreg.agent.caller import Caller, LocalNode
from raftreg.agent.lookup import find_service, permission_for, permitted
from raftreg.duties.messages import AGAIN_CALL
from raftreg.errors import NoLeader, NotApplied, OutcomeUnknown, Refused
from raftreg.model import IN_DEFINITION, MEMBER_ABSENT, SERF_HEALTH, SERVER_SERVICE, Check, Probe, Service
from raftreg.model.instances import SOURCE, host_of
from raftreg.registry import ReadOptions
from raftreg.registry.member_advice import NOT_CAUGHT_UP
from raftreg.state.commands import Deregister, Register
from raftreg.state.host_checks import replaced_checks
from raftreg.state.instance_lookup import place_of
from raftreg.state.placement import stored_check_id
from raftreg.state.queries import CheckById, ChecksCalled, ServicesCalled
from raftreg.versions import HOSTS, INSTANCES

# Time for this node to register itself after an election, and for the leader to see that it is alive.
OWN_NODE_WAIT_S: Final = 3.0
_CONDITIONAL_REMOVALS: Final = 3  # attempts to remove a record only if it is unchanged


async def catch_up(context: LocalNode) -> None:
    """Wait until the local state includes every acknowledged write. Without a leader, accept stale state.

    Raises NoLeader if this node has never caught up since it started, because its lists would be wrongly empty.
    """
    registry = context.registry
    if registry.consensus.has_leader():
        with contextlib.suppress(NoLeader):
            await read_barrier(context)
    else:
        await registry.try_catch_up()
    if not registry.standing.has_caught_up:
        raise NoLeader(NOT_CAUGHT_UP)


async def read_barrier(context: LocalNode) -> None:
    """Like `catch_up`, but raises NoLeader without a leader, so that no write is based on stale state."""
    await context.registry.whole.read(CheckById(context.node_name, SERF_HEALTH))


async def register(caller: Caller, command: Register) -> int:
    """Write a registration, and return its index. For this node, first wait until the catalog shows it as alive.

    Raises Refused (400) for the reserved IDs of the cluster's own records, which agent requests cannot look up.
    """
    command = scope_aliases(caller.node, command)
    ids = {check.id for check in command.checks} | {command.service.id if command.service else ""}
    absence_ids = {check.id for check in command.checks if check.id.startswith(MEMBER_ABSENT)}
    for taken in sorted(ids & {SERVER_SERVICE, SERF_HEALTH} | absence_ids):
        raise Refused(400, f'"{taken}" is reserved for the records of cluster nodes: choose another ID')
    if command.node_name == caller.node.node_name:
        await wait_for_own_node(caller.node)
    return (await caller.write(command)).index


async def wait_for_own_node(context: LocalNode) -> None:
    """Wait until this node is in the catalog and passing, which takes a moment after its start, or until a timeout."""
    own = CheckById(context.node_name, SERF_HEALTH)
    deadline = context.clock.now() + OWN_NODE_WAIT_S
    while True:
        found = context.registry.whole.local(own)
        left_s = deadline - context.clock.now()
        if left_s <= 0 or (found.value is not None and found.value.status != "critical"):
            return
        result = await context.registry.whole.read(
            own, ReadOptions(mode="stale", index=found.index, wait_s=left_s)
        )
        if result.index <= found.index:  # timed out, or the node is shutting down
            return


async def reset_check_timers(context: LocalNode, place: str, checks: Iterable[Check]) -> None:
    """Reset the TTL and deregistration timers of checks that were re-registered at the address `place`.

    Best effort: the leader owns these timers, and a new leader resets all of them anyway.
    """
    with_timers = [
        check for check in checks if check.probe and (check.probe.ttl_s or check.probe.deregister_after_s)
    ]
    found = (context.registry.whole.local(ChecksCalled(check.id)).value for check in with_timers)
    stored = [dict(permitted(context, rows, "write")).get(place) for rows in found]
    timers = [[check.node, check.id] for check in stored if check is not None]
    if timers and context.registry.state.level >= INSTANCES:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            await context.registry.whole.tell_leader(AGAIN_CALL, timers)


async def write_check(caller: Caller, check: Check, *, sets_status: bool) -> None:
    """Register a check on its node. Unless `sets_status`, an unchanged check keeps its status, and so its sessions."""
    command = Register(check.node, checks=(check,), moves=bool(check.service_id))
    # An alias is stored with its scope, so compare it in that form.
    if not sets_status and _is_registered(caller.node, scope_aliases(caller.node, command).checks[0]):
        command = replace(command, keep_status=(check.id,))
    await register(caller, command)


def _is_registered(context: LocalNode, check: Check) -> bool:
    """Return whether the catalog has this check with the same probe."""
    host = context.registry.state.catalog.host(check.node)
    if host is None:
        return False
    if host_of(check):
        replaced = replaced_checks(context.registry.state.catalog, check)
        return any(_test_of(stored) == _test_of(check) for stored in replaced)
    service = host.services.get(check.service_id)
    check_id = check.id if service is None else stored_check_id(host, check.id, service, may_replace=True)
    stored = host.checks.get(check_id)
    return (
        stored is not None and stored.service_id == check.service_id and _test_of(stored) == _test_of(check)
    )


def _test_of(check: Check) -> Probe | None:
    """Return the check's probe without the notes of who registered it, and how."""
    if check.probe is None:
        return None
    options = {
        name: value
        for name, value in (check.probe.options or {}).items()
        if name not in (SOURCE, IN_DEFINITION)
    }
    return replace(check.probe, options=options)


async def register_check(
    caller: Caller, service_id: str, check_of: Callable[[Service], Check], *, sets_status: bool = True
) -> Check | None:
    """Register a check on its service's node, retrying if the service moves concurrently.

    Return None if the service does not exist.
    """
    tried = None
    while True:
        await catch_up(caller.node)
        service = find_service(caller, service_id, "write")
        if service is None:
            return None
        check = check_of(service)
        try:
            await write_check(caller, replace(check, node=service.node), sets_status=sets_status)
        except Refused:
            if tried == service.node:
                raise
            tried = service.node
        else:
            return check


async def remove_check(caller: Caller, check: Check, name: str) -> None:
    """Remove a check, even if it moves concurrently, but not a new check that reuses its ID."""
    catalog_checks = ChecksCalled(name)
    for attempt in range(_CONDITIONAL_REMOVALS + 1):
        expected = check.modify_index if attempt < _CONDITIONAL_REMOVALS else None
        command = Deregister(check.node, check_id=check.id, cause=check.id, expected_modify_index=expected)
        if (await caller.write(command, attempt)).value:
            return
        # A check that changed or moved keeps its create_index.
        found = caller.registry.whole.local(catalog_checks).value
        left = next((one for _, one in found if one.create_index == check.create_index), None)
        if left is None:
            return
        check = left


async def remove_service(caller: Caller, service: Service, name: str) -> None:
    """Remove an instance, even if it moves concurrently, but not a new instance that reuses its ID."""
    registry = caller.registry.whole
    query = ServicesCalled(name)
    place = place_of(registry.state.catalog.hosts[service.node.lower()], service)
    began = registry.state.index
    for attempt in range(_CONDITIONAL_REMOVALS + 1):
        is_conditional = attempt < _CONDITIONAL_REMOVALS and registry.state.level >= HOSTS
        expected = service.modify_index if is_conditional else None
        command = Deregister(service.node, service_id=service.id, expected_modify_index=expected)
        written = await caller.write(command, attempt)
        # A replayed Idempotency-Key: the current instance was registered after that removal.
        if written.index <= began and written.value:
            return
        left = [one for at, one in registry.local(query).value if at == place and one.create_index <= began]
        may = caller.registry.may
        left = [one for one in left if one.name == service.name or may(*permission_for(one, "write"))]
        if written.value or not left:
            break
        service = left[-1]
    # Earlier releases left the same instance on several nodes.
    for one in left:
        expected = one.modify_index if registry.state.level >= HOSTS else None
        command = Deregister(one.node, service_id=one.id, expected_modify_index=expected)
        await write_step(caller.registry, command, RequiredPermission(*permission_for(one, "write")))
