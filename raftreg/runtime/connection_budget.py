"""The limit on client connections over all listeners, which leaves file descriptors for the node's own work."""

import asyncio
import logging
import math
import resource
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Final

from raftreg.runtime.event_loop import LoopAdmission

log = logging.getLogger(__name__)

_FILES_MAX: Final = 1 << 20  # if the process has no limit
_PROBES_MAX: Final = 1024  # concurrent health probes
_INTERNAL_FDS_MAX: Final = 128  # Raft's connections and pending handshakes, files, listeners and links
_REQUEST_GRACE_S: Final = 1.0  # how long a request in the reserve takes precedence over silent connections
_WARN_EVERY_S: Final = 60.0
_ACCEPTED_AT_ONCE: Final = 64
_CLOSED_AT_ONCE: Final = 256  # more than an iteration accepts, even with two steps for each connection

ADVICE: Final = "Use another node, or raise the open file limit of this one."


@lru_cache(maxsize=1)
def shares(files: int) -> tuple[int, int]:
    """Return the connection limit for an open file limit, and the size of the reserve for single requests."""
    files = _FILES_MAX if files == resource.RLIM_INFINITY else files
    reserve = min(256, max(16, files // 32))
    set_aside = min(_PROBES_MAX, files // 4) + min(_INTERNAL_FDS_MAX, files // 4)
    return max(1, files - set_aside - reserve), reserve


def _current_shares() -> tuple[int, int]:
    # Not cached, so that `prlimit` takes effect on a running node.
    return shares(resource.getrlimit(resource.RLIMIT_NOFILE)[0])


class ConnectionBudget:
    """Counts the file descriptors that a node's clients use.

    An admitted connection is never closed to make room. Above the limit, a small reserve takes connections for one
    short request each. They displace each other, so that silent clients cannot lock out `/livez` or an operator.
    """

    def __init__(self) -> None:
        self.borrowed = 0  # descriptors without a transport: TLS handshakes, and requests to other servers
        self.rejected = 0  # connections that were not admitted
        # Thousands of clients may disconnect at once, as when a proxy restarts.
        self.closing = LoopAdmission(_CLOSED_AT_ONCE)
        self._open: set[asyncio.Transport] = set()
        self._reserve: dict[asyncio.Transport, float] = {}  # with the time of arrival, the oldest first
        # Those of the reserve that have sent nothing.
        self._idle_transports: dict[asyncio.Transport, None] = {}
        self._warned_at = -math.inf
        self._accepting: set[asyncio.Task[object]] = set()

    @property
    def limit(self) -> int:
        return _current_shares()[0]

    @property
    def used(self) -> int:
        return len(self._open) + self.borrowed

    def admit(self, transport: asyncio.Transport) -> bool:
        """Count a new connection until `release`. Return False if the node is at its limit."""
        if len(self._open) + self.borrowed < _current_shares()[0]:
            self._open.add(transport)
            return True
        self.rejected += 1
        now = asyncio.get_running_loop().time()
        if now - self._warned_at >= _WARN_EVERY_S:
            self._warned_at = now
            log.warning(
                "This node has reached its limit of %d client connections, and rejects new blocking queries and "
                "streams. Raise its open file limit (LimitNOFILE, or `prlimit` while it runs).",
                self.limit,
            )
        return False

    def accept_backlog(self, listening: socket.socket, connect: Callable[[], asyncio.Protocol]) -> None:
        """Accept waiting connections faster than the event loop does, as far as the limit allows.

        In the kernel's queue, a heartbeat cannot overtake lookups, and is dropped when that queue is full.
        """
        loop = asyncio.get_running_loop()
        for _ in range(min(_ACCEPTED_AT_ONCE, self.limit - self.used - len(self._accepting))):
            try:
                accepted, _ = listening.accept()
            except OSError:  # None is waiting, or the loop's own accept will meet the same error.
                return
            task: asyncio.Task[object] = loop.create_task(loop.connect_accepted_socket(connect, accepted))
            self._accepting.add(task)
            task.add_done_callback(self._accepting.discard)

    def admit_to_reserve(self, transport: asyncio.Transport) -> None:
        """Count a connection that `admit` rejected until `release`. If the reserve is full, another one is closed."""
        now = asyncio.get_running_loop().time()
        if len(self._reserve) >= _current_shares()[1]:
            oldest, since = next(iter(self._reserve.items()))
            is_overdue = now - since > _REQUEST_GRACE_S
            displaced = oldest if is_overdue else next(iter(self._idle_transports), oldest)
            self.release(displaced)
            displaced.abort()
        self._reserve[transport] = now
        self._idle_transports[transport] = None

    def note_request(self, transport: asyncio.Transport) -> None:
        """Record that a connection in the reserve has begun its request."""
        self._idle_transports.pop(transport, None)

    def release(self, transport: asyncio.Transport) -> None:
        self._open.discard(transport)
        if self._reserve:
            self._reserve.pop(transport, None)
            self._idle_transports.pop(transport, None)

    def may_borrow(self) -> bool:
        """Return whether a request to another server may begin. A few may, even at the limit."""
        limit, reserve = _current_shares()
        return self.used < limit or self.borrowed < reserve // 2

    @contextmanager
    def borrowing(self) -> Iterator[None]:
        """Count the descriptor of a request that the node sends for a client."""
        self.borrowed += 1
        try:
            yield
        finally:
            self.borrowed -= 1
