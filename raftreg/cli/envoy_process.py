"""The Envoy that `raftreg run --mesh` starts beside a program."""

import http.client
import json
import os
import socket
import threading
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Final

from raftreg.cli import output
from raftreg.cli.process_group import ProcessGroup
from raftreg.clock import SystemClock
from raftreg.formats.addresses import LOOPBACK, Address

_OPTIONS: Final = ("--disable-hot-restart", "--concurrency", "2", "--log-level", "warn")
_PROMPT_LOG: Final = ("--file-flush-interval-msec", "200")  # Otherwise a denial is logged up to 10 s later.
# Envoy would log each failed poll without its reason, 70 times per second while the nodes are down.
_QUIET_POLLS: Final = ("--component-log-level", "config:error")
_RESTART_S: Final = 3.0
_START_S: Final = 10.0
_POLL_S: Final = 0.05
_ADMIN_TIMEOUT_S: Final = 2.0
# What each of Envoy's statistics must have reached. Its own /ready also passes once it gives up waiting for these.
_EVIDENCE: Final = {
    "sds.leaf.update_success": (1, "has no certificate"),
    "sds.roots.update_success": (1, "has no root certificates"),
    "listener_manager.total_listeners_active": (2, "does not listen"),
    "http.inbound.rds.inbound.update_success": (1, "has no intentions"),
    "listener_manager.workers_started": (1, "is starting"),
}
_EXPIRY: Final = "ssl.certificate.leaf.expiration_unix_time_seconds"  # follows the name of a listener


def unused_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.bind((LOOPBACK, 0))
        return [one.getsockname()[1] for one in sockets]


class EnvoyProcess:
    """A sidecar that accepts the program's requests at `listen`, and its callers at the port `inbound`."""

    def __init__(
        self, program: str, bootstrap: Mapping[str, object], listen: Address, inbound: int, admin: Address
    ) -> None:
        self.listen, self.inbound, self._admin = listen, inbound, admin
        text = json.dumps(bootstrap)
        quiet = () if '"ads_config"' in text else _QUIET_POLLS
        self._command = (program, "--config-yaml", text, *_OPTIONS, *_PROMPT_LOG, *quiet)
        self._lock, self._clock = threading.Lock(), SystemClock()
        self._group: ProcessGroup | None = None
        self._started_at = 0.0

    def start(self) -> None:
        """Raises OSError if Envoy cannot be started."""
        self._started_at = self._clock.now()
        self._group = ProcessGroup(self._command, os.environ)

    def wait_until_ready(self) -> None:
        """Wait until the program's first requests can succeed, but not through an outage of the nodes."""
        deadline = self._clock.now() + _START_S
        while problem := self.problem():
            if self._clock.now() > deadline:
                output.warn(f"starting the program, although its sidecar is not ready: {problem}")
                return
            threading.Event().wait(_POLL_S)

    def stop(self) -> None:
        with self._lock:
            group, self._group = self._group, None
        if group is not None:
            group.terminate()

    def problem(self) -> str:
        """Return why Envoy cannot serve callers, or "". Restarts it if it has exited."""
        try:
            self._restart_if_exited()
            with closing(http.client.HTTPConnection(*self._admin, timeout=_ADMIN_TIMEOUT_S)) as connection:
                connection.request("GET", f"/stats?filter=^({'|'.join(_EVIDENCE)}|listener.*{_EXPIRY})$")
                lines = connection.getresponse().read().decode(errors="replace").splitlines()
        except (OSError, http.client.HTTPException) as error:
            return f"Envoy does not respond: {error}"
        values = {
            name: int(value) for name, _, value in (line.partition(": ") for line in lines) if value.isdigit()
        }
        if any(name.endswith(_EXPIRY) and value < self._clock.wall() for name, value in values.items()):
            return "Envoy's certificate has expired"
        return next(
            (f"Envoy {text}" for name, (least, text) in _EVIDENCE.items() if values.get(name, 0) < least), ""
        )

    def _restart_if_exited(self) -> None:
        with self._lock:
            if self._group and not self._group.send(0) and self._clock.now() > self._started_at + _RESTART_S:
                output.warn("Envoy has exited, and is started again")
                self.start()
