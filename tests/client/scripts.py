"""Runs a short program in a process of its own, so that it may fork, patch modules or receive signals."""

import os
import signal
import subprocess
import sys
import textwrap

from tests.failures import DeadlineMissed

# Python 3.13 counts the threads after a fork, when the client has already restarted the one that it had stopped.
IGNORE_FORK_WARNING = "-Wignore:This process:DeprecationWarning"
PRELUDE = """
import asyncio, dataclasses, os, queue, signal, socket, sys, threading, time
from raftreg.client import AsyncClient, Client

@dataclasses.dataclass
class Pool:
    size: int = 0

PREFIX = f"process-{os.getpid()}/"
KEY = PREFIX + "size"

def wait_for(condition):
    signal.alarm(60)
    while not condition():
        time.sleep(0.01)
"""


def run_script(node, program, *, first="", exit_code=0):
    """Return the output of a program, which must not write to stderr. `first` runs before all imports."""
    done = subprocess.run(
        [sys.executable, IGNORE_FORK_WARNING, "-c", first + PRELUDE + textwrap.dedent(program)],
        env=os.environ | {"RAFTREG_HTTP_ADDR": node.address},
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert "" == done.stderr, done.stderr
    if done.returncode == -signal.SIGALRM:
        raise DeadlineMissed("the program's `wait_for` timed out")
    assert exit_code == done.returncode, done.returncode
    return done.stdout.strip()
