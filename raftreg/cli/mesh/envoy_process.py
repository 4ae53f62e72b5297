"""The Envoy that `raftreg run --mesh` starts beside a program: its process and its admin interface."""

import http.client
import json
import os
import socket
import threading
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftreg.cli.supervisor.process_group import ProcessGroup, Watchdog
from raftreg.formats.addresses import Address

_OPTIONS: Final = (
    "--disable-hot-restart",
    *("--concurrency", "2"),
    *("--log-level", "warn"),
    # Otherwise a denial is logged up to 10 s later.
    *("--file-flush-interval-msec", "200"),
    # Envoy would log each failed request for updates. The supervisor reports an outage once, with its cause.
    *("--component-log-level", "config:error,main:error"),
)
_ADMIN_TIMEOUT_S: Final = 8.0  # A timeout fails the check, which a busy host alone must not do.


class EnvoyProcess:
    """All methods but `stop` and `has_exited` raise OSError if Envoy cannot be started, or does not respond."""

    def __init__(self, program: str, bootstrap: Mapping[str, object], admin: Path | Address) -> None:
        """`admin` is the Unix socket or the address of the admin interface in `bootstrap`."""
        self._command = (program, "--config-yaml", json.dumps(bootstrap), *_OPTIONS)
        self._admin = admin
        self._lock = threading.Lock()
        self._is_stopped = False
        self._watchdog = Watchdog()
        self._group = ProcessGroup(self._command, os.environ, guard=self._watchdog.guard)

    def restart(self) -> None:
        """Start Envoy again after it has exited, unless another thread has called `stop`."""
        with self._lock:
            if not self._is_stopped:
                self._group = ProcessGroup(self._command, os.environ, guard=self._watchdog.guard)

    def stop(self) -> None:
        with self._lock:
            self._is_stopped = True
        self._group.terminate()
        self._watchdog.dismiss()

    def has_exited(self) -> bool:
        # A zombie still accepts signals. The main thread may have reaped it already.
        with suppress(ChildProcessError):
            os.waitpid(self._group.pid, os.WNOHANG)
        return not self._group.send(0)

    def statistics(self, patterns: Iterable[str]) -> dict[str, int]:
        """Return the counters and gauges whose whole name matches one of the regular expressions."""
        lines = self._get("/stats?filter=" + quote(f"^({'|'.join(patterns)})$"))
        pairs = (line.partition(": ") for line in lines)
        return {name: int(value) for name, _, value in pairs if value.isdigit()}

    def listeners(self) -> set[str]:
        """Return the names of the active listeners."""
        return {line.partition("::")[0] for line in self._get("/listeners")}

    def _get(self, path: str) -> list[str]:
        with closing(http.client.HTTPConnection("localhost")) as connection:
            if isinstance(self._admin, Address):
                connection.sock = socket.create_connection(self._admin, _ADMIN_TIMEOUT_S)
            else:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(_ADMIN_TIMEOUT_S)
                connection.sock.connect(str(self._admin))
            try:
                connection.request("GET", path)
                return connection.getresponse().read().decode(errors="replace").splitlines()
            except http.client.HTTPException as error:
                raise ConnectionError(f"invalid response: {error!r}") from error
