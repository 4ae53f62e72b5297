"""A background event loop thread, shared by all synchronous clients of a process.

It works alongside any other event loop, such as Jupyter's. It is paused during a fork, so that none of its threads is
at work, and the child starts a new loop. Under gevent it is a greenlet, which needs no pause.
"""

import asyncio
import atexit
import importlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

import raftreg.client.process.gunicorn_hooks as gunicorn_hooks

# Its fork hooks must be registered first, or the loop's new thread would inherit the signals that they block.
import raftreg.client.process.shutdown  # noqa: F401
import raftreg.client.process.uwsgi_hooks as uwsgi_hooks
from raftreg.client.process.greenlets import (
    GeventAwareLoop,
    GreenletWaiter,
    HiddenLoop,
    check_gevent_patches,
    is_in_greenlet,
    is_patched_by_gevent,
)
from raftreg.client.process.threads import (
    DaemonExecutor,
    ThreadGroup,
    ThreadWaiter,
    application_threads,
    block_sigterm,
    wait_for_exit,
    wait_for_started_threads,
)

log = logging.getLogger("raftreg.client")

T = TypeVar("T")

_JOIN_S: Final = 1.0  # how long a fork waits for a DNS lookup or file I/O
# How long a fork waits for callbacks, validators and `ready`, which may import modules or connect to a database.
_APPLICATION_JOIN_S: Final = 5.0
_EXIT_JOIN_S: Final = 1.0  # how long the program's exit waits for those
# How long a fork and the loop wait for each other. A longer pause of the loop could lose a lock.
_PAUSE_S: Final = 3.0


class _BlockingCall(Generic[T]):
    """A coroutine for which a thread waits. That thread calls `result`, and the loop calls all other methods.

    An exception from a signal handler can leave the lock inside a `Future` acquired, which would block the loop
    forever. So the thread touches the future only after the loop is done with it.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], waiter: ThreadWaiter | GreenletWaiter) -> None:
        self._coroutine = coroutine
        self._task: asyncio.Task[T] | None = None
        self._outcome: Future[T] = Future()
        self._waiter = waiter

    def result(self) -> T:
        self._waiter.wait()
        return self._outcome.result()

    def start(self) -> None:
        self._task = asyncio.create_task(self._coroutine)
        self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _finish(self, task: asyncio.Task[T]) -> None:
        self._task = None
        # `run_in_greenlet` has passed these two to the main greenlet. If the caller raised them too, gevent would
        # pass them on again, and interrupt the application's cleanup.
        if task.cancelled() or isinstance(task.exception(), KeyboardInterrupt | SystemExit):
            self._outcome.cancel()
        elif (error := task.exception()) is not None:
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(task.result())
        self._waiter.wake()


def _create_loop() -> GeventAwareLoop:
    """Create a loop without asyncio's debug message. A log handler that reads a setting would need this loop."""

    def is_other_message(record: logging.LogRecord) -> bool:
        return record.module != "selector_events" or record.funcName != "__init__"

    # uWSGI's spooler replaces descriptor 0, so the loop must not get it.
    if (placeholder := os.open(os.devnull, os.O_RDONLY)) != 0:
        os.close(placeholder)
    asyncio_log = logging.getLogger("asyncio")
    asyncio_log.addFilter(is_other_message)
    try:
        return GeventAwareLoop()
    finally:
        asyncio_log.removeFilter(is_other_message)


def _warn_if_greenlets_do_not_run() -> None:
    if is_patched_by_gevent("threading") and uwsgi_hooks.blocks_greenlets():
        log.warning(
            "gevent has patched threads, but uWSGI runs no greenlets in an idle worker. The client then sends no "
            "heartbeats and misses changes. Set uWSGI's option `gevent`, or remove `monkey.patch_all()`."
        )


class _Parking:
    """Holds up the loop during a fork. A signal handler can run anywhere in the fork, even inside `Event.set`."""

    def __init__(self) -> None:
        self.forking_thread = threading.get_ident()
        self._arriving = threading.Lock()
        self._staying = threading.Lock()
        self._arriving.acquire()
        self._staying.acquire()

    def stay(self) -> None:
        """Block the loop until `end`, which an exception from a signal handler can skip."""
        self._arriving.release()
        self._staying.acquire(timeout=_PAUSE_S)

    def wait_for_loop(self) -> None:
        self._arriving.acquire(timeout=_PAUSE_S)

    def end(self) -> None:
        with suppress(RuntimeError):  # It has ended already.
            self._staying.release()


