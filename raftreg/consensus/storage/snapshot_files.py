"""Snapshot files: one checksummed file per snapshot, written by a worker thread. The newest two are retained.

    snapshot-<20-digit index>   magic, then chunks of length (4 bytes), CRC32C (4 bytes) and data; the last is empty
    first chunk                 msgpack [version, cluster id, newest entry, previous entry, [term, index, members]]
                                and, from version 2, the cluster's feature level; in version 3, a `HistorySummary`
    other chunks                the serialized state machine

The file contains nothing node-specific, so the leader sends it to other members unchanged. A snapshot without a
configuration is rejected. Damage is always reported with file and offset. The older snapshot replaces a damaged one
only if the log has all later entries (see `raft`).
"""

import errno
import logging
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

import msgpack
from msgspec.structs import force_setattr

from raftreg import versions
from raftreg.consensus.members import Members
from raftreg.consensus.storage.atomic_files import (
    NEW,
    NEW_DISK,
    RESTORE_FILES_HINT,
    explained,
    write_atomically,
)
from raftreg.consensus.storage.checksum import crc32c
from raftreg.consensus.storage.disk import Disk, RealDisk
from raftreg.consensus.storage.history import Checkpoint, HistorySummary
from raftreg.consensus.storage.raft_log import LogEntry, MembersEntry
from raftreg.errors import Damaged, NewerFormat, StartRefused
from raftreg.structs import FrozenStruct

_log = logging.getLogger(__name__)
_MAGIC = b"raftreg-snapshot\x01\n"  # constant: the version is in the checksummed first chunk
_CHUNK_HEADER = struct.Struct("<II")
_CHUNK_BYTES = 1 << 18  # Copying a chunk holds the GIL, which blocks the event loop.
_HEAD_BYTES_MAX = 16 << 20  # two log entries and a configuration
# Format versions. The second adds the feature level and is written if that is not 1.
_BASE_FORMAT = 1
_LEVEL_FORMAT = 2
_HISTORY_FORMAT = 3  # written from feature level `versions.HISTORIES` on
_PREFIX = "snapshot-"
_DAMAGED_PREFIX = "damaged-snapshot-"
RETAINED_COUNT = 2
# Errors that mean that a file's contents are lost.
_LOST_ERRNOS = frozenset({errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO)})
_UPGRADE_HINT = "Start the newer raftreg that wrote it; nothing in the data directory was changed"


Read = Callable[[int, int], bytes]  # (offset, size) -> bytes, fewer at the end of the file


class Snapshot(FrozenStruct, frozen=True):
    """The state after applying the entry `newest`. `state` may be a one-shot iterator of chunks.

    `previous` is the entry before `newest`, and `members_entry` is the configuration at `newest`.
    """

    newest: LogEntry
    previous: LogEntry
    members_entry: MembersEntry
    state: Iterable[bytes]
    level: int = 1  # the feature level, which limits what `state` may contain
    history: HistorySummary | None = None

    def __post_init__(self) -> None:
        """Accept plain sequences for the entries."""
        force_setattr(self, "newest", LogEntry(*self.newest))
        force_setattr(self, "previous", LogEntry(*self.previous))

    @property
    def index(self) -> int:
        """The index of the last entry that the state includes."""
        return self.newest.index

    def take_state(self) -> Iterator[bytes]:
        """Yield and release the chunks of a loaded snapshot one by one; freeing all at once is too slow."""
        assert isinstance(self.state, list)
        self.state.reverse()
        while self.state:
            yield self.state.pop()


def encode(cluster_id: str, snapshot: Snapshot) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file, a chunk at a time."""
    entry = snapshot.members_entry
    fields: list[object] = [
        cluster_id,
        list(snapshot.newest),
        list(snapshot.previous),
        [entry.term, entry.index, entry.members.encode()],
    ]
    if snapshot.history is not None:
        head = [_HISTORY_FORMAT, *fields, snapshot.level, snapshot.history]
    elif snapshot.level != 1:
        head = [_LEVEL_FORMAT, *fields, snapshot.level]
    else:
        head = [_BASE_FORMAT, *fields]
    yield _MAGIC + _chunk(msgpack.packb(head))
    for data in _coalesce(snapshot.state):
        yield _chunk(data)
    yield _chunk(b"")


def _coalesce(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Coalesce into chunks of at least _CHUNK_BYTES, except for the last."""
    waiting = []
    size = 0
    for chunk in chunks:
        waiting.append(chunk)
        size += len(chunk)
        if size >= _CHUNK_BYTES:
            yield b"".join(waiting)
            waiting = []
            size = 0
    if size:
        yield b"".join(waiting)


def _chunk(data: bytes) -> bytes:
    return _CHUNK_HEADER.pack(len(data), crc32c(data)) + data


