"""Consensus: one log of opaque bytes, agreed on by a majority and applied in the same order on every node.

What is guaranteed
    * An entry whose `propose` returned is on disk (fdatasync) at a majority of the voters and was applied here.
    * Every node applies the same entries in the same order, each once.
    * An index returned by `read_index` covers every entry whose `propose` had returned, anywhere, before it was
      called. With `confirm` that holds on any clock; without, while clocks drift by less than the lease's margin.
What is not
    * Exactly-once: a proposer that saw `OutcomeUnknown` may propose again, and both may be applied. The state
      machine drops the second by its request id (`raftreg.state`).
    * Meaning: this package never looks into the bytes.

One data flow: propose -> log -> peers -> quorum -> StateMachine.apply -> the proposer's future.

Comments cite two sources. "The paper" is Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(extended version). "The thesis" is Ongaro, "Consensus: Bridging Theory and Practice" (2014). This package follows its
chapters 3 to 6, with pre-vote (9.6), ReadIndex and leases (6.4), leadership transfer (3.10), and membership changes of
one node at a time (4.1 to 4.4).
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Literal, Protocol, runtime_checkable

from raftreg.consensus.member_calls import MemberCalls
from raftreg.structs import FrozenStruct

Role = Literal["leader", "follower", "candidate", "starting"]
ChangeKind = Literal["add", "promote", "remove", "replace"]


class MemberChange(FrozenStruct, frozen=True):
    """A single-server membership change. Member IDs have the form name.incarnation; they are never bare names."""

    kind: ChangeKind
    member: str  # the member to add (as a learner), promote or remove
    old: str = ""  # for "replace": the member to remove; `member` joins as a learner instead
    standby: bool = False  # for "add" and "replace": a learner that is never promoted


class StateMachine(Protocol):
    """The replicated state. The event loop calls all methods but `decode`."""

    def apply(self, index: int, data: bytes | memoryview) -> object:
        """Apply one entry, deterministically. An exception here is a bug and stops the process.

        The exception is NewerFormat, raised without changing anything for an entry written by a newer release; no later
        entry is applied. For a large entry, `data` is a view into the log, because a copy would take milliseconds.
        """

    def prepare(self, index: int, data: memoryview) -> None:
        """Decode a large entry ahead of `apply`, which runs in a later event loop iteration. Each step takes
        milliseconds.

        Never raises: `apply` reports invalid entries.
        """

    def level(self) -> int:
        """Return the cluster's feature level as of the last applied entry (see `raftreg.versions`)."""

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Take a cheap copy of the state.

        Return a function that encodes it in small chunks, for use in another thread.
        """

    def effort(self) -> int:
        """Return the number of commands applied so far, a measure of the cost of replaying the log. Never decreases."""

    def decode(self, pieces: Iterable[bytes]) -> Any:
        """Decode a snapshot that `freeze` produced on any node, from chunks of any size, for use with `become`.

        Runs in another thread and changes nothing. Raises NewerFormat for a snapshot written by a newer release.
        """

    def become(self, decoded: Any) -> None:
        """Replace the whole state by a decoded one."""


class PeerStatus(FrozenStruct, frozen=True):
    """One member as this node sees it."""

    id: str  # name.incarnation
    name: str
    address: str  # host:port by which this node reaches it
    voter: bool
    connected: bool
    last_contact_s: float | None  # seconds since the last message; None if there was none
    match_index: int | None = None  # highest replicated entry; None unless this node is the leader
    # Whether its last catch-up round took less than an election timeout; None unless this node is the leader.
    caught_up: bool | None = None
    standby: bool = False  # a learner that is never promoted
    levels: tuple[int, int] | None = None  # supported feature levels; None while disconnected


class PendingNodeStatus(FrozenStruct, frozen=True):
    """A pending node: it is connected and belongs to this cluster, but is not a member."""

    id: str  # name.incarnation
    name: str
    address: str  # host:port by which this node reaches it, "" if unknown
    connected_s: float
    was_removed: bool = False  # this process was a member, and has not been restarted since its removal


class VoterClocks(FrozenStruct, frozen=True):
    """The wall clocks of the other voters, as far as they are connected and were measured."""

    origins: tuple[float, ...]  # each clock minus this node's monotonic clock, in seconds
    voters: int  # in the configuration
    is_voter: bool  # whether this node is one of them
    has_older: bool = False  # whether a connected voter runs a release that does not report its time


class Status(FrozenStruct, frozen=True):
    """A snapshot of this node's view of the cluster. Raft indexes, not user-visible ones."""

    id: str
    name: str
    role: Role
    term: int
    leader_id: str | None
    leader_name: str | None
    leader_address: str | None  # raft host:port by which this node reaches the leader
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    snapshot_index: int
    cluster_id: str
    leader_contact_s: float  # seconds since the leader's last message; 0.0 on the leader
    peers: tuple[PeerStatus, ...]  # all members, this node included, sorted by name
    members_index: int = 1  # Raft index of the active configuration
    members_committed: bool = True  # whether that configuration is known to be committed
    removed: bool = False  # a newer committed configuration does not include this node
    strangers: tuple[PendingNodeStatus, ...] = ()
    former: frozenset[str] = frozenset()  # names of members that were removed since the last snapshot
    level: int = 1  # the cluster's feature level as of the last applied entry
    too_old: str = ""  # describes data from a newer release that this node cannot read, and the fix


