"""The Raft log: in-memory entries for pysyncobj, backed by the write-ahead log (WAL).

Term and vote are written to the same stream as entries, so "durable up to record n" covers entries, truncations and
votes. No method waits for the disk: records are buffered, and `on_synced` reports their durability. The active cluster
configuration is the latest one in the log.

Unlike pysyncobj's own journals, this one guarantees (see also `raftreg.consensus.core.replication`):

* A synced entry survives kill -9 and power loss.
* Entries below a snapshot are dropped only after the snapshot is durable. A crash in between keeps the tail.
* An open-ended slice has at most SLICE_ENTRIES entries and, if it has more than two, SLICE_BYTES. A closed slice is one
  batch to apply and is limited to APPLIED_BYTES.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

import msgpack
from pysyncobj.journal import Journal as PysyncobjJournal

from raftreg.consensus.members import Members
from raftreg.consensus.storage.segment_format import LargeRecord
from raftreg.errors import Fatal, NewerFormat, StartRefused
from raftreg.runtime.memory import LARGE_BYTES, pack_chunks, untrack
from raftreg.structs import FrozenStruct

SLICE_ENTRIES = 1024
SLICE_BYTES = 1 << 20
# Bytes applied per event loop iteration. This is about 300 small commands and takes a few milliseconds.
APPLIED_BYTES = 32 << 10


class LogEntry(NamedTuple):
    """One entry of the Raft log. It is a tuple because pysyncobj reads it by position."""

    data: bytes  # begins with its kind: a proposal, a configuration or a new leader's no-op (see `members`)
    # Indexes count from 1, without gaps. The name hides the method `tuple.index`.
    index: int  # type: ignore[assignment]
    term: int  # of the leader that created it; entries with equal index and term are equal on all members


Entry = tuple[bytes, int, int]  # a LogEntry, or a plain tuple of its fields

_ADD = 0
_TRUNCATE = 1
_CLEAR = 2
_META = 3
_COMMIT = 4  # written from feature level `versions.HISTORIES` on
_FREE_BATCH = 64  # entries freed per event loop iteration; each may be 512 KiB
_REPLAY_KEEP = 1024  # entries that recovery keeps in memory although a snapshot covers them
_REPLAY_KEEP_BYTES = 8 << 20  # the same in bytes


def _size(entries: Iterable[LogEntry]) -> int:
    return sum(len(entry.data) for entry in entries)


class LogRecords(Protocol):
    """The write-ahead log, as `RaftLog` uses it."""

    seq: int
    synced: int

    def append(self, record: bytes | LargeRecord, entry_index: int | None = None) -> int:
        """Buffer a record. It is durable once `synced` reaches the returned number."""

    def drop_through(self, entry_index: int) -> None:
        """Delete segments whose entries are all at or below the index."""


class MembersEntry(FrozenStruct, frozen=True):
    """A configuration of the cluster, and the term and index of its log entry."""

    term: int
    index: int
    members: Members

    @property
    def place(self) -> tuple[int, int]:
        """(term, index), which orders committed configurations."""
        return self.term, self.index


class RaftLog(PysyncobjJournal):  # type: ignore[misc]  # pysyncobj is untyped
    """The log of one member. Indexes are Raft indexes; positions are offsets into `entries`."""

    def __init__(
        self,
        wal: LogRecords,
        records: Iterable[bytes],
        genesis: bytes,
        base: MembersEntry | None,
        covered: int = 0,
    ) -> None:
        """`records` are the recovered WAL records. `base` is the configuration in the newest snapshot, if any.

        Entries below index `covered` are in the snapshot and are discarded during replay to save memory.
        """
        self.wal = wal
        self.entries: list[LogEntry] = []
        self.size_bytes = 0  # of the entries in memory
        self._dropped: list[list[LogEntry]] = []
        self.durable = 0  # index of the last entry on this node's disk
        self.base = base
        self.committed = 1  # the commit index known at the start: that of the genesis or of a snapshot
        # From the newest commit record: a committed entry, and where the running checksum begins (see `history`).
        self.recorded_commit = 0
        self.recorded_origin = 0
        # If set, it is called before an entry is appended. What it records shares that entry's fsync.
        self.before_add: Callable[[], None] | None = None
        self.on_members: Callable[[], None] | None = None
        # (index, error) of configuration entries in a newer release's format.
        self.newer: list[tuple[int, str]] = []
        self._members: list[MembersEntry] = []
        self._unsynced: deque[tuple[int, int]] = deque()  # (record number, entry index)
        self._term = 0
        self._vote: str | None = None
        self._replay(records, covered)
        if not self.entries:
            self.add(genesis, 1, 0)

    # -- recovery --
    def _replay(self, records: Iterable[bytes], covered: int) -> None:
        entries = self.entries
        unpruned = 0
        for record in records:
            fields = msgpack.unpackb(record)
            kind = fields[0]
            if kind == _ADD:
                _, index, term, data = fields
                entries.append(LogEntry(data, index, term))
                unpruned += len(record)
                is_full = len(entries) >= _REPLAY_KEEP or unpruned > _REPLAY_KEEP_BYTES
                if is_full and entries[0].index < covered:
                    unpruned = 0
                    del entries[: min(covered - entries[0].index, len(entries) - 1)]
            elif kind == _META:
                _, self._term, self._vote = fields
            elif kind == _COMMIT:
                _, self.recorded_commit, self.recorded_origin = fields
            elif kind == _TRUNCATE:
                del entries[max(0, fields[1] - entries[0].index) if entries else 0 :]
            elif kind == _CLEAR:
                entries.clear()
            else:
                raise StartRefused(
                    f"the log holds a record of unknown kind {kind}: start the newer raftreg that wrote it"
                )
        self._check_gapless()
        if entries:
            self.durable = entries[-1].index
        self.size_bytes = _size(entries)
        for data, index, term in entries:
            self._note_members(data, index, term)

    def _check_gapless(self) -> None:
        entries = self.entries
        if entries and entries[-1].index - entries[0].index != len(entries) - 1:
            raise StartRefused(
                "the log has a gap: files in log/ are missing or belong to another node; restore them"
            )

    def preamble(self) -> list[bytes]:
        """Return the records that start each new segment, so that older segments can be deleted."""
        return [msgpack.packb((_META, self._term, self._vote))]

    # -- the configuration is a function of snapshot and log --
    def _note_members(self, data: bytes, index: int, term: int) -> None:
        try:
            members = Members.decode(data)
        except NewerFormat as newer:
            self.newer.append((index, str(newer)))
            return
        if members is not None:
            self._members.append(MembersEntry(term, index, members))
            self._members_changed()

    def _members_changed(self) -> None:
        if self.on_members is not None:
            self.on_members()

    @property
    def latest(self) -> MembersEntry:
        """The configuration in use: the latest in the log, else that of the snapshot."""
        return self.members_at(self.last)

    @property
    def former(self) -> frozenset[str]:
        """Removed members: those in the snapshot's or a later configuration, but not in the active one."""
        if not self._members:
            return frozenset()
        sets = self._members if self.base is None else [self.base, *self._members]
        return frozenset().union(*(entry.members.all for entry in sets)) - self.latest.members.all

    def members_at(self, index: int) -> MembersEntry:
        """Return the latest configuration at or below a log index."""
        for entry in reversed(self._members):
            if entry.index <= index:
                return entry
        if self.base is None:
            raise Fatal("no member set in snapshot and log")
        return self.base

    # -- pysyncobj's interface --
    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append one entry. Its index must follow the last one."""
        if self.entries and idx != self.entries[-1].index + 1:
            raise Fatal(f"append at index {idx} after {self.entries[-1].index}")
        if self.before_add is not None:
            self.before_add()
        entry = LogEntry(command, idx, term)
        # Python does this only for plain tuples. A long log would add tens of milliseconds to a full collection.
        untrack(entry)
        self.entries.append(entry)
        self.size_bytes += len(command)
        record = (_ADD, idx, term, command)
        is_large = len(command) >= LARGE_BYTES
        seq = self.wal.append(LargeRecord(pack_chunks(record)) if is_large else msgpack.packb(record), idx)
        self._unsynced.append((seq, idx))
        self._note_members(command, idx, term)

    def clear(self) -> None:
        """Drop all entries: a snapshot replaces them, and `base` was set from it."""
        self._keep([])
        self.newer.clear()
        self._members.clear()
        self._unsynced.clear()
        self.durable = 0
        self.wal.append(msgpack.packb((_CLEAR,)))

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # pysyncobj's names
        """Truncate at a position, reverting any configuration changes in the dropped entries."""
        if entryFrom >= len(self.entries):
            return
        index = self.entries[entryFrom].index
        self.size_bytes -= _size(self.entries[entryFrom:])
        del self.entries[entryFrom:]
        self.wal.append(msgpack.packb((_TRUNCATE, index)))
        while self._unsynced and self._unsynced[-1][1] >= index:
            self._unsynced.pop()
        self.durable = min(self.durable, index - 1)
        while self.newer and self.newer[-1][0] >= index:
            self.newer.pop()
        if self._members and self._members[-1].index >= index:
            while self._members and self._members[-1].index >= index:
                self._members.pop()
            self._members_changed()

    def deleteEntriesTo(self, entryTo: int) -> None:  # pysyncobj's names
        """Drop the entries before a position from memory. The disk keeps them until `release`."""
        if entryTo <= 0 or not self.entries:
            return
        position = min(entryTo, len(self.entries))
        first = self.entries[position].index if position < len(self.entries) else self.last + 1
        self._keep(self.entries[position:])
        while self._members and self._members[0].index < first:
            entry = self._members.pop(0)
            if self.base is None or entry.index > self.base.index:
                self.base = entry

    def _keep(self, entries: list[LogEntry]) -> None:
        """Replace the entries; `free_some` frees the old ones."""
        self._dropped.append(self.entries)
        self.entries = entries
        self.size_bytes = _size(entries)

    def free_some(self) -> bool:
        """Free a batch of dropped entries and return whether more remain. Freeing all could block the loop."""
        if self._dropped:
            del self._dropped[-1][-_FREE_BATCH:]
            if not self._dropped[-1]:
                self._dropped.pop()
        return bool(self._dropped)

    def release(self, index: int) -> None:
        """Delete WAL segments covered by a durable snapshot that ends at `index`.

        The snapshot's last two entries are retained, because a restart uses them to align the log with the snapshot.
        """
        self.wal.drop_through(index - 2)

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, slice) and key.stop is None and key.start is not None and key.start >= 0:
            return self._bounded_slice(key.start, key.start + SLICE_ENTRIES, SLICE_BYTES)
        if isinstance(key, slice) and key.start is not None and key.stop is not None:
            return self._bounded_slice(key.start, min(key.stop, key.start + SLICE_ENTRIES), APPLIED_BYTES)
        return self.entries[key]

    def _bounded_slice(self, start: int, stop: int, size_max: int) -> list[LogEntry]:
        """Return a size-limited slice of at least two entries, if available.

        pysyncobj assumes that a one-entry slice is the end of the log, and would not truncate.
        """
        entries = self.entries[start:stop]
        size = 0
        for position, entry in enumerate(entries):
            size += len(entry.data)
            if size > size_max and position > 1:
                return entries[:position]
        return entries

    def __len__(self) -> int:
        return len(self.entries)

    def _destroy(self) -> None:
        """Do nothing: the owner of the write-ahead log closes it."""

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # pysyncobj's names
        """Do nothing: a restarted node learns from the leader how far to apply. See also `record_commit`."""

    def getRaftCommitIndex(self) -> int:  # pysyncobj's name
        """Return the initial commit index. Starting from 1, a leader would scan millions of indexes for seconds."""
        return self.committed

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Record term and vote. A vote leaves the node only when this record is durable (see `replication`)."""
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term = term
            self._vote = votedForNodeId
            self.wal.append(msgpack.packb((_META, term, votedForNodeId)))

    def getCurrentTerm(self) -> int:  # pysyncobj's name
        return int(self._term)

    def getVotedForNodeId(self) -> str | None:  # pysyncobj's name
        return self._vote

    # -- beyond pysyncobj's interface --
    def record_commit(self, index: int, origin: int) -> None:
        """Record that the entries up to `index` are committed. The record follows them, so it never outlives them."""
        self.recorded_commit = index
        self.recorded_origin = origin
        self.wal.append(msgpack.packb((_COMMIT, index, origin)))

    def on_synced(self, seq: int) -> None:
        """Note that the records up to number `seq` are durable."""
        unsynced = self._unsynced
        while unsynced and unsynced[0][0] <= seq:
            self.durable = unsynced.popleft()[1]

    @property
    def first(self) -> int:
        """The index of the oldest entry in memory."""
        return self.entries[0].index

    @property
    def last(self) -> int:
        """The index of the newest entry, 0 without entries."""
        return self.entries[-1].index if self.entries else 0

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at an index, None if it is not in memory."""
        if not self.entries:
            return None
        position = index - self.entries[0].index
        return self.entries[position].term if 0 <= position < len(self.entries) else None

    def align(self, previous: Entry, newest: Entry) -> None:
        """Compact the log up to a snapshot's last two entries, keeping the tail. pysyncobj would drop it all."""
        previous = LogEntry(*previous)
        newest = LogEntry(*newest)
        if self.term_at(previous.index) == previous.term and self.term_at(newest.index) == newest.term:
            self.deleteEntriesTo(previous.index - self.entries[0].index)
