"""Runs a client's watches: restarts them after an exception or on a new event loop, and ends them with the client."""

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any, Final, TypeVar

from raftreg.client.process.loop_thread import is_on_shared_loop
from raftreg.client.process.threads import DaemonExecutor, ThreadGroup, application_threads
from raftreg.client.supervision import STALE_S, Health, WatchState
from raftreg.clock import Clock
from raftreg.errors import RaftregError

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_RETRY_S: Final = 2.0


class WatchSupervisor:
    """All watches of one client."""

    def __init__(self, clock: Clock) -> None:
        # Objects that are read without a call to the client, such as settings, call this first. The client sets it
        # to a function that notices a fork or a new event loop.
        self.before_use: Callable[[], object] = lambda: None
        self._clock = clock
        self._states: dict[WatchState, None] = {}  # an ordered set
        self._runs: dict[WatchState, Callable[[], Awaitable[None]]] = {}
        self._tasks: dict[WatchState, asyncio.Future[Any]] = {}
        self._inherited_tasks: list[asyncio.Future[Any]] = []
        self._pid = os.getpid()
        self._times_closed = 0

    def health(self) -> Health:
        """Return the state of all watches. Any thread may call this."""
        watches = tuple(state.health() for state in list(self._states))
        return Health(all(watch.ok for watch in watches), watches)

    def new_state(self, subject: str) -> WatchState:
        """Return the state for a watch that a node confirms regularly."""
        return WatchState(subject, self._clock, stale_s=STALE_S)

    @contextmanager
    def including(self, state: WatchState) -> Iterator[WatchState]:
        """Include work that has its own task, such as a heartbeat, in `health` for the duration of the block."""
        self._states[state] = None
        try:
            yield state
        finally:
            self._states.pop(state, None)

    def start(self, state: WatchState, run: Callable[[], Awaitable[None]]) -> None:
        """Call `run` in a task. It is called again after any exception, and after `restart`, until it returns."""
        self._states[state] = None
        self._runs[state] = run
        # The watch outlives its caller, so it must not keep that request's trace and other context variables.
        # An application's task factory may not accept the argument `context`.
        self._tasks[state] = Context().run(
            asyncio.create_task, self._supervise(state, run), name=f"raftreg: {state.subject}"
        )

    @property
    def has_watches(self) -> bool:
        """Whether `restart` would start anything."""
        return bool(self._runs)

    def are_confirmed_since(self, moment: float) -> bool:
        """Return whether a node has confirmed each started watch after this time. Any thread may call this."""
        return all(state.confirmed_at > moment for state in list(self._runs))

    def is_running(self, state: WatchState) -> bool:
        """Return whether the watch was started and has not been stopped."""
        return state in self._runs

    def cancel(self, state: WatchState) -> None:
        """End a watch without waiting for its task. Any thread may call this."""
        task = self._forget(state)
        if task is not None:
            self._cancel_task(task)

    async def stop(self, *states: WatchState) -> None:
        """End watches, and wait for their tasks."""
        tasks = [self._tasks[state] for state in states if state in self._tasks]
        for state in states:
            self.cancel(state)
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(task for task in tasks if task.get_loop() is loop), return_exceptions=True)

    async def close(self) -> None:
        """End all watches and iterators."""
        self._times_closed += 1
        await self.stop(*self._states)

    def restart(self) -> None:
        """Move the watches to the running event loop, with their data. Work in `including` stays behind."""
        for task in self._tasks.values():
            self._cancel_task(task)
        self._pid = os.getpid()
        self._tasks = {}
        self._states = {}
        for state, run in list(self._runs.items()):
            state.has_moved = not is_on_shared_loop()  # `Client` waits for all watches itself.
            self.start(state, run)

    async def iterate(self, state: WatchState, resume: Callable[[], AsyncGenerator[T]]) -> AsyncGenerator[T]:
        """Yield the values of `resume()` until the client is closed. A RaftregError is passed on to the consumer.

        `resume` is called again after any other exception and on a new event loop, so it must remember its position.
        """
        times_closed = self._times_closed
        loop = asyncio.get_running_loop()
        values = resume()

        async def next_value() -> T:
            nonlocal values
            while True:
                try:
                    return await anext(values)
                except (RaftregError, StopAsyncIteration):
                    raise
                except Exception as error:
                    await self._report_and_pause(state, error)
                    values = resume()

        try:
            while self._times_closed == times_closed:
                if loop is not asyncio.get_running_loop():
                    loop = asyncio.get_running_loop()
                    values = resume()
                self._states[state] = None
                # In a task of its own, `close` can cancel the wait without cancelling the consumer.
                step = self._tasks[state] = asyncio.create_task(next_value())
                try:
                    value = await step
                except StopAsyncIteration:
                    return
                except asyncio.CancelledError:
                    # If only the step was cancelled, that was `restart` or `close`. After `close`, the loop ends.
                    consumer = asyncio.current_task()
                    if consumer is not None and consumer.cancelling():
                        raise
                    values = resume()
                    continue
                yield value
        finally:
            self._forget(state)
            # A step that is still running belongs to a loop that was abandoned.
            if step.done():
                await values.aclose()

    async def pause(self) -> None:
        """Wait before a retry. Jitter keeps clients from retrying in lockstep."""
        await asyncio.sleep(_RETRY_S * self._clock.uniform(0.5, 1.0))

    async def _supervise(self, state: WatchState, run: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await run()
            except Exception as error:
                await self._report_and_pause(state, error)
            except (KeyboardInterrupt, SystemExit) as error:
                if not is_on_shared_loop():
                    raise
                # Under gevent, a signal handler can raise here. The application may catch the exception and go on.
                asyncio.get_running_loop().call_soon(_raise, error)
                await self.pause()
            else:
                self._forget(state)
                return

    async def _report_and_pause(self, state: WatchState, error: Exception) -> None:
        log.debug("The %s restarts.", state.subject, exc_info=error)
        state.fail(error)
        await self.pause()

    def _forget(self, state: WatchState) -> asyncio.Future[Any] | None:
        self._states.pop(state, None)
        self._runs.pop(state, None)
        return self._tasks.pop(state, None)

    def _cancel_task(self, task: asyncio.Future[Any]) -> None:
        if self._pid != os.getpid():
            # Cancelling or finalizing the task would close connections that the parent process uses.
            self._inherited_tasks.append(task)
        elif not task.get_loop().is_closed():
            task.get_loop().call_soon_threadsafe(task.cancel)


def _raise(error: BaseException) -> None:
    raise error


class Wakeup:
    """Wakes the tasks that wait for a condition. Unlike asyncio's primitives, it is not bound to one event loop."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    def notify(self) -> None:
        """Let all waiting tasks check their conditions."""
        for event, loop in list(self._waiters.items()):
            if not loop.is_closed():
                loop.call_soon_threadsafe(event.set)

    async def until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait until the condition holds or the time is over, and return whether it holds."""
        event = asyncio.Event()
        self._waiters[event] = asyncio.get_running_loop()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not condition():
                        await event.wait()
                        event.clear()
        finally:
            del self._waiters[event]
        return condition()


async def run_blocking(function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a new thread. The application's own jobs may occupy all threads of its default executor."""
    # The shared loop's executor starts a thread for each call too, and a fork waits for those.
    # On any loop, it is a daemon thread, because a name lookup that hangs must not delay the program's exit.
    executor = None if is_on_shared_loop() else DaemonExecutor(ThreadGroup())
    return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)


async def run_validators(function: Callable[..., T], *arguments: object) -> T:
    """Like `run_blocking`, for the application's code, for which forks and the program's exit wait briefly.

    If no thread can start, it runs on the event loop, because the settings would otherwise keep their defaults.
    """
    executor = DaemonExecutor(application_threads)
    return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)
