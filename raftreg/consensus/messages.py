"""The messages between nodes after the handshake.

On the wire, a message is a msgpack list: one letter for its kind, then the fields of its class in order. So fields are
never reordered.

Three fields mean the same wherever they appear:

    term    The sender's current term. A message of an older term never changes the receiver's log or vote.
    stamp   The leader's send time in microseconds, which strictly increases. A response repeats it, so the leader
            knows which message a member has seen (see `core.read_index`).
    number  Matches a response with its request. It starts at a random value in each process.

The other messages are not part of Raft, and `cluster/` handles them:

    GENESIS       the first log entry, from a member to a node without a cluster
    MEMBERS       a `cluster_peers.MembersNotice`: term, index and entry of the newest committed configuration,
                  {member: host:port}, and the same three of the configuration in use, if that is a later one
    JOIN          no fields: from now on the sender acts as its member (`admission`)
    REQUEST_TIME  the sender's monotonic clock; sent only to releases that know feature level 6
    TIME          that value, and the sender's wall clock in seconds (`peer_clocks`)

`member_calls` handles MEMBER_CALL (call ID, kind, payload) and MEMBER_RESPONSE (call ID, result or nil).
"""

from collections.abc import Sequence
from typing import Any, ClassVar, Self

from msgspec import Struct
from msgspec.structs import astuple

APPEND_ENTRIES = "E"
ACK = "A"
COMMIT = "C"
REQUEST_VOTE = "V"
VOTE_GRANTED = "R"
REQUEST_PREVOTE = "P"
PREVOTE_GRANTED = "p"
NEWER_TERM = "T"
TIMEOUT_NOW = "X"
PING = "Q"
PONG = "q"
INSTALL_SNAPSHOT = "S"
CHUNK_ACK = "s"
REQUEST_READ_INDEX = "I"
READ_INDEX = "i"
CALL = "F"
RESPONSE = "f"
MEMBER_CALL = "G"
MEMBER_RESPONSE = "g"
GENESIS = "W"
MEMBERS = "M"
JOIN = "J"
REQUEST_TIME = "K"
TIME = "k"
HISTORY = "H"


def kind_of(message: Sequence[Any]) -> str:
    kind: str = message[0]
    return kind


class RaftMessage(Struct, gc=False):
    """A message with named fields."""

    KIND: ClassVar[str]
    # Whether further fields are ignored, so that a newer release may append one. Otherwise they stop the receiver.
    IS_EXTENSIBLE: ClassVar[bool] = False

    @classmethod
    def from_wire(cls, message: Sequence[Any]) -> Self:
        fields = message[1:]
        if cls.IS_EXTENSIBLE:
            fields = fields[: len(cls.__struct_fields__)]
        return cls(*fields)

    def to_wire(self) -> list[Any]:
        return [self.KIND, *astuple(self)]


# -- replication --
class AppendEntries(RaftMessage):
    """The leader's entries for a member. Without entries it is a heartbeat (paper, section 5.3)."""

    KIND = APPEND_ENTRIES
    stamp: int
    term: int
    commit_index: int  # the leader's, which may be beyond the entries of this message
    # The entry before the new ones. The member rejects the message unless it has that entry.
    prev_index: int
    prev_term: int
    entries: Sequence[tuple[bytes, int]]  # data and term of the entries from `prev_index + 1` on


class Ack(RaftMessage):
    """A member's response to AppendEntries or to a whole snapshot. It is sent only after the member's fsync."""

    KIND = ACK
    term: int
    next_index: int  # the entry that the member needs next
    reset: bool  # The member rejected the message, and the leader should retry from `next_index`.
    success: bool  # All entries below `next_index` match the leader's, and are on the member's disk.
    stamp: int  # 0 after a snapshot


class Commit(RaftMessage):
    """The leader's new commit index. In the paper, followers wait for the next AppendEntries to learn it."""

    KIND = COMMIT
    term: int
    commit_index: int


class NewerTerm(RaftMessage):
    """The response to a message of an older term. It makes a deposed leader step down (paper, section 5.1)."""

    KIND = NEWER_TERM
    IS_EXTENSIBLE = True
    term: int


