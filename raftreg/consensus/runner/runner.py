"""Drives `Raft` on the event loop, with its WAL, its worker threads and one timer.

Messages, proposals, syncs and timers request a tick, or only its replication step. Requests are coalesced into one run
at the end of the loop iteration. An exception there means a broken invariant, so it ends the process (`on_fatal`).
"""

import asyncio
import heapq
import logging
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from math import inf
from typing import Any

from msgspec.structs import replace

from raftreg.consensus import MemberChange, StateMachine
from raftreg.consensus import messages as m
from raftreg.consensus.cluster.identity import LOG_DIRECTORY
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.environment import Callbacks, Environment
from raftreg.consensus.member_calls import MemberCalls
from raftreg.consensus.members import APP, Members, name_of
from raftreg.consensus.runner.admin import Admin
from raftreg.consensus.runner.compaction import LogCompaction
from raftreg.consensus.runner.leader_calls import LeaderCalls
from raftreg.consensus.runner.open_log import recover
from raftreg.consensus.settings import RaftSettings
from raftreg.consensus.storage.disk import NO_HANDLE_ERRNOS
from raftreg.consensus.storage.disk_thread import DiskJobs
from raftreg.consensus.storage.snapshot_files import SnapshotStore
from raftreg.consensus.storage.wal import Wal
from raftreg.errors import Damaged, Fatal, OutcomeUnknown, Overloaded
from raftreg.runtime.memory import LARGE_BYTES

_log = logging.getLogger(__name__)
BACKLOG_BYTES = 64 << 20
_STALL_S = 0.02  # a timer this late means that the process was stalled
_NO_FDS_MESSAGE = (
    "out of file descriptors: %s acknowledges nothing until it can open the next file of its log in %s (%s); raise the "
    "limit (ulimit -n, LimitNOFILE= of systemd; fs.file-max if the whole machine has run out)"
)


class AppliedWaiters:
    """Lets callers wait until this node has applied an entry."""

    def __init__(self) -> None:
        self.index = 0
        self._heap: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = count()
        self._abandoned = 0  # upper bound on the cancelled waiters in the heap

    async def wait(self, index: int) -> None:
        """Return once `reached` was called with this index or a greater one."""
        if index <= self.index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._heap, (index, next(self._order), future))
        try:
            await future
        except asyncio.CancelledError:
            self._abandoned += 1
            self._forget_abandoned()
            raise

    def _forget_abandoned(self) -> None:
        """Prune cancelled waiters, which would otherwise accumulate on a node that applies nothing."""
        if 2 * self._abandoned > len(self._heap):
            self._heap = [entry for entry in self._heap if not entry[2].done()]
            heapq.heapify(self._heap)
            self._abandoned = 0

    def reached(self, index: int) -> None:
        """Wake the waiters for entries up to `index`."""
        self.index = index
        heap = self._heap
        while heap and heap[0][0] <= index:
            future = heapq.heappop(heap)[2]
            if not future.done():
                future.set_result(None)


