"""SIGTERM in the middle of a long benchmark."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tests.verify.test_command import left_behind

PATIENCE_S = 120.0
LONG_RUNS = [
    "faults --nodes 3 --rounds 999 --only power-cut:all",
    "members --only life",
    "soak --minutes 9 --disturb-every 2",
    "conformance --rounds 99 --restart-every 1",
    "event_loop --scale 0.01",
    "large --only watchers --scale 0.01",
    "writes",
]


@pytest.mark.parametrize("line", LONG_RUNS, ids=lambda line: line.split()[0])
def test_sigterm_stops_all_nodes(tmp_path: Path, line: str) -> None:
    """The exit code is 130, and no process, mount or file is left behind."""
    process = subprocess.Popen(
        [sys.executable, "-m", "bench", *line.split()],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path)},
    )
    with process, ExitStack() as stack:
        # A process that is left over would fail a later test with a ResourceWarning.
        stack.callback(process.kill)
        wait_until("nodes run", lambda: any(" agent " in text for text in left_behind(tmp_path)))
        time.sleep(3.0)
        process.send_signal(signal.SIGTERM)
        _, stderr = process.communicate(timeout=PATIENCE_S)
    assert 130 == process.returncode, stderr
    assert "interrupted: all nodes were stopped" == stderr.splitlines()[-1]
    assert [] == left_behind(tmp_path)
    assert str(tmp_path) not in Path("/proc/mounts").read_text()
