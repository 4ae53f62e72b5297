"""AppendEntries and RequestVote: a safety layer around pysyncobj's messages.

The commit rule (paper, sections 5.3 and 5.4.2): the leader commits an entry of its own term once a majority of the
voters, including itself, have it on disk. That commits all earlier entries too. An entry of an earlier term is never
committed by counting its copies, because another leader could still replace it (figure 8).

pysyncobj does the counting, but knows nothing of disks or of reordered messages. Any message that could make it lose a
write is delayed, corrected or dropped here. Each rule has a test in tests/consensus:

    * Acks, votes and vote requests are sent only when the log is durable up to them. A member with a slow disk responds
      with a pong immediately, so that the leader does not step down for lack of a quorum.
    * An ack counts only in its own term, and only up to the leader's own durable index.
    * AppendEntries never truncates a matching suffix. Acks and the commit index are capped at what it verified.
    * A rejection names the next index to try, one term back per round trip. Stale rejections are ignored.
    * A vote counts once per term and voter, and only from a voter of the active configuration.
    * No member votes while it hears from a leader (stickiness), except in a leadership transfer.
    * Snapshots use `snapshot_transfer`, never AppendEntries. Messages of an unknown kind from a peer are dropped.

Messages of type `dict` are in pysyncobj's format, and never leave this process. `consensus.messages` has the others.
"""

from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.disk_health import DiskHealth
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.progress import AckedPrefix, Progress
from raftreg.consensus.core.read_index import ReadIndex
from raftreg.consensus.core.snapshot_transfer import SnapshotTransfer
from raftreg.consensus.storage.raft_log import Entry, LogEntry
from raftreg.errors import Fatal


