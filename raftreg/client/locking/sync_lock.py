"""The context manager for locks of the synchronous client."""

import asyncio
import inspect
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import ContextDecorator
from contextvars import ContextVar
from functools import partial, wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

from raftreg.client.locking.lock import Lock, Turns, reentry_error
from raftreg.client.process.blocks import LoopBlock

Function = TypeVar("Function", bound=Callable[..., Any])

_RUNS_LATER: Final = "An `async def` function would run after the lock is released. Use `AsyncClient`."


def as_lockable(function: Function) -> Function:
    """Wrap a function that is to be called under a lock.

    Raises TypeError if its body would run only after the call. The wrapper raises it if only the result shows that.
    """
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(_RUNS_LATER)
    if inspect.isgeneratorfunction(function):
        raise TypeError("A generator would run after the lock is released. Take the lock in its body.")

    @wraps(function)
    def call(*arguments: object, **named: object) -> object:
        result = function(*arguments, **named)
        if inspect.iscoroutine(result):  # Another decorator has hidden the `async def`.
            result.close()
            raise TypeError(_RUNS_LATER)
        return result

    return cast(Function, call)


class _Block(NamedTuple):
    """A `with` block and its caller."""

    on_loop: LoopBlock[Lock]
    pid: int
    thread: int


# The blocks around the running code. The thread alone does not identify a caller: FastAPI enters a dependency in a
# pool thread, which then serves other requests, each in a context of its own.
_enclosing: ContextVar[tuple[_Block, ...]] = ContextVar("raftreg: locks", default=())


class _TrackedExit:
    """A descriptor for `__exit__` that lets a lock notice the end of a `with` statement in which that method failed.

    A signal that arrives during C code, such as a database query, may be handled at the first instruction of
    `__exit__`. No `try` covers that place, so a handler that raises would leave the lock held and renewed forever.
    A `with` statement looks up `__exit__` before it calls `__enter__`, and drops the result when it ends. So each
    lookup returns a new object, and `__enter__` watches it with a weak reference.
    """

    def __get__(self, lock: "BlockingLock | None", owner: type) -> Callable[..., None]:
        if lock is None:
            return BlockingLock._exit  # `ExitStack` looks it up on the class.
        exit_method = partial(lock._exit)
        lock._latest_lookup.exit_method = weakref.ref(exit_method)
        return exit_method


class BlockingLock(ContextDecorator):
    """Holds a lock during a `with` block. Threads that share it take turns.

    The next thread waits until the block has ended, even if the lock is lost earlier. So only one block is ever open,
    and `__exit__` need not recognize its caller, which may have moved to another thread and context.
    """

    def __init__(self, new_lock: Callable[[], Lock]) -> None:
        self._new_lock = new_lock
        self._block: _Block | None = None
        self._turns: dict[int, Turns] = {}  # by process ID, so that a forked child starts afresh
        self._latest_lookup = threading.local()  # passes the result of `_TrackedExit` to `__enter__`
        self._exit_reference: object = None  # A weak reference calls back only while it exists.

    def __call__(self, function: Function) -> Function:
        """Decorate a function, so that each call holds the lock."""
        return super().__call__(as_lockable(function))

    def __enter__(self) -> Lock:
        exit_method = self._take_exit_method()
        lock = self._new_lock()
        if self._is_caller_inside():
            raise reentry_error(lock.key)
        lock._turns = self._turns.setdefault(os.getpid(), Turns("thread"))
        block = _Block(on_loop=LoopBlock(lock), pid=os.getpid(), thread=threading.get_ident())
        try:
            block.on_loop.enter()
            self._block = block
            if exit_method is not None:
                on_drop = partial(self._leave_after_statement, block, id(sys._getframe(1)))
                self._exit_reference = weakref.ref(exit_method, on_drop)
            # Ended blocks are dropped here and not on exit. The garbage collector may run the exit in the middle of
            # another `ContextVar.set`, and a nested call crashes Python 3.11.
            still_open = [other for other in _enclosing.get() if other.on_loop.is_open]
            _enclosing.set((*still_open, block))
        except BaseException as error:
            self._leave(block, error)
            raise
        return lock

    def _exit(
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

    if TYPE_CHECKING:
        __exit__ = _exit
    else:
        __exit__ = _TrackedExit()

    def _take_exit_method(self) -> object:
        """Return what this thread's `with` statement has looked up, or None if `__enter__` is called directly."""
        reference = vars(self._latest_lookup).pop("exit_method", None)
        return None if reference is None else reference()

    def _leave_after_statement(self, block: _Block, statement_frame_id: int, _reference: object) -> None:
        # In any other frame, the garbage collector is about to close a generator, whose cleanup still needs the lock.
        if id(sys._getframe().f_back) == statement_frame_id:
            self._leave(block, InterruptedError())

    def _leave(self, block: _Block, error: BaseException | None) -> None:
        """End the block. `LoopBlock` explains why this is repeated after an exception."""
        if self._block is block:
            self._exit_reference = None
            self._block = None  # before the release, which admits the next thread
        block.on_loop.leave(error)

    def _is_caller_inside(self) -> bool:
        """Return whether the open block could not end while the caller waits for it."""
        block = self._block
        if block is None or block.pid != os.getpid() or block.thread != threading.get_ident():
            return False
        # Tasks have separate contexts too, but a task that waits would block the holder's event loop.
        return asyncio._get_running_loop() is not None or block in _enclosing.get()
