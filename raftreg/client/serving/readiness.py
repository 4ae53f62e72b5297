"""Turns the result of an application's `ready` function into the status of its heartbeat."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Final

from raftreg.client.process.loop_thread import is_on_shared_loop
from raftreg.client.process.threads import DaemonExecutor, application_threads

log = logging.getLogger("raftreg.client")

# A stuck call is first abandoned after this many timeouts, which make up one TTL.
_BACKOFF_TIMEOUTS: Final = 3
_BACKOFF_MAX_S: Final = 300.0  # the longest that stuck calls delay the recovery from an outage
_NOT_SYNCHRONOUS: Final = "`ready` must be a synchronous function here. For `async def`, use AsyncClient."

ReadyFunction = Callable[[], bool | Awaitable[bool]]


def check_synchronous(ready: ReadyFunction | None) -> None:
    """Raise TypeError for a function that would have to run on the background loop, and could block it."""
    if inspect.iscoroutinefunction(ready):
        raise TypeError(_NOT_SYNCHRONOUS)


def _call_in_thread(ready: ReadyFunction) -> bool | Awaitable[bool]:
    try:
        return ready()
    except (StopIteration, SystemExit) as error:
        # asyncio would never deliver the first, and the second would stop the event loop.
        raise RuntimeError(f"`ready` raised {type(error).__name__}") from error


def _retrieve_error(call: asyncio.Task[bool]) -> None:
    """Keep asyncio from logging the error of a call whose timeout was already reported."""
    if not call.cancelled():
        call.exception()


class Readiness:
    """Calls `ready`, one call at a time unless one is stuck. A synchronous function runs in a thread."""

    def __init__(self, service: str, ready: ReadyFunction | None, timeout_s: float) -> None:
        self.problem = ""  # why the instance is not ready
        self._service = service
        self._ready = ready
        self._timeout_s = timeout_s
        self._thread_call: Future[bool | Awaitable[bool]] | None = None
        self._task: asyncio.Task[bool] | None = None
        self._called_at = 0.0  # when that call began, in the event loop's time
        self._backoff_s = _BACKOFF_TIMEOUTS * timeout_s
        self.is_first_call_running = False
        self._has_result = False

    @property
    def status(self) -> str:
        return "critical" if self.problem else "passing"

    async def update(self) -> None:
        """Call the function. A false result, an exception or a timeout means not ready, and is logged once."""
        if self._ready is None or not self._may_call():
            return
        self.is_first_call_running = not self._has_result
        # In a task of its own, which is not awaited after its cancellation: asyncpg's cleanup can hang forever.
        # Also, before Python 3.13 a TaskGroup that fails marks its task as cancelled.
        call = asyncio.create_task(self._call(self._ready))
        call.add_done_callback(_retrieve_error)
        self._task = call
        try:
            await asyncio.wait([call], timeout=self._timeout_s)
        finally:
            is_late = call.cancel()
        if is_late:
            self._fail(f"`ready` did not return within {self._timeout_s:.1f} s.", None)
        else:
            self._record(call)
        self._has_result = True
        self.is_first_call_running = False

    def _record(self, call: asyncio.Task[bool]) -> None:
        try:
            is_ready = call.result()
        except (Exception, asyncio.CancelledError) as error:
            # Everyone who may look up the service sees this text, and the error's message may hold a secret.
            self._fail(f"`ready` raised {type(error).__name__}.", error)
        else:
            if not is_ready:
                self._fail("The application is not ready.", None)
            elif self.problem:
                log.info("This instance of %s is ready.", self._service)
                self.problem = ""

    def _may_call(self) -> bool:
        """Return whether the last call has ended, or has been stuck for so long that another is worth trying."""
        now = asyncio.get_running_loop().time()
        if all(call is None or call.done() for call in (self._task, self._thread_call)):
            self._backoff_s = _BACKOFF_TIMEOUTS * self._timeout_s
        elif now - self._called_at < self._backoff_s:
            return False
        else:
            # Stuck calls cannot be ended, so they must add up only slowly.
            self._backoff_s = min(2 * self._backoff_s, _BACKOFF_MAX_S)
        self._called_at = now
        return True

    async def _call(self, ready: ReadyFunction) -> bool:
        if inspect.iscoroutinefunction(ready):
            return bool(await ready())
        executor = DaemonExecutor(application_threads, raises_at_task_limit=True)
        self._thread_call = executor.submit(_call_in_thread, ready)
        result = await asyncio.wrap_future(self._thread_call)
        if inspect.iscoroutine(result) and is_on_shared_loop():  # A lambda has hidden the `async def`.
            result.close()
            raise TypeError(_NOT_SYNCHRONOUS)
        return bool(await result if inspect.isawaitable(result) else result)

    def _fail(self, problem: str, error: BaseException | None) -> None:
        if problem != self.problem:
            log.warning("This instance of %s is critical. %s", self._service, problem, exc_info=error)
        self.problem = problem
