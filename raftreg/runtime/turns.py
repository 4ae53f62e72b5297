"""Spreads many small steps over turns of the event loop, so that other work does not wait for all of them."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

from raftreg.clock import stopwatch

T = TypeVar("T")

_OTHER_WORK_S: Final = 0.0001  # that a turn of the loop takes without the step of a job
_REST_S: Final = 0.002
_RESTS_FOR_S: Final = 0.05
ANSWERS: Final = 6  # answers per turn: they take less than 1 ms
REQUESTS: Final = 16  # usual requests per turn: they take 1 ms
WRITTEN: Final = 16  # answers to writes per turn, which are short: they take less than 1 ms
_REQUESTS_S: Final = 0.002  # after which no further request is admitted in a turn


def spread(steps: Iterator[object], at_once: int = ANSWERS, rest_s: float = 0.0) -> None:
    """Run `at_once` steps in this turn of the loop, and as many in each later turn, until they end.

    With `rest_s` so much time passes between them.

    Without a loop, for example in a recovery of a data directory, all steps run at once.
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
    """Spread the answers to many clients over turns of the running loop, with rests if `may_rest`: while others write.

    Without rests the node and these clients take all processors of a small machine. Each step of a write then waits
    for a time slice of the system, and the p99 of writes is four times as long.
    """
    _fan_out(answers, at_once, between_rests, may_rest, 0)


def _fan_out(
    answers: Iterator[object], at_once: int, between_rests: int, may_rest: Callable[[], bool], unrested: int
) -> None:
    # Not a closure: one that schedules itself is a reference cycle.
    if sum(1 for _ in islice(answers, at_once)) < at_once:
        return
    loop, unrested = asyncio.get_running_loop(), unrested + at_once
    if unrested >= between_rests and may_rest():
        loop.call_later(_REST_S, _fan_out, answers, at_once, between_rests, may_rest, 0)
    else:
        loop.call_soon(_fan_out, answers, at_once, between_rests, may_rest, unrested)


class Wake(asyncio.Future[None]):
    """A future that one coroutine waits for, perhaps one without a task.

    Code that runs such a coroutine sets `go_on`. It is called in the same turn of the loop, if no task runs then.
    """

    __slots__ = ("go_on",)

    def __init__(self) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self.go_on: Callable[[], None] | None = None

    def end(self, error: BaseException | None = None) -> None:
        """Let the coroutine go on, or raise the error there. Nothing happens the second time."""
        if self.done():
            return
        if error is None:
            self.set_result(None)
        else:
            self.set_exception(error)
        # The callback refers to the coroutine, which refers to this future.
        go_on, self.go_on = self.go_on, None
        if go_on is None:
            return
        if asyncio.current_task() is None:
            go_on()
        else:
            self.get_loop().call_soon(go_on)


async def paced(items: Iterable[T], at_once: int) -> AsyncIterator[T]:
    """Yield the items. After each `at_once` of them, other work has a turn of the loop."""
    for count, item in enumerate(items, 1):
        yield item
        if count % at_once == 0:
            await asyncio.sleep(0)


class TurnAdmission:
    """Admits `at_once` callers in each turn of the loop, and fewer if they take long.

    The others follow in later turns, in their order.
    """

    def __init__(self, at_once: int = REQUESTS) -> None:
        self._at_once = at_once
        self._admitted = 0
        self._began = 0.0  # when the first one was admitted in this turn
        self._waiting: deque[Callable[[], None]] = deque()

    def admits(self, go_on: Callable[[], None]) -> bool:
        """Return whether the caller may go on now. If not, `go_on` is called when it may."""
        if not self._admitted:
            asyncio.get_running_loop().call_soon(self._next_turn)
            self._began = stopwatch()
        elif self._waiting or not self._has_room():
            self._waiting.append(go_on)
            return False
        self._admitted += 1
        return True

    def _has_room(self) -> bool:
        return self._admitted < self._at_once and stopwatch() - self._began < _REQUESTS_S

    def _next_turn(self) -> None:
        self._admitted = 0
        if not self._waiting:
            return
        asyncio.get_running_loop().call_soon(self._next_turn)
        self._began = stopwatch()
        while self._waiting and (not self._admitted or self._has_room()):
            self._admitted += 1
            self._waiting.popleft()()


class Turns:
    """Runs long jobs on the event loop: one step of one job in each turn, all jobs in turn.

    While the loop has other work too, the jobs rest after each `between_rests` steps. So clients, other nodes and the
    disk get the processor in time, and a write does not wait for a large read.
    """

    def __init__(self, between_rests: int = 1) -> None:
        self._between_rests = between_rests
        self._steps = 0
        self._jobs: deque[tuple[Callable[[], bool], asyncio.Future[None]]] = deque()
        self._ended = 0.0  # when the latest step ended
        self._has_rested = True
        self._rests_until = 0.0

    def run(self, step: Callable[[], bool]) -> asyncio.Future[None]:
        """Call `step` in one turn after the other until it returns False. Cancel the future to stop."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._jobs.append((step, done))
        if len(self._jobs) == 1:
            asyncio.get_running_loop().call_soon(self._next)
        return done

    def _next(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        if not self._has_rested and now - self._ended > _OTHER_WORK_S:
            self._rests_until = now + _RESTS_FOR_S
        self._step()
        self._ended = loop.time()
        self._steps += 1
        self._has_rested = self._ended < self._rests_until and self._steps % self._between_rests == 0
        if self._jobs and self._has_rested:
            loop.call_later(_REST_S, self._next)
        elif self._jobs:
            loop.call_soon(self._next)

    def _step(self) -> None:
        step, done = self._jobs[0]
        goes_on = False
        if not done.done():
            try:
                goes_on = step()
            except Exception as error:  # the clients that wait get it
                done.set_exception(error)
            else:
                if not goes_on:
                    done.set_result(None)
        self._jobs.popleft()
        if goes_on:
            self._jobs.append((step, done))
