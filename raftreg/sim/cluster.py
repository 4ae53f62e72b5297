"""A simulated cluster: event loop, network, hosts, clients, and the history of their calls."""

from collections.abc import Callable

from raftreg.checkers.history import ObservedRead, Operation, WatchedRead
from raftreg.checkers.randomness import RandomStreams
from raftreg.consensus.members import Members
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.registry.read_cache import ReadMode
from raftreg.sim.clients import Locker, SimulatedClient, Watcher
from raftreg.sim.configuration_client import ConfigurationClient
from raftreg.sim.disk import Media
from raftreg.sim.fleet import Fleet
from raftreg.sim.host import SimulatedHost
from raftreg.sim.invariants import Checks
from raftreg.sim.loop import SimLoop
from raftreg.sim.member_checks import MemberChecks
from raftreg.sim.network import Network
from raftreg.sim.operator import Operator
from raftreg.sim.profiles import Profile
from raftreg.sim.progress import ClusterProgress
from raftreg.sim.token_client import TokenClient

STORY_MAX = 400  # lines
PROBES_MAX = 12  # concurrent extra calls


class Cluster:
    """All components of one simulation run."""

    def __init__(self, seed: int, profile: Profile, rules: frozenset[str] | None = None) -> None:
        self.profile = profile
        self.chance = RandomStreams(seed)
        self.loop = SimLoop(self.chance.stream("loop"))  # type: ignore[abstract]  # The missing methods are not used.
        self.names = [f"n{number + 1}" for number in range(profile.hosts)]
        self.network = Network(self.loop, self.chance, self.names, profile.weather)
        self.network.send_limit = profile.send_limit
        self.network.silence_s *= profile.timing
        self.checks = Checks(self, rules)
        self.operations: list[Operation] = []
        self.sightings: list[ObservedRead] = []
        self.watches: list[WatchedRead] = []
        self.ledger: list[tuple[str, bool]] = []  # (key, whether its write was acknowledged)
        self.acknowledged = self.reads = 0
        self.busy = True  # clients may start calls
        self.reviving = True
        self.wiped: str | None = None
        self.trapped: str | None = None  # the host that crashes when it next acknowledges a write
        self.when_elected: list[Callable[[str], None]] = []  # each is called once
        # each is called once, when a host starts writing a snapshot
        self.when_copied: list[Callable[[str], None]] = []
        self.story: list[str] = []
        self.hosts = {name: SimulatedHost(self, name) for name in self.names}
        self.founders = self.names[: profile.founders or None]  # the initial members
        self.doors = list(self.founders)  # the hosts that clients call
        # Member id -> the disk with its persistent Raft state, and the host that has or had it.
        self.places: dict[str, tuple[SimulatedHost, Media]] = {}
        self.progress = ClusterProgress(self)
        self.operator = Operator(self)
        self.member_checks = MemberChecks(self)

    def begin(self) -> None:
        """Start all hosts and clients."""
        for number, host in enumerate(self.hosts.values()):
            self.loop.at(0.001 + 0.02 * number, self.loop.world, host.start)
        self.clients = [SimulatedClient(self, number) for number in range(self.profile.clients)]
        self.lockers = [Locker(self, number) for number in range(self.profile.lockers)]
        self.keepers = [TokenClient(self)] if self.profile.tokens else []
        self.configurers = [ConfigurationClient(self)] if self.profile.configuration else []
        self.fleets = [Fleet(self)] if self.profile.fleet else []
        self.watchers = [Watcher(self, number) for number in range(self.profile.watchers)]

    def monotonic(self) -> float:
        """Return the clock of the host whose callback runs, for pysyncobj."""
        monotonic = self.loop.life.monotonic
        return self.loop.now if monotonic is None else monotonic()

    def leader(self) -> str | None:
        """Return the running host that leads the latest term."""
        best: tuple[int, str] | None = None
        for host in self.hosts.values():
            raft = host.raft if host.up else None
            if raft is not None and raft.member.leading:
                best = max(best or (0, ""), (int(raft.member.term), host.name))
        return None if best is None else best[1]

    # -- members and their disks --
    def introduce(self, host: SimulatedHost, member: str) -> None:
        """Record the member id that a process loaded from its disk or generated."""
        host.media.member = member
        if not host.media.copied:
            self.places[member] = (host, host.media)

    def lost(self) -> set[str]:
        """Return the member ids whose disks are no longer in any host."""
        return {member for member, (host, media) in self.places.items() if host.media is not media}

    def journal_of(self, member: str) -> RaftLog | None:
        """Return a member's Raft log, current or as of its last exit; None if unknown."""
        host, media = self.places.get(member, (None, None))
        if host is None or media is None:
            return None
        return host.journal if host.media is media else media.journal

    def host_of(self, member: str) -> SimulatedHost | None:
        """Return the host that has the disk of a member."""
        host, media = self.places.get(member, (None, None))
        return host if host is not None and host.media is media else None

    def members(self) -> Members | None:
        """Return the configuration of the leader, else the newest committed one."""
        leader = self.leader()
        raft = self.hosts[leader].raft if leader is not None else None
        return self.member_checks.newest if raft is None else raft.member.members

    def revive(self, name: str) -> None:
        self.hosts[name].start()

    def write_at(self, name: str, count: int) -> None:
        """Make some writes through one host, whatever their outcome."""
        host = self.hosts[name]
        for number in range(count):
            if host.up and host.registry is not None:
                self.loop.soon(
                    host.life, self.clients[number % len(self.clients)].write_now, host, host.registry
                )

    def elected(self, name: str) -> None:
        """Send reads to a new leader at once, and resume the faults that wait for an election."""
        self.probe_reads(name, 0.008, 0.001)
        waiting, self.when_elected = self.when_elected, []
        for callback in waiting:
            self.loop.soon(self.loop.world, callback, name)

    def copied(self, name: str) -> None:
        """Resume the faults that wait for a host to write a snapshot."""
        waiting, self.when_copied = self.when_copied, []
        for callback in waiting:
            self.loop.soon(self.loop.world, callback, name)

    def probe_reads(
        self, name: str, seconds: float, spacing: float = 0.006, mode: ReadMode = "default"
    ) -> None:
        """Read from one host every `spacing` seconds."""
        for step in range(int(seconds / spacing)):
            self.loop.at(self.loop.now + step * spacing, self.loop.world, self._probe, name, mode)

    def probe_writes(self, without: str, seconds: float, spacing: float = 0.012) -> None:
        """Write every `spacing` seconds, through all hosts but `without`."""
        others = [name for name in self.names if name != without] or self.names
        for step in range(int(seconds / spacing)):
            name = others[step % len(others)]
            self.loop.at(self.loop.now + step * spacing, self.loop.world, self._probe, name, None)

    def _probe(self, name: str, mode: ReadMode | None) -> None:
        """Make a read, or a write if `mode` is None."""
        host, client = self.hosts[name], self.clients[0]
        if host.up and host.registry is not None and self.busy and client.probing < PROBES_MAX:
            if mode is None:
                self.loop.soon(host.life, client.overwrite_now, host, host.registry)
            else:
                self.loop.soon(host.life, client.read_now, host.registry, mode)

    # -- records --
    def open_call(self, operation: Operation) -> int:
        """Record a call that began. Its outcome is unknown until `close_call`."""
        self.operations.append(operation)
        return len(self.operations) - 1

    def close_call(self, slot: int, operation: Operation) -> None:
        """Record the outcome of a call."""
        self.operations[slot] = operation

    def log(self, name: str, text: str) -> None:
        """Add a line to the run's trace."""
        if len(self.story) < STORY_MAX:
            self.story.append(f"{self.loop.now:9.4f} s  {name:<4} {text}")
