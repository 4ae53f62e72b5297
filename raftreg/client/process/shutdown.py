"""Deregisters this process's instances when it gets a stop signal.

Servers close their port on SIGTERM and only then run shutdown hooks. So this module intercepts the signal, deregisters
and drains while the server keeps serving, and then passes the signal on. A repeated signal is passed on immediately,
except for the SIGTERM that a master process forwards to its workers.
"""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, Protocol

import raftreg.client.process.gunicorn_hooks as gunicorn_hooks

log = logging.getLogger("raftreg.client")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# Handlers that are not replaced. By default, Ctrl-C raises KeyboardInterrupt, which exits the `registered` block or
# interrupts a notebook cell.
_DEFAULT_HANDLERS: Final = (None, signal.SIG_IGN, signal.default_int_handler)


class OwnInstance(Protocol):
    """A service registration of this process."""

    loop: asyncio.AbstractEventLoop

    async def leave(self, *, told: bool = False) -> None:
        """Deregister. `told` means that a signal caused it, so the port is still open."""


class _PreviousHandler(NamedTuple):
    """A signal handler that this module has replaced."""

    loop: asyncio.AbstractEventLoop | None  # None if it was installed with `signal.signal`
    handler: Any  # the loop's `asyncio.Handle`, or else the result of `signal.getsignal`


class _Interceptor:
    """A handler that knows the one it has replaced, because a later handler may wrap it."""

    def __init__(self, owner: "GracefulShutdown", previous: Any) -> None:
        self._owner = owner
        self._previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        owner = self._owner
        record = owner._previous_handlers.get(number)
        is_active = record is not None and record.handler is self._previous
        if is_active:
            owner._on_signal(number, frame)  # To pass the signal on, this drops the record.
        elif callable(self._previous):
            self._previous(number, frame)
        else:
            signal.signal(number, self._previous)
            signal.raise_signal(number)


