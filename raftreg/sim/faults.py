"""Fault injection: generates a fault schedule from the seed, and starts and ends each fault."""

from collections.abc import Callable
from dataclasses import dataclass

from raftreg.checkers.randomness import Stream
from raftreg.sim.cluster import Cluster
from raftreg.sim.profiles import Profile


@dataclass(frozen=True, slots=True)
class SimulatedFault:
    """A scheduled fault. `host` is a host index; faults aimed at the leader use it only if there is none.

    `dice` seeds the fault's own randomness.
    """

    at_s: float
    kind: str
    host: int
    lasts_s: float
    dice: int

    def __str__(self) -> str:
        return f"{self.at_s:8.3f} s  {self.kind:<16} host {self.host + 1}, {self.lasts_s:.3f} s, dice {self.dice}"


def schedule(profile: Profile, chance: Stream, seconds: float) -> list[SimulatedFault]:
    """Return the faults of one run, up to `seconds`."""
    if not profile.faults:
        return []
    kinds = list(profile.faults)
    weights = list(profile.faults.values())
    begin = 0.02 if profile.name.endswith("bootstrap") else 1.5
    at = begin + chance.expovariate(profile.fault_rate)
    faults = []
    while at < seconds:
        kind = chance.choices(kinds, weights)[0]
        lasts = min(chance.lognormvariate(-0.3, 0.9), 5.0) * profile.timing / 2
        lasts = max(lasts, profile.lasts_s)
        host = chance.randrange(profile.hosts)
        faults.append(SimulatedFault(round(at, 4), kind, host, round(lasts, 4), chance.randrange(1 << 30)))
        if chance.random() < 0.25:
            at += chance.uniform(0.001, 0.15)  # Some faults come together.
        else:
            at += chance.expovariate(profile.fault_rate)
    return faults


