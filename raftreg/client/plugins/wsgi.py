"""For Flask, Django and others: `app.wsgi_app = plugins.wsgi.registered(app.wsgi_app, "order", port=8080)`."""

import atexit
import os
from typing import TypeVar, Unpack

from raftreg.client.loop_thread import shared_loop_thread
from raftreg.client.plugins.workers import Options, registered_worker
from raftreg.client.registration import stopping
from raftreg.client.sync import Client

__all__ = ["registered"]

App = TypeVar("App")


def registered(
    app: App, service: str, *, port: int, registry: Client | None = None, **options: Unpack[Options]
) -> App:
    """Keep the server registered until this process exits, and return the application unchanged.

    With gunicorn's `--preload` this runs in the master process, otherwise in each worker.
    """
    async_client = None if registry is None else registry._wrapped()
    worker = registered_worker(async_client, service, port, options)
    shared_loop_thread().run(worker.__aenter__())
    stopping.come_first(without_handler=True)
    # With `--preload`, gunicorn has installed its signal handlers by the first fork.
    os.register_at_fork(after_in_parent=stopping.come_first)
    process = os.getpid()

    def leave() -> None:
        if os.getpid() == process:  # forked children inherit the atexit hook
            shared_loop_thread().run(worker.__aexit__(None, None, None))

    atexit.register(leave)
    return app
