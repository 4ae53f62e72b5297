"""Decides from Envoy's statistics whether it can serve, and whether it still gets updates."""

import math
from collections.abc import Mapping
from typing import Final

Statistics = Mapping[str, int]

# Longer than the pause between two attempts of Envoy, so that repeated failures count as one outage.
_RECENT_S: Final = 5.0
# Longer than a failover and `_RECENT_S` together.
STALLED_S: Final = 12.0

_WORKERS_STARTED: Final = "listener_manager.workers_started"
_LISTENERS: Final = "listener_manager.total_listeners_active"
_EXPIRY: Final = (
    "ssl.certificate.leaf.expiration_unix_time_seconds"  # follows the name of a listener or cluster
)
ENDPOINTS: Final = ".membership_total"  # follows the name of a cluster
_STREAM_CONNECTED: Final = "control_plane.connected_state"  # only with ADS
_HEALTHY_NODES: Final = "cluster.xds.membership_healthy"
_SUCCESSFUL_POLLS: Final = ("cluster.xds.upstream_rq_2xx", "cluster.xds.upstream_rq_3xx")
# Subscriptions by the prefix of their statistics. The first four decide who may call the program.
INBOUND_SUBSCRIPTIONS: Final = {
    "sds.leaf": "certificate",
    "sds.roots": "root certificates",
    "listener_manager.lds": "listeners",
    "http.inbound.rds.inbound": "intentions",
}
SUBSCRIPTIONS: Final = {
    **INBOUND_SUBSCRIPTIONS,
    "cluster_manager.cds": "clusters",
    "http.services.rds.services": "routes",
}
PATTERNS: Final = (
    _WORKERS_STARTED,
    _LISTENERS,
    _STREAM_CONNECTED,
    _HEALTHY_NODES,
    *_SUCCESSFUL_POLLS,
    f"cluster.*{ENDPOINTS}",
    f"(listener|cluster).*{_EXPIRY}",
    f"({'|'.join(SUBSCRIPTIONS)}).update_(success|failure|rejected)",
)


def serving_problem(statistics: Statistics, wall_s: float, *, has_inbound: bool) -> str:
    """Return why Envoy cannot serve, or "". Its own /ready also passes once it gives up waiting for resources."""
    expiries = [value for name, value in statistics.items() if name.endswith(_EXPIRY)]
    if expiries and max(expiries) < wall_s:
        return "Envoy's certificate has expired"
    for prefix, subject in SUBSCRIPTIONS.items():
        # A subscription has statistics once a listener or a cluster needs it.
        if statistics.get(f"{prefix}.update_success") == 0:
            return f"Envoy has no {subject}"
    if statistics.get(_LISTENERS, 0) < (2 if has_inbound else 1):
        return "Envoy does not listen"
    return "" if statistics.get(_WORKERS_STARTED) else "Envoy is starting"


class UpdateMonitor:
    """Follows the statistics of one Envoy process. It expects a sample about once a second."""

    def __init__(self) -> None:
        self.is_stalled = False
        self._previous: Statistics = {}
        self._failed_at = -math.inf
        self._failing_since = math.inf
        self._rejected_at: dict[str, float] = {}

    @property
    def rejected(self) -> list[str]:
        """The keys of SUBSCRIPTIONS whose last update Envoy could not apply."""
        return list(self._rejected_at)

    def observe(self, statistics: Statistics, now: float) -> None:
        grown = {name for name, value in statistics.items() if value > self._previous.get(name, 0)}
        self._previous = statistics
        is_stream = _STREAM_CONNECTED in statistics
        if any(name.endswith(".update_failure") for name in grown):
            self._failed_at = now
        is_connected = statistics.get(_STREAM_CONNECTED if is_stream else _HEALTHY_NODES, 0) > 0
        is_failing = not is_connected or now < self._failed_at + _RECENT_S
        # Polls go to all nodes in turn, so one failing node does not stop the updates.
        has_polled = not is_stream and not grown.isdisjoint(_SUCCESSFUL_POLLS)
        if has_polled or not is_failing:
            self._failing_since = math.inf
        else:
            self._failing_since = min(self._failing_since, now)
        self.is_stalled = now >= self._failing_since + STALLED_S
        for prefix in SUBSCRIPTIONS:
            if f"{prefix}.update_success" in grown:
                self._rejected_at.pop(prefix, None)
            elif f"{prefix}.update_rejected" in grown:
                self._rejected_at[prefix] = now
            elif not is_stream and now > self._rejected_at.get(prefix, now) + _RECENT_S:
                # Each poll gets a rejected update again, until the change is undone.
                del self._rejected_at[prefix]
