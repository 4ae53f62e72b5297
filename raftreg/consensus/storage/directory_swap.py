"""Atomically replaces the contents of a data directory: a crash leaves either the old or the new contents.

    recovering/     the new contents, complete and durable before anything else is touched
    recovery        a checked file with the swap's progress; while it exists, the new contents are authoritative
    former-...      the old contents, retained for operators

`finish` completes an interrupted swap. Call it before reading anything in the directory.
"""

from contextlib import suppress
from pathlib import Path

from raftreg.consensus.storage.atomic_files import LOST_AND_FOUND, explained, read_checked, write_checked
from raftreg.consensus.storage.disk import Disk

PREPARED = "recovering"
PREVIOUS_PREFIX = "former-"
_MARKER_FILE = "recovery"
_MAGIC = b"RAFTRCVY"
_VERSION = 1
_REMEDY = "Keep the directory as it is: its recovery was interrupted, and this file recorded the progress"
# Settings of the node rather than data of its cluster. Without them, DNS would find nothing under default deny.
_AGENT_TOKENS = "acl-tokens.json"
_NOT_MOVED = frozenset({"lock", _MARKER_FILE, _MARKER_FILE + ".new", PREPARED, LOST_AND_FOUND, _AGENT_TOKENS})


def begin(path: Path, former: str, disk: Disk) -> None:
    """Commit to the new contents, which are durable in `recovering/`, and put them in place. Blocks.

    `former` is the name of the directory for the old contents.
    """
    _write(path, [former, False], disk)
    finish(path, disk)


def finish(path: Path, disk: Disk) -> bool:
    """Complete an interrupted swap. Return False if there is none."""
    try:
        value = read_checked(path / _MARKER_FILE, _MAGIC, _VERSION, _REMEDY, disk=disk)
    except FileNotFoundError:
        return False
    previous, is_empty = value if isinstance(value, list) else ("", False)
    with explained(path, "put the recovered files in place"):
        if not is_empty:
            _move_aside(path, path / previous, disk)
            _write(path, [previous, True], disk)
        for name in disk.listdir(path / PREPARED):
            disk.rename(path / PREPARED / name, path / name)
        disk.sync_directory(path)
        disk.sync_directory(path / PREPARED)
        disk.unlink(path / _MARKER_FILE)
        disk.sync_directory(path)
        with suppress(OSError):  # An empty directory does no harm.
            (path / PREPARED).rmdir()
    return True


def _move_aside(path: Path, aside: Path, disk: Disk) -> None:
    disk.make_directory(aside)
    disk.sync_directory(path)
    for name in disk.listdir(path):
        if name not in _NOT_MOVED and not name.startswith(PREVIOUS_PREFIX):
            disk.rename(path / name, aside / name)
    disk.sync_directory(aside)
    disk.sync_directory(path)


def _write(path: Path, value: list[object], disk: Disk) -> None:
    write_checked(path / _MARKER_FILE, _MAGIC, _VERSION, value, disk=disk)
