"""ReadIndex: linearizable reads without the log, confirmed by pings or by a lease (Ongaro 2014, section 6.4).

Everything that a leader sends carries a stamp, its send time in microseconds, which the answer gives back. A member
that answered in this term had heard this leader after that time. So "a majority answered since the read was asked"
confirms the read, whichever message it was. And a member that heard its leader votes for no other one within `lease_s`.
So the leader may answer without asking until that long, less a margin for drifting clocks, after the stamps of a
majority.
"""

from collections import deque
from collections.abc import Callable

from raftreg.consensus import messages as m
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.progress import MICRO, Progress

_TRUST = 0.8  # the part of the lease that the leader relies on

ReadIndexCallback = Callable[[int | None], None]


class ReadIndex:
    """The reads that wait for a majority, and the lease of the leader."""

    def __init__(self, member: Member, progress: Progress, election: Election) -> None:
        self.member, self.progress, self.election = member, progress, election
        self.last_stamp = 0
        # (stamp to be beaten, read index, answer).
        self._waiting: deque[tuple[int, int, ReadIndexCallback]] = deque()
        self._want_ping = False

    @property
    def at_rest(self) -> bool:
        """Whether no read waits."""
        return not self._waiting and not self._want_ping

    def stamp(self) -> int:
        """A number for a message that leaves now: its time in microseconds, strictly increasing."""
        self.last_stamp = max(self.last_stamp + 1, int(self.member.now() * MICRO))
        return self.last_stamp

    def ping(self) -> Message:
        """A message that asks for nothing but an answer."""
        return [m.PING, self.member.term, self.stamp()]

    def lease_holds(self) -> bool:
        """Whether no other leader can exist now, by the clocks."""
        if self.progress.lease_distrusted or not self.member.settled:
            return False
        trusted = self.progress.quorum_stamp() / MICRO + self.member.timing.lease_s * _TRUST
        return self.member.now() < trusted

    def ask(self, answer: ReadIndexCallback, confirm: bool) -> None:
        """Answer with the commit index of now once this member is sure to lead (still), else with None."""
        member = self.member
        if not member.settled:
            answer(None)
        elif not confirm and self.lease_holds():
            answer(member.commit_index)
        else:
            self._waiting.append((self.stamp(), member.commit_index, answer))
            self._want_ping = True
            member.want_advance()

    def flush(self) -> None:
        """Send one ping to each voter, for all reads that were asked since the last call."""
        if not self._want_ping:
            return
        self._want_ping = False
        ping = self.ping()
        for voter in self.member.members.voters - {self.member.id}:
            self.member.send(voter, ping)
        self._answer_confirmed()

    def heard(self, peer: str, stamp: int) -> None:
        """A member answered a message of this term that left at `stamp`."""
        if self.progress.heard(peer, stamp) and self._waiting:
            self._answer_confirmed()

    def _answer_confirmed(self) -> None:
        confirmed = self.progress.quorum_stamp()
        while self._waiting and self._waiting[0][0] <= confirmed:
            _, index, answer = self._waiting.popleft()
            answer(index)

    def give_up(self) -> None:
        """Answer all waiting reads with None: this member does not lead any more."""
        self._want_ping = False
        while self._waiting:
            self._waiting.popleft()[2](None)

    def on_ping(self, peer: str, message: Message) -> None:
        """The leader asks for a sign of life."""
        member = self.member
        _, term, stamp = message
        if term < member.term:
            member.send(peer, [m.NEWER_TERM, member.term])
        elif term == member.term and not member.leading:
            self.election.heard_leader()
            member.send(peer, [m.PONG, term, stamp])

    def on_pong(self, peer: str, message: Message) -> None:
        """A member answered a ping."""
        member = self.member
        _, term, stamp = message
        if term == member.term and member.leading and peer in member.members.all:
            self.heard(peer, stamp)
            member.deliver_ack(peer, 0)
