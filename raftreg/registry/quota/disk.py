"""Measures the file system of the data directory."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftreg.structs import FrozenStruct

INODE_RESERVE: Final = 32  # for new log segments and snapshots, until old ones are deleted


class DiskSpace(FrozenStruct, frozen=True):
    """Bytes of the file system that holds the data directory. `total` is 0 if it reports no size, as FUSE may."""

    free: int
    total: int
    stored: int = 0  # in this node's snapshots and Raft log
    free_inodes: int | None = None  # None if the file system has no fixed number


def measure_disk(data_dir: Path | None) -> DiskSpace | None:
    """Return None if there is no data directory. Blocks."""
    if data_dir is None or not data_dir.is_dir():
        return None
    usage = shutil.disk_usage(data_dir)
    stored = 0
    for path in (*data_dir.glob("snapshot-*"), *data_dir.glob("log/*")):
        # A snapshot may have replaced the file meanwhile.
        with suppress(FileNotFoundError):
            stored += path.stat().st_size
    files = os.statvfs(data_dir)
    return DiskSpace(usage.free, usage.total, stored, files.f_favail if files.f_files else None)
