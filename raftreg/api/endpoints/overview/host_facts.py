"""What `raftreg doctor` reports about application hosts, as far as the token may read it."""

from collections import Counter
from heapq import nsmallest
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.scope import member_addresses
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, Node
from raftreg.model.instances import fold_address, host_of, is_critical, service_source
from raftreg.model.probe_targets import is_loopback
from raftreg.runtime.event_loop import paced
from raftreg.state.host_checks import is_unchecked, outlives_host
from raftreg.state.queries import (
    AllInstances,
    HostInstances,
    InstanceById,
    NodeSessions,
    ServiceNodes,
    StateChecks,
)

_AT_ONCE: Final = 250  # records per event loop iteration
_NAMES_MAX: Final = 5


async def host_facts(context: ApiContext) -> dict[str, object]:
    """Return, for each kind of problem, the number of records and some of their names."""
    found = {"WithoutInstances": await _hosts_without_instances(context)}
    if context.register_address == "client":
        rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
        members = [node for node, _ in rows if context.registry.has_permission("node", "read", node.name)]
        found |= await _instance_problems(context, {member.name for member in members})
        found["Sessions"] = await _unwatched_sessions(context, members)
    return {
        kind: {"Count": counts.total(), "Names": nsmallest(_NAMES_MAX, counts)}
        for kind, counts in found.items()
        if counts
    }


async def _hosts_without_instances(context: ApiContext) -> Counter[str]:
    registry = context.registry
    hosts = Counter[str]()
    async for _, check in paced(registry.whole.local(StateChecks("any")).value, _AT_ONCE):
        address = host_of(check)
        is_readable = address and registry.has_permission("node", "read", check.node)
        if is_readable and not registry.whole.local(HostInstances(address)).value:
            hosts[address] = 1
    return hosts


async def _instance_problems(context: ApiContext, members: set[str]) -> dict[str, Counter[str]]:
    """Count the instances of other machines that lack a check, by service, and that a member takes out, by member."""
    registry = context.registry
    addresses = member_addresses(context)
    unchecked = Counter[str]()
    drained = Counter[str]()
    async for node, service in paced(registry.whole.local(AllInstances()).value, _AT_ONCE):
        if node.name not in members or not registry.has_permission("service", "read", service.name):
            continue
        instance = InstanceById(node.name, service.id)
        if (found := registry.whole.local(instance).value) is None:
            continue  # It was deregistered meanwhile.
        _, _, checks = found
        if is_unchecked(checks) and _is_other_machine(service_source(service), addresses):
            unchecked[service.name] += 1
        node_checks = (check for check in checks if not check.service_id and not host_of(check))
        is_drained = is_critical(node_checks, ignored={SERF_HEALTH})
        if is_drained and _is_other_machine(service.address, {fold_address(node.address)}):
            drained[node.name] += 1
    return {"Unchecked": unchecked, "DrainedByMember": drained}


def _is_other_machine(address: str, own: set[str]) -> bool:
    return bool(address) and not is_loopback(address) and fold_address(address) not in own


async def _unwatched_sessions(context: ApiContext, members: list[Node]) -> Counter[str]:
    """A session does not record its host, so this includes those that were created on a member's machine."""
    registry = context.registry
    names = Counter[str]()
    for member in members:
        if not is_loopback(member.address) and registry.has_permission("session", "read", member.name):
            async for session in paced(registry.whole.local(NodeSessions(member.name)).value, _AT_ONCE):
                if outlives_host(session):
                    names[session.name or "unnamed"] += 1
    return names
