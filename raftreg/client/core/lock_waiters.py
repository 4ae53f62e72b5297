"""The tasks that wait for a lock. Closing their client interrupts them, and a holder that blocks them warns."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

log = logging.getLogger("raftreg.client")

_CHECK_INTERVAL_S: Final = 15.0  # it takes two checks to warn, and a problem must be logged within 30 s


class _Wait(NamedTuple):
    key: str
    may_deadlock: bool
    timeout: asyncio.Timeout
    ended: asyncio.Future[None]  # done once the task has left the wait


_QueueId = tuple[asyncio.AbstractEventLoop, str]


class LockWaiters:
    """All waits for a lock of one client."""

    def __init__(self) -> None:
        self._waits: set[_Wait] = set()
        self._queues: WeakValueDictionary[_QueueId, asyncio.Lock] = WeakValueDictionary()

    def queue(self, key: str) -> asyncio.Lock:
        """Return the mutex at which the waiters for a key line up. A forked child has another loop, so its own."""
        return self._queues.setdefault((asyncio.get_running_loop(), key), asyncio.Lock())

    def count(self, key: str) -> int:
        """Return how many calls of this process wait for a key."""
        return sum(wait.key == key for wait in self._own_waits())

    @asynccontextmanager
    async def waiting(self, key: str, *, may_deadlock: bool) -> AsyncIterator[None]:
        """Run a block that `interrupt` ends with RuntimeError."""
        # Unlike a plain cancellation, a timeout affects only this block, and not the rest of the caller's task.
        timeout = asyncio.timeout(None)
        wait = _Wait(key, may_deadlock, timeout, ended=asyncio.get_running_loop().create_future())
        self._waits.add(wait)
        try:
            async with timeout:
                yield
        except TimeoutError:
            raise RuntimeError(f'The client was closed while it waited for the lock "{key}".') from None
        finally:
            self._waits.remove(wait)
            wait.ended.set_result(None)

    async def interrupt(self) -> None:
        """End the waits, and return once they have cleaned up."""
        waits = self._own_waits()
        for wait in waits:
            if not wait.timeout.expired():
                wait.timeout.reschedule(asyncio.get_running_loop().time())
        if waits:
            await asyncio.wait([wait.ended for wait in waits])

    @contextmanager
    def holding(self, key: str) -> Iterator[None]:
        """Warn once if this block keeps other callers of the same client waiting.

        A program that waits for itself keeps renewing the lock, so nothing else would reveal the deadlock.
        """
        task = asyncio.create_task(self._warn_if_blocking(key), name=f"raftreg: lock {key}")
        try:
            yield
        finally:
            task.cancel()

    async def _warn_if_blocking(self, key: str) -> None:
        blocked: list[_Wait] = []
        while not blocked:
            waits = [wait for wait in self._own_waits() if wait.key == key and wait.may_deadlock]
            await asyncio.sleep(_CHECK_INTERVAL_S)
            blocked = [wait for wait in waits if not wait.ended.done()]
        log.warning(
            "This program holds the lock %r, and %d of its own calls have waited for that lock for over %g s. "
            "If the holder is stuck, look for a nested block, an unfinished generator, or a thread pool that is "
            "full of waiting calls. Pass `wait` to limit the wait.",
            key,
            len(blocked),
            _CHECK_INTERVAL_S,
        )

    def _own_waits(self) -> list[_Wait]:
        """Return the waits of this process. Those that it has inherited in a fork are on another loop."""
        loop = asyncio.get_running_loop()
        return [wait for wait in self._waits if wait.ended.get_loop() is loop]
