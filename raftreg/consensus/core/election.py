"""Leader election: timeouts, pre-vote, leader stickiness, fast failover and leadership transfer.

pysyncobj's election timer is disabled; it campaigns only on `start_election`. That is called after a majority of the
voters granted a pre-vote (Ongaro 2014, section 9.6), or on a leadership transfer (section 3.10).

After sending entries, the leader sends a heartbeat early, and then at the normal interval. So a follower knows when the
next message is due and times out sooner under write load than in an idle cluster. Leaders of older releases send no
early heartbeat, so they may stall for 45 ms less after their last entries.

A closed connection to the leader usually means that its process died, so the timeout is cut short. It may also be a
network fault, so the leader's lease still holds: no member votes within `lease_s` of the leader's last message.

If a member's own timer fires late, the machine stalled, and the leader may have stalled with it. So the member waits
for one more heartbeat before it campaigns, and a leader extends its followers' deadlines by the time that it lost.

When all members start together there is no leader to wait for. So a member that has not heard from a leader since its
start campaigns as soon as it is connected to a majority.

Votes and vote requests are sent only after they are durable. Until then the member takes part in no other election,
because a newer term would void them; with an fsync slower than the election timeout, that would repeat forever. The
timeout starts when they are sent, so that the receivers have all of it for their own fsync. A member whose
disk hangs stays out of elections in the same way, since its vote would never arrive.
"""

from raftreg.consensus import messages as m
from raftreg.consensus.core.disk_health import DiskComparison, DiskHealth
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.newer_formats import NewerFormats
from raftreg.consensus.core.progress import Progress
from raftreg.structs import MutableStruct

_JITTER_S = (0.001, 0.015)  # jitter, so that voters that lose the leader together do not split the vote
# A pre-vote may fail only because a voter is still sticky. So the first retries come soon, each later than the last.
_RETRIES_QUICK = 4
_QUICK_RETRY_S = (0.02, 0.05)
# The allowed delay of the leader's next message, as a fraction of the minimum election timeout.
_LATENESS_RATIO = 0.7
# Fraction of the timeout during which a voter rejects pre-votes. Below 1, because it may have heard from the leader
# slightly later than the candidate.
_LEADER_STICKINESS = 0.8


class LeadershipTransfer(MutableStruct):
    """A leadership transfer in progress, which is aborted at `deadline`. `sent` means that TimeoutNow was sent."""

    transferee: str
    deadline: float
    sent: bool = False
    for_disk: bool = False  # whether the reason is the leader's slow disk


