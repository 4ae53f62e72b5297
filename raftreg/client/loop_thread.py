"""A background event loop thread, shared by all synchronous clients of a process.

It works alongside any other event loop, such as Jupyter's. It is paused during a fork, so that none of its threads is
running, and the child starts a new loop.
"""

import asyncio
import atexit
import os
import selectors
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

T = TypeVar("T")

_THREADS: Final = 4  # for DNS lookups and file I/O


class LoopThread:
    """Runs coroutines on the background loop for other threads."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        self._closing: list[Callable[[], Coroutine[Any, Any, None]]] = []
        self.start()

    def start(self) -> None:
        """Run the loop in a new thread."""
        self._executor = ThreadPoolExecutor(_THREADS, "raftreg client")
        self._loop.set_default_executor(self._executor)
        self._thread = threading.Thread(target=self._loop.run_forever, name="raftreg client", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Pause the loop and join its threads. Pending tasks resume after `start`."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._executor.shutdown()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the result of a coroutine. An exception in the calling thread, such as Ctrl-C, cancels it."""
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise RuntimeError("a synchronous client cannot be used inside a callback of the client")
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def at_exit(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Register a coroutine function to run at process exit."""
        self._closing.append(close)

    def not_at_exit(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Undo `at_exit`."""
        self._closing.remove(close)

    def close(self) -> None:
        """Close the clients that are still open."""
        for close in list(self._closing):
            self.run(close())
        self.stop()
        self._loop.close()

    def abandon(self) -> None:
        """In a forked child, drop the parent's connections without affecting the parent.

        The sockets and the selector are shared with the parent, so their descriptors are redirected to /dev/null.
        """
        devnull = os.open(os.devnull, os.O_RDWR)
        own = [self._selector.fileno()] if hasattr(self._selector, "fileno") else []
        for number in [key.fd for key in self._selector.get_map().values()] + own:
            os.dup2(devnull, number, inheritable=False)
        os.close(devnull)
        for task in asyncio.all_tasks(self._loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # as asyncio does for tasks that it drops


class _CallerState(threading.local):
    is_here = False  # whether this thread is running a coroutine outside the event loop


class _Pause:
    """Suspends the coroutine once, so that a task on the loop can resume it."""

    def __await__(self) -> Generator[None, None, None]:
        yield


_caller_state = _CallerState()


async def on_loop() -> None:
    """Move a coroutine that `called_here` started to the event loop. Otherwise do nothing."""
    if _caller_state.is_here:
        await _Pause()


_shared_thread: LoopThread | None = None
_inherited_loops: list[LoopThread] = []  # prevents finalization of the parent's loop in a child
_lock = threading.Lock()


def shared_loop_thread() -> LoopThread:
    """Return this process's background loop, starting it on first use."""
    global _shared_thread
    with _lock:
        if _shared_thread is None:
            _shared_thread = LoopThread()
        return _shared_thread


def _before_fork() -> None:
    _lock.acquire()
    if _shared_thread is not None:
        _shared_thread.stop()


def _after_in_parent() -> None:
    if _shared_thread is not None:
        _shared_thread.start()
    _lock.release()


def _after_in_child() -> None:
    global _shared_thread
    if _shared_thread is not None:
        _shared_thread.abandon()
        _inherited_loops.append(_shared_thread)
        _shared_thread = None
    _lock.release()


def _at_exit() -> None:
    if _shared_thread is not None:
        _shared_thread.close()


os.register_at_fork(before=_before_fork, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
atexit.register(_at_exit)
