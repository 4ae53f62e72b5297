"""One member as the parts of this package see it: its term, role, log and commit index, and the way out to others."""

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
    """`members` is the member set in use. `overrides_leader`: the next vote requests ignore that voters hear a leader,
    because the leader told this member to take over."""

    def __init__(
        self, member_id: str, log: RaftLog, callbacks: Callbacks, timing: Timing, snapshot_entries: int
    ) -> None:
        self.id, self.log, self.callbacks, self.timing = member_id, log, callbacks, timing
        self.snapshot_entries = snapshot_entries
        self.send, self.now = callbacks.send, callbacks.clock.now
        self.want_tick, self.want_sync = callbacks.want_tick, callbacks.want_sync
        self.want_advance = callbacks.want_advance or callbacks.want_tick
        self.members: Members = log.latest.members
        self.overrides_leader = False
        self.applying_s = 0.0  # how long the present turn applied entries
        self.broadcast_last = self.commit_sent = -1  # the last entry and the commit index that all were sent
        self._received: MembersEntry | None = None  # the newest committed member set that another node sent
        self._held: deque[tuple[int, str | None, Any]] = deque()  # (record number, to whom, message)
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
        """Whether this leader committed an entry of its own term, so that its commit index covers all commits."""
        return self.leading and self.log.term_at(self.commit_index) == self.term

    @property
    def alone(self) -> bool:
        """Whether this member is the only voter, so that its disk is the only one that counts."""
        return self.members.voters == {self.id}

    def match_index(self, member: str) -> int | None:
        """The newest entry that a member is known to have; None if this member does not lead."""
        if not self.leading:
            return None
        return self.log.last if member == self.id else int(self.acknowledged(member) or 0)

    def unapplied(self) -> Iterator[bytes]:
        """The proposals after the last applied entry, committed or not."""
        log = self.log
        entries = log.entries[max(0, self.applied_index + 1 - log.first) :] if log.entries else []
        return (entry[2:] for entry, _, _ in entries if entry[:2] == APP)

    # -- appends ---------------------------------------------------------------------------------------------------
    def want_broadcast(self) -> None:
        """Send appends at the next tick, new entries or not."""
        self.broadcast_last = -1
        self.want_tick()

    def resume_at_match(self, member: str) -> None:
        """Go on behind what a member is known to have: it reconnected, and what was in flight is lost."""
        match = self.acknowledged(member) if self.leading else None
        if match is not None:
            self.set_next_index(member, match + 1 if match else self.log.last + 1)
            self.want_broadcast()

    # -- messages that wait for the disk ---------------------------------------------------------------------------
    def send_when_durable(self, member: str | None, message: Any) -> bool:
        """Send a message when the log is durable up to its present end.

        Without a member it is the vote of a single voter for itself, and `message` is the term.
        """
        wal = self.log.wal
        if wal.synced >= wal.seq and not self._held and member is not None:
            return self.send(member, message)
        if self._held and _repeats(self._held[-1], (wal.seq, member, message)):
            self._held.pop()
        self._held.append((wal.seq, member, message))
        self.want_sync()
        return True

    def release_held(self, seq: int) -> None:
        """Send what waited for the log to be durable up to record `seq`."""
        while self._held and self._held[0][0] <= seq:
            _, member, message = self._held.popleft()
            if member is not None:
                self.send(member, message)
            elif message == self.term and self.alone:
                self.vote_of_own_disk(message)

    # -- member sets that others send ------------------------------------------------------------------------------
    @property
    def committed_members(self) -> MembersEntry:
        """The newest member set that this member knows to be committed."""
        return self.log.members_at(self.commit_index)

    def notice_outsider(self, member: str) -> None:
        """A node outside the committed configuration requests votes: send it that configuration, so that it stops."""
        if member not in self.committed_members.members.all:
            self.callbacks.on_outsider(member)

    def receive_members(self, entry: MembersEntry) -> None:
        """Note a committed member set that another node sent. It only counts for whether this member was removed."""
        if self._received is None or self._received.place < entry.place:
            self._received = entry
            self.want_tick()

    @property
    def received_members(self) -> MembersEntry | None:
        """The newest committed member set that another node sent, if it is newer than the latest in this log."""
        received = self._received
        return received if received is not None and received.place > self.log.latest.place else None

    @property
    def removed(self) -> bool:
        """Whether a committed member set, newer than this member's own, is without it: then it does not campaign."""
        received = self._received
        if received is None or self.id in received.members.all:
            return False
        return received.place > self.log.latest.place


def _repeats(held: tuple[int, str | None, Any], fresh: tuple[int, str | None, Any]) -> bool:
    """Whether a held ack says nothing beside a fresh one; on a full disk one for each heartbeat would pile up."""
    (_, _, before), (_, _, after) = held, fresh
    if held[:2] != fresh[:2] or not isinstance(before, list) or before[:2] != after[:2]:
        return False
    return bool(before[0] == m.ACK and before[3:5] == after[3:5] and before[2] <= after[2])
