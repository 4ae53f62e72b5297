"""Measures the file system of the data directory."""

import shutil
from contextlib import suppress
from pathlib import Path

from raftreg.structs import FrozenStruct


class DiskSpace(FrozenStruct, frozen=True):
    """Bytes of the file system that holds the data directory."""

    free: int
    total: int
    stored: int = 0  # in this node's snapshots and Raft log


def measure_disk(data_dir: Path | None) -> DiskSpace | None:
    """Return None if there is no data directory. Blocks."""
    if data_dir is None or not data_dir.is_dir():
        return None
    usage, stored = shutil.disk_usage(data_dir), 0
    for path in (*data_dir.glob("snapshot-*"), *data_dir.glob("log/*")):
        # A snapshot may have replaced the file meanwhile.
        with suppress(FileNotFoundError):
            stored += path.stat().st_size
    return DiskSpace(usage.free, usage.total, stored)
