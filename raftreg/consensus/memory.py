"""An in-memory, single-node implementation of `Consensus`, for `raftreg dev` and tests."""

from collections.abc import Awaitable, Callable, Iterator

from raftreg import versions
from raftreg.clock import Clock
from raftreg.consensus import MemberChange, PeerStatus, StateMachine, Status
from raftreg.consensus.member_calls import MemberCalls
from raftreg.errors import Fatal, NoLeader, NotLeader, Refused

_TERM = 1
_INCARNATION_BYTES = 16
_NO_PEERS_ERROR = (
    "an in-memory node cannot have peers: start `raftreg agent` with --data-dir for a cluster that can grow"
)


class LocalConsensus:
    """A single node that is always the leader. Proposals are applied before `propose` returns."""

    def __init__(
        self,
        machine: StateMachine,
        clock: Clock,
        name: str = "dev",
        address: str = "127.0.0.1:8300",
        on_fatal: Callable[[BaseException], None] | None = None,
    ) -> None:
        """`on_fatal` is called with a state machine error before that is raised."""
        self._machine = machine
        self._id = f"{name}.{clock.token(_INCARNATION_BYTES).hex()}"
        self._on_fatal = on_fatal
        self._name = name
        self._address = address
        self.member_calls = MemberCalls(clock, send=lambda member, message: False)
        self._index = 0
        self._running = False
        self._handler: Callable[[str, bytes], Awaitable[bytes]] | None = None
        self._callbacks: list[Callable[[], None]] = []

    async def start(self) -> None:
        self._running = True
        self._notify()

    async def stop(self) -> None:
        self._running = False
        self._notify()

    async def propose(self, data: bytes) -> tuple[int, object]:
        if not self._running:
            raise NotLeader("not started")
        self._index += 1
        try:
            return self._index, self._machine.apply(self._index, data)
        except Exception as error:
            fatal = Fatal(f"applying entry {self._index} failed: {error!r}")
            if self._on_fatal is not None:
                self._on_fatal(fatal)
            raise fatal from error

    def read_index_now(self) -> int | None:
        return self._index if self._running else None

    async def read_index(self, *, confirm: bool = False) -> int:
        if not self._running:
            raise NoLeader("not started")
        return self._index

    async def wait_applied(self, index: int) -> None:
        if index > self._index:
            raise ValueError(f"index {index} was never handed out")

    async def call_leader(self, data: bytes) -> bytes:
        if not self._running or self._handler is None:
            raise NoLeader("not started")
        try:
            return await self._handler(self._name, data)
        except NotLeader as error:
            raise NoLeader(str(error)) from error

    def serve_calls(self, handler: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        self._handler = handler

    async def change_members(self, change: MemberChange) -> int:
        raise self._no_peers_error()

    async def transfer_leadership(self, to: str | None = None) -> str:
        raise self._no_peers_error()

    def join(self, address: tuple[str, int]) -> None:
        raise self._no_peers_error()

    def _no_peers_error(self) -> Refused | NotLeader:
        return Refused(409, _NO_PEERS_ERROR) if self._running else NotLeader("not started")

    def unapplied(self) -> Iterator[bytes]:
        return iter(())

    def on_change(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def has_leader(self) -> bool:
        return self._running

    def is_removed(self) -> bool:
        return False

    def status(self) -> Status:
        leads = self._running
        return Status(
            id=self._id,
            name=self._name,
            role="leader" if leads else "starting",
            term=_TERM,
            leader_id=self._id if leads else None,
            leader_name=self._name if leads else None,
            leader_address=self._address if leads else None,
            commit_index=self._index,
            applied_index=self._index,
            last_index=self._index,
            durable_index=self._index,
            snapshot_index=0,
            cluster_id="",
            leader_contact_s=0.0,
            peers=(
                PeerStatus(
                    *(self._id, self._name, self._address, True, True, 0.0, self._index),
                    levels=(versions.LEVEL_MIN, versions.LEVEL_MAX),
                ),
            ),
            level=self._machine.level(),
        )

    def _notify(self) -> None:
        for callback in self._callbacks:
            callback()
