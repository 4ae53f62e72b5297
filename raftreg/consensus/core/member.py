"""The Raft state that all parts of this package share: term, role, log, commit index and outgoing messages."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.syncobj import SyncObjCore
from raftreg.consensus.environment import Callbacks, Timing
from raftreg.consensus.members import APP, Members
from raftreg.consensus.storage.history import History
from raftreg.consensus.storage.raft_log import MembersEntry, RaftLog
from raftreg.errors import Diverged
from raftreg.structs import FrozenStruct

Message = list[Any]  # as on the wire
ROLLED_BACK_HINT = (
    "Some nodes were probably restored from old images, and lack acknowledged writes. Stop all nodes, and run "
    "`raftreg recover` on the one whose writes you want to keep."
)


class _HeldMessage(FrozenStruct, frozen=True):
    """A message that may be sent once the WAL is durable up to the record `seq`."""

    seq: int
    recipient: str | None  # None for a single voter's vote for itself
    message: Any  # for that vote, only the term


class Member(SyncObjCore):
    """The local Raft member. `members` is the active configuration.

    `overrides_leader` is set during a leadership transfer to this member: its vote requests then bypass leader
    stickiness.
    """

    def __init__(
        self, member_id: str, log: RaftLog, callbacks: Callbacks, timing: Timing, snapshot_entries: int
    ) -> None:
        self.id = member_id
        self.log = log
        self.history = History()
        self.callbacks = callbacks
        self.timing = timing
        self.snapshot_entries = snapshot_entries
        self.send = callbacks.send
        self.now = callbacks.clock.now
        self.want_tick = callbacks.want_tick
        self.want_sync = callbacks.want_sync
        self.want_advance = callbacks.want_advance or callbacks.want_tick
        self.members: Members = log.latest.members
        self.overrides_leader = False
        self.applying_s = 0.0  # time spent applying entries in this event loop iteration
        self.broadcast_last = -1  # the last entry that was sent to all followers
        self.commit_sent = -1  # the last commit index that was sent to them
        # The newest committed configuration received from a peer.
        self._received_config: MembersEntry | None = None
        self._held: deque[_HeldMessage] = deque()  # in the order of `seq`
        super().__init__(
            member_id,
            self.members.voters - {member_id},
            log,
            heartbeat_s=timing.heartbeat_s,
            quorum_timeout_s=timing.election_max_s,
            snapshot_entries=snapshot_entries,
        )

    @property
    def settled(self) -> bool:
        """Whether this leader has committed an entry in its own term, so that its commit index is up to date.

        A new leader has all committed entries, but only then knows which they are (paper, section 8).
        """
        return self.leading and self.log.term_at(self.commit_index) == self.term

    @property
    def alone(self) -> bool:
        """Whether this member is the only voter."""
        return self.members.voters == {self.id}

    def match_index(self, member: str) -> int | None:
        """Return the highest entry known to be replicated on a member, or None if this node is not the leader."""
        if not self.leading:
            return None
        return self.log.last if member == self.id else int(self.acknowledged(member) or 0)

    def unapplied(self) -> Iterator[bytes]:
        """Yield the proposals after the last applied entry, committed or not."""
        log = self.log
        entries = log.entries[max(0, self.applied_index + 1 - log.first) :] if log.entries else []
        return (entry.data[len(APP) :] for entry in entries if entry.data.startswith(APP))

    # -- AppendEntries --
    def check_leader_entry(self, index: int, term: int) -> None:
        """Raise Diverged if the current leader has this entry in place of one that is committed here.

        An ordinary cluster never gets here. This member learned of the commit in its current term or earlier, and the
        leaders of that and all later terms have the entry (paper, section 5.4). In the WAL the term precedes the commit
        record, so this holds after a crash too. A snapshot may reach the disk before the term does, so the one that
        this process started from is no evidence.
        """
        log = self.log
        committed = log.recorded_commit
        if self.commit_index > log.committed:
            committed = max(committed, self.commit_index)
        if index > min(committed, log.last):
            return
        is_compacted = index < log.first
        # Terms never decrease in a log, so a compacted entry has at most the term of the first one in memory.
        conflicts = term > log.entries[0].term if is_compacted else term != log.term_at(index)
        if conflicts:
            raise Diverged(
                f"The leader's log conflicts with ours at {index}, but the entries up to {committed} are committed. "
                f"{ROLLED_BACK_HINT}"
            )

    def want_broadcast(self) -> None:
        """Send AppendEntries at the next tick, even without new entries."""
        self.broadcast_last = -1
        self.want_tick()

    def resume_at_match(self, member: str) -> None:
        """Resume replication after a member's match index, because it reconnected and messages in flight were lost."""
        match = self.acknowledged(member) if self.leading else None
        if match is not None:
            # Without a match yet, probe from the end of the log, as a new leader does.
            self.set_next_index(member, match + 1 if match else self.log.last + 1)
            self.want_broadcast()

    def note_contact(self, member: str) -> None:
        """Record that a member is alive. A leader that hears from no majority steps down (thesis, section 6.2)."""
        self.deliver_ack(member, 0)

    # -- messages that wait for fsync --
    def send_when_durable(self, member: str | None, message: Any) -> bool:
        """Send a message once the WAL is durable up to its current end.

        With `member` None, this is a single voter's vote for itself, and `message` is the term.
        """
        wal = self.log.wal
        if wal.synced >= wal.seq and not self._held and member is not None:
            return self.send(member, message)
        held = _HeldMessage(wal.seq, member, message)
        if self._held and _supersedes(held, self._held[-1]):
            self._held.pop()
        self._held.append(held)
        self.want_sync()
        return True

    def release_held(self, seq: int) -> None:
        """Send the messages that waited for WAL record `seq` to become durable."""
        while self._held and self._held[0].seq <= seq:
            held = self._held.popleft()
            if held.recipient is not None:
                self.send(held.recipient, held.message)
            elif held.message == self.term and self.alone:
                self.vote_of_own_disk(self.term)

    # -- configurations received from peers --
    @property
    def committed_members(self) -> MembersEntry:
        """The newest configuration in the local log that is known to be committed."""
        return self.log.members_at(self.commit_index)

    def notice_outsider(self, member: str) -> None:
        """Send the committed configuration to a non-member that requests votes, so that it stops campaigning."""
        if member not in self.committed_members.members.all:
            self.callbacks.on_outsider(member)

    def receive_members(self, entry: MembersEntry) -> None:
        """Record a committed configuration from a peer. It is only used to detect that this member was removed."""
        if self._received_config is None or self._received_config.place < entry.place:
            self._received_config = entry
            self.want_tick()

    @property
    def received_members(self) -> MembersEntry | None:
        """The newest committed configuration received from a peer, if it is newer than the latest in the local log."""
        received = self._received_config
        return received if received is not None and received.place > self.log.latest.place else None

    @property
    def removed(self) -> bool:
        """Whether a newer committed configuration excludes this member, which then stops campaigning."""
        received = self._received_config
        if received is None or self.id in received.members.all:
            return False
        return received.place > self.log.latest.place


def _supersedes(later: _HeldMessage, earlier: _HeldMessage) -> bool:
    """Return whether an ack makes an earlier one redundant. On a full disk, one per heartbeat would pile up."""
    if later.recipient is None or later.recipient != earlier.recipient or later.seq != earlier.seq:
        return False
    if m.kind_of(later.message) != m.ACK or m.kind_of(earlier.message) != m.ACK:
        return False
    new = m.Ack.from_wire(later.message)
    old = m.Ack.from_wire(earlier.message)
    has_same_outcome = new.term == old.term and new.reset == old.reset and new.success == old.success
    return has_same_outcome and new.next_index >= old.next_index
