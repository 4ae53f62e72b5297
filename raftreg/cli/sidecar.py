"""The sidecar of `raftreg run --mesh`: configures Envoy, and supervises it while the program runs."""

import shutil
import signal
import socket
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from raftreg.cli import output
from raftreg.cli.envoy import check_identity, check_service_name, member_addresses, sidecar_bootstrap
from raftreg.cli.envoy_process import EnvoyProcess, unused_ports
from raftreg.cli.transport import Client, CommandFailed
from raftreg.errors import ConfigError
from raftreg.formats.addresses import LOOPBACK, Address, is_here
from raftreg.xds.bootstrap import SidecarIdentity
from raftreg.xds.envoy import is_ip


@dataclass(frozen=True, slots=True)
class SidecarOptions:
    """The options of `run --mesh`. `instance` is the registered address, with the program's port."""

    service: str
    listen: Address | None
    xds: Sequence[Address]
    inbound: Address | None
    instance: Address
    is_address_guessed: bool


class Sidecar:
    def __init__(self, envoy: EnvoyProcess, options: SidecarOptions) -> None:
        self._envoy = envoy
        self._options = options
        self._has_tried_bypass = False
        self.inbound_port = envoy.inbound

    def environment(self) -> dict[str, str]:
        """Return the variables that the program gets."""
        return {"SERVICE_BIND": LOOPBACK, "SERVICE_PROXY": str(self._envoy.listen)}

    def problem(self) -> str:
        return self._envoy.problem()

    def warn_about_bypass(self) -> None:
        """Warn if the program, which listens by now, can be reached from other hosts. Only the first call checks."""
        address = self._options.instance
        if self._has_tried_bypass or address.host == LOOPBACK:
            return
        self._has_tried_bypass = True
        if is_here(address.host):
            with suppress(OSError), socket.create_connection(address, timeout=1.0):
                output.warn(
                    f"{self._options.service} listens on {address.host}, where callers can bypass its sidecar: "
                    f"bind it to {LOOPBACK}"
                )


@contextmanager
def running_sidecar(client: Client, options: SidecarOptions) -> Iterator[Sidecar]:
    """Run the sidecar, unless it is certain that it cannot work."""
    check_service_name(options.service)
    program = shutil.which("envoy")
    if program is None:
        raise ConfigError("--mesh needs Envoy: install it, so that `envoy` is in PATH")
    check_identity(client, options.service, with_key=not options.xds)
    try:
        nodes = options.xds or member_addresses(client)
    except CommandFailed as failure:
        output.warn(f"Envoy cannot fail over to other nodes, because they could not be listed: {failure}")
        nodes = client.addresses
    host = options.instance.host
    if options.is_address_guessed or not is_ip(host) or not is_here(host):
        host = "::" if ":" in host else "0.0.0.0"
    listen_port, inbound_port, admin_port = unused_ports(3)
    listen = options.listen or Address(LOOPBACK, listen_port)
    inbound = options.inbound or Address(host, inbound_port)
    if inbound.host not in (host, "0.0.0.0", "::") and is_here(options.instance.host):
        raise ConfigError(
            f"callers connect to {options.instance.host}: use --inbound {Address(host, inbound.port)}"
        )
    admin = Address(LOOPBACK, admin_port)
    identity = SidecarIdentity(options.service, inbound, options.instance.port)
    bootstrap = sidecar_bootstrap(listen, admin, nodes, identity, by_grpc=bool(options.xds))
    envoy = EnvoyProcess(program, bootstrap, listen, inbound.port, admin)
    try:
        envoy.start()
    except OSError as error:
        raise ConfigError(f"{program} cannot be run: {error.strerror}") from None
    try:
        _exit_on_signals()
        envoy.wait_until_ready()
        yield Sidecar(envoy, options)
    finally:
        envoy.stop()


def _exit_on_signals() -> None:
    """Until the program starts, let a signal raise SystemExit, so that Envoy is stopped too."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
