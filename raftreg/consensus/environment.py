"""What is around a member: disk, threads, sockets, and its callbacks. The simulation replaces all of it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from raftreg.clock import Clock
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.transport import Delegate, TcpTransport
from raftreg.consensus.storage.disk import Disk, RealDisk
from raftreg.consensus.storage.disk_thread import DiskThread, RealDiskThread
from raftreg.structs import FrozenStruct
from raftreg.versions import Range

Address = tuple[str, int]
Jobs = Callable[[Callable[[], object], Callable[[object], None]], None]
"""(work, done): run `work` in another thread, then `done` on the loop with its result or the exception it raised."""


class Timing(FrozenStruct, frozen=True):
    """Seconds. `lease_s` is how long a member that heard its leader votes for no other one, come what may."""

    election_min_s: float = 0.15
    election_max_s: float = 0.30
    heartbeat_s: float = 0.06
    lease_s: float = 0.03

    @property
    def follow_up_s(self) -> float:
        """How soon a heartbeat follows the last entries."""
        return self.heartbeat_s / 4


def _nothing(*_: object) -> None:
    """Do nothing."""


class Callbacks(FrozenStruct, frozen=True):
    """How a member acts on what is around it: one function each.

    The node makes the bundle, and the runner puts its own functions in the place of `jobs`, `rest` and `want_...`.
    """

    clock: Clock
    send: Callable[[str, list[Any]], bool]
    # What was sent leaves now, not at the end of the turn.
    flush: Callable[[], None] = _nothing
    # The role or the leader changed.
    on_change: Callable[[], None] = _nothing
    # The member set in use, the committed one, or the feature level is another one.
    on_members: Callable[[], None] = _nothing
    # A node outside the committed member set requests votes.
    on_outsider: Callable[[str], None] = _nothing
    # Member id -> host:port, as far as this node knows them.
    addresses: Callable[[], Mapping[str, str]] = dict
    # The feature levels that a connected process knows, None if it is not connected.
    levels_of: Callable[[str], Range | None] = _nothing
    jobs: Jobs = _nothing
    # A long job calls it between two pieces of its work, to leave the machine to others for a moment.
    rest: Callable[[], None] = _nothing
    want_tick: Callable[[], None] = _nothing
    want_sync: Callable[[], None] = _nothing
    # Asks for `Raft.advance`. Without it the member asks for a tick, which does that too.
    want_advance: Callable[[], None] | None = None


class Transport(Protocol):
    """What the node uses of a transport; see `raftreg.consensus.network.transport.TcpTransport`."""

    async def start(self) -> None:
        """Listen and dial."""
        ...

    async def stop(self) -> None:
        """Close everything."""
        ...

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        """False if not connected, or if too much waits."""
        ...

    def flush(self) -> None:
        """Write what `send` took in this turn."""
        ...

    def has_room(self, member_id: str) -> bool:
        """Whether at most half of its send buffer is filled."""
        ...

    def connected(self) -> set[str]:
        """Members with a live connection."""
        ...

    def last_heard(self, member_id: str) -> float | None:
        """When something came from a member."""
        ...

    def aim(self, targets: Iterable[DialTarget]) -> None:
        """Dial these from now on, and no others."""
        ...

    def reset(self, member_id: str) -> None:
        """Close the connection to a member; a new one is tried at once."""
        ...


MakeTransport = Callable[[Delegate, Clock, str, Address, ClusterKeys], Transport]
"""(delegate, clock, own name, address to listen on, cluster keys) -> transport, not started."""


def _sockets(
    delegate: Delegate,
    clock: Clock,
    name: str,
    listen: Address,
    keys: ClusterKeys,
) -> Transport:
    return TcpTransport(delegate, clock, name=name, listen=listen, key=keys)


class Environment(FrozenStruct, frozen=True):
    """`writer` makes a worker for blocking disk work, by the name of its thread. `exclusive`: take the lock file."""

    disk: Disk
    writer: Callable[[str], DiskThread]
    wires: MakeTransport
    exclusive: bool = True


def real_environment() -> Environment:
    """This machine's file systems, threads and sockets."""
    return Environment(RealDisk(), RealDiskThread, _sockets)