class Election:
    """Decides when to campaign, grants pre-votes, and transfers leadership."""

    def __init__(self, member: Member, progress: Progress, disk: DiskHealth, newer: NewerFormats) -> None:
        self.member = member
        self.progress = progress
        self.disk = disk
        self.newer = newer
        self.disks = DiskComparison(member, progress, disk)
        self.transfer: LeadershipTransfer | None = None
        self.cannot_lead = False  # the disk is full, so this member could not persist its own vote
        self.leader_contact = member.now()  # a restart forgets the leader's lease, so assume a new one
        self.leader_lost = True  # The leader's connection closed, or its next message is overdue.
        self._has_seen_no_leader = True  # no leader was heard since the start
        self.round = 0  # counts this member's pre-votes
        self.granted: set[str] | None = None  # the supporters in the current pre-vote, if there is one
        self._timeout_now: int | None = None  # the term in which the leader told this member to take over
        self._last_timeout_now = m.TimeoutNow(term=0)  # for its count of transfers (see `disk_health`)
        self._tries = 0  # quick retries since the last message from a leader
        self._vote_seq = 0  # WAL sequence number of a vote that is not durable yet; 0 if none
        self._timeout_s = 0.0  # the length of the current election timeout
        self.deadline = 0.0  # when it expires
        # How long the leader may be silent after its last message.
        self._leader_timeout_s = member.timing.election_min_s
        self._reset_timer()

    def _reset_timer(self, seconds: float | None = None) -> None:
        """Restart the election timeout. By default it is random, to avoid split votes (paper, section 5.2)."""
        timing = self.member.timing
        clock = self.member.callbacks.clock
        if seconds is None:
            seconds = clock.uniform(timing.election_min_s, timing.election_max_s)
        self._timeout_s = seconds
        self.deadline = self.member.now() + seconds

    @property
    def at_rest(self) -> bool:
        """Whether no election or leadership transfer is in progress."""
        return self.granted is None and self.transfer is None and self._timeout_now is None

    def heard_append(self, *, had_entries: bool) -> None:
        """Reset the election timeout after an AppendEntries.

        It is shorter after entries, since a heartbeat follows early.
        """
        timing = self.member.timing
        due_s = timing.follow_up_s if had_entries else timing.heartbeat_s
        self._leader_timeout_s = due_s + _LATENESS_RATIO * timing.election_min_s
        self.heard_leader()

    def heard_leader(self) -> None:
        """Reset the election timeout after a message from the current leader, and cancel any pre-vote."""
        self.leader_contact = self.member.now()
        self.leader_lost = False
        self._has_seen_no_leader = False
        self.granted = None
        self.member.cancel_election()
        self._tries = 0
        self._vote_seq = 0
        self._reset_timer(self._leader_timeout_s)

    def held_up(self, late_s: float) -> None:
        """Extend the timeouts after this process stalled for `late_s`, since the other members may have stalled too."""
        member = self.member
        if member.leading:
            member.excuse_silence(late_s)
        elif not self.leader_lost and member.now() >= self.deadline:
            self.leader_lost = True  # Extend only once.
            spread_s = member.callbacks.clock.uniform(*_JITTER_S)
            self.deadline = member.now() + member.timing.heartbeat_s + spread_s

    def sticky(self) -> bool:
        """Return whether this member heard from a leader too recently to vote for another candidate.

        This lasts at least `lease_s`, on which the leader's reads rely (thesis, sections 4.2.3 and 6.4.1).
        """
        timing = self.member.timing
        sticky_s = timing.lease_s if self.leader_lost else _LEADER_STICKINESS * self._leader_timeout_s
        return self.member.now() - self.leader_contact < sticky_s

    def peer_up(self) -> None:
        """Campaign early if a majority is now connected and no leader was heard since the start."""
        member = self.member
        if self._has_seen_no_leader:
            connected = filter(self.progress.is_connected, member.members.voters)
            if member.members.majority((member.id, *connected)):
                self._campaign_soon()

    def peer_down(self, peer: str) -> None:
        """Campaign early if the closed connection was the leader's, whose process has most likely died."""
        member = self.member
        if member.leader == peer and not member.leading:
            self.leader_lost = True
            self._campaign_soon()

    def _campaign_soon(self) -> None:
        """Campaign as soon as the leader's lease has expired, plus jitter."""
        member = self.member
        soonest = max(member.now(), self.leader_contact + member.timing.lease_s)
        self.deadline = min(self.deadline, soonest + member.callbacks.clock.uniform(*_JITTER_S))
        member.want_tick()

    def won(self) -> None:
        """End the election, because this member has become the leader."""
        self.transfer = None
        self.granted = None
        self._has_seen_no_leader = False
        won_by_transfer = self.member.term == self._last_timeout_now.term + 1
        self.disks.begin_term(self._last_timeout_now.disk_transfers if won_by_transfer else 0)
        self.leader_contact = self.member.now()

    # -- this member's vote --
    @property
    def vote_waits(self) -> bool:
        """Whether a vote of this member, for itself or another candidate, is not durable yet."""
        return self._vote_seq > self.member.log.wal.synced

    @property
    def abstains(self) -> bool:
        """Whether this member neither campaigns nor grants pre-votes, because its disk has to catch up first."""
        return self.vote_waits or self.disk.hangs

    def voted(self) -> None:
        """Record that a vote was appended to the WAL. The vote is sent once it is durable."""
        self._vote_seq = self.member.log.wal.seq

    def on_synced(self, seq: int) -> None:
        """Restart the election timeout if this member's vote became durable with WAL record `seq`."""
        if 0 < self._vote_seq <= seq:
            self._vote_seq = 0
            self._reset_timer(self._timeout_s)

    # -- campaigning --
    def tick(self) -> None:
        """Start a pre-vote when the election timeout has expired. On the leader, drive any leadership transfer."""
        member = self.member
        if member.leading:
            self._watch_transfer()
            self.disks.sample()
            if self.cannot_lead or self.newer.text:
                self.transfer_leadership()  # Keep trying: this member cannot commit anything.
            else:
                self._transfer_to_faster_disk()
            return
        self.transfer = None
        if self._take_over():
            return
        if member.now() < self.deadline:
            return
        if not self.leader_lost:
            # All followers reach this deadline together, so each waits for a different time more.
            self.leader_lost = True
            self.deadline += member.callbacks.clock.uniform(*_JITTER_S)
            if member.now() < self.deadline:
                return
        self._on_timeout()

    def _on_timeout(self) -> None:
        """Restart the timer, and ask for pre-votes if this member could lead."""
        member = self.member
        self._reset_timer()
        if self.abstains:
            return
        if self._tries < _RETRIES_QUICK:
            self._tries += 1
            self._reset_timer(member.callbacks.clock.uniform(*_QUICK_RETRY_S) * self._tries)
        if self.newer.text:
            self.newer.log_once()
            return
        if self.cannot_lead or member.removed or member.id not in member.members.voters:
            return
        self._request_prevotes()

    def _request_prevotes(self) -> None:
        member = self.member
        log = self.member.log
        self.round += 1
        self.granted = {member.id}
        last = log.entries[-1]
        request = m.RequestPreVote(
            self.round, next_term=member.term + 1, last_index=last.index, last_term=last.term
        )
        for voter in sorted(member.members.voters - {member.id}):
            member.send(voter, request.to_wire())
        self._count_prevotes()

    def _count_prevotes(self) -> None:
        """Begin a new term only if a majority would vote, since that deposes any leader (thesis, section 9.6)."""
        if self.granted is not None and self.member.members.majority(self.granted):
            self.granted = None
            self.member.start_election()
            self.member.want_tick()

    def on_request_prevote(self, peer: str, message: Message) -> None:
        """Grant a pre-vote if the candidate's term and log qualify.

        Learners do too: they may have missed their promotion.
        """
        member = self.member
        log = self.member.log
        request = m.RequestPreVote.from_wire(message)
        member.notice_outsider(peer)
        if request.next_term <= member.term:
            member.send(peer, m.NewerTerm(member.term).to_wire())
            return
        if member.leading or self.sticky() or self.abstains:
            return
        # A candidate whose log is less up to date may lack committed entries (paper, section 5.4.1).
        if (request.last_term, request.last_index) < (log.term_at(log.last), log.last):
            return
        if self.granted is not None and peer > member.id:
            self.stand_back()  # Simultaneous candidates: the higher ID wins, to avoid a split vote.
        member.send(peer, m.PreVoteGranted(request.round).to_wire())

    def on_prevote_granted(self, peer: str, message: Message) -> None:
        """Count a pre-vote if it belongs to the current round."""
        if self.granted is not None and m.PreVoteGranted.from_wire(message).round == self.round:
            self.granted.add(peer)
            self._count_prevotes()

    def stand_back(self) -> None:
        """Yield this election to another candidate, and restart the election timeout."""
        self.granted = None
        self.member.cancel_election()
        self._reset_timer()

    def on_timeout_now(self, peer: str, message: Message) -> None:
        """Handle TimeoutNow: campaign immediately, overriding the voters' leader stickiness."""
        member = self.member
        order = m.TimeoutNow.from_wire(message)
        is_from_leader = order.term == member.term and member.leader == peer and not member.leading
        may_lead = not self.cannot_lead and not self.newer.text
        if is_from_leader and member.id in member.members.voters and may_lead:
            self._timeout_now = order.term
            self._last_timeout_now = order
            member.want_tick()

    def _take_over(self) -> bool:
        """Campaign if the leader of this term sent TimeoutNow, even if other messages followed it."""
        member = self.member
        term = self._timeout_now
        self._timeout_now = None
        if term != member.term:
            return False
        member.overrides_leader = True
        member.start_election()
        self._reset_timer()
        return True

    # -- leadership transfer --
    def transfer_leadership(self, to: str | None = None) -> str | None:
        """Start a leadership transfer to `to` or to the most up-to-date voter.

        Return the target, or None if there is none.

        The leader accepts no proposals during the transfer. After sending TimeoutNow it stops using its lease for the
        rest of the term, because votes for the target ignore the lease.
        """
        member = self.member
        if not member.leading or self.transfer is not None:
            return None
        transferees = [
            voter
            for voter in member.members.voters - {member.id}
            if to in (None, voter) and self._transfer_blocker(voter) is None
        ]
        if not transferees:
            return None
        transferee = max(transferees, key=lambda voter: (self.progress.acked_index(voter), voter))
        self.transfer = LeadershipTransfer(transferee, member.now() + member.timing.election_max_s)
        member.want_tick()
        return transferee

    def _transfer_to_faster_disk(self) -> None:
        for voter in self.disks.faster_voters():
            if self.transfer_leadership(voter) and self.transfer is not None:
                self.transfer.for_disk = True
                return

    def _transfer_blocker(self, voter: str) -> str | None:
        """Return why a voter cannot take over now, or None if it can."""
        commit = self.member.commit_index
        if not self.progress.is_connected(voter):
            return f"{voter} is not connected"
        if not self.progress.has_acked(voter, commit):
            return f"{voter} has not acknowledged what is committed (entry {commit})"
        return None

    def no_transferee(self, to: str | None = None) -> str:
        """Return a message that explains why no voter can take over."""
        members = self.member.members
        others = sorted(members.voters - {self.member.id})
        if to is not None and to not in others:
            return f"{to} is not a voter" + (": promote it first" if to in members.learners else "")
        obstacles = [self._transfer_blocker(voter) for voter in others if to in (None, voter)]
        return "; ".join(obstacle for obstacle in obstacles if obstacle) or "there is no other voter"

    def _watch_transfer(self) -> None:
        """Send TimeoutNow once the target has all entries, or abort the transfer (thesis, section 3.10)."""
        transfer = self.transfer
        member = self.member
        progress = self.progress
        if transfer is None:
            return
        transferee = transfer.transferee
        is_unavailable = transferee not in member.members.voters or not progress.is_connected(transferee)
        if is_unavailable or member.now() > transfer.deadline:
            self.transfer = None
            if self.newer.stopped:
                self.newer.resign()
        elif not transfer.sent and progress.has_acked(transferee, member.log.last):
            # From now on the target can win at any time, so the lease must end before the message leaves.
            progress.lease_distrusted = True
            transfers = self.disks.transfers + 1 if transfer.for_disk else 0
            transfer.sent = member.send(transferee, m.TimeoutNow(member.term, transfers).to_wire())
