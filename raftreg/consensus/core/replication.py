"""AppendEntries and RequestVote: the envelope around pysyncobj's messages.

Whatever would make pysyncobj lose a write is held back, corrected or dropped here. It sees exactly the messages that
are safe to act on. The rules, each with a directed test of its name in tests/consensus:

    * Acks, votes and vote requests leave only when the log is durable up to them. A member whose disk is slow tells
      its leader at once that it is there; else the leader would take it for gone, and make way.
    * An ack counts only in the term it was made in, and only up to what is durable on the leader itself.
    * An append never truncates a matching tail; acks and commit index are capped by what the message verified.
    * A rejection names the next place to try, one term back for each round trip; stale rejections are ignored.
    * A vote counts once for each term and voter, and only from a voter of the member set in use.
    * While the leader is fresh, no member votes (stickiness), except in a leadership transfer.
    * Snapshots travel by `snapshot_transfer`, never inside appends; chunked or unknown messages are dropped.
"""

from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.disk_health import DiskHealth
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member, Message
from raftreg.consensus.core.progress import Progress
from raftreg.consensus.core.read_index import ReadIndex
from raftreg.consensus.core.snapshot_transfer import SnapshotTransfer
from raftreg.consensus.storage.raft_log import Entry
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
        self.member, self.progress, self.election = member, progress, election
        self.read_index, self.transfer, self.disk = read_index, transfer, disk
        self.votes: set[tuple[int, str]] = set()
        self.may_commit = False  # An ack beyond the commit index counts, and pysyncobj has not looked since.
        self.appended_at = 0.0  # when the last append left
        self._follows_up = False  # It had entries, so that the next one is due soon.
        self._answering = 0  # stamp of the append that is being handled
        self._ack_cap: int | None = None  # what the append in hand verified, plus one
        self._retry_at: int | None = None  # where a rejected append should begin instead
        self._verified: tuple[int, int] = (0, 0)  # (term, index): log known equal to the leader's up to there

    # -- connections -----------------------------------------------------------------------------------------------
    def peer_up(self, peer: str) -> None:
        """A connection to a member was established."""
        follower = self.progress.of(peer)
        follower.connected, follower.congested = True, False
        self.member.show_connected(peer)
        self.progress.begin_connection(peer)
        self.member.resume_at_match(peer)
        self.election.peer_up()

    def peer_down(self, peer: str) -> None:
        """The connection to a member is gone."""
        follower = self.progress.of(peer)
        follower.connected = follower.congested = False
        self.member.show_disconnected(peer)
        self.progress.begin_connection(peer)
        self.election.peer_down(peer)

    def relieve(self, drained: set[str]) -> None:
        """Show members to pysyncobj again whose send buffers have room."""
        for peer in drained.intersection(self.progress.congested):
            self.progress.of(peer).congested = False
            self.member.show_connected(peer)
            self.member.want_broadcast()

    # -- outgoing --------------------------------------------------------------------------------------------------
    def send(self, peer: str, message: dict[str, Any]) -> bool:
        """Send what pysyncobj wants to say."""
        member, kind = self.member, message["type"]
        if kind in ("request_vote", "response_vote"):
            self.election.voted()
        if peer == member.shadow:
            if kind == "request_vote":
                member.send_when_durable(None, message["term"])
            return True
        if kind == "append_entries":
            return self._send_append(peer, message)
        if kind == "next_node_idx":
            return self._send_ack(peer, message)
        if kind == "request_vote":
            log = (message["last_log_index"], message["last_log_term"])
            ask = [m.REQUEST_VOTE, message["term"], *log, member.overrides_leader]
            return member.send_when_durable(peer, ask)
        if kind == "response_vote":
            self.election.stand_back()
            return member.send_when_durable(peer, [m.VOTE_GRANTED, message["term"]])
        raise Fatal(f"pysyncobj sent a message of kind {kind}, which nobody answers")

    def _send_append(self, peer: str, message: dict[str, Any]) -> bool:
        member, progress = self.member, self.progress
        if "serialized" in message:
            return True  # The snapshotter began a transfer when pysyncobj asked it for data.
        if self.transfer.serves(peer):
            return member.send(peer, self.read_index.ping())
        entries: list[Entry] = message["entries"]
        learner = peer in member.members.learners
        if learner and not progress.window_admits(peer, entries):
            return bool(entries) or member.send(peer, self.read_index.ping())
        fields = (message["term"], message["commit_index"], message["prevLogIdx"], message["prevLogTerm"])
        body = [(data, term) for data, _, term in entries]
        self.appended_at = member.now()
        sent = member.send(peer, [m.APPEND_ENTRIES, self.read_index.stamp(), *fields, body])
        if not sent and entries and progress.is_connected(peer):
            member.set_next_index(peer, entries[0][1])
            progress.of(peer).congested = True
            member.show_disconnected(peer)
        elif learner and entries:
            progress.sent_to_learner(peer, entries)
        return sent

    def _send_ack(self, peer: str, message: dict[str, Any]) -> bool:
        following, success, reset = message["next_node_idx"], message["success"], message["reset"]
        if success and self._ack_cap is not None:
            following = min(following, self._ack_cap)
        if reset and self._retry_at is not None:
            following = self._retry_at
        term = self.member.term
        if self.disk.is_slow:
            self.member.send(peer, [m.PONG, term, self._answering])
        return self.member.send_when_durable(peer, [m.ACK, term, following, reset, success, self._answering])

    def broadcast(self) -> None:
        """Send new entries at once. A commit index that moved alone goes out without asking for an ack."""
        member = self.member
        if member.log.last != member.broadcast_last:
            member.broadcast_last = member.log.last
            member.send_appends()
            member.commit_sent = member.commit_index
            self._follows_up = True
        elif member.commit_index > member.commit_sent:
            member.commit_sent = member.commit_index
            message = [m.COMMIT, member.term, member.commit_index]
            for peer in member.members.all - {member.id}:
                member.send(peer, message)
        if self._follows_up and member.now() >= self.append_due:
            self._follows_up = False
            member.send_appends()

    @property
    def append_due(self) -> float:
        """When the members expect the next append at the latest. See `election`."""
        timing = self.member.timing
        return self.appended_at + (timing.follow_up_s if self._follows_up else timing.heartbeat_s)

    # -- votes -----------------------------------------------------------------------------------------------------
    def on_newer_term(self, peer: str, message: Message) -> None:
        """A member is in a newer term."""
        if peer in self.member.members.all and message[1] > self.member.term:
            self.member.adopt_term(peer, message[1])

    def on_request_vote(self, peer: str, message: Message) -> None:
        """Vote for a candidate, unless this member stands by a leader. pysyncobj compares term and log."""
        _, term, last_index, last_term, forced = message
        self.member.notice_outsider(peer)
        if not forced and (self.member.leading or self.election.sticky()):
            return
        ask = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self.member.deliver(peer, ask)

    def on_vote_granted(self, peer: str, message: Message) -> None:
        """Count a vote for this candidate."""
        term, vote = message[1], (message[1], peer)
        if term != self.member.term or vote in self.votes or peer not in self.member.members.voters:
            return
        self.votes = {cast for cast in self.votes if cast[0] == term} | {vote}
        self.member.deliver(peer, {"type": "response_vote", "term": term})

    # -- acks, on the leader ---------------------------------------------------------------------------------------
    def on_ack(self, peer: str, message: Message) -> None:
        """A follower acknowledged entries, or rejected an append."""
        member, progress = self.member, self.progress
        _, term, following, reset, success, stamp = message
        if peer not in member.members.all:
            return
        if term > member.term:
            member.adopt_term(peer, term)
        if term != member.term or not member.leading:
            return
        self.read_index.heard(peer, stamp)
        follower = progress.of(peer)
        known = follower.acked[1] if follower.acked[0] == term else 1
        if success:
            if following > known:
                follower.acked = (term, following)
                self.transfer.acked(peer, following)
            self.count_acks(peer)
            progress.advance_round(peer, following)
            progress.acked_by_learner(peer, following)
            return
        if reset and stamp <= follower.rejected_stamp:
            reset = False  # It rejects something sent before its last rejection; that says nothing new.
        elif reset:
            follower.rejected_stamp = self.read_index.last_stamp
            # Its log may be longer than the leader's, and its conflicting term may begin below what it acknowledged.
            following = max(known, min(following, member.log.last + 1))
            follower.window = None
            member.want_broadcast()
        member.deliver_ack(peer, following, reset=reset)

    def count_acks(self, only: str | None = None) -> None:
        """Let acks count up to what is durable here: the leader's own vote for an entry."""
        limit, current, everyone = self.member.log.durable + 1, self.member.term, self.member.members.all
        for peer, follower in self.progress.followers.items():
            term, following = follower.acked
            if term != current or peer not in everyone:
                continue
            counted = (term, min(following, limit))
            if peer == only or (only is None and counted > follower.counted):
                follower.counted = counted
                self.may_commit |= counted[1] - 1 > self.member.commit_index
                self.member.deliver_ack(peer, counted[1], success=True)

    # -- appends, on a follower ------------------------------------------------------------------------------------
    def on_append(self, peer: str, message: Message) -> None:
        """The leader sent entries, or a heartbeat."""
        member, log = self.member, self.member.log
        _, stamp, term, commit, prev_index, prev_term, body = message
        if term < member.term:
            member.send(peer, [m.NEWER_TERM, member.term])
            return
        self.disk.look()
        self._answering, self._ack_cap, self._retry_at = stamp, None, None
        self.election.heard_append(had_entries=bool(body))
        append = {
            "type": "append_entries",
            "term": term,
            "commit_index": 0,
            "entries": [],
            "prevLogIdx": prev_index,
            "prevLogTerm": prev_term,
        }
        if log.term_at(prev_index) == prev_term:
            entries = [(data, prev_index + 1 + offset, its) for offset, (data, its) in enumerate(body)]
            self._narrow(append, entries, min(commit, prev_index + len(entries)))
            self._verified = (term, max(prev_index + len(entries), self._verified_in(term)))
        else:
            self._retry_at = self._one_term_back(prev_index)
        member.deliver(peer, append)
        self._ack_cap = self._retry_at = None

    def _verified_in(self, term: int) -> int:
        return self._verified[1] if self._verified[0] == term else 0

    def _narrow(self, append: dict[str, Any], entries: list[Entry], commit: int) -> None:
        """Leave only what is new in an append whose beginning matches, so that no matching tail is truncated."""
        log, committed = self.member.log, self.member.commit_index
        prev = append["prevLogIdx"]
        known = 0
        while known < len(entries) and log.term_at(entries[known][1]) == entries[known][2]:
            known += 1
        at = prev + known if known < len(entries) else log.last
        if known < len(entries) and at < min(log.last, committed):
            raise Fatal(f"the leader's log conflicts with ours at {at + 1}, below commit index {committed}")
        append.update(
            prevLogIdx=at, prevLogTerm=log.term_at(at), entries=entries[known:], commit_index=commit
        )
        self._ack_cap = prev + len(entries) + 1

    def _one_term_back(self, prev_index: int) -> int:
        """Where the leader should go on after a rejection: the beginning of the conflicting term, or the log's end."""
        log = self.member.log
        term = log.term_at(prev_index)
        if term is None:
            return log.last + 1
        place = prev_index
        floor = max(log.first + 1, self.member.commit_index)
        while place > floor and log.term_at(place - 1) == term:
            place -= 1
        return place

    def on_commit(self, peer: str, message: Message) -> None:
        """The leader's commit index moved. It counts as far as this log is known to be the leader's."""
        member, log = self.member, self.member.log
        _, term, commit = message
        if term != member.term or member.leading:
            return
        self.election.heard_leader()
        member.commit_to(min(commit, self._verified_in(term), log.last))
