"""A process that deregisters an instance if its server stops without running exit hooks.

On SIGTERM, Django's autoreloader sends SIGKILL to the server, and uWSGI skips the hooks of a busy worker.
"""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
from typing import IO, Final, cast

from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.serving.registration import InstanceSpec
from raftreg.client.sync import Client
from raftreg.errors import RaftregError

log = logging.getLogger("raftreg.client")

# The standard input ends when the parent dies. Importing only then keeps the waiting process small.
_PROGRAM: Final = f"import sys; message = sys.stdin.read(); from {__name__} import main; main(message)"
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
_PORT_CLOSE_S: Final = 10.0  # If the port stays open for this long, only one worker has died.


class Watchdog:
    """Waits until this process and its forked children have ended, and then deregisters if the port closes."""

    def __init__(self, registry: Client, service: str, port: int, address: str | None) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        # This may contain a token, so it must not be on the command line.
        message = {
            "client": registry._arguments | {"addresses": registry._client._requests.urls},
            "instance": {"service": service, "port": port, "address": address},
        }
        try:
            self._process = _start_process()
            cast(IO[bytes], self._process.stdin).write(json.dumps(message, default=str).encode())
        except OSError as error:
            log.warning("%s may stay registered for its TTL after SIGTERM: %s", service, error)

    def cancel(self) -> None:
        """End the watchdog without a deregistration."""
        if self._process is not None:
            with self._process:  # closes the pipe, and waits so that no zombie remains
                self._process.kill()


def _start_process() -> "subprocess.Popen[bytes]":
    # Under uWSGI, `sys.executable` is the server.
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    python = shutil.which(name, path=f"{sys.prefix}/bin:{sys.base_prefix}/bin")
    if python is None:
        raise FileNotFoundError(f"{sys.prefix}/bin has no {name}")
    # systemd sends its stop signal to every process of a service. The watchdog inherits this mask, and so survives.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    try:
        return subprocess.Popen(
            [python, "-P", "-c", _PROGRAM],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
            start_new_session=True,  # to survive SIGKILL to the server's process group
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def main(message: str) -> None:
    """Deregister the instance once its port is closed."""
    arguments = json.loads(message)
    spec = InstanceSpec(**arguments["instance"])
    try:
        with Client(**arguments["client"]) as registry:
            program = registry._wrapped()._registered_program(spec)
            shared_loop_thread().run(program._deregister_if_port_closes(_PORT_CLOSE_S))
    except RaftregError as error:
        sys.exit(f"cannot deregister {spec.service}, so it expires with its TTL: {error}")