def decode(path: str, cluster_id: str, blob: bytes) -> Snapshot:
    """Decode a snapshot file. Raises Damaged or NewerFormat."""
    return _decode(path, cluster_id, lambda offset, size: blob[offset : offset + size], len(blob))


def _decode(path: str, cluster_id: str, read: Read, size: int) -> Snapshot:
    chunks = _chunks(path, read, size)
    head = next(chunks, None)
    if head is None:
        raise Damaged(path, len(_MAGIC), "a snapshot without a head", RESTORE_FILES_HINT)
    state = list(chunks)  # All chunks are checked before the head is used.
    try:
        version, *fields = msgpack.unpackb(head)
        _check_version(path, version)
        cluster, newest, previous, (term, index, members), *more = fields
        history = None
        if version == _HISTORY_FORMAT:
            *more, (origin, checkpoints) = more
            history = HistorySummary(origin, [Checkpoint(*point) for point in checkpoints])
        (level,) = more if version >= _LEVEL_FORMAT else (1, *more)
        _check_level(path, level)
        decoded = Members.decode(members)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise Damaged(path, len(_MAGIC), f"an unreadable head ({error})", RESTORE_FILES_HINT) from error
    except NewerFormat as newer:
        raise NewerFormat(f"{path}: {newer}. {_UPGRADE_HINT}") from None
    if decoded is None:
        raise Damaged(path, len(_MAGIC), "a head without a member set", RESTORE_FILES_HINT)
    if cluster != cluster_id:
        raise Damaged(
            path, len(_MAGIC), f"a snapshot of cluster {cluster}, not {cluster_id}", RESTORE_FILES_HINT
        )
    return Snapshot(newest, previous, MembersEntry(term, index, decoded), state, level, history)


def _check_version(path: str, version: object) -> None:
    if type(version) is not int or version < 1:
        raise Damaged(path, len(_MAGIC), f"a head of format {version}", RESTORE_FILES_HINT)
    if version > _HISTORY_FORMAT:
        raise NewerFormat(f"format version {version} is newer than this raftreg knows ({_HISTORY_FORMAT})")


def _check_level(path: str, level: object) -> None:
    if type(level) is not int or level < 1:
        raise Damaged(path, len(_MAGIC), f"a head with feature level {level}", RESTORE_FILES_HINT)
    if level > versions.LEVEL_MAX:
        raise NewerFormat(f"feature level {level} is newer than this raftreg knows ({versions.LEVEL_MAX})")


def _chunks(path: str, read: Read, size: int) -> Iterator[bytes]:
    if read(0, len(_MAGIC)) != _MAGIC:
        raise Damaged(path, 0, "not the beginning of a snapshot", RESTORE_FILES_HINT)
    offset = len(_MAGIC)
    while True:
        header = read(offset, _CHUNK_HEADER.size)
        if len(header) < _CHUNK_HEADER.size:
            raise Damaged(path, offset, "the file ends too early", RESTORE_FILES_HINT)
        length, checksum = _CHUNK_HEADER.unpack(header)
        begin = offset + _CHUNK_HEADER.size
        data = read(begin, min(length, size - begin))
        if len(data) != length or crc32c(data) != checksum:
            raise Damaged(path, offset, "a wrong checksum", RESTORE_FILES_HINT)
        offset = begin + length
        if not length:
            break
        yield data
    if offset != size:
        raise Damaged(path, offset, "bytes after the end", RESTORE_FILES_HINT)


