"""AppendEntries and RequestVote: a safety layer around pysyncobj's messages.

Any message that could make pysyncobj lose a write is delayed, corrected or dropped here. Each rule has a test in
tests/consensus:

    * Acks, votes and vote requests are sent only when the log is durable up to them. A member with a slow disk responds
      with a pong immediately, so that the leader does not step down for lack of a quorum.
    * An ack counts only in its own term, and only up to the leader's own durable index.
    * AppendEntries never truncates a matching suffix. Acks and the commit index are capped at what it verified.
    * A rejection names the next index to try, one term back per round trip. Stale rejections are ignored.
    * A vote counts once per term and voter, and only from a voter of the active configuration.
    * No member votes while it hears from a leader (stickiness), except in a leadership transfer.
    * Snapshots use `snapshot_transfer`, never AppendEntries. Chunked or unknown messages are dropped.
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
        self.member = member
        self.progress = progress
        self.election = election
        self.read_index = read_index
        self.transfer = transfer
        self.disk = disk
        self.votes: set[tuple[int, str]] = set()
        self.may_commit = False  # An ack beyond the commit index arrived since pysyncobj's last tick.
        self.appended_at = 0.0  # when the last AppendEntries was sent
        self._needs_early_heartbeat = False  # It had entries, so an early heartbeat is due.
        self._request_stamp = 0  # stamp of the AppendEntries being handled
        self._ack_cap: int | None = None  # last index that it verified, plus one
        self._retry_at: int | None = None  # index from which the leader should retry after a rejection
        self._verified: tuple[int, int] = (0, 0)  # (term, index) up to which the log matches the leader's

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
        follower.connected = follower.congested = False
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
        """Translate one of pysyncobj's messages to the wire protocol, and send it."""
        member = self.member
        kind = message["type"]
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
        raise Fatal(f"pysyncobj sent a message of unhandled kind {kind}")

    def _send_append(self, peer: str, message: dict[str, Any]) -> bool:
        member = self.member
        progress = self.progress
        if "serialized" in message:
            return True  # The snapshotter started a transfer when pysyncobj requested the data.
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
        following = message["next_node_idx"]
        success = message["success"]
        reset = message["reset"]
        if success and self._ack_cap is not None:
            following = min(following, self._ack_cap)
        if reset and self._retry_at is not None:
            following = self._retry_at
        term = self.member.term
        if self.disk.is_slow:
            self.member.send(peer, [m.PONG, term, self._request_stamp])
        return self.member.send_when_durable(
            peer, [m.ACK, term, following, reset, success, self._request_stamp]
        )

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
            message = [m.COMMIT, member.term, member.commit_index]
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
        """Adopt the higher term that a member reported."""
        if peer in self.member.members.all and message[1] > self.member.term:
            self.member.adopt_term(peer, message[1])

    def on_request_vote(self, peer: str, message: Message) -> None:
        """Pass a vote request to pysyncobj, which compares term and log, unless leader stickiness applies."""
        _, term, last_index, last_term, forced = message
        self.member.notice_outsider(peer)
        if not forced and (self.member.leading or self.election.sticky()):
            return
        ask = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self.member.deliver(peer, ask)

    def on_vote_granted(self, peer: str, message: Message) -> None:
        """Count a vote for this member, once per term and voter."""
        term = message[1]
        vote = (message[1], peer)
        if term != self.member.term or vote in self.votes or peer not in self.member.members.voters:
            return
        self.votes = {ballot for ballot in self.votes if ballot[0] == term} | {vote}
        self.member.deliver(peer, {"type": "response_vote", "term": term})

    # -- acks, on the leader --
    def on_ack(self, peer: str, message: Message) -> None:
        """Handle a follower's acknowledgement or rejection of an AppendEntries."""
        member = self.member
        progress = self.progress
        _, term, following, reset, success, stamp = message
        if peer not in member.members.all:
            return
        if term > member.term:
            member.adopt_term(peer, term)
        if term != member.term or not member.leading:
            return
        self.read_index.heard(peer, stamp)
        follower = progress.of(peer)
        acked_index = follower.acked[1] if follower.acked[0] == term else 1
        if success:
            if following > acked_index:
                follower.acked = (term, following)
                self.transfer.acked(peer, following)
            self.count_acks(peer)
            progress.advance_round(peer, following)
            progress.acked_by_learner(peer, following)
            return
        if reset and stamp <= follower.rejected_stamp:
            reset = False  # Stale: it rejects a message that was sent before its last rejection.
        elif reset:
            follower.rejected_stamp = self.read_index.last_stamp
            # Its log may be longer than the leader's, and its conflicting term may begin below what it acknowledged.
            following = max(acked_index, min(following, member.log.last + 1))
            follower.window = None
            member.want_broadcast()
        member.deliver_ack(peer, following, reset=reset)

    def count_acks(self, only: str | None = None) -> None:
        """Pass acks to pysyncobj, capped at the leader's own durable index."""
        limit = self.member.log.durable + 1
        current = self.member.term
        everyone = self.member.members.all
        for peer, follower in self.progress.followers.items():
            term, following = follower.acked
            if term != current or peer not in everyone:
                continue
            counted = (term, min(following, limit))
            if peer == only or (only is None and counted > follower.counted):
                follower.counted = counted
                self.may_commit |= counted[1] - 1 > self.member.commit_index
                self.member.deliver_ack(peer, counted[1], success=True)

    # -- AppendEntries, on a follower --
    def on_append(self, peer: str, message: Message) -> None:
        """Handle entries or a heartbeat from the leader."""
        member = self.member
        log = self.member.log
        _, stamp, term, commit, prev_index, prev_term, body = message
        if term < member.term:
            member.send(peer, [m.NEWER_TERM, member.term])
            return
        self.disk.look()
        self._request_stamp = stamp
        self._ack_cap = None
        self._retry_at = None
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
            first = prev_index + 1
            entries = [(data, index, entry_term) for index, (data, entry_term) in enumerate(body, first)]
            self._trim_entries(append, entries, min(commit, prev_index + len(entries)))
            self._verified = (term, max(prev_index + len(entries), self._verified_in(term)))
        else:
            self._retry_at = self._retry_index(prev_index)
        member.deliver(peer, append)
        self._ack_cap = self._retry_at = None

    def _verified_in(self, term: int) -> int:
        return self._verified[1] if self._verified[0] == term else 0

    def _trim_entries(self, append: dict[str, Any], entries: list[Entry], commit: int) -> None:
        """Drop known entries from an AppendEntries, so that no matching suffix is truncated."""
        log = self.member.log
        committed = self.member.commit_index
        prev = append["prevLogIdx"]
        acked_index = 0
        while acked_index < len(entries) and log.term_at(entries[acked_index][1]) == entries[acked_index][2]:
            acked_index += 1
        at = prev + acked_index if acked_index < len(entries) else log.last
        if acked_index < len(entries) and at < min(log.last, committed):
            raise Fatal(f"the leader's log conflicts with ours at {at + 1}, below commit index {committed}")
        append.update(
            prevLogIdx=at, prevLogTerm=log.term_at(at), entries=entries[acked_index:], commit_index=commit
        )
        self._ack_cap = prev + len(entries) + 1

    def _retry_index(self, prev_index: int) -> int:
        """Return where the leader should retry: the start of the conflicting term, or the end of the log."""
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
        """Advance the commit index, as far as this log is known to match the leader's."""
        member = self.member
        log = self.member.log
        _, term, commit = message
        if term != member.term or member.leading:
            return
        self.election.heard_leader()
        member.commit_to(min(commit, self._verified_in(term), log.last))
