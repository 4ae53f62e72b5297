"""A simulated disk that loses unsynced data in every way that a real one can.

It has two layers. The *view* is what the process sees, and changes immediately. The *media* lags behind: a writer job's
operations reach it when the job ends (`settle`). If the host crashes before that, a random prefix of them does.

On the media, writes and size changes are pending until the file is synced, and directory changes until the directory
is. A power cut keeps any subset of the pending changes, with writes torn at sector boundaries. Killing the process
loses none of them.

A failed sync discards the pending changes, but they stay readable until a power cut.
"""

import errno
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from raftreg.checkers.randomness import Stream
from raftreg.consensus.storage.disk import SyncFailed
from raftreg.consensus.storage.raft_log import RaftLog

T = TypeVar("T")

SECTOR_BYTES = 512
Op = Callable[[], None]


@dataclass(slots=True, eq=False)
class File:
    """An inode: `view` is what the process sees, `cache` what a restarted one would see, `safe` what is durable.

    `waiting` has the unsynced changes: (offset, data), or (size, None) for a truncation.
    """

    view: bytearray = field(default_factory=bytearray)
    cache: bytearray = field(default_factory=bytearray)
    safe: bytearray = field(default_factory=bytearray)
    waiting: list[tuple[int, bytes | None]] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class Directory:
    """Names to files. The fields are like those of `File`."""

    view: dict[str, File] = field(default_factory=dict)
    safe: dict[str, File] = field(default_factory=dict)
    waiting: list[dict[str, File | None]] = field(default_factory=list)


def _put(content: bytearray, offset: int, data: bytes | None) -> None:
    if data is None:
        if offset < len(content):
            del content[offset:]
        else:
            content.extend(bytes(offset - len(content)))
        return
    if offset > len(content):
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _rename(names: dict[str, File], change: dict[str, File | None]) -> None:
    for name, file in change.items():
        if file is None:
            names.pop(name, None)
        else:
            names[name] = file


