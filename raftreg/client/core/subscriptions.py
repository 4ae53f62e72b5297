"""Calls an application's function when settings or instances change, without letting it delay anything else."""

import inspect
import logging
import os
import threading
from collections.abc import Callable
from typing import Any, Final, Self

from raftreg.client.process.threads import application_threads
from raftreg.client.supervision import log_recovery
from raftreg.clock import Clock

log = logging.getLogger("raftreg.client")

_STUCK: Final = (
    "The callback for the %s does not return, so it misses changes. Make sure that it cannot block."
)


def _is_synchronous_function(value: object) -> bool:
    return callable(value) and not inspect.iscoroutinefunction(value)


class ChangeSubscription:
    """A callback that runs in a thread of its own. If it is slow, it skips to the latest value."""

    def __init__(
        self,
        subject: str,
        read: Callable[[], object],
        is_same: Callable[[Any, Any], bool],
        callback: Callable[[Any], object],
        on_close: Callable[["ChangeSubscription"], object],
        clock: Clock,
    ) -> None:
        if not _is_synchronous_function(callback):
            raise TypeError(
                "`callback` must be a synchronous function. In asynchronous code, iterate over `watch`."
            )
        self._subject = subject
        self._clock = clock
        self._read = read
        self._is_same = is_same
        self._delivered: object = None
        self._callback = callback
        self._on_close = on_close
        self._is_closed = False
        self._has_news = False
        self._was_repeated = False  # whether this process or an ancestor has repeated a call after a fork
        self._reset_for_process()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop calling the function. A call that has begun is not interrupted."""
        self._is_closed = True
        self._on_close(self)

    @property
    def _is_inherited(self) -> bool:
        """Whether this is a forked child that has not been notified yet."""
        return self._pid != os.getpid()

    def _reset_for_process(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._has_thread = False
        self._calling_thread: threading.Thread | None = None
        self._called_at = 0.0  # when the latest call began
        self._is_stuck = False  # whether that was reported

    def _resume_after_fork(self) -> None:
        """Drop the parent's thread, and arrange to repeat a call that the fork has cut off."""
        # A callback that has forked continues as the child's main thread.
        was_cut_off = self._calling_thread not in (None, threading.main_thread())
        # Only one generation repeats it, because a callback that makes another thread fork would do so without end.
        if was_cut_off and not self._was_repeated:
            self._was_repeated = True
            self._delivered = None
        self._reset_for_process()

    def _notify_again_if_missed(self) -> None:
        """Deliver a change for which no thread could start, as at the process's limit of tasks."""
        if self._has_news and not self._has_thread and not self._is_closed:
            self._notify()

    def _warn_if_stuck(self, limit_s: float) -> None:
        """Warn once if a change is waiting for a call that has been running for `limit_s`."""
        if self._is_inherited:
            return  # The lock and the call belong to the parent process.
        with self._lock:
            if self._is_stuck or not self._has_news or self._clock.now() - self._called_at < limit_s:
                return
            self._is_stuck = True
        log.warning(_STUCK, self._subject)

    def _notify(self) -> None:
        """Make sure that the callback gets the current value."""
        if self._is_inherited:
            self._resume_after_fork()
        with self._lock:
            self._has_news = True
            if self._has_thread:
                return
            self._has_thread = True
            self._called_at = self._clock.now()
        # Under gevent, `_deliver` runs at once in this thread, and would wait forever for an unpatched lock.
        try:
            application_threads.start(self._deliver, f"raftreg: {self._subject}")
        except BaseException:
            self._has_thread = False
            raise

    def _deliver(self) -> None:
        """Call back until no notification is pending. The thread then ends, and `_notify` starts another."""
        while True:
            with self._lock:
                if self._is_closed or not self._has_news:
                    self._has_thread = False
                    return
                self._has_news = False
                self._called_at = self._clock.now()
                was_stuck = self._is_stuck
                self._is_stuck = False
            if was_stuck:
                log_recovery(f"The callback for the {self._subject} has recovered.")
            try:
                value = self._read()
                if self._delivered is None or not self._is_same(self._delivered, value):
                    self._calling_thread = threading.current_thread()
                    self._delivered = value
                    self._callback(value)
            except BaseException:  # Even SystemExit would only end this thread, and without a word.
                log.exception(
                    "The callback for the %s failed. It is called again at the next change.", self._subject
                )
            self._calling_thread = None


def first_callback_error(subscriptions: set[ChangeSubscription]) -> str | None:
    """Return the error of a callback that was reported as stuck in this process. Any thread may call this."""
    for subscription in list(subscriptions):
        if subscription._is_stuck and subscription._pid == os.getpid():
            return _STUCK % subscription._subject
    return None
