"""Threads that keep working after the main thread has ended, and under gevent."""

import asyncio
import importlib
import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, TypeVar

from raftreg.clock import SystemClock

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_HUB_TIMER_S: Final = 60.0  # Without a pending timer, gevent takes a wait for another thread for a deadlock.
_EXIT_POLL_S: Final = 0.001
# A signal that arrives just before a wait, or in another thread, is handled only when the wait ends.
SIGNAL_CHECK_S: Final = 1.0

# The native IDs of the latest threads from `start_thread`. `threading` forgets a thread before it has exited.
_started: deque[int | None] = deque(maxlen=100)


class _SignalMask(threading.local):
    is_changed = False  # whether `block_sigterm` has blocked the signal in this thread


_signal_mask = _SignalMask()


def block_sigterm() -> None:
    """Leave SIGTERM to the application's threads. Does nothing in a greenlet, which runs in one of those.

    An application blocks the signal while it must not die, as a Celery worker does while it holds the lock of its
    pool's queue. The kernel would deliver the signal to this thread instead, and end the process.
    """
    if not _is_in_greenlet():
        already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        _signal_mask.is_changed = signal.SIGTERM not in already_blocked


def start_thread(thread: threading.Thread) -> None:
    """Start a thread without the effect of `block_sigterm`, which the application's subprocesses would inherit."""
    if _signal_mask.is_changed:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    try:
        thread.start()
    finally:
        if _signal_mask.is_changed:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    _started.append(thread.native_id)


def wait_for_started_threads(timeout_s: float) -> None:
    """Wait up to `timeout_s` for each thread from `start_thread`. One that is stuck delays only one call."""
    native_ids = [_started.popleft() for _ in range(len(_started))]
    for native_id in native_ids:
        wait_for_exit(native_id, timeout_s)


def wait_for_exit(native_id: int | None, timeout_s: float) -> None:
    """Wait until Linux has removed a thread. Before Python 3.13, `join` returns while it is still releasing the GIL."""
    if native_id == threading.get_native_id():  # the caller itself, or one of its greenlets
        return
    clock = SystemClock()
    deadline = clock.now() + timeout_s
    while os.path.exists(f"/proc/self/task/{native_id}"):
        if clock.now() >= deadline:
            log.warning(
                "A thread of the client, such as a callback, still runs while uWSGI forks. The new worker may hang. "
                "Set uWSGI's option `lazy-apps` or `py-call-uwsgi-fork-hooks`."
            )
            return
        threading.Event().wait(_EXIT_POLL_S)


def _is_in_greenlet() -> bool:
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and greenlet.getcurrent().parent is not None


def is_patched_by_gevent(module: str) -> bool:
    """Return whether gevent has patched this module of the standard library."""
    # The function is missing while another thread is still importing gevent.
    is_module_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_module_patched is not None and bool(is_module_patched(module))


class ThreadWaiter:
    """Lets one thread wait until another wakes it. Unlike `threading.Event`, it is safe to interrupt anywhere."""

    def __init__(self) -> None:
        self._asleep = threading.Lock()
        self._asleep.acquire()

    def wait(self) -> None:
        while not self._asleep.acquire(timeout=SIGNAL_CHECK_S):
            pass

    def wake(self) -> None:
        self._asleep.release()


class GreenletWaiter:
    """Lets the greenlet that creates it wait while the others keep running. Any thread may wake it."""

    def __init__(self) -> None:
        self._hub = sys.modules["gevent"].get_hub()
        self._woken = importlib.import_module("gevent.event").Event()

    def wait(self) -> None:
        while not self._woken.is_set():
            self._woken.wait(_HUB_TIMER_S)

    def wake(self) -> None:
        if (loop := self._hub.loop) is not None:  # An interrupted caller's thread may have ended.
            loop.run_callback_threadsafe(self._woken.set)


class DaemonExecutor(ThreadPoolExecutor):
    """Runs each call in a daemon thread. The base class, which asyncio requires, stops with the main thread."""

    def __init__(self) -> None:
        super().__init__()
        self._running: set[threading.Thread] = set()

    def submit(self, function: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def call() -> None:
            try:
                future.set_result(function(*arguments, **named))
            except BaseException as error:
                future.set_exception(error)
            finally:
                self._running.discard(thread)

        thread = threading.Thread(target=call, name="raftreg client call", daemon=True)
        self._running.add(thread)
        try:
            start_thread(thread)
        except RuntimeError:  # Since Python 3.12, no thread can start in an exit handler.
            call()
        return future

    def join(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for each call in progress."""
        for thread in self._running - {threading.current_thread()}:
            thread.join(timeout_s)


class HiddenLoop:
    """Hides an event loop from all greenlets but the one inside this block. Does nothing in a real thread.

    gevent turns threads into greenlets, but asyncio records the running loop for the real thread. The application
    would see the client's loop, and Django rejects all database queries while a loop is running.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._application_loop: asyncio.AbstractEventLoop | None = None
        self._owner: object = None  # the greenlet inside the block
        self._native_thread_id = threading.get_native_id()

    def __enter__(self) -> None:
        if _is_in_greenlet():
            greenlet = sys.modules["greenlet"]
            self._owner = greenlet.getcurrent()
            self._application_loop = asyncio._get_running_loop()
            asyncio._set_running_loop(None)
            self._previous_tracer = greenlet.settrace(self._on_switch)

    def __exit__(self, *exception: object) -> None:
        if self._owner is not None:
            greenlet = sys.modules["greenlet"]
            self._owner = None
            asyncio._set_running_loop(self._application_loop)
            if greenlet.gettrace() == self._on_switch:
                greenlet.settrace(self._previous_tracer)

    def restore_tracer(self) -> None:
        """Install the tracer again if greenlet has removed it, which happens when Ctrl-C interrupts the tracer."""
        if self._owner is None:
            return
        greenlet = sys.modules["greenlet"]
        if greenlet.gettrace() is None and threading.get_native_id() == self._native_thread_id:
            greenlet.settrace(self._on_switch)
            if greenlet.getcurrent() is not self._owner and asyncio._get_running_loop() is self._loop:
                asyncio._set_running_loop(self._application_loop)

    def _on_switch(self, event: str, origin_and_target: tuple[object, object]) -> None:
        origin, target = origin_and_target
        if origin is self._owner:
            asyncio._set_running_loop(self._application_loop)
        if target is self._owner:
            self._application_loop = asyncio._get_running_loop()
            asyncio._set_running_loop(self._loop)
        if self._previous_tracer is not None:
            self._previous_tracer(event, origin_and_target)
