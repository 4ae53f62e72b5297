"""Finds out which process has opened a connection over loopback. This works on Linux only.

It asks the kernel for the one socket, see sock_diag(7). Reading /proc/net/tcp for each connection would disturb the
measurement on a host with thousands of sockets.
"""

import os
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

_LOOPBACK = "127.0.0.1"
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFFFFFF
_NO_COOKIE = b"\xff" * 8
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BB2xI")  # inet_diag_req_v2: family, protocol, states
_SOCKET_ID = struct.Struct("!HH16s16s4x8s")  # inet_diag_sockid: both ports, both addresses, cookie
_INODE = struct.Struct("=68xI")  # the last field of inet_diag_msg


def is_supported() -> bool:
    """Return whether the kernel finds a socket of this process."""
    if sys.platform == "linux":
        with suppress(OSError), socket.create_server((_LOOPBACK, 0)) as listening:
            return owns_connection(os.getpid(), listening.getsockname()[1], remote_port=0)
    return False


def owns_connection(pid: int, local_port: int, remote_port: int) -> bool:
    """Return whether a process of this user has the TCP socket between these ports of 127.0.0.1. Blocks."""
    inode = _inode_of(local_port, remote_port)
    if inode is None:
        return False
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # The process has closed it meanwhile.
            if os.readlink(descriptor) == f"socket:[{inode}]":
                return True
    return False


def _inode_of(local_port: int, remote_port: int) -> int | None:
    address = socket.inet_aton(_LOOPBACK)
    request = _REQUEST.pack(socket.AF_INET, socket.IPPROTO_TCP, _ALL_STATES)
    request += _SOCKET_ID.pack(local_port, remote_port, address, address, _NO_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request)
        response = kernel.recv(4096)
    _, kind, _ = _HEADER.unpack_from(response)
    return int(_INODE.unpack_from(response, _HEADER.size)[0]) if kind == _SOCK_DIAG_BY_FAMILY else None
