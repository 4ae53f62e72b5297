"""Directed faults: sequences that random faults rarely produce. Each tests one safeguard."""

from raftreg.checkers.randomness import Stream
from raftreg.consensus import messages
from raftreg.sim.cluster import Cluster
from raftreg.sim.faults import FaultInjector, SimulatedFault


class DirectedFaultInjector(FaultInjector):
    """A fault injector that supports directed faults as well as random ones."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.kinds.update(
            {
                "tail": self._tail,
                "tail-power": self._tail,
                "tail-kill": self._long_tail,
                "one-of-two": self._bare_majority,
                "trap": self._crash_after_ack,
                "vote-and-die": self._vote_and_die,
                "copy-power": self._power_off_in_snapshot,
                "crossing": self._pre_vote_race,
                "split": self._split,
                "wipe-one": self._wipe_one,
                "deafen": self._deafen_leader,
                "stale-ack": self._stale_ack,
                "hand-over": self._transfer_leadership,
                "keep-electing": self._keep_electing,
            }
        )

    def _tail(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Isolate the leader, so that it has uncommitted entries when it rejoins under a new leader.

        `tail-power` also cuts the new leader's power.
        """
        leader = self.cluster.leader() or name
        isolation = SimulatedFault(fault.at_s, "isolate", fault.host, rng.uniform(0.2, 0.8), fault.dice)
        self._isolate(isolation, leader, rng)
        self.loop.after(0.001, self.cluster.write_at, leader, rng.choice((1, 1, 2, 5)))
        if fault.kind == "tail-power":
            delay = rng.uniform(0.3, 0.9)
            self.loop.after(delay, self._power_off_leader, fault, leader, rng)

    def _long_tail(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Give an isolated leader many uncommitted entries, and restart it so that it forgets its commit index."""
        leader = self.cluster.leader() or name
        self._isolate(SimulatedFault(fault.at_s, "isolate", fault.host, 0.45, fault.dice), leader, rng)
        for step in range(30):
            self.loop.after(0.002 + 0.008 * step, self.cluster.write_at, leader, 1)
        self.loop.after(rng.uniform(0.7, 0.9), self._kill, fault, leader, rng)

    def _bare_majority(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Partition off a bare majority that includes the leader, slow some of its disks, then cut its power.

        The slow hosts restart first and join the minority, which has none of the majority's new entries.
        """
        leader = self.cluster.leader()
        if leader is None or len(self.cluster.names) < 3:
            return
        others = self._others(leader)
        partners = rng.sample(others, len(self.cluster.names) // 2)
        both = [leader, *partners]
        rest = [other for other in others if other not in partners]
        slow = [leader] if rng.random() < 0.5 else partners
        wait = rng.uniform(0.02, 0.25)
        self._cut_paths([way for a in both for b in rest for way in ((a, b), (b, a))], wait)
        for each in slow:
            self.cluster.hosts[each].disk_latency.slow_until = self.loop.now + wait
            self.cluster.hosts[each].disk_latency.slow_s = 3.0
        for step in range(4):
            self.loop.after(wait * step / 5, self.cluster.write_at, leader, 2)
        for each in both:
            back = rng.uniform(0.05, 0.2) if each in slow else rng.uniform(1.5, 3.0)
            self.loop.after(wait, self._lose_power, each, back)

    def _lose_power(self, name: str, back: float) -> None:
        if not self._healed:
            self.cluster.hosts[name].crash(power=True)
            self.loop.after(back, self.cluster.revive, name)

    def _crash_after_ack(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Crash the leader right after it acknowledged a write."""
        self.cluster.trapped = name
        self.cluster.write_at(name, 1)

    def _vote_and_die(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Let hosts with slow disks elect a new leader, and then cut their power, while the old leader returns."""
        old = self.cluster.leader()
        if old is None:
            return
        for other in self._others(old):
            latency = self.cluster.hosts[other].disk_latency
            latency.slow_until = self.loop.now + 1.5
            latency.slow_s = 1.0
        ways = [way for other in self._others(old) for way in ((old, other), (other, old))]
        for way in ways:
            self.network.cut(*way)

        def elected(leader: str) -> None:
            for way in ways:
                self._repair(*way)
            if self._healed or leader == old:
                return
            self._isolate(SimulatedFault(fault.at_s, "isolate", 0, 1.0, 0), leader, rng)
            for other in self._others(leader):
                self.cluster.hosts[other].disk_latency.slow_until = 0.0
                if other != old:
                    self._lose_power(other, 0.05)

        self.cluster.when_elected.append(elected)

    def _power_off_in_snapshot(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Cut the power of a host while it writes a snapshot."""

        def copied(host: str) -> None:
            self.loop.after(rng.uniform(0.0, 0.004), self._lose_power, host, rng.uniform(0.05, 0.5))

        self.cluster.on_snapshot.append(copied)

    def _pre_vote_race(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Let a member request pre-votes, then hear from the leader before the replies arrive.

        The leader's lease may depend on that member's acknowledgement.
        """
        leader = self.cluster.leader()
        if leader is None or len(self.cluster.names) < 3:
            return
        requester, *rest = rng.sample(self._others(leader), len(self.cluster.names) - 1)
        ways = [(leader, other) for other in (requester, *rest)]
        for way in ways:
            self.network.cut(*way)
        for way in ways[1:]:
            self.loop.after(0.9, self._repair, *way)
        return_paths = [self.network.paths[other, requester] for other in rest]
        for path in return_paths:
            path.slow_s = 0.025

        def cut_return_paths() -> None:
            self.loop.after(0.012, self._repair, leader, requester)
            self.loop.after(0.0125, self.cluster.probe_reads, leader, 0.08, 0.002, "consistent")
            self.loop.after(0.0135, self.cluster.probe_reads, leader, 0.08, 0.002)
            self.loop.after(0.026, self.cluster.probe_writes, leader, 0.06, 0.003)
            for path in return_paths:
                self.loop.after(0.006, setattr, path, "slow_s", 0.0)

        self.network.when_sent.append((messages.REQUEST_PREVOTE, requester, cut_return_paths))

    def _wipe_one(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Isolate one of three hosts, then wipe the other follower and let the two meet while the leader is down."""
        leader = self.cluster.leader()
        if leader is None or len(self.cluster.names) != 3 or self.cluster.wiped is not None:
            return
        lost, third = rng.sample(self._others(leader), 2)
        self._isolate(SimulatedFault(fault.at_s, "isolate", 0, 0.2, 0), third, rng)
        for step in range(4):
            self.loop.after(0.05 * step, self.cluster.write_at, leader, 2)
        self.loop.after(0.35, self._lose_power, leader, 4.0)
        self.loop.after(0.352, self._wipe, fault, lost, rng)

    def _split(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Let two candidates that cannot reach each other campaign at once, and duplicate each vote."""
        leader = self.cluster.leader()
        if leader is None or len(self.cluster.names) < 5:
            return
        *voters, one, other = self._others(leader)  # greater names have precedence
        self._cut_paths([(one, other), (other, one)], 1.0)
        for number, voter in enumerate(voters):
            self.network.paths[(one, other)[number % 2], voter].slow_s = 0.06
            self.loop.after(1.0, setattr, self.network.paths[(one, other)[number % 2], voter], "slow_s", 0.0)
            for candidate in (one, other):
                self.network.paths[voter, candidate].duplicating_until = self.loop.now + 1.0
        self.loop.after(0.001, self._kill, fault, leader, rng)

    def _deafen_leader(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Drop all traffic to the leader, but none from it."""
        leader = self.cluster.leader() or name
        self._cut_paths([(other, leader) for other in self._others(leader)], fault.lasts_s)

    def _stale_ack(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Deliver acks from a leader's first term during its second, when the sender's log has changed."""
        greatest = self.cluster.names[-1]  # the transferee of any leader while all logs are equal
        if len(self.cluster.names) >= 5:
            self._transfer_to(greatest)
            self.loop.after(0.4, self._isolate_with_follower, greatest, rng)

    def _transfer_to(self, transferee: str) -> None:
        leader = self.cluster.leader()
        if leader is not None and leader != transferee:
            self._hand_over_unless_healed(leader)

    def _isolate_with_follower(self, previous: str, rng: Stream) -> None:
        """First term: the leader and one follower get uncommitted entries, and that follower's acks are delayed."""
        if self.cluster.leader() != previous or self._healed:
            return
        follower = rng.choice(self._others(previous))
        rest = [other for other in self._others(previous) if other != follower]
        ways = [way for a in (previous, follower) for b in rest for way in ((a, b), (b, a))]
        for way in ways:
            self.network.cut(*way)
        arrive = self.loop.now + 1.85  # before any side closes the silent connection
        self.network.paths[follower, previous].stalled_until = arrive
        for step in range(16):
            self.loop.after(0.006 * step, self.cluster.write_at, previous, 1)

        def elected(leader: str) -> None:
            """Second term: a new leader overwrites those entries, then transfers leadership back."""
            for way in ways:
                self.loop.after(0.02, self._repair, *way)
            if leader in rest:
                self.loop.after(0.3, self._transfer_to, previous)
                self.loop.after(arrive - self.loop.now - 0.25, self._leave_behind, previous, follower, rest)

        self.cluster.when_elected.append(elected)

    def _leave_behind(self, previous: str, follower: str, rest: list[str]) -> None:
        """Third term: when the delayed acks arrive, new entries have reached only one follower."""
        if self.cluster.leader() != previous or self._healed:
            return
        self._cut_paths([(previous, other) for other in (follower, *rest[1:])], 1.5)
        for step in range(3):
            self.loop.after(0.01 + 0.03 * step, self.cluster.write_at, previous, 1)

    def _power_off_leader(self, fault: SimulatedFault, old: str, rng: Stream) -> None:
        """Cut the power of a leader right after its election."""
        leader = self.cluster.leader()
        if leader is not None and leader != old and not self._healed:
            self._power_off(fault, leader, rng)

    def _keep_electing(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self._repeat(
            rng.uniform(2.0, 3.0),
            lambda: self._hand_over_unless_healed(self.cluster.leader() or name),
        )

    def _transfer_leadership(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Make the leader transfer its leadership, and isolate it before the outcome reaches it."""
        self.loop.after(0.02, self._hand_over_now, fault, name, rng)

    def _hand_over_now(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        if self._hand_over_unless_healed(name):
            self.loop.after(rng.uniform(0.001, 0.004), self._isolate_unless_healed, fault, name, rng)

    def _hand_over_unless_healed(self, name: str) -> bool:
        host = self.cluster.hosts[name]
        runner = host.node.runner if host.up and host.node is not None else None
        if runner is None or self._healed:
            return False
        self.loop.soon(host.process, runner.raft.election.transfer_leadership)
        return True

    def _isolate_unless_healed(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        if not self._healed:
            self._isolate(fault, name, rng)
