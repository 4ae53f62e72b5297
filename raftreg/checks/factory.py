"""Creates probes from check definitions."""

import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

from msgspec import field

from raftreg.checks.dial import TLSContexts
from raftreg.checks.grpc import GRPCProbe, H2PingProbe
from raftreg.checks.host_names import HostResolver
from raftreg.checks.http import HTTPProbe
from raftreg.checks.result import CheckOutcome
from raftreg.checks.script import ScriptProbe
from raftreg.checks.tcp import TCPProbe, UDPProbe
from raftreg.model import Probe
from raftreg.model.probe_targets import PROBED_KINDS
from raftreg.structs import FrozenStruct

KINDS: Final = PROBED_KINDS

Ask = Callable[[], Awaitable[CheckOutcome]]  # raises ProbeFailed with the output of a critical check


class ProbeSettings(FrozenStruct, frozen=True):
    """Probe settings. Scripts inherit `environ`, minus the RAFTREG_ variables."""

    scripts: bool = False
    ca_file: Path | None = None  # certificates to trust besides the system's
    environ: Mapping[str, str] = field(default_factory=lambda: dict(os.environ))


class ProbeFactory:
    """A factory for probes, which share a resolver and TLS contexts."""

    def __init__(self, settings: ProbeSettings) -> None:
        self._settings = settings
        self._resolver = HostResolver()
        self._contexts = TLSContexts(settings.ca_file)

    def make(self, probe: Probe) -> Ask:
        """Return the function that probes a check once. The kind must be one of KINDS."""
        match probe.kind:
            case "http":
                return HTTPProbe(probe, self._resolver, self._contexts)
            case "tcp":
                return TCPProbe(probe, self._resolver, self._contexts)
            case "udp":
                return UDPProbe(probe, self._resolver)
            case "grpc":
                return GRPCProbe(probe, self._resolver, self._contexts)
            case "h2ping":
                return H2PingProbe(probe, self._resolver, self._contexts)
            case "script":
                return ScriptProbe(probe, self._settings.environ, enabled=self._settings.scripts)
        raise ValueError(f"there is no probe for checks of kind {probe.kind!r}")

    def load_tls(self, ca_file: Path | None, cert_file: Path | None, key_file: Path | None) -> bool:
        """Replace the CAs and the client certificate of all probes. See `TLSContexts.load`."""
        return self._contexts.load(ca_file, cert_file, key_file)

    def close(self) -> None:
        self._resolver.close()
