"""pysyncobj behind one file: the Raft algorithm of one member, without IO, timers or pickle.

pysyncobj decides about terms, votes, matching logs and commits. This file alone knows its private names, which are
asserted at import. The release is pinned exactly, and a test compares the source of the methods that are leaned on.
Members are strings outside of this file.
"""

import _socket
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal as PysyncobjJournal
from pysyncobj.node import Node
from pysyncobj.transport import Transport as PysyncobjTransport

from raftreg.consensus.storage.raft_log import Entry, RaftLog

# The import of pysyncobj replaces this function of the whole process by one for another operating system.
socket.inet_ntop = _socket.inet_ntop

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2  # pysyncobj's numbers for the role

METHODS = {
    "_SyncObj__applyLogEntries": "overridden: no longer than a turn may be, and no pickle",
    "_SyncObj__getEntries": "overridden: the same in fewer calls, for each message and each tick",
    "_SyncObj__getCurrentLogIndex": "overridden, likewise",
    "_SyncObj__tryLogCompaction": "overridden: only when there is something to do",
    "_SyncObj__sendAppendEntries": "called: one broadcast for each tick that appended something",
    "_SyncObj__loadDumpFile": "called after the log was aligned with the snapshot",
    "_SyncObj__setState": "called: a leader that may not lead resigns",
}
LEANED_ON = (
    "_onTick",
    "_checkCommandsToApply",
    "_SyncObj__applyLogEntries",
    "_SyncObj__onMessageReceived",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__getEntries",
    "_SyncObj__tryLogCompaction",
    "_SyncObj__loadDumpFile",
    "_SyncObj__onNodeConnected",
    "_SyncObj__onNodeDisconnected",
    "_SyncObj__setCurrentTerm",
    "_SyncObj__setState",
)

_missing = [name for name in (*METHODS, *LEANED_ON) if not hasattr(SyncObj, name)]
if _missing:
    raise ImportError(f"pysyncobj lacks {', '.join(_missing)}: raftreg needs exactly pysyncobj 0.3.17")

_create_journal = pysyncobj.syncobj.createJournal


def _inject_journal(journal_file: Any = None) -> Any:
    return journal_file if isinstance(journal_file, PysyncobjJournal) else _create_journal(journal_file)


pysyncobj.syncobj.createJournal = _inject_journal


class Peer(str, Node):  # type: ignore[misc]  # pysyncobj is untyped
    """A member as pysyncobj knows it, equal to its id.

    pysyncobj's tables are keyed by these: a text is hashed and compared much faster than its own nodes. `id` is an
    attribute here, and a property that costs a call there.
    """

    id: str = ""

    def __init__(self, member_id: str) -> None:
        super().__init__(member_id)
        self.__dict__["id"] = member_id


class NullPoller:
    """pysyncobj polls its sockets at the end of each tick; it has none."""

    def poll(self, timeout: float) -> None:
        """Poll nothing."""

    def subscribe(self, *_: Any) -> None:
        """Subscribe to nothing."""

    def unsubscribe(self, *_: Any) -> None:
        """Unsubscribe from nothing."""


class _Outlet(PysyncobjTransport):  # type: ignore[misc]  # pysyncobj is untyped
    """The transport that pysyncobj gets: it hands each message to `SyncObjCore.outgoing`."""

    def __init__(self, core: "SyncObjCore", self_node: Node, other_nodes: Iterable[Node]) -> None:
        super().__init__(core, self_node, other_nodes)
        self._core = core

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        """Called by pysyncobj."""
        return self._core.outgoing(node.id, message)


def monotonic() -> float:
    """pysyncobj's own clock, by which it judges the response times that are written here."""
    return float(pysyncobj.syncobj.monotonicTime())


def use_clock(now: Callable[[], float]) -> Callable[[], float]:
    """Let pysyncobj read another clock (the simulation's); returns the one that it read before."""
    former: Callable[[], float] = pysyncobj.syncobj.monotonicTime
    pysyncobj.syncobj.monotonicTime = now
    return former


def configuration(
    journal: PysyncobjJournal, *, heartbeat_s: float, quorum_timeout_s: float, entries: int, **callbacks: Any
) -> SyncObjConf:
    """pysyncobj's settings: everything that it does by itself is off, the election timer is ours."""
    return SyncObjConf(
        autoTick=False,
        journalFile=journal,
        fullDumpFile=None,
        dynamicMembershipChange=False,
        appendEntriesUseBatch=True,
        appendEntriesBatchSizeBytes=1 << 30,
        appendEntriesPeriod=heartbeat_s,
        raftMinTimeout=1e8,
        raftMaxTimeout=1e8 + 1,
        connectionTimeout=1e9,
        leaderFallbackTimeout=quorum_timeout_s,
        logCompactionMinEntries=entries,
        logCompactionMinTime=1e12,
        commandsWaitLeader=False,
        useFork=False,
        **callbacks,
    )


