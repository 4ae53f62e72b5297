"""Terminates the child of a command that was killed or suspended and cannot do so itself.

Run as a script, with the grace period as its argument. It imports nothing from raftreg, to stay small. Each line on
standard input is "GROUP SECONDS": the process group, and how much longer it may run, which can be "inf".
"""

import os
import select
import signal
import sys
from contextlib import suppress


def watch(grace_s: float) -> None:
    """Terminate the process group when its deadline passes or standard input is closed."""
    group = 0
    left_s = None
    while select.select([0], [], [], left_s)[0] and (lines := os.read(0, 1 << 16)):
        *_, last_group, seconds = lines.split()
        group = int(last_group)
        left_s = None if seconds == b"inf" else float(seconds)
    if group:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, signal.SIGTERM)
            # Signal 0 raises once the group is gone, before its ID can be reused.
            for _ in range(round(grace_s * 10)):
                select.select([], [], [], 0.1)
                os.killpg(group, 0)
            os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    watch(float(sys.argv[1]))
