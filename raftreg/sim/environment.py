"""What all components of a simulated cluster share: event loop, network, randomness, and the records of the run."""

from abc import ABC, abstractmethod
from collections.abc import Callable

from raftreg.checkers.history import ObservedRead, Operation, WatchedRead
from raftreg.checkers.randomness import RandomStreams
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.sim.loop import SimLoop
from raftreg.sim.network import Network
from raftreg.sim.profiles import Profile

TRACE_MAX = 400  # lines


class SimEnvironment(ABC):
    """The base of `Cluster` that depends on no host."""

    def __init__(self, seed: int, profile: Profile) -> None:
        self.profile = profile
        self.chance = RandomStreams(seed)
        self.loop = SimLoop(self.chance.stream("loop"))  # type: ignore[abstract]  # The missing methods are not used.
        self.names = [f"n{number + 1}" for number in range(profile.hosts)]
        self.network = Network(self.loop, self.chance, self.names, profile.weather)
        self.network.send_limit = profile.send_limit
        self.network.silence_s *= profile.timing
        self.operations: list[Operation] = []
        self.sightings: list[ObservedRead] = []
        self.watches: list[WatchedRead] = []
        self.ledger: list[tuple[str, bool]] = []  # (key, whether its write was acknowledged)
        self.acknowledged = self.reads = 0
        self.busy = True  # clients may start calls
        self.wiped: str | None = None
        self.trapped: str | None = None  # the host that crashes when it next acknowledges a write
        self.when_elected: list[Callable[[str], None]] = []  # each is called once
        # each is called once, when a host starts writing a snapshot
        self.on_snapshot: list[Callable[[str], None]] = []
        self.story: list[str] = []

    @abstractmethod
    def journal_of(self, member: str) -> RaftLog | None: ...

    @abstractmethod
    def running_logs(self) -> list[tuple[str, RaftLog]]: ...

    @abstractmethod
    def elected(self, name: str) -> None: ...

    def monotonic(self) -> float:
        """Return the clock of the host whose callback runs, for pysyncobj."""
        monotonic = self.loop.life.monotonic
        return self.loop.now if monotonic is None else monotonic()

    def copied(self, name: str) -> None:
        """Resume the faults that wait for a host to write a snapshot."""
        waiting = self.on_snapshot
        self.on_snapshot = []
        for callback in waiting:
            self.loop.soon(self.loop.world, callback, name)

    # -- records --
    def open_call(self, operation: Operation) -> int:
        """Record a call that began. Its outcome is unknown until `close_call`."""
        self.operations.append(operation)
        return len(self.operations) - 1

    def close_call(self, slot: int, operation: Operation) -> None:
        self.operations[slot] = operation

    def log(self, name: str, text: str) -> None:
        """Add a line to the run's trace."""
        if len(self.story) < TRACE_MAX:
            self.story.append(f"{self.loop.now:9.4f} s  {name:<4} {text}")
