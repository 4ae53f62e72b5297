"""An asyncio event loop on simulated time that runs all hosts of a simulated cluster.

A `SimProcess` is one process from its start to its exit. Each callback belongs to the process that scheduled it: it is
dropped if that process has exited, and deferred while it is paused. Callbacks take no time; the clock jumps from one
event to the next.

Runs are deterministic: nothing depends on the real clock or on threads. An exception that reaches the loop ends the run
(`failure`). Sockets, files, signals and subprocesses are not supported.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from heapq import heappop, heappush
from typing import Any, TypeVar, TypeVarTuple, Unpack

from raftreg.checkers.randomness import Stream

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

EXECUTOR_S = (0.0005, 0.02)
CALLBACKS_MAX = 200_000  # more callbacks than this at one instant mean an infinite loop


class SimProcess:
    """One process on a host, from start to exit. `name` is for logs; `monotonic` is the host's clock."""

    __slots__ = ("__weakref__", "alive", "monotonic", "name", "number", "paused_until")

    def __init__(self, name: str, number: int = 0, monotonic: Callable[[], float] | None = None) -> None:
        self.name = name
        self.number = number
        self.monotonic = monotonic
        self.alive = True
        self.paused_until = 0.0


class SimHandle(list[Any]):
    """A scheduled callback: [time, order, callback or None if cancelled, arguments, process].

    It is a list for speed: a run creates millions, and the heap compares lists without a Python call.
    """

    __slots__ = ()

    def cancel(self) -> None:
        self[2] = None

    def cancelled(self) -> bool:
        return self[2] is None

    def when(self) -> float:
        when: float = self[0]
        return when


