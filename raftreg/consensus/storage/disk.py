"""The interface for all disk operations that durability depends on.

A node writes to its data directory only through a `Disk`. The simulation supplies one that loses unsynced data, tears
writes and fills up. Assumptions:

* Bytes written before `fdatasync` returned survive a power loss.
* A write changes no byte outside its range. Each sector in the range holds the old or the new bytes, even after a power
  loss during the write.
* Directory entries are durable after `sync_directory`.

A failed sync leaves the disk contents unknown and is never retried: its data may stay readable from the page cache, but
no later sync writes it.
"""

import errno
import fcntl
import logging
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Protocol

from raftreg.errors import RaftregError

FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
NO_HANDLE_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE})  # per-process and system-wide limits
_NOT_SUPPORTED = frozenset(
    {errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS, errno.ENODEV, errno.ENOTTY}
)

_log = logging.getLogger(__name__)


class SyncFailed(RaftregError):
    """A sync failed: data in the page cache may never reach the disk. The process has to stop."""


class Disk(Protocol):
    """Blocking file operations. Syncs raise SyncFailed; the others raise OSError."""

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open for reading and writing. With `create`, create the file or truncate an existing one."""

    def close(self, handle: int) -> None:
        """Close without syncing."""

    def read_file(self, path: Path) -> bytes: ...

    def read(self, handle: int, offset: int, size: int) -> bytes:
        """Return up to `size` bytes from `offset`; fewer only at the end of the file."""

    def size(self, handle: int) -> int: ...

    def write(self, handle: int, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`. After an error any part of it may have been written."""

    def allocate(self, handle: int, offset: int, length: int) -> bool:
        """Make the file at least `offset + length` long, with durable zeros from `offset` on.

        Returns False where the platform or the file system does not support that.
        """

    def truncate(self, handle: int, size: int) -> None:
        """Set the size. Bytes that the file gains are zeros."""

    def fdatasync(self, handle: int) -> None:
        """Return when content and size are durable, else raise SyncFailed."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename within one file system, atomically replacing the target."""

    def unlink(self, path: Path) -> None: ...

    def listdir(self, path: Path) -> list[str]:
        """Return the names in a directory, in any order."""

    def make_directory(self, path: Path) -> None:
        """Create a directory with mode 0700, and its parents, unless it exists."""

    def sync_directory(self, path: Path) -> None:
        """Return when the entries of the directory are durable, else raise SyncFailed."""


class RealDisk:
    """A `Disk` on the real file system. Stateless and thread-safe."""

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open read-write, without passing the handle to child processes. Only the owner may read new files."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        return os.open(path, flags, 0o600)

    def close(self, handle: int) -> None:
        os.close(handle)

    def read_file(self, path: Path) -> bytes:
        return path.read_bytes()

    def read(self, handle: int, offset: int, size: int) -> bytes:
        return os.pread(handle, size, offset)

    def size(self, handle: int) -> int:
        return os.fstat(handle).st_size

    def write(self, handle: int, offset: int, data: bytes) -> None:
        written = os.pwrite(handle, data, offset)
        if written == len(data):
            return
        view = memoryview(data)
        while written < len(data):
            written += os.pwrite(handle, view[written:], offset + written)

    def allocate(self, handle: int, offset: int, length: int) -> bool:
        """Allocate with posix_fallocate if supported, then write and sync zeros.

        The file system marks an allocated extent as written only after the data is on disk. On ext4 (Linux 6.18), a
        journal error in between can shut the file system down; fdatasync then returns 0 although the data is lost.
        Overwriting zeros needs no such metadata update.
        """
        if not hasattr(os, "posix_fallocate"):
            return False
        try:
            os.posix_fallocate(handle, offset, length)
        except OSError as error:
            if error.errno in _NOT_SUPPORTED:
                return False
            raise
        self.write(handle, offset, bytes(length))
        self.fdatasync(handle)
        return True

    def truncate(self, handle: int, size: int) -> None:
        os.ftruncate(handle, size)

    def fdatasync(self, handle: int) -> None:
        """Sync with fdatasync, or on macOS, which has none, with F_FULLFSYNC."""
        try:
            _sync(handle, getattr(os, "fdatasync", os.fsync))
        except OSError as error:
            raise SyncFailed(f"fdatasync failed: {error.strerror}") from error

    def rename(self, source: Path, target: Path) -> None:
        os.replace(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def listdir(self, path: Path) -> list[str]:
        return os.listdir(path)

    def make_directory(self, path: Path) -> None:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def sync_directory(self, path: Path) -> None:
        """Sync the directory with fsync, or on macOS with F_FULLFSYNC."""
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            _sync(handle, os.fsync)
        except OSError as error:
            raise SyncFailed(f"fsync of directory {path} failed: {error.strerror}") from error
        finally:
            os.close(handle)


def _sync(handle: int, sync: Callable[[int], None]) -> None:
    """Call `sync`, or F_FULLFSYNC on macOS, where fsync leaves the data in the drive's cache."""
    full_sync: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is None:
        sync(handle)
        return
    try:
        fcntl.fcntl(handle, full_sync)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        _warn_of_weak_syncs()
        sync(handle)


@cache
def _warn_of_weak_syncs() -> None:
    """Warn once per process."""
    _log.warning(
        "the file system of the data directory has no F_FULLFSYNC: if the power fails, this node may lose what it "
        "acknowledged. Choose a --data-dir on a local disk"
    )
