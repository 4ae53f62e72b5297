"""Raft for one member, without IO: creates the components, and dispatches each message to its handler.

The runner calls `receive`, `synced`, `advance` and `tick`; messages are sent through `Callbacks.send`. Nothing here
blocks, opens a socket, starts a thread or reads any clock but the injected one. Each component may use `Member`,
`Progress` and those before it in this list: disk_health, newer_formats, election, read_index, snapshots,
snapshot_transfer, replication, member_changes, commit_records.

`replication` states the commit rule. The scripts in tests/consensus/conversations show members at work.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from raftreg import versions
from raftreg.consensus import StateMachine
from raftreg.consensus import messages as m
from raftreg.consensus.core.commit_records import CommitRecords
from raftreg.consensus.core.disk_health import DiskHealth
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.member_changes import Committed, MemberChanges, described
from raftreg.consensus.core.newer_formats import NewerFormats
from raftreg.consensus.core.progress import Progress
from raftreg.consensus.core.read_index import ReadIndex
from raftreg.consensus.core.replication import Replication
from raftreg.consensus.core.snapshot_transfer import SnapshotTransfer
from raftreg.consensus.core.snapshots import Snapshotter
from raftreg.consensus.core.syncobj import LEADER
from raftreg.consensus.environment import Callbacks, Timing
from raftreg.consensus.members import APP, CONFIG, NO_OP, Members
from raftreg.consensus.storage.atomic_files import RESTORE_FILES_HINT
from raftreg.consensus.storage.history import History
from raftreg.consensus.storage.raft_log import LogRecords, RaftLog
from raftreg.consensus.storage.snapshot_files import Snapshot, SnapshotStore
from raftreg.errors import Damaged, Fatal, NewerFormat, NotLeader, Overloaded
from raftreg.runtime.memory import LARGE_BYTES
from raftreg.structs import FrozenStruct

_log = logging.getLogger(__name__)
PENDING_BYTES = 64 << 20  # of uncommitted proposals, above which the leader rejects more
APPLIED_S = 0.002  # time for applying entries per event loop iteration; the last entry may exceed it
# A member that lags by this many entries, as after a start, serves few clients and may apply more per iteration.
BEHIND = 64
BEHIND_S = 0.004
BEHIND_SLICES = 4
SHORT_BYTES = 512  # size of an entry with one typical write
_PAST_DUE_S = 0.001  # pysyncobj sends a heartbeat only after its deadline has passed

Handler = Callable[[str, Message], None]
"""(id of the sender, message)."""


class PendingProposal(FrozenStruct, frozen=True):
    """An entry that this leader has appended and not applied yet."""

    term: int  # If the entry that is applied at its index has another term, another leader has replaced it.
    size: int  # its share of `Raft.pending_bytes`
    # Called exactly once: with (result, True), or (None, False) if the outcome is unknown.
    committed: Committed


class Raft:
    """One Raft member. `member` holds its term, role, log and commit index, `progress` the state of its followers."""

    def __init__(
        self,
        member_id: str,
        genesis: bytes,
        wal: LogRecords,
        records: Iterable[bytes],
        store: SnapshotStore,
        machine: StateMachine,
        callbacks: Callbacks,
        timing: Timing | None = None,
        snapshot_entries: int = 20_000,
        lost: Damaged | None = None,
    ) -> None:
        """Recover from the newest snapshot and the log after it. Raises Damaged or Fatal. Sends nothing yet.

        `lost` describes damage at the beginning of the log, which `records` omits. It is raised if those entries are
        needed.
        """
        self.machine = machine
        self.callbacks = callbacks
        self.pending: dict[int, PendingProposal] = {}  # by index; empty unless this member is the leader
        self.pending_bytes = 0
        # Whether a peer is waiting for an RPC response. `LeaderCalls` sets it.
        self.is_called: Callable[[], bool] = lambda: False
        self._level = machine.level()  # as last reported to the callbacks
        self._predecoded = 0  # index of the last large entry that was decoded ahead
        self._reported_leader: str | None = None  # as last reported to the callbacks
        store.clear()
        snapshot, damages = store.newest_whole()
        if snapshot is None:
            log = RaftLog(wal, records, genesis, base=None)
        else:
            log = RaftLog(wal, records, genesis, base=snapshot.members_entry, covered=snapshot.previous.index)
        if lost is not None and (damages or not _log_overlaps_snapshot(log, snapshot)):
            raise lost
        _check_no_gap(log, store, snapshot, damages)
        if snapshot is not None:
            log.committed = snapshot.index
        member = self.member = Member(member_id, log, callbacks, timing or Timing(), snapshot_entries)
        member.on_committed = self._apply_committed
        member.on_role = self._role_changed
        self._create_components(member, store)
        member.outgoing = self.replication.send
        log.on_members = self._use_members
        self._use_members()
        if snapshot is not None:
            self._load_first(store, snapshot)
        self.commit_records.replay()
        member.show_connected(member.shadow)  # the pseudo-peer that stands for a single voter's own disk

    def _create_components(self, member: Member, store: SnapshotStore) -> None:
        progress = self.progress = Progress(member)
        self.disk = DiskHealth(member)
        self.newer = NewerFormats(member)
        self.election = Election(member, progress, self.disk, self.newer)
        self.read_index = ReadIndex(member, progress, self.election)
        self.snapshotter = Snapshotter(member, progress, self.machine, store)
        member.use_snapshotter(self.snapshotter)
        self.transfer = SnapshotTransfer(
            member, progress, self.election, self.newer, self.snapshotter, self.install
        )
        self.replication = Replication(
            member, progress, self.election, self.read_index, self.transfer, self.disk
        )
        self.changes = MemberChanges(member, progress, self.election, self.machine, self._append_members)
        self.commit_records = CommitRecords(member)
        self.handlers: Mapping[str, Handler] = {
            m.APPEND_ENTRIES: self.replication.on_append,
            m.ACK: self.replication.on_ack,
            m.COMMIT: self.replication.on_commit,
            m.REQUEST_VOTE: self.replication.on_request_vote,
            m.VOTE_GRANTED: self.replication.on_vote_granted,
            m.NEWER_TERM: self.replication.on_newer_term,
            m.REQUEST_PREVOTE: self.election.on_request_prevote,
            m.PREVOTE_GRANTED: self.election.on_prevote_granted,
            m.TIMEOUT_NOW: self.election.on_timeout_now,
            m.PING: self.read_index.on_ping,
            m.PONG: self.read_index.on_pong,
            m.INSTALL_SNAPSHOT: self.transfer.on_install_snapshot,
            m.CHUNK_ACK: self.transfer.on_chunk_ack,
        }

    # -- proposals --
    def propose(self, data: bytes, committed: Committed, entry: bytes = b"") -> None:
        """Append an entry for the state machine. `entry` is `APP + data`, if the caller has joined them already.

        Raises NotLeader or Overloaded without appending anything.
        """
        member = self.member
        # During a transfer, the log must stop growing so that the successor can catch up (thesis, section 3.10).
        if not member.leading or self.election.transfer is not None or self.newer.stopped:
            raise NotLeader("this node is not the leader")
        if self.pending_bytes + len(data) > PENDING_BYTES:
            raise Overloaded(f"{self.pending_bytes >> 20} MiB of writes are waiting to be committed")
        self._append(entry or APP + data, len(data), committed)

    def _append_members(self, members: Members, committed: Committed) -> int:
        """Append a configuration that `changes` has validated. It takes effect immediately."""
        return self._append(members.encode(), 0, committed)

    def _append(self, entry: bytes, size: int, committed: Committed) -> int:
        member = self.member
        assert member.leading, "only the leader creates entries"
        index = member.log.last + 1
        term = member.term
        member.log.add(entry, index, term)
        self.pending[index] = PendingProposal(term, size, committed)
        self.pending_bytes += size
        member.want_advance()
        return index

    def _give_up_pending(self) -> None:
        """Report an unknown outcome for all pending proposals: the next leader may or may not commit them."""
        waiting = self.pending
        self.pending = {}
        self.pending_bytes = 0
        for proposal in waiting.values():
            proposal.committed(None, False)

    # -- state machine --
    def _apply_committed(self) -> None:
        """Apply committed entries within this iteration's time budget, stopping at one that a newer release wrote.

        The leader broadcasts the commit index first, so that all members apply in parallel. But a single small entry
        usually takes under 0.1 ms, so then it serves its own clients first, unless a peer is waiting for an RPC
        response.
        """
        if self.member.leading and (self.is_called() or not self._has_little_to_apply):
            self.replication.broadcast()
            self.callbacks.flush()
        began = self.member.now()
        self.newer.guarded(self._apply_some)
        self.member.applying_s = self.member.now() - began
        if (level := self.machine.level()) != self._level:
            self._level = level
            self.callbacks.on_members()  # Nodes that do not know that level are disconnected.

    @property
    def _has_little_to_apply(self) -> bool:
        """Whether the only entry to apply is a small proposal of this leader."""
        index = self.member.commit_index
        waiting = self.pending.get(index)
        return waiting is not None and waiting.size <= SHORT_BYTES and index == self.member.applied_index + 1

    def _apply_some(self) -> None:
        """Apply one batch of entries, or fewer if time runs short: even a small command may move many services."""
        member = self.member
        history = member.history
        is_behind = member.commit_index - member.applied_index > BEHIND
        deadline = member.now() + (BEHIND_S if is_behind else APPLIED_S)
        for _ in range(BEHIND_SLICES if is_behind else 1):
            for command, index, term in member.committed_entries():
                if len(command) >= LARGE_BYTES and self._decode_ahead(command):
                    return
                self._apply(command)
                member.note_applied()
                # After a restart, the history has the entries up to the recorded commit index already.
                if index > history.last_index and (
                    history.origin or self.machine.level() >= versions.HISTORIES
                ):
                    history.add(command, index, term)
                if member.now() >= deadline:
                    return

    def _decode_ahead(self, command: bytes) -> bool:
        """Decode the next entry ahead of applying it. Return False if that is done already or does not apply."""
        index = self.member.applied_index + 1
        if not command.startswith(APP) or self._predecoded == index:
            return False
        self.machine.prepare(index, memoryview(command)[len(APP) :])
        self._predecoded = index
        return True

    def _apply(self, command: bytes) -> None:
        """Apply one committed entry. An exception in the state machine stops the process; no entry is skipped."""
        log = self.member.log
        index = self.member.applied_index + 1
        result: object = None
        kind = command[: len(APP)]
        if kind == APP:
            # Slicing bytes copies them, which takes too long for a large entry.
            whole = command if len(command) < LARGE_BYTES else memoryview(command)
            try:
                result = self.machine.apply(index, whole[len(APP) :])
            except NewerFormat:
                raise  # Handled by `newer`; nothing was applied.
            except Exception as error:
                raise Fatal(f"applying entry {index} failed: {error!r}") from error
        elif kind == CONFIG:
            self.newer.check_members(index)
            _log.info("entry %d is committed: %s", index, described(log.members_at(index).members))
            self.callbacks.on_members()
        elif command != NO_OP:
            raise NewerFormat(f"an entry of kind {kind.hex()}")
        proposal = self.pending.pop(index, None)
        if proposal is not None:
            self.pending_bytes -= proposal.size
            is_same_entry = log.term_at(index) == proposal.term
            proposal.committed(result if is_same_entry else None, is_same_entry)

    # -- role and configuration --
    def _role_changed(self, old: int, new: int) -> None:
        """React to a role change. Must not raise, because pysyncobj calls it in the middle of an update."""
        self.progress.begin_role()
        if new == LEADER:
            self.progress.begin_term()
            self.election.won()
        if old == LEADER:
            self._give_up_pending()
            self.transfer.stop_sending()
            self.read_index.give_up()
        self.callbacks.on_change()

    def _use_members(self) -> None:
        """Activate the latest configuration in the log, and pass its voters and learners to pysyncobj.

        A member uses a configuration before it is committed, and reverts if it is truncated (thesis, section 4.1).
        """
        member = self.member
        members = member.log.latest.members
        me = member.id
        before = member.known_members()
        member.members = members
        if member.leading and me not in members.voters:
            raise Fatal("a leader outside its own member set")
        member.use_voters(members.voters - {me}, members.learners - {me})
        for peer in members.all - {me} - before:
            self._forget(peer)
            member.enter(peer)
        for peer in before - members.all:
            self._forget(peer)
            member.leave(peer)
        for voter in members.voters & before:
            self.progress.open_window(voter)
        self.snapshotter.use(members)
        self.callbacks.on_members()

    def _forget(self, peer: str) -> None:
        self.transfer.forget(peer)
        self.progress.forget(peer)

    # -- snapshots --
    def install(self, snapshot: Snapshot, decoded: object, size: int) -> None:
        """Replace the state and the log with a snapshot from the leader, which is already durable and decoded."""
        self._load(snapshot, decoded, size, clear=True)
        self.snapshotter.became_durable()
        self.callbacks.on_change()

    def _load_first(self, store: SnapshotStore, snapshot: Snapshot) -> None:
        """Load this member's own snapshot at startup. The entries after it stay in the log."""
        try:
            size = sum(map(len, snapshot.state))
            self._load(snapshot, self.machine.decode(snapshot.state), size, clear=False)
        except NewerFormat as newer:
            raise NewerFormat(f"{store.path(snapshot.index)}: {newer}. Start the newer raftreg") from None
        self.snapshotter.durable_index = snapshot.index

    def _load(self, snapshot: Snapshot, decoded: object, size: int, *, clear: bool) -> None:
        """Replace the state by a decoded snapshot of `size` bytes. With `clear`, discard the whole log."""
        member = self.member
        self.machine.become(decoded)
        self.newer.on_snapshot_loaded(snapshot.index)
        member.history = History(snapshot.history)
        member.log.base = snapshot.members_entry
        if not clear:
            member.log.align(snapshot.previous, snapshot.newest)
        self.snapshotter.loading = (snapshot.newest, snapshot.previous)
        self.snapshotter.record_loaded(size)
        member.load_snapshot(clear=clear)
        if member.applied_index != snapshot.index:
            raise Fatal("pysyncobj did not load the snapshot")
        member.commit_to(snapshot.index)  # pysyncobj leaves it below what is applied.
        self._use_members()

    # -- called by the runner --
    def receive(self, peer: str, message: Message) -> bool:
        """Handle a message from a peer. Return False if its type is unknown."""
        handler = self.handlers.get(m.kind_of(message))
        if handler is None:
            return False
        handler(peer, message)
        return True

    def synced(self, seq: int) -> None:
        """Handle the completion of an fsync: the WAL is durable up to record `seq`."""
        self.disk.record_sync()
        self.member.log.on_synced(seq)
        self.election.on_synced(seq)
        self.member.release_held(seq)
        if self.member.leading:
            self.replication.count_acks()

    def tick(self) -> None:
        """Run all due work. Call it after `want_tick`, while not `is_steady`, and at `next_deadline` at the latest."""
        member = self.member
        self.disk.reset_if_idle()
        self.election.tick()
        self.advance(is_due=member.leading or member.campaigns or member.compaction_due)
        member.overrides_leader = False  # It applies only to a campaign that began in this tick.
        if member.leading:
            self.transfer.tick()
            self.progress.resend_stalled()
        if member.leader != self._reported_leader:
            self._reported_leader = member.leader
            self.callbacks.on_change()
        if member.log.free_some():
            member.want_tick()

    def advance(self, *, is_due: bool = False) -> None:
        """Commit, apply, send and persist entries: the part of a tick that every write needs.

        With `is_due`, pysyncobj ticks even if no entry has moved.
        """
        member = self.member
        replication = self.replication
        if member.alone:
            # A single voter gets no acks, so its own fsync decides what is committed.
            member.count_own_disk(member.log.durable)
            is_due |= member.leading
        member.applying_s = 0.0
        if is_due or replication.may_commit or member.commit_index > member.applied_index:
            replication.may_commit = False
            member.run_tick()
            assert member.applied_index <= member.commit_index, "only committed entries are applied"
            if member.applied_index < member.commit_index and not self.newer.stopped:
                member.want_advance()  # Each iteration applies one bounded batch.
        if member.leading:
            replication.broadcast()
            self.read_index.flush()
        self.callbacks.flush()  # before the disk thread wakes and competes for the GIL
        if member.log.wal.seq > member.log.wal.synced:
            member.want_sync()

    def close(self) -> None:
        """Fail all pending proposals and reads, and close open files."""
        self._give_up_pending()
        self.read_index.give_up()
        self.transfer.close()

    def next_deadline(self) -> float:
        """Return the time, on the member's clock, by which `tick` must be called."""
        member = self.member
        if not member.leading:
            return self.election.deadline
        now = member.now()
        heartbeat_s = member.timing.heartbeat_s
        due = self.replication.append_due + _PAST_DUE_S
        if due > now + _PAST_DUE_S:
            return due
        # No AppendEntries went out when it was due, as when no follower is connected. Do not spin.
        return now + heartbeat_s / 2

    @property
    def is_steady(self) -> bool:
        """Whether no election or leader change is in progress, so that `advance` suffices until the next deadline."""
        return self.member.leader == self._reported_leader and self.election.at_rest

    @property
    def can_advance(self) -> bool:
        """Whether a message or an fsync may have left entries to commit or to apply."""
        member = self.member
        if member.leading:
            return self.replication.may_commit or member.alone
        return member.commit_index > member.applied_index and not self.newer.stopped

    @property
    def at_rest(self) -> bool:
        """Whether the member is idle: all entries are durable, applied and sent, and no read is pending."""
        member = self.member
        commit = self.member.commit_index
        if not self.is_steady or (member.applied_index != commit and not self.newer.stopped):
            return False
        if not member.leading:
            return True  # Received entries are already being written, and are acknowledged when durable.
        last = member.log.last
        wal = member.log.wal
        if wal.seq != wal.synced or commit != last:
            return False
        if member.broadcast_last != last or member.commit_sent != commit:
            return False
        return self.read_index.at_rest and not self.transfer.active and not self.progress.congested


