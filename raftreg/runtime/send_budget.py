"""The limit on the memory of responses that clients have not read yet, over all listeners."""

import asyncio
import fcntl
import logging
import math
import sys
import termios
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final

from raftreg.runtime.event_loop import spread
from raftreg.runtime.logs import LogDeduplicator

log = logging.getLogger(__name__)

SEND_TIMEOUT_S = 30.0  # the time that a client has for a response while others need its memory
SPEED_WINDOW_S = 1.0  # the interval over which a client's reading speed is measured
STALLED_S = 120.0  # A client that reads nothing for this long is disconnected in any case.
_TICK_S: Final = 0.1
_MEASURED_AT_ONCE: Final = 128  # transfers per event loop iteration


class Transfer:
    """Data that waits for one client.

    `size` is the memory that it holds; transfers with the same `body` count once. `waiting` is how many of its
    bytes the transport has not been given yet. With `has_window`, only the client's flow control holds those back.
    """

    __slots__ = (
        "_bytes_left", "_measured_at", "body", "has_window", "is_too_slow", "read_at", "since", "size", "transport",
        "waiting",
    )  # fmt: skip

    def __init__(
        self,
        transport: asyncio.Transport,
        size: int,
        waiting: int = 0,
        *,
        body: Hashable = None,
        has_window: bool = False,
    ) -> None:
        self.transport = transport
        self.size = size
        self.waiting = waiting
        self.has_window = has_window
        self.body = id(self) if body is None else body
        self.since = self.read_at = self._measured_at = asyncio.get_running_loop().time()
        self.is_too_slow = False
        self._bytes_left: int | None = None

    def begin(self, waiting: int) -> None:
        """Start the client's time, if the data was counted before it could be sent."""
        self.waiting = waiting
        self._bytes_left = None
        self.is_too_slow = False
        self.since = self.read_at = asyncio.get_running_loop().time()

    def is_abandoned(self) -> bool:
        """Return whether the connection has closed, which may have kept the sender from ever starting."""
        return self.transport.is_closing() and not unread_bytes(self.transport)

    def measure(self, now: float) -> None:
        """Decide whether the client, at its recent speed, would need more than SEND_TIMEOUT_S in total."""
        elapsed_s = now - self._measured_at
        if self._bytes_left is not None and elapsed_s < SPEED_WINDOW_S:
            return
        unread = unread_bytes(self.transport)
        left = unread + self.waiting
        if self._bytes_left is not None:
            # A client that has read everything is waiting for the node.
            is_behind = unread > 0 or self.has_window
            read = abs(self._bytes_left - left)
            if read or not is_behind:
                self.read_at = now
            remaining_s = left * elapsed_s / read if read else math.inf
            self.is_too_slow = is_behind and now + remaining_s > self.since + SEND_TIMEOUT_S
        self._bytes_left = left
        self._measured_at = now


def unread_bytes(transport: asyncio.Transport) -> int:
    """Return the bytes in the buffers of the transport and, on Linux, of the kernel, which drains in finer steps."""
    try:
        buffered = transport.get_write_buffer_size()
        socket = transport.get_extra_info("socket")
        if socket is None or sys.platform != "linux":
            return buffered
        queued = fcntl.ioctl(socket.fileno(), termios.TIOCOUTQ, bytes(4))
    except (OSError, ValueError, AttributeError):  # The connection has just been closed.
        return 0
    return buffered + int.from_bytes(queued, sys.byteorder)


class SendBudget:
    """Counts unread responses, and disconnects the clients that read too slowly when their memory is needed."""

    def __init__(self, limit: int) -> None:
        """`limit` is in bytes. One response may exceed it."""
        self.limit = limit
        self.used = 0
        self.disconnected = 0  # clients
        self._transfers: dict[Transfer, None] = {}  # the oldest first
        self._bodies: Counter[Hashable] = Counter()
        self._waiting = 0  # callers of `wait_for_room`
        self._timer: asyncio.TimerHandle | None = None
        self._logged = LogDeduplicator()

    def add(self, transfer: Transfer) -> None:
        self._transfers[transfer] = None
        self._bodies[transfer.body] += 1
        if self._bodies[transfer.body] == 1:
            self.used += transfer.size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def remove(self, transfer: Transfer) -> None:
        if transfer in self._transfers:
            del self._transfers[transfer]
            self._bodies[transfer.body] -= 1
            if not self._bodies[transfer.body]:
                del self._bodies[transfer.body]
                self.used -= transfer.size

    @contextmanager
    def sending(self, transfer: Transfer) -> Iterator[None]:
        self.add(transfer)
        try:
            yield
        finally:
            self.remove(transfer)

    async def wait_for_room(self) -> None:
        """Return once another large response may be encoded."""
        self._waiting += 1
        try:
            while self.used > self.limit:  # noqa: ASYNC110
                await asyncio.sleep(_TICK_S / 5)
        finally:
            self._waiting -= 1

    def _tick(self) -> None:
        spread(self._check(), _MEASURED_AT_ONCE)

    def _check(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        transfers = tuple(self._transfers)
        largest = 0
        for transfer in transfers:
            if transfer.is_abandoned():
                self.remove(transfer)
            elif transfer in self._transfers:
                transfer.measure(loop.time())
                largest = max(largest, transfer.size)
            yield
        # Those that have read nothing for the longest time go first.
        for transfer in sorted(transfers, key=lambda one: one.read_at):
            is_over_budget = self.used > self.limit + (0 if self._waiting else largest)
            if (is_over_budget and transfer.is_too_slow) or loop.time() - transfer.read_at > STALLED_S:
                self._disconnect(transfer)
            yield
        self._timer = loop.call_later(_TICK_S, self._tick) if self._transfers else None

    def _disconnect(self, transfer: Transfer) -> None:
        if transfer not in self._transfers:
            return
        self.remove(transfer)
        # A connection may have several transfers, and the first has aborted it.
        self.disconnected += not transfer.transport.is_closing()
        peer = transfer.transport.get_extra_info("peername")
        if isinstance(peer, tuple) and self._logged.is_new(peer[0]):
            log.warning("Disconnected the client at %s, which reads its response too slowly.", peer[0])
        transfer.transport.abort()