class SimLoop(asyncio.AbstractEventLoop):
    """The simulated event loop. `now` is the true simulated time in seconds."""

    def __init__(self, chance: Stream) -> None:
        self.now = 0.0
        self.events = 0
        self.failure: BaseException | None = None
        self.world = SimProcess("world")
        self.life = self.world
        self._rng = chance
        self._ready: deque[SimHandle] = deque()
        self._heap: list[SimHandle] = []
        self._order = 0
        self._tasks: list[asyncio.Task[Any]] = []
        self._reports: list[SimHandle] | None = None

    # -- scheduling --
    def at(self, when: float, life: SimProcess, callback: Callable[..., object], *args: Any) -> SimHandle:
        """Schedule a callback in the process `life` at a simulated time."""
        self._order = order = self._order + 1
        handle = SimHandle((when, order, callback, args, life))
        heappush(self._heap, handle)
        return handle

    def after(self, seconds: float, callback: Callable[..., object], *args: Any) -> None:
        """Schedule a callback outside all hosts, so that no crash cancels it."""
        self.at(self.now + seconds, self.world, callback, *args)

    def call_soon(  # type: ignore[override]  # it has the methods that asyncio uses
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        handle = SimHandle((self.now, 0, callback, args, self.life))
        self._ready.append(handle)
        return handle

    def soon(self, life: SimProcess, callback: Callable[..., object], *args: Any) -> None:
        """Like `call_soon`, but in the process `life`."""
        self._ready.append(SimHandle((self.now, 0, callback, args, life)))

    def call_soon_threadsafe(  # type: ignore[override]  # as above
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        """Like `call_soon`, but a callback from a simulated thread is held until its job completes."""
        if self._reports is None:
            return self.call_soon(callback, *args)
        handle = SimHandle((self.now, 0, callback, args, self.life))
        self._reports.append(handle)
        return handle

    def begin_reports(self) -> list[SimHandle]:
        """Start holding back the callbacks of `call_soon_threadsafe`. Return the list that collects them."""
        self._reports = []
        return self._reports

    def end_reports(self) -> None:
        """Stop holding back the callbacks of `call_soon_threadsafe`."""
        self._reports = None

    def release(self, reports: list[SimHandle]) -> None:
        """Schedule the callbacks that were held back."""
        self._ready.extend(reports)

    def call_later(  # type: ignore[override]  # as above
        self,
        delay: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> SimHandle:
        return self.at(self.now + delay if delay > 0.0 else self.now, self.life, callback, *args)

    def call_at(  # type: ignore[override]  # as above
        self,
        when: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> SimHandle:
        return self.at(when if when > self.now else self.now, self.life, callback, *args)

    def time(self) -> float:
        """Return the true simulated time, which all hosts share. Only `HostClock` drifts and jumps."""
        return self.now

    # -- asyncio --
    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> Any:
        """Start a task in the current process."""
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # its process may crash
        self._tasks.append(task)
        if len(self._tasks) > 4096:
            self._tasks = [other for other in self._tasks if not other.done()]
        return task

    def spawn(self, coro: Any) -> "asyncio.Task[Any]":
        """Start a task whose exception ends the run."""
        task: asyncio.Task[Any] = self.create_task(coro)
        task.add_done_callback(self._spawned)
        return task

    def _spawned(self, task: "asyncio.Task[Any]") -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)

    def run_in_executor(
        self, executor: Any, func: Callable[[Unpack[Ts]], T], *args: *Ts
    ) -> "asyncio.Future[T]":
        """Run the function on the loop after a short random delay."""
        future = self.create_future()
        self.call_later(self._rng.uniform(*EXECUTOR_S), _execute, future, func, args)
        return future

    get_debug = staticmethod(bool)  # Always False. This is fast, because every future and task calls it.

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        """Always False, so that finalizing a dropped coroutine does not raise."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the run on an unhandled exception, unless the process has already crashed."""
        error = context.get("exception")
        if self.life.alive and not isinstance(error, asyncio.CancelledError):
            self.fail(error if error is not None else RuntimeError(context.get("message")))

    def fail(self, error: BaseException) -> None:
        if self.failure is None:
            self.failure = error

    # -- running --
    def run_until(self, end: float) -> None:
        """Run all events up to a time, or until a failure."""
        asyncio._set_running_loop(self)
        try:
            self._run(end)
        finally:
            self.life = self.world
            asyncio._set_running_loop(None)

    def _run(self, end: float) -> None:
        ready = self._ready
        heap = self._heap
        iterations = 0
        while self.failure is None:
            if ready:
                handle = ready.popleft()
                _, _, callback, args, process = handle
                iterations += 1
                if iterations > CALLBACKS_MAX:
                    self.fail(RuntimeError(f"no end of callbacks at {self.now:.6f}: {callback!r}"))
                    return
            elif heap and heap[0][0] <= end:
                handle = heappop(heap)
                when, _, callback, args, process = handle
                if when > self.now:
                    self.now = when
                    iterations = 0
            else:
                self.now = max(self.now, end)
                return
            if callback is None or not process.alive:
                continue
            if process.paused_until > self.now:
                self._order += 1
                handle[0] = process.paused_until
                handle[1] = self._order
                heappush(heap, handle)
                continue
            self.events += 1
            self.life = process
            try:
                callback(*args)
            except BaseException as error:
                self.fail(error)

    def drop_everything(self) -> None:
        """Close the remaining coroutines after a run, so that Python does not warn about them."""
        asyncio._set_running_loop(self)
        try:
            for task in self._tasks:
                coroutine = task.get_coro()
                if not task.done() and coroutine is not None:
                    try:
                        coroutine.close()
                    except RuntimeError:
                        continue  # It awaits in a `finally` block and is never resumed.
        finally:
            asyncio._set_running_loop(None)
        self._tasks.clear()
        self._ready.clear()
        self._heap.clear()


def _execute(future: "asyncio.Future[Any]", func: Callable[..., Any], args: tuple[Any, ...]) -> None:
    try:
        result = func(*args)
    except Exception as error:
        if not future.done():
            future.set_exception(error)
        return
    if not future.done():
        future.set_result(result)
