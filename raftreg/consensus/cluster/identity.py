"""The data directory: it identifies one member of one cluster, and is used by one process at a time.

    lock                 flock of the running process; holds its pid
    meta                 name, incarnation, start count, cluster ID and genesis, with a checksum
    peers                newest process seen of each member (`seen_starts`)
    log/*.wal            the write-ahead log (`wal`)
    snapshot-<index>     snapshots
    damaged-snapshot-*   corrupt snapshots, kept for operators

The incarnation is 128 random bits, generated with the directory and durable before any peer sees it. So an empty
directory is always a new member, which cannot have lost votes or acknowledgements.

Each start is counted durably before the process first acts as a member (`admission`). When a peer proves that the
directory is a stale copy, the node marks it, and it never starts again.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import field
from msgspec.structs import replace

from raftreg import versions
from raftreg.clock import Clock
from raftreg.consensus.cluster.seen_starts import SeenStarts
from raftreg.consensus.network.handshake import FEATURES, PROTOCOL, Hello
from raftreg.consensus.storage.atomic_files import (
    LOST_AND_FOUND,
    NEW_DISK,
    RESTORE_FILES_HINT,
    explained,
    read_checked,
    write_checked,
)
from raftreg.consensus.storage.directory_swap import finish
from raftreg.consensus.storage.disk import Disk, RealDisk, SyncFailed
from raftreg.errors import Damaged, Halted, StartRefused
from raftreg.structs import FrozenStruct, MutableStruct

META_MAGIC = b"RAFTRMET"
META_VERSION = 1
LOG_DIRECTORY = "log"
REMEDY = f"Without it, this node cannot tell which writes it acknowledged. {RESTORE_FILES_HINT}"


class Identity(FrozenStruct, frozen=True):
    """The persistent identity of this node.

    `starts` numbers this process, and is persisted only when the process becomes active. `log_begun`: a log was
    created, so a missing log is damage. `outdated` is the rejection by a peer that proved this directory a stale copy.
    `recovered`: the cluster was created by `raftreg recover` from this directory. `encrypted`: all members support TLS,
    so plaintext is no longer accepted.

    `predecessors` are the IDs of the clusters that `recover` replaced with this one. `spared` is the ID of the old
    cluster if `recover` found it running (`succession`). `halted` is this node's evidence of two histories.
    """

    name: str
    incarnation: str
    starts: int
    cluster_id: str | None = None
    genesis: bytes | None = None
    log_begun: bool = False
    outdated: str | None = None
    recovered: bool = False
    encrypted: bool = False
    predecessors: tuple[str, ...] = ()
    spared: str | None = None
    halted: str | None = None

    @property
    def member_id(self) -> str:
        """The id, name.incarnation."""
        return f"{self.name}.{self.incarnation}"


class DataDir(MutableStruct):
    """An open data directory. `nonce` identifies this process; `advertise` is sent in its hellos."""

    path: Path
    identity: Identity
    nonce: str
    peer_book: SeenStarts
    advertise: dict[str, str] = field(default_factory=dict)
    _disk: Disk = field(default_factory=RealDisk)
    _lock: int | None = None

    @property
    def log_path(self) -> Path:
        """The directory of the write-ahead log."""
        return self.path / LOG_DIRECTORY

    def hello(self) -> Hello:
        """Return the current hello of this process."""
        identity = self.identity
        return Hello(
            versions.PROTOCOL_MIN,
            identity.cluster_id,
            identity.name,
            identity.incarnation,
            self.nonce,
            identity.starts,
            {**self.advertise, PROTOCOL: versions.protocols(), FEATURES: versions.levels()},
        )

    def judge_starts(self, hello: Hello) -> str | None:
        """Return a rejection if the peer runs on a stale copy of its data directory. Call only on the event loop."""
        return self.peer_book.judge(hello)

    def count_start(self) -> None:
        """Persist the start count, before any peer relies on this process. Blocks."""
        self._save(self.identity)

    def condemn(self, text: str) -> None:
        """Mark this directory as a stale copy, so that it never starts again. Blocks."""
        self._save(replace(self.identity, outdated=text))

    def halt(self, reason: str) -> None:
        """Keep this directory from starting until an operator resumes it. Blocks."""
        self._save_mark(replace(self.identity, halted=reason))

    def note_predecessors(self, predecessors: tuple[str, ...]) -> None:
        """Persist the IDs of the clusters that this node's cluster has replaced. Blocks."""
        self._save_mark(replace(self.identity, predecessors=predecessors))

    def note_encrypted(self) -> None:
        """Persist that only TLS is accepted, so that it holds at the next start before the log is replayed. Blocks."""
        self._save(replace(self.identity, encrypted=True))

    def save_genesis(self, genesis: bytes, cluster_id: str) -> None:
        """Join a cluster, durably and permanently. Blocks."""
        if self.identity.cluster_id is not None:
            raise StartRefused(f"{self.path}: belongs to cluster {self.identity.cluster_id} already.")
        self._save(replace(self.identity, cluster_id=cluster_id, genesis=genesis))

    def log_begins(self) -> None:
        """Treat a missing log as damage from now on.

        Called once the log is open, before any vote or acknowledgement.
        """
        if not self.identity.log_begun:
            self._save(replace(self.identity, log_begun=True))

    async def close(self) -> None:
        """Finish writing and unlock the directory."""
        await self.peer_book.close()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _save(self, identity: Identity) -> None:
        _write_meta(self.path, identity, self._disk)
        self.identity = identity

    def _save_mark(self, identity: Identity) -> None:
        """Save the identity without counting this start, since the process may not be active yet (`admission`)."""
        counted_starts = read_identity(self.path, self._disk).starts
        _write_meta(self.path, replace(identity, starts=counted_starts), self._disk)
        self.identity = identity


