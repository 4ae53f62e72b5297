"""Wraps pysyncobj as a pure Raft state machine for one member, without I/O, timers or pickle.

pysyncobj handles terms, votes, log matching and commits. Only this module uses its private names, which are checked at
import. Its version is pinned, and a test checks the source of the methods that we depend on. Outside this module,
members are plain strings.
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

# Undo pysyncobj's import-time monkey patch, which is meant for another operating system.
socket.inet_ntop = _socket.inet_ntop

# pysyncobj's numbers for the role.
FOLLOWER = 0
CANDIDATE = 1
LEADER = 2

METHODS = {
    "_SyncObj__applyLogEntries": "overridden: bounded time per tick, and no pickle",
    "_SyncObj__getEntries": "overridden: the same in fewer calls, for each message and each tick",
    "_SyncObj__getCurrentLogIndex": "overridden, likewise",
    "_SyncObj__tryLogCompaction": "overridden: only when there is something to do",
    "_SyncObj__sendAppendEntries": "called: one broadcast for each tick that appended something",
    "_SyncObj__loadDumpFile": "called after the log was aligned with the snapshot",
    "_SyncObj__setState": "called: a leader that cannot lead steps down",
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
    """A pysyncobj node that is also its member id as a string.

    These are the keys of pysyncobj's tables, and strings hash and compare much faster than its own nodes. `id` is a
    plain attribute, to avoid the property call.
    """

    id: str = ""

    def __init__(self, member_id: str) -> None:
        super().__init__(member_id)
        self.__dict__["id"] = member_id


class NullPoller:
    """A no-op poller: pysyncobj polls after each tick, but has no sockets here."""

    def poll(self, timeout: float) -> None:
        pass

    def subscribe(self, *_: Any) -> None:
        pass

    def unsubscribe(self, *_: Any) -> None:
        pass


class _CoreTransport(PysyncobjTransport):  # type: ignore[misc]  # pysyncobj is untyped
    """A pysyncobj transport that passes each message to `SyncObjCore.outgoing`."""

    def __init__(self, core: "SyncObjCore", self_node: Node, other_nodes: Iterable[Node]) -> None:
        super().__init__(core, self_node, other_nodes)
        self._core = core

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        return self._core.outgoing(node.id, message)


def monotonic() -> float:
    """Read the clock that pysyncobj compares response times with."""
    return float(pysyncobj.syncobj.monotonicTime())


def use_clock(now: Callable[[], float]) -> Callable[[], float]:
    """Replace pysyncobj's clock, for the simulation. Return the previous one."""
    previous: Callable[[], float] = pysyncobj.syncobj.monotonicTime
    pysyncobj.syncobj.monotonicTime = now
    return previous


