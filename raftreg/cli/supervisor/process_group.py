"""Runs a command in its own process group, so that signals also reach its child processes."""

import errno
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from raftreg.cli.common.output import warn
from raftreg.cli.supervisor import launcher, watchdog
from raftreg.clock import SystemClock

GRACE_S: Final = 5.0  # between SIGTERM and SIGKILL
_POLL_S: Final = 0.02
_MAX_REPLY_BYTES: Final = 16  # The launcher sends at most an error number.
# The helper scripts must not depend on the PYTHON* variables or the packages that are meant for the command.
_ISOLATED_PYTHON: Final = (sys.executable, "-I", "-S")
# Read now, because an upgrade may replace the file while a `watch` is running.
_LAUNCHER_SOURCE: Final = Path(launcher.__file__).read_text(encoding="utf-8")


class ProcessGroup:
    """A child process and its descendants, except those that leave the group. `pid` is also the ID of the group."""

    def __init__(
        self,
        command: Sequence[str],
        environ: Mapping[str, str],
        *,
        guard: Callable[["ProcessGroup"], None],
        stdin: bytes | None = None,
    ) -> None:
        """Start the command. Raises OSError if it cannot be started.

        `guard` must tell a watchdog about the group. The command runs only after that call has returned. Without
        `stdin`, the command shares the standard input of this process.
        """
        self._name = command[0]
        self._got_sigterm = False
        if not self._name:
            raise FileNotFoundError(errno.ENOENT, "The program's name is empty")
        with _spawn_launcher(command, environ, stdin) as (pid, connection):
            self.pid = pid
            guard(self)
            self._start_command(connection)

    def _start_command(self, connection: socket.socket) -> None:
        """Let the launcher run the command, and wait until it has. Raises OSError if it could not."""
        try:
            connection.sendall(b"1")
            reply = connection.recv(_MAX_REPLY_BYTES)
        except ConnectionError:
            return  # A signal has ended the launcher. Its wait status tells the caller.
        if reply:
            with suppress(ChildProcessError):  # Another thread may have reaped it.
                os.waitpid(self.pid, 0)
            error_number = int(reply)
            raise OSError(error_number, os.strerror(error_number), self._name)

    def send(self, number: int) -> bool:
        """Send a signal to the whole group. Return False if no process is left that may be signalled."""
        self._got_sigterm |= number == signal.SIGTERM
        try:
            os.killpg(self.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True

    def is_running(self) -> bool:
        """Return whether any process is left. Zombies do not count, because a container may never reap them."""
        if not self.send(0):
            return False
        members = _members(self.pid).values()
        return not members or not all(member.is_zombie for member in members)

    def accepts(self, number: int) -> bool:
        """Return whether one of the group's topmost processes is known not to ignore the signal."""
        members = _members(self.pid)
        topmost = [one for one in members.values() if one.parent not in members and not one.is_zombie]
        return any(not one.ignores(number) for one in topmost)

    def request_exit(self) -> None:
        """Send SIGTERM only once, because many servers skip their graceful shutdown at a second one."""
        if not self._got_sigterm:
            self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)

    def terminate(self) -> None:
        """Send SIGTERM, wait for the group to exit, and send SIGKILL to what is left after GRACE_S."""
        self.request_exit()
        if not self._exits_within(GRACE_S):
            self.send(signal.SIGKILL)
            warn(f"Killed the processes of {self._name} that were still running {GRACE_S:g} s after SIGTERM.")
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
            if not self.is_running():
                return True
            threading.Event().wait(_POLL_S)
        return False


class Watchdog:
    """A process that terminates a group if this process dies. It has its own session, so that it is not killed too."""

    def __init__(self) -> None:
        script = [*_ISOLATED_PYTHON, watchdog.__file__, str(GRACE_S)]
        self._process = subprocess.Popen(
            script, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0, start_new_session=True
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin
        os.set_blocking(self._pipe.fileno(), False)

    def guard(self, group: ProcessGroup, left_s: float = inf) -> None:
        """Set the group. It is also terminated after `left_s` without another call, as during a pause."""
        # If the watchdog was killed, this process still supervises the group.
        with suppress(BrokenPipeError, BlockingIOError):
            os.write(self._pipe.fileno(), f"{group.pid} {left_s:.3f}\n".encode())

    def dismiss(self) -> None:
        """End the watchdog, and leave the group alone."""
        self._process.kill()
        self.close()

    def close(self) -> None:
        """Wait for the watchdog to exit. Unless it was dismissed, it terminates the group first."""
        self._pipe.close()
        self._process.wait()


@contextmanager
def _spawn_launcher(
    command: Sequence[str], environ: Mapping[str, str], stdin: bytes | None
) -> Iterator[tuple[int, socket.socket]]:
    """Start the launcher in a new process group. Yield its PID and a connection to it."""
    with ExitStack() as cleanup:
        redirections = []
        if stdin is not None:
            pipe = _pipe_from(stdin)
            cleanup.callback(os.close, pipe)
            redirections.append((os.POSIX_SPAWN_DUP2, pipe, 0))
        own_end, launcher_end = socket.socketpair()
        cleanup.enter_context(own_end)
        with launcher_end:
            # Only a duplicate is inherited. Under this number, it replaces no descriptor that is meant for the command.
            descriptor = own_end.fileno()
            redirections.append((os.POSIX_SPAWN_DUP2, launcher_end.fileno(), descriptor))
            script = [*_ISOLATED_PYTHON, "-c", _LAUNCHER_SOURCE, str(descriptor), *command]
            pid = os.posix_spawn(
                script[0], script, environ, file_actions=redirections, setpgroup=0, setsigmask=()
            )
        yield pid, own_end


def _pipe_from(content: bytes) -> int:
    """Return the reading end of a pipe. A thread fills it, because the reader may be slow or never read."""
    reader, writer = os.pipe()

    def fill() -> None:
        with suppress(BrokenPipeError), open(writer, "wb") as pipe:
            pipe.write(content)

    threading.Thread(target=fill, name="input of a child", daemon=True).start()
    return reader


class _Member(NamedTuple):
    parent: int
    is_zombie: bool
    ignored_signals: int  # a bit mask

    def ignores(self, number: int) -> bool:
        return bool(self.ignored_signals & (1 << (number - 1)))


def _members(group: int) -> dict[int, _Member]:
    """Return a group's processes by PID. The result is empty unless Linux's /proc shows this PID namespace."""
    if Path("/proc/self").resolve().name != str(os.getpid()):
        return {}
    members = {}
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
        with suppress(OSError):  # The process has just exited.
            if os.getpgid(pid) == group:
                lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
                status = {name: value.strip() for name, _, value in (line.partition(b":") for line in lines)}
                members[pid] = _Member(
                    parent=int(status[b"PPid"]),
                    # The state is that of the first thread, which may exit before the others.
                    is_zombie=status[b"State"].startswith(b"Z") and int(status[b"Threads"]) <= 1,
                    # Sandboxes such as gVisor omit this line.
                    ignored_signals=int(status.get(b"SigIgn", b"ffffffff"), 16),
                )
    return members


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
