"""Resolves host names with the system's resolver, which blocks.

Each lookup gets its own thread, so that none waits behind others for a slow name server. An asynchronous DNS library
would need no threads, but would bypass the system's other sources of names, such as NSS modules.
"""

import _thread
import asyncio
import errno
import ipaddress
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

THREADS_MAX: Final = 4096

Lookup = Callable[[str], list[str]]


def lookup(host: str) -> list[str]:
    """Return a host's addresses in order of preference. Blocks. Raises OSError if there are none."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


class HostResolver:
    """Concurrent requests for one name share a lookup. Nothing is cached."""

    def __init__(self, lookup: Lookup = lookup) -> None:
        self._lookup = lookup
        self._running: dict[str, asyncio.Future[list[str]]] = {}

    async def addresses(self, host: str) -> list[str]:
        """Return a host's addresses; an IP address resolves to itself.

        Raises BlockingIOError if no thread is available, and another OSError if the lookup fails.
        """
        if is_address(host):
            return [host]
        running = self._running.get(host)
        if running is None:
            running = self._running[host] = self._begin(host)
        # A caller that is cancelled must not cancel the lookup for the others.
        return await asyncio.shield(running)

    def close(self) -> None:
        """Abandon the running lookups. Their threads do not delay the exit of the process."""
        self._running.clear()

    def _begin(self, host: str) -> asyncio.Future[list[str]]:
        if len(self._running) >= THREADS_MAX:
            raise BlockingIOError(errno.EAGAIN, f"{THREADS_MAX} name lookups are still running")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[list[str]] = loop.create_future()

        def finish(result: list[str] | OSError) -> None:
            self._running.pop(host, None)
            if isinstance(result, OSError):
                future.set_exception(result)
                future.exception()  # Python logs an exception that is never retrieved.
            else:
                future.set_result(result)

        def work() -> None:
            result: list[str] | OSError
            try:
                result = self._lookup(host)
            except OSError as error:
                result = error
            except ValueError:
                result = socket.gaierror(socket.EAI_NONAME, "no such host")
            with suppress(RuntimeError):  # The loop was closed meanwhile.
                loop.call_soon_threadsafe(finish, result)

        try:
            # `threading.Thread.start` would block the event loop until the new thread runs.
            _thread.start_new_thread(work, ())
        except RuntimeError:
            raise BlockingIOError(
                errno.EAGAIN, "the system allows no more threads for name lookups"
            ) from None
        return future


def is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True
