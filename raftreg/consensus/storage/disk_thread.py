"""Runs blocking disk work in another thread: one job at a time, in the order of submission."""

import asyncio
import queue
import threading
from collections.abc import Callable
from typing import Protocol

# A snapshot chunk takes 0.5 ms, so the thread is busy for at most a third of the time.
PAUSE_S = 0.001


class DiskThread(Protocol):
    """Runs jobs that may block. The simulation has one that runs them later, on its own loop."""

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start, before the first job. Called once."""

    def submit(self, job: Callable[[], None]) -> None:
        """Run `job` after all earlier ones. The job reports its own result and does not raise."""

    def rest(self) -> None:
        """Pause briefly. Long jobs call this between chunks, so that other threads can run."""

    async def stop(self) -> None:
        """Return when all jobs are done."""


class RealDiskThread:
    """A daemon thread with a queue of jobs."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._sleep_event = threading.Event()
        self._stopped: asyncio.Future[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._stopped = loop.create_future()
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None]) -> None:
        self._jobs.put(job)

    def rest(self) -> None:
        """Sleep briefly, unless another job or `stop` is queued."""
        if self._jobs.empty():
            self._sleep_event.wait(PAUSE_S)

    async def stop(self) -> None:
        if self._stopped is None or self._thread is None:
            return
        self._jobs.put(None)
        await self._stopped
        self._thread.join()

    def _run(self) -> None:
        get = self._jobs.get
        while (job := get()) is not None:
            job()
            del job  # A job may hold a copy of the whole state.
        assert self._loop is not None
        assert self._stopped is not None
        self._loop.call_soon_threadsafe(self._stopped.set_result, None)


class DiskJobs:
    """Runs jobs one after the other, and returns their results on the event loop."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        writer: DiskThread,
        guarded: Callable[[Callable[[], object]], None],
    ) -> None:
        """`guarded` runs each callback on the loop, and handles its exceptions."""
        self._loop = loop
        self._writer = writer
        self._run_or_exit = guarded
        self._stopped = False
        writer.start(loop)

    def run(self, work: Callable[[], object], done: Callable[[object], None]) -> None:
        """Run `work` in the disk thread, then `done` on the loop with its result or the exception that it raised."""

        def job() -> None:
            try:
                outcome: object = work()
            except BaseException as error:
                outcome = error
            if not self._stopped:
                self._loop.call_soon_threadsafe(self._run_or_exit, lambda: done(outcome))

        self._writer.submit(job)

    def rest(self) -> None:
        """Yield to other threads. `work` calls this between chunks."""
        self._writer.rest()

    async def stop(self) -> None:
        """Wait for the jobs in the queue, and drop their results."""
        self._stopped = True
        await self._writer.stop()
