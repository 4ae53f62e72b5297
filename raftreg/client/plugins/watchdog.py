"""A process that deregisters an instance if its server stops without running exit hooks.

On SIGTERM, Django's autoreloader sends SIGKILL to the server, and uWSGI skips the hooks of a busy worker.
"""

import json
import logging
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Final, cast

from raftreg.client.loop_thread import shared_loop_thread
from raftreg.client.registration import InstanceSpec
from raftreg.client.sync import Client
from raftreg.errors import RaftregError

log = logging.getLogger("raftreg.client")

# The standard input ends when the parent dies. Importing only then keeps the waiting process small.
_PROGRAM: Final = f"import sys; message = sys.stdin.read(); from {__name__} import main; main(message)"
_PORT_CLOSE_S: Final = 10.0  # If the port stays open for this long, only one worker has died.


@contextmanager
def deregistered_if_killed(registry: Client, service: str, port: int, address: str | None) -> Iterator[None]:
    """Run the watchdog for the duration of the block."""
    # Under uWSGI, `sys.executable` is the server.
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    python = shutil.which(name, path=f"{sys.prefix}/bin:{sys.base_prefix}/bin")
    if python is None:
        log.warning(
            "%s may stay registered for its TTL after SIGTERM: %s/bin has no %s.", service, sys.prefix, name
        )
        yield
        return
    # This may contain a token, so it must not be on the command line.
    message = {
        "client": registry._arguments,
        "instance": {"service": service, "port": port, "address": address},
    }
    with subprocess.Popen(
        [python, "-P", "-c", _PROGRAM],
        stdin=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
        start_new_session=True,  # to survive a signal to the server's process group
    ) as watchdog:
        try:
            pipe = cast(IO[str], watchdog.stdin)
            json.dump(message, pipe, default=str)
            pipe.flush()
            yield
        finally:
            watchdog.kill()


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