@runtime_checkable
class Compactable(Protocol):
    """A `Consensus` that keeps its log on a disk. Both methods raise Refused with the reason if they fail."""

    async def drop_fallback(self) -> None:
        """Delete the older of the two snapshots, and the log that only it needs. Works on a full disk."""

    async def compact(self, append: Callable[[], Awaitable[object]]) -> None:
        """Replace all snapshots and the log by a new snapshot. `append` commits an entry without effect."""


@runtime_checkable
class QuickStatus(Protocol):
    """A `Consensus` that reports these two facts faster than its `status` does."""

    def is_leader(self) -> bool:
        """Return whether this node considers itself the leader. It may have been deposed."""

    def has_applied(self, index: int) -> bool:
        """Return whether this node has applied the entry with this Raft index."""


class Consensus(Protocol):
    """One node of a replicated log. All methods belong to the event loop's thread."""

    async def start(self) -> None:
        """Recover from disk, listen, and join the cluster.

        Raises StartRefused for problems that an operator must fix.
        """

    async def stop(self) -> None:
        """Transfer leadership if another voter can take over, finish what is in flight, close everything."""

    async def propose(self, data: bytes) -> tuple[int, object]:
        """Append one entry (leader only), wait until it is committed and applied here.

        Returns (raft index, what apply returned). Raises NotLeader or Overloaded (nothing was appended) or
        OutcomeUnknown (leadership was lost meanwhile). Has no timeout of its own: callers bound it.
        """

    def read_index_now(self) -> int | None:
        """The read index if this node leads, holds its lease and has applied all that it committed, else None."""

    async def read_index(self, *, confirm: bool = False) -> int:
        """Return a ReadIndex: once the local state has applied it, a local read is linearizable. Works on any node.

        A deposed leader cannot return an outdated index. The leader returns its commit index only after it has
        committed an entry of its own term, and only if no newer leader can exist: either a majority has responded in
        its term to a message sent after the read arrived (thesis, section 6.4), or it has a lease, during which a
        majority votes for no other candidate (section 6.4.1). `core/read_index.py` implements both.

        With `confirm`, the leader sends a round of heartbeats even while its lease is valid. Raises NoLeader if no
        leader responds within the election timeout; callers retry, with their own deadline.
        """

    async def wait_applied(self, index: int) -> None:
        """Return once this node has applied raft index `index`. No timeout of its own."""

    async def call_leader(self, data: bytes) -> bytes:
        """Send opaque bytes to the handler that the leader set with `serve_calls` (also when this node leads).

        Raises NoLeader (nothing was sent, or the leader said that it is not the leader) or OutcomeUnknown (the
        connection broke after it was sent).
        """

    def serve_calls(self, handler: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        """Set the handler for `call_leader`: (caller's node name, data) -> response.

        It runs only on the leader. It may raise NotLeader (the caller gets NoLeader) or any other error in
        raftreg.errors except Fatal (the caller gets the same class and message).
        """

    @property
    def member_calls(self) -> MemberCalls:
        """Calls to and from any other member."""

    async def change_members(self, change: MemberChange) -> int:
        """Apply one membership change (leader only). Return the Raft index of the committed entry.

        Raises Refused (409) if a safety rule forbids the change, HandingOver if this leader is the member to remove and
        has started a leadership transfer (retry at the next leader), or NotLeader. In these cases nothing changed.
        Raises OutcomeUnknown if leadership was lost; read the members before retrying. Has no timeout of its own.
        """

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Transfer leadership (leader only) to the most advanced voter or to a named one, and wait until it leads.

        Returns the id of the new leader. Raises Refused (409) if no voter can take over or it did not do so in time,
        NotLeader.
        """

    def join(self, address: tuple[str, int]) -> None:
        """Dial (host, port) to join that node's cluster. Only for a node that has no cluster yet.

        Raises Refused (500) if that node has no cluster either.
        """

    def unapplied(self) -> Iterator[bytes]:
        """The proposals in this node's log that it has not applied. A leader may still replace them by others."""

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call back (without arguments) after the role or the leader changed. Must not raise."""

    def has_leader(self) -> bool:
        """Return whether a leader is known. Much cheaper than `status`."""

    def is_removed(self) -> bool:
        """Return whether this node was removed. Much cheaper than `status`."""

    def status(self) -> Status:
        """Return this node's current view of the cluster."""
