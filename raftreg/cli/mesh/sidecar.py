"""The sidecar of `raftreg run --mesh`, from before the program starts until its last response is delivered."""

import os
import shutil
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from raftreg.cli.common import output
from raftreg.cli.common.environment import find_place, find_token
from raftreg.cli.common.transport import Client, CommandFailed, Forbidden
from raftreg.cli.mesh.envoy import (
    check_identity,
    check_service_name,
    member_addresses,
    node_tls_files,
    sidecar_bootstrap,
)
from raftreg.cli.mesh.envoy_process import EnvoyProcess
from raftreg.cli.mesh.envoy_secrets import ADMIN_SOCKET, EnvoySecrets, private_directory
from raftreg.cli.mesh.hidden_upstreams import acls_hide
from raftreg.cli.mesh.sidecar_ports import accepts_connections, in_use_error, reserve
from raftreg.cli.mesh.sidecar_supervisor import SidecarSupervisor
from raftreg.cli.supervisor.signals import exit_on_signals
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError
from raftreg.formats.addresses import LOOPBACK, Address, is_here
from raftreg.xds.bootstrap import SidecarIdentity
from raftreg.xds.envoy import is_ip
from raftreg.xds.mutual_tls import ROOTS

_START_S: Final = 10.0
_POLL_S: Final = 0.05  # while Envoy starts or drains
_SUPERVISION_S: Final = 1.0
_DRAIN_S_MAX: Final = 30.0
_UNDELIVERED: Final = ("http.inbound.downstream_(rq_active|cx_tx_bytes_buffered)", "http2.pending_send_bytes")
# A request stops being active a moment before its last bytes count as buffered.
_SETTLE_S: Final = 0.3
# An HTTP/2 caller sends window updates while it reads. At a closed socket they cause a reset, which discards what the
# kernel has not delivered yet.
_HTTP2_CONNECTIONS: Final = ("http.inbound.downstream_cx_http2_active",)
_HTTP2_LINGER_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class SidecarOptions:
    """The options of `run --mesh`. `instance` is the registered address with the program's port, or None for a job."""

    service: str
    listen: Address | None
    xds: Sequence[Address]
    inbound: Address | None = None
    instance: Address | None = None
    is_address_guessed: bool = False


class Sidecar:
    """What the program and its registration need to know about a running sidecar."""

    def __init__(
        self, supervisor: SidecarSupervisor, options: SidecarOptions, listen: Address, inbound: Address | None
    ) -> None:
        self.inbound_port = inbound.port if inbound else 0
        self._supervisor = supervisor
        self._options = options
        self._listen = listen
        self._has_tried_bypass = False

    def environment(self) -> dict[str, str]:
        """Return the variables that the program gets."""
        return {
            "SERVICE_NAME": self._options.service,
            "SERVICE_BIND": LOOPBACK,
            "SERVICE_PROXY": str(self._listen),
        }

    def problem(self) -> str:
        """Return why the instance should get no calls, or ""."""
        return self._supervisor.problem

    def warn_about_bypass(self) -> None:
        """Warn if the program, which listens by now, can be reached from other hosts. Only the first call checks."""
        address = self._options.instance
        if self._has_tried_bypass or address is None or address.host == LOOPBACK:
            return
        self._has_tried_bypass = True
        if is_here(address.host) and accepts_connections(address):
            output.warn(
                f"{self._options.service} listens on {address.host}, where callers can bypass its sidecar: "
                f"bind it to {LOOPBACK}"
            )


@contextmanager
def running_sidecar(client: Client, options: SidecarOptions) -> Iterator[Sidecar]:
    """Run the sidecar. Raises ConfigError or CommandFailed if it is certain that the sidecar cannot work."""
    check_service_name(options.service)
    program = shutil.which("envoy")
    if program is None:
        raise ConfigError("--mesh needs Envoy: install it, so that `envoy` is in PATH")
    check_identity(client, options.service, with_key=not options.xds)
    nodes = options.xds or _http_addresses(client)
    with ExitStack() as cleanup:
        listen = reserve(options.listen or Address(LOOPBACK, 0), "--listen", cleanup)
        identity = SidecarIdentity(options.service)
        if options.instance is not None:
            inbound = reserve(_inbound_address(options, options.instance.host), "--inbound", cleanup)
            identity = SidecarIdentity(options.service, inbound, options.instance.port)
        # A signal before the program starts must run the cleanup too.
        exit_on_signals()
        directory = private_directory(cleanup)
        admin = _admin_address(directory, cleanup)
        bootstrap = sidecar_bootstrap(
            listen, admin, nodes, identity, by_grpc=bool(options.xds), secrets=directory
        )
        secrets = _first_secrets(directory, nodes) if directory else None
        try:
            envoy = EnvoyProcess(program, bootstrap, admin)
        except OSError as error:
            raise ConfigError(f"{program} cannot be run: {error.strerror}") from None
        cleanup.callback(envoy.stop)
        request_update = partial(_request_update, client, options.service)
        is_hidden = partial(acls_hide, client)
        supervisor = SidecarSupervisor(envoy, secrets, identity, request_update, is_hidden, SystemClock())
        _wait_until_ready(supervisor, listen)
        if identity.inbound is not None:
            cleanup.callback(_drain, envoy)
        with _supervised(supervisor, listen):
            yield Sidecar(supervisor, options, listen, identity.inbound)


