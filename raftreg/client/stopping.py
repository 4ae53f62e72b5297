"""Ends the registrations of a process before its server hears that it shall end.

Servers close their port as soon as they get SIGTERM, and run the hooks of their programs afterwards. So this module
comes before their handler: the first signal ends the registrations, while the server goes on serving. Then the server
gets the signal. If the same signal comes again meanwhile, the server gets it at once.
"""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final, Protocol

log = logging.getLogger("raftreg.client")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# Ctrl-C without a server's handler raises KeyboardInterrupt, which ends the body of `registered`, or a notebook's cell.
_LEFT_ALONE: Final = (None, signal.SIG_IGN, signal.default_int_handler)


class OwnInstance(Protocol):
    """An instance of this process in the registry."""

    loop: asyncio.AbstractEventLoop

    async def leave(self, *, told: bool = False) -> None:
        """End it. `told`: by a signal, so the port is still open."""


class Stopping:
    """The registrations of this process, and the signals that end it."""

    def __init__(self) -> None:
        self._registrations: set[OwnInstance] = set()
        self._former: dict[int, tuple[asyncio.AbstractEventLoop | None, Any]] = {}
        self._heard: set[int] = set()

    @property
    def precedes_server(self) -> bool:
        """Whether a handler of the server gets SIGTERM after this module."""
        return self._former.get(signal.SIGTERM, (None, signal.SIG_DFL))[1] is not signal.SIG_DFL

    def add(self, registration: OwnInstance) -> None:
        """End this one before the server."""
        self._registrations.add(registration)

    def remove(self, registration: OwnInstance) -> None:
        """Forget one that has ended."""
        self._registrations.discard(registration)
        if not self._registrations and threading.current_thread() is threading.main_thread():
            self._let_go()

    def come_first(self, *, without_handler: bool = False) -> None:
        """Take the place of the handlers that the process has now. Python allows that in the main thread alone.

        `without_handler`: also handle signals that would end the process at once, as under Flask's `app.run()`.
        """
        if threading.current_thread() is not threading.main_thread() or not self._registrations:
            return
        loop = asyncio._get_running_loop()
        for number in _SIGNALS:
            handler, of_loop = signal.getsignal(number), _of_loop(loop, number)
            if of_loop is not None and loop is not None:
                if of_loop._callback != self._hear:
                    self._former[number] = loop, of_loop
                    loop.add_signal_handler(number, self._hear, number)
            elif handler not in (*_LEFT_ALONE, self._hear) and (
                _is_known(handler, loop) or (without_handler and _is_unhandled(number))
            ):
                self._former[number] = None, handler
                signal.signal(number, self._hear)

    def forget(self) -> None:
        """Let go of the parent's registrations in a child."""
        self._registrations.clear()

    def _hear(self, number: int, frame: FrameType | None = None) -> None:
        """End the registrations at the first signal, whatever the process does now."""
        if number in self._heard or not self._registrations:
            self._heard.clear()
            self._let_go()
            signal.raise_signal(number)
            return
        self._heard.add(number)
        if len(self._heard) == 1:  # Ctrl-C reaches a worker, and then its parent sends SIGTERM.
            registrations = list(self._registrations)
            asyncio.run_coroutine_threadsafe(self._end(registrations, number), registrations[0].loop)

    async def _end(self, registrations: Sequence[OwnInstance], number: int) -> None:
        """End all registrations, each on its own loop. Then let the server have the signal."""
        leaving = [asyncio.run_coroutine_threadsafe(one.leave(told=True), one.loop) for one in registrations]
        for result in await asyncio.gather(*map(asyncio.wrap_future, leaving), return_exceptions=True):
            if result is not None:
                log.error("an instance ends with its TTL", exc_info=result)
        if number in self._heard:
            os.kill(os.getpid(), number)

    def _let_go(self) -> None:
        """Put the former handlers back, except where another one has replaced this one.

        For the main thread. A signal handler always runs there, although under gevent `threading` may name a greenlet.
        """
        for number, (loop, handler) in self._former.items():
            if loop is None:
                if signal.getsignal(number) == self._hear:
                    signal.signal(number, handler)
            elif (present := _of_loop(loop, number)) is not None and present._callback == self._hear:
                loop.add_signal_handler(number, handler._callback, *handler._args)
        self._former.clear()


def _is_known(handler: Any, loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return whether a handler of Python can be replaced by this module.

    uvloop has one of its own, and hides what that calls. Without a loop, a process that has no handler ends at once:
    its main thread may never return to Python.
    """
    return getattr(handler, "__self__", 0) is not loop if loop is not None else callable(handler)


def _is_unhandled(number: int) -> bool:
    """Return whether the signal has its default action. Python does not see handlers that a C program sets later."""
    try:
        status = Path("/proc/self/status").read_bytes()
    except OSError:
        return signal.getsignal(number) is signal.SIG_DFL
    return not int(status.partition(b"\nSigCgt:")[2].partition(b"\n")[0] or b"0", 16) >> (number - 1) & 1


def _of_loop(loop: asyncio.AbstractEventLoop | None, number: int) -> Any:
    """Return the loop's own handler of a signal. asyncio has no public name for it, and uvloop hides it."""
    return getattr(loop, "_signal_handlers", {}).get(number)


stopping: Final = Stopping()
os.register_at_fork(after_in_child=stopping.forget)