class Replication:
    """Sends and receives entries, acks and votes."""

    def __init__(
        self,
        member: Member,
        progress: Progress,
        election: Election,
        read_index: ReadIndex,
        transfer: SnapshotTransfer,
        disk: DiskHealth,
    ) -> None:
        self.member = member
        self.progress = progress
        self.election = election
        self.read_index = read_index
        self.transfer = transfer
        self.disk = disk
        # The term and the voter of each vote that was counted for this member.
        self.votes: set[tuple[int, str]] = set()

        # On the leader.
        self.may_commit = False  # An ack beyond the commit index arrived since pysyncobj's last tick.
        self.appended_at = 0.0  # when the last AppendEntries was sent
        self._needs_early_heartbeat = False  # That message had entries (see `election`).

        # On a follower: this log equals that of the leader of `_verified_term`, up to `_verified_index`.
        self._verified_term = 0
        self._verified_index = 0

        # pysyncobj creates its ack in the middle of `on_append`, which leaves these corrections for `_send_ack`.
        self._request_stamp = 0
        self._ack_cap: int | None = None  # the last index that the message verified, plus one
        self._retry_at: int | None = None  # the index from which the leader should retry after a rejection

    # -- connections --
    def peer_up(self, peer: str) -> None:
        follower = self.progress.of(peer)
        follower.connected = True
        follower.congested = False
        self.member.show_connected(peer)
        self.progress.begin_connection(peer)
        self.member.resume_at_match(peer)
        self.election.peer_up()

    def peer_down(self, peer: str) -> None:
        follower = self.progress.of(peer)
        follower.connected = False
        follower.congested = False
        self.member.show_disconnected(peer)
        self.progress.begin_connection(peer)
        self.election.peer_down(peer)

    def relieve(self, drained: set[str]) -> None:
        """Resume replication to congested members whose send buffers have drained."""
        for peer in drained.intersection(self.progress.congested):
            self.progress.of(peer).congested = False
            self.member.show_connected(peer)
            self.member.want_broadcast()

    # -- outgoing messages --
    def send(self, peer: str, message: dict[str, Any]) -> bool:
        """Translate one of pysyncobj's messages to the wire protocol, and send it. Return False if it was dropped."""
        kind = message["type"]
        if kind in ("request_vote", "response_vote"):
            return self._send_vote_or_request(peer, message)
        if peer == self.member.shadow:
            return True  # This peer stands for a single voter's own disk, which has the entries already.
        if kind == "append_entries":
            return self._send_append(peer, message)
        if kind == "next_node_idx":
            return self._send_ack(peer, message)
        raise Fatal(f"pysyncobj sent a message of unhandled kind {kind}")

    def _send_vote_or_request(self, peer: str, message: dict[str, Any]) -> bool:
        """Send a vote, or a request for votes, which implies a vote for this member itself.

        A member votes once per term, or two leaders could win it (paper, section 5.2). pysyncobj has just appended the
        term and the vote to the WAL, and the message waits for that record's fsync. So after a restart, either no peer
        has seen the vote, or recovery reads it back and pysyncobj grants no other vote in that term.
        """
        member = self.member
        term = message["term"]
        self.election.voted()
        if peer == member.shadow:
            return member.send_when_durable(None, term)
        if message["type"] == "response_vote":
            self.election.stand_back()
            return member.send_when_durable(peer, m.VoteGranted(term).to_wire())
        request = m.RequestVote(
            term=term,
            last_index=message["last_log_index"],
            last_term=message["last_log_term"],
            forced=member.overrides_leader,
        )
        return member.send_when_durable(peer, request.to_wire())

    def _send_append(self, peer: str, message: dict[str, Any]) -> bool:
        """Send entries without waiting for the leader's own fsync, which runs in parallel (thesis, section 10.2.1)."""
        member = self.member
        progress = self.progress
        if "serialized" in message:
            return True  # The snapshotter started a transfer when pysyncobj requested the data.
        if self.transfer.serves(peer):
            # The member would reject entries until it has the snapshot, but it still needs heartbeats.
            return member.send(peer, self.read_index.ping())
        entries: list[Entry] = message["entries"]
        is_learner = peer in member.members.learners
        if is_learner and not progress.window_admits(peer, entries):
            if entries:
                return True  # `progress` sends them when the window has room.
            return member.send(peer, self.read_index.ping())
        self.appended_at = member.now()
        append = m.AppendEntries(
            stamp=self.read_index.stamp(),
            term=message["term"],
            commit_index=message["commit_index"],
            prev_index=message["prevLogIdx"],
            prev_term=message["prevLogTerm"],
            entries=[(data, term) for data, _, term in entries],
        )
        is_sent = member.send(peer, append.to_wire())
        if not is_sent and entries and progress.is_connected(peer):
            # The send buffer is full. Hide the member from pysyncobj until `relieve`, and then resend these entries.
            _, first_index, _ = entries[0]
            member.set_next_index(peer, first_index)
            progress.of(peer).congested = True
            member.show_disconnected(peer)
        elif is_learner and entries:
            progress.sent_to_learner(peer, entries)
        return is_sent

    def _send_ack(self, peer: str, message: dict[str, Any]) -> bool:
        """Respond to AppendEntries after the fsync, since the leader counts the ack as a durable copy."""
        ack = m.Ack(
            term=self.member.term,
            next_index=message["next_node_idx"],
            reset=message["reset"],
            success=message["success"],
            stamp=self._request_stamp,
        )
        if ack.success and self._ack_cap is not None:
            # pysyncobj acknowledges the whole log, whose tail may be left over from another leader.
            ack.next_index = min(ack.next_index, self._ack_cap)
        if ack.reset and self._retry_at is not None:
            ack.next_index = self._retry_at
        if self.disk.is_slow:
            # The ack will be late. Without a sign of life, the leader might step down.
            self.member.send(peer, m.Pong(ack.term, ack.stamp).to_wire())
        return self.member.send_when_durable(peer, ack.to_wire())

    def broadcast(self) -> None:
        """Send new entries immediately. If only the commit index moved, send it without requesting an ack."""
        member = self.member
        if member.log.last != member.broadcast_last:
            member.broadcast_last = member.log.last
            member.send_appends()
            member.commit_sent = member.commit_index
            self._needs_early_heartbeat = True
        elif member.commit_index > member.commit_sent:
            member.commit_sent = member.commit_index
            message = m.Commit(member.term, member.commit_index).to_wire()
            for peer in member.members.all - {member.id}:
                member.send(peer, message)
        if self._needs_early_heartbeat and member.now() >= self.append_due:
            self._needs_early_heartbeat = False
            member.send_appends()

    @property
    def append_due(self) -> float:
        """The time by which the followers expect the next AppendEntries (see `election`)."""
        timing = self.member.timing
        return self.appended_at + (timing.follow_up_s if self._needs_early_heartbeat else timing.heartbeat_s)

    # -- votes --
    def on_newer_term(self, peer: str, message: Message) -> None:
        """Become a follower in the higher term that a member reported (paper, section 5.1)."""
        term = m.NewerTerm.from_wire(message).term
        if peer in self.member.members.all and term > self.member.term:
            self.member.adopt_term(peer, term)

    def on_request_vote(self, peer: str, message: Message) -> None:
        """Pass a vote request to pysyncobj, which grants it only to an up-to-date log (paper, section 5.4.1).

        Two rules keep a member that returns from a partition or a restart from deposing a healthy leader. It raises its
        term only after a majority has granted it a pre-vote (`election`; thesis, section 9.6). And a member that has a
        leader ignores requests for pre-votes and votes, including their term (thesis, section 4.2.3). The leader's
        lease for reads relies on the second rule too.
        """
        request = m.RequestVote.from_wire(message)
        self.member.notice_outsider(peer)
        if not request.forced and (self.member.leading or self.election.sticky()):
            return
        translated = {
            "type": "request_vote",
            "term": request.term,
            "last_log_index": request.last_index,
            "last_log_term": request.last_term,
        }
        self.member.deliver(peer, translated)

    def on_vote_granted(self, peer: str, message: Message) -> None:
        """Count a vote for this member. pysyncobj would count every message, even a duplicate or a learner's."""
        term = m.VoteGranted.from_wire(message).term
        if term != self.member.term or peer not in self.member.members.voters:
            return
        if (term, peer) in self.votes:
            return
        self.votes = {(vote_term, voter) for vote_term, voter in self.votes if vote_term == term}
        self.votes.add((term, peer))
        self.member.deliver(peer, {"type": "response_vote", "term": term})

    # -- acks, on the leader --
    def on_ack(self, peer: str, message: Message) -> None:
        """Handle a follower's acknowledgement or rejection of an AppendEntries."""
        member = self.member
        ack = m.Ack.from_wire(message)
        if peer not in member.members.all:
            return
        if ack.term > member.term:
            member.adopt_term(peer, ack.term)
        # An ack of an earlier term proves nothing: another leader may have replaced those entries since.
        if ack.term != member.term or not member.leading:
            return
        self.read_index.heard(peer, ack.stamp)
        if ack.success:
            self._on_accepted(peer, ack)
        else:
            self._on_rejected(peer, ack)

    def _on_accepted(self, peer: str, ack: m.Ack) -> None:
        progress = self.progress
        # A delayed ack must not lower what the follower is known to have.
        if ack.next_index - 1 > progress.acked_index(peer):
            progress.of(peer).acked = AckedPrefix(ack.term, ack.next_index)
            self.transfer.acked(peer, ack.next_index)
        self.count_acks(peer)
        progress.advance_round(peer, ack.next_index)
        progress.acked_by_learner(peer, ack.next_index)

    def _on_rejected(self, peer: str, ack: m.Ack) -> None:
        """Resend from an earlier index, until the follower finds an entry that matches (paper, section 5.3)."""
        member = self.member
        follower = self.progress.of(peer)
        # A follower also rejects each message that was in flight after the rejected one. That counts only as contact.
        if not ack.reset or ack.stamp <= follower.rejected_stamp:
            member.deliver_ack(peer, ack.next_index)
            return
        follower.rejected_stamp = self.read_index.last_stamp
        # The follower's log may be longer than the leader's.
        next_index = min(ack.next_index, member.log.last + 1)
        # Its conflicting term may begin below what it has acknowledged, which needs no resending.
        next_index = max(next_index, self.progress.acked_index(peer) + 1)
        follower.window = None
        member.want_broadcast()
        member.deliver_ack(peer, next_index, reset=True)

    def count_acks(self, only: str | None = None) -> None:
        """Pass acks to pysyncobj: that of the follower `only`, or after the leader's own fsync all that waited for it.

        At its next tick, pysyncobj commits the highest entry of the current term that a majority has (paper, section
        5.4.2). It counts the leader as having every entry. So acks are capped at the leader's durable index, or an
        entry could commit while only a minority has it on disk.
        """
        member = self.member
        term = member.term
        for peer, follower in self.progress.followers.items():
            if only is not None and peer != only:
                continue
            if follower.acked.term != term or peer not in member.members.all:
                continue
            counted = AckedPrefix(term, min(follower.acked.next_index, member.log.durable + 1))
            # A new ack is passed on even without progress, since it also shows that the follower is alive.
            if peer == only or counted > follower.counted:
                follower.counted = counted
                if counted.next_index - 1 > member.commit_index:
                    self.may_commit = True
                member.deliver_ack(peer, counted.next_index, success=True)

    # -- AppendEntries, on a follower --
    def on_append(self, peer: str, message: Message) -> None:
        """Handle entries or a heartbeat from the leader (paper, figure 2)."""
        member = self.member
        append = m.AppendEntries.from_wire(message)
        if append.term < member.term:
            member.send(peer, m.NewerTerm(member.term).to_wire())
            return
        self.disk.reset_if_idle()
        self._request_stamp = append.stamp
        self.election.heard_append(had_entries=bool(append.entries))
        # Unless the logs match, pysyncobj gets no entries and no commit index. It adopts the term, and rejects.
        translated = {
            "type": "append_entries",
            "term": append.term,
            "commit_index": 0,
            "entries": [],
            "prevLogIdx": append.prev_index,
            "prevLogTerm": append.prev_term,
        }
        # Log matching (section 5.3): logs that agree in one entry's index and term agree in all earlier entries.
        if member.log.term_at(append.prev_index) == append.prev_term:
            numbered = enumerate(append.entries, append.prev_index + 1)
            entries = [LogEntry(data, index, term) for index, (data, term) in numbered]
            verified_index = append.prev_index + len(entries)
            # Later entries of this log may be another leader's, so the commit index must not cover them.
            self._trim_entries(translated, entries, min(append.commit_index, verified_index))
            self._verified_index = max(verified_index, self._verified_in(append.term))
            self._verified_term = append.term
        else:
            member.check_leader_entry(append.prev_index, append.prev_term)
            self._retry_at = self._retry_index(append.prev_index)
        member.deliver(peer, translated)
        self._ack_cap = None
        self._retry_at = None

    def _verified_in(self, term: int) -> int:
        """Return the index up to which this log is known to equal that of the term's leader."""
        return self._verified_index if self._verified_term == term else 0

    def _trim_entries(self, append: dict[str, Any], entries: list[LogEntry], commit: int) -> None:
        """Complete pysyncobj's message `append` with those entries that this log does not have yet.

        pysyncobj deletes everything after `prevLogIdx`. Raft deletes only from the first conflict (paper, section 5.3),
        or a delayed duplicate would remove entries that this member has acknowledged since.
        """
        log = self.member.log
        self._ack_cap = append["prevLogIdx"] + len(entries) + 1
        matching_count = 0
        for entry in entries:
            if log.term_at(entry.index) != entry.term:
                if entry.index <= log.last:
                    self.member.check_leader_entry(entry.index, entry.term)
                break
            matching_count += 1
        new_entries = entries[matching_count:]
        last_retained = new_entries[0].index - 1 if new_entries else log.last
        # Leader completeness (section 5.4): every leader has all committed entries, so none can conflict.
        # The check above leaves out the entries of the snapshot that this process started from.
        committed = self.member.commit_index
        if last_retained < min(log.last, committed):
            raise Fatal(
                f"the leader's log conflicts with ours at {last_retained + 1}, below commit index {committed}"
            )
        append["prevLogIdx"] = last_retained
        append["prevLogTerm"] = log.term_at(last_retained)
        append["entries"] = new_entries
        append["commit_index"] = commit

    def _retry_index(self, prev_index: int) -> int:
        """Return where the leader should retry: the start of the conflicting term, or the end of the log."""
        log = self.member.log
        conflicting_term = log.term_at(prev_index)
        if conflicting_term is None:
            return log.last + 1
        # Committed entries match the leader's, and the entry before the result must be in memory to be compared.
        lowest = max(log.first + 1, self.member.commit_index)
        index = prev_index
        while index > lowest and log.term_at(index - 1) == conflicting_term:
            index -= 1
        return index

    def on_commit(self, peer: str, message: Message) -> None:
        """Advance the commit index, as far as this log is known to match the leader's."""
        member = self.member
        commit = m.Commit.from_wire(message)
        if commit.term != member.term or member.leading:
            return
        self.election.heard_leader()
        member.commit_to(min(commit.commit_index, self._verified_in(commit.term), member.log.last))