def configuration(
    journal: PysyncobjJournal, *, heartbeat_s: float, quorum_timeout_s: float, entries: int, **callbacks: Any
) -> SyncObjConf:
    """Return pysyncobj settings with its automatic behaviour, including the election timer, disabled."""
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
    """pysyncobj with its own sockets, threads, timers, log and snapshots disabled.

    Set the three callbacks before the first tick. `outgoing(member, message)` sends a pysyncobj message.
    `on_committed()` applies entries. `on_role(old, new)` is called from inside pysyncobj and must not raise.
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
        # A pseudo-peer for a single voter's disk. It votes and acknowledges once the data is durable.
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
        super().__init__(Peer(member_id), voters, conf, transportClass=self._make_transport)
        self._poller = NullPoller()

    def __dir__(self) -> list[str]:
        """Hide all attributes: pysyncobj scans them for replicated methods, which would evaluate properties."""
        return []

    def _make_transport(self, core: Any, self_node: Node, others: Iterable[Node]) -> _CoreTransport:
        self._core_transport = _CoreTransport(core, self_node, others)
        return self._core_transport

    def _role_changed(self, old: int, new: int) -> None:
        self.role = new
        self.leading = new == LEADER
        self.on_role(old, new)

    def _peer(self, member: str) -> Peer:
        peer = self._peers.get(member)
        if peer is None:
            peer = self._peers[member] = Peer(member)
        return peer

    # -- view --
    @property
    def term(self) -> int:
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
        """The current leader's id, which may be this member's own."""
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    def next_index(self, member: str) -> int:
        """The next entry that the leader will send to a member."""
        return int(self._SyncObj__raftNextIndex.get(member, 0))

    def set_next_index(self, member: str, index: int) -> None:
        self._SyncObj__raftNextIndex[self._peer(member)] = index

    def acknowledged(self, member: str) -> int | None:
        """Return pysyncobj's match index for a member, or None."""
        return self._SyncObj__raftMatchIndex.get(member)  # type: ignore[no-any-return]

    # -- members --
    def known_members(self) -> set[str]:
        """Return the other voters and learners that pysyncobj knows about."""
        nodes: set[Node] = self._SyncObj__otherNodes | self._SyncObj__readonlyNodes
        return {node.id for node in nodes} - {self.shadow.id}

    def use_voters(self, voters: frozenset[str], learners: frozenset[str]) -> None:
        """Set the other voters and learners. A single voter gets its disk as a second voter."""
        self._SyncObj__otherNodes = {self._peer(voter) for voter in voters} or {self.shadow}
        self._SyncObj__readonlyNodes = {self._peer(learner) for learner in learners}
        self.enter(self.shadow)

    def enter(self, member: str) -> None:
        """Reset a member's progress: nothing acknowledged, last heard from now."""
        node = self._peer(member)
        self._SyncObj__raftNextIndex[node] = self._log.last + 1
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = monotonic()

    def leave(self, member: str) -> None:
        for table in (
            self._SyncObj__raftNextIndex,
            self._SyncObj__raftMatchIndex,
            self._SyncObj__lastResponseTime,
        ):
            table.pop(member, None)

    def show_connected(self, member: str) -> None:
        self._core_transport._onNodeConnected(self._peer(member))

    def show_disconnected(self, member: str) -> None:
        self._core_transport._onNodeDisconnected(self._peer(member))

    # -- messages to pysyncobj --
    def deliver(self, member: str, message: dict[str, Any]) -> None:
        """Deliver a message in pysyncobj's format."""
        self._SyncObj__onMessageReceived(self._peers.get(member) or self._peer(member), message)

    def deliver_ack(self, member: str, following: int, *, reset: bool = False, success: bool = False) -> None:
        """Deliver an AppendEntries response. Unlike in pysyncobj, a success never moves the next index back.

        Without `success` or `reset`, it only counts as contact for the quorum check.
        """
        next_indexes = self._SyncObj__raftNextIndex
        before = next_indexes.get(member, 0)
        ack = {"type": "next_node_idx", "next_node_idx": following, "reset": reset, "success": success}
        self.deliver(member, ack)
        if success and not reset and next_indexes.get(member, 0) < before:
            self.set_next_index(member, before)

    def adopt_term(self, member: str, term: int) -> None:
        """Become a follower in a newer term, by feeding pysyncobj a vote request that it cannot grant."""
        self.deliver(member, {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1})

    def vote_of_own_disk(self, term: int) -> None:
        """Deliver the disk's vote, once a single voter's own vote is durable."""
        self.deliver(self.shadow, {"type": "response_vote", "term": term})

    # Driving the algorithm.
    def run_tick(self) -> None:
        """Campaign if requested, count acknowledgements, commit, apply, and send due heartbeats."""
        self._onTick(0)

    def count_own_disk(self, durable: int) -> None:
        """Let a single voter's disk acknowledge entries up to `durable`."""
        self._SyncObj__raftMatchIndex[self.shadow] = durable
        self._SyncObj__lastResponseTime[self.shadow] = monotonic()

    def send_appends(self) -> None:
        """Send new entries, or a heartbeat, to each member."""
        self._SyncObj__sendAppendEntries()

    def start_election(self) -> None:
        """Campaign at the next tick."""
        self._SyncObj__raftElectionDeadline = -1.0

    def cancel_election(self) -> None:
        self._SyncObj__raftElectionDeadline = float("inf")

    @property
    def campaigns(self) -> bool:
        """Whether the next tick begins a campaign."""
        return bool(self._SyncObj__raftElectionDeadline < 0.0)

    def resign(self) -> None:
        """Step down without changing the term, as on a failed quorum check."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def excuse_silence(self, seconds: float) -> None:
        """Extend the quorum check's deadline by `seconds`."""
        for node in self._SyncObj__lastResponseTime:
            self._SyncObj__lastResponseTime[node] += seconds

    # -- entries --
    def committed_entries(self) -> Sequence[Entry]:
        """A bounded slice of the entries that are committed and not applied yet."""
        applied = self._SyncObj__raftLastApplied
        return self._SyncObj__getEntries(applied + 1, self._SyncObj__raftCommitIndex - applied)

    def commit_to(self, index: int) -> None:
        """Advance the commit index, as reported by the leader or a snapshot."""
        if index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = index

    def note_applied(self) -> None:
        """Advance the applied index by one."""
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
        """Return a bounded slice of entries from `start`. `size` is ignored: it always exceeds the bound."""
        entries = self._log.entries
        if start is None or start < entries[0][1] or (count is not None and count <= 0):
            return []
        position = start - entries[0][1]
        if count == 1 or position + 1 >= len(entries):  # common case: one entry needs no bound
            return entries[position : position + 1]
        bounded: Sequence[Entry] = self._log[position : None if count is None else position + count]
        return bounded

    def _checkCommandsToApply(self) -> None:  # pysyncobj's name
        """Do nothing: proposals bypass pysyncobj's command queue and go straight into the log."""

    # -- snapshots --
    def use_snapshotter(self, snapshotter: Any) -> None:
        """Replace pysyncobj's serializer."""
        self._SyncObj__serializer = snapshotter

    @property
    def compaction_due(self) -> bool:
        """Whether the next tick has to start a snapshot or compact the log."""
        snapshotter = self._SyncObj__serializer
        return bool(self._SyncObj__forceLogCompaction or snapshotter.has_ended or snapshotter.is_due())

    def _SyncObj__tryLogCompaction(self) -> None:  # pysyncobj's name
        """Skip pysyncobj's compaction unless a snapshot is starting or has just finished."""
        if self._SyncObj__serializer.begins():
            self.forceLogCompaction()
        if self._SyncObj__forceLogCompaction or self._SyncObj__serializer.has_ended:
            super()._SyncObj__tryLogCompaction()

    def load_snapshot(self, *, clear: bool) -> None:
        """Load the snapshotter's pending snapshot. With `clear`, discard the whole log."""
        self._SyncObj__loadDumpFile(clear)
