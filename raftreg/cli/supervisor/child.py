"""Supervises the child process of `raftreg run`, `lock` and `watch`, and of the options `--exec` and `--then`.

- The child has its own process group, so that a stop signal also reaches the programs behind a start script.
- A shutdown lasts until the whole group has exited. Only a deadline, such as that of a lock, cuts it short.
- If the child exits by itself, what it has started in the background keeps running.
- If this process is killed, a watchdog process terminates the group. The child waits until the watchdog knows it.
- The child gets the terminal when it first needs it.

Everything here must be called in the main thread, which handles the signals.
"""

import os
import queue
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from math import inf
from typing import Final

from raftreg.cli.common.output import warn
from raftreg.cli.supervisor.process_group import ProcessGroup, Watchdog, exit_code, move_terminal
from raftreg.cli.supervisor.signals import HANDLER, JOB, TERMINAL_SIGNALS, Forwarding, queued_signals
from raftreg.clock import SystemClock

_POLL_S: Final = 0.1
_WATCHDOG_DELAY_S: Final = 1.0  # so that this process acts first if it can
_SLOW_SHUTDOWN_S: Final = 5.0  # after which a message says what this process is waiting for


class DeadlinePassed(Exception):
    """The child's process group was terminated or never started, because its time was up."""


class Child:
    """A running child process. Call `wait`, then `wait_for_descendants`, and in any case `close`."""

    def __init__(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        forwarding: Forwarding,
        *,
        stdin: bytes | None = None,
        left_s: Callable[[], float] = lambda: inf,
        before_stop: Callable[[], None] | None = None,
    ) -> None:
        """Start the command. Raises OSError if it cannot be started.

        Starting and waiting raise DeadlinePassed once `left_s()` is no longer positive. The first stop signal calls
        `before_stop` in a thread, and stop signals are held back until that call returns.
        """
        self.stop_signal: int | None = None  # the first one that was meant for this process
        self._name = command[0]
        self._forwarding = forwarding
        self._left_s = left_s
        self._before_stop = threading.Thread(target=before_stop, daemon=True) if before_stop else None
        self._held_signals: list[int] = []
        self._status: int | None = None  # the wait status, once the child has exited
        self._has_terminal = False
        with ExitStack() as cleanup:
            self._signals = cleanup.enter_context(queued_signals(forwarding))
            self._watchdog = cleanup.enter_context(closing(Watchdog()))
            self._group = ProcessGroup(command, environ, guard=self._guard_new_group, stdin=stdin)
            self._cleanup = cleanup.pop_all()

    def wait(self) -> int:
        """Wait for the child itself, and return its exit code (128 + N for signal N)."""
        while self._status is None:
            self._step()
        code = exit_code(self._status)
        if self._has_terminal and code == 128 + signal.SIGINT:
            # Ctrl-C went directly to the child's group.
            self.stop_signal = self.stop_signal or signal.SIGINT
        return code

    def wait_for_descendants(self) -> None:
        """Unless the child exited by itself, end the rest of its group. A script often exits before its programs."""
        assert self._status is not None
        fatal_signal = os.WTERMSIG(self._status) if os.WIFSIGNALED(self._status) else None
        if self.stop_signal or fatal_signal in self._forwarding.stops:
            self._finish_shutdown()
        elif fatal_signal:
            # After a crash, nobody else sets a time limit, and waiting would prevent a restart.
            self._group.terminate()
        self._watchdog.dismiss()

    def close(self) -> None:
        """Take back the terminal and the signals. After an exception, the watchdog terminates the group."""
        move_terminal(self._group.pid, os.getpgrp())
        self._cleanup.close()
        while not self._signals.empty():
            number = self._signals.get()
            if number in self._forwarding.stops:
                self.stop_signal = self.stop_signal or number

    def _guard_new_group(self, group: ProcessGroup) -> None:
        # A lock may have expired if this process was paused. During any later pause, the watchdog has the deadline.
        left_s = self._left_s()
        if left_s <= 0:
            raise DeadlinePassed
        self._watchdog.guard(group, left_s + _WATCHDOG_DELAY_S)

    def _finish_shutdown(self) -> None:
        clock = SystemClock()
        warn_at = clock.now() + _SLOW_SHUTDOWN_S
        while self._group.is_running():
            # SIGTERM would cut short a program that is handling Ctrl-C. A script's background jobs ignore Ctrl-C.
            is_handling_ctrl_c = self.stop_signal == signal.SIGINT and self._group.accepts(signal.SIGINT)
            if not is_handling_ctrl_c and not self._held_signals:
                self._group.request_exit()
            if clock.now() >= warn_at:
                warn_at = inf
                warn(
                    f"Waiting for the processes that {self._name} started. "
                    f"To end them now, run `kill -KILL -{self._group.pid}`."
                )
            self._step()

    def _step(self) -> None:
        """Wait briefly for a signal, and handle whatever has happened."""
        with suppress(queue.Empty):
            self._on_signal(self._signals.get(timeout=_POLL_S))
        paused_by = self._reap()
        # Whoever sends SIGSTOP also continues the child.
        should_continue = paused_by not in (0, signal.SIGSTOP)
        if should_continue:
            self._job_control(paused_by)
        # This comes before any SIGCONT, because a lock may have expired during a pause.
        self._enforce_deadline()
        while self._held_signals and not (self._before_stop and self._before_stop.is_alive()):
            self._group.send(self._held_signals.pop(0))
            should_continue = True  # A paused process would not handle the signal.
        if should_continue:
            self._group.send(signal.SIGCONT)

    def _on_signal(self, number: int) -> None:
        if number in self._forwarding.stops:
            self._held_signals.append(number)
            if self.stop_signal is None:
                self.stop_signal = number
                if self._before_stop is not None:
                    self._before_stop.start()
        elif number in self._forwarding.to_group:
            self._group.send(number)
        elif number in self._forwarding.to_child and self._status is None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._group.pid, number)

    def _reap(self) -> int:
        """Reap the child, and the orphans that PID 1 inherits. Return the signal that has paused the child, or 0."""
        paused_by = 0
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if not pid:
                    break
                if pid == self._group.pid and os.WIFSTOPPED(status):
                    paused_by = os.WSTOPSIG(status)
                elif pid == self._group.pid:
                    self._status = status
        return paused_by

    def _enforce_deadline(self) -> None:
        left_s = self._left_s()
        if left_s <= 0:
            # Without a deadline, the watchdog sends no second SIGTERM during the grace period.
            self._watchdog.guard(self._group)
            self._group.terminate()
            self._watchdog.dismiss()
            raise DeadlinePassed
        if left_s < inf:
            self._watchdog.guard(self._group, left_s + _WATCHDOG_DELAY_S)

    def _job_control(self, number: int) -> None:
        """Handle a child that was paused by that signal. Return when it should continue.

        The child gets the terminal only when it needs it. Until then Ctrl-C reaches this process and the script that
        called it, and a pager in the same pipeline keeps working.
        """
        own_group = os.getpgrp()
        self._has_terminal = number in TERMINAL_SIGNALS and move_terminal(own_group, self._group.pid)
        if self._has_terminal:
            return
        # Ctrl-Z, or a background job that reads: pause too, so that the shell notices. `fg` continues from here.
        had_terminal = move_terminal(self._group.pid, own_group)
        handler = signal.signal(number, signal.SIG_DFL)
        os.kill(0 if had_terminal else os.getpid(), number)
        signal.signal(number, handler)
        if number in TERMINAL_SIGNALS:
            # The kernel does not pause an orphaned job, which would otherwise spin here.
            threading.Event().wait(_POLL_S)
        # The shell's `kill` continues a paused job too. Forward its signal before the child pauses again.
        while not self._signals.empty():
            self._on_signal(self._signals.get())


def supervise(command: Sequence[str], environ: Mapping[str, str], left_s: Callable[[], float]) -> int | None:
    """Run a job while `left_s()` is positive. Return its exit code, or None if it had to be terminated.

    Raises OSError if it cannot be started.
    """
    with suppress(DeadlinePassed), closing(Child(command, environ, JOB, left_s=left_s)) as child:
        code = child.wait()
        child.wait_for_descendants()
        return code
    return None


def run_handler(
    command: Sequence[str], environ: Mapping[str, str], stdin: bytes | None = None, timeout_s: float = inf
) -> int:
    """Run a command in response to a change, and return its exit code.

    A stop signal first ends the command, and then has its usual effect on this process. Raises OSError if the command
    cannot be started, and DeadlinePassed at the timeout.
    """
    clock = SystemClock()
    deadline = clock.now() + timeout_s
    child = Child(command, environ, HANDLER, stdin=stdin, left_s=lambda: deadline - clock.now())
    try:
        code = child.wait()
        child.wait_for_descendants()
        return code
    finally:
        child.close()
        if child.stop_signal is not None:
            signal.raise_signal(child.stop_signal)
