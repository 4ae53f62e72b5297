"""The thread for blocking work."""

import asyncio
import threading
import time
import weakref
from collections.abc import Callable

from raftreg.consensus.storage.disk_thread import PAUSE_S, RealDiskThread

MANY = 60_000


async def working(*jobs: Callable[[RealDiskThread], object]) -> None:
    """Run the jobs one after another, then stop the thread."""
    loop = asyncio.get_running_loop()
    writer = RealDiskThread("test")
    writer.start(loop)
    for job in jobs:
        done = loop.create_future()

        def run(job: Callable[[RealDiskThread], object] = job, done: "asyncio.Future[None]" = done) -> None:
            job(writer)
            loop.call_soon_threadsafe(done.set_result, None)

        writer.submit(run)
        await done
    await asyncio.wait_for(writer.stop(), 20.0)


def rests(count: int) -> Callable[[RealDiskThread], object]:
    """A job that pauses that many times."""

    def job(writer: RealDiskThread) -> None:
        for _ in range(count):
            writer.rest()

    return job


def test_job_pause_sleeps_for_its_duration() -> None:
    began = time.monotonic()
    asyncio.run(working(rests(50)))
    assert 50 * PAUSE_S <= time.monotonic() - began


def test_job_stops_pausing_when_another_job_or_a_stop_waits() -> None:

    async def scene() -> list[str]:
        done: list[str] = []
        writer, began, second = RealDiskThread("test"), threading.Event(), asyncio.Event()
        loop = asyncio.get_running_loop()
        writer.start(loop)

        def job() -> None:
            began.set()
            rests(MANY)(writer)
            done.append("all of it")

        writer.submit(job)
        await asyncio.to_thread(began.wait)
        writer.submit(lambda: _tell(loop, second))
        await second.wait()
        writer.submit(job)
        await asyncio.wait_for(writer.stop(), 20.0)
        return done

    assert ["all of it"] * 2 == asyncio.run(asyncio.wait_for(scene(), 40.0))


def test_finished_job_is_freed_immediately() -> None:
    """A snapshot job holds a copy of the whole state."""

    class Copy:
        pass

    async def scene() -> Copy | None:
        copy = Copy()
        seen = weakref.ref(copy)
        writer, done = RealDiskThread("test"), asyncio.Event()
        loop = asyncio.get_running_loop()
        writer.start(loop)

        def job(kept: Copy = copy) -> None:
            loop.call_soon_threadsafe(done.set)

        writer.submit(job)
        del copy, job
        await done.wait()
        for _ in range(1000):
            if seen() is None:
                break
            await asyncio.sleep(0.01)
        found = seen()
        await writer.stop()
        return found

    assert asyncio.run(scene()) is None


def _tell(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    loop.call_soon_threadsafe(event.set)
