"""Keeps the application's logging code from stopping the client's heartbeats, watches and lock renewals.

Handlers, filters and record factories may raise. Handlers may also block, so those of the background loop's messages
run in another thread.
"""

import asyncio
import atexit
import contextvars
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftreg.client.process.loop_thread import is_on_shared_loop

log = logging.getLogger("raftreg.client")

# The loop waits this long for a handler, so that a fast one has a message before the call that caused it returns.
_WAIT_S: Final = 0.1
_EXIT_WAIT_S: Final = 2.0
_BACKLOG_MAX: Final = 10_000  # records; a handler that hangs must not use up the memory


class _Backlog:
    """The records of one process's background loop, in order. A thread delivers them, and ends when none is left."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._lock = threading.RLock()  # The garbage collector may log inside a block that holds it.
        self._deliveries: deque[Callable[[], None]] = deque()
        self._dropped = 0
        self._emptied: threading.Event | None = None  # exists while the thread runs

    def add(self, record: logging.LogRecord) -> None:
        """Queue a record. Waits briefly for its delivery, unless an earlier one is still being delivered."""
        # Filters may read context variables, such as the ID of the request that has called the client.
        delivery = partial(contextvars.copy_context().run, _call_handlers_in_background, record)
        with self._lock:
            if len(self._deliveries) >= _BACKLOG_MAX:
                self._deliveries.popleft()
                self._dropped += 1
            self._deliveries.append(delivery)
            if self._emptied is not None:
                return
            emptied = self._emptied = threading.Event()
        asyncio.get_running_loop().run_in_executor(None, self._deliver, emptied)
        if record.levelno > logging.DEBUG:  # Each request has debug messages, whose waits would add up.
            emptied.wait(_WAIT_S)

    def flush(self, timeout_s: float) -> None:
        if (emptied := self._emptied) is not None:
            emptied.wait(timeout_s)

    def _deliver(self, emptied: threading.Event) -> None:
        while True:
            with self._lock:
                if not self._deliveries:
                    self._emptied = None
                    break
                delivery = self._deliveries.popleft()
                dropped = self._dropped
                self._dropped = 0
            if dropped:
                log.warning("The client has dropped %d messages, because a log handler is too slow.", dropped)
            delivery()
        emptied.set()


_backlog = _Backlog()


def _own_backlog() -> _Backlog:
    """A forked child starts afresh, because its parent's thread delivers what it has inherited."""
    global _backlog
    if _backlog.pid != os.getpid():
        _backlog = _Backlog()
    return _backlog


def _handle(record: logging.LogRecord) -> None:
    if is_on_shared_loop():
        _own_backlog().add(record)
    else:
        _call_handlers(record)


def _call_handlers(record: logging.LogRecord) -> None:
    """If a handler raises, as Django's database queries do on any event loop, print the message instead."""
    try:
        logging.Logger.handle(log, record)
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and threading.current_thread() is threading.main_thread():
            raise  # It may come from a signal handler.
        _print_instead(record, error)


def _call_handlers_in_background(record: logging.LogRecord) -> None:
    """Catch even an exception such as `gevent.Timeout`, which would end the delivery of all later records."""
    try:
        logging.Logger.handle(log, record)
    except BaseException as error:
        _print_instead(record, error)


def _print_instead(record: logging.LogRecord, error: BaseException) -> None:
    fallback = logging.StreamHandler(sys.stderr)
    fallback.setFormatter(logging.Formatter(f"%(message)s (A log handler raised {type(error).__name__}.)"))
    fallback.handle(record)


def _make_record(*arguments: Any, **named: Any) -> logging.LogRecord:
    """If the application's record factory raises, as one may outside a request, return a plain record instead."""
    try:
        return logging.Logger.makeRecord(log, *arguments, **named)
    except Exception:
        name, level, path, line, message, values, exc_info, function, *_ = arguments
        return logging.LogRecord(name, level, path, line, message, values, exc_info, function)


def protect_logger() -> None:
    """Patch the client's logger. A subclass would not do, because the application may have created the logger."""
    log.handle = _handle  # type: ignore[method-assign]
    log.makeRecord = _make_record  # type: ignore[method-assign]
    atexit.register(lambda: _own_backlog().flush(_EXIT_WAIT_S))
