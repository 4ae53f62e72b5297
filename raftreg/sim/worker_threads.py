"""Simulated worker threads, which run jobs sequentially with simulated disk latency."""

import asyncio
from collections import deque
from collections.abc import Callable

from raftreg.checkers.randomness import Stream
from raftreg.sim.disk import Op, SimDisk
from raftreg.sim.loop import SimHandle, SimLoop


class DiskLatency:
    """The latency model for jobs that sync. Faults set `slow_until`."""

    def __init__(self, chance: Stream, tail: float) -> None:
        """`tail` is the fraction of syncs that are slow even without a fault."""
        self._rng = chance
        self._tail = tail
        self.slow_until = 0.0
        self.slow_s = 0.5
        self.least_s = 0.0  # minimum duration of a job
        self.hangs = False  # a job ends only when the fault does
        self.ends_at = 0.0  # when the last slow job ends

    def job_s(self, now: float) -> float:
        """Return how many seconds the next job takes."""
        draw = self._rng.random()
        if now < self.slow_until:
            took = self.slow_until - now if self.hangs else 0.02 + draw * self.slow_s
            self.ends_at = max(self.ends_at, now + took, self.slow_until)
            return took
        if draw < self._tail:
            return 0.02 + self._rng.random() * 0.3
        return max(self.least_s, 0.0002 + draw * 0.002)


class SimWriter:
    """A simulated `DiskThread`. A job runs at once, but its writes and callbacks take effect when it ends."""

    def __init__(self, loop: SimLoop, disk: SimDisk, pace: DiskLatency) -> None:
        self._loop = loop
        self._disk = disk
        self._pace = pace
        self._jobs: deque[Callable[[], None]] = deque()
        self._busy = False
        self._idle: list[asyncio.Future[None]] = []

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Do nothing: the simulation has no threads."""

    def submit(self, job: Callable[[], None]) -> None:
        self._jobs.append(job)
        if not self._busy:
            self._next()

    def rest(self) -> None:
        """Do nothing: no time passes within a job."""

    async def stop(self) -> None:
        """Wait for the queued jobs to finish."""
        if self._busy:
            idle = self._loop.create_future()
            self._idle.append(idle)
            await idle

    def _next(self) -> None:
        if not self._jobs:
            self._busy = False
            for idle in self._idle:
                idle.set_result(None)
            self._idle.clear()
            return
        self._busy = True
        self._loop.call_later(1e-5, self._run)  # the thread wakes up

    def _run(self) -> None:
        loop = self._loop
        disk = self._disk
        syncs = disk.syncs
        ops = disk.begin_job()
        reports = loop.begin_reports()
        try:
            self._jobs.popleft()()
        finally:
            disk.end_job()
            loop.end_reports()
        took = self._pace.job_s(loop.now) if disk.syncs > syncs else 1e-5
        loop.call_later(took, self._done, ops, reports)

    def _done(self, ops: list[Op], reports: list[SimHandle]) -> None:
        self._disk.settle(ops)
        self._loop.release(reports)
        self._next()
