"""Everything that the client knows about gunicorn, which gives an application no public access to its processes."""

import importlib
import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any


def current_worker() -> Any:
    """Return gunicorn's object for this worker process, or None."""
    # Its methods are signal handlers, unless the application or an event loop has taken those signals.
    candidates = [
        getattr(signal.getsignal(number), "__self__", None) for number in (signal.SIGUSR1, signal.SIGABRT)
    ]
    # An asynchronous worker is on the call stack, because the client runs on its loop.
    candidates.append(_callers().get("gunicorn.workers.base"))
    return next((one for one in candidates if getattr(one, "ppid", None) == os.getppid()), None)


def current_master() -> Any:
    """Return gunicorn's object for this master process, or None. The handler of SIGHUP is one of its methods."""
    owner = getattr(signal.getsignal(signal.SIGHUP), "__self__", None)
    return owner if hasattr(owner, "SIG_QUEUE") else None


def is_preloading() -> bool:
    """Return whether gunicorn is running this code in its master. It does so before it installs signal handlers."""
    callers = _callers()
    return "gunicorn.app.base" in callers and "gunicorn.workers.base" not in callers


def at_worker_start(hook: Callable[[], object]) -> None:
    """Call a function in each worker, where it would otherwise load the application. Requires `is_preloading`.

    gunicorn's own hooks belong to its configuration, which a reload replaces.
    """
    application = _callers()["gunicorn.app.base"]
    load = application.wsgi

    def load_and_call_hook() -> object:
        loaded = load()
        if not is_preloading():  # The master calls this too, at each reload.
            hook()
        return loaded

    application.wsgi = load_and_call_hook


def _callers() -> dict[str, Any]:
    """Return gunicorn's modules on the call stack, each with the `self` of its outermost call."""
    callers = {}
    for frame, _line in traceback.walk_stack(None):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("gunicorn."):
            callers[module] = frame.f_locals.get("self")
    return callers


def restore_restart_flag(number: int, *, is_intercepted: bool) -> None:
    """Keep SIGTERM from interrupting a request's system calls. gunicorn sets that up, and `signal.signal` undoes it.

    A worker that waits in such a call does not run its handler. So the client's handler gets the flag only if the
    master's socket reveals a shutdown too.
    """
    worker = current_worker()
    if number != signal.SIGTERM or worker is None:
        return
    if not is_intercepted or MasterSocket.find(worker) is not None:
        signal.siginterrupt(number, False)


def let_master_run_greenlets() -> None:
    """Make the master wait for signals in one of gevent's queues. Requires that gevent has patched threads.

    The master creates its queue before a preloaded application patches. Waiting in that one would block all
    greenlets, including the client's loop.
    """
    master = current_master()
    if master is None:
        return
    signals = master.SIG_QUEUE
    if isinstance(signals, sys.modules["gevent.monkey"].get_original("queue", "SimpleQueue")):
        master.SIG_QUEUE = importlib.import_module("gevent.queue").Queue()
        while not signals.empty():
            master.SIG_QUEUE.put_nowait(signals.get_nowait())


class MasterSocket:
    """The master's copy of a worker's listening socket. The master closes it before it stops its workers."""

    def __init__(self, worker: Any) -> None:
        descriptor = worker.sockets[0].fileno()  # A forked worker has the same number as its master.
        self._link = f"/proc/{worker.ppid}/fd/{descriptor}"
        self._name = os.readlink(f"/proc/self/fd/{descriptor}")

    @classmethod
    def find(cls, worker: Any) -> "MasterSocket | None":
        """Return None if the socket is hidden (`--user`, or no /proc), absent (`--reuse-port`) or closed already."""
        if worker is not None and worker.sockets:
            with suppress(OSError):
                found = cls(worker)
                if os.readlink(found._link) == found._name:
                    return found
        return None

    @property
    def is_closed(self) -> bool:
        try:
            return os.readlink(self._link) != self._name
        except FileNotFoundError:
            return True
        except OSError:
            return False  # This worker has given up its privileges, and can no longer tell.
