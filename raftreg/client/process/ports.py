"""Finds out whether a TCP port of this host listens, and who listens on it. The latter needs Linux's /proc."""

import asyncio
import os
import sys
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final, NamedTuple

from raftreg.client.failover import set_reset_on_close

_TCP_LISTEN: Final = "0A"  # the LISTEN state in /proc/net/tcp
_WORD_DIGITS: Final = 8  # An address is listed as 32-bit words, each in the host's byte order.
_PROBE_TIMEOUT_S: Final = 1.0


class _Listener(NamedTuple):
    name: str  # as in the links of /proc/PID/fd
    address: IPv4Address | IPv6Address


async def accepts_connections(host: str, port: int) -> bool:
    """Return whether a connection to the port succeeds."""
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:  # includes TimeoutError
        return False
    if writer.get_extra_info("sockname") == writer.get_extra_info("peername"):
        # The kernel gave the probe this very port, so it has connected to itself.
        _reset(writer)
        return False
    # A worker that is forked now inherits the socket, so closing alone would leave the connection open.
    with suppress(OSError):
        writer.write_eof()
    writer.close()
    return True


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close a connection without TIME_WAIT, which would keep a server from binding its local port for a minute."""
    with suppress(OSError):  # It may be closed already.
        set_reset_on_close(writer.get_extra_info("socket"))
    writer.transport.abort()


def parent_listens(port: int) -> bool | None:
    """Return whether the parent process listens on the port, or None if this cannot be found out."""
    if os.getppid() == 0:  # PID 1 of a container
        return False
    try:
        return _has_any(os.getppid(), _listeners(port))
    except OSError:
        return None


def is_port_foreign(port: int) -> bool:
    """Return whether another process is known to listen on the port, and this one does not."""
    try:
        listeners = _listeners(port)
        return bool(listeners) and not _has_any(os.getpid(), listeners)
    except OSError:
        return False


def is_hidden_from(address: str, port: int) -> bool:
    """Return whether the port is known to listen only on loopback, although `address` is another IP address."""
    try:
        if ip_address(address).is_loopback:
            return False
        listeners = _listeners(port)
    except (ValueError, OSError):  # A host name may stand for loopback.
        return False
    return bool(listeners) and all(listener.address.is_loopback for listener in listeners)


def _has_any(pid: int, listeners: list[_Listener]) -> bool:
    """Return whether a process has one of these sockets open. Raises OSError."""
    files = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            files.add(os.readlink(f"/proc/{pid}/fd/{name}"))
    return any(listener.name in files for listener in listeners)


def _listeners(port: int) -> list[_Listener]:
    """Return the sockets that listen on the port. Raises OSError."""
    listeners = []
    for table in Path("/proc/net").glob("tcp*"):  # A host without IPv6 has no `tcp6`.
        # The first line has the column titles.
        for line in table.read_text("ascii").splitlines()[1:]:
            _slot, local, _remote, state, _queues, _timer, _retries, _uid, _timeout, inode, *_ = line.split()
            hex_address, _, hex_port = local.rpartition(":")
            if state == _TCP_LISTEN and int(hex_port, 16) == port:
                listeners.append(_Listener(f"socket:[{inode}]", _parse_address(hex_address)))
    return listeners


def _parse_address(digits: str) -> IPv4Address | IPv6Address:
    words = [int(digits[start : start + _WORD_DIGITS], 16) for start in range(0, len(digits), _WORD_DIGITS)]
    return ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
