"""Reads and writes catalog records for agent requests. `lookup` resolves their IDs."""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sized
from typing import Final

from msgspec.structs import replace

from raftreg.access.authorizer import RequiredPermission
from raftreg.access.preconditions import write_step
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.check_restrictions import scope_aliases
from raftreg.api.endpoints.agent.lookup import Record as Record
from raftreg.api.endpoints.agent.lookup import client_address as client_address
from raftreg.api.endpoints.agent.lookup import find_check as find_check
from raftreg.api.endpoints.agent.lookup import find_service as find_service
from raftreg.api.endpoints.agent.lookup import is_own_address as is_own_address
from raftreg.api.endpoints.agent.lookup import permission_for, permitted, source_address
from raftreg.api.request_options import write
from raftreg.api.responses import FILTERED
from raftreg.api.schema.catalog import Body, main_port
from raftreg.duties.messages import AGAIN_CALL
from raftreg.errors import NoLeader, NotApplied, OutcomeUnknown, Refused
from raftreg.http.message import Request, Response
from raftreg.model import MEMBER_ABSENT, SERF_HEALTH, SERVER_SERVICE, Check, Service
from raftreg.model.acl import ANONYMOUS
from raftreg.model.instances import protocol_of
from raftreg.registry import ReadOptions
from raftreg.registry.member_advice import NOT_CAUGHT_UP
from raftreg.state import StateQuery
from raftreg.state.commands import Command, Deregister, Ok, Register
from raftreg.state.instance_lookup import place_of, services_called
from raftreg.state.queries import (
    CheckById,
    ChecksCalled,
    NodeChecks,
    NodeServices,
    ServiceNodes,
    ServicesCalled,
)
from raftreg.versions import HOSTS, INSTANCES

# Time for this node to register itself after an election, and for the leader to see that it is alive.
OWN_NODE_WAIT_S: Final = 3.0
_CONDITIONAL_REMOVALS: Final = 3  # attempts to remove a record only if it is unchanged


async def catch_up(context: ApiContext) -> None:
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


async def read_barrier(context: ApiContext) -> None:
    """Like `catch_up`, but raises NoLeader without a leader, so that no write is based on stale state."""
    await context.registry.whole.read(CheckById(context.node_name, SERF_HEALTH))


def local_services(context: ApiContext) -> list[Service]:
    """Return the services that were registered through this node, by id, without the cluster's own service."""
    found = context.registry.whole.local(NodeServices(context.node_name)).value
    return [] if found is None else [service for service in found[1] if service.id != SERVER_SERVICE]


def mark_filtered(context: ApiContext, response: Response, *, hidden: int) -> Response:
    """Set the filtered-by-ACLs header if records were hidden, except for anonymous clients."""
    if hidden and context.registry.accessor != ANONYMOUS:
        response.headers[FILTERED] = "true"
    return response


def local_checks(context: ApiContext) -> list[Check]:
    """Return the checks registered through this node, sorted by ID, with their replicated output."""
    rows = context.registry.whole.local(NodeChecks(context.node_name)).value
    return [check for _, check in rows if check.id != SERF_HEALTH]


def readable(context: ApiContext, records: list[Record]) -> list[Record]:
    """Return those of the records that the token may read."""
    if not context.registry.is_guarded:
        return records
    return [one for one in records if context.registry.may(*permission_for(one, "read"))]


def foreign_instance(context: ApiContext, node: str, body: Body) -> Service | None:
    """Return the Eureka or Nacos instance that a Consul registration on `node` ("" for any) updates.

    Name, address and port must be unchanged. Otherwise the registration replaces the instance with an ordinary one.
    """
    name, catalog = body.get("Service") or body.get("Name", ""), context.registry.state.catalog
    service_id = body.get("ID") or name
    if not node:
        found = [service for _, service in services_called(catalog, service_id)]
    else:
        host = catalog.host(node)
        found = [host.services[service_id]] if host is not None and service_id in host.services else []
    for one in reversed(found):
        if protocol_of(one) and (one.name, one.address, one.port) == (
            name,
            body.get("Address"),
            main_port(body),
        ):
            return one if context.registry.may("service", "write", name) else None
    return None