def _log_overlaps_snapshot(log: RaftLog, snapshot: Snapshot | None) -> bool:
    """Return whether the log still has the snapshot's last two entries, so that no earlier entry is needed."""
    return snapshot is not None and log.durable > 0 and log.first <= snapshot.previous.index


def _check_no_gap(
    log: RaftLog, store: SnapshotStore, snapshot: Snapshot | None, damages: Sequence[Damaged]
) -> None:
    """Raise Damaged unless the snapshot and the log together hold every entry.

    A damaged snapshot is harmless if the log covers it: compaction only removes entries below the older of two
    snapshots. A log that continues past a snapshot must include the snapshot's last two entries, or pysyncobj would
    discard it.
    """
    covered = snapshot.index if snapshot else 0
    newest = max(store.indexes(), default=0)
    first_needed = snapshot.previous.index if snapshot and log.last > covered else covered + 1
    if damages and (log.first > first_needed or log.durable < newest):
        raise damages[0]
    if log.first > first_needed:
        what = (
            f"files are missing: the log begins at entry {log.first}, the newest snapshot ends at {covered}"
        )
        raise Damaged(str(store.directory), 0, what, RESTORE_FILES_HINT)
    for damage, index in zip(damages, store.indexes(), strict=False):
        aside = store.put_aside(index)
        _log.warning(
            "%s: %s at offset %d; recovered from snapshot %d and the log after it; see %s",
            damage.path,
            damage.what,
            damage.offset,
            covered,
            aside,
        )
