"""The records that the last commands changed, for readers of the event stream.

Each node keeps them as it applies the commands. So a reader that knows the number of the last command that it saw can
go on at any node. What a command costs here is one entry in a queue. Readers are woken NOTICE_S after a change, but
not again within PAUSE_S: so a busy cluster sends them few, larger pieces.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from raftreg.state.changes import FIELDS, Applied, Change
from raftreg.state.sizes import contents_size

log = logging.getLogger(__name__)

COMMANDS_MAX: Final = 65_536
BYTES_MAX: Final = 64 * 1024 * 1024
UNSENT_MAX: Final = 4 * 1024 * 1024  # bytes of changes during which a client accepts nothing
NOTICE_S: Final = 0.01
PAUSE_S: Final = 0.1
_CHANGE_BYTES: Final = 400  # a usual change, without the value of a key
_KEY_FIELDS: Final = 2 + len(FIELDS["key"])  # only a key that was set has so many
_KEY, _SIZE = 2 + FIELDS["key"].index("Key"), 2 + FIELDS["key"].index("Size")

Row = tuple[
    int, tuple[Change, ...], int, int
]  # number of the command, what it changed, bytes, time in milliseconds


class Closable(Protocol):
    """A connection that can be cut."""

    def abort(self) -> None:
        """Close it at once."""


class Reading:
    """One reader. `sending_since` is the number of bytes that were kept when it began to send, None while it waits."""

    def __init__(self, connection: Closable | None) -> None:
        self.connection = connection
        self.sending_since: int | None = None


class RecentChanges:
    """What the last commands changed. `floor` is the least number after which nothing is missing."""

    def __init__(self, floor: int) -> None:
        self._rows: deque[Row] = deque()
        self._bytes = 0
        self.bytes_max = BYTES_MAX  # less on a node with little memory
        self.taken = 0  # bytes since the start
        self.floor = floor
        self.readers: set[Reading] = set()
        self._news = asyncio.Event()
        self._is_due = False
        self._woken_at = float("-inf")  # on the clock of the loop

    def begin(self, floor: int) -> deque[Row]:
        """Begin anew after a gap: the state was replaced by a snapshot. Return the old rows, to be freed in steps."""
        old, self._rows = self._rows, deque()
        self._bytes = 0
        self.floor = floor
        self.notify()
        return old

    def add(self, applied: Iterable[Applied], time_ms: int) -> int:
        """Keep what the commands of one entry changed. Return how many bytes that takes."""
        rows, taken = self._rows, 0
        for one in applied:
            if changes := one.records:
                size = 0
                for change in changes:
                    if len(change) == _KEY_FIELDS:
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
        """Yield what the commands after that number changed. The caller takes some, and adds nothing meanwhile."""
        rows = self._rows
        low, high = 0, len(rows)
        while low < high:
            middle = (low + high) // 2
            low, high = (low, middle) if rows[middle][0] > index else (middle + 1, high)
        while low < len(rows):
            yield rows[low]
            low += 1

    @contextmanager
    def reading(self, connection: Closable | None) -> Iterator[Reading]:
        """Let a reader wait for changes within the block."""
        reader = Reading(connection)
        self.readers.add(reader)
        try:
            yield reader
        finally:
            self.readers.discard(reader)

    async def wait(self, seconds: float) -> None:
        """Return after the next change, or after that time."""
        try:
            async with asyncio.timeout(seconds):
                await self._news.wait()
        except TimeoutError:
            return

    def notify(self) -> None:
        """Wake the readers soon."""
        if self.readers and not self._is_due:
            self._is_due = True
            loop = asyncio.get_running_loop()
            loop.call_at(max(loop.time() + NOTICE_S, self._woken_at + PAUSE_S), self._wake)

    def _wake(self) -> None:
        """Wake the readers that wait. Disconnect those that accepted nothing while too much changed."""
        self._is_due = False
        self._woken_at = asyncio.get_running_loop().time()
        self._news.set()
        self._news = asyncio.Event()
        for reader in tuple(self.readers):
            since = reader.sending_since
            if since is not None and self.taken - since > UNSENT_MAX and reader.connection is not None:
                self.readers.discard(reader)
                log.info("a reader of events accepts nothing: it is disconnected, and may resume")
                reader.connection.abort()
