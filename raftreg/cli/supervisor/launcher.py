"""Holds back a new child process until the watchdog knows it, and then replaces itself with the command.

If the command started at once, it would outlive a supervisor that is killed before it can tell the watchdog. This is a
script instead of a `preexec_fn`, which is unsafe in a process with threads. It imports nothing from raftreg, to start
quickly. Its arguments are the descriptor of a socket to the supervisor, and the command.
"""

import os
import signal
import sys

_PYTHON_IGNORES = (signal.SIGPIPE, signal.SIGXFSZ)


def launch(supervisor: int, command: list[str]) -> None:
    """Run the command once the supervisor has sent a byte. If that fails, send back the error number."""
    if not os.read(supervisor, 1):
        return  # The supervisor has died.
    for number in _PYTHON_IGNORES:
        signal.signal(number, signal.SIG_DFL)
    # A successful exec closes the socket, which is what the supervisor waits for.
    os.set_inheritable(supervisor, False)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        os.write(supervisor, str(error.errno).encode())


if __name__ == "__main__":
    launch(int(sys.argv[1]), sys.argv[2:])
