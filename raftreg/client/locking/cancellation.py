"""Cancels the block of a lost lock, and tells that cancellation from one that the application has requested.

Like `asyncio.timeout`, it relies only on the task's count of cancellations. Before Python 3.13, a failed TaskGroup
may leave that count raised. This cannot be told from a shutdown, so the task then ends as cancelled.
"""

import asyncio
from typing import Final

from raftreg.client.errors import LockLost

_CANCEL_AGAIN_S: Final = 10.0  # the time that a block has for its own cleanup after a loss


class LossCancellation:
    """Create it before the block begins. Call `request` when the lock is lost, and then `withdraw` at the exit."""

    def __init__(self, task: asyncio.Task[object], key: str) -> None:
        self.is_requested = False
        self._task = task
        self._message = str(LockLost(key))
        self._count_at_entry = task.cancelling()
        self._timer: asyncio.TimerHandle | None = None

    def request(self) -> None:
        self.is_requested = True
        if self._task.cancel(self._message):
            self._timer = self._task.get_loop().call_later(_CANCEL_AGAIN_S, self._repeat)

    def withdraw(self, error: BaseException | None) -> bool:
        """End the cancellation, and return whether it alone has caused the block's error."""
        if self._timer is not None:
            self._timer.cancel()
        # As in asyncio.timeout: an outside cancellation must still propagate.
        has_no_other = self._task.uncancel() <= self._count_at_entry
        return has_no_other and isinstance(error, asyncio.CancelledError)

    def _repeat(self) -> None:
        """Cancel again, unless the block has called `uncancel`.

        Python 3.11's `wait_for` swallows a cancellation if its result is ready too, as after a pause of the program.
        An error during the cleanup may replace one. The block would then run beside the next holder forever.
        """
        if self._task.cancelling() > self._count_at_entry:
            self._task.uncancel()  # so that the loss counts only once
            self.request()
