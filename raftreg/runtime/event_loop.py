"""Spreads long-running work over event loop iterations, so that it does not starve other work."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from raftreg.clock import stopwatch

T = TypeVar("T")

_OTHER_WORK_S: Final = 0.0001  # a longer gap between two steps means that the loop has other work
_PAUSE_S: Final = 0.002
_THROTTLE_WINDOW_S: Final = 0.05
_JOBS_CROWDED: Final = 32
RESPONSES: Final = 6  # responses per iteration (under 1 ms)
REQUESTS: Final = 16  # typical requests per iteration (1 ms)
WRITTEN: Final = 16  # write responses per iteration (under 1 ms)
_ADMIT_BUDGET_S: Final = 0.002  # time budget for admitting requests in one iteration


def spread(steps: Iterator[object], at_once: int = RESPONSES, rest_s: float = 0.0) -> None:
    """Exhaust `steps`, `at_once` per event loop iteration, starting now and pausing `rest_s` between batches.

    Without a running loop, as in offline recovery, all steps run immediately.
    """
    while sum(1 for _ in islice(steps, at_once)) == at_once:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            continue
        if rest_s:
            loop.call_later(rest_s, spread, steps, at_once, rest_s)
        else:
            loop.call_soon(spread, steps, at_once)
        return


def fan_out(
    answers: Iterator[object], at_once: int, between_rests: int, may_rest: Callable[[], bool]
) -> None:
    """Send responses to many clients over several event loop iterations, pausing while `may_rest()` is true.

    Callers pause while writes are in progress. Otherwise the node and these clients saturate the CPUs of a small
    machine, each step of a write waits for a time slice, and p99 write latency quadruples.
    """
    _fan_out(answers, at_once, between_rests, may_rest, 0)


def _fan_out(
    responses: Iterator[object],
    at_once: int,
    between_pauses: int,
    may_pause: Callable[[], bool],
    since_pause: int,
) -> None:
    # Not a closure: one that schedules itself is a reference cycle.
    if sum(1 for _ in islice(responses, at_once)) < at_once:
        return
    loop = asyncio.get_running_loop()
    since_pause = since_pause + at_once
    if since_pause >= between_pauses and may_pause():
        loop.call_later(_PAUSE_S, _fan_out, responses, at_once, between_pauses, may_pause, 0)
    else:
        loop.call_soon(_fan_out, responses, at_once, between_pauses, may_pause, since_pause)


class Wake(asyncio.Future[None]):
    """A future with a single waiter, which may be a coroutine that is driven without a task.

    The driver of such a coroutine sets `go_on`. It is called synchronously on completion, unless a task is running.
    """

    __slots__ = ("go_on",)

    def __init__(self) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self.go_on: Callable[[], None] | None = None

    def end(self, error: BaseException | None = None) -> None:
        """Resume the waiter, or raise `error` in it. Does nothing if the future is done."""
        if self.done():
            return
        if error is None:
            self.set_result(None)
        else:
            self.set_exception(error)
        # Break the cycle: the callback refers to the coroutine, which refers to this future.
        resume = self.go_on
        self.go_on = None
        if resume is None:
            return
        if asyncio.current_task() is None:
            resume()
        else:
            self.get_loop().call_soon(resume)


async def paced(items: Iterable[T], at_once: int) -> AsyncIterator[T]:
    """Iterate over `items`, with a `wait_for_slot` after every `at_once` of them."""
    for count, item in enumerate(items, 1):
        yield item
        if count % at_once == 0:
            await wait_for_slot()


# By event loop, and by the number of slots.
_SLOTS: Final[WeakKeyDictionary[object, dict[int, "LoopAdmission"]]] = WeakKeyDictionary()


async def wait_for_slot(slots: int = 1) -> None:
    """Yield to the event loop. Of all callers with the same `slots`, that many resume per iteration, in order.

    After `asyncio.sleep(0)` they would all resume in the same iteration, however many clients there are.
    """
    loop = asyncio.get_running_loop()
    # A simulation runs the processes of all hosts on one loop.
    admissions = _SLOTS.setdefault(getattr(loop, "life", loop), {})
    if slots not in admissions:
        admissions[slots] = LoopAdmission(slots)
    # Not a `Wake`, after which an eager handler would have no task.
    admitted: asyncio.Future[None] = loop.create_future()
    if admissions[slots].admits(partial(_resolve, admitted)):
        await asyncio.sleep(0)
    else:
        await admitted


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class LoopAdmission:
    """Admits up to `at_once` callers per event loop iteration, or fewer if they are slow.

    The rest are queued in FIFO order for later iterations.
    """

    def __init__(self, at_once: int = REQUESTS) -> None:
        self._per_iteration = at_once
        self._admitted = 0
        self._began = 0.0  # time of the first admission in this iteration
        self._waiting: deque[Callable[[], None]] = deque()

    def admits(self, go_on: Callable[[], None]) -> bool:
        """Return whether the caller may proceed now. If not, `go_on` is called when it may."""
        if not self._admitted:
            asyncio.get_running_loop().call_soon(self._next_iteration)
            self._began = stopwatch()
        elif self._waiting or not self._has_room():
            self._waiting.append(go_on)
            return False
        self._admitted += 1
        return True

    def run(self, step: Callable[[], None]) -> None:
        """Call `step` now, or in the first iteration that has room."""
        if self.admits(step):
            step()

    def _has_room(self) -> bool:
        return self._admitted < self._per_iteration and stopwatch() - self._began < _ADMIT_BUDGET_S

    def _next_iteration(self) -> None:
        self._admitted = 0
        if not self._waiting:
            return
        asyncio.get_running_loop().call_soon(self._next_iteration)
        self._began = stopwatch()
        while self._waiting and (not self._admitted or self._has_room()):
            self._admitted += 1
            self._waiting.popleft()()


class JobScheduler:
    """Runs long jobs round-robin on the event loop, one step per iteration.

    While the loop has other work, jobs pause after every `between_rests` steps. This leaves CPU time for clients, other
    nodes and the disk, so that a large read does not delay writes.
    """

    def __init__(self, between_rests: int = 1) -> None:
        self._between_pauses = between_rests
        self._steps = 0
        self._jobs: deque[tuple[Callable[[], bool], asyncio.Future[None]]] = deque()
        self._ended = 0.0  # when the latest step ended
        self._has_paused = True
        self._pauses_until = 0.0

    def is_crowded(self) -> bool:
        """Return whether a further job should wait, because it would only slow down the others."""
        return len(self._jobs) >= _JOBS_CROWDED

    def run(self, step: Callable[[], bool]) -> asyncio.Future[None]:
        """Call `step` repeatedly until it returns False. Cancel the returned future to stop."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._jobs.append((step, done))
        if len(self._jobs) == 1:
            asyncio.get_running_loop().call_soon(self._next)
        return done

    def _next(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        if not self._has_paused and now - self._ended > _OTHER_WORK_S:
            self._pauses_until = now + _THROTTLE_WINDOW_S
        self._step()
        self._ended = loop.time()
        self._steps += 1
        self._has_paused = self._ended < self._pauses_until and self._steps % self._between_pauses == 0
        if self._jobs and self._has_paused:
            loop.call_later(_PAUSE_S, self._next)
        elif self._jobs:
            loop.call_soon(self._next)

    def _step(self) -> None:
        step, done = self._jobs[0]
        has_more = False
        if not done.done():
            try:
                has_more = step()
            except Exception as error:  # passed on to the waiting clients
                done.set_exception(error)
            else:
                if not has_more:
                    done.set_result(None)
        self._jobs.popleft()
        if has_more:
            self._jobs.append((step, done))
