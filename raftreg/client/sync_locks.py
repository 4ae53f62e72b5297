"""The context manager for locks of the synchronous client."""

import asyncio
import inspect
import os
import threading
from collections.abc import Callable
from contextlib import ContextDecorator
from contextvars import ContextVar
from types import TracebackType
from typing import Any, NamedTuple, TypeVar

from raftreg.client.blocks import LoopBlock
from raftreg.client.locks import Lock, Turns, reentry_error

Function = TypeVar("Function", bound=Callable[..., Any])


def check_runs_when_called(function: Callable[..., object]) -> None:
    """Raise TypeError for a function whose body a lock around the call would not protect."""
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("An `async def` function would run after the lock is released. Use `AsyncClient`.")
    if inspect.isgeneratorfunction(function):
        raise TypeError("A generator would run after the lock is released. Take the lock in its body.")


class _Block(NamedTuple):
    """A `with` block and its caller."""

    on_loop: LoopBlock[Lock]
    pid: int
    thread: int


# The blocks around the running code. The thread alone does not identify a caller: FastAPI enters a dependency in a
# pool thread, which then serves other requests, each in a context of its own.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("raftreg: locks", default=())


class BlockingLock(ContextDecorator):
    """Holds a lock during a `with` block. Threads that share it take turns.

    The next thread waits until the block has ended, even if the lock is lost earlier. So only one block is ever open,
    and `__exit__` need not recognize its caller, which may have moved to another thread and context.
    """

    def __init__(self, new_lock: Callable[[], Lock]) -> None:
        self._new_lock = new_lock
        self._block: _Block | None = None
        self._turns: dict[int, Turns] = {}  # by process ID, so that a forked child starts afresh

    def __call__(self, function: Function) -> Function:
        """Decorate a function, so that each call holds the lock."""
        check_runs_when_called(function)
        return super().__call__(function)

    def __enter__(self) -> Lock:
        lock = self._new_lock()
        if self._is_caller_inside():
            raise reentry_error(lock.key)
        lock._turns = self._turns.setdefault(os.getpid(), Turns("thread"))
        block = _Block(on_loop=LoopBlock(lock), pid=os.getpid(), thread=threading.get_ident())
        try:
            block.on_loop.enter()
            self._block = block
            # Ended blocks are dropped here and not on exit. The garbage collector may run the exit in the middle of
            # another `ContextVar.set`, and a nested call crashes Python 3.11.
            still_open = [other for other in _enclosing.get() if other.on_loop.is_open]
            _enclosing.set((*still_open, block))
        except BaseException as error:
            self._leave(block, error)
            raise
        return lock

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        block = self._block
        if block is None:
            return  # This is a forked child, which has used the object inside its parent's block.
        try:
            self._leave(block, error)
        except BaseException as interruption:
            self._leave(block, interruption)
            raise

    def _leave(self, block: _Block, error: BaseException | None) -> None:
        """End the block. `LoopBlock` explains why this is repeated after an exception."""
        if self._block is block:
            self._block = None  # before the release, which admits the next thread
        block.on_loop.leave(error)

    def _is_caller_inside(self) -> bool:
        """Return whether the open block could not end while the caller waits for it."""
        block = self._block
        if block is None or block.pid != os.getpid() or block.thread != threading.get_ident():
            return False
        # Tasks have separate contexts too, but a task that waits would block the holder's event loop.
        return asyncio._get_running_loop() is not None or block in _enclosing.get()
