"""Offline recovery: inspects a stopped node's data directory without modifying it.

If quorum is lost permanently, it can also turn the directory into a new single-node cluster.
"""

import asyncio
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.consensus import StateMachine
from raftreg.consensus.cluster.address_book import AddressBook
from raftreg.consensus.cluster.bootstrap import check_unused
from raftreg.consensus.cluster.identity import (
    LOG_DIRECTORY,
    Identity,
    lock_data_dir,
    open_data_dir,
    read_identity,
    write_identity,
)
from raftreg.consensus.cluster.seen_starts import SeenStarts
from raftreg.consensus.cluster.succession import PREDECESSORS_MAX, running_members
from raftreg.consensus.core.member import ROLLED_BACK_HINT
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.environment import Callbacks
from raftreg.consensus.members import APP, CONFIG, NO_OP, Members, name_of
from raftreg.consensus.runner.open_log import recover
from raftreg.consensus.storage.atomic_files import explained
from raftreg.consensus.storage.directory_swap import PREPARED, PREVIOUS_PREFIX, begin, finish
from raftreg.consensus.storage.disk import Disk, RealDisk
from raftreg.consensus.storage.ownership import return_to_owner
from raftreg.consensus.storage.raft_log import LogEntry, MembersEntry, RaftLog
from raftreg.consensus.storage.segment_format import LargeRecord
from raftreg.consensus.storage.segments import Segments
from raftreg.consensus.storage.snapshot_files import Snapshot, SnapshotStore
from raftreg.consensus.storage.wal import Wal
from raftreg.errors import Damaged, NewerFormat, StartRefused
from raftreg.structs import FrozenStruct

_SEGMENT_BYTES = 64 << 20


class Survivor(FrozenStruct, frozen=True):
    """A summary of a data directory. `written_at` is the Unix time of its last log or snapshot write."""

    path: Path
    name: str
    member_id: str
    cluster_id: str
    members: Members
    last_index: int
    last_term: int  # of the last entry
    term: int  # the latest term that the node has seen
    snapshot_index: int
    written_at: float
    outdated: str | None = None  # set if a peer reported a newer process of this member
    predecessors: tuple[str, ...] = ()  # the clusters that its own cluster has replaced
    halted: str | None = None  # its evidence of two histories

    @property
    def is_empty_replacement(self) -> bool:
        """Whether it is a pending node that has received only the genesis entry."""
        return self.last_index == 1 and self.member_id not in self.members.all

    @property
    def was_outvoted(self) -> bool:
        """Whether it halted because a majority lacks entries that it has committed."""
        return self.halted is not None and ROLLED_BACK_HINT in self.halted

    @property
    def place(self) -> tuple[int, int]:
        """(term, index) of the last entry. The node with the greater value has the more up-to-date log."""
        return self.last_term, self.last_index


class _ReadOnlyDisk(RealDisk):
    """A disk that silently ignores all writes."""

    def open(self, path: Path, *, create: bool = False) -> int:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def write(self, handle: int, offset: int, data: bytes) -> None:
        pass

    def truncate(self, handle: int, size: int) -> None:
        pass

    def fdatasync(self, handle: int) -> None:
        pass

    def rename(self, source: Path, target: Path) -> None:
        pass

    def unlink(self, path: Path) -> None:
        pass

    def make_directory(self, path: Path) -> None:
        pass

    def sync_directory(self, path: Path) -> None:
        pass


