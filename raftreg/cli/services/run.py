"""`raftreg run`: starts a program and keeps it registered as a service instance while it runs.

The main thread waits for COMMAND and forwards signals. A second thread probes the port and reports the result. A third
deregisters the instance before a stop signal is forwarded.
"""

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import http_address, parse_pairs, seconds
from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client, Timeouts, call_with_timeout
from raftreg.cli.common.typos import warn_about_lists, warn_about_name
from raftreg.cli.mesh.envoy import listen_address, xds_addresses
from raftreg.cli.mesh.sidecar import Sidecar, SidecarOptions, running_sidecar
from raftreg.cli.services.instances import host_problem
from raftreg.cli.supervisor.child import Child
from raftreg.cli.supervisor.signals import SERVER
from raftreg.client.failover import Reply
from raftreg.client.serving.host_address import SOURCE_HEADER, SOURCE_PATH, choose_address
from raftreg.client.serving.restores import RestoreDetector
from raftreg.client.supervision import barrier_request
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError, RaftregError
from raftreg.formats.addresses import LOOPBACK, Address, address_towards, is_here, likely_address
from raftreg.model import SIDECAR_ENDING, Probe, Status

# --- The service instance

TTL_S: Final = 10.0
_DEREGISTER_AFTER: Final = "1m"  # deregistration delay after the host fails
# The port check's initial status, by the status of the first report. A failing check is registered with a different
# failing status, because output is stored only when the status changes.
_INITIAL_STATUS: Final[Mapping[Status, Status]] = {
    "passing": "passing",
    "warning": "critical",
    "critical": "warning",
}


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance of a service. `address` has no port."""

    name: str
    id: str
    address: str
    port: int
    tags: tuple[str, ...] = ()
    meta: Mapping[str, str] | None = None
    sidecar_port: int = 0

    @property
    def life_check(self) -> str:
        """The ID of the TTL check that fails when the host dies. The instance is deregistered a minute later."""
        return f"service:{self.id}"

    @property
    def port_check(self) -> str:
        """The ID of the check for the probe results. Failing it never deregisters, so operators can see why."""
        return f"service:{self.id}:port"

    def definition(self, status: Status) -> dict[str, Any]:
        """Return the registration body. `status` is the status of the first report, which follows immediately."""
        ttl = f"{TTL_S:g}s"
        life = {
            "CheckID": self.life_check,
            "Name": "raftreg run reports",
            "TTL": ttl,
            "Status": "passing",
            "DeregisterCriticalServiceAfter": _DEREGISTER_AFTER,
        }
        check_name = f"port {self.port} answers"
        port = {"CheckID": self.port_check, "Name": check_name, "TTL": ttl, "Status": _INITIAL_STATUS[status]}
        connect = {}
        if self.sidecar_port:
            # An instance that is registered again may lack its sidecar, and must not get plain text meanwhile.
            port["Status"] = "warning" if status == "critical" else "critical"
            alias = {"Name": f"health of {self.id}", "AliasService": self.id}
            connect = {"Connect": {"SidecarService": {"Port": self.sidecar_port, "Checks": [alias]}}}
        return {
            "Name": self.name,
            "ID": self.id,
            "Address": self.address,
            "Port": self.port,
            "Tags": list(self.tags),
            "Meta": dict(self.meta or {}),
            "Checks": [life, port],
            **connect,
        }

    def environment(self) -> dict[str, str]:
        """Return the variables that COMMAND gets."""
        return {
            "SERVICE_NAME": self.name,
            "SERVICE_ID": self.id,
            "SERVICE_ADDRESS": self.address,
            "SERVICE_PORT": str(self.port),
            "SERVICE_TAGS": ",".join(self.tags),
            "SERVICE_META": ",".join(f"{key}={value}" for key, value in (self.meta or {}).items()),
        }


# --- Local probes

TIMEOUT_S: Final = 4.0  # leaves time to report the result within the TTL
TCP = "tcp"
NONE = "none"
HTTP = "http:"


@dataclass(frozen=True, slots=True)
class LocalProbeResult:
    """A probe result. `answers` is true if the port responded, even with an unhealthy status."""

    status: Status
    output: str
    answers: bool = True


def is_check(text: str) -> bool:
    """Return whether `--check` accepts this text."""
    return text in (TCP, NONE) or text.startswith(f"{HTTP}/")


def prober(check: str, address: Address) -> Callable[[], LocalProbeResult]:
    """Return a function that probes an instance once. `check` is as in `--check`."""
    if check == NONE:
        return lambda: LocalProbeResult("passing", "COMMAND runs; nothing else is checked")
    # Imported here, so that COMMAND starts first.
    from raftreg.checks import ProbeFactory, ProbeSettings
    from raftreg.checks.dial import NotProbed, ProbeFailed

    kind = "tcp"
    target = str(address)
    if check != TCP:
        kind = "http"
        target = f"http://{address}{check.removeprefix(HTTP)}"
    ask = ProbeFactory(ProbeSettings()).make(Probe(kind, timeout_s=TIMEOUT_S, options={kind.upper(): target}))

    async def outcome() -> LocalProbeResult:
        found = await ask()
        return LocalProbeResult(found.status, found.output)

    def probe() -> LocalProbeResult:
        try:
            return asyncio.run(outcome())
        except (ProbeFailed, NotProbed, OSError) as error:  # OSError: out of file descriptors
            return LocalProbeResult("critical", str(error), answers=False)

    return probe


# --- Registration, which is repeated if the catalog loses the instance or is restored

_MISSING: Final = "it was missing from the catalog"


class Registration:
    """An instance's registration. Thread-safe: calls are serialized."""

    def __init__(self, client: Client, instance: Instance) -> None:
        self._client = client
        self.instance = instance
        self._lock = threading.Lock()
        self._is_over = False
        self._is_registered = False  # confirmed by a response
        self._maybe_registered = False  # also true if the outcome of a registration is unknown
        self._state = CommandWatchState(f"registration of {instance.id}")
        self._restores = RestoreDetector(SystemClock())

    def report(self, seen: LocalProbeResult) -> bool:
        """Report a probe result, registering the instance if its port responds. Return whether it is registered."""
        with self._lock:
            if self._is_over:
                return False
            try:
                self._report(seen)
            except RaftregError as failure:
                self._state.fail(failure)
            else:
                if self._is_registered:
                    self._state.confirm()
            return self._is_registered

    def fail(self, failure: RaftregError) -> None:
        """Report a failure that prevents the registration."""
        with self._lock:
            self._state.fail(failure)

    def end(self) -> bool:
        """Deregister the instance permanently. Return whether it was registered."""
        self._is_over = True
        with self._lock:
            was_registered = self._is_registered
            self._is_registered = False
            if not self._maybe_registered:
                return False
            path = f"/v1/agent/service/deregister/{self.instance.id}"
            try:
                self._client.call("PUT", path, accept=(200, 404))
            except RaftregError as failure:
                if was_registered:
                    say(
                        f"could not deregister {self.instance.id}, whose checks will expire in "
                        f"{TTL_S:g} s: {failure}"
                    )
                return was_registered
            self._maybe_registered = False
            if was_registered:
                say(f"deregistered {self.instance.id}")
            return was_registered

    def _report(self, seen: LocalProbeResult) -> None:
        instance = self.instance
        again = ""
        if self._is_registered:
            problem = self._catalog_problem() if self._update(seen) else _MISSING
            if not problem:
                return
            again = f" again, because {problem}"
        self._is_registered = False
        if not seen.answers:
            return
        # Later checks compare with this one. It comes first, so that they miss no restore after the registration.
        self._restores.begin_check()
        self._was_restored()
        self._maybe_registered = True
        self._client.put("/v1/agent/service/register", instance.definition(seen.status))
        self._is_registered = True
        say(f"registered {instance.id} at {instance.address}, port {instance.port}{again}")
        self._update(seen)  # Re-registering preserves the previous check status.

    def _update(self, seen: LocalProbeResult) -> bool:
        """Renew both checks. Return False if they no longer exist."""
        return self._renew(self.instance.port_check, seen.status, seen.output) and self._renew(
            self.instance.life_check, "passing", f"renewed within {TTL_S:g} s"
        )

    def _catalog_problem(self) -> str:
        """Return why the instance must be registered again although its checks exist, or ""."""
        if not self._restores.begin_check():
            return ""
        if self._was_restored():
            return "the registry was restored or replaced"
        if self.instance.sidecar_port:
            # The sidecar has no check to renew, so only a read notices its loss.
            path = f"/v1/agent/service/{self.instance.id}{SIDECAR_ENDING}"
            if self._client.call("GET", path, accept=(200, 404)).status == 404:
                return _MISSING
        return ""

    def _was_restored(self) -> bool:
        response = self._client.call("GET", barrier_request().path, warns=False)
        reply = Reply(response.status, response.headers, response.body, str(self._client.address))
        return self._restores.was_restored(reply)

    def _renew(self, check_id: str, status: Status, output: str) -> bool:
        path = f"/v1/agent/check/update/{check_id}"
        body = {"Status": status, "Output": output}
        return self._client.put(path, body, accept=(200, 404)).status == 200


