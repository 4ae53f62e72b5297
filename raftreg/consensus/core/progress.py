"""The leader's replication progress for each follower, and flow control for learners.

Catch-up is measured in rounds (Ongaro 2014, section 4.2.1). A round targets the end of the leader's log and finishes
when the follower acknowledges that entry; entries written meanwhile form the next round. A follower whose last round
took less than an election timeout would, as a voter, delay a commit by no more than an election does.

pysyncobj sends a member all missing entries in one event loop iteration. That is right for a voter, since commits may
wait for it. But a learner that is far behind would occupy the leader's event loop, the network and its own disk. So
only one window of entries is in flight to a learner, and the rest waits for an ack. A learner that keeps up never fills
the window.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec import field

from raftreg.consensus.core.member import Member
from raftreg.consensus.members import Members
from raftreg.consensus.storage.raft_log import SLICE_BYTES, SLICE_ENTRIES, Entry
from raftreg.structs import MutableStruct

WINDOW_ENTRIES = SLICE_ENTRIES
WINDOW_BYTES = SLICE_BYTES
STALLED_S = 1.0  # resend after this long, because a member with a slow disk may drop entries
MICRO = 1_000_000  # stamps are send times in microseconds


class AckedPrefix(NamedTuple):
    """In `term`, a follower had the leader's entries below `next_index` on its disk. Later values compare greater."""

    term: int
    next_index: int


class SentBatch(NamedTuple):
    """The entries of one AppendEntries to a learner."""

    last_index: int
    entries: int
    bytes: int


class CatchUpRound(MutableStruct):
    """The current catch-up round, and the duration of the previous one in seconds (infinite before the first ends)."""

    target: int  # the leader's last entry when the round began
    began: float
    took: float = float("inf")


class LearnerWindow(MutableStruct):
    """The AppendEntries in flight to one learner."""

    moved_at: float  # when a batch was last acknowledged, or the first one was sent
    under_way: deque[SentBatch] = field(default_factory=deque)  # oldest first
    # The sums over `under_way`.
    entries: int = 0
    bytes: int = 0
    held_from: int | None = None  # the first entry that waits for room

    def __post_init__(self) -> None:
        """Accept plain tuples."""
        self.under_way = deque(SentBatch(*batch) for batch in self.under_way)

    @property
    def full(self) -> bool:
        """Whether an ack is needed before more entries may be sent."""
        return self.entries >= WINDOW_ENTRIES or self.bytes >= WINDOW_BYTES


class OutgoingSnapshot(MutableStruct):
    """A snapshot that is being sent to one member. The file handle stays valid if the snapshot is pruned."""

    handle: int
    # The last entry that the snapshot includes.
    index: int
    term: int
    # In bytes, with acked <= sent <= size.
    size: int
    acked: int = 0
    sent: int = 0
    probed: bool = False  # whether the member has reported how many bytes it has
    progress_at: float = 0.0  # when `acked` last changed, or the transfer was last rewound


class Follower(MutableStruct):
    """The replication state of one peer. pysyncobj has the paper's `nextIndex`."""

    connected: bool = False
    congested: bool = False  # connected, but hidden from pysyncobj until its send buffer drains
    # The paper's `matchIndex`, plus one. It never decreases, and means nothing unless its term is the current one.
    acked: AckedPrefix = AckedPrefix(term=0, next_index=1)
    # What pysyncobj was told: `acked`, capped at the leader's own durable index (see `Replication.count_acks`).
    counted: AckedPrefix = AckedPrefix(term=0, next_index=0)
    rejected_stamp: int = 0  # stamp of the last AppendEntries sent before its last rejection
    contact: int = 0  # stamp of the newest message that it responded to in this term
    round: CatchUpRound | None = None  # None until its first ack on this connection
    window: LearnerWindow | None = None  # None for a voter
    # While one of these two is set, it is sent no entries.
    snapshot: OutgoingSnapshot | None = None
    snapshot_retry_at: float | None = None  # when to retry after the snapshot could not be read

    def __post_init__(self) -> None:
        """Accept plain tuples."""
        self.acked = AckedPrefix(*self.acked)
        self.counted = AckedPrefix(*self.counted)


