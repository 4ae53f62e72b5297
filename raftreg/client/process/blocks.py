"""Ends a `with` block completely, even if its task is cancelled or its thread is interrupted.

Locks and registrations renew themselves in the background, so one whose exit is skipped would last forever.
"""

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Generic, TypeVar

from raftreg.client.process.loop_thread import shared_loop_thread

T = TypeVar("T")


async def run_to_completion(work: Awaitable[T]) -> T:
    """Postpone cancellations until the work is done. One `shield` is not enough, since anyio cancels every await."""
    task = asyncio.ensure_future(work)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
    return task.result()


class LoopBlock(Generic[T]):
    """One block of an asynchronous context manager, which a thread enters and leaves on the background loop.

    Ctrl-C, Celery's time limits and gevent's timeouts can interrupt that thread anywhere, and it then cannot know how
    far the loop got. So only the loop records whether the block is open, and the thread calls `leave` after any
    exception, also after one from `enter` or from `leave` itself.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self.is_open = False
        self._manager = manager
        self._loop_thread = shared_loop_thread()
        # An interruption cancels the step in progress. The next step waits here until that one has cleaned up.
        self._step = asyncio.Lock()

    def enter(self) -> T:
        return self._loop_thread.run(self._enter())

    def leave(self, error: BaseException | None) -> bool:
        """Exit the context manager if the block is open. Return whether it suppresses the error."""
        if not self._loop_thread.is_usable:
            return False  # A forked child leaves the exit to its parent.
        if self._loop_thread.is_current:
            # The garbage collector is closing an abandoned generator, and this thread cannot wait for its own loop.
            self._loop_thread.submit(self._leave(error))
            return False
        return self._loop_thread.run(self._leave(error))

    async def _enter(self) -> T:
        async with self._step:
            value = await self._manager.__aenter__()
            self.is_open = True
            return value

    async def _leave(self, error: BaseException | None) -> bool:
        async with self._step:
            if not self.is_open:
                return False
            self.is_open = False
            if error is None:
                await self._manager.__aexit__(None, None, None)
                return False
            return bool(await self._manager.__aexit__(type(error), error, error.__traceback__))


@contextmanager
def entered_on_loop(manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """Enter and exit a context manager on the background loop."""
    block = LoopBlock(manager)
    try:
        value = block.enter()
        try:
            yield value
        except BaseException as error:
            if not block.leave(error):
                raise
        else:
            block.leave(None)
    except BaseException as error:
        block.leave(error)  # It may have interrupted one of the calls above.
        raise
