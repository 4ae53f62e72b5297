"""A bounded buffer of recent changes, for subscribers of the event stream.

Every node fills it as it applies commands, so a subscriber can resume from its last index on any node. Subscribers are
woken NOTICE_S after a change and at most once per PAUSE_S, so that under load they receive fewer, larger batches.
"""

import asyncio
import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from operator import itemgetter
from typing import Final, Protocol

from raftreg.state.changes import FIELDS, Applied, Change
from raftreg.state.sizes import contents_size

log = logging.getLogger(__name__)

COMMANDS_MAX: Final = 65_536
BYTES_MAX: Final = 64 * 1024 * 1024
UNSENT_MAX: Final = 4 * 1024 * 1024  # bytes of new changes after which a stalled client is dropped
NOTICE_S: Final = 0.01
PAUSE_S: Final = 0.1
_CHANGE_BYTES: Final = 400  # typical size of a change, excluding a key's value
_KEY_FIELDS: Final = 2 + len(FIELDS["key"])  # of a change that sets a key, without its author
_KEY = 2 + FIELDS["key"].index("Key")
_SIZE = 2 + FIELDS["key"].index("Size")

Row = tuple[int, tuple[Change, ...], int, int]  # State index, changes, size in bytes, time in milliseconds.


class Closable(Protocol):
    """A connection that can be aborted."""

    def abort(self) -> None:
        """Close the connection without flushing it."""


class EventSubscriber:
    """A subscriber. `sending_since` is the buffer's byte counter when the current send began, or None if idle."""

    def __init__(self, connection: Closable | None) -> None:
        self.connection = connection
        self.sending_since: int | None = None


class EventBuffer:
    """The changes of recent commands. The buffer is complete for all indexes after `floor`."""

    def __init__(self, floor: int) -> None:
        self._rows: deque[Row] = deque()
        self._bytes = 0
        self.bytes_max = BYTES_MAX  # less on a node with little memory
        self.taken = 0  # total bytes ever added
        self.floor = floor
        self.compacted = 0  # The index of the last `operator compact`. Earlier values may be deleted secrets.
        self.readers: set[EventSubscriber] = set()
        self._appended = asyncio.Event()
        self._is_due = False
        self._woken_at = float("-inf")  # loop time

    def begin(self, floor: int) -> deque[Row]:
        """Reset the buffer after a snapshot replaced the state. Return the old rows, to be freed incrementally."""
        old = self._rows
        self._rows = deque()
        self._bytes = 0
        self.floor = floor
        self.notify()
        return old

    def add(self, applied: Iterable[Applied], time_ms: int) -> int:
        """Append the changes of one log entry and return their size in bytes."""
        rows = self._rows
        taken = 0
        for one in applied:
            if changes := one.records:
                size = 0
                for change in changes:
                    if len(change) >= _KEY_FIELDS and change[0] == "key":
                        size += _CHANGE_BYTES + change[_SIZE] + len(change[_KEY])
                    else:
                        size += max(_CHANGE_BYTES, contents_size(change[2:]))
                rows.append((one.result.index, changes, size, time_ms))
                taken += size
        self._bytes += taken
        self.taken += taken
        while len(rows) > COMMANDS_MAX or self._bytes > self.bytes_max:
            self.floor, _, size, _ = rows.popleft()
            self._bytes -= size
        if taken and self.readers:
            self.notify()
        return taken

    def after(self, index: int) -> Iterator[Row]:
        """Yield the rows after `index`. The buffer must not change during the iteration."""
        rows = self._rows
        for position in range(bisect_right(rows, index, key=itemgetter(0)), len(rows)):
            yield rows[position]

    def before(self, index: int, count: int) -> list[Row]:
        """Return the last `count` rows before `index`, newest first."""
        end = bisect_right(self._rows, index - 1, key=itemgetter(0))
        return [self._rows[position] for position in reversed(range(max(0, end - count), end))]

    @contextmanager
    def reading(self, connection: Closable | None) -> Iterator[EventSubscriber]:
        """Register a subscriber for the duration of the block."""
        reader = EventSubscriber(connection)
        self.readers.add(reader)
        try:
            yield reader
        finally:
            self.readers.discard(reader)

    async def wait(self, seconds: float) -> None:
        """Wait for the next change, for at most `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self._appended.wait()
        except TimeoutError:
            return

    def notify(self) -> None:
        """Schedule a wake-up of the subscribers."""
        if self.readers and not self._is_due:
            self._is_due = True
            loop = asyncio.get_running_loop()
            loop.call_at(max(loop.time() + NOTICE_S, self._woken_at + PAUSE_S), self._wake)

    def _wake(self) -> None:
        """Wake idle subscribers, and disconnect stalled ones that are more than UNSENT_MAX behind."""
        self._is_due = False
        self._woken_at = asyncio.get_running_loop().time()
        self._appended.set()
        self._appended = asyncio.Event()
        for reader in tuple(self.readers):
            since = reader.sending_since
            if since is not None and self.taken - since > UNSENT_MAX and reader.connection is not None:
                self.readers.discard(reader)
                log.info("disconnected a stalled event stream subscriber; it may resume")
                reader.connection.abort()