class RaftRunner:
    """Runs one member on the event loop. The constructor recovers it from disk, once the genesis is known."""

    def __init__(
        self,
        settings: RaftSettings,
        member_id: str,
        genesis: bytes,
        machine: StateMachine,
        callbacks: Callbacks,
        *,
        loop: asyncio.AbstractEventLoop,
        environment: Environment,
        has_room: Callable[[str], bool],
        guarded: Callable[[Callable[[], object]], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """`guarded` runs a callback and ends the process if it raises."""
        members = Members.decode(genesis)
        if members is None:
            raise Fatal("the genesis entry is not a member set")
        self.settings = settings
        self.callbacks = callbacks
        self.loop = loop
        self._has_room = has_room
        self._run_or_exit = guarded
        self._on_fatal = on_fatal
        self.applied = AppliedWaiters()
        self.disk_full = False
        self._write_error = ""  # why writes fail, for error messages
        self._ticking = self._wants_tick = self._closed = False
        self._is_congested = False  # whether a member's send buffer was full at the last step
        self._has_appended = False  # a large entry was just appended: yield before sending it
        self._seen: tuple[int, str | None] = (0, None)
        self._timer: asyncio.Handle | None = None
        self._timer_due_s = inf  # on the loop's clock
        self._unknown_types: set[tuple[str, str]] = set()  # (member, message type) pairs already logged
        self._jobs = DiskJobs(loop, environment.writer("raftreg-snapshot"), guarded)
        self.wal, self.raft = self._recover(members, member_id, genesis, machine, environment)
        wal = self.wal
        log = self.raft.member.log
        self.calls = LeaderCalls(loop, self.raft)
        self.operations = Admin(loop, self.raft, on_fatal)
        self.compaction = LogCompaction(self.raft, wal)
        self._handlers = {**self.raft.handlers, **self.calls.handlers}
        wal.measured = partial(settings.measured, "fsync")
        wal.start(loop, self._on_synced, log.preamble, on_fatal, self._disk_filled)
        wal.kick()
        self.want_tick()
        ends = log.last, self.raft.snapshotter.durable_index
        _log.info(
            "%s in cluster %s: log up to entry %d, snapshot up to %d", member_id, members.cluster_id, *ends
        )

    def _recover(
        self,
        members: Members,
        member_id: str,
        genesis: bytes,
        machine: StateMachine,
        environment: Environment,
    ) -> tuple[Wal, Raft]:
        """Recover the WAL and the Raft state from disk."""
        settings = self.settings
        given = self.callbacks
        later = self._call_soon
        directory = settings.data_dir
        cluster_id = members.cluster_id
        writer = environment.writer("raftreg-wal")
        store = SnapshotStore(directory, cluster_id, environment.disk)

        def open_wal() -> Wal:
            return Wal(directory / LOG_DIRECTORY, cluster_id, member_id, disk=environment.disk, writer=writer)

        def make_raft(wal: Wal, records: Iterator[bytes], lost: Damaged | None) -> Raft:
            callbacks = replace(
                given,
                on_change=lambda: later(self._notify_change),
                on_members=lambda: later(given.on_members),
                jobs=self._jobs.run,
                rest=self._jobs.rest,
                want_tick=self.want_tick,
                want_sync=wal.kick,
                want_advance=self._schedule_step,
            )
            timing = settings.timing
            entries = settings.snapshot_entries
            raft = Raft(member_id, genesis, wal, records, store, machine, callbacks, timing, entries, lost)
            raft.snapshotter.log_bytes = settings.log_bytes
            return raft

        return recover(open_wal, make_raft)

    def _call_soon(self, work: Callable[[], object]) -> None:
        self.loop.call_soon(self._run_or_exit, work)

    # Ticks.
    def want_tick(self) -> None:
        """Schedule a tick for the end of this event loop iteration."""
        self._wants_tick = True
        self._schedule_step()

    def go_on(self) -> None:
        """Schedule a step if messages or a sync left work to do."""
        raft = self.raft
        if raft.can_advance or not raft.is_steady or self._is_congested:
            self._schedule_step()

    def _schedule_step(self) -> None:
        if not self._ticking:
            self._ticking = True
            self.loop.call_soon(self._run_or_exit, self._run_step)

    def _run_step(self) -> None:
        if self._has_appended:
            self._has_appended = False
            self.loop.call_soon(self._run_or_exit, self._run_step)
            return
        self._ticking = False
        if self._closed:
            return
        raft = self.raft
        if (late_s := self.loop.time() - self._timer_due_s) > _STALL_S:
            # The overdue timer is replaced before it fires.
            self._timer_due_s = inf
            self._wants_tick = True
            raft.election.held_up(late_s)
        if self._wants_tick or not raft.is_steady:
            self._wants_tick = False
            raft.tick()
        else:
            raft.advance()
            if not raft.is_steady:  # The leader has lost its quorum.
                self.want_tick()
        self.applied.reached(raft.member.applied_index)
        congested = raft.progress.congested if raft.member.leading else ()
        self._is_congested = bool(congested)
        if congested:
            raft.replication.relieve({member for member in congested if self._has_room(member)})
        self._set_timer(raft.next_deadline())

    def _set_timer(self, deadline: float) -> None:
        """Arm the single timer, unless it is already set to fire earlier."""
        loop = self.loop
        when = loop.time() + max(0.001, deadline - self.callbacks.clock.now())
        if self._timer is not None:
            if self._timer_due_s <= when + 0.001:
                return
            self._timer.cancel()
        # Track the due time here: for a time in the past, uvloop returns a handle without `when()`.
        self._timer = loop.call_at(when, self._timer_fired)
        self._timer_due_s = when

    def _timer_fired(self) -> None:
        self._timer = None
        self.want_tick()

    def _on_synced(self, seq: int) -> None:
        self._run_or_exit(partial(self.raft.synced, seq))
        self.go_on()

    def _notify_change(self) -> None:
        raft = self.raft
        self.operations.moved()
        self.calls.leader_moved(raft.member.leader)
        seen = (raft.member.term, raft.member.leader)
        if seen != self._seen:
            self._seen = seen
            _log.info("term %d: %s", seen[0], _leadership(raft))
        self.callbacks.on_change()

    def _disk_filled(self, error: OSError | None) -> None:
        """Handle a full disk, or its recovery. A leader that cannot persist entries transfers leadership."""
        self.disk_full = self.raft.election.cannot_lead = error is not None
        name = self.settings.name
        place = self.settings.data_dir
        if error is None:
            _log.warning("the log can be written again: %s resumes", name)
            self.want_tick()
            return
        if error.errno in NO_HANDLE_ERRNOS:
            self._write_error = f"{name} is out of file descriptors"
            _log.error(_NO_FDS_MESSAGE, name, place, error.strerror)
        else:
            self._write_error = f"the disk of {name} is full"
            _log.error("disk full: %s acknowledges nothing until there is free space in %s", name, place)
        self._run_or_exit(self.raft.election.transfer_leadership)

    # -- from the peers --
    def route_member_calls(self, calls: MemberCalls) -> None:
        self._handlers[m.MEMBER_CALL] = calls.receive
        self._handlers[m.MEMBER_RESPONSE] = calls.receive

    def receive(self, member: str, message: list[Any]) -> None:
        """Pass one message of a member to its handler."""
        if self._closed:
            return  # The WAL is closed.
        kind = message[0]
        handler = self._handlers.get(kind) if isinstance(kind, str) else None
        if handler is None:
            unknown = (member, str(kind)[:8])
            if unknown not in self._unknown_types:
                self._unknown_types.add(unknown)
                _log.warning("%s sent a message of unknown kind %s; is it a newer raftreg?", *unknown)
        elif kind == m.APPEND_ENTRIES and self.wal.backlog_bytes > BACKLOG_BYTES:
            self.raft.election.heard_leader()  # The disk is behind. The leader resends dropped entries.
        else:
            handler(member, message)

    def peer_up(self, member: str) -> None:
        self.raft.replication.peer_up(member)
        self.want_tick()

    def peer_down(self, member: str) -> None:
        if self.raft.progress.is_connected(member):
            self.raft.replication.peer_down(member)
            self.calls.peer_down(member)
            self.want_tick()

    # -- proposals --
    async def propose(self, data: bytes) -> tuple[int, object]:
        self._check_disk()
        entry = APP + data
        if len(entry) >= LARGE_BYTES:  # The copy took milliseconds, and so will the append: yield in between.
            await asyncio.sleep(0)
        future: asyncio.Future[tuple[int, object]] = self.loop.create_future()
        index = self.raft.member.log.last + 1
        began = self.loop.time()

        def committed(result: object, is_certain: bool) -> None:
            if is_certain:
                self.settings.measured("commit", self.loop.time() - began)
            if future.done():
                return
            if is_certain:
                future.set_result((index, result))
            else:
                future.set_exception(OutcomeUnknown("leadership was lost before the write was committed"))

        try:
            self.raft.propose(data, committed, entry)
            self._has_appended |= len(data) >= LARGE_BYTES
        except Fatal as error:
            self._on_fatal(error)
            raise
        return await future

    async def change_members(self, change: MemberChange) -> int:
        self._check_disk()
        return await self.operations.change_members(change)

    def _check_disk(self) -> None:
        if self.disk_full and (self.raft.member.leading or self.wal.backlog_bytes > BACKLOG_BYTES):
            raise Overloaded(f"{self._write_error}, so it cannot persist writes")

    # Shutdown.
    async def close(self) -> None:
        """Fail pending requests, flush the WAL and stop the threads."""
        self._closed = True
        self.operations.close()
        await self.calls.stop()
        if self._timer is not None:
            self._timer.cancel()
        self.raft.commit_records.write()
        await self.wal.close()
        await self._jobs.stop()
        self.raft.close()


def _leadership(raft: Raft) -> str:
    """Describe the current leader for a log message."""
    if raft.member.leading:
        return f"this node ({name_of(raft.member.id)}) is the leader"
    return "no leader" if raft.member.leader is None else f"{name_of(raft.member.leader)} is the leader"