class LockedDataDir:
    """A context manager that locks a data directory, so that no node can run on it."""

    def __init__(self, path: Path, disk: Disk | None = None) -> None:
        """`disk` is used for writes. Raises StartRefused if `path` is in use or is not a data directory."""
        self.path = path
        self._disk = disk or RealDisk()
        if not path.is_dir():
            raise StartRefused(
                f"{path}: no such directory. Name the data directory of a node that has survived."
            )
        if not any((path / name).exists() for name in ("meta", "recovery")):
            raise StartRefused(f"{path}: not the data directory of a node: there is no meta file in it.")
        self._lock: int | None = lock_data_dir(path)
        try:
            finish(path, self._disk)
            self.identity = self._identity()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> "LockedDataDir":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
            return_to_owner(self.path)

    def _identity(self) -> Identity:
        identity = read_identity(self.path)
        if identity.genesis is None or identity.cluster_id is None:
            raise StartRefused(
                f"{self.path}: {identity.name} never belonged to a cluster: there is nothing to recover."
            )
        log = self.path / LOG_DIRECTORY
        with explained(log, "read the log"):
            names = os.listdir(log) if log.is_dir() else []
        if not any(name.endswith(".wal") for name in names):
            raise StartRefused(f"{log}: the log is missing. Recover from another directory.")
        return identity

    def load(self, machine: StateMachine, clock: Clock) -> Survivor:
        """Apply the whole log to the state machine, including uncommitted entries. Raises Damaged."""
        identity = self.identity
        assert identity.genesis is not None
        assert identity.cluster_id is not None
        wal, raft = _open_raft(self.path, identity, machine, clock)
        try:
            journal = raft.member.log
            for data, index, _ in list(journal.entries):
                if index > raft.member.applied_index and data[:2] == APP:
                    machine.apply(index, data[2:])
                elif data[:2] not in (APP, CONFIG, NO_OP) or journal.newer:
                    raise NewerFormat(
                        f"{self.path}: the log has entries of a newer raftreg: recover with that release"
                    )
            term = journal.term_at(journal.last)
            assert term is not None
            return Survivor(
                path=self.path,
                name=identity.name,
                member_id=identity.member_id,
                cluster_id=identity.cluster_id,
                members=journal.latest.members,
                last_index=journal.last,
                last_term=term,
                term=max(term, journal.getCurrentTerm()),
                snapshot_index=raft.snapshotter.durable_index,
                written_at=_written_at(self.path),
                outdated=identity.outdated,
                predecessors=identity.predecessors,
                halted=identity.halted,
            )
        finally:
            raft.close()
            asyncio.run(wal.close())

    def make_cluster(
        self, survivor: Survivor, machine: StateMachine, clock: Clock, *, supersedes: bool = True
    ) -> tuple[Members, Path]:
        """Turn the directory into a new cluster whose only voter is a new member of the same name. Blocks.

        `machine` must be as `load` left it. Returns the new member set and the path of the old contents.
        With `supersedes`, the old members halt when they meet the new cluster.
        """
        disk = self._disk
        prepared = self.path / PREPARED
        if prepared.exists():
            shutil.rmtree(prepared)  # left by an earlier attempt that never committed
        members = write_successor(prepared, survivor, machine, clock, disk, supersedes=supersedes)
        previous = f"{PREVIOUS_PREFIX}{survivor.cluster_id}-{members.cluster_id[:8]}"
        begin(self.path, previous, disk)
        return members, self.path / previous

    def running_majority(self, members: Members) -> list[str]:
        """Probe the voters' Raft addresses. Return the names of those that run if they are a majority. Blocks."""
        book = AddressBook({}, SeenStarts(self.path / "peers").addresses)
        book.hinted(members)
        addresses = {voter: address for voter in sorted(members.voters) if (address := book.of(voter))}
        running = asyncio.run(running_members(addresses))
        return [name_of(voter) for voter in running] if members.majority(running) else []

    def resume(self) -> None:
        """Let a node that has halted start again. Raises StartRefused if it has not halted."""
        if self.identity.halted is None:
            raise StartRefused(f"{self.path}: {self.identity.name} has not halted. Start it as usual.")
        self.identity = replace(self.identity, halted=None)
        write_identity(self.path, self.identity, self._disk)


def write_successor(
    path: Path, survivor: Survivor, machine: StateMachine, clock: Clock, disk: Disk, *, supersedes: bool
) -> Members:
    """Write the data directory of a new cluster with the survivor's state, and return its member set."""
    members, identity = _write_state(
        path, survivor.name, machine, clock, disk, last_index=survivor.last_index, term=survivor.term + 1
    )
    if supersedes:
        predecessors = (survivor.cluster_id, *survivor.predecessors)
        identity = replace(identity, predecessors=predecessors[:PREDECESSORS_MAX])
    else:
        # With a counted start, the node waits for the old members to find it before it serves (`admission`).
        identity = replace(identity, spared=survivor.cluster_id, starts=1)
    write_identity(path, identity, disk)
    disk.sync_directory(path)
    return members