class SimDisk:
    """The file systems of one host; implements `raftreg.consensus.storage.disk.Disk`."""

    def __init__(self, chance: Stream, preallocates: bool) -> None:
        self._rng = chance
        self._preallocates = preallocates
        self._directories: dict[str, Directory] = {}
        self._handles: dict[int, File] = {}
        self._next_handle = 3
        self._job: list[Op] | None = None
        self._jobs: list[list[Op]] = []  # the operations of running jobs, oldest first
        self.full = False
        self.failing = False  # the next sync fails
        self.syncs = 0
        self.torn = 0

    # -- jobs --
    def begin_job(self) -> list[Op]:
        """Begin a job. From now on operations reach the media only when it is settled."""
        self._job = []
        self._jobs.append(self._job)
        return self._job

    def end_job(self) -> None:
        """Stop recording operations for the current job."""
        self._job = None

    def settle(self, job: list[Op]) -> None:
        """Finish the job: its operations reach the media."""
        self._jobs.remove(job)
        for op in job:
            op()

    def _perform(self, op: Op) -> None:
        if self._job is None:
            op()
        else:
            self._job.append(op)

    def crash(self, power: bool) -> None:
        """Simulate a process crash, or with `power` a power cut, which may lose any unsynced data."""
        for job in self._jobs:
            for op in job[: self._rng.randint(0, len(job))]:
                op()
        self._jobs.clear()
        self._job = None
        self._handles.clear()
        self.full = self.failing = False
        mode = self._rng.choice(("nothing", "prefix", "subset", "all")) if power else "all"
        for directory in self._directories.values():
            self._settle_names(directory, mode)
            for file in {id(file): file for file in directory.safe.values()}.values():
                self._settle_bytes(file, mode, power)
            directory.view = dict(directory.safe)

    def image(self) -> "SimDisk":
        """Return a copy of the disk, as a power cut would leave it now."""
        copy = deepcopy(self)
        copy._jobs.clear()  # Their operations refer to the original's files.
        copy.crash(power=True)
        return copy

    def _settle_names(self, directory: Directory, mode: str) -> None:
        for change in self._survivors(directory.waiting, mode):
            _rename(directory.safe, change)
        directory.waiting.clear()

    def _settle_bytes(self, file: File, mode: str, power: bool) -> None:
        for offset, data in self._survivors(file.waiting, mode):
            if data is None or not power or self._rng.random() < 0.5:
                _put(file.safe, offset, data)
                continue
            self.torn += 1
            start = 0
            while start < len(data):
                end = start + SECTOR_BYTES - (offset + start) % SECTOR_BYTES
                if self._rng.random() < 0.5:
                    _put(file.safe, offset + start, data[start:end])
                start = end
        file.waiting.clear()
        if power:
            file.cache = bytearray(file.safe)
        file.view = bytearray(file.cache)

    def _survivors(self, waiting: list[T], mode: str) -> list[T]:
        if mode == "all":
            return waiting
        if mode == "nothing":
            return []
        if mode == "prefix":
            return waiting[: self._rng.randint(0, len(waiting))]
        return [change for change in waiting if self._rng.random() < 0.5]

    # -- Disk --
    def _directory(self, path: Path) -> Directory:
        directory = self._directories.get(str(path))
        if directory is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return directory

    def _file(self, path: Path) -> File:
        file = self._directory(path.parent).view.get(path.name)
        if file is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return file

    def _require_space(self) -> None:
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")

    def open(self, path: Path, *, create: bool = False) -> int:
        if create:
            self._require_space()
            file = File()
            self._change(path.parent, {path.name: file})
        else:
            file = self._file(path)
        self._next_handle += 1
        self._handles[self._next_handle] = file
        return self._next_handle

    def close(self, handle: int) -> None:
        del self._handles[handle]

    def read_file(self, path: Path) -> bytes:
        return bytes(self._file(path).view)

    def read(self, handle: int, offset: int, size: int) -> bytes:
        return bytes(self._handles[handle].view[offset : offset + size])

    def size(self, handle: int) -> int:
        return len(self._handles[handle].view)

    def write(self, handle: int, offset: int, data: bytes) -> None:
        """Rewriting identical bytes succeeds even on a full disk."""
        file = self._handles[handle]
        if file.view[offset : offset + len(data)] != data:
            self._require_space()
        self._change_bytes(file, offset, data)

    def _change_bytes(self, file: File, offset: int, data: bytes | None) -> None:
        _put(file.view, offset, data)

        def change() -> None:
            _put(file.cache, offset, data)
            file.waiting.append((offset, data))

        self._perform(change)

    def allocate(self, handle: int, offset: int, length: int) -> bool:
        if not self._preallocates:
            return False
        self._require_space()
        if offset + length > len(self._handles[handle].view):
            self.truncate(handle, offset + length)
        return True

    def truncate(self, handle: int, size: int) -> None:
        self._change_bytes(self._handles[handle], size, None)

    def fdatasync(self, handle: int) -> None:
        self.syncs += 1
        file = self._handles[handle]
        if self.failing:
            self._perform(file.waiting.clear)
            raise SyncFailed("fdatasync failed: Input/output error")

        def sync() -> None:
            for offset, data in file.waiting:
                _put(file.safe, offset, data)
            file.waiting.clear()

        self._perform(sync)

    def _change(self, path: Path, change: dict[str, File | None]) -> None:
        directory = self._directory(path)
        _rename(directory.view, change)
        self._perform(lambda: directory.waiting.append(change))

    def rename(self, source: Path, target: Path) -> None:
        self._change(source.parent, {source.name: None, target.name: self._file(source)})

    def unlink(self, path: Path) -> None:
        self._file(path)
        self._change(path.parent, {path.name: None})

    def listdir(self, path: Path) -> list[str]:
        below = f"{path}/"
        folders = [name[len(below) :] for name in self._directories if name.startswith(below)]
        return sorted([*self._directory(path).view, *(name for name in folders if "/" not in name)])

    def make_directory(self, path: Path) -> None:
        """A new directory is durable immediately."""
        self._directories.setdefault(str(path), Directory())

    def sync_directory(self, path: Path) -> None:
        self.syncs += 1
        if self.failing:
            raise SyncFailed(f"fsync of directory {path} failed: Input/output error")
        directory = self._directories.get(str(path))
        if directory is None:
            return

        def sync() -> None:
            for change in directory.waiting:
                _rename(directory.safe, change)
            directory.waiting.clear()

        self._perform(sync)


# --- A host's disks: the installed one, replaced ones, and copies
#
# A member's id and persistent Raft state are on one disk, so a host loses that id while its disk is replaced. A copy
# has the id but lacks all later votes and acknowledged entries.


@dataclass(slots=True, eq=False)
class Media:
    """One disk. `member` is the id stored on it, once a process has created or read it."""

    disk: SimDisk
    member: str | None = None
    journal: RaftLog | None = None  # the Raft log when the last process exited
    acted: int = 0  # how many processes acted as the member
    copied: bool = False  # this is a copy of another disk
    copies: list["Media"] = field(default_factory=list)  # made while no process ran, oldest first

    def keep_copy(self) -> None:
        """Copy the disk while no process uses it, unless it is empty."""
        if self.member is None:
            return
        copy = Media(deepcopy(self.disk), self.member, None, self.acted, copied=True)
        self.copies.append(copy)
        del self.copies[:-COPIES_MAX]

    def take_outdated(self) -> "Media | None":
        """Return the newest copy that predates the last process to act as the member, or None."""
        older = [copy for copy in self.copies if copy.acted < self.acted]
        return older[-1] if older else None


COPIES_MAX = 4
