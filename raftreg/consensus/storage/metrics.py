"""Prometheus gauges for the disk usage of the Raft log and for the size and age of the newest snapshot."""

import os
from contextlib import suppress
from pathlib import Path

from raftreg.runtime.measurement import BlockingMeasurement
from raftreg.runtime.metrics import Metrics


def add_disk_gauges(metrics: Metrics, snapshots: Path, log: Path) -> None:
    def measure() -> tuple[int, float, int]:
        return sum(state.st_size for state in _stat_files(log, "")), *_newest_snapshot(snapshots)

    files = BlockingMeasurement(measure, (0, 0.0, 0))
    metrics.before_scrape.append(files.update)
    metrics.add_gauge("raft_log_bytes", "Size of the log on disk.", lambda: files.value[0])
    metrics.add_gauge("raft_snapshot_bytes", "Size of the newest snapshot.", lambda: files.value[2])
    metrics.add_gauge(
        "raft_snapshot_timestamp_seconds",
        "When the newest snapshot was written; 0 if there is none.",
        lambda: files.value[1],
    )


def _newest_snapshot(directory: Path) -> tuple[float, int]:
    found = [(state.st_mtime, state.st_size) for state in _stat_files(directory, "snapshot-")]
    return max(found, default=(0.0, 0))


def _stat_files(directory: Path, prefix: str) -> list[os.stat_result]:
    found = []
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.startswith(prefix):
                with suppress(FileNotFoundError):  # deleted since the listing
                    found.append(entry.stat())
    return found