def say(text: str) -> None:
    """Log a line to standard error, which is shared with COMMAND."""
    table.warn(text)


# --- Supervision while COMMAND runs

POLL_S: Final = 0.2  # probe interval until the port responds
RETRY_S: Final = 1.0  # after a failed registration
SILENT_S: Final = 10.0  # warn if the port has not responded by then
REPORT_S: Final = 3.0  # short enough to fail over to another node within the TTL
# Deregistration timeout. Docker sends SIGKILL 10 s after SIGTERM, and COMMAND needs some of that time.
LEAVE_S: Final = 3.0


class InstanceReporter:
    """Probes an instance and reports to the registry. `keep` and `leave` run in different threads."""

    def __init__(
        self,
        client: Client,
        instance: Instance,
        check: str,
        *,
        is_guess: bool,
        sidecar: Sidecar | None = None,
        loopback: str = "",
    ) -> None:
        """`check` is the --check value. `is_guess` means that no node name resolved, so the address may be wrong.

        `loopback` is the default address if that is loopback. The one that the nodes see may then replace it.
        """
        self._loopback = loopback  # "" once the address is chosen
        self._source: str | None = None
        self._client = client
        self._check = check
        self._address_guessed = is_guess
        self._registration = Registration(client, instance)
        self._clock = SystemClock()
        self._sidecar = sidecar
        self._ended = threading.Event()

    def keep(self) -> None:
        """Register the instance once its port responds, then report its health until `leave` is called."""
        probe = self._prober()
        pause_s = 0.0
        warn_at: float | None = self._clock.now() + SILENT_S
        while not self._ended.wait(pause_s):
            began = self._clock.now()
            if self._address_guessed and (found := address_towards(self._client.addresses)):
                self._address_guessed = False
                self._registration.instance = replace(self._registration.instance, address=found)
                probe = self._prober()
            if self._loopback:
                try:
                    self._choose_address()
                except RaftregError as failure:
                    self._registration.fail(failure)
                    pause_s = RETRY_S
                    continue
                probe = self._prober()
            seen = probe()
            is_registered = self._registration.report(seen)
            if seen.answers:
                warn_at = None
            elif warn_at is not None and began >= warn_at:
                warn_at = None
                one = self._registration.instance
                say(
                    f"{one.id} is not registered yet, because port {one.port} does not respond: {seen.output}"
                )
            every_s = REPORT_S if is_registered else RETRY_S if seen.answers else POLL_S
            pause_s = max(0.0, began + every_s - self._clock.now())

    def leave(self, drain_s: float = 0.0) -> None:
        """Deregister the instance. If it was registered, wait `drain_s` for clients that still use its address."""
        self._ended.set()
        if call_with_timeout(LEAVE_S, self._registration.end) is not False:
            threading.Event().wait(drain_s)

    def _choose_address(self) -> None:
        """Set the instance's address. The choice is final once its port listens."""
        if self._source is None:
            self._source = _source_address(self._client)
        instance = self._registration.instance
        port = instance.sidecar_port or instance.port
        choice = asyncio.run(choose_address(instance.id, port, loopback=self._loopback, source=self._source))
        address = self._source if choice is None else choice.address
        self._registration.instance = replace(instance, address=address)
        if choice is not None:
            self._loopback = ""
            if choice.warning:
                say(choice.warning)

    def _prober(self) -> Callable[[], LocalProbeResult]:
        """Return a probe of the advertised address, or of loopback if that address is not local (port forwarding)."""
        instance = self._registration.instance
        if self._sidecar is not None:
            return partial(
                _probe_with_sidecar, self._sidecar, prober(self._check, Address(LOOPBACK, instance.port))
            )
        if not is_here(instance.address):
            return prober(self._check, Address(LOOPBACK, instance.port))
        probe = prober(self._check, Address(instance.address, instance.port))
        return _LoopbackWarning(instance, probe)