def vet_change(context: ApiContext, record: Service | Check | None, unknown: str) -> None:
    """With ACLs enabled, require that the record exists (else 404 with `unknown`) and the token may write it.

    As in Consul, any valid token can learn whether an ID exists.
    """
    if not context.registry.accessor:
        return
    if record is None:
        raise Refused(404, unknown)
    context.registry.require(*permission_for(record, "write"))


def vet_service(context: ApiContext, service: Service | None, service_id: str) -> None:
    vet_change(context, service, unknown_service(service_id).text if service is None else "")


def vet_check(context: ApiContext, check: Check | None, check_id: str) -> None:
    vet_change(context, check, unknown_check(check_id).text if check is None else "")


async def write_here(context: ApiContext, request: Request, command: Register) -> None:
    """Write a registration. If it is for this node, first wait until the catalog shows the node as alive.

    Raises Refused (400) for the reserved IDs of the cluster's own records, which agent requests cannot look up.
    """
    command = scope_aliases(context, command)
    ids = {check.id for check in command.checks} | {command.service.id if command.service else ""}
    absence_ids = {check.id for check in command.checks if check.id.startswith(MEMBER_ABSENT)}
    for taken in sorted(ids & {SERVER_SERVICE, SERF_HEALTH} | absence_ids):
        raise Refused(400, f'"{taken}" is reserved for the records of cluster nodes: choose another ID')
    if command.node_name == context.node_name:
        await wait_for_own_node(context)
    await write_as_host(context, request, command)


async def write_as_host(context: ApiContext, request: Request, command: Command, attempt: int = 0) -> Ok:
    """Write a command, with its Idempotency-Key scoped to the client's host and to the handler's `attempt`."""
    return await write(context, request, command, scope=f"{source_address(context, request)} {attempt}")


async def wait_for_own_node(context: ApiContext) -> None:
    """Wait until this node is in the catalog and passing, which takes a moment after its start, or until a timeout."""
    own = CheckById(context.node_name, SERF_HEALTH)
    deadline = context.clock.now() + OWN_NODE_WAIT_S
    while True:
        found = context.registry.whole.local(own)
        left_s = deadline - context.clock.now()
        if left_s <= 0 or (found.value is not None and found.value.status != "critical"):
            return
        answer = await context.registry.whole.read(
            own, ReadOptions(mode="stale", index=found.index, wait_s=left_s)
        )
        if answer.index <= found.index:  # timed out, or the node is shutting down
            return


async def reset_check_timers(context: ApiContext, place: str, checks: Iterable[Check]) -> None:
    """Reset the TTL and deregistration timers of checks that were re-registered at the address `place`.

    Best effort: the leader owns these timers, and a new leader resets all of them anyway.
    """
    timed = [
        check for check in checks if check.probe and (check.probe.ttl_s or check.probe.deregister_after_s)
    ]
    found = (context.registry.whole.local(ChecksCalled(check.id)).value for check in timed)
    known = [dict(permitted(context, rows, "write")).get(place) for rows in found]
    told = [[check.node, check.id] for check in known if check is not None]
    if told and context.registry.state.level >= INSTANCES:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            await context.registry.whole.tell_leader(AGAIN_CALL, told)


async def write_at_service(
    context: ApiContext, request: Request, service_id: str, check_of: Callable[[Service], Check]
) -> Check | None:
    """Register a check on its service's node, retrying if the service moves concurrently.

    Return None if the service does not exist.
    """
    tried = None
    while True:
        await catch_up(context)
        service = find_service(context, request, service_id, "write")
        if service is None:
            return None
        check = check_of(service)
        try:
            await write_here(context, request, Register(service.node, checks=(check,), moves=True))
        except Refused:
            if tried == service.node:
                raise
            tried = service.node
        else:
            return check


