"""Takes measurements that may block, such as those of a network file system, in a thread."""

import asyncio
from collections.abc import Callable
from typing import Final, Generic, TypeVar

T = TypeVar("T")

WAIT_S: Final = 0.5


class BlockingMeasurement(Generic[T]):
    """Holds the latest result of `measure` in `value`. A call that hangs takes only one thread."""

    def __init__(self, measure: Callable[[], T], value: T) -> None:
        self._measure = measure
        self.value = value
        self._running: asyncio.Future[T] | None = None

    async def update(self) -> bool:
        """Measure again, and raise what `measure` raises.

        Return False if that takes longer than WAIT_S. A later call then waits for the same measurement.
        """
        if self._running is None:
            self._running = asyncio.get_running_loop().run_in_executor(None, self._measure)
        running = self._running
        await asyncio.wait([running], timeout=WAIT_S)
        if running.done() and self._running is running:
            self._running = None
            self.value = running.result()
        return running.done()
