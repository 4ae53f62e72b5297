"""The metrics of services, the Raft log, writes and sessions."""

import asyncio
from collections import Counter
from typing import Final

from raftreg.duties.supervisor import Duties
from raftreg.model.instances import state_of
from raftreg.registry import Registry, Status, is_silent
from raftreg.runtime import SYNC_SERVICE
from raftreg.runtime.metrics import Metrics
from raftreg.state.queries import ServiceOverview, prepare

# --- The Raft log, writes and sessions


def add_gauges(metrics: Metrics, registry: Registry, duties: Duties) -> None:
    """Register the metrics for availability, replication progress and failure tolerance."""
    status = registry.consensus.status
    registry.quota.add_metrics(metrics)
    metrics.add_gauge("raft_term", "Current term.", lambda: status().term)
    metrics.add_gauge("raft_is_leader", "1 on the leader, else 0.", lambda: status().role == "leader")
    metrics.add_gauge(
        "raft_commit_index", "Newest entry known to be committed.", lambda: status().commit_index
    )
    metrics.add_gauge("raft_applied_index", "Newest entry applied here.", lambda: status().applied_index)
    metrics.add_gauge("raft_last_index", "Newest entry in the log.", lambda: status().last_index)
    metrics.add_gauge("raft_snapshot_index", "Newest entry in a snapshot.", lambda: status().snapshot_index)
    metrics.add_gauge(
        "raft_leader_contact_seconds",
        "Seconds since the last leader contact.",
        lambda: status().leader_contact_s,
    )
    metrics.add_gauge(
        "raft_members_index", "Index of the current configuration entry.", lambda: status().members_index
    )
    metrics.add_gauge(
        "clock_skew_seconds", "How far the host's clock is ahead of the cluster's.", registry.clock.skew_s
    )
    metrics.add_gauge("feature_level", "Feature level applied on this node.", lambda: status().level)
    metrics.add_gauge("raft_voters", "Members that vote.", lambda: sum(peer.voter for peer in status().peers))
    metrics.add_gauge(
        "raft_learners", "Members that do not vote.", lambda: sum(not p.voter for p in status().peers)
    )
    metrics.add_gauge(
        "raft_learner_lag", "Lag of the slowest learner in entries; on the leader.", lambda: _lag(status())
    )
    metrics.add_gauge("raft_strangers", "Pending nodes waiting to join.", lambda: len(status().strangers))
    metrics.add_gauge("state_index", "Commands applied, as clients see it.", lambda: registry.state.index)
    metrics.add_gauge("sessions", "Number of sessions.", lambda: len(registry.state.sessions.sessions))
    metrics.add_gauge(
        "sessions_expired", "Sessions that this node ended after their TTL.", lambda: duties.sessions.expired
    )
    metrics.add_counter(
        "sessions_expired", "Sessions that this node ended after their TTL.", lambda: duties.sessions.expired
    )
    metrics.add_gauge(
        "removals_held",
        "1 while so many instances are silent that none is deregistered, else 0.",
        lambda: duties.holds.current() is not None,
    )
    _add_availability(metrics, registry)
    _add_cluster_checks(metrics, registry)


def _add_cluster_checks(metrics: Metrics, registry: Registry) -> None:
    """Add the metrics that show whether the nodes are one cluster, and can all connect to each other."""
    problems = dict.fromkeys(("no-link", "key-mismatch", "key-rotation"), 0.0)

    async def check_links() -> None:
        if registry.membership.links is not None:
            found = {note.id for note in await registry.membership.links.notes()}
            problems.update({problem: float(problem in found) for problem in problems})

    def cluster() -> dict[str, float]:
        cluster_id = registry.consensus.status().cluster_id
        return {cluster_id: 1} if cluster_id else {}

    metrics.before_scrape.append(check_links)
    metrics.add_gauges(
        "raft_link_problem", "1 if any members have this problem, else 0.", "problem", lambda: problems
    )
    metrics.add_gauges("cluster_member", "1 for the cluster of this node's data.", "cluster_id", cluster)


