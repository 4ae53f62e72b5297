"""The context manager for locks of the synchronous client."""

import inspect
import os
import threading
from collections.abc import Callable
from contextlib import ContextDecorator
from types import TracebackType
from typing import Any, TypeVar

from raftreg.client.locks import Lock, reentry_error
from raftreg.client.loop_thread import shared_loop_thread

Function = TypeVar("Function", bound=Callable[..., Any])


def check_runs_when_called(function: Callable[..., object]) -> None:
    """Raise TypeError for a function whose body a lock around the call would not protect."""
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("An `async def` function would run after the lock is released. Use `AsyncClient`.")
    if inspect.isgeneratorfunction(function):
        raise TypeError("A generator would run after the lock is released. Take the lock in its body.")


class BlockingLock(ContextDecorator):
    """Holds a lock during a `with` block. Threads that share it exclude each other through the registry."""

    def __init__(self, new_lock: Callable[[], Lock]) -> None:
        self._new_lock = new_lock
        self._locks: dict[tuple[int, int], Lock] = {}  # by process and thread

    def __call__(self, function: Function) -> Function:
        """Decorate a function, so that each call holds the lock."""
        check_runs_when_called(function)
        return super().__call__(function)

    def __enter__(self) -> Lock:
        lock = self._new_lock()
        if _caller() in self._locks:
            raise reentry_error(lock.key)
        try:
            self._locks[_caller()] = shared_loop_thread().run(lock.__aenter__())
        except BaseException:
            # Ctrl-C or a gevent timeout may have arrived just as the acquisition succeeded.
            shared_loop_thread().run(lock._abandon())
            raise
        return lock

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lock = self._locks.pop(_caller(), None) or self._take_from_other_thread()
        if lock is None:
            return  # This is a forked child, and the lock belongs to its parent.
        try:
            shared_loop_thread().run(lock.__aexit__(kind, error, trace))
        except BaseException:
            shared_loop_thread().run(lock._abandon())
            raise

    def _take_from_other_thread(self) -> Lock | None:
        """Return the oldest lock of this process. FastAPI enters and exits a dependency in different threads."""
        for pid, thread in list(self._locks):
            if pid == os.getpid():
                return self._locks.pop((pid, thread))
        return None


def _caller() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()
