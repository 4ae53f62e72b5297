"""Keeps the Envoy of `raftreg run --mesh` running and up to date, and says when it is not."""

import math
from collections.abc import Callable
from typing import Final

from raftreg.cli.common import output
from raftreg.cli.common.transport import CommandFailed, Forbidden
from raftreg.cli.mesh.envoy_health import (
    INBOUND_SUBSCRIPTIONS,
    PATTERNS,
    SUBSCRIPTIONS,
    UpdateMonitor,
    serving_problem,
)
from raftreg.cli.mesh.envoy_process import EnvoyProcess
from raftreg.cli.mesh.envoy_secrets import EnvoySecrets
from raftreg.cli.mesh.hidden_upstreams import HiddenUpstreams
from raftreg.cli.mesh.sidecar_ports import accepts_connections
from raftreg.clock import Clock
from raftreg.formats.addresses import Address
from raftreg.xds.bootstrap import SidecarIdentity
from raftreg.xds.envoy import ROUTES

_RESTART_S: Final = 3.0  # minimum time between two starts of Envoy
_DIAGNOSIS_S: Final = 3.0  # interval of the requests that find out why updates have stalled
# When an outage ends, Envoy gets this long to reconnect. Otherwise all instances would fail at that moment.
_RECONNECT_S: Final = 15.0


class _Condition:
    """Logs one line when a problem begins or gets another kind of cause, and one when it ends."""

    def __init__(self, warning: str, recovery: str) -> None:
        self._warning = warning
        self._recovery = recovery
        self._reported_kinds: set[str] = set()

    @property
    def is_reported(self) -> bool:
        return bool(self._reported_kinds)

    def update(self, cause: str, kind: str = "") -> None:
        if cause and kind not in self._reported_kinds:
            self._reported_kinds.add(kind)
            output.warn(f"{self._warning}: {cause}")
        elif self._reported_kinds and not cause:
            self._reported_kinds.clear()
            output.warn(self._recovery)


class SidecarSupervisor:
    """`step` runs in one thread at a time. Any thread may read `problem`, which is why the instance is unhealthy.

    An outage of the nodes is no such problem: no intention can change meanwhile, and the services must keep working.
    """

    def __init__(
        self,
        envoy: EnvoyProcess,
        secrets: EnvoySecrets | None,
        identity: SidecarIdentity,
        request_update: Callable[[], None],
        is_hidden: Callable[[str], bool],
        clock: Clock,
    ) -> None:
        """`request_update` sends a request like Envoy's, which keeps no error text. It raises CommandFailed."""
        self.problem = "Envoy is starting"
        self._envoy = envoy
        self._secrets = secrets
        self._has_inbound = identity.inbound is not None
        self._request_update = request_update
        self._upstreams = HiddenUpstreams(identity.service, is_hidden)
        self._clock = clock
        self._monitor = UpdateMonitor()
        self._started_at = clock.now()
        self._has_served = False
        self._diagnosed_at = -math.inf
        self._nodes_respond_since = math.inf
        self._failure: CommandFailed | None = None
        name = f"The sidecar of {identity.service}"
        self._serving = _Condition(f"{name} does not work", f"{name} has recovered.")
        self._updates = _Condition(f"{name} gets no updates", f"{name} gets updates again.")
        self._credentials = _Condition(
            f"{name} keeps its last credentials", f"{name} has recovered its credentials."
        )

    def step(self) -> None:
        try:
            if self._secrets is not None:
                self._secrets.refresh()
        except CommandFailed as failure:
            self._credentials.update(str(failure))
        else:
            self._credentials.update("")
        try:
            self._restart_if_exited()
            statistics = self._envoy.statistics(PATTERNS)
        except OSError as error:
            self.fail(f"Envoy does not respond: {error}")
            return
        self._monitor.observe(statistics, self._clock.now())
        update_problem = self._check_updates()
        if problem := serving_problem(statistics, self._clock.wall(), has_inbound=self._has_inbound):
            self.fail(problem)
            return
        self._has_served = True
        self._serving.update("")
        self.problem = update_problem
        if not self._monitor.is_stalled:
            self._upstreams.observe(statistics)

    def fail(self, problem: str) -> None:
        self.problem = problem
        if self._has_served:
            self._serving.update(problem)

    def has_lost(self, listen: Address) -> bool:
        """Return whether another process accepts the program's requests."""
        # In this order, Envoy cannot be taken for another process if it starts to listen in between.
        if not self.problem or not accepts_connections(listen):
            return False
        try:
            return ROUTES not in self._envoy.listeners()
        except OSError:
            return self._envoy.has_exited() and accepts_connections(listen)

    def _restart_if_exited(self) -> None:
        if self._envoy.has_exited() and self._clock.now() > self._started_at + _RESTART_S:
            self._serving.update("Envoy has exited, and is started again")
            self._started_at = self._clock.now()
            self._monitor = UpdateMonitor()
            self._envoy.restart()

    def _check_updates(self) -> str:
        """Log whether Envoy gets updates. Return a problem if it may be missing a deny, else ""."""
        cause = ""
        is_forbidden = False
        may_miss_a_deny = False
        if self._monitor.is_stalled:
            self._diagnose()
            cause = str(
                self._failure or "the nodes respond, but not to Envoy; check --xds and the TLS options"
            )
            is_cut_off = self._clock.now() > self._nodes_respond_since + _RECONNECT_S
            if self._updates.is_reported and self._failure is None and not is_cut_off:
                return ""  # The reported cause is gone, and Envoy has not retried yet.
            is_forbidden = isinstance(self._failure, Forbidden)
            may_miss_a_deny = is_cut_off or is_forbidden
        else:
            self._nodes_respond_since = math.inf
            if rejected := self._monitor.rejected:
                subjects = " and ".join(SUBSCRIPTIONS[prefix] for prefix in rejected)
                cause = f"Envoy cannot apply the {subjects}; run `raftreg doctor`, or upgrade Envoy"
                may_miss_a_deny = any(prefix in INBOUND_SUBSCRIPTIONS for prefix in rejected)
        self._updates.update(cause, "rejection" if is_forbidden else "outage")
        return f"Envoy gets no updates: {cause}" if may_miss_a_deny else ""

    def _diagnose(self) -> None:
        if self._clock.now() < self._diagnosed_at + _DIAGNOSIS_S:
            return
        try:
            self._request_update()
        except CommandFailed as failure:
            self._failure = failure
            self._nodes_respond_since = math.inf
        else:
            self._failure = None
            self._nodes_respond_since = min(self._nodes_respond_since, self._clock.now())
        self._diagnosed_at = self._clock.now()
