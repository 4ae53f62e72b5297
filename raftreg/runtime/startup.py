"""Start-up of a node: port checks, missing compiled libraries, deferred imports, and the order of components."""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from typing import Final

from raftreg.errors import StartDelayed, StartRefused
from raftreg.formats.addresses import Address

log = logging.getLogger(__name__)

# --- Libraries without their C extension. They silently fall back to slow pure Python, so the node reports them.

# The extension modules that a node normally loads, mapped to their packages.
_C_EXTENSIONS = {
    "aiohttp._http_parser": "aiohttp",
    "aiohttp._http_writer": "aiohttp",
    "msgpack._cmsgpack": "msgpack",
    "multidict._multidict": "multidict",
    "uvloop.loop": "uvloop",
}
_PURE_PYTHON_VARS = "AIOHTTP_NO_EXTENSIONS, MSGPACK_PUREPYTHON and MULTIDICT_NO_EXTENSIONS"


def slow_libraries() -> str:
    """Return advice for the operator, or "" if all C extensions are loaded. Call after all imports."""
    slow = sorted({package for module, package in _C_EXTENSIONS.items() if module not in sys.modules})
    if not slow:
        return ""
    return (
        f"this node is slower than it could be, because it lacks the compiled {', '.join(slow)}: with this Python, run "
        f"pip install --force-reinstall --only-binary :all: {' '.join(slow)}, and unset {_PURE_PYTHON_VARS}"
    )


# --- Preloading of modules that start-up does not need, so that importing them does not block a request

MODULES: Final = ("difflib", "raftreg.formats.hcl", "raftreg.runtime.exposition")
LATER_S: Final = 2.0  # lets a restarted node apply its log first


def load_later() -> None:
    """Import `MODULES` in a thread, shortly after the event loop starts."""
    loop = asyncio.get_running_loop()
    loop.call_later(LATER_S, loop.run_in_executor, None, _load)


def _load() -> None:
    for name in MODULES:
        import_module(name)


# --- Components start in order and stop in reverse order


class ComponentStack(AsyncExitStack):
    """A stack of running components. Closing it stops them."""

    async def start(self, start: Callable[[], Awaitable[None]], stop: Callable[[], Awaitable[None]]) -> None:
        """Start a component. `stop` is called on close even if `start` fails."""
        self.push_async_callback(stop)
        await start()


# Tables in /proc/net, and the state of a bound socket in each.
_TABLES = (("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07"))


# With this delay, restarts stay below systemd's default limit of five in ten seconds.
ADDRESS_WAIT_S: Final = 10.0
_ADDRESS_RETRY_S: Final = 0.5


class AddressUnavailable(StartDelayed):
    """A listen address is not assigned to this machine, or its name does not resolve. Both happen while it boots."""


def wait_for_addresses(addresses: Mapping[str, Address | None]) -> None:
    """Block until the listen addresses exist, by purpose.

    Raises AddressUnavailable after ADDRESS_WAIT_S, and StartRefused at once if a port is taken.
    """
    attempts = round(ADDRESS_WAIT_S / _ADDRESS_RETRY_S)
    for attempt in range(attempts + 1):
        try:
            for purpose, address in addresses.items():
                if address is not None:
                    check_free(address, purpose)
        except AddressUnavailable as error:
            if attempt == attempts:
                raise
            if not attempt:
                log.warning("%s. Waiting up to %g s for the network.", error, ADDRESS_WAIT_S)
            threading.Event().wait(_ADDRESS_RETRY_S)
        else:
            return


def check_free(address: Address, purpose: str) -> None:
    """Raise StartRefused if a server could not listen at `address` now.

    `purpose` names the server and its address setting, such as "HTTP (--http)". Another process may still take the port
    before the server listens.
    """
    if address.port == 0:
        return
    try:
        family, kind, protocol, _, where = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
    except socket.gaierror as error:
        raise AddressUnavailable(f"{purpose}: the host of {address} is not known: {error.strerror}") from None
    with socket.socket(family, kind, protocol) as probe:
        try:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(where)
            # Two sockets with SO_REUSEADDR may share a port until one listens.
            probe.listen(1)
        except OSError as error:
            failure = AddressUnavailable if error.errno == errno.EADDRNOTAVAIL else StartRefused
            raise failure(f"{purpose}: {refusal(address, error)}") from None


def dual_stack(host: str, port: int) -> tuple[list[str], int]:
    """Return the hosts and port to bind for an address. `[::]` serves IPv4 too, as in Go.

    IPv4 gets its own socket, so that clients do not appear as `::ffff:10.0.0.1`. Raises OSError.
    """
    if host != "::":
        return [host], port
    if port == 0:
        # Both sockets need the same port.
        with socket.create_server((host, 0), family=socket.AF_INET6, dualstack_ipv6=True) as probe:
            port = probe.getsockname()[1]
    return [host, "0.0.0.0"], port


def refusal(address: Address, error: OSError) -> str:
    """Return why `address` could not be bound, and what to do."""
    if error.errno == errno.EADDRINUSE:
        holder = holder_of(address.port)
        return f"{address} is taken{f' by {holder}' if holder else ''}: stop that, or choose another address"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"{address} is not an address of this machine: use 0.0.0.0 to listen on all interfaces"
    if error.errno in (errno.EACCES, errno.EPERM):
        return f"{address} may not be bound by this user: ports below 1024 need root"
    return f"{address} cannot be bound: {error.strerror}"


def holder_of(port: int) -> str | None:
    """Return `process 4711 (name)` for the owner of a TCP or UDP port, if visible in /proc."""
    inodes = {
        fields[9]
        for table, state in _TABLES
        for fields in _rows(Path("/proc/net", table))
        if fields[3] == state and int(fields[1].rpartition(":")[2], 16) == port
    }
    link_targets = {f"socket:[{inode}]" for inode in inodes}
    for process in Path("/proc").glob("[0-9]*") if link_targets else ():
        if link_targets & _links(process / "fd"):
            return f"process {process.name} ({_name(process)})"
    return None


def _rows(path: Path) -> list[list[str]]:
    try:
        return [line.split() for line in path.read_text("ascii").splitlines()[1:]]
    except OSError:
        return []


def _links(folder: Path) -> set[str]:
    """Return the targets of the symlinks in a directory, skipping vanished and unreadable ones."""
    links: set[str] = set()
    try:
        names = os.listdir(folder)
    except OSError:
        return links
    for name in names:
        with contextlib.suppress(OSError):
            links.add(os.readlink(folder / name))
    return links


def _name(process: Path) -> str:
    try:
        return (process / "comm").read_text("utf-8", "replace").strip()
    except OSError:
        return "unknown"