class GracefulShutdown:
    """Tracks this process's registrations and intercepts its stop signals."""

    def __init__(self) -> None:
        self._registrations: set[OwnInstance] = set()
        self._previous_handlers: dict[int, _PreviousHandler] = {}  # by signal
        self._received_signals: set[int] = set()
        self._is_draining = False
        self._blocked_for_fork: dict[int, set[signal.Signals]] = {}  # by thread
        # Whether this process is a worker that its server's master stops with SIGTERM.
        self.has_master = False
        # Called just before a signal's default action ends the process, which skips all other cleanup.
        self.before_termination: Callable[[], None] = lambda: None

    @property
    def precedes_server(self) -> bool:
        """Whether this module has intercepted a server's SIGTERM handler."""
        previous = self._previous_handlers.get(signal.SIGTERM)
        return previous is not None and previous.handler is not signal.SIG_DFL

    @property
    def missed_signal(self) -> bool:
        """Whether uvicorn got a stop signal while the application loaded, before this module could intercept it."""
        previous = self._previous_handlers.get(signal.SIGTERM)
        if previous is None:
            return False
        # uvicorn's handler is a method of its server, and sets `should_exit`. Other handlers lack these attributes.
        server = getattr(previous.handler, "__self__", None)
        return bool(getattr(server, "should_exit", False))

    @property
    def has_postponed_signal(self) -> bool:
        return bool(self._received_signals)

    def add(self, registration: OwnInstance) -> None:
        self._registrations.add(registration)

    def remove(self, registration: OwnInstance) -> None:
        """Stop tracking a registration, and restore the signal handlers after the last one."""
        self._registrations.discard(registration)
        self.restore_if_unused()

    def restore_if_unused(self) -> None:
        """Restore the signal handlers if no registration remains. Works only in the main thread."""
        if self._registrations or threading.current_thread() is not threading.main_thread():
            return
        # A block may end during its drain. After the drain, a handler that raises would interrupt the cleanup that
        # follows the block, so it gets its signal now. The default action would skip that cleanup, and stays postponed.
        due = [
            number
            for number, previous in self._previous_handlers.copy().items()
            if number in self._received_signals and previous.handler is not signal.SIG_DFL
        ]
        self._restore_handlers()
        self._received_signals.difference_update(due)
        for number in due:
            signal.raise_signal(number)

    def come_first(self, *, without_handler: bool = False) -> None:
        """Install this module's signal handlers in front of the current ones. Works only in the main thread.

        With `without_handler`, also intercept signals that have no handler, as under Flask's `app.run()`. Synchronous
        code passes it before the background loop registers, so that no signal can come in between.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        if not self._registrations and not without_handler:
            return
        loop = asyncio._get_running_loop()
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            loop_handler = _loop_handler(loop, number)
            if loop_handler is not None and loop is not None:
                if loop_handler._callback != self._on_signal:
                    self._previous_handlers[number] = _PreviousHandler(loop, loop_handler)
                    loop.add_signal_handler(number, self._on_signal, number)
                continue
            if handler in _DEFAULT_HANDLERS or isinstance(handler, _Interceptor):
                continue
            if _is_replaceable(handler, loop) or (without_handler and _is_unhandled(number)):
                self._previous_handlers[number] = _PreviousHandler(loop=None, handler=handler)
                _set_handler(number, _Interceptor(self, handler))

    def block_for_fork(self) -> None:
        """Hold back the intercepted signals. Python would drop one that reaches the child before `forget` has run."""
        if self._previous_handlers:
            already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
            self._blocked_for_fork[threading.get_ident()] = set(_SIGNALS) - already_blocked

    def unblock_after_fork(self) -> None:
        """Undo `block_for_fork`."""
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._blocked_for_fork.pop(threading.get_ident(), ()))

    def forget(self) -> None:
        """In a forked child, drop the parent's registrations and signals, and stop intercepting.

        Otherwise SIGTERM would not end a child that is busy outside Python. The handlers of an event loop stay,
        because setting one would send the child's signals to the parent's loop.
        """
        self._registrations.clear()
        self._received_signals.clear()
        self._is_draining = False
        self.has_master = False
        try:
            for number, previous in list(self._previous_handlers.items()):
                if previous.loop is None:
                    self._restore_handler(number)
        finally:
            self.unblock_after_fork()

    def _on_signal(self, number: int, frame: FrameType | None = None) -> None:
        """Handle a signal: start deregistration the first time, and pass it on the second time."""
        if number == signal.SIGTERM and self.has_master and self._is_draining and self._registrations:
            return  # systemd signals all processes of a server, and then the master signals its workers too.
        if number in self._received_signals or not self._registrations:
            self._received_signals.clear()
            self._restore_handlers()
            try:
                # A second signal during the drain must not wait for anything.
                if not self._is_draining and _ends_process(number):
                    self.before_termination()
            finally:
                signal.raise_signal(number)
            return
        self._received_signals.add(number)
        if len(self._received_signals) == 1:  # Ctrl-C reaches a worker, and then its parent sends SIGTERM.
            self._is_draining = True
            registrations = list(self._registrations)
            asyncio.run_coroutine_threadsafe(self._end(registrations, number), registrations[0].loop)

    async def _end(self, registrations: Sequence[OwnInstance], number: int) -> None:
        """Deregister each instance on its own event loop, then pass the signal on to the server."""
        leaving = [asyncio.run_coroutine_threadsafe(one.leave(told=True), one.loop) for one in registrations]
        try:
            for result in await asyncio.gather(*map(asyncio.wrap_future, leaving), return_exceptions=True):
                if result is not None:
                    log.error("cannot deregister an instance, so it expires with its TTL", exc_info=result)
        finally:
            # The block may end during the drain, and its event loop with it. The program must still get the signal.
            self._is_draining = False
            self._pass_on(number)

    def _pass_on(self, number: int) -> None:
        """Send the signal again, unless a second one was passed on already."""
        if number not in self._received_signals:
            return
        if not self._previous_handlers:
            self._received_signals.clear()  # The last block has ended, so `_on_signal` will not do this.
        # `_on_signal` takes this for a repeated signal, and passes it to the server's handler.
        os.kill(os.getpid(), number)

    def _restore_handlers(self) -> None:
        """Restore the previous handlers, except where ours has since been replaced.

        Main thread only. Signal handlers always run there, although under gevent `threading` may report a greenlet.
        """
        for number in list(self._previous_handlers):
            self._restore_handler(number)

    def _restore_handler(self, number: int) -> None:
        previous = self._previous_handlers.get(number)
        if previous is None:
            return  # A signal has interrupted the caller, and has restored all handlers.
        loop, handler = previous
        if loop is None:
            if isinstance(signal.getsignal(number), _Interceptor):
                _set_handler(number, handler)
        elif (current := _loop_handler(loop, number)) is not None and current._callback == self._on_signal:
            loop.add_signal_handler(number, handler._callback, *handler._args)
        self._previous_handlers.pop(number, None)


def _ends_process(number: int) -> bool:
    """Return whether raising the signal is sure to end this process. A container's first process ignores it."""
    is_blocked = number in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    return signal.getsignal(number) is signal.SIG_DFL and not is_blocked and os.getpid() != 1


def _set_handler(number: int, handler: Any) -> None:
    signal.signal(number, handler)
    gunicorn_hooks.restore_restart_flag(number, is_intercepted=isinstance(handler, _Interceptor))


def _is_replaceable(handler: Any, loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return whether this module can safely replace a Python signal handler.

    It cannot replace uvloop's, which hides its callback. Without a loop, the default action is left alone, because the
    main thread may never return to Python to run a handler.
    """
    if loop is None:
        return callable(handler)
    is_method_of_loop = getattr(handler, "__self__", None) is loop
    return not is_method_of_loop


def _is_unhandled(number: int) -> bool:
    """Return whether the signal has its default action. Python does not see handlers that a C program sets later."""
    try:
        status = Path("/proc/self/status").read_bytes()
    except OSError:
        return signal.getsignal(number) is signal.SIG_DFL
    for line in status.split(b"\n"):
        name, _, value = line.partition(b":")
        if name == b"SigCgt":
            caught_signals = int(value, 16)  # a mask whose lowest bit stands for signal 1
            return not caught_signals & (1 << (number - 1))
    return True


def _loop_handler(loop: asyncio.AbstractEventLoop | None, number: int) -> Any:
    """Return the event loop's handler for a signal. asyncio has no public API for this, and uvloop hides it."""
    return getattr(loop, "_signal_handlers", {}).get(number)


stopping: Final = GracefulShutdown()
os.register_at_fork(
    before=stopping.block_for_fork,
    after_in_parent=stopping.unblock_after_fork,
    after_in_child=stopping.forget,
)
