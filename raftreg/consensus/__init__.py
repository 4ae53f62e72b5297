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
Spec: Ongaro, "Consensus: Bridging Theory and Practice" (2014), chapters 3 to 6, with pre-vote (9.6), read index and
lease (6.4), leadership transfer (3.10), one-at-a-time membership (4.1 to 4.4).
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Literal, Protocol

from raftreg.structs import FrozenStruct

Role = Literal["leader", "follower", "candidate", "starting"]
ChangeKind = Literal["add", "promote", "remove", "replace"]


class MemberChange(FrozenStruct, frozen=True):
    """One step from a member set to the next. Ids are name.incarnation, never names."""

    kind: ChangeKind
    member: str  # who comes (as a learner), becomes a voter, or goes
    old: str = ""  # replace: who goes; `member` comes in its place, as a learner
    standby: bool = False  # add, replace: a learner that is meant to stay one


class StateMachine(Protocol):
    """The replicated state. The event loop calls all methods but `decode`."""

    def apply(self, index: int, data: bytes | memoryview) -> object:
        """Apply one entry. Total and deterministic: an exception here is a bug and stops the process.

        The data of a large entry is a view of the log: to copy it would take milliseconds.

        But NewerFormat, with nothing changed, for an entry of a newer release: nothing is applied from there on.
        """
        ...

    def prepare(self, index: int, data: memoryview) -> None:
        """Decode a large entry, which `apply` gets in a later turn: each of the two takes milliseconds.

        It does not raise: what is wrong with the entry is the business of `apply`.
        """
        ...

    def level(self) -> int:
        """The feature level that the entries applied so far have raised the cluster to (`raftreg.versions`)."""
        ...

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """A cheap copy of the state, as a function that encodes it in small pieces; they are made in another thread."""
        ...

    def effort(self) -> int:
        """How many commands were carried out to come to this state: what it takes to apply a log again. Never falls."""
        ...

    def decode(self, pieces: Iterable[bytes]) -> Any:
        """Read a state that `freeze()()` wrote on any node, in pieces of any size, for `become`.

        Changes nothing; another thread calls it. Raises NewerFormat for the state of a newer release.
        """
        ...

    def become(self, decoded: Any) -> None:
        """Replace the whole state by a decoded one."""
        ...


class PeerStatus(FrozenStruct, frozen=True):
    """One member as this node sees it."""

    id: str  # name.incarnation
    name: str
    address: str  # host:port by which this node reaches it
    voter: bool
    connected: bool
    last_contact_s: float | None  # seconds since it was last heard, None if never
    match_index: int | None = None  # newest entry that it is known to have; None unless this node leads
    # Whether its last round of catching up took less than an election timeout; None unless this node leads.
    caught_up: bool | None = None
    standby: bool = False  # a learner that is meant to stay one
    levels: tuple[int, int] | None = None  # the feature levels that it knows; None while it is not connected


class StrangerStatus(FrozenStruct, frozen=True):
    """A connected process that belongs to this cluster and is no member."""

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
    leader_contact_s: float  # seconds since the leader was last heard; 0.0 on the leader itself
    peers: tuple[PeerStatus, ...]  # all members, this node included, sorted by name
    members_index: int = 1  # Raft index of the member set in use
    members_committed: bool = True  # whether that set is known to be committed
    removed: bool = False  # a committed member set newer than this node's own is without this node
    strangers: tuple[StrangerStatus, ...] = ()
    former: frozenset[str] = (
        frozenset()
    )  # names of those who were members by the log above the snapshot, and are none
    level: int = 1  # the feature level of the cluster, as far as this node has applied its log
    too_old: str = ""  # what a newer release wrote or said that this node cannot read, and what to do


class Consensus(Protocol):
    """One node of a replicated log. All methods belong to the event loop's thread."""

    async def start(self) -> None:
        """Recover from disk, listen, and take part. Raises StartRefused for what an operator must mend."""
        ...

    async def stop(self) -> None:
        """Transfer leadership if another voter can take over, finish what is in flight, close everything."""
        ...

    async def propose(self, data: bytes) -> tuple[int, object]:
        """Append one entry (leader only), wait until it is committed and applied here.

        Returns (raft index, what apply returned). Raises NotLeader or Overloaded (nothing was appended) or
        OutcomeUnknown (leadership was lost meanwhile). Has no timeout of its own: callers bound it.
        """
        ...

    def read_index_now(self) -> int | None:
        """The read index if this node leads, holds its lease and has applied all that it committed, else None."""
        ...

    async def read_index(self, *, confirm: bool = False) -> int:
        """A raft index; a read of local state that has applied it is linearizable. On any node.

        With `confirm` the leader makes sure by a round of heartbeats, even while its lease holds. Raises NoLeader
        when no leader answers within the election timeouts; callers retry and bound it.
        """
        ...

    async def wait_applied(self, index: int) -> None:
        """Return once this node has applied raft index `index`. No timeout of its own."""
        ...

    async def call_leader(self, data: bytes) -> bytes:
        """Send opaque bytes to the handler that the leader set with `serve_calls` (also when this node leads).

        Raises NoLeader (nothing was sent, or the leader said that it does not lead) or OutcomeUnknown (the
        connection broke after it was sent).
        """
        ...

    def serve_calls(self, handler: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        """Set the handler of `call_leader`: (caller's node name, data) -> answer.

        It runs on the leader only. It may raise NotLeader (the caller gets NoLeader) or any other error of
        raftreg.errors but Fatal (the caller gets it as the same class with the same text).
        """
        ...

    async def change_members(self, change: MemberChange) -> int:
        """Change the member set by one step (leader only). Returns the raft index of the committed entry.

        Raises Refused (409) if a rule forbids it, with what to do; HandingOver if this leader has to go and began to
        transfer leadership: ask the next leader again; NotLeader; in each case nothing was done. OutcomeUnknown if
        leadership was lost: read the members, then decide. Has no timeout of its own.
        """
        ...

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Transfer leadership (leader only) to the most advanced voter or to a named one, and wait until it leads.

        Returns the id of the new leader. Raises Refused (409) if no voter can take over or it did not do so in time,
        NotLeader.
        """
        ...

    def join(self, address: tuple[str, int]) -> None:
        """Dial (host, port) too, to join the cluster of the node that answers there. For a node without a cluster.

        Raises Refused (500) with advice if that node has no cluster either.
        """
        ...

    def unapplied(self) -> Iterator[bytes]:
        """The proposals in this node's log that it has not applied. A leader may still replace them by others."""
        ...

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call back (without arguments) after the role or the leader changed. Must not raise."""
        ...

    def has_leader(self) -> bool:
        """Whether `status` names a leader, at a small part of its cost."""
        ...

    def is_removed(self) -> bool:
        """Whether `status` says removed, at a small part of its cost."""
        ...

    def status(self) -> Status:
        """This node's view, now."""
        ...
