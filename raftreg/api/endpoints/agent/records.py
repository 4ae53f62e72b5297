"""Finds the record that a request to an agent means.

The registrations of an agent are catalog records whose node is the node that received the request. But an id and an
address identify one instance, and a request for it may come to any node.

If an id exists at several addresses, the request means the one at the client's address. A client on the node's own
machine means the one that was registered through that node. If this does not decide it, the request is refused, with a
text that says how to name one.
"""

import contextlib
import ipaddress
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final, TypeVar

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.alias_scope import scope_aliases
from raftreg.api.message import Request, Response
from raftreg.api.request_options import write
from raftreg.api.responses import FILTERED
from raftreg.commands import Deregister, Register
from raftreg.duties.heartbeats import AGAIN_CALL
from raftreg.errors import NoLeader, NotApplied, OutcomeUnknown, Refused
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, Check, Service, moved_from
from raftreg.model.acl import ANONYMOUS
from raftreg.registry import ReadOptions
from raftreg.state.ids import MARK
from raftreg.state.instance_queries import ChecksCalled, ServicesCalled
from raftreg.state.instances import fold_address
from raftreg.state.queries import CheckById, NodeChecks, NodeServices, ServiceNodes
from raftreg.versions import INSTANCES

Record = TypeVar("Record", Check, Service)
# Time for this node to register itself after an election, and for the leader to see that it is alive.
OWN_NODE_WAIT_S: Final = 3.0
_NAMED_MAX: Final = 3  # addresses that a refusal names


async def catch_up(context: ApiContext) -> None:
    """Wait until the local copy has all writes that were acknowledged before. Without a leader it stays as it is."""
    if context.registry.consensus.has_leader():
        with contextlib.suppress(NoLeader):
            await context.registry.whole.read(CheckById(context.node_name, SERF_HEALTH))


def local_services(context: ApiContext) -> list[Service]:
    """Return the services that were registered through this node, by id, without the cluster's own service."""
    found = context.registry.whole.local(NodeServices(context.node_name)).value
    return [] if found is None else [service for service in found[1] if service.id != SERVER_SERVICE]


def mark_filtered(context: ApiContext, response: Response, *, hidden: int) -> Response:
    """Say in a header that records were left out. Clients without a token are not told that there are any."""
    if hidden and context.registry.accessor != ANONYMOUS:
        response.headers[FILTERED] = "true"
    return response


def local_checks(context: ApiContext) -> list[Check]:
    """Return the checks that were registered through this node, by id, with the outputs from the log."""
    rows = context.registry.whole.local(NodeChecks(context.node_name)).value
    return [check for _, check in rows if check.id != SERF_HEALTH]


def readable(context: ApiContext, records: list[Record]) -> list[Record]:
    """Return those of the records that the token may read."""
    if not context.registry.is_guarded:
        return records
    return [one for one in records if context.registry.may(*_right_on(one, "read"))]


def _right_on(record: Service | Check, access: str) -> tuple[str, str, str]:
    """Return the right that a client of an agent needs for a record."""
    if isinstance(record, Check) and not record.service_id:
        return "node", access, record.node
    return "service", access, record.name if isinstance(record, Service) else record.service_name


def vet_change(context: ApiContext, record: Service | Check | None, unknown: str) -> None:
    """With access control on, refuse a change of an unknown record (500), or without write on it.

    `unknown` is the text for an unknown one. Without access control, the caller's own refusal counts.
    """
    if not context.registry.accessor:
        return
    if record is None:
        raise Refused(500, unknown)
    context.registry.require(*_right_on(record, "write"))


def vet_service(context: ApiContext, service: Service | None, service_id: str) -> None:
    """Check a change of a service as `vet_change` does."""
    vet_change(context, service, f'Unknown service {{"{service_id}" {{}}}}')


def vet_check(context: ApiContext, check: Check | None, check_id: str) -> None:
    """Check a change of a check as `vet_change` does."""
    vet_change(context, check, f'Unknown check "{check_id}"')


async def write_here(context: ApiContext, request: Request, command: Register) -> None:
    """Write a registration on a node. If that is this node, first wait until the catalog shows it alive.

    Raises Refused (400) for the ids of the cluster's own records, because agent requests cannot find these.
    """
    command = scope_aliases(context, command)
    ids = {check.id for check in command.checks} | {command.service.id if command.service else ""}
    for taken in ids & {SERVER_SERVICE, SERF_HEALTH}:
        raise Refused(400, f'"{taken}" is the id of a record that each node keeps of itself: choose another')
    if command.node_name == context.node_name:
        await _wait_for_own_node(context)
    await write(context, request, command)


async def _wait_for_own_node(context: ApiContext) -> None:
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
        if answer.index <= found.index:  # a timeout, or the node is stopping and answers at once
            return


async def begin_again(context: ApiContext, place: str, checks: Iterable[Check]) -> None:
    """Restart the deadlines of checks that were registered again at a place, as for new checks.

    The leader keeps the deadlines. After an election the next leader restarts all of them anyway.
    """
    timed = [
        check for check in checks if check.probe and (check.probe.ttl_s or check.probe.deregister_after_s)
    ]
    known = [dict(context.registry.whole.local(ChecksCalled(check.id)).value).get(place) for check in timed]
    told = [[check.node, check.id] for check in known if check is not None]
    if told and context.registry.state.level >= INSTANCES:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            await context.registry.whole.tell_leader(AGAIN_CALL, told)


