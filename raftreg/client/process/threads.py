"""The client's threads, which outlive the main thread, leave SIGTERM to the application, and let it fork safely."""

import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final, TypeVar
from weakref import WeakSet

from raftreg.client.process.greenlets import is_in_greenlet
from raftreg.clock import SystemClock

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_EXIT_POLL_S: Final = 0.001
# A signal that arrives just before a wait, or in another thread, is handled only when the wait ends.
SIGNAL_CHECK_S: Final = 1.0

# The native IDs of the latest threads of all groups. `threading` forgets a thread before it has exited.
_started: deque[int | None] = deque(maxlen=100)


class _SignalMask(threading.local):
    is_changed = False  # whether `block_sigterm` has blocked the signal in this thread


_signal_mask = _SignalMask()


def block_sigterm() -> None:
    """Leave SIGTERM to the application's threads. Does nothing in a greenlet, which runs in one of those.

    An application blocks the signal while it must not die, as a Celery worker does while it holds the lock of its
    pool's queue. The kernel would deliver the signal to this thread instead, and end the process.
    """
    if not is_in_greenlet():
        already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        _signal_mask.is_changed = signal.SIGTERM not in already_blocked


@contextmanager
def sigterm_unblocked() -> Iterator[None]:
    """Suspend `block_sigterm`. A new thread would inherit it, and pass it on to the application's subprocesses."""
    if _signal_mask.is_changed:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    try:
        yield
    finally:
        if _signal_mask.is_changed:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _close_django_connections() -> None:
    """Django opens database connections for each thread, but closes them only after a request."""
    connections: Any = getattr(sys.modules.get("django.db"), "connections", None)
    # Django caches `settings` at its first use of a database. Before that, reading them may fail.
    if connections is not None and "settings" in vars(connections):
        connections.close_all()


class ThreadGroup:
    """Daemon threads for which a fork waits."""

    def __init__(self) -> None:
        self._threads: set[threading.Thread] = set()
        # Nobody waits for a thread that has called `join`, or two callbacks that fork would wait for each other.
        self._joiners: WeakSet[threading.Thread] = WeakSet()

    def start(self, function: Callable[[], object], name: str) -> None:
        """Call a function in a new thread. Raises RuntimeError if none can start."""

        # Either thread may run first, so both add the new one. Adding it earlier would let `join` find it unstarted.
        def run() -> None:
            self._threads.add(thread)
            try:
                function()
            finally:
                _close_django_connections()

        thread = threading.Thread(target=run, name=name, daemon=True)
        with sigterm_unblocked():
            thread.start()
        # Unlike iteration, the copy is safe while other threads change the set.
        ended = [other for other in self._threads.copy() if not other.is_alive()]
        self._threads.difference_update(ended)
        self._threads.add(thread)
        _started.append(thread.native_id)

    def join(self, timeout_s: float) -> bool:
        """Return whether all other threads have ended in time. One that is stuck delays only one call."""
        clock = SystemClock()
        deadline = clock.now() + timeout_s
        have_ended = True
        self._joiners.add(threading.current_thread())
        while others := [thread for thread in self._threads.copy() if thread not in self._joiners]:
            thread = others.pop()
            thread.join(max(0.0, deadline - clock.now()))
            have_ended = have_ended and not thread.is_alive()
            self._threads.discard(thread)  # Only now, because another thread may be forking too.
        return have_ended

    def forget(self) -> None:
        """In a forked child, drop the parent's threads."""
        self._threads.clear()


# They run the application's callbacks, validators and `ready` functions.
application_threads: Final = ThreadGroup()


def wait_for_started_threads(timeout_s: float) -> None:
    """Wait up to `timeout_s` for each thread of all groups. One that is stuck delays only one call."""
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
                "Set uWSGI's option `lazy-apps`."
            )
            return
        threading.Event().wait(_EXIT_POLL_S)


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


class DaemonExecutor(ThreadPoolExecutor):
    """Runs each call in a daemon thread. The base class, which asyncio requires, stops with the main thread.

    If no thread can start, `submit` makes the call itself. That happens at the process's limit of tasks, and since
    Python 3.12 in an exit handler. For a function that may block for long, set `raises_at_task_limit`.
    """

    def __init__(self, group: ThreadGroup, *, raises_at_task_limit: bool = False) -> None:
        super().__init__()
        self._group = group
        self._raises_at_task_limit = raises_at_task_limit

    def submit(self, function: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def call() -> None:
            try:
                future.set_result(function(*arguments, **named))
            except (Exception, KeyboardInterrupt, SystemExit) as error:
                future.set_exception(error)
            except BaseException as error:
                # One such as `gevent.Timeout` would pass all handlers of the waiting task, and end it without a word.
                ordinary = RuntimeError(f"The function raised {type(error).__name__}")
                ordinary.__cause__ = error
                future.set_exception(ordinary)

        try:
            self._group.start(call, "raftreg client call")
        except RuntimeError as error:
            is_at_task_limit = "can't start new thread" in str(error)  # It has no exception class.
            if is_at_task_limit and self._raises_at_task_limit:
                raise
            call()
        return future
