"""Plans which instances move between members, in small batches. No I/O."""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from raftreg.runtime.event_loop import paced
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import fold
from raftreg.state.commands import Move
from raftreg.state.host_checks import is_portable
from raftreg.state.member_machine import is_at_address_of, stays_on_member
from raftreg.state.outages import outage_of, registration_node
from raftreg.state.placement import MOVED_MAX

_SCANNED_AT_ONCE: Final = 2_000  # services per event loop iteration
HOST_CHECKS_AT_ONCE: Final = 16  # each changes all instances of its host

Plan = deque[tuple[str, str]]  # the node and the ID of each instance that is still to move


def targets_among(catalog: Catalog, members: Iterable[str]) -> list[Host]:
    """Return the members that can take instances.

    A failing node check, such as maintenance, would take them out of lookups. Such members are the last resort.
    """
    hosts = (catalog.host(name) for name in members if outage_of(catalog, name) is None)
    present = [host for host in hosts if host is not None]
    return [host for host in present if is_healthy(host)] or present


def is_healthy(host: Host) -> bool:
    return all(check.status == "passing" for check in host.node_checks)


def least_loaded(targets: Sequence[Host]) -> str:
    return min(targets, key=lambda host: (len(host.services), host.node.name)).node.name


async def plan(
    sources: Iterable[Host], registered_at: str | None = None, *, only_at: Host | None = None
) -> Plan:
    """List the instances that can leave their members, or those that return to the node `registered_at`.

    Those of one service are adjacent, so that its watchers are woken as few times as possible.
    `only_at` limits the list to the instances at that member's address.
    """
    by_name: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
    for host in sources:
        async for service in paced(host.listed_services.copy(), _SCANNED_AT_ONCE):
            if registered_at is None:
                is_moving = not stays_on_member(host, service)
            else:
                is_moving = registration_node(host, service.id) == fold(registered_at)
            if is_moving and (only_at is None or is_at_address_of(only_at, service)):
                by_name[service.name].append((host.node.name, service.id))
    return deque(instance for instances in by_name.values() for instance in instances)


def next_moves(remaining: Plan, targets: Sequence[Host]) -> list[Move]:
    """Take a batch from the plan, and give each instance to the target that has the fewest."""
    loads = {host.node.name: len(host.services) for host in targets}
    batches: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for _ in range(min(MOVED_MAX, len(remaining))):
        source, service_id = remaining.popleft()
        target = min(loads, key=lambda name: (loads[name], name))
        loads[target] += 1
        batches[source, target].append(service_id)
    return [Move(source, target, tuple(ids)) for (source, target), ids in batches.items()]


def host_check_move(source: Host, target: str) -> Move | None:
    """Return the command that moves the next batch of a member's host checks, or None if none is left."""
    ids = (check.id for check in source.host_checks.values() if is_portable(source, check))
    batch = tuple(islice(ids, HOST_CHECKS_AT_ONCE))
    return Move(source.node.name, target, host_checks=batch) if batch else None
