"""ReadIndex: linearizable reads without a log entry, confirmed by pings or a lease (Ongaro 2014, section 6.4).

Every message from the leader carries a stamp, its send time in microseconds, which the response echoes. A read is
confirmed once a majority has responded in this term to any message sent after the read arrived.

A member does not vote for another candidate within `lease_s` of the leader's last message. So the leader can serve
reads without a round trip for that long after the stamps of a majority, minus a margin for clock drift.
"""

from collections import deque
from collections.abc import Callable

from raftreg.consensus import messages as m
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.progress import MICRO, Progress
from raftreg.structs import FrozenStruct

_LEASE_RATIO = 0.8  # fraction of the lease that the leader relies on

ReadIndexCallback = Callable[[int | None], None]


class _PendingRead(FrozenStruct, frozen=True):
    stamp: int  # A majority must respond to a message with this stamp or a later one.
    index: int  # the commit index when the read arrived
    callback: ReadIndexCallback


class ReadIndex:
    """Tracks the leader's lease and the reads that wait for confirmation by a majority."""

    def __init__(self, member: Member, progress: Progress, election: Election) -> None:
        self.member = member
        self.progress = progress
        self.election = election
        self.last_stamp = 0
        self._waiting: deque[_PendingRead] = deque()  # in the order of their stamps
        self._want_ping = False

    @property
    def at_rest(self) -> bool:
        """Whether no read is pending."""
        return not self._waiting and not self._want_ping

    def stamp(self) -> int:
        """Return the stamp for an outgoing message: the time in microseconds, strictly increasing."""
        self.last_stamp = max(self.last_stamp + 1, int(self.member.now() * MICRO))
        return self.last_stamp

    def ping(self) -> Message:
        """Return a message whose only purpose is to get a response."""
        return m.Ping(self.member.term, self.stamp()).to_wire()

    def lease_holds(self) -> bool:
        """Return whether the leader's lease is valid, so that no other leader can exist."""
        if self.progress.lease_distrusted or not self.member.settled:
            return False
        # The stamp is a send time, so the lease begins before any follower's promise does (thesis, section 6.4.1).
        lease_end = self.progress.quorum_stamp() / MICRO + self.member.timing.lease_s * _LEASE_RATIO
        return self.member.now() < lease_end

    def ask(self, answer: ReadIndexCallback, confirm: bool) -> None:
        """Call `answer` with the current commit index once leadership is confirmed, or with None if it is not."""
        member = self.member
        if not member.settled:
            answer(None)
        elif not confirm and self.lease_holds():
            answer(member.commit_index)
        else:
            self._waiting.append(_PendingRead(self.stamp(), member.commit_index, answer))
            self._want_ping = True
            member.want_advance()

    def flush(self) -> None:
        """Send one ping to each voter for all reads requested since the last call."""
        if not self._want_ping:
            return
        self._want_ping = False
        ping = self.ping()
        for voter in self.member.members.voters - {self.member.id}:
            self.member.send(voter, ping)
        self._complete_confirmed()

    def heard(self, peer: str, stamp: int) -> None:
        """Record a response to the message sent at `stamp` in this term, and complete any confirmed reads."""
        if self.progress.heard(peer, stamp) and self._waiting:
            self._complete_confirmed()

    def _complete_confirmed(self) -> None:
        """Complete the reads after whose arrival a majority was still in this term, so that no newer leader existed."""
        confirmed = self.progress.quorum_stamp()
        while self._waiting and self._waiting[0].stamp <= confirmed:
            read = self._waiting.popleft()
            read.callback(read.index)

    def give_up(self) -> None:
        """Complete all pending reads with None, because this member is no longer the leader."""
        self._want_ping = False
        while self._waiting:
            self._waiting.popleft().callback(None)

    def on_ping(self, peer: str, message: Message) -> None:
        """Confirm the leader of this term, or notify a deposed one."""
        member = self.member
        ping = m.Ping.from_wire(message)
        if ping.term < member.term:
            member.send(peer, m.NewerTerm(member.term).to_wire())
        elif ping.term == member.term and not member.leading:
            self.election.heard_leader()  # The pong extends the leader's lease, so this member must become sticky.
            member.send(peer, m.Pong(ping.term, ping.stamp).to_wire())

    def on_pong(self, peer: str, message: Message) -> None:
        member = self.member
        pong = m.Pong.from_wire(message)
        if pong.term == member.term and member.leading and peer in member.members.all:
            self.heard(peer, pong.stamp)
            member.note_contact(peer)
