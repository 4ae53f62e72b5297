"""Liveness checks during faults: a fault-free majority must keep committing, and client calls must complete.

Faults within a minority, or between it and the rest, must not stop the majority. Examples are a leader that receives
nothing, a hung disk, and an isolated member that campaigns endlessly.
"""

from collections.abc import Awaitable
from itertools import combinations
from typing import NamedTuple, TypeVar

from raftreg.consensus.members import Members
from raftreg.registry import Registry
from raftreg.sim.host import HostGroup
from raftreg.sim.loop import SimHandle

T = TypeVar("T")

# --- Overdue client calls

LATE_S = 1.0  # how much longer than its timeout a call may take


async def in_time(cluster: HostGroup, registry: Registry, answer: Awaitable[T], within_s: float) -> T:
    """Await `answer`. Taking longer than `within_s` plus LATE_S to return or raise is a violation.

    The timer restarts after a pause of the process. A process that has exited or is stopping need not respond.
    """
    loop = cluster.loop
    host = cluster.hosts[registry.node_name]
    process = host.process
    timers: list[SimHandle] = []

    def watch(since: float) -> None:
        timers.append(loop.at(since + within_s + LATE_S, loop.world, poll, since))

    def poll(since: float) -> None:
        if process.paused_until > since:
            watch(process.paused_until)
        elif process.alive and not host.stopping:
            text = f"{host.name} has not responded to a call from {since:.3f} s within {within_s:g} s"
            cluster.checks.violated("overdue", text)

    watch(loop.now)
    try:
        return await answer
    finally:
        timers[-1].cancel()


POLL_S = 0.5
# How long a fault-free majority may go without a commit; scaled by the profile's timing. A restarted process spends 0.9
# s of it waiting for objections while another member is away (`admission`).
STILL_S = 2.4
# A leader with a hung disk steps down after this long, doubled for each step of its backoff.
HUNG_DISK_S = 2.2
LAG_S = 1.5  # maximum lag within a fault-free majority; scaled by the profile's timing


class Majority(NamedTuple):
    """A majority of the voters, and the time since which its hosts and their links have been fault-free."""

    stable_since: float
    hosts: tuple[str, ...]


_NO_MAJORITY = Majority(stable_since=float("inf"), hosts=())


class ClusterProgress:
    """Periodically checks a cluster's progress, from its first commit until `ended` is set."""

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.stall_limit_s = STILL_S * cluster.profile.timing
        self.lag_s = LAG_S * cluster.profile.timing
        self._commits: list[tuple[float, int]] = []  # (time, newest committed index) at each check
        self.ended = False
        self.loop.at(POLL_S, self.loop.world, self._check_periodically)

    def _check_periodically(self) -> None:
        if self.ended:
            return
        self.loop.after(POLL_S, self._check_periodically)
        checks = self.cluster.checks
        now = self.loop.now
        self._commits.append((now, checks.newest))
        if not checks.newest or not self.cluster.busy:
            return
        since, majority = self.most_stable_majority()
        if majority and now - since > POLL_S:
            self._check_progress(now, since, majority)

    def most_stable_majority(self) -> Majority:
        """Find the majority that has been fault-free the longest.

        With membership changes, this is a majority of the newest committed configuration. The time is no earlier than
        the last change, and every configuration that may take effect must also have had a fault-free majority since
        then.
        """
        cluster = self.cluster
        if cluster.profile.membership is None:
            return self._longest_undisturbed(cluster.names, len(cluster.names))
        majorities = [
            self._longest_undisturbed(*self._hosts_of(members)) for members in cluster.member_checks.live()
        ]
        if not majorities:
            return _NO_MAJORITY
        all_stable_since = max(majority.stable_since for majority in majorities)
        stable_since = max(cluster.member_checks.moved_at_s, all_stable_since)
        return Majority(stable_since, majorities[0].hosts)

    def _hosts_of(self, members: Members) -> tuple[list[str], int]:
        """Return the hosts with the disks of voters, and the number of voters."""
        found = [self.cluster.host_of(voter) for voter in sorted(members.voters)]
        return [host.name for host in found if host is not None], len(members.voters)

    def _longest_undisturbed(self, names: list[str], voters: int) -> Majority:
        """Return the majority among these hosts whose last fault ended first."""
        cluster = self.cluster
        host_stable_since = {name: cluster.hosts[name].calm_since() for name in names}
        healthy = [name for name in names if host_stable_since[name] <= self.loop.now]
        candidates = [_NO_MAJORITY]
        for hosts in combinations(healthy, voters // 2 + 1):
            fault_ends = [host_stable_since[name] for name in hosts]
            fault_ends += [cluster.network.calm_since(*link) for link in combinations(hosts, 2)]
            candidates.append(Majority(stable_since=max(fault_ends), hosts=hosts))
        # The hosts' names break a tie.
        return min(candidates)

    def _some_disk_hangs(self) -> bool:
        since = self.loop.now - self.stall_limit_s
        return any(host.disk_latency.ends_at > since for host in self.cluster.hosts.values())

    def _hung_disk_s(self) -> float:
        rafts = [host.raft for host in self.cluster.hosts.values()]
        return HUNG_DISK_S * (1 << max((raft.election.disks.transfers for raft in rafts if raft), default=0))

    def _check_progress(self, now: float, since: float, majority: tuple[str, ...]) -> None:
        checks = self.cluster.checks
        cluster = self.cluster
        idle_s = now - max(since, checks.committed_at_s)
        allowed = self.stall_limit_s + (self._hung_disk_s() if self._some_disk_hangs() else 0.0)
        if idle_s > allowed:
            text = f"{', '.join(majority)} fault-free since {since:.3f} s, but nothing was committed for {idle_s:.1f} s"
            checks.violated("progress", text)
        elif idle_s > self.stall_limit_s / 4:
            cluster.write_at(majority[int(now / POLL_S) % len(majority)], 1)
        if now - max(since, checks.elected_at_s) < self.lag_s or cluster.leader() not in majority:
            return
        due = max((index for when, index in self._commits if when <= now - self.lag_s), default=0)
        for name in majority:
            node = cluster.hosts[name].node
            runner = node.runner if node is not None else None
            applied = runner.raft.member.applied_index if runner is not None else 0
            if applied < due:
                text = f"{name} is at entry {applied}; {due} was committed {self.lag_s:.1f} s ago or earlier"
                checks.violated("lag", text)
