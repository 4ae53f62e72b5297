"""A simulated machine. Its disk and clock persist across restarts of the raftreg process."""

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

from raftreg.consensus.core.raft import Raft
from raftreg.consensus.environment import Environment
from raftreg.consensus.members import Members
from raftreg.consensus.node import RaftNode, RaftSettings
from raftreg.consensus.storage.disk import SyncFailed
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.errors import Halted, StartRefused
from raftreg.registry import Registry
from raftreg.sim.clock import HostClock
from raftreg.sim.disk import Media, SimDisk
from raftreg.sim.environment import SimEnvironment
from raftreg.sim.invariants import Checks, WatchedReplica
from raftreg.sim.loop import SimProcess
from raftreg.sim.network import SimTransport
from raftreg.sim.profiles import Profile
from raftreg.sim.worker_threads import DiskLatency, SimWriter
from raftreg.state import State

DATA = Path("/raftreg-simulated")
TIMEOUT_S = 4.0  # of reads and writes
RESTART_S = 0.3


def address_of(name: str) -> tuple[str, int]:
    return name, 1


class SimulatedHost:
    """A simulated host. `node` and `registry` belong to the running process, and are None while it is down."""

    def __init__(self, cluster: "HostGroup", name: str) -> None:
        self.cluster = cluster
        self.name = name
        rng = cluster.chance.stream("host", name)
        drift = cluster.profile.drift
        self.clock = HostClock(cluster.loop, rng, 1.0 + rng.uniform(-drift, drift))
        self.disk_latency = DiskLatency(cluster.chance.stream("pace", name), cluster.profile.slow_syncs)
        self._disks = 0  # how many disks this host has had
        self.media = self._new_media()
        self.removed_disks: list[Media] = []  # A fault may put one of them back.
        # The running process, or else the last one. Number 0 stands in until the first start.
        self.process = SimProcess(name, 0, self.clock.monotonic)
        self.process.alive = False
        self.node: RaftNode | None = None
        self.registry: Registry | None = None
        self.wires: SimTransport | None = None
        self.stopping = False
        self.troubled_at = 0.0  # when its process last started or exited
        # Runs in each process of this host, once its node has started.
        self.after_start: Callable[[SimulatedHost, Registry], Awaitable[None]] | None = None

    # The names of these attributes in earlier releases.
    life = property(lambda self: self.process)
    pace = property(lambda self: self.disk_latency)
    shelf = property(lambda self: self.removed_disks)

    def _new_media(self) -> Media:
        rng = self.cluster.chance.stream("disk", self.name, self._disks)
        self._disks += 1
        return Media(SimDisk(rng, preallocates=rng.random() < 0.5))

    @property
    def disk(self) -> SimDisk:
        return self.media.disk

    @property
    def raft(self) -> Raft | None:
        """The running process's `Raft`, or None."""
        runner = self.node.runner if self.node is not None else None
        return None if runner is None else runner.raft

    @property
    def up(self) -> bool:
        return self.process.alive

    @property
    def journal(self) -> RaftLog | None:
        """The Raft log of the running process, or of the last one when it exited; None if unknown."""
        raft = self.raft
        return raft.member.log if raft is not None else self.media.journal

    def calm_since(self) -> float:
        """Return the time since which the host has been fault-free. It is in the future during a fault."""
        if not self.process.alive or self.stopping or self.disk.full or self.disk.failing:
            return float("inf")
        if self.cluster.wiped == self.name:
            return float("inf")  # A wiped host is no longer a member.
        return max(self.troubled_at, self.process.paused_until, self.disk_latency.ends_at)

    def make_room(self) -> None:
        """End the disk-full fault."""
        if self.disk.full:
            self.disk.full = False
            self.troubled_at = self.cluster.loop.now

    def mend_disk(self) -> None:
        """End the disk-full and I/O error faults."""
        self.make_room()
        if self.disk.failing:
            self.disk.failing = False
            self.troubled_at = self.cluster.loop.now

    def start(self) -> None:
        """Start a process, unless one runs."""
        if self.process.alive:
            return
        cluster = self.cluster
        loop = self.cluster.loop
        self.process = SimProcess(self.name, self.process.number + 1, self.clock.monotonic)
        self.stopping = False
        self.troubled_at = loop.now
        if "old-copy" in cluster.profile.faults and not self.media.copied:
            self.media.keep_copy()
        cluster.log(self.name, f"starts (life {self.process.number})")
        loop.soon(self.process, self._start)

    def _start(self) -> None:
        cluster = self.cluster
        profile = self.cluster.profile
        settings = self._settings()
        process = self.process
        environment = Environment(
            self.disk,
            lambda _: SimWriter(cluster.loop, self.disk, self.disk_latency),
            lambda delegate, clock, name, *_: self._wire(
                SimTransport(cluster.network, process, delegate, clock, name)
            ),
            exclusive=False,
        )
        replica = WatchedReplica(State(results_max=profile.results_max), cluster.checks, self)
        node = RaftNode(
            settings, replica, self.clock, lambda error: self._on_fatal_error(process, error), environment
        )
        replica.node = node
        self.registry = Registry(
            node,
            replica,
            self.clock,
            node_name=self.name,
            datacenter="dc1",
            write_timeout_s=TIMEOUT_S,
            read_timeout_s=TIMEOUT_S,
        )
        self.node = node
        cluster.loop.spawn(self._run(node))

    def _settings(self) -> RaftSettings:
        """Return the node's settings. Initial members list each other as peers; other hosts join through them.

        A sole initial member bootstraps the cluster only once. With a replaced disk it joins like the others.
        """
        profile = self.cluster.profile
        founders = self.cluster.founders
        bootstraps = self.name in founders and (len(founders) > 1 or self._disks == 1)
        hosts = self.cluster.names if self.name in founders and not bootstraps else founders
        peers = {name: address_of(name) for name in hosts if bootstraps or name != self.name}
        return RaftSettings(
            self.name,
            DATA / self.name,
            address_of(self.name),
            peers if bootstraps else {},
            None,
            election_timeout_min_s=0.15 * profile.timing,
            election_timeout_max_s=0.30 * profile.timing,
            heartbeat_s=0.06 * profile.timing,
            snapshot_entries=profile.snapshot_entries,
            join=() if bootstraps else tuple(peers.values()),
        )

    def _wire(self, transport: SimTransport) -> SimTransport:
        self.wires = transport
        return transport

    async def _run(self, node: RaftNode) -> None:
        try:
            await node.start()
            self.cluster.introduce(self, node.status().id)
            self._check_durability()
        except (StartRefused, SyncFailed) as error:
            self._on_fatal_error(self.process, error)
            return
        if self.after_start is not None and self.registry is not None:
            await self.after_start(self, self.registry)

    def _check_durability(self) -> None:
        """Check that the entries, term and vote that were durable before the restart are still there."""
        before = self.media.journal
        now = self.journal
        if before is None or now is None or now is before or not before.entries or not now.entries:
            return
        for index in range(max(before.first, now.first), before.durable + 1):
            if before.term_at(index) != now.term_at(index):
                text = f"{self.name} had entry {index} of term {before.term_at(index)} on its disk, and starts without"
                self.cluster.checks.violated("kept on disk", text)
        vote = (before.getCurrentTerm(), before.getVotedForNodeId())
        found = (now.getCurrentTerm(), now.getVotedForNodeId())
        if before.wal.synced == before.wal.seq and vote != found:
            self.cluster.checks.violated("kept on disk", f"{self.name} voted {vote}, and starts with {found}")

    # -- ends --
    def _on_fatal_error(self, process: SimProcess, error: BaseException) -> None:
        """Handle a fatal error, which is expected only after a disk fault or if peers reject an old disk copy."""
        if not process.alive:
            return
        self.cluster.log(self.name, f"ends itself: {error}")
        if isinstance(error, Halted):
            self._on_halt(error)
            return
        outdated = self.media.copied and isinstance(error, StartRefused)
        is_disk_fault = (self.disk.failing or self.disk.full) and isinstance(error, OSError | StartRefused)
        if not (outdated or is_disk_fault or isinstance(error, SyncFailed)):
            self.cluster.loop.fail(error)
            return
        broken = isinstance(error, SyncFailed) or self.disk.failing
        rng = self.cluster.chance.stream("broken", self.name, self.process.number)
        self.crash(power=broken and rng.random() < 0.5)
        if outdated:
            self.wipe()  # As an operator would, replace the rejected disk copy.
        self.cluster.loop.after(RESTART_S, self.cluster.revive, self.name)

    def _on_halt(self, error: Halted) -> None:
        """Restart the process, as a supervisor would. Outside a disaster, no fault excuses a halt."""
        if self.cluster.expects_halts:
            self.crash()
            self.cluster.loop.after(RESTART_S, self.cluster.revive, self.name)
        else:
            self.cluster.loop.fail(error)

    def crash(self, *, power: bool = False) -> None:
        """Kill the process, or with `power` cut the host's power."""
        if not self.process.alive:
            return
        self.cluster.log(self.name, "loses power" if power else "is killed")
        self.media.journal = self.journal
        self.media.acted += self.acts
        self.troubled_at = self.cluster.loop.now
        self.process.alive = False
        self.disk.crash(power)
        if self.wires is not None:
            self.wires.stopping = True
            self.cluster.network.down(self.wires, silent=power)
        self.node = self.registry = self.wires = None

    def stop_orderly(self) -> None:
        """Stop the process as SIGTERM does, then start another."""
        if self.process.alive and self.node is not None:
            self.cluster.log(self.name, "is stopped")
            self.cluster.loop.soon(self.process, self._begin_stop)

    def _begin_stop(self) -> None:
        self.cluster.loop.spawn(self._stop())

    async def _stop(self) -> None:
        node = self.node
        registry = self.registry
        if node is None or registry is None:
            return
        self.stopping = True
        await registry.stop()
        await node.stop()
        self.crash(power=False)
        self.cluster.loop.after(RESTART_S, self.cluster.revive, self.name)

    @property
    def acts(self) -> bool:
        """Whether the running process has been admitted to act as its member."""
        peers = self.node._peers if self.node is not None else None
        return peers is not None and peers.cluster_peers is not None and peers.cluster_peers.admission.acts

    def wipe(self) -> None:
        """Replace the disk with an empty one. The process must be down."""
        self.put_in(self._new_media())

    def put_in(self, media: Media) -> None:
        """Replace the disk, and keep the old one in `removed_disks`. The process must be down."""
        self.removed_disks.append(self.media)
        self.media = media

    def pause(self, seconds: float, *, suspended: bool) -> None:
        """Pause the process. With `suspended` the whole machine sleeps, which stops its monotonic clock."""
        now = self.cluster.loop.now
        if self.process.alive and self.process.paused_until <= now:
            self.cluster.log(
                self.name, f"{'is suspended' if suspended else 'stands still'} for {seconds:.3f} s"
            )
            self.process.paused_until = now + seconds
            if suspended:
                self.clock.suspended_s += seconds


