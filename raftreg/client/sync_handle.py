"""Ties the asynchronous client inside a `Client` to the background loop of the current process."""

import _thread
import os
import sys
import threading
import weakref
from typing import Final

import raftreg.client.process.uwsgi_hooks as uwsgi_hooks
from raftreg.client.client import AsyncClient
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.process.greenlets import GreenletWaiter, is_in_greenlet
from raftreg.client.process.loop_thread import LoopThread, shared_loop_thread
from raftreg.client.process.threads import block_sigterm, sigterm_unblocked

_CATCH_UP_S: Final = 1.0  # how long the first use after a fork waits for current data
_POLL_S: Final = 0.005
# A child first sets itself up as if it had no other thread. Celery's scheduler, for example, closes all descriptors.
# So unless the child calls the client earlier, its watches resume only after this time.
_CHILD_SETUP_S: Final = 1.0


class ClientHandle:
    """Shared by a `Client` and its results. The client is closed when the last of them is dropped."""

    _loop_thread: LoopThread | None = None  # `__del__` also runs for a copy that has failed halfway.

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._restarted_at: float | None = None  # set from the restart after a fork until the data is current
        # The loop refers to the watches, so a strong reference from them would keep this handle alive.
        reference = weakref.ref(self)

        def before_use() -> None:
            if (handle := reference()) is not None:
                handle.client()

        client._requests.watches.before_use = before_use
        _handles.add(self)

    def client(self) -> AsyncClient:
        """Return the client. After a fork, restart its watches first."""
        loop_thread = shared_loop_thread()
        if self._loop_thread is not loop_thread:
            self.move_to(loop_thread)
        restarted_at = self._restarted_at
        if restarted_at is not None and not loop_thread.is_current:
            self._catch_up(restarted_at)
            self._restarted_at = None
        return self._client

    def move_to(self, loop_thread: LoopThread) -> None:
        """Let this loop run the client's watches, without waiting for them. Idempotent."""
        if self._loop_thread not in (None, loop_thread):
            self._restarted_at = self._client._requests.clock.now()
        # `close` would print a traceback for each daemon thread that still waits for a lock.
        loop_thread.at_exit(self._client._disconnect)
        # This is queued before the next line lets other threads queue their calls.
        loop_thread.call_soon(self._client._requests.follow_loop)
        self._loop_thread = loop_thread

    def close(self) -> None:
        """Stop all watches and close the connections."""
        if self._loop_thread is not None and not sys.is_finalizing():
            shared_loop_thread().run(self._client.close())

    def keep_for(self, subscription: ChangeSubscription) -> ChangeSubscription:
        """Keep the client running until the subscription is closed, also in forked children."""
        unsubscribe = subscription._on_close

        def on_close(closed: ChangeSubscription) -> None:
            _subscribed.pop(closed, None)
            unsubscribe(closed)

        _subscribed[subscription] = self
        subscription._on_close = on_close
        return subscription

    def __del__(self) -> None:
        # The garbage collector may run in any thread, so this must not wait.
        if self._loop_thread is not None and self._loop_thread.is_usable:
            self._loop_thread.submit(self._client.close())
            self._loop_thread.not_at_exit(self._client._disconnect)

    def _catch_up(self, restarted_at: float) -> None:
        """Wait briefly for the restarted watches, so that the first calls see changes since the fork.

        This does not run on the loop, because the caller may be a log handler, whose lock the loop is waiting for.
        """
        requests = self._client._requests
        deadline = restarted_at + _CATCH_UP_S
        while requests.clock.now() < deadline and not requests.watches.are_confirmed_since(restarted_at):
            threading.Event().wait(_POLL_S)


_handles: weakref.WeakSet[ClientHandle] = weakref.WeakSet()
_subscribed: dict[ChangeSubscription, ClientHandle] = {}  # keeps clients alive for their callbacks


def _handles_with_watches() -> list[ClientHandle]:
    return [handle for handle in _handles if handle._client._requests.watches.has_watches]


def _resume_in_uwsgi_child() -> None:
    """Catch up before the first request. A master that gevent has patched follows nothing, so its data is old."""
    for handle in _handles_with_watches():
        handle.client()


def _resume_watches() -> None:
    """Restart the watches after a fork. The child's first call may come hours later, during an outage, or never."""
    handles = _handles_with_watches()
    if handles:
        # `Thread.start` waits, which under gevent would run other greenlets in the middle of the fork. The lock is
        # created here, so that it suits the kind of thread even if gevent patches next.
        _thread.start_new_thread(_resume_later, (handles, threading.Lock()))


def _resume_later(handles: list[ClientHandle], timer: "threading.Lock") -> None:
    block_sigterm()
    with timer:
        timer.acquire(timeout=_CHILD_SETUP_S)  # Nothing releases it, so this sleeps.
    with sigterm_unblocked():
        loop_thread = shared_loop_thread()
        for handle in handles:
            handle.move_to(loop_thread)
        # If the child has patched with gevent meanwhile, the loop may be a greenlet that would end with this thread.
        if loop_thread.native_id == threading.get_native_id() and not is_in_greenlet():
            GreenletWaiter().wait()


os.register_at_fork(after_in_child=_resume_watches)
if uwsgi_hooks.is_active() and not uwsgi_hooks.is_worker():
    uwsgi_hooks.at_child_start(_resume_in_uwsgi_child)
