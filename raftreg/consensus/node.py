"""The production implementation of `Consensus`: one cluster member on real disks and sockets.

start:  open the data directory -> bootstrap (first start only) -> recover -> runner -> listen and dial
stop:   transfer leadership -> flush the log -> close connections
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.consensus import MemberChange, StateMachine, Status, VoterClocks
from raftreg.consensus import messages as m
from raftreg.consensus.cluster.cluster_peers import PeerActions
from raftreg.consensus.cluster.identity import DataDir, halted_error, is_unused, open_data_dir
from raftreg.consensus.cluster.peer_clocks import INTERVAL_S, PeerClocks
from raftreg.consensus.cluster.peers import Peers
from raftreg.consensus.environment import Callbacks, Environment, Transport, real_environment
from raftreg.consensus.member_calls import MemberCalls
from raftreg.consensus.members import Members
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.settings import RaftSettings
from raftreg.consensus.status import known_leader, starting_status, status_of
from raftreg.consensus.storage.disk import SyncFailed
from raftreg.errors import Diverged, Fatal, NewerFormat, NoLeader, NotLeader, Refused, StartRefused
from raftreg.versions import ENCRYPTION, Range

__all__ = ["RaftNode", "RaftSettings"]

_log = logging.getLogger(__name__)
_READ_TIMEOUT_ELECTIONS = 2.0
NO_CLUSTER = (
    "{path}: belongs to no cluster yet. If this node has lost its data, or its cluster exists already, pass "
    "`--join HOST:PORT` of a member. To form a cluster that is new and empty, pass `--peers NAME=HOST:PORT,...` to "
    "each node, or first run `raftreg init --node {name} --data-dir {path}`."
)

Handler = Callable[[str, bytes], Awaitable[bytes]]


class RaftNode:
    """Implements `raftreg.consensus.Consensus`. `on_fatal` is called when the process must exit."""

    def __init__(
        self,
        settings: RaftSettings,
        machine: StateMachine,
        clock: Clock,
        on_fatal: Callable[[BaseException], None],
        environment: Environment | None = None,
    ) -> None:
        self.settings = settings
        self.machine = machine
        self.clock = clock
        self.on_fatal = on_fatal
        # `cluster_keys.replace` rotates the keys at runtime.
        self.cluster_keys = ClusterKeys([settings.cluster_key or b"", *settings.other_cluster_keys])
        self._environment = environment or real_environment()
        self.runner: RaftRunner | None = None
        self._data_dir: DataDir | None = None
        self._transport: Transport | None = None
        self._peers: Peers | None = None
        self._handler: Handler | None = None
        self._callbacks: list[Callable[[], None]] = []
        self._clocks = PeerClocks(clock, self._send)
        self.member_calls = MemberCalls(clock, self._send_member)
        self._stopping = False

    # Lifecycle.
    async def start(self) -> None:
        """Recover from disk and connect to the cluster. Raises StartRefused if an operator has to act."""
        settings = self.settings
        self._loop = asyncio.get_running_loop()
        if self._has_no_peers() and is_unused(settings.data_dir, self._environment.disk):
            raise StartRefused(self._no_cluster_text())
        data_dir = self._data_dir = open_data_dir(
            settings.data_dir,
            settings.name,
            self.clock,
            disk=self._environment.disk,
            exclusive=self._environment.exclusive,
        )
        self._peers = Peers(
            settings,
            data_dir,
            PeerActions(self._send, self._reset, self._set_targets, self._work_later, self.clock.now),
            self._adopt,
            self._run_or_exit,
            self._exit,
            self._clocks,
        )
        self.cluster_keys.allows_plaintext = not data_dir.identity.encrypted
        transport = self._environment.wires(
            self._peers, self.clock, settings.name, settings.listen, self.cluster_keys
        )
        if data_dir.identity.genesis is not None:
            self._begin(data_dir.identity.genesis)
        elif self._has_no_peers():
            raise StartRefused(self._no_cluster_text())
        self._transport = transport
        self._peers.take_aim()
        await self._transport.start()
        if self.runner is None:
            self._run_or_exit(self._peers.try_genesis)

    def _has_no_peers(self) -> bool:
        return not self.settings.peers and not self.settings.join

    def _no_cluster_text(self) -> str:
        return NO_CLUSTER.format(path=self.settings.data_dir, name=self.settings.name)

    async def stop(self) -> None:
        """Transfer leadership, flush, and close. Safe to call twice, and after a start that failed."""
        if self._stopping:
            return
        self._stopping = True
        self._notify_change()
        if self.runner is not None:
            await self.runner.operations.resign()
            await self.runner.close()
            await self.member_calls.stop()
        if self._transport is not None:
            await self._transport.stop()
        if self._data_dir is not None:
            await self._data_dir.close()

    def _begin(self, genesis: bytes) -> None:
        """Recover from disk and start Raft, once the genesis entry is known."""
        assert self._data_dir is not None
        assert self._peers is not None
        callbacks = Callbacks(
            clock=self.clock,
            send=self._send_member,
            flush=self._flush,
            on_change=self._notify_change,
            on_members=self._members_changed,
            on_outsider=self._announce_changes,
            addresses=self._addresses,
            levels_of=self._levels_of,
        )
        self.runner = RaftRunner(
            self.settings,
            self._data_dir.identity.member_id,
            genesis,
            self.machine,
            callbacks,
            loop=self._loop,
            environment=self._environment,
            has_room=self._has_room,
            guarded=self._run_or_exit,
            on_fatal=self.on_fatal,
        )
        self.runner.calls.handler = self._handler
        self.runner.route_member_calls(self.member_calls)
        self._data_dir.log_begins()
        self._peers.begun(self.runner)
        self._disable_plaintext()
        self._every_second()

    def _every_second(self) -> None:
        assert self.runner is not None
        assert self._peers is not None
        assert self._peers.cluster_peers is not None
        self.runner.raft.commit_records.tick()
        self._peers.cluster_peers.histories.report_to_all()
        self._clocks.measure()
        self._work_later(INTERVAL_S, self._every_second)

    def _adopt(self, genesis: bytes, created_locally: bool) -> None:
        """On first start, persist and forward the genesis entry, then reconnect with the new cluster id.

        The node that created the entry keeps its connections open, so that the entry is delivered.
        """
        assert self._data_dir is not None
        assert self._transport is not None
        if self._stopping:
            return  # Nothing would close a runner started now. Peers resend the genesis on the next start.
        try:
            members = Members.decode(genesis)
        except NewerFormat as newer:
            _log.error("the cluster was made by %s: upgrade raftreg on this node, then it joins", newer)
            return
        if members is None:
            raise Fatal("a peer sent an invalid genesis entry")
        self._data_dir.save_genesis(genesis, members.cluster_id)
        connected = self._transport.connected()
        for member in connected:
            self._send(member, [m.GENESIS, genesis])
        self._begin(genesis)
        if not created_locally:
            for member in connected:
                self._transport.reset(member)

    def _send(self, member: str, message: list[Any]) -> bool:
        return self._transport is not None and self._transport.send(member, message)

    def _flush(self) -> None:
        if self._transport is not None:
            self._transport.flush()

    def _send_member(self, member: str, message: list[Any]) -> bool:
        """Send a Raft message, but only if this process has been admitted as a member with that peer."""
        peers = self._peers
        transport = self._transport
        if peers is None or transport is None:
            return False
        return peers.act_together(member) and transport.send(member, message)

    def _reset(self, member: str) -> None:
        if self._transport is not None:
            self._transport.reset(member)

    def _set_targets(self, targets: Iterable[DialTarget]) -> None:
        if self._transport is not None:
            self._transport.aim(targets)

    def _work_later(self, seconds: float, work: Callable[[], object]) -> None:
        self._loop.call_later(seconds, lambda: None if self._stopping else self._run_or_exit(work))

    def _members_changed(self) -> None:
        self._disable_plaintext()
        if self._peers is not None and self._peers.cluster_peers is not None and not self._stopping:
            self._peers.cluster_peers.changed()

    def _disable_plaintext(self) -> None:
        """With a cluster key, permanently reject plaintext peers once all members support TLS."""
        keys = self.cluster_keys
        level = self.machine.level()
        if keys.accepted and keys.allows_plaintext and not self._stopping and level >= ENCRYPTION:
            assert self._data_dir is not None
            keys.allows_plaintext = False
            self._data_dir.note_encrypted()

    def _addresses(self) -> dict[str, str]:
        cluster_peers = self._peers.cluster_peers if self._peers is not None else None
        return {} if cluster_peers is None else cluster_peers.addresses()

    def _levels_of(self, member: str) -> Range | None:
        cluster_peers = self._peers.cluster_peers if self._peers is not None else None
        return None if cluster_peers is None else cluster_peers.levels_of(member)

    def _announce_changes(self, member: str) -> None:
        if self._peers is not None and self._peers.cluster_peers is not None:
            self._peers.cluster_peers.tell(member)

    def _has_room(self, member: str) -> bool:
        return self._transport is not None and self._transport.has_room(member)

    def _run_or_exit(self, work: Callable[[], object]) -> None:
        """Run a callback. Any exception ends the process."""
        try:
            work()
        except BaseException as error:
            self._exit(error)

    def _exit(self, error: BaseException) -> None:
        """End the process. Evidence of two histories is stored first, so that it outlasts a restart."""
        if isinstance(error, Diverged):
            assert self._data_dir is not None
            try:
                self._data_dir.halt(str(error))
            except (StartRefused, SyncFailed) as failure:
                _log.error("%s: not marked as halted: %s", self._data_dir.path, failure)
            error = halted_error(self._data_dir.path, str(error))
        self.on_fatal(error)

    def _notify_change(self) -> None:
        for callback in self._callbacks:
            callback()

    # -- Consensus --
    async def propose(self, data: bytes) -> tuple[int, object]:
        return await self._member().propose(data)

    def read_index_now(self) -> int | None:
        if self.runner is None or self._stopping:
            return None
        raft = self.runner.raft
        if raft.member.applied_index < raft.member.commit_index or not raft.read_index.lease_holds():
            return None
        return int(raft.member.applied_index)

    async def read_index(self, *, confirm: bool = False) -> int:
        timeout_s = self.settings.election_timeout_max_s * _READ_TIMEOUT_ELECTIONS
        return await self._require_runner().calls.read_index(confirm, timeout_s)

    def has_applied(self, index: int) -> bool:
        """Return whether `wait_applied` would return at once."""
        return self.runner is not None and not self._stopping and index <= self.runner.applied.index

    async def wait_applied(self, index: int) -> None:
        await self._require_runner().applied.wait(index)

    async def call_leader(self, data: bytes) -> bytes:
        try:
            return await self._require_runner().calls.call(data)
        except NotLeader as error:
            raise NoLeader(str(error)) from error

    def serve_calls(self, handler: Handler) -> None:
        self._handler = handler
        if self.runner is not None:
            self.runner.calls.handler = handler

    async def change_members(self, change: MemberChange) -> int:
        return await self._member().change_members(change)

    async def transfer_leadership(self, to: str | None = None) -> str:
        return await self._member().operations.transfer_leadership(to)

    async def drop_fallback(self) -> None:
        await self._require_runner().compaction.drop_fallback()

    async def compact(self, append: Callable[[], Awaitable[object]]) -> None:
        await self._require_runner().compaction.compact(append)

    def join(self, address: tuple[str, int]) -> None:
        assert self._peers is not None, "not started"
        if why := self._peers.waiting.no_use(self.settings, address):
            raise Refused(500, why)
        if address in self.settings.join:
            return
        self.settings = self._peers.settings = replace(self.settings, join=(*self.settings.join, address))
        self._peers.take_aim()

    def unapplied(self) -> Iterator[bytes]:
        return iter(()) if self.runner is None else self.runner.raft.member.unapplied()

    def on_change(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def on_clocks(self, callback: Callable[[VoterClocks], None]) -> None:
        """Set the function that receives the measured clocks of the voters. Call this before `start`."""
        self._clocks.on_change = callback

    def has_leader(self) -> bool:
        if self.runner is None or self._transport is None:
            return False
        return known_leader(self.runner.raft, self.settings, self.clock.now()) is not None

    def is_leader(self) -> bool:
        """A much cheaper equivalent of `status().role == "leader"`."""
        return self.runner is not None and self._transport is not None and self.runner.raft.member.leading

    def is_removed(self) -> bool:
        cluster_peers = self._peers.cluster_peers if self._peers is not None else None
        return cluster_peers is not None and cluster_peers.removed

    def status(self) -> Status:
        cluster_peers = self._peers.cluster_peers if self._peers is not None else None
        if cluster_peers is None or self._peers is None or self._transport is None:
            member_id = self._data_dir.identity.member_id if self._data_dir else self.settings.name
            return starting_status(self.settings, member_id, self._peers.too_old if self._peers else "")
        return status_of(
            cluster_peers, self._transport, self.settings, self._peers.book, self.clock, self._peers.too_old
        )

    def _member(self) -> RaftRunner:
        """Return the runner, for requests that only a leader serves."""
        if self.runner is None or self._stopping:
            raise NotLeader(self._not_joined_text())
        return self.runner

    def _require_runner(self) -> RaftRunner:
        if self.runner is None or self._stopping:
            raise NoLeader(self._not_joined_text())
        return self.runner

    def _not_joined_text(self) -> str:
        if self._stopping or self._peers is None:
            return "this node is stopping" if self._stopping else "this node is starting"
        return f"this node has not joined its cluster yet: {self._peers.waiting}"
