"""Starts coroutines eagerly, and creates a task only for those that suspend.

A task costs more than many requests do. This is like Python 3.12's eager tasks, with one difference: there is no
current task until the first suspension, or after waiting for a `Wake`. The coroutine must not enter `asyncio.timeout`
or a task group then.
"""

from asyncio import CancelledError, Event
from collections.abc import Callable, Coroutine, Generator
from contextvars import copy_context
from types import coroutine
from typing import Any, Generic, TypeVar

from raftreg.runtime.event_loop import Wake

T = TypeVar("T")
_NOT_ENDED = object()
_CONTEXT = copy_context()


class Pending(Generic[T]):
    """A suspended coroutine. Await `result` once, in a task; cancelling that task cancels the coroutine.

    A coroutine that waits for a `Wake` needs no task: see `when_woken`.
    """

    __slots__ = ("_awaited", "_coroutine", "context")

    def __init__(self, running: Coroutine[Any, Any, T], awaited: object) -> None:
        self._coroutine = running
        self._awaited = awaited
        self.context = copy_context()  # for its task

    def when_woken(self, go_on: Callable[[], None] | None) -> bool:
        """If the coroutine waits for a `Wake`, register `go_on` as its callback and return True."""
        if not isinstance(self._awaited, Wake):
            return False
        self._awaited.go_on = go_on
        return True

    def go_on(self) -> "T | Pending[T]":
        """Resume the coroutine after a `Wake`. Returns its result, or a new `Pending`."""
        return self.context.run(begin, self._coroutine)

    def cancel(self) -> None:
        """Cancel the coroutine, which waits for a `Wake`."""
        self.when_woken(None)
        try:
            self.context.run(self._coroutine.throw, CancelledError())
        except (CancelledError, StopIteration):
            return
        self.close()

    async def result(self) -> T:
        """Run the coroutine to completion."""
        return await _resume(self._coroutine, self._awaited)

    def close(self, _: object = None) -> None:
        """Close the coroutine. A task that is cancelled before its first step would leave it suspended."""
        self._coroutine.close()


class Deferred(Pending[T]):
    """A `Pending` without a coroutine. Once `end` was called, `finish` gets its argument and `arguments`."""

    __slots__ = ("_arguments", "_finish", "_on_end")

    def __init__(self, finish: Callable[..., "T | Pending[T]"], *arguments: object) -> None:
        self._finish = finish
        self._arguments = arguments
        self._awaited = _NOT_ENDED
        self.context = _CONTEXT
        self._on_end: Callable[[], None] | None = None

    def end(self, error: object = None) -> None:
        self._awaited = error
        if self._on_end is not None:
            self._on_end()

    def when_woken(self, go_on: Callable[[], None] | None) -> bool:
        self._on_end = go_on
        return True

    def go_on(self) -> "T | Pending[T]":
        # Drop the callbacks, which form reference cycles.
        finish = self._finish
        self._finish = later
        self._on_end = None
        return finish(self._awaited, *self._arguments)

    def close(self, _: object = None) -> None:
        """Drop the result. The awaited operation goes on."""
        self._on_end = None
        self._finish = later

    cancel = close

    async def result(self) -> T:
        if self._awaited is _NOT_ENDED:
            self._on_end = (ended := Event()).set
            await ended.wait()
        result = self.go_on()
        return await result.result() if isinstance(result, Pending) else result


def begin(running: Coroutine[Any, Any, T]) -> T | Pending[T]:
    """Run a coroutine until it finishes or suspends. Return its result, or a `Pending`."""
    try:
        awaited = running.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    return Pending(running, awaited)


def later(result: T) -> Pending[T]:
    """Wrap a result in a `Pending` that is ready at once."""

    async def ready() -> T:
        return result

    return Pending(ready(), None)


@coroutine
def _resume(running: Coroutine[Any, Any, T], awaited: object) -> Generator[Any, Any, T]:
    """Drive a coroutine that has already started, like `yield from`."""
    while True:
        try:
            try:
                sent = yield awaited
            except BaseException as error:  # for example a cancellation: the coroutine handles it
                awaited = running.throw(error)
            else:
                awaited = running.send(sent)
        except StopIteration as end:
            result: T = end.value
            return result
