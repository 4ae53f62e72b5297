"""Runs the `raftreg` command as a process."""

import os
import subprocess
import sys

from tests.e2e.cluster import Node


def raftreg(*arguments: object, at: Node | None = None) -> subprocess.CompletedProcess[str]:
    environ = {"PATH": os.environ["PATH"], "PYTHONPATH": os.pathsep.join(sys.path)}
    if at is not None:
        environ["RAFTREG_HTTP_ADDR"] = f"127.0.0.1:{at.http}"
    command = [sys.executable, "-m", "raftreg", *map(str, arguments)]
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=120, check=False)