def halted_error(path: Path, reason: str) -> Halted:
    return Halted(
        "This node has halted, and keeps its data. It may have acknowledged writes that the other history lacks, so "
        f"first run `raftreg snapshot save FILE --data-dir {path}`. {reason} To start this node with its data again, "
        f"stop the nodes with the other history, and then run `raftreg recover --resume --data-dir {path}`."
    )


def is_unused(path: Path, disk: Disk) -> bool:
    """Return whether a data directory is empty or absent. Blocks."""
    with explained(path, "read the data directory"):
        try:
            return set(disk.listdir(path)) <= {LOST_AND_FOUND}
        except FileNotFoundError:
            return True


def waits_for_a_cluster(path: Path, disk: Disk) -> bool:
    """Return whether a node has run on a data directory but never had a cluster. Blocks. Raises Damaged."""
    try:
        return read_identity(path, disk).cluster_id is None
    except FileNotFoundError:
        return False


def open_data_dir(
    path: Path, name: str, clock: Clock, *, disk: Disk | None = None, exclusive: bool = True
) -> DataDir:
    """Create, lock and read the data directory of node `name`. Blocks.

    Raises StartRefused (or its subclass Damaged) with a one-line remedy. `exclusive=False` skips the lock, for
    simulated disks.
    """
    chosen = disk or RealDisk()
    _make(path, chosen)
    lock = lock_data_dir(path) if exclusive else None
    try:
        finish(path, chosen)
        identity = _read_or_make(path, name, clock, chosen)
        _write_meta(path, identity, chosen)  # even if unchanged, to detect a read-only disk early
        identity = replace(identity, starts=identity.starts + 1)
        address_book = SeenStarts(path / "peers", chosen)
    except SyncFailed as error:
        _unlock(lock)
        raise StartRefused(f"{path}: {error}. {NEW_DISK}.") from error
    except BaseException:
        _unlock(lock)
        raise
    return DataDir(path, identity, clock.token(16).hex(), address_book, _disk=chosen, _lock=lock)


def _make(path: Path, disk: Disk) -> None:
    with explained(path, "create the data directory"):
        if path.exists() and not path.is_dir():
            raise StartRefused(f"{path}: not a directory. Choose another --data-dir.")
        disk.make_directory(path)
        with suppress(PermissionError):  # The parent may belong to another user, who made this directory.
            disk.sync_directory(path.parent)


