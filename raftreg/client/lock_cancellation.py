"""Cancels the block of a lost lock, and tells that cancellation from one that the application has requested."""

import asyncio
import sys
from typing import Final

from raftreg.client.errors import LockLost

_CANCEL_AGAIN_S: Final = 10.0  # the time that a block has for its own cleanup after a loss


class LossCancellation:
    """Create it before the block begins. Call `request` when the lock is lost, and then `withdraw` at the exit."""

    def __init__(self, task: asyncio.Task[object], key: str) -> None:
        self.is_requested = False
        self._task = task
        self._message = str(LockLost(key))
        # These are the task's counts of requested cancellations.
        self._count_at_entry = task.cancelling()
        self._count_at_loss = self._count_at_entry
        self._timer: asyncio.TimerHandle | None = None

    def request(self) -> None:
        self.is_requested = True
        self._count_at_loss = self._task.cancelling()
        if self._task.cancel(self._message):
            self._timer = self._task.get_loop().call_later(_CANCEL_AGAIN_S, self._repeat)

    def withdraw(self, error: BaseException | None) -> bool:
        """End the cancellation, and return whether it alone has caused the block's error."""
        if self._timer is not None:
            self._timer.cancel()
        messages = {str(cancellation) for cancellation in cancellations_behind(error)}
        if sys.version_info < (3, 13) and messages == {self._message}:
            # In these versions, a TaskGroup whose task fails may cancel its parent and never call `uncancel`.
            for _ in range(self._count_at_loss - self._count_at_entry):
                self._task.uncancel()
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


def cancellations_behind(error: BaseException | None) -> list[asyncio.CancelledError]:
    """Return the cancellations among an error and those that were being handled when it was raised.

    One that a timeout or a task group has turned into an error of its own is over, and does not count.
    """
    cancellations = []
    is_converted = False
    while error is not None:
        if isinstance(error, asyncio.CancelledError) and not is_converted:
            cancellations.append(error)
        is_converted = isinstance(error, TimeoutError) or error.__suppress_context__
        error = error.__context__
    return cancellations