def found_cluster_with_state(path: Path, name: str, machine: StateMachine, clock: Clock) -> str:
    """Like `bootstrap.found_cluster`, but the cluster begins with this state. A crash leaves all of it or none."""
    disk = RealDisk()
    check_unused(path, disk)
    data_dir = open_data_dir(path, name, clock)
    try:
        with explained(path, "write the new cluster's files"):
            prepared = path / PREPARED
            if prepared.exists():
                shutil.rmtree(prepared)  # left by an earlier attempt that never committed
            # The log begins beyond the genesis, so that a node that joins needs the snapshot.
            members, identity = _write_state(prepared, name, machine, clock, disk, last_index=2, term=1)
            write_identity(prepared, identity, disk)
            disk.sync_directory(prepared)
            previous = path / f"{PREVIOUS_PREFIX}unused"
            begin(path, previous.name, disk)
            # That identity never belonged to a cluster.
            disk.unlink(previous / "meta")
            if not disk.listdir(previous):
                previous.rmdir()
    finally:
        asyncio.run(data_dir.close())
        return_to_owner(path)
    return members.cluster_id


def _write_state(
    path: Path, name: str, machine: StateMachine, clock: Clock, disk: Disk, *, last_index: int, term: int
) -> tuple[Members, Identity]:
    """Write the snapshot and the log of a new single-member cluster. The caller must still write the identity."""
    disk.make_directory(path)
    incarnation = clock.token(16).hex()
    member_id = f"{name}.{incarnation}"
    members = Members.genesis([member_id])
    snapshot = _first_snapshot(last_index, term, members, list(machine.freeze()()), machine.level())
    SnapshotStore(path, members.cluster_id, disk).save(snapshot)
    _write_log(path / LOG_DIRECTORY, members.cluster_id, member_id, snapshot, disk)
    identity = Identity(
        name,
        incarnation,
        starts=0,
        cluster_id=members.cluster_id,
        genesis=members.encode(),
        log_begun=True,
        recovered=True,
    )
    return members, identity


def _open_raft(path: Path, identity: Identity, machine: StateMachine, clock: Clock) -> tuple[Wal, Raft]:
    """Recover a read-only `Raft` that has no connections."""
    disk = _ReadOnlyDisk()
    cluster_id = str(identity.cluster_id)
    genesis = identity.genesis or b""
    store = SnapshotStore(path, cluster_id, disk)
    callbacks = Callbacks(clock=clock, send=lambda member, message: False)

    def open_wal() -> Wal:
        return Wal(path / LOG_DIRECTORY, cluster_id, identity.member_id, disk=disk)

    def make_raft(wal: Wal, records: Iterator[bytes], lost: Damaged | None) -> Raft:
        return Raft(identity.member_id, genesis, wal, records, store, machine, callbacks, lost=lost)

    return recover(open_wal, make_raft)


def _nothing() -> None:
    pass


def _first_snapshot(last: int, term: int, members: Members, state: Iterable[bytes], level: int) -> Snapshot:
    """Snapshot the state with a new configuration entry after the index `last`. `term` must be a new one."""
    previous = LogEntry(NO_OP, last + 1, term)
    newest = LogEntry(members.encode(), last + 2, term)
    return Snapshot(newest, previous, MembersEntry(term, newest.index, members), state, level)


class _Records:
    """An in-memory stand-in for the WAL that collects records."""

    def __init__(self) -> None:
        self.records: list[bytes | LargeRecord] = []
        self.seq = self.synced = 0

    def append(self, record: bytes | LargeRecord, entry_index: int | None = None) -> int:
        self.records.append(record)
        return len(self.records)

    def drop_through(self, entry_index: int) -> None:
        pass


def _write_log(directory: Path, cluster_id: str, member_id: str, snapshot: Snapshot, disk: Disk) -> None:
    """Durably write a log that holds the term and the snapshot's last two entries."""
    records = _Records()
    journal = RaftLog(records, [], snapshot.members_entry.members.encode(), None)
    journal.clear()
    journal.base = snapshot.members_entry
    journal.setCurrentTerm(snapshot.newest.term, None)
    for entry in (snapshot.previous, snapshot.newest):
        journal.add(*entry)
    segments = Segments(directory, cluster_id, member_id, _SEGMENT_BYTES, disk)
    if any(segments.recover()):
        raise StartRefused(f"{directory}: not empty, though it was just made.")
    segments.write(records.records, snapshot.index)
    segments.close(trim=True)


def _written_at(path: Path) -> float:
    names = [*path.glob("snapshot-*"), *(path / LOG_DIRECTORY).glob("*.wal")]
    return float(max(file.stat().st_mtime for file in names))