async def remove_check(context: ApiContext, request: Request, check: Check, name: str) -> None:
    """Remove a check, even if it moves concurrently, but not a new check that reuses its ID."""
    catalog_checks = ChecksCalled(name)
    for attempt in range(_CONDITIONAL_REMOVALS + 1):
        expected = check.modify_index if attempt < _CONDITIONAL_REMOVALS else None
        command = Deregister(check.node, check_id=check.id, cause=check.id, expected_modify_index=expected)
        if (await write_as_host(context, request, command, attempt)).value:
            return
        # A check that changed or moved keeps its create_index.
        found = context.registry.whole.local(catalog_checks).value
        left = next((one for _, one in found if one.create_index == check.create_index), None)
        if left is None:
            return
        check = left


async def remove_service(context: ApiContext, request: Request, service: Service, name: str) -> None:
    """Remove an instance, even if it moves concurrently, but not a new instance that reuses its ID."""
    registry, query = context.registry.whole, ServicesCalled(name)
    place = place_of(registry.state.catalog.hosts[service.node.lower()], service)
    began = registry.state.index
    for attempt in range(_CONDITIONAL_REMOVALS + 1):
        is_conditional = attempt < _CONDITIONAL_REMOVALS and registry.state.level >= HOSTS
        expected = service.modify_index if is_conditional else None
        command = Deregister(service.node, service_id=service.id, expected_modify_index=expected)
        written = await write_as_host(context, request, command, attempt)
        # A replayed Idempotency-Key: the current instance was registered after that removal.
        if written.index <= began and written.value:
            return
        left = [one for at, one in registry.local(query).value if at == place and one.create_index <= began]
        left = [
            one
            for one in left
            if one.name == service.name or context.registry.may(*permission_for(one, "write"))
        ]
        if written.value or not left:
            break
        service = left[-1]
    # Earlier releases left the same instance on several nodes.
    for one in left:
        expected = one.modify_index if registry.state.level >= HOSTS else None
        command = Deregister(one.node, service_id=one.id, expected_modify_index=expected)
        await write_step(context.registry, command, RequiredPermission(*permission_for(one, "write")))


def unknown_service(service_id: str) -> Refused:
    """Return the 404 for an unknown service ID. Clients re-register when they see it."""
    hint = "Ensure that the service ID is passed, not the service name."
    return Refused(404, f'Unknown service ID "{service_id}". {hint}')


def unknown_check(check_id: str) -> Refused:
    return Refused(
        404, f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.'
    )


def as_called(service: Service, name: str) -> Service:
    """Return the service under the ID that the client used, without any collision suffix."""
    return replace(service, id=name) if service.id.startswith(name) else service


# --- Service and check IDs in non-canonical paths
#
# Most clients put an ID such as `/dubbo/a` into a path without escaping its slashes. Redirecting to the cleaned path
# would change the ID, so they could neither find nor remove what they registered.

# Route prefix -> the query that looks up the name at the end of the path.
_NAMED: Final[Mapping[str, Callable[[str], "StateQuery[Sized]"]]] = {
    "/v1/agent/service/": ServicesCalled,
    "/v1/agent/check/": ChecksCalled,
    "/v1/agent/health/service/id/": ServicesCalled,
    "/v1/agent/health/service/name/": ServiceNodes,
    "/v1/catalog/service/": ServiceNodes,
    "/v1/health/service/": ServiceNodes,
    "/v1/health/checks/": ServiceNodes,
    "/v1/raftreg/explain/": ServiceNodes,
}


async def is_registered(context: ApiContext, route_path: str, name: str) -> bool:
    """Return whether a route takes the name of a service or check, and one has exactly this name."""
    for prefix, query in _NAMED.items():
        if route_path.startswith(prefix):
            await catch_up(context)
            return len(context.registry.whole.local(query(name)).value) > 0
    return False
