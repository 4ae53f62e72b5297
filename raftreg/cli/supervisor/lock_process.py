"""Supervises the command of `raftreg lock`: forwards signals, handles job control, and stops it on lock loss."""

import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raftreg.cli.supervisor import watchdog as lock_watchdog
from raftreg.cli.supervisor.process_group import GRACE_S, ProcessGroup, exit_code, move_terminal

_STOP_SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
_FORWARD_SIGNALS: Final = _STOP_SIGNALS | {signal.SIGTSTP, signal.SIGWINCH, signal.SIGUSR1, signal.SIGUSR2}
_TERMINAL_SIGNALS: Final = frozenset({signal.SIGTTIN, signal.SIGTTOU})
_POLL_S: Final = 0.1
_WATCHDOG_DELAY_S: Final = 1.0  # so that this process acts first if it can


def supervise(command: Sequence[str], environ: Mapping[str, str], left_s: Callable[[], float]) -> int | None:
    """Run the command while `left_s()` is positive. Return its exit code, or None if it had to be terminated.

    Raises OSError if it cannot be started.
    """
    with _signals() as signals, _watchdog() as notify_watchdog:
        group = ProcessGroup(command, environ)
        is_stopping = is_paused = False
        try:
            while (seconds := left_s()) > 0:
                notify_watchdog(group.pid, seconds + _WATCHDOG_DELAY_S)
                if is_paused:
                    group.send(signal.SIGCONT)
                with suppress(queue.Empty):
                    if (number := signals.get(timeout=_POLL_S)) in _FORWARD_SIGNALS:
                        is_stopping |= number in _STOP_SIGNALS
                        group.send(number)
                pid, status = os.waitpid(group.pid, os.WNOHANG | os.WUNTRACED)
                is_paused = bool(pid) and os.WIFSTOPPED(status) and _job_control(group, os.WSTOPSIG(status))
                if pid and not os.WIFSTOPPED(status):
                    if left_s() <= 0:
                        break
                    # A shell script exits immediately, but its children must not outlive the lock.
                    if is_stopping or os.WIFSIGNALED(status):
                        group.terminate()
                    return exit_code(status)
            group.terminate()
            return None
        finally:
            move_terminal(group.pid, os.getpgrp())


def _job_control(group: ProcessGroup, number: int) -> bool:
    """Handle a command that was stopped by that signal. Return whether to continue it.

    The command gets the terminal only when it needs it. Until then Ctrl-C also reaches the script that called
    `raftreg lock`, and a pager in the same pipeline keeps working.
    """
    if number == signal.SIGSTOP:
        return False
    own = os.getpgrp()
    if number in _TERMINAL_SIGNALS and move_terminal(own, group.pid):
        return True
    # Ctrl-Z, or a background job that reads: stop too, so that the shell notices. `fg` continues from here.
    had_terminal = move_terminal(group.pid, own)
    handler = signal.signal(number, signal.SIG_DFL)
    os.kill(0 if had_terminal else os.getpid(), number)
    signal.signal(number, handler)
    if number in _TERMINAL_SIGNALS:
        # The kernel does not stop an orphaned job, which would otherwise spin here.
        threading.Event().wait(_POLL_S)
    return True


@contextmanager
def _signals() -> Iterator["queue.SimpleQueue[int]"]:
    """Queue the signals to forward, and SIGCHLD. Those that `nohup` ignores stay ignored, also by the command."""
    received: queue.SimpleQueue[int] = queue.SimpleQueue()
    handled = {number for number in _FORWARD_SIGNALS if signal.getsignal(number) != signal.SIG_IGN}
    before = {
        number: signal.signal(number, lambda number, _: received.put(number))
        for number in handled | {signal.SIGTERM, signal.SIGINT, signal.SIGCHLD}
    }
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def _watchdog() -> Iterator[Callable[[int, float], None]]:
    """Start `lock_watchdog`. Yield a function that sends it the process group and its remaining seconds."""
    script = [sys.executable, "-I", "-S", lock_watchdog.__file__, str(GRACE_S)]
    with subprocess.Popen(
        script, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0, start_new_session=True
    ) as process:
        assert process.stdin is not None
        pipe = process.stdin.fileno()
        os.set_blocking(pipe, False)

        def notify(group: int, seconds: float) -> None:
            # Without the watchdog, this process still enforces the deadline.
            with suppress(BrokenPipeError, BlockingIOError):
                os.write(pipe, f"{group} {seconds:.3f}\n".encode())

        yield notify
        # After an exception the pipe is closed instead, and the watchdog terminates the command.
        process.kill()