class SnapshotStore:
    """The snapshots of one data directory. A worker thread calls the methods that write, one at a time."""

    def __init__(self, directory: Path, cluster_id: str, disk: Disk | None = None) -> None:
        self.directory = directory
        self.cluster_id = cluster_id
        self.disk = disk or RealDisk()

    def clear(self) -> None:
        """Remove partial snapshots left by a crash. Called at startup."""
        for name in self.disk.listdir(self.directory):
            if name == self._incoming_path.name or (name.startswith(_PREFIX) and name.endswith(NEW)):
                try:
                    self.disk.unlink(self.directory / name)
                except OSError as error:
                    _log.warning("cannot remove %s, left by a crash: %s", self.directory / name, error)

    def indexes(self) -> list[int]:
        """Return the Raft indexes of the snapshots on disk, newest first."""
        numbers = (
            name[len(_PREFIX) :] for name in self.disk.listdir(self.directory) if name.startswith(_PREFIX)
        )
        return sorted((int(number) for number in numbers if number.isdigit()), reverse=True)

    def path(self, index: int) -> Path:
        return self.directory / f"{_PREFIX}{index:020d}"

    def newest(self) -> Snapshot | None:
        """Read and check the newest snapshot; None if the directory has none. Raises Damaged."""
        indexes = self.indexes()
        return self._read(indexes[0]) if indexes else None

    def check_newest(self) -> None:
        """Verify the newest snapshot. Raises Damaged."""
        found = self.newest()
        if found is not None:
            deque(found.take_state(), maxlen=0)

    def newest_whole(self) -> tuple[Snapshot | None, list[Damaged]]:
        """Return the newest intact snapshot and the errors of any newer ones, newest first.

        Read errors from a failing disk count as damage. Other errors are raised, since an operator can fix them.
        """
        damages: list[Damaged] = []
        for index in self.indexes():
            try:
                return self._read(index), damages
            except Damaged as damage:
                damages.append(damage)
            except StartRefused as refused:
                error = refused.__cause__
                if not isinstance(error, OSError) or error.errno not in _LOST_ERRNOS:
                    raise
                what = f"cannot be read ({error.strerror or error})"
                damages.append(Damaged(str(self.path(index)), 0, what, NEW_DISK))
        return None, damages

    def _read(self, index: int) -> Snapshot:
        path = self.path(index)
        with explained(path, "read"):
            snapshot = self._decode(path)
        if snapshot.index != index:
            raise Damaged(str(path), len(_MAGIC), f"holds snapshot {snapshot.index}", RESTORE_FILES_HINT)
        return snapshot

    def _decode(self, path: Path, on_valid: Callable[[int], None] = lambda handle: None) -> Snapshot:
        """Read a snapshot file. If it is valid, call `on_valid` with the open handle."""
        handle = self.disk.open(path)
        try:
            read = partial(self.disk.read, handle)
            snapshot = _decode(str(path), self.cluster_id, read, self.disk.size(handle))
            on_valid(handle)
            return snapshot
        finally:
            self.disk.close(handle)

    def drop(self, index: int) -> None:
        """Remove a snapshot that this node cannot use."""
        self.disk.unlink(self.path(index))

    def put_aside(self, index: int) -> Path:
        """Durably rename a damaged snapshot, so that startup ignores it but operators can inspect it."""
        aside = self.directory / f"{_DAMAGED_PREFIX}{index:020d}"
        with explained(self.path(index), "rename"):
            self.disk.rename(self.path(index), aside)
            self.disk.sync_directory(self.directory)
        return aside

    def save(self, snapshot: Snapshot) -> int:
        """Write a snapshot durably, then delete all but the newest two. Return its size on disk."""
        size = write_atomically(self.path(snapshot.index), encode(self.cluster_id, snapshot), disk=self.disk)
        self._prune()
        return size

    def keep_only_newest(self) -> None:
        """Delete the older snapshot, after reading the newest one back. Raises Damaged if that is not intact."""
        older = self.indexes()[1:]
        if older:
            self.check_newest()
            for index in older:
                self.disk.unlink(self.path(index))
            self.disk.sync_directory(self.directory)

    # -- sending and receiving --
    def open_newest(self) -> tuple[int, int, int, int]:
        """Open the newest snapshot.

        Return (handle, Raft index, its term, size in bytes); the caller closes the handle.
        """
        index = self.indexes()[0]
        handle = self.disk.open(self.path(index))
        try:
            return handle, index, self._term(handle, str(self.path(index))), self.disk.size(handle)
        except BaseException:
            self.disk.close(handle)
            raise

    def _term(self, handle: int, path: str) -> int:
        """Read the term of a snapshot's newest entry from its first chunk."""
        header = self.disk.read(handle, len(_MAGIC), _CHUNK_HEADER.size)
        if len(header) < _CHUNK_HEADER.size:
            raise Damaged(path, len(_MAGIC), "the file ends too early", RESTORE_FILES_HINT)
        length, checksum = _CHUNK_HEADER.unpack(header)
        head = self.disk.read(handle, len(_MAGIC) + _CHUNK_HEADER.size, min(length, _HEAD_BYTES_MAX))
        if crc32c(head) != checksum:
            raise Damaged(path, len(_MAGIC), "a wrong checksum", RESTORE_FILES_HINT)
        return int(msgpack.unpackb(head)[2][2])

    def open_incoming(self) -> int:
        """Open an empty file for a snapshot that the leader sends."""
        return self.disk.open(self._incoming_path, create=True)

    def adopt(self) -> Snapshot:
        """Verify the received file, sync it and rename it into place. Raises Damaged."""
        incoming = self._incoming_path
        snapshot = self._decode(incoming, self.disk.fdatasync)
        self.disk.rename(incoming, self.path(snapshot.index))
        self.disk.sync_directory(self.directory)
        self._prune()
        return snapshot

    @property
    def _incoming_path(self) -> Path:
        return self.directory / "receiving"

    def _prune(self) -> None:
        for index in self.indexes()[RETAINED_COUNT:]:
            self.disk.unlink(self.path(index))


Jobs = Callable[[Callable[[], object], Callable[[object], None]], None]
"""Runs work in another thread, then calls back on the loop with its result or the exception that it raised."""