def lock_data_dir(path: Path) -> int:
    """Lock the directory. Return an open file that holds the lock. Raises StartRefused if another process has it."""
    with explained(path, "write in the data directory"):
        handle = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(handle, 20, 0).decode("ascii", "replace").strip()
        os.close(handle)
        who = f"pid {holder}" if holder.isdigit() else "a process that is just starting"
        raise StartRefused(
            f"{path}: in use by a running node ({who}). Stop it, or choose another --data-dir."
        ) from None
    except OSError as error:
        os.close(handle)
        raise StartRefused(
            f"{path}: cannot be locked: {error.strerror}. Choose a --data-dir on a local file system."
        ) from error
    with explained(path / "lock", "write"):
        os.ftruncate(handle, 0)
        os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
    return handle


def _unlock(lock: int | None) -> None:
    if lock is not None:
        os.close(lock)


def _read_or_make(path: Path, name: str, clock: Clock, disk: Disk) -> Identity:
    """Return the identity before this start."""
    with explained(path, "read the data directory"):
        names = disk.listdir(path)
        log_names = disk.listdir(path / LOG_DIRECTORY) if LOG_DIRECTORY in names else []
    has_log = any(entry.endswith(".wal") for entry in log_names)
    meta = path / "meta"
    try:
        identity = _decode_meta(meta, disk)
    except FileNotFoundError:
        if has_log or "peers" in names or any(entry.startswith("snapshot-") for entry in names):
            raise StartRefused(
                f"{meta}: missing, though the node has run on this directory. {REMEDY}."
            ) from None
        return Identity(name, clock.token(16).hex(), 0)
    if identity.name != name:
        raise StartRefused(
            f"{path}: belongs to node {identity.name}, not {name}. Give every node its own --data-dir, "
            f"or start this one with --node {identity.name}."
        )
    if identity.outdated is not None:
        raise StartRefused(f"{path}: found to be an old copy and not used any more: {identity.outdated}")
    if identity.halted is not None:
        raise halted_error(path, identity.halted)
    if identity.log_begun and not has_log:
        raise StartRefused(f"{path / LOG_DIRECTORY}: the log is missing, though the node had one. {REMEDY}.")
    if has_log and identity.cluster_id is None:
        raise StartRefused(
            f"{path / LOG_DIRECTORY}: the log does not belong to this data directory. {REMEDY}."
        )
    return identity


def read_identity(path: Path, disk: Disk | None = None) -> Identity:
    """Read the identity of a data directory. Raises Damaged, StartRefused, or FileNotFoundError if it has none."""
    return _decode_meta(path / "meta", disk or RealDisk())


def write_identity(path: Path, identity: Identity, disk: Disk) -> None:
    """Write the identity of a data directory, durably. Blocks."""
    _write_meta(path, identity, disk)


def _decode_meta(path: Path, disk: Disk) -> Identity:
    value = read_checked(path, META_MAGIC, META_VERSION, REMEDY, disk=disk)
    match value:
        case {
            "name": str(name),
            "incarnation": str(incarnation),
            "starts": int(starts),
            "cluster_id": str() | None as cluster_id,
            "genesis": bytes() | None as genesis,
            "log_begun": bool(log_begun),
            "outdated": str() | None as outdated,
            **others,
        }:
            # Older releases do not write these.
            optional: dict[Any, Any] = others
            return Identity(
                name,
                incarnation,
                starts,
                cluster_id,
                genesis,
                log_begun,
                outdated,
                recovered=optional.get("recovered") is True,
                encrypted=optional.get("encrypted") is True,
                predecessors=tuple(optional.get("predecessors", ())),
                spared=optional.get("spared"),
                halted=optional.get("halted"),
            )
    raise Damaged(str(path), 0, "unexpected fields", REMEDY)


def _write_meta(path: Path, identity: Identity, disk: Disk) -> None:
    value: dict[str, object] = {
        "name": identity.name,
        "incarnation": identity.incarnation,
        "starts": identity.starts,
        "cluster_id": identity.cluster_id,
        "genesis": identity.genesis,
        "log_begun": identity.log_begun,
        "outdated": identity.outdated,
        "recovered": identity.recovered,
    }
    if identity.encrypted:
        value["encrypted"] = True
    if identity.predecessors:
        value["predecessors"] = identity.predecessors
    if identity.spared is not None:
        value["spared"] = identity.spared
    if identity.halted is not None:
        value["halted"] = identity.halted
    write_checked(path / "meta", META_MAGIC, META_VERSION, value, disk=disk)