class FaultInjector:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.network = cluster.network
        self._healed = False
        self._is_repeating = False  # whether a fault has begun that repeats until the run is healed
        kinds: dict[str, Callable[[SimulatedFault, str, Stream], None]] = {
            "kill": self._kill,
            "power": self._power_off,
            "restart": self._restart,
            "wipe": self._wipe,
            "pause": self._pause,
            "suspend": self._suspend,
            "cut": self._partition,
            "isolate": self._isolate,
            "one-way": self._one_way,
            "bridge": self._bridge,
            "reset": self._reset,
            "stall": self._stall,
            "long-stall": self._stall,
            "flap": self._flap,
            "duplicate": self._duplicate,
            "late": self._deliver_late,
            "hang": self._hang,
            "slow": self._slow_down,
            "slow-disk": self._slow_down,
            "io-error": self._io_error,
            "full": self._full,
            "wall-jump": self._wall_jump,
            "lose-route": self._lose_route,
            "keep-stalling": self._keep_stalling,
        }
        self.kinds = kinds

    def do(self, fault: SimulatedFault) -> None:
        names = list(self.cluster.hosts)
        name = names[fault.host % len(names)]
        kind = fault.kind
        base, _, aim = kind.rpartition("-")
        targets = [name]
        if aim == "leader":
            kind = base
            targets = [self.cluster.leader() or name]
            if kind in ("kill", "power"):
                self._crash_mid_write(fault, kind, targets[0])
                return
            self._probe(fault, targets[0])
        elif aim in ("all", "stop"):
            kind = "kill" if aim == "stop" else base
            targets = names
        for target in targets:
            self.kinds[kind](fault, target, self.cluster.chance.stream("fault", fault.dice, target))

    def heal(self) -> None:
        """Stop injecting faults, including those that still wait for an event."""
        self._healed = True
        self.cluster.trapped = None

    def _crash_mid_write(self, fault: SimulatedFault, kind: str, leader: str) -> None:
        """Crash the leader with writes in flight."""
        rng = self.cluster.chance.stream("fault", fault.dice, leader)
        self.cluster.write_at(leader, rng.choice((0, 1, 3)))
        self.loop.after(rng.uniform(0.0, 0.006), self.kinds[kind], fault, leader, rng)

    def _probe(self, fault: SimulatedFault, leader: str) -> None:
        """Read from an isolated or paused leader while writing through the others, to expose stale reads."""
        seconds = min(fault.lasts_s * 2, 1.2)
        self.cluster.probe_reads(leader, seconds)
        self.cluster.probe_writes(leader, seconds)

    def _kill(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].crash(power=False)
        down_s = rng.uniform(0.02, 0.5) if rng.random() < 0.7 else fault.lasts_s
        self.loop.after(down_s, self.cluster.revive, name)

    def _power_off(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].crash(power=True)
        down_s = rng.uniform(0.05, 1.0) if rng.random() < 0.7 else fault.lasts_s
        self.loop.after(down_s, self.cluster.revive, name)

    def _restart(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].stop_orderly()

    def _wipe(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        if self.cluster.wiped is None:  # A second wipe would lose the majority of a three-node cluster.
            self.cluster.wiped = name
            self.cluster.hosts[name].crash(power=True)
            self.cluster.hosts[name].wipe()
            self.loop.after(0.1, self.cluster.revive, name)

    def _pause(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].pause(fault.lasts_s, suspended=False)

    def _suspend(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].pause(fault.lasts_s, suspended=True)

    # -- network --
    def _cut_paths(self, ways: list[tuple[str, str]], lasts_s: float) -> None:
        for way in ways:
            self.network.cut(*way)
            self.loop.after(lasts_s, self._repair, *way)

    def _repair(self, source: str, target: str) -> None:
        if not self._healed:
            self.network.mend(source, target)

    def _others(self, name: str) -> list[str]:
        return [other for other in self.cluster.hosts if other != name]

    def _partition(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Partition the hosts into two random groups."""
        names = list(self.cluster.hosts)
        side = set(rng.sample(names, rng.randint(1, max(1, len(names) - 1))))
        ways = [(a, b) for a in names for b in names if (a in side) != (b in side)]
        self._cut_paths(ways, fault.lasts_s * 2)

    def _isolate(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        ways = [way for other in self._others(name) for way in ((name, other), (other, name))]
        self._cut_paths(ways, fault.lasts_s * 2)

    def _one_way(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Create an asymmetric partition: drop traffic either to or from the host."""
        others = [other for other in self._others(name) if rng.random() < 0.7]
        drops_inbound = rng.random() < 0.5
        paths = [(other, name) if drops_inbound else (name, other) for other in others]
        self._cut_paths(paths, fault.lasts_s * 2)

    def _bridge(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Partition the other hosts into two groups, both of which can still reach this host."""
        others = self._others(name)
        side = set(others[: len(others) // 2])
        ways = [(a, b) for a in others for b in others if (a in side) != (b in side)]
        self._cut_paths(ways, fault.lasts_s * 2)

    def _reset(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        others = self._others(name)
        if fault.kind == "reset-leader":  # The others notice at once, the leader does not.
            self.loop.after(0.02, self._deafen, fault, name, rng)
        elif others:
            self.network.break_connection(name, rng.choice(others))

    def _deafen(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        if not self._healed:
            for other in self._others(name):
                self.network.break_end(other, name, rng.uniform(0.0, 0.003))
            self._isolate(fault, name, rng)

    def _stall(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Stall one direction. Then all data arrive at once, perhaps terms later."""
        others = self._others(name)
        for other in rng.sample(others, min(len(others), 1 + (rng.random() < 0.4))):
            path = self.network.paths[(name, other) if rng.random() < 0.5 else (other, name)]
            lasts = rng.uniform(0.7, 1.9) if fault.kind == "long-stall" else min(fault.lasts_s, 1.9)
            path.stalled_until = self.loop.now + lasts

    def _flap(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Repeatedly cut and restore a host's links."""
        if self._healed or fault.lasts_s <= 0:
            return
        at = 0.0
        end = fault.lasts_s * 2
        ways = [way for other in self._others(name) for way in ((name, other), (other, name))]
        while at < end:
            down = rng.uniform(0.01, 0.3)
            self.loop.after(at, self._flap_down, ways, down)
            if rng.random() < 0.5:
                self.loop.after(at, self._reset, fault, name, rng)
            at += down + rng.uniform(0.01, 0.4)

    def _flap_down(self, ways: list[tuple[str, str]], down: float) -> None:
        if not self._healed:
            self._cut_paths(ways, down)

    def _duplicate(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        for path in self.network.paths.values():
            if name in (path.source, path.target):
                path.duplicating_until = self.loop.now + fault.lasts_s * 2

    def _deliver_late(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Replace a connection, and deliver its last data after newer data of the next one."""
        other = rng.choice(self._others(name) or [name])
        if other != name:
            self.network.leak(name, other, rng.uniform(0.05, 0.8))
            self.loop.after(rng.uniform(0.02, 0.2), self.network.break_connection, name, other)

    def _lose_route(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Cut the first host that this fault hits off from the instances, but not from its peers, for the whole run."""
        for fleet in self.cluster.fleets:
            fleet.without_route = fleet.without_route or name

    # -- faults that repeat --
    def _keep_stalling(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Pause one host again and again, and let it run only briefly in between."""
        host = self.cluster.hosts[name]
        self._repeat(fault.lasts_s + 0.3, lambda: host.pause(fault.lasts_s, suspended=False))

    def _repeat(self, period_s: float, inject: Callable[[], object]) -> None:
        def again() -> None:
            if not self._healed:
                inject()
                self.loop.after(period_s, again)

        if not self._is_repeating:
            self._is_repeating = True
            again()

    # -- disks and clocks --
    def _slow_down(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        latency = self.cluster.hosts[name].disk_latency
        latency.slow_until = self.loop.now + fault.lasts_s * 2
        latency.slow_s = rng.choice((0.05, 0.5, 3.0))
        latency.hangs = False

    def _hang(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        """Block disk I/O until the fault ends."""
        latency = self.cluster.hosts[name].disk_latency
        latency.slow_until = self.loop.now + fault.lasts_s
        latency.hangs = True

    def _io_error(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].disk.failing = True

    def _full(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        host = self.cluster.hosts[name]
        host.disk.full = True
        self.loop.after(fault.lasts_s, host.make_room)

    def _wall_jump(self, fault: SimulatedFault, name: str, rng: Stream) -> None:
        self.cluster.hosts[name].clock.wall_offset_s += rng.uniform(-4000.0, 4000.0)