# -- elections --
class RequestPreVote(RaftMessage):
    """Asks a voter whether it would vote for the sender. It changes no term (thesis, section 9.6)."""

    KIND = REQUEST_PREVOTE
    round: int  # counts the sender's attempts, so that it can ignore responses to an earlier one
    next_term: int  # the term in which the sender would campaign
    # The sender's last entry, as in RequestVote.
    last_index: int
    last_term: int


class PreVoteGranted(RaftMessage):
    """The positive response to RequestPreVote. There is no negative one."""

    KIND = PREVOTE_GRANTED
    IS_EXTENSIBLE = True
    round: int


class RequestVote(RaftMessage):
    """A candidate's request to a voter (paper, section 5.2). It is sent only once its own vote is durable."""

    KIND = REQUEST_VOTE
    term: int
    # The candidate's last entry. A voter with a more up-to-date log does not vote (paper, section 5.4.1).
    last_index: int
    last_term: int
    forced: bool  # The leader asked for this election, so voters vote although they have a leader.


class VoteGranted(RaftMessage):
    """The positive response to RequestVote, sent only once the vote is durable. There is no negative one."""

    KIND = VOTE_GRANTED
    IS_EXTENSIBLE = True
    term: int


class TimeoutNow(RaftMessage):
    """The leader's order to a voter to campaign at once (thesis, section 3.10)."""

    KIND = TIMEOUT_NOW
    IS_EXTENSIBLE = True
    term: int
    # Consecutive transfers for a slow disk, including this one. Omitted on the wire if 0.
    disk_transfers: int = 0

    def to_wire(self) -> list[Any]:
        return super().to_wire() if self.disk_transfers else [self.KIND, self.term]


# -- reads --
class Ping(RaftMessage):
    """The leader's heartbeat for a read. Unlike an Ack, its response does not wait for the member's disk."""

    KIND = PING
    term: int
    stamp: int


class Pong(RaftMessage):
    """Confirms that the member was still in this term after the leader sent the message with `stamp`."""

    KIND = PONG
    term: int
    stamp: int


class RequestReadIndex(RaftMessage):
    """Asks the leader up to which entry a member must apply before it serves a read (thesis, section 6.4)."""

    KIND = REQUEST_READ_INDEX
    number: int
    confirm: bool  # The leader must hear from a majority first, even if its lease is valid.


class ReadIndexResponse(RaftMessage):
    KIND = READ_INDEX
    IS_EXTENSIBLE = True
    number: int
    index: int | None  # None if the sender is not the leader, or has not committed an entry of its term yet


# -- snapshots --
class InstallSnapshot(RaftMessage):
    """One chunk of the leader's snapshot file, for a member that needs compacted entries (paper, section 7)."""

    KIND = INSTALL_SNAPSHOT
    term: int
    # The last entry that the snapshot includes.
    last_index: int
    last_term: int
    size: int  # of the whole file, in bytes
    offset: int  # of `data` in the file
    checksum: int  # CRC-32C of `data`
    data: bytes  # empty if the leader only asks how much the member has


class ChunkAck(RaftMessage):
    """The response to InstallSnapshot. It serves flow control, and promises no durability."""

    KIND = CHUNK_ACK
    term: int
    # These identify the snapshot.
    last_index: int
    last_term: int
    received_bytes: int  # from the beginning of the file, without gaps


# -- histories --
class HistoryReport(RaftMessage):
    """Lets a peer check that both have committed the same entries (see `cluster.peer_histories`)."""

    KIND = HISTORY
    IS_EXTENSIBLE = True
    checkpoints: Sequence[tuple[int, int, int]]  # index, term and running checksum
    differs: bool  # The sender knows that the receiver has another history.


# -- the registry's own requests to the leader, such as forwarded writes --
class LeaderCall(RaftMessage):
    KIND = CALL
    number: int
    data: bytes


class LeaderResponse(RaftMessage):
    KIND = RESPONSE
    number: int
    error_class: str | None  # the name of the exception that the leader's handler raised
    body: Any  # the handler's bytes, or [code, text] for an exception