class Progress:
    """The replication state of all followers, by member ID."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.followers: dict[str, Follower] = {}
        self.lease_distrusted = False  # set after TimeoutNow
        self.snapshot_done_at = float("-inf")  # when the last snapshot transfer finished
        # A cache for `quorum_stamp`, which every read needs. It is valid while `_quorum_members` is the configuration.
        self._quorum_stamp = 0
        self._quorum_members: Members | None = None

    def of(self, member: str) -> Follower:
        """Return the state of a follower, creating it if necessary."""
        follower = self.followers.get(member)
        if follower is None:
            follower = self.followers[member] = Follower()
        return follower

    def is_connected(self, member: str) -> bool:
        """Return whether a member is connected, even if it is hidden from pysyncobj."""
        follower = self.followers.get(member)
        return follower is not None and follower.connected

    @property
    def congested(self) -> list[str]:
        """The followers whose send buffers are full."""
        return [member for member, follower in self.followers.items() if follower.congested]

    # -- resets --
    def forget(self, member: str) -> None:
        """Discard the progress of a member that joined or left, so that nothing carries over from an earlier
        membership.
        """
        follower = self.followers.pop(member, None)
        self._quorum_members = None
        if follower is not None and follower.connected:
            self.followers[member] = Follower(connected=True, congested=follower.congested)

    def begin_connection(self, member: str) -> None:
        """Forget what was in flight on the previous connection."""
        follower = self.of(member)
        follower.round = None
        follower.window = None

    def begin_role(self) -> None:
        """Reset catch-up rounds and windows after a role change."""
        for follower in self.followers.values():
            follower.round = None
            follower.window = None

    def begin_term(self) -> None:
        """Reset the contact times when this member becomes leader."""
        for follower in self.followers.values():
            follower.contact = 0
        self._quorum_members = None
        self.lease_distrusted = False

    # -- acknowledgements --
    def acked_index(self, member: str) -> int:
        """Return the last entry that a member acknowledged in this term, or 0."""
        follower = self.followers.get(member)
        if follower is None or follower.acked.term != self.member.term:
            return 0
        return follower.acked.next_index - 1

    def has_acked(self, member: str, index: int) -> bool:
        """Return whether a member acknowledged all entries up to `index` in this term."""
        follower = self.followers.get(member)
        if follower is None or follower.acked.term != self.member.term:
            return False
        return follower.acked.next_index > index

    # -- contact --
    def heard(self, member: str, stamp: int) -> bool:
        """Record a response to the message sent at `stamp`. Return whether it is the newest from this member."""
        follower = self.of(member)
        if stamp <= follower.contact:
            return False
        follower.contact = stamp
        self._quorum_members = None
        return True

    def heard_within(self, member: str, seconds: float) -> bool:
        """Return whether a member responded in this term to a message sent within the last `seconds`."""
        follower = self.followers.get(member)
        return (follower.contact if follower else 0) / MICRO > self.member.now() - seconds

    def quorum_stamp(self) -> int:
        """Return the newest stamp that a majority, including this member, has responded to."""
        member = self.member
        members = member.members
        if self._quorum_members is members:
            return self._quorum_stamp
        needed = len(members.voters) // 2  # With this member, so many others are a majority.
        if not needed:
            return int(member.now() * MICRO)
        stamps = [self.of(voter).contact for voter in members.voters if voter != member.id]
        stamps.sort(reverse=True)
        self._quorum_stamp = stamps[needed - 1]
        self._quorum_members = members
        return self._quorum_stamp

    # -- catch-up --
    def advance_round(self, member: str, following: int) -> None:
        """Update the catch-up round after a member acknowledged all entries below `following`."""
        last = self.member.log.last
        now = self.member.now()
        follower = self.of(member)
        round_ = follower.round
        if round_ is None:
            round_ = follower.round = CatchUpRound(last, now)
        elif following > round_.target:
            round_.took = now - round_.began
            round_.began = now
            round_.target = last
        if following > last:  # It has everything, so the next round is over at once.
            round_.began = now
            round_.took = 0.0

    def caught_up(self, member: str) -> bool:
        """Return whether a member responded recently and keeps up with the leader."""
        follower = self.followers.get(member)
        timeout_s = self.member.timing.election_max_s
        round_ = follower.round if follower else None
        if round_ is None or round_.took >= timeout_s or not self.heard_within(member, timeout_s):
            return False
        return self.has_acked(member, self.member.log.last) or self.member.now() - round_.began < timeout_s

    # -- flow control for learners --
    def window_admits(self, member: str, entries: Sequence[Entry]) -> bool:
        """Return whether these entries may be sent now.

        If not, pysyncobj treats them as sent until `acked_by_learner`.
        """
        window = self.of(member).window
        if window is None:
            return True
        if window.held_from is None:
            if not entries or not window.full:
                return True
            _data, first_index, _term = entries[0]
            window.held_from = first_index
        # Later entries must not overtake the held ones, so stop pysyncobj from offering the rest of the log.
        self.member.set_next_index(member, self.member.log.last + 1)
        return False

    def sent_to_learner(self, member: str, entries: Sequence[Entry]) -> None:
        """Add sent entries to the learner's window."""
        follower = self.of(member)
        window = follower.window
        if window is None:
            window = follower.window = LearnerWindow(self.member.now())
        if not window.under_way:
            window.moved_at = self.member.now()
        size = sum(len(data) for data, _, _ in entries)
        _, last_index, _ = entries[-1]
        window.under_way.append(SentBatch(last_index, len(entries), size))
        window.entries += len(entries)
        window.bytes += size

    def acked_by_learner(self, member: str, following: int) -> None:
        """Remove entries below `following` from the learner's window, and resume sending if there is room."""
        window = self.of(member).window
        if window is None:
            return
        while window.under_way and window.under_way[0].last_index < following:
            batch = window.under_way.popleft()
            window.entries -= batch.entries
            window.bytes -= batch.bytes
            window.moved_at = self.member.now()
        if not window.full:
            self._send_held(member, window)

    def _send_held(self, member: str, window: LearnerWindow) -> None:
        if window.held_from is not None:
            self.member.set_next_index(member, window.held_from)
            window.held_from = None
            self.member.want_broadcast()

    def drop_window(self, member: str) -> None:
        """Forget the entries in flight to a member. The caller resets its next index."""
        self.of(member).window = None

    def open_window(self, member: str) -> None:
        """End flow control for a learner that became a voter."""
        follower = self.of(member)
        window = follower.window
        follower.window = None
        if window is not None:
            self._send_held(member, window)

    def resend_stalled(self) -> None:
        """Resend from the last ack to each learner whose window has not moved for STALLED_S."""
        now = self.member.now()
        for member, window in list(self._windows()):
            if window.under_way and now - window.moved_at > STALLED_S:
                self.drop_window(member)
                self.member.resume_at_match(member)

    def _windows(self) -> Iterator[tuple[str, LearnerWindow]]:
        return ((member, one.window) for member, one in self.followers.items() if one.window is not None)

    # -- compaction --
    @property
    def needs_log(self) -> bool:
        """Whether a connected member is catching up, so that the log must not be compacted yet."""
        if self.member.now() - self.snapshot_done_at < STALLED_S:
            return True
        for follower in self.followers.values():
            waits_for_window = follower.window is not None and follower.window.held_from is not None
            if follower.connected and (follower.snapshot is not None or waits_for_window):
                return True
        return False
