"""A member's dependencies: disk, threads, sockets and callbacks. The simulation replaces all of them."""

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
    """Timeouts in seconds. After hearing from its leader, a member grants no vote for `lease_s`."""

    election_min_s: float = 0.15
    election_max_s: float = 0.30
    heartbeat_s: float = 0.06
    lease_s: float = 0.03

    @property
    def follow_up_s(self) -> float:
        """The delay of the first heartbeat after sending entries."""
        return self.heartbeat_s / 4


def _nothing(*_: object) -> None: ...


class Callbacks(FrozenStruct, frozen=True):
    """The functions through which a member acts on its environment.

    The node creates them, and the runner fills in `jobs`, `rest` and the `want_*` fields.
    """

    clock: Clock
    send: Callable[[str, list[Any]], bool]
    # Write queued messages now instead of at the end of the loop iteration.
    flush: Callable[[], None] = _nothing
    # The role or the leader changed.
    on_change: Callable[[], None] = _nothing
    # The active or committed configuration, or the feature level, changed.
    on_members: Callable[[], None] = _nothing
    # A node outside the committed member set requests votes.
    on_outsider: Callable[[str], None] = _nothing
    # Member id -> host:port, as far as this node knows them.
    addresses: Callable[[], Mapping[str, str]] = dict
    # The feature levels that a peer supports, or None if it is not connected.
    levels_of: Callable[[str], Range | None] = _nothing
    jobs: Jobs = _nothing
    # Long jobs call this between chunks to yield the CPU.
    rest: Callable[[], None] = _nothing
    want_tick: Callable[[], None] = _nothing
    want_sync: Callable[[], None] = _nothing
    # Schedules `Raft.advance`. If None, the member requests a full tick instead.
    want_advance: Callable[[], None] | None = None


class Transport(Protocol):
    """The transport interface. `raftreg.consensus.network.transport.TcpTransport` documents the methods."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def send(self, member_id: str, message: Sequence[Any]) -> bool:
        """Return False if the member is disconnected or its send buffer is full."""

    def flush(self) -> None: ...

    def has_room(self, member_id: str) -> bool: ...

    def connected(self) -> set[str]: ...

    def last_heard(self, member_id: str) -> float | None: ...

    def aim(self, targets: Iterable[DialTarget]) -> None:
        """Set the peers to dial."""

    def reset(self, member_id: str) -> None:
        """Close the connection to a member and redial."""


MakeTransport = Callable[[Delegate, Clock, str, Address, ClusterKeys], Transport]
"""(delegate, clock, own name, address to listen on, cluster keys) -> transport, not started."""


def _sockets(delegate: Delegate, clock: Clock, name: str, listen: Address, keys: ClusterKeys) -> Transport:
    return TcpTransport(delegate, clock, name=name, listen=listen, key=keys)


class Environment(FrozenStruct, frozen=True):
    """`writer` creates a disk worker with the given thread name. `exclusive` locks the data directory."""

    disk: Disk
    writer: Callable[[str], DiskThread]
    wires: MakeTransport
    exclusive: bool = True


def real_environment() -> Environment:
    return Environment(RealDisk(), RealDiskThread, _sockets)
