"""The tasks that wait for a lock, so that closing their client can interrupt them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class LockWaiters:
    """All waits for a lock of one client."""

    def __init__(self) -> None:
        # Each future is done once its task has left the wait.
        self._waits: dict[asyncio.Timeout, asyncio.Future[None]] = {}

    @asynccontextmanager
    async def waiting(self, key: str) -> AsyncIterator[None]:
        """Run a block that `interrupt` ends with RuntimeError."""
        # Unlike a plain cancellation, a timeout affects only this block, and not the rest of the caller's task.
        timeout = asyncio.timeout(None)
        self._waits[timeout] = asyncio.get_running_loop().create_future()
        try:
            async with timeout:
                yield
        except TimeoutError:
            raise RuntimeError(f'The client was closed while it waited for the lock "{key}".') from None
        finally:
            self._waits.pop(timeout).set_result(None)

    async def interrupt(self) -> None:
        """End the waits, and return once they have cleaned up. Those of a parent process are on another loop."""
        loop = asyncio.get_running_loop()
        waits = {timeout: ended for timeout, ended in self._waits.items() if ended.get_loop() is loop}
        for timeout in waits:
            if not timeout.expired():
                timeout.reschedule(loop.time())
        if waits:
            await asyncio.wait(waits.values())