def _add_availability(metrics: Metrics, registry: Registry) -> None:
    """Add the metrics that show whether this node can serve reads and writes."""
    status = registry.consensus.status
    metrics.add_gauge(
        "caught_up",
        "1 once this node has caught up with a leader since it started. Until then it serves no data.",
        lambda: registry.standing.has_caught_up,
    )
    changes = _LeaderChanges(registry)
    metrics.add_gauge(
        "raft_has_leader", "1 if this node knows a leader, else 0.", lambda: status().leader_name is not None
    )
    metrics.add_counter(
        "raft_leader_changes", "Times that this node saw another leader.", lambda: changes.count
    )
    metrics.add_gauge(
        "raft_failure_tolerance",
        "Voters that may still fail before writes stop, as this node sees them.",
        lambda: _failure_tolerance(status()),
    )
    metrics.add_gauges(
        "raft_peer_lag_entries",
        "Lag of each peer in entries; on the leader.",
        "peer",
        lambda: _lags(status()),
    )
    metrics.add_gauge(
        "writes_in_flight", "Writes that wait for their result.", lambda: registry.writes_in_flight
    )
    metrics.add_counter(
        "writes_refused", "Writes refused because too many were in flight.", lambda: registry.writes_refused
    )


class _LeaderChanges:
    """Counts the leader changes that this node has seen."""

    def __init__(self, registry: Registry) -> None:
        self.count = 0
        self._consensus = registry.consensus
        self._leader: str | None = None
        registry.consensus.on_change(self._on_raft_change)

    def _on_raft_change(self) -> None:
        leader = self._consensus.status().leader_id
        if leader is not None and leader != self._leader:
            self.count += self._leader is not None
            self._leader = leader


def _lag(status: Status) -> int:
    """Return the slowest learner's lag in entries; 0 on a follower or without learners."""
    matches = [peer.match_index for peer in status.peers if not peer.voter and peer.match_index is not None]
    return max(0, status.last_index - min(matches, default=status.last_index))


def _failure_tolerance(status: Status) -> int:
    voters = [peer for peer in status.peers if peer.voter]
    alive = sum(not is_silent(peer, status) for peer in voters)
    return max(0, alive - len(voters) // 2 - 1)


def _lags(status: Status) -> dict[str, float]:
    if status.role != "leader":
        return {}
    others = (peer for peer in status.peers if peer.id != status.id)
    return {peer.name: max(0, status.last_index - (peer.match_index or 0)) for peer in others}


_AT_ONCE: Final = 500  # instances to evaluate per event loop iteration
_STATES: Final = ("passing", "warning", "critical")


class ServiceMetrics:
    """Gauges of services and instances by health status. Call `refresh` before each scrape."""

    def __init__(self, metrics: Metrics, registry: Registry) -> None:
        self._registry = registry
        self._services: Counter[str] = Counter()
        self._instances: Counter[str] = Counter()
        self._syncs: Counter[str] = Counter()
        self._seen = -1  # the state index of the last count
        metrics.add_gauges(
            "services",
            "Services by the state of their best instance.",
            "status",
            lambda: self._by_state(self._services),
        )
        metrics.add_gauges(
            "service_instances",
            "Instances of services by the state of their worst check.",
            "status",
            lambda: self._by_state(self._instances),
        )
        metrics.add_gauges(
            "kubernetes_syncs",
            "Kubernetes syncs by the state of their check.",
            "status",
            lambda: self._by_state(self._syncs),
        )

    def _by_state(self, counts: Counter[str]) -> dict[str, float]:
        """Return no series until the node has caught up, because zeros would mean that nothing is registered."""
        return {state: counts[state] for state in _STATES} if self._registry.standing.has_caught_up else {}

    async def refresh(self) -> None:
        """Recount if the catalog changed, yielding to the event loop between batches."""
        for _ in prepare(self._registry.state):
            await asyncio.sleep(0)
        found = self._registry.local(ServiceOverview())
        if found.index == self._seen:
            return
        services: Counter[str] = Counter()
        instances: Counter[str] = Counter()
        syncs: Counter[str] = Counter()
        evaluated = 0
        for name, _, rows in found.value:
            states = []
            for _, _, checks in rows:
                states.append(state_of(checks))
                evaluated += 1
                if evaluated % _AT_ONCE == 0:
                    await asyncio.sleep(0)
            if states:
                services[min(states, key=_STATES.index)] += 1
            instances.update(states)
            if name == SYNC_SERVICE:
                syncs.update(states)
        self._services = services
        self._instances = instances
        self._syncs = syncs
        self._seen = found.index
