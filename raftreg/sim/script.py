"""A scripted cluster, which does only what a script commands, on a fault-free network.

Hosts campaign only on command, there are no background clients or slow disks, and each packet takes 1 ms. The usual
invariants are checked, and a violation is raised.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from raftreg.consensus import MemberChange, messages
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import Members, name_of
from raftreg.errors import RaftregError
from raftreg.registry import ReadOptions
from raftreg.sim.cluster import Cluster
from raftreg.sim.host import SimulatedHost
from raftreg.sim.invariants import Violation
from raftreg.sim.member_checks import watching_members
from raftreg.sim.mutants.mutant import MUTANTS
from raftreg.sim.network import NetworkConditions
from raftreg.sim.patches import Patches
from raftreg.sim.probe import watching
from raftreg.sim.profiles import MembershipBounds, Profile
from raftreg.sim.run import quietly, small_sizes
from raftreg.state.commands import KVSet
from raftreg.state.queries import KVGet

STEP_TIMEOUT_S = 8.0
PACKET_S = 0.001
PROFILE = Profile(
    "script",
    membership=MembershipBounds(voters_min=1, wanted=1),
    clients=1,
    watchers=0,
    slow_syncs=0.0,
    drift=0.0,
    weather=NetworkConditions(PACKET_S, 0.0, late=0.0, loss=0.0),
    snapshot_entries=1000,
)


class Script:
    """Controls a scripted cluster of hosts n1, n2, ... The first `profile.founders` are the initial members."""

    def __init__(self, profile: Profile, rules: frozenset[str] | None = None, seed: int = 0) -> None:
        self.cluster = Cluster(seed, profile, rules)
        self.cluster.busy = False  # only the script makes calls
        self.loop = self.cluster.loop
        self.network = self.cluster.network
        self.campaigners: set[str] = set(self.cluster.names)
        self.answers: list[str] = []  # the outcome of each membership change, in order of completion
        self.results: list[object] = []  # the result of each acknowledged write, in that order

    # -- time --
    def run(self, seconds: float) -> None:
        """Advance simulated time, and raise any violation."""
        self.loop.run_until(self.loop.now + seconds)
        if self.loop.failure is not None:
            raise self.loop.failure

    def until(self, true: Callable[[], bool], what: str) -> None:
        """Advance time until the condition holds. Raises Violation after STEP_TIMEOUT_S."""
        end = self.loop.now + STEP_TIMEOUT_S
        while not true():
            self.run(PACKET_S / 2)
            if self.loop.now > end:
                raise Violation("liveness", f"timed out waiting for: {what}")

    # -- hosts --
    def raft(self, name: str) -> Raft:
        raft = self.cluster.hosts[name].raft
        assert raft is not None
        return raft

    def id(self, name: str) -> str:
        """Return the member id on the disk of a host."""
        member = self.cluster.hosts[name].media.member
        assert member is not None
        return member

    def members(self, name: str) -> Members:
        """Return the configuration that a host uses."""
        return self.raft(name).member.members

    def voters(self, name: str) -> set[str]:
        """Return the names of the voters in the configuration that a host uses."""
        return {name_of(voter) for voter in self.members(name).voters}

    def begin(self, leader: str = "n1") -> None:
        """Bootstrap the cluster, wait until all hosts are connected, and elect a leader."""
        self.cluster.begin()
        hosts = self.cluster.hosts.values()
        self.campaigners = {leader}
        self.until(lambda: all(host.raft is not None for host in hosts), "a cluster")
        self.until(lambda: all(host.acts for host in hosts), "that all act")
        self.elect(leader)
        self.run(0.2)

    def restart(self, *names: str) -> None:
        """Kill and restart the hosts' processes."""
        for name in names:
            self.kill(name)
        for name in names:
            self.start(name)

    def kill(self, name: str) -> None:
        """Kill a process. Everything that it wrote is on its disk."""
        self.cluster.hosts[name].crash(power=False)

    def wipe(self, name: str) -> None:
        """Kill a process, and replace its disk with an empty one."""
        self.kill(name)
        self.cluster.hosts[name].wipe()

    def start(self, name: str) -> None:
        """Start a process, and wait until it is admitted as its member."""
        host = self.cluster.hosts[name]
        host.start()
        self.until(lambda: host.acts, f"that {name} acts")

    # -- network --
    def cut(self, one: str, *others: str, way: str = "both") -> None:
        """Cut the paths between one host and each of the others. `way` "out" cuts only the direction from that host."""
        for other in others:
            self.network.cut(one, other)
            if way == "both":
                self.network.cut(other, one)

    def mend(self, one: str, *others: str) -> None:
        """Undo `cut`."""
        for other in others:
            self.network.mend(one, other)
            self.network.mend(other, one)

    def isolate(self, name: str) -> None:
        """Cut all paths of a host."""
        self.cut(name, *(other for other in self.cluster.names if other != name))

    # -- requests to nodes --
    def campaign(self, name: str, *, others_forget: bool = True) -> None:
        """Expire a host's election timeout.

        Unless `others_forget` is False, all hosts also forget their last contact with a leader.
        """
        self.campaigners = {name}
        for host in self.cluster.hosts.values():
            if host.raft is not None and (others_forget or host.name == name):
                host.raft.election.leader_contact = -1e9
        raft = self.raft(name)
        raft.election.deadline = 0.0
        self.loop.soon(self.cluster.hosts[name].process, raft.member.want_tick)

    def elect(self, name: str) -> None:
        """Make a host campaign until it wins. Raises Violation after STEP_TIMEOUT_S."""
        end = self.loop.now + STEP_TIMEOUT_S
        while not self.raft(name).member.leading:
            self.campaign(name)
            self.run(0.05)
            if self.loop.now > end:
                raise Violation("liveness", f"{name} is not elected")

    def loses(self, name: str, seconds: float = 2.0) -> bool:
        """Return whether a host is never elected, however often it campaigns."""
        end = self.loop.now + seconds
        while self.loop.now < end:
            self.campaign(name)
            self.run(0.05)
            if self.raft(name).member.leading:
                return False
        return True

    def change(self, leader: str, kind: str, name: str, old: str = "") -> None:
        """Request a member change from a leader. `name` is that of a host, `old` a member id."""
        host = self.cluster.hosts[leader]
        change = MemberChange(kind, self.id(name), old)  # type: ignore[arg-type]  # one of the kinds
        self.loop.soon(host.process, self._begin_change, host, change)
        self.run(PACKET_S / 10)

    def _begin_change(self, host: SimulatedHost, change: MemberChange) -> None:
        self.loop.spawn(self._do_change(host, change))

    async def _do_change(self, host: SimulatedHost, change: MemberChange) -> None:
        assert host.node is not None
        try:
            await host.node.change_members(change)
        except RaftregError as error:
            self.answers.append(f"{type(error).__name__}: {error}")
        else:
            self.answers.append("done")

    def changed(self, leader: str, kind: str, name: str, old: str = "") -> None:
        """Retry a membership change until it succeeds."""
        end = self.loop.now + STEP_TIMEOUT_S
        while True:
            count_before = len(self.answers)
            self.change(leader, kind, name, old)
            self.until(lambda: len(self.answers) > count_before, f"an answer to {kind} {name}")  # noqa: B023  # called at once
            if self.answers[-1] == "done":
                return
            if self.loop.now > end:
                raise Violation("liveness", f"{kind} {name}: {self.answers[-1]}")
            self.run(0.05)

    def write(
        self, name: str, key: str = "x", value: bytes = b"y", cas: int | None = None
    ) -> Callable[[], bool]:
        """Start a write through a host, and return a function that checks whether it was acknowledged.

        Its result is appended to `results`.
        """
        host = self.cluster.hosts[name]
        checks = self.cluster.checks
        acknowledged: list[bool] = []

        async def put() -> None:
            assert host.registry is not None
            try:
                result = await host.registry.write(KVSet(key, value, cas=cas))
            except RaftregError:
                return
            self.results.append(result.value)
            checks.acked_index = max(checks.acked_index, result.index)
            acknowledged.append(True)

        self.loop.soon(host.process, lambda: self.loop.spawn(put()))
        self.run(PACKET_S / 10)
        return lambda: bool(acknowledged)

    def read(self, name: str) -> None:
        """Start a read with default consistency, and check that it reflects all earlier acknowledged writes."""
        host = self.cluster.hosts[name]
        checks = self.cluster.checks
        needed = checks.acked_index

        async def get() -> None:
            assert host.registry is not None
            try:
                await host.registry.read(KVGet("x"), ReadOptions())
            except RaftregError:
                return
            at = host.registry.state.index
            if at < needed:
                checks.violated("stale read", f"{name} answers at {at}; {needed} was acknowledged")

        self.loop.soon(host.process, lambda: self.loop.spawn(get()))
        self.run(PACKET_S / 10)

    def when_sent(self, kind: str, name: str, then: Callable[[], None], delay: float = 0.0) -> None:
        """Call a function some time after a host next sends a message of that kind."""
        when = self.loop.at

        def soon() -> None:
            when(self.loop.now + delay, self.loop.world, then)

        self.network.when_sent.append((kind, name, soon))


VOTE_ASK = messages.REQUEST_VOTE


@contextmanager
def directed(
    profile: Profile, mutant: str | None = None, rules: frozenset[str] | None = None, seed: int = 0
) -> Iterator[Script]:
    """Yield a cluster for a script. A mutant removes one safeguard."""
    script = Script(profile, rules, seed)
    patches = small_sizes()
    if mutant is not None:
        MUTANTS[mutant].apply(patches)
    with ExitStack() as stack:
        stack.enter_context(quietly())
        stack.enter_context(patches)
        stack.enter_context(watching(script.cluster.checks, script.cluster.monotonic))
        stack.enter_context(watching_members(script.cluster.member_checks))
        stack.enter_context(_forced_campaigns(script))
        try:
            yield script
        finally:
            script.loop.drop_everything()


def _forced_campaigns(script: Script) -> Patches:
    """Return patches that keep hosts from campaigning, unless the script or a transfer of leadership says so."""
    tick: Any = Election.tick

    def campaign(election: Election) -> None:
        name = name_of(election.member.id)
        if not election.member.leading and election._timeout_now is None and name not in script.campaigners:
            election.deadline = election.member.now() + 1.0
        tick(election)

    patches = Patches()
    patches.put(Election, "tick", campaign)
    return patches
