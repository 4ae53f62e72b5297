"""The context manager for locks of the synchronous client."""

import asyncio
import inspect
import os
import sys
import threading
from collections.abc import Callable
from contextlib import ContextDecorator
from contextvars import ContextVar
from types import FrameType, TracebackType
from typing import Any, NamedTuple, TypeVar

from raftreg.client.locks import Lock, reentry_error
from raftreg.client.loop_thread import shared_loop_thread

Function = TypeVar("Function", bound=Callable[..., Any])


def check_runs_when_called(function: Callable[..., object]) -> None:
    """Raise TypeError for a function whose body a lock around the call would not protect."""
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError("An `async def` function would run after the lock is released. Use `AsyncClient`.")
    if inspect.isgeneratorfunction(function):
        raise TypeError("A generator would run after the lock is released. Take the lock in its body.")


class _Block(NamedTuple):
    """A `with` block that has been entered."""

    lock: Lock
    pid: int
    thread: int
    generator: FrameType | None  # the frame of the generator that has entered the block, if one has


# The blocks around the running code. The thread alone does not identify a caller: FastAPI enters a dependency in a
# pool thread, which then serves other requests, each in a context of its own.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("raftreg: locks", default=())


class BlockingLock(ContextDecorator):
    """Holds a lock during a `with` block. Threads that share it exclude each other through the registry."""

    def __init__(self, new_lock: Callable[[], Lock]) -> None:
        self._new_lock = new_lock
        self._blocks: list[_Block] = []  # oldest first; all but the last have lost the lock

    def __call__(self, function: Function) -> Function:
        """Decorate a function, so that each call holds the lock."""
        check_runs_when_called(function)
        return super().__call__(function)

    def __enter__(self) -> Lock:
        lock = self._new_lock()
        if self._own_block() is not None:
            raise reentry_error(lock.key)
        try:
            shared_loop_thread().run(lock.__aenter__())
        except BaseException:
            # Ctrl-C or a gevent timeout may have arrived just as the acquisition succeeded.
            shared_loop_thread().run(lock._abandon())
            raise
        block = _Block(lock, os.getpid(), threading.get_ident(), _calling_generator())
        self._blocks.append(block)
        # A block that another thread has left is still listed in this context.
        still_open = [other for other in _enclosing.get() if other.lock._task is not None]
        _enclosing.set((*still_open, block))
        return lock

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        block = self._ending_block(_calling_generator())
        if block is None or block.pid != os.getpid():
            return  # This is a forked child, and the lock belongs to its parent.
        self._blocks.remove(block)
        _enclosing.set(tuple(other for other in _enclosing.get() if other is not block))
        try:
            shared_loop_thread().run(block.lock.__aexit__(kind, error, trace))
        except BaseException:
            shared_loop_thread().run(block.lock._abandon())
            raise

    def _ending_block(self, generator: FrameType | None) -> _Block | None:
        """Return the block that the caller is leaving."""
        # FastAPI resumes a dependency in any thread and in a new context, so only the generator identifies its block.
        for block in self._blocks.copy():
            if generator is not None and block.generator is generator:
                return block
        # If the caller is still unknown, ending the oldest block never takes the lock from a newer holder.
        return self._own_block() or next(iter(self._blocks_of_process()), None)

    def _own_block(self) -> _Block | None:
        """Return the block that the caller has entered, if any."""
        # Tasks have separate contexts too, but a task that waits would block the holder's event loop.
        is_in_task = asyncio._get_running_loop() is not None
        for block in self._blocks_of_process():
            if block.thread == threading.get_ident() and (is_in_task or block in _enclosing.get()):
                return block
        return None

    def _blocks_of_process(self) -> list[_Block]:
        return [block for block in self._blocks.copy() if block.pid == os.getpid()]


def _calling_generator() -> FrameType | None:
    """Return the frame of the nearest generator among the callers, which may use an `ExitStack` or a helper.

    Any other frame may be that of a pool thread, which serves many callers.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and not frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame
