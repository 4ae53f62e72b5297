"""A process that deregisters an instance if its parent is killed.

Django's autoreloader reacts to SIGTERM by sending SIGKILL to the server, which therefore cannot deregister itself.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from raftreg.client.loop_thread import shared_loop_thread
from raftreg.client.registration import deregister
from raftreg.client.sync import Client
from raftreg.errors import RaftregError


@contextmanager
def deregistered_if_killed(registry: Client, instance_id: str) -> Iterator[None]:
    """Run the watchdog for the duration of the block."""
    command = [sys.executable, "-c", f"from {__name__} import main; main()", instance_id]
    # In its own session, the watchdog survives a signal to the server's process group.
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True) as watchdog:
        try:
            # The arguments may contain a token, so they must not be on the command line.
            print(json.dumps(registry._arguments, default=str), file=watchdog.stdin, flush=True)
            yield
        finally:
            watchdog.kill()


def main() -> None:
    """Wait for the end of the standard input, which comes when the parent dies, and deregister."""
    instance_id = sys.argv[1]
    arguments = json.load(sys.stdin)
    try:
        with Client(**arguments) as registry:
            shared_loop_thread().run(deregister(registry._wrapped()._requests, instance_id))
    except RaftregError as error:
        sys.exit(f"cannot deregister {instance_id}, so it expires with its TTL: {error}")
