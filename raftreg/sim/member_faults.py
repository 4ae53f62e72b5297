"""Faults for membership changes: crashes during a change, and lost, reinserted and stale disks."""

from itertools import combinations

from raftreg.checkers.randomness import Stream
from raftreg.sim.cluster import Cluster
from raftreg.sim.directed_faults import DirectedFaultInjector
from raftreg.sim.faults import SimulatedFault
from raftreg.sim.host import SimulatedHost
from raftreg.sim.operator import Done

# How long no other fault starts after a stale disk copy was installed; scaled by the profile's timing. A starting
# process may wait three election timeouts for objections, and the peers that would object must be connected then.
PROBATION_S = 2.5
# How long a host may need to be admitted while peers are missing, and to acknowledge an entry; scaled by the profile's
# timing.
ALONE_S = 1.6
CALM_S = 1.0  # scaled by the profile's timing


class MemberFaultInjector(DirectedFaultInjector):
    """A fault injector that also supports membership faults."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._probation_until = 0.0
        self.kinds.update(
            {
                "change": self._change,
                "change-kill": self._change_and_kill,
                "change-cut": self._change_and_cut,
                "lose-disk": self._lose_disk,
                "former-disk": self._previous_disk,
                "old-copy": self._old_copy,
            }
        )

    def do(self, fault: SimulatedFault) -> None:
        if self.loop.now >= self._probation_until:
            super().do(fault)

    # -- changes --
    def _change(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.operator.act(rng)

    def _change_and_kill(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Kill the leader just after it appended a membership change."""
        done = self.cluster.operator.act(rng)
        if done is not None:
            delay = rng.uniform(0.0, 0.006)
            self.loop.after(delay, self._kill_process, done.leader, done.leader.process, fault, rng)

    def _kill_process(self, host: SimulatedHost, process: object, fault: SimulatedFault, rng: Stream) -> None:
        if host.process is process and host.up and not self._healed:
            self._kill(fault, host.name, rng)

    def _change_and_cut(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Partition off the leader during a change, alone or with the affected member, and maybe kill it."""
        done = self.cluster.operator.act(rng)
        if done is None:
            return
        side = {done.leader.name, *self._affected_hosts(done, rng)}
        names = list(self.cluster.hosts)
        ways = [(a, b) for a in names for b in names if (a in side) != (b in side)]
        lasts_s = rng.uniform(0.3, 3.0)
        self.loop.after(rng.uniform(0.0, 0.003), self._cut_paths, ways, lasts_s)
        if rng.random() < 0.5:
            at = rng.uniform(0.3, 1.5)
            self.loop.after(at, self._kill_process, done.leader, done.leader.process, fault, rng)

    def _affected_hosts(self, done: Done, rng: Stream) -> list[str]:
        if done.change is None or rng.random() < 0.5:
            return []
        host = self.cluster.host_of(done.change.member)
        return [host.name] if host is not None else []

    # -- disks --
    def _keeps_quorum_without(self, host: SimulatedHost, back: str | None = None) -> bool:
        """Return whether every current or possible configuration keeps a majority without the host's disk."""
        checks = self.cluster.member_checks
        member = host.media.member
        if self.cluster.operator.waits:
            return False  # A pending change was chosen assuming the current disks.
        if not self.cluster.checks.newest:
            # Before the first commit, losing an initial member's disk would be fatal for the cluster.
            return False
        lost = (self.cluster.lost() | {member}) - {back}
        live = [members for members in checks.live() if member in members.voters]
        return all(2 * len(members.voters - lost) > len(members.voters) for members in live)

    def _lose_disk(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Replace a host's disk by an empty one."""
        host = self.cluster.hosts[name]
        is_member = host.media.member is not None
        if is_member and self._keeps_quorum_without(host) and self._founder_has_data(host):
            host.crash(power=True)
            host.wipe()
            self.loop.after(rng.uniform(0.05, 2.0), self.cluster.revive, name)

    def _founder_has_data(self, lost: SimulatedHost) -> bool:
        """Return whether another initial member still has its data.

        If all were empty, they would bootstrap a new cluster.
        """
        others = [self.cluster.hosts[name] for name in self.cluster.founders if name != lost.name]
        return not others or any(other.journal is not None for other in others)

    def _previous_disk(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Reinsert a replaced disk, bringing back a member that may have been removed."""
        host = self.cluster.hosts[name]
        previous = [media for media in host.removed_disks if not media.copied and media.member is not None]
        if not previous or not self._keeps_quorum_without(host, previous[0].member):
            return
        host.crash(power=True)
        host.removed_disks.remove(previous[0])
        host.put_in(previous[0])
        self.loop.after(rng.uniform(0.05, 2.0), self.cluster.revive, name)

    def _old_copy(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Roll a host's disk back to a copy from before its latest process.

        The other members must reject it, although some may be slow and some have never met that process.
        """
        host = self.cluster.hosts[name]
        leader = self.cluster.leader()
        if leader in (None, name) or not self._keeps_quorum_without(host) or not self._all_connected(host):
            return
        timing = self.cluster.profile.timing
        quiet_s = rng.choice((0.0, ALONE_S * timing))
        self._probation_until = self.loop.now + quiet_s + PROBATION_S * timing
        if quiet_s:
            self._leave_some_behind(leader, name, quiet_s, rng)
            self.loop.after(quiet_s, self._pause_unless_healed, leader, rng.uniform(0.5, 1.2))
        elif host.media.take_outdated() is None:
            host.stop_orderly()  # The restart makes the latest copy stale.
            return
        self.loop.after(quiet_s, self._restore_old_disk, host, rng.uniform(0.01, 0.1))

    def _leave_some_behind(self, leader: str, name: str, seconds: float, rng: Stream) -> None:
        """Let a bare majority continue without the other hosts, and restart the host `name` meanwhile.

        Together with that host, the others would form a majority too.
        """
        newest = self.cluster.member_checks.newest
        assert newest is not None
        others = [host.name for host in map(self.cluster.host_of, sorted(newest.voters)) if host is not None]
        others = [other for other in others if other not in (leader, name)]
        count = len(newest.voters) // 2 - 1
        majority = [leader, name, *rng.sample(others, min(count, len(others)))]
        rest = [other for other in self.cluster.hosts if other not in majority]
        self._cut_paths([way for a in majority for b in rest for way in ((a, b), (b, a))], seconds)
        self.cluster.hosts[name].crash(power=False)
        self.loop.after(0.02, self.cluster.revive, name)
        for step in range(6):
            self.loop.after(seconds - 0.3 + 0.04 * step, self.cluster.write_at, leader, 2)

    def _pause_unless_healed(self, name: str, seconds: float) -> None:
        if not self._healed:
            self.cluster.hosts[name].pause(seconds, suspended=False)

    def _restore_old_disk(self, host: SimulatedHost, back: float) -> None:
        if self._healed or not self._keeps_quorum_without(host):
            return
        host.crash(power=True)
        copy = host.media.take_outdated()
        if copy is not None:
            host.put_in(copy)
        self.loop.after(back, self.cluster.revive, host.name)

    def _all_connected(self, host: SimulatedHost) -> bool:
        """Return whether all voters are fault-free and connected to the host's current process."""
        newest = self.cluster.member_checks.newest
        member = host.media.member
        if newest is None or member not in newest.voters or len(self.cluster.member_checks.live()) > 1:
            return False
        since = self.loop.now - CALM_S * self.cluster.profile.timing
        others = [self.cluster.host_of(voter) for voter in sorted(newest.voters)]
        voters = [other for other in others if other is not None and other.calm_since() <= since]
        if len(voters) < len(newest.voters):
            return False
        pairs = combinations([voter.name for voter in voters], 2)
        together = all(
            voter is host or (voter.raft is not None and voter.raft.progress.is_connected(member))
            for voter in voters
        )
        return together and all(self.network.calm_since(*pair) <= since for pair in pairs)
