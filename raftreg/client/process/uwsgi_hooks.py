"""Hooks into uWSGI, which forks and handles signals in C, where Python's own hooks see neither."""

import os
import signal
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any

_Hook = Callable[[], object]

_c_callbacks: list[object] = []  # The C library keeps only their addresses.


def is_active() -> bool:
    """Return whether this process belongs to a uWSGI server."""
    return hasattr(sys.modules.get("uwsgi"), "worker_id")


def is_worker() -> bool:
    """Return whether this process serves requests. Unless `lazy-apps` is set, the application loads before that."""
    return is_active() and sys.modules["uwsgi"].worker_id() > 0


def master_pid() -> int:
    """Return the process ID of the server's master, which a reload keeps. Without a master, return this process's."""
    master: int = sys.modules["uwsgi"].masterpid() if is_worker() else 0
    return master or os.getpid()


def starts_workers_on_demand() -> bool:
    """Return whether the server may have no worker until the next request arrives."""
    return is_active() and (_is_enabled("cheap") or _is_enabled("idle"))


def _is_enabled(option: str) -> bool:
    value = sys.modules["uwsgi"].opt.get(option, b"off")
    if isinstance(value, list):  # The option is repeated, and the last value counts.
        value = value[-1]
    return value is True or value.lower() not in (b"false", b"off", b"no", b"0")


def patches_with_gevent() -> bool:
    """Return whether each worker imports gevent and calls `patch_all` after the application has loaded."""
    return is_active() and "gevent-monkey-patch" in sys.modules["uwsgi"].opt


def blocks_greenlets() -> bool:
    """Return whether this process waits for requests outside gevent, so that no greenlet runs while it is idle."""
    return is_worker() and not any(option in sys.modules["uwsgi"].opt for option in ("gevent", "loop"))


def is_stopping() -> bool:
    """In an exit hook, tell a shutdown from a reload or a recycled worker.

    uWSGI exits inside its signal handler, where the signal that is being handled is blocked.
    """
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    return signal.SIGINT in blocked or signal.SIGTERM in blocked


def register_at_fork(before: _Hook, after_in_parent: _Hook, after_in_child: _Hook) -> None:
    """Like `os.register_at_fork`, for forks in C. A worker would hang if another thread held the GIL at its fork."""
    import ctypes

    callbacks = [ctypes.CFUNCTYPE(None)(hook) for hook in (before, after_in_parent, after_in_child)]
    _c_callbacks.extend(callbacks)
    libc = ctypes.CDLL(None)
    if hasattr(libc, "__register_atfork"):  # glibc links pthread_atfork statically, as a call to this
        libc["__register_atfork"](*callbacks, None)
    else:
        libc.pthread_atfork(*callbacks)


def at_worker_start(hook: _Hook) -> None:
    """Call a function in each worker that is forked from this process."""

    def call_in_worker() -> None:
        if is_worker():  # and not a mule or the spooler
            hook()

    at_child_start(call_in_worker)


def at_child_start(hook: _Hook) -> None:
    """Call a function in each worker, mule and spooler that is forked from this process."""
    # Importing uwsgidecorators replaces the hook, so that must happen first. It needs a master process.
    uwsgi = sys.modules["uwsgi"]
    if not hasattr(uwsgi, "post_fork_hook") and uwsgi.masterpid() and find_spec("uwsgidecorators"):
        import_module("uwsgidecorators")
    _append_hook("post_fork_hook", hook)


def at_worker_exit(hook: _Hook) -> None:
    """Call a function when this worker exits."""
    _append_hook("atexit", hook)


def _append_hook(name: str, hook: _Hook) -> None:
    uwsgi: Any = sys.modules["uwsgi"]
    previous = getattr(uwsgi, name, None)

    def call_both() -> None:
        if previous is not None:
            previous()
        hook()

    setattr(uwsgi, name, call_both)
