"""A network namespace with only a loopback interface, so that third-party programs can reach nothing else."""

import contextlib
import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator

import pytest

_CLONE_NEWNET = 0x40000000


def needs_namespace() -> pytest.MarkDecorator:
    """Skip the test where it cannot create a network namespace."""
    possible = (
        all(shutil.which(program) for program in ("ip", "unshare"))
        and subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode == 0
    )
    return pytest.mark.skipif(not possible, reason="a network namespace needs root, ip and unshare")


@contextlib.contextmanager
def loopback_only() -> Iterator[None]:
    """Move the calling thread into a new namespace. The threads and processes that it starts inherit it."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net", "rb") as previous:
        assert 0 == libc.unshare(_CLONE_NEWNET), os.strerror(ctypes.get_errno())
        try:
            ip("link set lo up")
            yield
        finally:
            assert 0 == libc.setns(previous.fileno(), _CLONE_NEWNET), os.strerror(ctypes.get_errno())


def ip(command: str) -> None:
    """Configure the namespace of the calling thread."""
    subprocess.run(["ip", *command.split()], check=True)
