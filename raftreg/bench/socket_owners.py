"""Finds out which process has opened a connection over loopback. This works on Linux only."""

import os
from contextlib import suppress
from pathlib import Path

_TCP_SOCKETS = Path("/proc/net/tcp")
# Columns of that table.
_LOCAL_ADDRESS = 1
_INODE = 9


def is_supported() -> bool:
    return _TCP_SOCKETS.exists()


def owns_port(pid: int, port: int) -> bool:
    """Return whether a process of this user has an IPv4 TCP socket with that local port. Blocks."""
    rows = (line.split() for line in _TCP_SOCKETS.read_text(encoding="ascii").splitlines())
    sockets = {f"socket:[{row[_INODE]}]" for row in rows if row[_LOCAL_ADDRESS].endswith(f":{port:04X}")}
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # The process has closed it meanwhile.
            if os.readlink(descriptor) in sockets:
                return True
    return False