class LoopThread:
    """Runs coroutines on the background loop for other threads."""

    # Finalizers need this when the globals of this module are already gone.
    _is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self) -> None:
        check_gevent_patches()
        self._loop = _create_loop()
        self._executor_threads = ThreadGroup()
        self._loop.set_default_executor(DaemonExecutor(self._executor_threads))
        self._closing: set[Callable[[], Coroutine[Any, Any, None]]] = set()
        self.pid = os.getpid()
        self._stuck_thread: threading.Thread | None = None  # one that `stop` has given up waiting for
        self._parking: _Parking | None = None  # exists while the loop is parked
        self._stops = 0  # A thread may run the loop until this count changes.
        self._stops_at_start = 0  # the count with which the thread that runs the loop was started
        self.start()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on this loop."""
        return asyncio._get_running_loop() is self._loop

    @property
    def is_usable(self) -> bool:
        """Whether the loop's thread exists. A fork does not copy it, and it ends after the exit handlers."""
        return not self._is_finalizing() and self.pid == os.getpid()

    @property
    def native_id(self) -> int | None:
        """The kernel's ID of the thread that runs the loop, or ran it last."""
        return self._thread.native_id

    def start(self) -> None:
        """Run the loop in a new thread."""
        _subscribe_to_gevent()
        self.is_greenlet = is_patched_by_gevent("threading")
        self._hidden_loop = HiddenLoop(self._loop)
        self._thread = threading.Thread(
            target=self._run_loop, args=(self._stops, self._stuck_thread), name="raftreg client", daemon=True
        )
        self._thread.start()

    def _run_loop(self, stops: int, predecessor: threading.Thread | None) -> None:
        block_sigterm()
        if predecessor is not None:
            predecessor.join()
        if stops != self._stops:
            return  # The predecessor may have consumed the request to stop.
        self._stops_at_start = stops
        with self._hidden_loop:
            if self.is_greenlet:
                self._loop.run_in_greenlet()
            else:
                self._loop.run_forever()

    def stop(self) -> None:
        """Pause the loop and join its threads. Pending tasks resume after `start`."""
        self._stops += 1
        self.call_soon(self._stop_if_requested)
        # The loop may be inside a log handler whose lock an earlier fork hook has taken, as loguru's does.
        self._thread.join(_PAUSE_S)
        self._stuck_thread = self._thread if self._thread.is_alive() else None
        self._executor_threads.join(_JOIN_S)

    def park(self) -> None:
        """Like `stop`, but keep the thread. At the limit of tasks, a forked child would take its place for good."""
        self._parking = _Parking()
        self.call_soon(self._parking.stay)
        self._parking.wait_for_loop()
        self._executor_threads.join(_JOIN_S)

    def resume(self) -> None:
        """Undo `park` or `stop`."""
        if self._parking is None:
            self.start()
        else:
            self._parking.end()
            self._parking = None

    def _stop_if_requested(self) -> None:
        if self._stops_at_start != self._stops:  # Otherwise the request was meant for an earlier thread.
            self._loop.stop()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function on the loop, before any coroutine that is submitted later."""
        self._loop.call_soon_threadsafe(function)

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine without waiting for it."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Return the result of a coroutine. An exception in the calling thread, such as Ctrl-C, cancels it."""
        self._hidden_loop.restore_tracer()
        if self.is_current:
            coroutine.close()
            raise RuntimeError("a synchronous client cannot be used inside a callback of the client")
        if sys.is_finalizing():
            coroutine.close()
            raise RuntimeError("Python has already stopped the client's thread. Use `atexit` for this call.")
        if (parking := self._parking) is not None and parking.forking_thread == threading.get_ident():
            parking.end()  # The caller is a signal handler, for which the fork would wait forever.
        if is_patched_by_gevent("threading"):
            # The waiter comes first, because two threads that each create gevent's first hub can deadlock.
            call = _BlockingCall(coroutine, GreenletWaiter())
            # gevent may have been imported too late for `_subscribe_to_gevent`.
            self.call_soon(self._loop.update_selector)
        else:
            call = _BlockingCall(coroutine, ThreadWaiter())
        try:
            self.call_soon(call.start)
            return call.result()
        except BaseException:
            self.call_soon(call.cancel)
            raise

    def at_exit(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Register a coroutine function to run at process exit."""
        self._closing.add(close)

    def not_at_exit(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Undo `at_exit`."""
        self._closing.discard(close)

    def close(self) -> None:
        """Close the clients that are still open. The loop keeps running, since later exit handlers may use them."""
        for close in list(self._closing):
            self.run(close())

    def abandon(self) -> None:
        """In a forked child, drop the parent's connections without affecting the parent.

        The sockets and the selector are shared with the parent, so their descriptors are redirected to /dev/null.
        """
        if self.is_greenlet:
            # Unlike a thread, a greenlet survives the fork. Block it before it runs any of the parent's callbacks.
            self._loop._ready.clear()  # type: ignore[attr-defined]  # asyncio has no public API for this
            never_set = threading.Event()
            self.call_soon(never_set.wait)
        devnull = os.open(os.devnull, os.O_RDWR)
        for descriptor in self._loop.descriptors():
            os.dup2(devnull, descriptor, inheritable=False)
        os.close(devnull)
        # A daemon closes and reuses all descriptors, so waking this loop would write to one of its sockets.
        self._loop._csock.detach()  # type: ignore[attr-defined]  # asyncio has no public API for this
        for task in asyncio.all_tasks(self._loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # as asyncio does for tasks that it drops


class _CallerState(threading.local):
    is_here = False  # whether this thread is running a coroutine outside the event loop


class _Pause:
    """Suspends the coroutine, so that `called_here` regains control."""

    def __await__(self) -> Generator[None, None, None]:
        yield


_caller_state = _CallerState()


async def on_loop() -> None:
    """Make `called_here` start its coroutine again on the event loop. Otherwise do nothing."""
    if _caller_state.is_here:
        await _Pause()


class _Process:
    """The background loop of one process."""

    def __init__(self) -> None:
        self.loop_thread: LoopThread | None = None
        self.lock = threading.RLock()
        self.fork_depth = 0  # Under uWSGI, `os.fork` runs the hooks twice: from Python and from C.

    def start_loop_thread(self) -> LoopThread:
        with self.lock:
            if self.loop_thread is None:
                self.loop_thread = LoopThread()
                _warn_if_greenlets_do_not_run()
            return self.loop_thread


# By process ID, which also reveals a fork that ran no hooks.
_processes: dict[int, _Process] = {}
# Finalizing an ancestor's loop would close connections that the ancestor uses.
_abandoned: list[_Process] = []


def _this_process() -> _Process:
    pid = os.getpid()
    return _processes.get(pid) or _processes.setdefault(pid, _Process())


def shared_loop_thread() -> LoopThread:
    """Return this process's background loop, starting it on first use."""
    process = _this_process()
    return process.loop_thread or process.start_loop_thread()


def is_on_shared_loop() -> bool:
    """Return whether the caller runs on the background loop, and not on an event loop of the application."""
    loop_thread = _this_process().loop_thread
    return loop_thread is not None and loop_thread.is_current


def _before_fork() -> None:
    """Let callbacks and `ready` return, and pause the loop. A lock that they hold would never be free in the child."""
    process = _this_process()
    # Under gevent, servers fork in the main greenlet. Any other is probably starting a subprocess, and must not wait:
    # Python would ignore its `gevent.Timeout` inside this hook.
    if process.loop_thread is None or (is_patched_by_gevent("threading") and is_in_greenlet()):
        _pause_loop()
        return
    try:
        # This comes before the pause, since they may need the loop.
        have_ended = application_threads.join(_APPLICATION_JOIN_S)
    finally:
        _pause_loop()  # Python forks even if a signal has interrupted this hook.
    # The loop may have started another meanwhile.
    if not application_threads.join(_JOIN_S) or not have_ended:
        # This runs after the fork, because another fork hook may hold the lock of a log handler.
        process.loop_thread.call_soon(_warn_of_running_function)


def _warn_of_running_function() -> None:
    log.warning(
        "A callback or `ready` still runs while this process forks. If it holds a lock or imports a module, the "
        "child may hang. Let it return sooner, or load the application in each worker."
    )


def _pause_loop(*, ends_thread: bool = False) -> None:
    """Pause the loop. The lock stays held until `_after_in_parent`, so that no thread starts a loop meanwhile.

    The thread must end for gevent's patching, and for a fork by uWSGI's master; see `_before_uwsgi_fork`.

    A greenlet is not paused. Waiting for it would let other greenlets fork inside this hook, and Python would ignore
    a `gevent.Timeout` that expires here.
    """
    process = _this_process()
    process.lock.acquire()
    process.fork_depth += 1
    if process.fork_depth == 1 and process.loop_thread is not None and not process.loop_thread.is_greenlet:
        if ends_thread or (uwsgi_hooks.is_active() and not uwsgi_hooks.is_worker()):
            process.loop_thread.stop()
        else:
            process.loop_thread.park()


def _before_uwsgi_fork() -> None:
    """Pause the loop, and let all threads of the client exit.

    Unlike `os.fork`, uWSGI does not reset the GIL in the child. If a thread holds, awaits or is releasing the GIL at
    the fork, the worker hangs, perhaps much later.
    """
    process = _this_process()
    if uwsgi_hooks.is_worker() or process.fork_depth or process.loop_thread is None:
        _before_fork()  # This fork comes from Python, or the client has no threads.
        return
    _before_fork()
    wait_for_started_threads(_JOIN_S)
    wait_for_exit(process.loop_thread.native_id, _JOIN_S)


def _after_in_parent() -> None:
    process = _this_process()
    process.fork_depth -= 1
    try:
        if process.fork_depth or process.loop_thread is None:
            return
        if not process.loop_thread.is_greenlet:
            process.loop_thread.resume()
        if is_patched_by_gevent("threading"):
            gunicorn_hooks.let_master_run_greenlets()
    finally:
        process.lock.release()


def _after_in_child() -> None:
    application_threads.forget()
    for pid, ancestor in list(_processes.items()):
        if pid == os.getpid() and not ancestor.fork_depth:
            continue  # An earlier fork hook has used the client in this child.
        del _processes[pid]
        _abandoned.append(ancestor)
        # The descriptors of an earlier ancestor may have been closed and reused since.
        if ancestor.fork_depth and ancestor.loop_thread is not None:
            ancestor.loop_thread.abandon()


def _subscribe_to_gevent() -> None:
    """Have gevent report a later `patch_all`. gunicorn imports gevent before it loads the application."""
    may_patch = "gevent" in sys.modules or uwsgi_hooks.patches_with_gevent()
    if may_patch and not is_patched_by_gevent("threading"):
        subscribers = importlib.import_module("gevent.events").subscribers
        if _pause_while_gevent_patches not in subscribers:
            subscribers.append(_pause_while_gevent_patches)


def _pause_while_gevent_patches(event: object) -> None:
    """Pause the loop as for a fork, so that it continues as a greenlet. Patching breaks threads that are running."""
    events = sys.modules["gevent.events"]
    if isinstance(event, events.GeventWillPatchAllEvent):
        # In a forked child, the short-lived thread that resumes callbacks could otherwise come to own the greenlet.
        if not is_patched_by_gevent("selectors"):
            shared_loop_thread()
        _pause_loop(ends_thread=True)
    elif isinstance(event, events.GeventDidPatchAllEvent):
        _after_in_parent()
        _warn_if_greenlets_do_not_run()


def _at_exit() -> None:
    loop_thread = _this_process().loop_thread
    if loop_thread is not None:
        loop_thread.close()
    # Before Python 3.14, ending a daemon thread inside an extension such as pydantic's aborts the process.
    application_threads.join(_EXIT_JOIN_S)


os.register_at_fork(before=_before_fork, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
if uwsgi_hooks.is_active() and not uwsgi_hooks.is_worker():
    uwsgi_hooks.register_at_fork(_before_uwsgi_fork, _after_in_parent, _after_in_child)
atexit.register(_at_exit)