def _source_address(client: Client) -> str:
    """Return the address from which the nodes see this host, or "" if they run on it."""
    return client.call("GET", SOURCE_PATH, warns=False).headers.get(SOURCE_HEADER.lower(), "")


def _own_source_address(client: Client) -> str:
    """Return that address if it is known and belongs to this machine, so that COMMAND can listen on it."""
    try:
        source = _source_address(client)
    except RaftregError:  # `InstanceReporter` asks again, and reports the failure.
        return ""
    return source if source and is_here(source) else ""


class _LoopbackWarning:
    """Wraps a probe, and warns once if the instance listens only on loopback."""

    def __init__(self, instance: Instance, probe: Callable[[], LocalProbeResult]) -> None:
        self._instance = instance
        self._probe = probe
        self._loopback_probe = prober(TCP, Address(LOOPBACK, instance.port))
        self._has_warned = instance.address == LOOPBACK

    def __call__(self) -> LocalProbeResult:
        seen = self._probe()
        if not seen.answers and not self._has_warned and self._loopback_probe().answers:
            self._has_warned = True
            one = self._instance
            say(f"{one.id} listens on {LOOPBACK}, but clients connect to {one.address}: bind it to 0.0.0.0")
        return seen


def _probe_with_sidecar(sidecar: Sidecar, probe: Callable[[], LocalProbeResult]) -> LocalProbeResult:
    if problem := sidecar.problem():
        return LocalProbeResult("critical", problem, answers=False)
    result = probe()
    if result.answers:
        sidecar.warn_about_bypass()
    return result


