"""The Raft state that all parts of this package share: term, role, log, commit index and outgoing messages."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.syncobj import SyncObjCore
from raftreg.consensus.environment import Callbacks, Timing
from raftreg.consensus.members import APP, Members
from raftreg.consensus.storage.raft_log import MembersEntry, RaftLog

Message = list[Any]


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
        self.broadcast_last = self.commit_sent = -1  # last entry and commit index sent to all followers
        # The newest committed configuration received from a peer.
        self._received_config: MembersEntry | None = None
        self._held: deque[tuple[int, str | None, Any]] = deque()  # (WAL sequence number, recipient, message)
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
        """Whether this leader has committed an entry in its own term, so that its commit index is up to date."""
        return self.leading and self.log.term_at(self.commit_index) == self.term

    @property
    def alone(self) -> bool:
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
        return (entry[2:] for entry, _, _ in entries if entry[:2] == APP)

    # -- AppendEntries --
    def want_broadcast(self) -> None:
        """Send AppendEntries at the next tick, even without new entries."""
        self.broadcast_last = -1
        self.want_tick()

    def resume_at_match(self, member: str) -> None:
        """Resume replication after a member's match index, because it reconnected and messages in flight were lost."""
        match = self.acknowledged(member) if self.leading else None
        if match is not None:
            self.set_next_index(member, match + 1 if match else self.log.last + 1)
            self.want_broadcast()

    # -- messages that wait for fsync --
    def send_when_durable(self, member: str | None, message: Any) -> bool:
        """Send a message once the WAL is durable up to its current end.

        With `member` None, this is a single voter's vote for itself, and `message` is the term.
        """
        wal = self.log.wal
        if wal.synced >= wal.seq and not self._held and member is not None:
            return self.send(member, message)
        if self._held and _supersedes(self._held[-1], (wal.seq, member, message)):
            self._held.pop()
        self._held.append((wal.seq, member, message))
        self.want_sync()
        return True

    def release_held(self, seq: int) -> None:
        """Send the messages that waited for WAL record `seq` to become durable."""
        while self._held and self._held[0][0] <= seq:
            _, member, message = self._held.popleft()
            if member is not None:
                self.send(member, message)
            elif message == self.term and self.alone:
                self.vote_of_own_disk(message)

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


def _supersedes(held: tuple[int, str | None, Any], fresh: tuple[int, str | None, Any]) -> bool:
    """Return whether a new ack supersedes a held one. On a full disk, one ack per heartbeat would otherwise pile up."""
    (_, _, before), (_, _, after) = held, fresh
    if held[:2] != fresh[:2] or not isinstance(before, list) or before[:2] != after[:2]:
        return False
    return bool(before[0] == m.ACK and before[3:5] == after[3:5] and before[2] <= after[2])