async def write_at_service(
    context: ApiContext, request: Request, service_id: str, check_of: Callable[[Service], Check]
) -> Check | None:
    """Write a check on the node of a service. If the service moved meanwhile, try once more.

    Return None without the service.
    """
    tried = None
    while True:
        await catch_up(context)
        service = find_service(context, request, service_id)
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
    """Remove a check, also if it moves meanwhile. A moved check keeps its create_index."""
    await write(context, request, Deregister(check.node, check_id=check.id))
    for _, left in context.registry.whole.local(ChecksCalled(name)).value:
        if left.create_index == check.create_index:
            await context.registry.whole.write(Deregister(left.node, check_id=left.id))


def unknown_service(service_id: str) -> Refused:
    """Return the refusal for an id that no node knows as a service. Programs register again when they get it."""
    hint = "Ensure that the service ID is passed, not the service name."
    return Refused(404, f'Unknown service ID "{service_id}". {hint}')


def unknown_check(check_id: str) -> Refused:
    """Return the refusal for an id that no node knows as a check."""
    return Refused(
        404, f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.'
    )


def find_service(context: ApiContext, request: Request, service_id: str) -> Service | None:
    """Return the service that a request means by an id, on any node. Raises Refused (409) if several are possible."""
    if service_id == SERVER_SERVICE:
        return None
    return _meant(
        context, request, service_id, context.registry.whole.local(ServicesCalled(service_id)).value
    )


def find_check(context: ApiContext, request: Request, check_id: str) -> Check | None:
    """Return the check that a request means by an id, on any node. Raises Refused (409) if several are possible."""
    if check_id == SERF_HEALTH:
        return None
    return _meant(context, request, check_id, context.registry.whole.local(ChecksCalled(check_id)).value)


def as_called(service: Service, name: str) -> Service:
    """Return the service under the id that its client gave, without the ending that its record may have."""
    return replace(service, id=name) if service.id.startswith(name) else service


def _meant(
    context: ApiContext, request: Request, name: str, found: Iterable[tuple[str, Record]]
) -> Record | None:
    """Return the record at the place that the request means. It is the newest if former releases left several there."""
    by_place = dict(found)
    if len(by_place) > 1:
        members = _members(context)
        inside = {place: record for place, record in by_place.items() if record.node.lower() in members}
        # Records of other nodes belong to the clients that registered those nodes in the catalog.
        by_place = inside or by_place
    if len(by_place) < 2:
        return next(iter(by_place.values()), None)
    client = client_address(context, request)
    if client is not None and client in by_place:
        return by_place[client]
    if client is None or context.register_address == "node":
        own = _own(context, request, by_place, members)
        if own is not None:
            return own
    context.registry.require(
        *_right_on(next(iter(by_place.values())), "read")
    )  # The refusal shows addresses.
    places = sorted(by_place)
    named = ", ".join(places[:_NAMED_MAX]) + (" and others" if len(places) > _NAMED_MAX else "")
    text = f'"{name}" is at several addresses ({named}): name one, as in {name}{MARK}{places[0]}'
    raise Refused(409, f"{text}, or give each instance an ID of its own")


def _own(
    context: ApiContext, request: Request, by_place: dict[str, Record], members: dict[str, str]
) -> Record | None:
    """Return the only record on this machine, else the only one that was registered through it.

    Other nodes may run on this machine too. Then it does not matter which of them received the request.
    """
    node = context.node_name.lower()
    here = [
        record
        for place, record in by_place.items()
        if place == node or is_own_address(context, request, place)
    ]
    nodes = {name for name, address in members.items() if address == members.get(node)} | {node}
    through = [record for record in by_place.values() if record.node.lower() in nodes]
    moved = [record for record in by_place.values() if record.id.endswith(moved_from(node))]
    return next((records[0] for records in (here, through, moved) if len(records) == 1), None)


def _members(context: ApiContext) -> dict[str, str]:
    """Return the addresses of the nodes of the cluster by their names."""
    rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {node.name.lower(): fold_address(node.address) for node, _ in rows}


def client_address(context: ApiContext, request: Request) -> str | None:
    """Return the address of the client's machine. None for the node's own machine, or if the address is unknown.

    Behind a proxy it is the machine of the proxy. Headers that name another one do not count, because any client can
    send them.
    """
    peer = request.peer
    if peer is None:
        return None
    address = fold_address(peer)
    return None if is_own_address(context, request, address) else address


def is_own_address(context: ApiContext, request: Request, address: str) -> bool:
    """Return whether a folded address belongs to the node's own machine.

    A client on this machine that connects to one of its addresses also comes from that address.
    """
    if _is_loopback(address):
        return True
    arrived = None if request.connection is None else request.connection.get_extra_info("sockname")
    own = fold_address(str(arrived[0])) if isinstance(arrived, tuple) and arrived else None
    return address in (own, fold_address(context.advertise_address))


@lru_cache(maxsize=512)
def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address in ("", "localhost")
