"""Runs a command in its own process group, so that signals also reach its child processes."""

import os
import signal
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raftreg.clock import SystemClock

GRACE_S: Final = 5.0  # between SIGTERM and SIGKILL
_POLL_S: Final = 0.02
_PYTHON_IGNORES: Final = (signal.SIGPIPE, signal.SIGXFSZ)


class ProcessGroup:
    """A child process and its descendants, except those that leave the group. `pid` is also the ID of the group."""

    def __init__(self, command: Sequence[str], environ: Mapping[str, str], mask: Iterable[int] = ()) -> None:
        """Start the command with the signals in `mask` blocked. Raises OSError if it cannot be started."""
        self.pid = os.posix_spawnp(
            command[0], list(command), environ, setpgroup=0, setsigmask=mask, setsigdef=_PYTHON_IGNORES
        )
        self._got_sigterm = False

    def send(self, number: int) -> bool:
        """Send a signal to the whole group. Return False if no process is left that may be signalled."""
        self._got_sigterm |= number == signal.SIGTERM
        try:
            os.killpg(self.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    def terminate(self) -> None:
        """Send SIGTERM, wait for the group to exit, and send SIGKILL to what is left after GRACE_S."""
        # Many servers skip their graceful shutdown at a second SIGTERM.
        if not self._got_sigterm:
            self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)
        if not self._exits_within(GRACE_S):
            self.send(signal.SIGKILL)
            self._exits_within(1.0)

    def _exits_within(self, seconds: float) -> bool:
        clock = SystemClock()
        deadline = clock.now() + seconds
        while clock.now() < deadline:
            # Reap zombies, which still count as group members. As PID 1 in a container, this process inherits orphans
            # too.
            with suppress(ChildProcessError):
                while os.waitpid(-self.pid, os.WNOHANG)[0]:
                    pass
            if not self.send(0):
                return True
            threading.Event().wait(_POLL_S)
        return False


def exit_code(status: int) -> int:
    """Return the exit code for a wait status as a shell reports it: 128 + N after signal N."""
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def move_terminal(owner: int, to: int) -> bool:
    """Make group `to` the foreground group of the controlling terminal if `owner` is. Return whether it was."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal, _block_signal(signal.SIGTTOU):
            if os.tcgetpgrp(terminal.fileno()) != owner:
                return False
            os.tcsetpgrp(terminal.fileno(), to)
    except OSError:
        # There is no terminal, or it has hung up.
        return False
    return True


@contextmanager
def _block_signal(number: int) -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {number})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