class _MemberChecks(Protocol):
    moved_at_s: float

    @property
    def newest(self) -> Members | None: ...

    def live(self) -> list[Members]: ...


class _Progress(Protocol):
    def most_stable_majority(self) -> tuple[float, tuple[str, ...]]: ...


class HostGroup(SimEnvironment):
    """The base of `Cluster` that has the hosts. Clients and periodic checks depend on no more than this."""

    member_checks: _MemberChecks
    progress: _Progress

    def __init__(self, seed: int, profile: Profile, rules: frozenset[str] | None = None) -> None:
        super().__init__(seed, profile)
        self.checks = Checks(self, rules)
        self.hosts = {name: SimulatedHost(self, name) for name in self.names}
        self.founders = self.names[: profile.founders or None]  # the initial members
        self.expects_halts = False  # set by `disasters`
        self.doors = list(self.founders)  # the hosts that clients call
        # Member id -> the disk with its persistent Raft state, and the host that has or had it.
        self.places: dict[str, tuple[SimulatedHost, Media]] = {}

    @abstractmethod
    def write_at(self, name: str, count: int) -> None: ...

    def running_logs(self) -> list[tuple[str, RaftLog]]:
        return [
            (one.name, one.raft.member.log) for one in self.hosts.values() if one.up and one.raft is not None
        ]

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
        host, media = self.places.get(member, (None, None))
        return host if host is not None and host.media is media else None

    def revive(self, name: str) -> None:
        self.hosts[name].start()