class SyncObjCore(SyncObj):  # type: ignore[misc]  # pysyncobj is untyped
    """pysyncobj with everything off that it would do by itself: sockets, threads, timers, its log and its snapshots.

    Set the four functions before the first tick. `outgoing(member, message)` sends a message of pysyncobj's,
    `on_committed()` applies entries, `on_role(old, new)` is called in the middle of pysyncobj's work and must raise
    nothing.
    """

    outgoing: Callable[[str, dict[str, Any]], bool]
    on_committed: Callable[[], None]
    on_role: Callable[[int, int], None]
    _SyncObj__raftLeader: Peer | None
    _SyncObj__raftCommitIndex: int

    def __init__(
        self,
        member_id: str,
        others: Iterable[str],
        log: RaftLog,
        *,
        heartbeat_s: float,
        quorum_timeout_s: float,
        snapshot_entries: int,
    ) -> None:
        self.role = FOLLOWER
        self.leading = False  # whether this member considers itself the leader
        # The disk of a single voter: it votes and acknowledges like a peer, once things are durable.
        self.shadow = Peer(member_id + "~disk")
        voters = [Peer(other) for other in sorted(others)]
        self._peers: dict[str, Peer] = {peer: peer for peer in (self.shadow, *voters)}
        self._log = log
        conf = configuration(
            log,
            heartbeat_s=heartbeat_s,
            quorum_timeout_s=quorum_timeout_s,
            entries=snapshot_entries,
            onStateChanged=self._role_changed,
        )
        super().__init__(Peer(member_id), voters, conf, transportClass=self._make_outlet)
        self._poller = NullPoller()

    def __dir__(self) -> list[str]:
        """pysyncobj looks at each name for methods to replicate, of which there are none, and so calls properties."""
        return []

    def _make_outlet(self, core: Any, self_node: Node, others: Iterable[Node]) -> _Outlet:
        self._outlet = _Outlet(core, self_node, others)
        return self._outlet

    def _role_changed(self, old: int, new: int) -> None:
        self.role, self.leading = new, new == LEADER
        self.on_role(old, new)

    def _peer(self, member: str) -> Peer:
        peer = self._peers.get(member)
        if peer is None:
            peer = self._peers[member] = Peer(member)
        return peer

    # -- view ------------------------------------------------------------------------------------------------------
    @property
    def term(self) -> int:
        """The current term."""
        return self._SyncObj__raftCurrentTerm  # type: ignore[no-any-return]  # pysyncobj is untyped

    @property
    def commit_index(self) -> int:
        """The last entry that this member knows to be committed."""
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        """The last entry that the state machine has applied."""
        return self._SyncObj__raftLastApplied  # type: ignore[no-any-return]

    @property
    def leader(self) -> str | None:
        """The leader that this member follows (itself if it leads)."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    def next_index(self, member: str) -> int:
        """The next entry that the leader will send to a member."""
        return int(self._SyncObj__raftNextIndex.get(member, 0))

    def set_next_index(self, member: str, index: int) -> None:
        """Make the leader go on elsewhere."""
        self._SyncObj__raftNextIndex[self._peer(member)] = index

    def acknowledged(self, member: str) -> int | None:
        """What pysyncobj's match index is for a member, None if it has none."""
        return self._SyncObj__raftMatchIndex.get(member)  # type: ignore[no-any-return]

    # -- members ---------------------------------------------------------------------------------------------------
    def known_members(self) -> set[str]:
        """The other voters and learners that pysyncobj was shown."""
        known: set[Node] = self._SyncObj__otherNodes | self._SyncObj__readonlyNodes
        return {node.id for node in known} - {self.shadow.id}

    def use_voters(self, voters: frozenset[str], learners: frozenset[str]) -> None:
        """Show pysyncobj the other voters and learners. A single voter gets its own disk as the other voter."""
        self._SyncObj__otherNodes = {self._peer(voter) for voter in voters} or {self.shadow}
        self._SyncObj__readonlyNodes = {self._peer(learner) for learner in learners}
        self.enter(self.shadow)

    def enter(self, member: str) -> None:
        """Begin a member's record: it has acknowledged nothing, and was heard just now."""
        node = self._peer(member)
        self._SyncObj__raftNextIndex[node] = self._log.last + 1
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = monotonic()

    def leave(self, member: str) -> None:
        """Drop a member's record."""
        for table in (
            self._SyncObj__raftNextIndex,
            self._SyncObj__raftMatchIndex,
            self._SyncObj__lastResponseTime,
        ):
            table.pop(member, None)

    def show_connected(self, member: str) -> None:
        """Send to a member from now on."""
        self._outlet._onNodeConnected(self._peer(member))

    def show_disconnected(self, member: str) -> None:
        """Send nothing more to a member."""
        self._outlet._onNodeDisconnected(self._peer(member))

    # -- messages to pysyncobj -------------------------------------------------------------------------------------
    def deliver(self, member: str, message: dict[str, Any]) -> None:
        """Pass a message in pysyncobj's form."""
        self._SyncObj__onMessageReceived(self._peers.get(member) or self._peer(member), message)

    def deliver_ack(self, member: str, following: int, *, reset: bool = False, success: bool = False) -> None:
        """Pass an acknowledgement. One that succeeds never moves the next index back, as pysyncobj would.

        One that neither succeeds nor resets counts as a sign of life alone, for the check of the quorum.
        """
        next_indexes = self._SyncObj__raftNextIndex
        before = next_indexes.get(member, 0)
        ack = {"type": "next_node_idx", "next_node_idx": following, "reset": reset, "success": success}
        self.deliver(member, ack)
        if success and not reset and next_indexes.get(member, 0) < before:
            self.set_next_index(member, before)

    def adopt_term(self, member: str, term: int) -> None:
        """Go on as a follower in a newer term. pysyncobj does so for a vote request, which this one can never win."""
        self.deliver(member, {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1})

    def vote_of_own_disk(self, term: int) -> None:
        """The disk of a single voter has recorded its vote."""
        self.deliver(self.shadow, {"type": "response_vote", "term": term})

    # -- driven by the parts ---------------------------------------------------------------------------------------
    def run_tick(self) -> None:
        """Campaign if that was asked for, count acknowledgements, commit, apply, and send heartbeats that are due."""
        self._onTick(0)

    def count_own_disk(self, durable: int) -> None:
        """The disk of a single voter acknowledges what is durable."""
        self._SyncObj__raftMatchIndex[self.shadow] = durable
        self._SyncObj__lastResponseTime[self.shadow] = monotonic()

    def send_appends(self) -> None:
        """Send new entries, or a heartbeat, to each member."""
        self._SyncObj__sendAppendEntries()

    def start_election(self) -> None:
        """Campaign at the next tick."""
        self._SyncObj__raftElectionDeadline = -1.0

    def cancel_election(self) -> None:
        """Do not campaign at the next tick after all."""
        self._SyncObj__raftElectionDeadline = float("inf")

    @property
    def campaigns(self) -> bool:
        """Whether the next tick begins a campaign."""
        return bool(self._SyncObj__raftElectionDeadline < 0.0)

    def resign(self) -> None:
        """Stop leading, in the same term, as when too few voters answer."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def excuse_silence(self, seconds: float) -> None:
        """Go on leading for so much longer without an answer of a majority."""
        for node in self._SyncObj__lastResponseTime:
            self._SyncObj__lastResponseTime[node] += seconds

    # -- entries ---------------------------------------------------------------------------------------------------
    def committed_entries(self) -> Sequence[Entry]:
        """A bounded slice of the entries that are committed and not applied yet."""
        applied = self._SyncObj__raftLastApplied
        return self._SyncObj__getEntries(applied + 1, self._SyncObj__raftCommitIndex - applied)

    def commit_to(self, index: int) -> None:
        """Note that this member's entries are committed up to an index, as its leader or a snapshot says."""
        if index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = index

    def note_applied(self) -> None:
        """The state machine applied one more entry."""
        self._SyncObj__raftLastApplied += 1

    def _SyncObj__applyLogEntries(self) -> bool:  # pysyncobj's name
        if self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied:
            self.on_committed()
        return False  # There is nothing to send.

    def _SyncObj__getCurrentLogIndex(self) -> int:  # pysyncobj's name
        return self._log.entries[-1][1]

    def _SyncObj__getEntries(
        self, start: int | None, count: int | None = None, size: int | None = None
    ) -> Sequence[Entry]:  # pysyncobj's name
        """Entries from an index on, a slice of bounded size: `size` is larger than that (see the settings above)."""
        entries = self._log.entries
        if start is None or start < entries[0][1] or (count is not None and count <= 0):
            return []
        position = start - entries[0][1]
        if count == 1 or position + 1 >= len(entries):  # as mostly: one entry needs no bound
            return entries[position : position + 1]
        bounded: Sequence[Entry] = self._log[position : None if count is None else position + count]
        return bounded

    def _checkCommandsToApply(self) -> None:  # pysyncobj's name
        """Its queue of commands is empty for ever: proposals go straight into the log."""

    # -- snapshots -------------------------------------------------------------------------------------------------
    def use_snapshotter(self, snapshotter: Any) -> None:
        """Replace pysyncobj's serializer."""
        self._SyncObj__serializer = snapshotter

    @property
    def compaction_due(self) -> bool:
        """Whether a tick has to look at the log, to write a snapshot or to cut it below one."""
        snapshotter = self._SyncObj__serializer
        return bool(self._SyncObj__forceLogCompaction or snapshotter.has_ended or snapshotter.is_due())

    def _SyncObj__tryLogCompaction(self) -> None:  # pysyncobj's name
        """Most ticks find a log that is short enough, and no snapshot that has just been written."""
        if self._SyncObj__serializer.begins():
            self.forceLogCompaction()
        if self._SyncObj__forceLogCompaction or self._SyncObj__serializer.has_ended:
            super()._SyncObj__tryLogCompaction()

    def load_snapshot(self, *, clear: bool) -> None:
        """Go on from the snapshot that the snapshotter gives. `clear`: forget the log, whatever is in it."""
        self._SyncObj__loadDumpFile(clear)
