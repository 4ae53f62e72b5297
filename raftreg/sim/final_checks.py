"""The final checks of a run: all members are up, their states match, and the client history is consistent."""

from raftreg.checkers import linearizability, monotonic, watches
from raftreg.sim.cluster import Cluster
from raftreg.sim.host import SimulatedHost
from raftreg.sim.member_checks import format_members

WAKE_TIMEOUT_S = 0.01  # a blocking query must return as soon as the value changes


def _members(cluster: Cluster) -> list[SimulatedHost]:
    """Return the hosts that hold the disks of current members."""
    members = cluster.members()
    found = [cluster.host_of(member) for member in sorted(members.all)] if members is not None else []
    return [host for host in found if host is not None]


def _describe_hosts(cluster: Cluster) -> str:
    """Summarize the state of all hosts for a failure message."""
    rows = []
    for host in cluster.hosts.values():
        raft = host.raft
        if raft is not None:
            state = f"term {raft.member.term}, last {raft.member.log.last}, commit {raft.member.commit_index}"
            mark = "*" if raft.member.leading else ""
            rows.append(f"{host.name}{mark} {state} {format_members(raft.member.members)}")
    return "; ".join(rows)


def check_led(cluster: Cluster) -> None:
    """Check that after the faults end, all members follow one leader and the configuration is repaired."""
    views = {}
    for host in _members(cluster):
        views[host.name] = host.node.status().leader_name if host.node is not None else None
    if cluster.profile.membership is not None and not cluster.operator.done():
        cluster.checks.violated(
            "liveness", f"after healing the members are not in order: {_describe_hosts(cluster)}"
        )
    if len(set(views.values())) != 1 or None in views.values():
        cluster.checks.violated("liveness", f"after healing the nodes follow {views}")


def check_end(cluster: Cluster) -> None:
    """Check that all members are up with equal states and every acknowledged write, then check the history."""
    checks = cluster.checks
    checks.check_logs()
    states = {}
    for host in _members(cluster):
        if host.registry is None or host.node is None:
            checks.violated("liveness", f"{host.name} does not run")
            continue
        states[host.name] = (host.node.status().applied_index, host.registry.state.digest())
        for client in cluster.configurers:
            client.check_histories(host.name, host.registry.state)
        for fleet in cluster.fleets:
            fleet.check_end(host.registry.state)
        missing = [key for key, acked in cluster.ledger if acked and host.registry.state.kv.get(key) is None]
        if missing:
            text = f"{host.name} lacks {len(missing)} acknowledged writes, first {missing[0]}"
            checks.violated("durability", text)
    if len(set(states.values())) != 1:
        checks.violated("digests", f"in the end the nodes differ: {states}")
    _check_history(cluster)


def _check_history(cluster: Cluster) -> None:
    registers = [each for each in cluster.operations if each.key.startswith("r")]
    proof = linearizability.check(registers)
    if proof is not None:
        cluster.checks.violated("linearizability", str(proof))
    for step in monotonic.check(cluster.sightings):
        cluster.checks.violated("steps back", str(step))
    for fault in watches.check(cluster.watches, cluster.checks.changes, WAKE_TIMEOUT_S):
        cluster.checks.violated("blocking query", str(fault))
