"""Runs the client's event loop under gevent, which turns its thread into a greenlet of the application's thread."""

import asyncio
import importlib
import selectors
import sys
import threading
from contextlib import suppress
from typing import Final

from raftreg.clock import unpatched_monotonic

_HUB_TIMER_S: Final = 60.0  # Without a pending timer, gevent takes a wait for another thread for a deadlock.


def is_in_greenlet() -> bool:
    """Return whether the caller runs in a greenlet other than the main one of its thread."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and greenlet.getcurrent().parent is not None


def is_patched_by_gevent(module: str) -> bool:
    """Return whether gevent has patched this module of the standard library."""
    # The function is missing while another thread is still importing gevent.
    is_module_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_module_patched is not None and bool(is_module_patched(module))


def check_gevent_patches() -> None:
    """Raise RuntimeError if gevent has patched only one of threads and selectors."""
    if is_patched_by_gevent("selectors") and not is_patched_by_gevent("threading"):
        # gevent ties selectors and sockets to one real thread, and leaks descriptors for each thread that ends.
        raise RuntimeError(
            "The synchronous client needs gevent to patch threads too. "
            "Call `monkey.patch_all()` without `thread=False`."
        )
    if is_patched_by_gevent("threading") and not is_patched_by_gevent("selectors"):
        # The loop would be a greenlet whose selector blocks all others.
        raise RuntimeError(
            "The synchronous client needs gevent to patch selectors too. "
            "Call `monkey.patch_all()` without `select=False`."
        )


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


class GeventAwareLoop(asyncio.SelectorEventLoop):
    """An event loop that can begin in a thread, and continue in a greenlet once gevent has patched."""

    _selector: selectors.BaseSelector  # asyncio's own attribute, for which it has no public API

    def time(self) -> float:
        """Avoid `time.monotonic`. If an application's test freezes it, no timeout or pause would ever end."""
        return unpatched_monotonic()

    def run_in_greenlet(self) -> None:
        """Like `run_forever`, but pass the exceptions of signal handlers to the main greenlet, and keep running."""
        gevent = sys.modules["gevent"]
        self.update_selector()
        forwarded: BaseException | None = None
        while True:
            try:
                self.run_forever()
                return
            except gevent.GreenletExit:
                raise
            except gevent.Timeout:
                continue  # An earlier `select` was interrupted before it could cancel its timeout.
            except BaseException as error:
                if error is forwarded:
                    continue  # Each task that awaits the interrupted one raises the exception again.
                forwarded = error
                # A signal handler raises in whichever greenlet is running. The exception is meant for the main
                # greenlet, which still needs this loop to leave its blocks.
                gevent.kill(gevent.get_hub().parent, error)
                self._replace_selector()  # An interrupted `select` can leave gevent's selector inconsistent.

    def update_selector(self) -> None:
        """Replace a selector from before gevent's patches, which would block all greenlets of its thread."""
        if type(self._selector) is not selectors.DefaultSelector:
            self._replace_selector()

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the current selector."""
        descriptors = [key.fd for key in self._selector.get_map().values()]
        if hasattr(self._selector, "fileno"):  # epoll and kqueue have a descriptor of their own
            descriptors.append(self._selector.fileno())
        return descriptors

    def _replace_selector(self) -> None:
        previous = self._selector
        selector = selectors.DefaultSelector()
        for key in previous.get_map().values():
            with suppress(ValueError):  # An interrupted `connect` closes its socket without unregistering it.
                selector.register(key.fileobj, key.events, key.data)
        self._selector = selector
        previous.close()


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
        if is_in_greenlet():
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
