"""Threads that keep working after the main thread has ended, and under gevent."""

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeVar

T = TypeVar("T")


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
            thread.start()
        except RuntimeError:  # Since Python 3.12, no thread can start in an exit handler.
            call()
        return future

    def join(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for each call in progress."""
        for thread in self._running - {threading.current_thread()}:
            thread.join(timeout_s)


@contextmanager
def loop_hidden_from_other_greenlets() -> Iterator[None]:
    """Give this greenlet a running event loop of its own. Does nothing in a real thread.

    gevent turns threads into greenlets, but asyncio records the running loop for the real thread. The application
    would see the client's loop, and Django rejects all database queries while a loop is running.
    """
    greenlet = sys.modules.get("greenlet")
    if greenlet is None or greenlet.getcurrent().parent is None:
        yield
        return
    own_greenlet = greenlet.getcurrent()
    hidden_loop: asyncio.AbstractEventLoop | None = None

    def swap_loops() -> None:
        nonlocal hidden_loop
        visible_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(hidden_loop)
        hidden_loop = visible_loop

    def on_switch(event: str, origin_and_target: tuple[object, object]) -> None:
        if own_greenlet in origin_and_target:
            swap_loops()
        if previous_tracer is not None:
            previous_tracer(event, origin_and_target)

    swap_loops()
    previous_tracer = greenlet.settrace(on_switch)
    try:
        yield
    finally:
        own_greenlet = None
        swap_loops()
        if greenlet.gettrace() is on_switch:
            greenlet.settrace(previous_tracer)
