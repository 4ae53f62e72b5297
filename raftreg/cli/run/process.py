"""Runs COMMAND as a child process and passes signals on to it. Those that stop it come after the deregistration."""

import os
import queue
import signal
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Final

from raftreg.cli.process_group import ProcessGroup, exit_code

STOPS: Final = frozenset({signal.SIGTERM, signal.SIGINT})
# COMMAND has a process group of its own, so that Ctrl-C reaches this process alone. A terminal would pause that group.
_IGNORED: Final = frozenset({signal.SIGTTIN, signal.SIGTTOU})
_FAULTS: Final = frozenset({signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL})
_NOT_PASSED: Final = _FAULTS | {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}
# Other signals reach COMMAND alone: a server reloads at SIGHUP, but its workers would die.
_TO_GROUP: Final = STOPS | {signal.SIGQUIT, signal.SIGTSTP, signal.SIGCONT}


class ServiceProcess:
    """Starts a program, and passes signals on to it."""

    def __init__(
        self,
        command: tuple[str, ...],
        environ: Mapping[str, str],
        before_stop: Callable[[], None],
        beside: Callable[[], None],
    ) -> None:
        """Start the program. Raises OSError if it cannot be started.

        `before_stop` runs before the first signal that stops COMMAND is passed on. `beside` runs in a thread.
        """
        self._before_stop = before_stop
        # A signal handler may fill no other kind of queue.
        self._stops: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._pid = 0
        self._was_stopped = False
        # Signals wait until the process exists. The threads keep the mask, so only the main thread handles signals.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            self._handle_signals()
            self._group = ProcessGroup(command, environ, before)
            self._pid = self._group.pid
            for work in (self._stop, beside):
                threading.Thread(target=work, daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def wait(self) -> int:
        """Return the exit code of COMMAND, 128 + N for a signal.

        As process 1 in a container, reap orphans meanwhile.
        """
        while True:
            pid, status = os.waitpid(-1, 0)
            if pid == self._pid:
                self._pid = 0
                self._was_stopped |= os.WIFSIGNALED(status)
                return exit_code(status)

    def end_descendants(self) -> None:
        """After `wait`: if a signal ended COMMAND, end the programs that it started and left behind."""
        if self._was_stopped:
            self._group.terminate()

    def _handle_signals(self) -> None:
        """Handle all signals that COMMAND must get. Signals that `nohup` ignores stay ignored, also by COMMAND."""
        for number in signal.valid_signals() - _NOT_PASSED:
            if number in _IGNORED:
                signal.signal(number, signal.SIG_IGN)
            elif number in STOPS or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._came)

    def _came(self, number: int, frame: FrameType | None) -> None:
        if number in STOPS:
            self._stops.put(number)
            return
        self._send(number)
        if number == signal.SIGTSTP:  # Ctrl-Z: the shell waits until this process pauses as well.
            os.kill(os.getpid(), signal.SIGSTOP)

    def _stop(self) -> None:
        """Pass on the signals that stop COMMAND, in their order."""
        first = self._stops.get()
        self._before_stop()
        self._send(first)
        while True:
            self._send(self._stops.get())

    def _send(self, number: int) -> None:
        if self._pid and number in _TO_GROUP:
            self._was_stopped |= number in STOPS
            self._group.send(number)
        elif self._pid:
            with suppress(ProcessLookupError):  # COMMAND ended at this moment.
                os.kill(self._pid, number)
