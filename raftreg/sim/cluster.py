"""A simulated cluster: event loop, network, hosts, clients, and the history of their calls."""

from raftreg.consensus.members import Members
from raftreg.registry.read_cache import ReadMode
from raftreg.sim.clients import Locker, SimulatedClient, Watcher
from raftreg.sim.configuration_client import ConfigurationClient
from raftreg.sim.fleet import Fleet
from raftreg.sim.host import HostGroup
from raftreg.sim.member_checks import MemberChecks
from raftreg.sim.operator import Operator
from raftreg.sim.profiles import Profile
from raftreg.sim.progress import ClusterProgress
from raftreg.sim.token_client import TokenClient

PROBES_MAX = 12  # concurrent extra calls


class Cluster(HostGroup):
    """All components of one simulation run."""

    progress: ClusterProgress
    member_checks: MemberChecks

    def __init__(self, seed: int, profile: Profile, rules: frozenset[str] | None = None) -> None:
        super().__init__(seed, profile, rules)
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

    def members(self) -> Members | None:
        """Return the configuration of the leader, else the newest committed one."""
        leader = self.leader()
        raft = self.hosts[leader].raft if leader is not None else None
        return self.member_checks.newest if raft is None else raft.member.members

    def write_at(self, name: str, count: int) -> None:
        """Make some writes through one host, whatever their outcome."""
        host = self.hosts[name]
        for number in range(count):
            if host.up and host.registry is not None:
                self.loop.soon(
                    host.process, self.clients[number % len(self.clients)].write_now, host, host.registry
                )

    def elected(self, name: str) -> None:
        """Send reads to a new leader at once, and resume the faults that wait for an election."""
        self.probe_reads(name, 0.008, 0.001)
        waiting = self.when_elected
        self.when_elected = []
        for callback in waiting:
            self.loop.soon(self.loop.world, callback, name)

    def probe_reads(
        self, name: str, seconds: float, spacing: float = 0.006, mode: ReadMode = "default"
    ) -> None:
        """Read from one host every `spacing` seconds."""
        for step in range(int(seconds / spacing)):
            self.loop.after(step * spacing, self._probe, name, mode)

    def probe_writes(self, without: str, seconds: float, spacing: float = 0.012) -> None:
        """Write every `spacing` seconds, through all hosts but `without`."""
        others = [name for name in self.names if name != without] or self.names
        for step in range(int(seconds / spacing)):
            name = others[step % len(others)]
            self.loop.after(step * spacing, self._probe, name, None)

    def _probe(self, name: str, mode: ReadMode | None) -> None:
        """Make a read, or a write if `mode` is None."""
        host = self.hosts[name]
        client = self.clients[0]
        if host.up and host.registry is not None and self.busy and client.probing < PROBES_MAX:
            if mode is None:
                self.loop.soon(host.process, client.overwrite_now, host, host.registry)
            else:
                self.loop.soon(host.process, client.read_now, host.registry, mode)
