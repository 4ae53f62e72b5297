"""Which signals a child gets from the command that runs it, and the duties of PID 1 in a container."""

import os
import queue
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final

STOPS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
# They stop a process that uses the terminal while it is in the background.
TERMINAL_SIGNALS: Final = frozenset({signal.SIGTTIN, signal.SIGTTOU})
_CRASH_SIGNALS: Final = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL})
_NOT_FORWARDED: Final = _CRASH_SIGNALS | TERMINAL_SIGNALS | {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}


@dataclass(frozen=True, slots=True)
class Forwarding:
    """The signals that are forwarded. The first of `stops`, `to_group` and `to_child` that has a signal applies."""

    stops: frozenset[int]  # They go to the whole process group, and begin a shutdown.
    to_group: frozenset[int]
    to_child: frozenset[int] = frozenset()
    # Any other signal that is ignored, as by `nohup`, stays ignored, also by the child.
    even_if_ignored: frozenset[int] = frozenset()
    ignored: frozenset[int] = frozenset()  # by this process and the child


# For `watch` and `--exec`.
HANDLER: Final = Forwarding(
    stops=STOPS | {signal.SIGHUP, signal.SIGQUIT}, to_group=frozenset({signal.SIGTSTP, signal.SIGWINCH})
)
# For `lock`.
JOB: Final = replace(
    HANDLER, to_group=HANDLER.to_group | {signal.SIGUSR1, signal.SIGUSR2}, even_if_ignored=STOPS
)
# For `run`. Most signals go only to the child itself: a server reloads on SIGHUP, but its workers would die.
SERVER: Final = Forwarding(
    stops=STOPS,
    to_group=frozenset({signal.SIGQUIT, signal.SIGTSTP, signal.SIGCONT}),
    to_child=frozenset(signal.valid_signals() - _NOT_FORWARDED),
    even_if_ignored=STOPS,
    # A server may set the terminal's modes without owning it. As the owner, it would get Ctrl-C before the drain.
    ignored=frozenset({signal.SIGTTOU}),
)


@contextmanager
def queued_signals(forwarding: Forwarding) -> Iterator["queue.SimpleQueue[int]"]:
    """Queue the signals to forward, and SIGCHLD."""
    # SimpleQueue is the only queue that is safe to use in a signal handler.
    received: queue.SimpleQueue[int] = queue.SimpleQueue()
    forwarded = forwarding.stops | forwarding.to_group | forwarding.to_child
    # None is a handler from outside Python, which could not be restored.
    handled = {number for number in forwarded if signal.getsignal(number) not in (signal.SIG_IGN, None)}
    previous = {
        number: signal.signal(number, lambda number, _: received.put(number))
        for number in handled | forwarding.even_if_ignored | {signal.SIGCHLD}
    }
    previous |= {number: signal.signal(number, signal.SIG_IGN) for number in forwarding.ignored}
    try:
        yield received
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        # An orphan may have exited since the queue was last read. See `reap_orphans_as_pid_1`.
        signal.raise_signal(signal.SIGCHLD)


@contextmanager
def first_stop_deferred() -> Iterator[None]:
    """Defer SIGTERM or Ctrl-C until the end of the block. A second one acts at once, in case the block hangs."""
    previous = {number: signal.getsignal(number) for number in STOPS}
    deferred: int | None = None

    def restore_handlers() -> None:
        for number, handler in previous.items():
            signal.signal(number, handler)

    def defer(number: int, _: object) -> None:
        nonlocal deferred
        deferred = number
        restore_handlers()

    for number in STOPS:
        signal.signal(number, defer)
    try:
        yield
    finally:
        restore_handlers()
    if deferred is not None:
        signal.raise_signal(deferred)


def exit_on_signals() -> None:
    """Let the signals that end a process raise SystemExit, with the exit code that a shell would report."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda received, _: sys.exit(128 + received))


def reap_orphans_as_pid_1() -> None:
    """From now on, leave no zombies while no child is supervised. This would take the exit codes from `subprocess`."""

    def reap(*_: object) -> None:
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass

    if os.getpid() == 1:
        signal.signal(signal.SIGCHLD, reap)
