"""For Flask, Django and others: `app.wsgi_app = plugins.wsgi.registered(app.wsgi_app, "order", port=8080)`."""

import atexit
import logging
import os
from contextlib import ExitStack
from typing import TypeVar, Unpack

import raftreg.client.process.gunicorn_hooks as gunicorn_hooks
import raftreg.client.process.uwsgi_hooks as uwsgi_hooks
from raftreg.client.plugins.instance_ids import declare
from raftreg.client.plugins.server_files import ServerFiles
from raftreg.client.plugins.watchdog import Watchdog
from raftreg.client.plugins.workers import Options, Worker, registered_worker
from raftreg.client.process.blocks import entered_on_loop
from raftreg.client.process.greenlets import is_patched_by_gevent
from raftreg.client.process.loop_thread import shared_loop_thread
from raftreg.client.process.shutdown import stopping
from raftreg.client.serving.readiness import check_synchronous
from raftreg.client.serving.registration import InstanceSpec
from raftreg.client.sync import Client

__all__ = ["registered"]

log = logging.getLogger("raftreg.client")

App = TypeVar("App")


def registered(
    app: App, service: str, *, port: int, registry: Client | None = None, **options: Unpack[Options]
) -> App:
    """Keep the server registered until this process exits, and return the application unchanged.

    Each worker sends heartbeats. With gunicorn's `--preload` and without `ready`, the master process does instead.
    """
    if not isinstance(registry, Client | None):
        raise TypeError(f"`registry` must be a Client, not {type(registry).__name__}")
    check_synchronous(options.get("ready"))
    client = registry or Client()
    options = declare(service, port, options, client._client)
    registration = _Registration(client, service, port, options)
    # `ready` must not run in a master. The workers would share any connection that it leaves in a pool.
    has_ready = options.get("ready") is not None
    if uwsgi_hooks.is_worker():
        registration.start()
    elif uwsgi_hooks.starts_workers_on_demand():
        if has_ready:
            raise ValueError(
                "`ready` needs a worker to run in. Remove uWSGI's options `cheap` and `idle`, or omit `ready`."
            )
        if is_patched_by_gevent("threading"):
            log.warning(
                "%s will turn critical, because gevent has patched uWSGI's master, which then sends no heartbeats. "
                "Remove uWSGI's options `cheap` and `idle`.",
                service,
            )
        # No request would reach an unregistered server, so the master registers and its watchdog deregisters.
        registration.start()
    elif uwsgi_hooks.is_active():
        # uWSGI's master runs no exit hooks, so it could not deregister.
        spec = InstanceSpec(service, port, **options)
        # A reload runs this code again, and must not fail in a registry outage.
        if spec.required and not ServerFiles(spec.service, port, spec.address).has_server_started:
            program = client._wrapped()._registered_program(spec)
            shared_loop_thread().run(program._check_permission())
        # uWSGI ignores exceptions in this hook, so a worker must keep trying instead of raising.
        uwsgi_hooks.at_worker_start(_Registration(client, service, port, options | {"required": False}).start)
    elif has_ready and gunicorn_hooks.is_preloading():
        gunicorn_hooks.at_worker_start(registration.start_with_signals)
    else:
        registration.start_with_signals()
        # With `--preload`, gunicorn has installed its signal handlers by the first fork.
        os.register_at_fork(after_in_parent=registration.after_fork)
    return app


class _Registration:
    """One process's share in the registration of its server."""

    def __init__(self, client: Client, service: str, port: int, options: Options) -> None:
        self._client = client
        self._service = service
        self._port = port
        self._options = options
        self._cleanup = ExitStack()
        self._worker: Worker | None = None
        self._has_warned = False

    def start_with_signals(self) -> None:
        """Like `start`, and deregister before the server handles a stop signal."""
        stopping.come_first(without_handler=True)
        self.start()

    def after_fork(self) -> None:
        """Adapt if this process has turned out to be gunicorn's master."""
        stopping.come_first()
        # This happens if a program calls the plugin first, and then starts gunicorn through its Python API.
        if (
            self._options.get("ready") is not None
            and gunicorn_hooks.current_master()
            and not self._has_warned
        ):
            self._has_warned = True
            # Another fork hook may still hold the lock of a log handler.
            shared_loop_thread().call_soon(self._warn_of_ready_in_master)

    def _warn_of_ready_in_master(self) -> None:
        log.warning(
            "`ready` of %s runs in the server's master process. Workers would share a connection that it leaves in a "
            "pool, and read each other's results. Call the plugin in the `load` method of your gunicorn application.",
            self._service,
        )

    def start(self) -> None:
        """Register until this process exits."""
        self._pid = os.getpid()
        atexit.register(self._stop)
        is_under_django_autoreloader = os.environ.get("RUN_MAIN") == "true"
        if is_under_django_autoreloader or uwsgi_hooks.is_active():
            watchdog = Watchdog(self._client, self._service, self._port, self._options.get("address"))
            self._cleanup.callback(self._cancel_unless_needed, watchdog)
        registration = registered_worker(self._client._wrapped(), self._service, self._port, self._options)
        self._worker = self._cleanup.enter_context(entered_on_loop(registration))
        if uwsgi_hooks.is_worker():
            uwsgi_hooks.at_worker_exit(self._stop_uwsgi_worker)

    def _cancel_unless_needed(self, watchdog: Watchdog) -> None:
        # To uWSGI's last worker, a graceful shutdown looks like a reload. Only the watchdog sees the port close.
        if self._worker is None or not self._worker.has_left_gap:
            watchdog.cancel()

    def _stop_uwsgi_worker(self) -> None:
        assert self._worker is not None
        self._worker.is_server_stopping = uwsgi_hooks.is_stopping()
        self._stop()

    def _stop(self) -> None:
        if os.getpid() == self._pid:  # forked children inherit the exit hooks
            # uWSGI's gevent loop can call this again while the first call waits. With a shared stack, the second
            # call would cancel the watchdog before the worker knows whether it is needed.
            self._cleanup.pop_all().close()
