"""Atomic replacement of small files, and operator-friendly messages for file system errors.

A checked file is: magic (8 bytes); format version, body length and body CRC32C (4 bytes each, little endian); msgpack
body.
"""

import errno
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgpack

from raftreg.consensus.storage.checksum import crc32c
from raftreg.consensus.storage.disk import Disk, RealDisk
from raftreg.errors import Damaged, StartDelayed, StartRefused

OLD_COPY_HINT = (
    "Start the node with its newest data directory. If that is lost, start it with an empty one and `--join`, "
    "and run `raftreg operator raft replace NAME`."
)
RESTORE_FILES_HINT = (
    "The other members continue without this node. If the original files exist, put them back, but never "
    "an older copy, which lacks acknowledged writes and votes. Otherwise move the directory away, start "
    "the node with `--join`, and run `raftreg operator raft replace NAME`. If this is the only node, "
    "restore a backup"
)
"""What an operator can do about lost or damaged files of a member."""

NEW_DISK = "The disk is failing: copy the data directory to a good one while it can be read, and start there"
"""What an operator can do about a disk whose writes or syncs fail."""

LOST_AND_FOUND = "lost+found"
"""A directory in the root of many file systems. A data directory with only this in it counts as empty."""

NEW = ".new"
"""The suffix of a file that is being written. A crash may leave one."""

_PREFIX = struct.Struct("<8sIII")
_HINTS = {
    errno.EACCES: "Give the user that runs raftreg write permission there, or choose another --data-dir",
    errno.EPERM: "Give the user that runs raftreg write permission there, or choose another --data-dir",
    errno.EROFS: "The file system is mounted read-only: remount it, or choose another --data-dir",
    errno.ENOSPC: "The disk is full: free some space and start again",
    errno.EDQUOT: "The disk quota is used up: free some space and start again",
    errno.ENOTDIR: "Choose a --data-dir that is a directory",
    errno.EEXIST: "Choose a --data-dir that is a directory",
    errno.EMFILE: "The limit of open files is too low: raise it (ulimit -n)",
    errno.EIO: NEW_DISK,
}


@contextmanager
def explained(path: Path, doing: str) -> Iterator[None]:
    """Convert an OSError in the block into a one-line StartRefused that names `path` and a remedy."""
    try:
        yield
    except OSError as error:
        number = error.errno or 0
        hint = _HINTS.get(number, "Fix that and start again")
        failure = StartDelayed if number in (errno.ENOSPC, errno.EDQUOT) else StartRefused
        raise failure(f"{path}: cannot {doing}: {error.strerror or error}. {hint}.") from error


def sync_directory(path: Path, *, disk: Disk | None = None) -> None:
    """Make the entries of a directory durable. Raises SyncFailed."""
    (disk or RealDisk()).sync_directory(path)


def write_atomically(path: Path, pieces: Iterable[bytes], *, disk: Disk | None = None) -> int:
    """Atomically and durably replace `path` with the chunks, and return the new size in bytes.

    Raises StartRefused if an operator can fix the cause (disk full, no permission); the old content is then intact.
    Raises SyncFailed if the disk can no longer be trusted.
    """
    disk = disk or RealDisk()
    fresh = path.with_name(path.name + NEW)
    with explained(path, "write"):
        try:
            handle = disk.open(fresh, create=True)
            try:
                size = 0
                for chunk in pieces:
                    disk.write(handle, size, chunk)
                    size += len(chunk)
                disk.fdatasync(handle)
            finally:
                disk.close(handle)
            disk.rename(fresh, path)
        except OSError:
            with suppress(OSError):  # The first error is reported; the next write overwrites the file.
                disk.unlink(fresh)
            raise
    disk.sync_directory(path.parent)
    return size


def write_checked(path: Path, magic: bytes, version: int, value: object, *, disk: Disk | None = None) -> None:
    """Write `value` as a checksummed msgpack file. `magic` is 8 bytes that identify the file type."""
    body: bytes = msgpack.packb(value)
    checksum = crc32c(body, version)
    write_atomically(path, [_PREFIX.pack(magic, version, len(body), checksum) + body], disk=disk)


def read_checked(path: Path, magic: bytes, version: int, remedy: str, *, disk: Disk | None = None) -> object:
    """Read a file that `write_checked` wrote. Raises FileNotFoundError, Damaged with `remedy`, or StartRefused."""
    disk = disk or RealDisk()
    try:
        data = disk.read_file(path)
    except FileNotFoundError:
        raise
    except OSError:
        with explained(path, "read"):
            raise
    if len(data) < _PREFIX.size:
        raise Damaged(str(path), len(data), f"file ends after {len(data)} bytes", remedy)
    found_magic, found_version, length, checksum = _PREFIX.unpack_from(data)
    if found_magic != magic:
        raise Damaged(str(path), 0, "wrong file type", remedy)
    body = data[_PREFIX.size :]
    if length != len(body):
        raise Damaged(str(path), 12, f"{len(body)} bytes of content where {length} were written", remedy)
    if crc32c(body, found_version) != checksum:
        raise Damaged(str(path), _PREFIX.size, "checksum does not match", remedy)
    if found_version > version:
        raise StartRefused(
            f"{path}: format version {found_version} is newer than this raftreg knows ({version}). "
            "Start it with the newer raftreg that wrote it."
        )
    try:
        return msgpack.unpackb(body)
    except ValueError as error:
        raise Damaged(str(path), _PREFIX.size, f"content does not decode ({error})", remedy) from error