# --- The command

NOT_RUNNABLE: Final = 126  # exit codes as in a shell
NO_PROGRAM: Final = 127
_TIMEOUTS: Final = Timeouts(connect_s=1.0, answer_s=3.0, tells=False)
_SOURCE_TIMEOUT_S: Final = 1.0  # COMMAND must also start while the registry is down.
_DNS_TIMEOUT_S: Final = 1.0  # DNS resolution timeout


@click.command(
    context_settings={"allow_interspersed_args": False},
    short_help="Run a program and keep it registered as a service.",
)
@click.argument("command", metavar="COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True)
@click.option(
    "--service", "name", envvar="SERVICE_NAME", metavar="NAME", help="Service name.  [SERVICE_NAME]"
)
@click.option(
    "--port",
    envvar="SERVICE_PORT",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Port on which COMMAND listens. With --mesh, omit it for a job that only calls others.  [SERVICE_PORT]",
)
@click.option(
    "--id",
    "service_id",
    envvar="SERVICE_ID",
    metavar="ID",
    help="Instance ID.  [SERVICE_ID, or NAME-HOSTNAME-PORT]",
)
@click.option(
    "--address",
    envvar="SERVICE_ADDRESS",
    metavar="HOST",
    help="Address for clients.  [SERVICE_ADDRESS, or the local address that connects to the cluster]",
)
@click.option("--tag", "tags", multiple=True, metavar="TEXT", help="Tag. Repeatable.  [SERVICE_TAGS=a,b]")
@click.option(
    "--meta", multiple=True, metavar="KEY=VALUE", help="Metadata. Repeatable.  [SERVICE_META=a=1,b=2]"
)
@click.option(
    "--check", default=TCP, metavar="http:/PATH|tcp|none", help="Health check to run against the port.  [tcp]"
)
@click.option(
    "--drain",
    callback=seconds,
    default="1s",
    metavar="DURATION",
    help="Delay between deregistration and the signal that stops COMMAND.  [1s]",
)
@click.option(
    "--mesh", is_flag=True, help="Start an Envoy sidecar that uses mutual TLS. Needs envoy in PATH."
)
@click.option(
    "--listen",
    metavar="IP:PORT",
    callback=listen_address,
    help="With --mesh, the address for the requests of COMMAND.  [a free port on 127.0.0.1]",
)
@click.option(
    "--inbound",
    metavar="IP:PORT",
    callback=listen_address,
    help="With --mesh, the address for callers.  [a free port on --address]",
)
@click.option(
    "--xds",
    metavar="HOST:PORT,...",
    callback=xds_addresses,
    help="With --mesh, use xDS over gRPC at these addresses.",
)
@http_address
def run(
    command: tuple[str, ...],
    name: str | None,
    port: int | None,
    service_id: str | None,
    address: str | None,
    tags: tuple[str, ...],
    meta: tuple[str, ...],
    check: str,
    drain: float,
    http_addr: str | None,
    mesh: bool = False,
    listen: Address | None = None,
    inbound: Address | None = None,
    xds: Sequence[Address] = (),
) -> None:
    """Run COMMAND and keep it registered as a service instance while it runs.

    The instance is registered once its port responds. SIGTERM and SIGINT deregister it, and are forwarded to
    COMMAND and its child processes after --drain. Other signals are forwarded immediately.

    COMMAND gets SERVICE_NAME, SERVICE_ID, SERVICE_ADDRESS, SERVICE_PORT, SERVICE_TAGS and SERVICE_META in its
    environment. With --mesh it should listen on SERVICE_BIND, and send its requests to SERVICE_PROXY. Exits with the
    exit code of COMMAND.

    \b
      raftreg run --service web --port 8080 -- python app.py
      raftreg run --service web --port 8080 --check http:/health --meta version=7 -- ./web
    """
    if mesh and name and port is None and inbound is None and check == TCP:
        with running_sidecar(client_for(http_addr, _TIMEOUTS), SidecarOptions(name, listen, xds)) as sidecar:
            sys.exit(_run(command, os.environ | sidecar.environment(), None, drain))
    if not name or port is None:
        missing = "--port PORT, or set SERVICE_PORT" if name else "--service NAME, or set SERVICE_NAME"
        raise ConfigError(f"a service needs a name and a port: give {missing}")
    if not is_check(check):
        raise ConfigError(f'--check: expected http:/PATH, tcp or none, got "{check}"')
    if problem := host_problem(address or ""):
        raise ConfigError(f"--address: {problem}")
    if not mesh and (listen or inbound or xds):
        raise ConfigError("--listen, --inbound and --xds require --mesh")
    client = client_for(http_addr, _TIMEOUTS)
    own_address, loopback = (address, "") if address else _default_address(client_for(http_addr, _TIMEOUTS))
    instance = Instance(
        name=name,
        id=service_id or f"{name}-{socket.gethostname()}-{port}",
        address=own_address or likely_address(),
        port=port,
        tags=tags or _env_list("SERVICE_TAGS"),
        meta=parse_pairs(meta) if meta else parse_pairs(_env_list("SERVICE_META"), "SERVICE_META"),
    )
    warn_about_name(name)
    warn_about_lists(instance.tags, instance.meta)
    environ = os.environ | instance.environment()
    is_guess = own_address is None
    reporter = partial(InstanceReporter, client, check=check, is_guess=is_guess, loopback=loopback)
    if not mesh:
        sys.exit(_run(command, environ, reporter(instance), drain))
    options = SidecarOptions(name, listen, xds, inbound, Address(instance.address, port), is_guess)
    with running_sidecar(client, options) as sidecar:
        instance = replace(instance, sidecar_port=sidecar.inbound_port)
        sys.exit(_run(command, environ | sidecar.environment(), reporter(instance, sidecar=sidecar), drain))


def _default_address(client: Client) -> tuple[str | None, str]:
    """Return this host's address or None, and the local address of the connection if that is loopback."""
    local = call_with_timeout(_DNS_TIMEOUT_S, partial(address_towards, client.addresses))
    if local is None or not Address(local, 0).is_loopback:
        return local, ""
    source = call_with_timeout(_SOURCE_TIMEOUT_S, partial(_own_source_address, client))
    return source or local, local


def _run(
    command: tuple[str, ...], environ: dict[str, str], keeper: InstanceReporter | None, drain_s: float
) -> int:
    """Run COMMAND, and return its exit code. A job has no `keeper`, because it is not registered."""
    before_stop = None if keeper is None else partial(keeper.leave, drain_s)
    try:
        child = Child(command, environ, SERVER, before_stop=before_stop)
    except OSError as error:
        say(f"{command[0]} cannot be run: {error.strerror}")
        return NO_PROGRAM if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
    with closing(child):
        if keeper is not None:
            threading.Thread(target=keeper.keep, daemon=True).start()
        code = child.wait()
        if keeper is not None:
            keeper.leave()
        child.wait_for_descendants()
    return code


def _env_list(variable: str) -> tuple[str, ...]:
    """Split a comma-separated environment variable."""
    return tuple(text.strip() for text in os.environ.get(variable, "").split(",") if text.strip())