def _http_addresses(client: Client) -> Sequence[Address]:
    try:
        return member_addresses(client)
    except CommandFailed as failure:
        output.warn(f"Envoy cannot fail over to other nodes, because they could not be listed: {failure}")
        return client.addresses


def _inbound_address(options: SidecarOptions, registered: str) -> Address:
    """Return where Envoy accepts the callers that connect to the host `registered`."""
    host = registered
    if options.is_address_guessed or not is_ip(host) or not is_here(host):
        host = "::" if ":" in host else "0.0.0.0"
    inbound = options.inbound or Address(host, 0)
    if inbound.host not in (host, "0.0.0.0", "::") and is_here(registered):
        raise ConfigError(f"callers connect to {registered}: use --inbound {Address(host, inbound.port)}")
    return inbound


def _admin_address(directory: Path | None, reservations: ExitStack) -> Path | Address:
    if directory is not None:
        return directory / ADMIN_SOCKET
    address = reserve(Address(LOOPBACK, 0), "TMPDIR", reservations)
    output.warn(
        "No temporary directory is writable, so Envoy reads the token file and the TLS files only once, and "
        f"its admin interface is open to this host at {address}. Set TMPDIR to a writable directory."
    )
    return address


def _first_secrets(directory: Path, nodes: Sequence[Address]) -> EnvoySecrets:
    token_file, _ = find_place()
    secrets = EnvoySecrets(directory, find_token() if token_file else None, node_tls_files(nodes))
    secrets.refresh()
    return secrets


def _request_update(client: Client, service: str) -> None:
    """Raise Forbidden if the nodes reject the service's sidecars, and CommandFailed in an outage."""
    # With a version, a node that has lost its cluster fails as it does for Envoy.
    request = {
        "node": {"metadata": {"service": service}},
        "resource_names": [ROOTS],
        "version_info": "outdated",
    }
    response = client.post("/v3/discovery:secrets", request, accept=(200, 409))
    if response.status == 409:
        raise Forbidden(str(client.failure(response)))


def _wait_until_ready(supervisor: SidecarSupervisor, listen: Address) -> None:
    """Wait until the program's first requests can succeed, but not through an outage of the nodes."""
    clock = SystemClock()
    deadline = clock.now() + _START_S
    while supervisor.problem and clock.now() < deadline:
        threading.Event().wait(_POLL_S)
        supervisor.step()
    if supervisor.has_lost(listen):
        raise in_use_error(listen, "--listen")
    if supervisor.problem:
        output.warn(f"starting the program, although its sidecar is not ready: {supervisor.problem}")


@contextmanager
def _supervised(supervisor: SidecarSupervisor, listen: Address) -> Iterator[None]:
    """Run the supervisor in a thread. If another process takes `listen`, stop the program and raise ConfigError."""
    ended = threading.Event()
    lost = threading.Event()

    def supervise() -> None:
        while not ended.wait(_SUPERVISION_S):
            try:
                supervisor.step()
            except Exception as error:  # The instance must not stay healthy without supervision.
                supervisor.fail(f"Envoy cannot be supervised: {error!r}")
            if not lost.is_set() and supervisor.has_lost(listen):
                lost.set()
                output.warn(
                    f"Stopping the program, because another process now gets its requests at {listen}."
                )
                os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=supervise, daemon=True).start()
    try:
        yield
    finally:
        ended.set()
        if lost.is_set():
            raise in_use_error(listen, "--listen")


def _drain(envoy: EnvoyProcess) -> None:
    """Wait until Envoy has delivered what the program sent before it exited. Another stop signal ends the wait."""
    # OSError: Envoy is gone, and has nothing left to deliver.
    with suppress(OSError, KeyboardInterrupt), ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGINT):
            handlers.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        if _reaches_zero(envoy, _UNDELIVERED, _DRAIN_S_MAX, _SETTLE_S):
            _reaches_zero(envoy, _HTTP2_CONNECTIONS, _HTTP2_LINGER_S)
        else:
            output.warn(
                f"Stopping Envoy, although callers have not read all responses after {_DRAIN_S_MAX:g} s."
            )


def _reaches_zero(envoy: EnvoyProcess, gauges: Sequence[str], wait_s: float, settle_s: float = 0.0) -> bool:
    clock = SystemClock()
    deadline = clock.now() + wait_s
    busy_at = clock.now()
    while busy_at < deadline:
        if any(envoy.statistics(gauges).values()):
            busy_at = clock.now()
        elif clock.now() >= busy_at + settle_s:
            return True
        threading.Event().wait(_POLL_S)
    return False
