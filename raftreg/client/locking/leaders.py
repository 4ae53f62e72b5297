"""Leader election: decorates a function so that it runs in one program at a time."""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ParamSpec, Protocol, Self, TypeVar, cast, overload

from raftreg.client.errors import LockLost
from raftreg.client.locking.lock import Lock
from raftreg.client.locking.sync_lock import BlockingLock, as_lockable

log = logging.getLogger("raftreg.client")

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class LeaderLock(Lock):
    """A lock that waits through outages from its first attempt, because a candidate has nothing else to do."""

    _has_started = False
    _may_deadlock = False  # A candidate is meant to wait for as long as the leader runs.

    async def _first_attempt(self, *, waits_through_outage: bool) -> bool:
        if self._has_started:
            return False  # After a loss, even a rejection is retried, since an operator may undo its cause.
        self._has_started = True
        return await super()._first_attempt(waits_through_outage=True)


class Leadership:
    """The lock of a function that is decorated with `leader`. Its members are those of `Lock`."""

    def __init__(self, key: str) -> None:
        self.key = key
        self._latest: Lock | None = None
        # A deposed call must see its own lock, even if another thread of this program is the new leader.
        self._own: ContextVar[Lock] = ContextVar(f"raftreg: leader {key}")

    @property
    def held(self) -> bool:
        """Whether this call of the function is still the leader. Outside the function, whether any call is."""
        lock = self._own.get(self._latest)
        return lock is not None and lock.held

    @property
    def token(self) -> int:
        """The fencing token. Raises LockLost unless `held` is true."""
        return self.for_threads().token

    @property
    def session(self) -> str:
        """The ID of the session that holds the lock. Raises LockLost unless `held` is true."""
        return self.for_threads().session

    def for_threads(self) -> Lock:
        """Return the lock of this call, to pass to other threads. It stays lost if the program leads again.

        Raises RuntimeError outside the function. The latest lock would let a deposed call's thread keep writing.
        """
        lock = self._own.get(None)
        if lock is None:
            raise RuntimeError(
                f'This thread or task belongs to no call of the leader function of "{self.key}". '
                "Call its `lock.for_threads()` inside the function, and pass the result here."
            )
        return lock

    @contextmanager
    def _holding(self, lock: Lock) -> Iterator[None]:
        self._latest = lock
        previous = self._own.set(lock)
        try:
            yield
        finally:
            self._own.reset(previous)


class LeaderFunction(Protocol[P, T_co]):
    """The type of a function or method that is decorated with `leader`."""

    lock: Leadership
    __name__: str

    def __call__(self, *arguments: P.args, **named: P.kwargs) -> T_co: ...

    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...

    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> "LeaderFunction[..., T_co]": ...


def async_leader(
    function: Callable[P, Awaitable[T]], key: str, new_lock: Callable[[], Lock]
) -> LeaderFunction[P, Coroutine[Any, Any, T]]:
    """Return the decorated function for `AsyncClient.leader`."""
    leadership = Leadership(key)

    @functools.wraps(function)
    async def lead(*arguments: P.args, **named: P.kwargs) -> T:
        lock = new_lock()
        task = asyncio.current_task()
        assert task is not None
        earlier_cancellations = task.cancelling()
        while True:
            is_lost = False
            try:
                async with lock as term:
                    try:
                        with leadership._holding(term):
                            return await function(*arguments, **named)
                    finally:
                        is_lost = not term.held
            except asyncio.CancelledError:
                if is_lost:
                    _warn_of_no_restart(key)
                raise
            except (LockLost, ExceptionGroup) as error:
                losses = _losses(error)
                if not losses:
                    raise
                # A fenced write in a `finally` clause replaces the cancellation that was meant to end this call.
                if task.cancelling() > earlier_cancellations:
                    _warn_of_no_restart(key)
                    raise
                if not is_lost:  # Otherwise the leader's own lock has logged its loss.
                    log.warning("The leader function of %r starts again, because %s.", key, losses[0])

    return _with_lock(lead, leadership)


def _warn_of_no_restart(key: str) -> None:
    log.warning(
        "The leader function of %r does not start again, because its task is cancelled. Before Python 3.13, a failed "
        "TaskGroup has that effect too. Run such a group in a task of its own.",
        key,
    )


def _losses(error: Exception) -> list[LockLost]:
    """Return the lost locks that an error or a group consists of, or none if anything else has failed."""
    if isinstance(error, ExceptionGroup):
        by_task = [_losses(member) for member in error.exceptions]
        return [loss for losses in by_task for loss in losses] if all(by_task) else []
    return [error] if isinstance(error, LockLost) else []


def blocking_leader(function: Callable[P, T], key: str, new_lock: Callable[[], Lock]) -> LeaderFunction[P, T]:
    """Return the decorated function for `Client.leader`."""
    function = as_lockable(function)
    leadership = Leadership(key)

    @functools.wraps(function)
    def lead(*arguments: P.args, **named: P.kwargs) -> T:
        with BlockingLock(new_lock) as lock, leadership._holding(lock):
            return function(*arguments, **named)

    return _with_lock(lead, leadership)


def _with_lock(function: Callable[P, T], leadership: Leadership) -> LeaderFunction[P, T]:
    # It remains a real function, so that it works as a method and frameworks can inspect it.
    decorated = cast(LeaderFunction[P, T], function)
    decorated.lock = leadership
    return decorated
