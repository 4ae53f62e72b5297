"""Recent cluster history: per-second write rate, commit latency and replication lag, and elections.

Every node records it, so that a new leader has the history too. A restarted node copies the leader's. Each node also
reports its local statistics to the leader.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final, cast

from raftreg import __version__
from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.structs import MutableStruct
from raftreg.versions import TIMES

VIEW_CALL: Final = "cluster-view"
STATS_CALL: Final = "node-figures"
SAMPLES_MAX: Final = 900  # one per second for 15 minutes
ELECTIONS_MAX: Final = 100
_SILENT_S: Final = 1.0  # a member with no contact for this long is not shown as alive
_STATS_INTERVAL_S: Final = 5.0
_SHARED_SAMPLES: Final = 8  # more than are taken in _STATS_INTERVAL_S
_SAMPLE_MATCH_MS: Final = 1000
_QUOTA_INTERVAL_S: Final = 1.0
_QUOTA_RETRY_S: Final = 0.1
_INDEX_JUMP: Final = 500_000  # a larger jump of the index is a restore, not writes

NodeStats = list[object]  # version, last snapshot index, free disk bytes


class _LeaderTerm(MutableStruct):
    """The last known leader, its term, and the time of its last contact in seconds."""

    name: str | None = None
    term: int = 0
    heard_at: float = 0.0
    is_lost: bool = False


class ClusterDuty:
    """Takes a sample every second and records elections. Timestamps are Unix milliseconds."""

    name = "cluster view"

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._samples: deque[list[object]] = deque(maxlen=SAMPLES_MAX)
        self._elections: deque[list[object]] = deque(maxlen=ELECTIONS_MAX)
        self._stats: dict[str, NodeStats] = {}  # by node name
        self._seen = registry.clock.now(), registry.state.index
        self._was_caught_up = registry.standing.has_caught_up
        self._last_leader = _LeaderTerm()
        registry.consensus.on_change(self._track_leader)

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        registry = self._registry
        status = registry.consensus.status()
        now = registry.clock.now()
        index = registry.state.index
        self._track_leader()
        (since, before) = self._seen
        leads = status.role == "leader"
        if now - since < 0.9:  # Woken early by a leader change.
            return 1.0 - (now - since)
        self._seen = now, index
        if not (self._was_caught_up or leads):
            # Replaying the log after a restart would look like a burst of writes.
            self._was_caught_up = registry.standing.has_caught_up
            return 1.0
        writes = 0 if index - before > _INDEX_JUMP else (index - before) / (now - since)
        commits = sorted(registry.commit_times())
        # A new leader starts with a match index of 0 for each member. Its lag is unknown until it responds.
        lags = {
            peer.name: max(0, status.last_index - peer.match_index)
            for peer in status.peers
            if peer.match_index and peer.id != status.id
        }
        latencies = _quantile(commits, 0.5), _quantile(commits, 0.99)
        lag_max = max(lags.values(), default=0) if leads else None
        self._samples.append([self._wall_ms(), round(writes, 1), *latencies, lag_max, lags if leads else {}])
        return 1.0

    def _wall_ms(self) -> int:
        return int(self._registry.clock.wall() * 1000)

    def _track_leader(self) -> None:
        """Record a new election, even of the same leader, with the time spent without a leader."""
        status = self._registry.consensus.status()
        now = self._registry.clock.now()
        last_leader = self._last_leader
        leader = status.leader_name
        if leader != last_leader.name and not last_leader.is_lost:
            # The last sample is up to a second old, and the leader may have been in contact since.
            for peer in status.peers:
                if peer.name == last_leader.name and peer.last_contact_s is not None:
                    contact_at = min(now - peer.last_contact_s, last_leader.heard_at + 1.0)
                    last_leader.heard_at = max(last_leader.heard_at, contact_at)
        last_leader.is_lost = leader != last_leader.name
        if leader is not None and (leader, status.term) != (last_leader.name, last_leader.term):
            gap_ms = None if last_leader.name is None else max(0, round((now - last_leader.heard_at) * 1000))
            self._elections.append([self._wall_ms(), status.term, leader, last_leader.name, gap_ms])
            self._last_leader = _LeaderTerm(leader, status.term, now)
        elif leader is not None:
            last_leader.heard_at = now - min(status.leader_contact_s, now - last_leader.heard_at)

    async def on_figures(self, caller: str, payload: object) -> object:
        """Store a node's statistics (a list) and return the latest samples, or exchange quota reports (a dict).

        Earlier releases ignore a payload that is not a list.
        """
        if isinstance(payload, dict):
            self._registry.quota.learn(payload)
            return self._registry.quota.reports()
        if isinstance(payload, list):
            self._stats[caller] = payload
            return list(self._samples)[-_SHARED_SAMPLES:]
        return None

    async def on_view(self, caller: str, payload: object) -> object:
        """Handle another node's request for this node's history. An integer payload limits the samples."""
        return self.view(payload if isinstance(payload, int) else SAMPLES_MAX)

    def take_over(self, view: object) -> None:
        """Merge in another node's history from before this node started."""
        if not isinstance(view, dict):
            return
        begin = self._samples[0][0] if self._samples else self._wall_ms()
        older = [row for row in view["Samples"] if row[0] < begin]
        self._samples = deque([*older, *self._samples], SAMPLES_MAX)
        # The other node's rows win: this node does not know the predecessor of the first leader that it saw.
        elections: dict[Any, list[object]] = {row[1]: row for row in (*self._elections, *view["Elections"])}
        self._elections = deque((elections[term] for term in sorted(elections)), ELECTIONS_MAX)

    def copy_latencies(self, samples: object) -> None:
        """Copy latencies and lags, which only the leader measures, into this node's samples of the same seconds."""
        if not isinstance(samples, list):
            return
        for row in islice(reversed(self._samples), 2 * _SHARED_SAMPLES):
            sampled_ms = cast(int, row[0])
            nearby = [other for other in samples if abs(other[0] - sampled_ms) < _SAMPLE_MATCH_MS]
            if nearby and row[4] is None:
                # Earlier releases send no lags per member.
                row[2 : len(nearby[-1])] = nearby[-1][2:]

    def view(self, samples: int = SAMPLES_MAX) -> dict[str, object]:
        """Return leader, term, members, samples and elections as msgpack values."""
        status = self._registry.consensus.status()
        members = []
        for peer in status.peers:
            contact_s = peer.last_contact_s
            is_heard = contact_s is not None and contact_s < _SILENT_S
            # A killed member was heard a moment ago, but its connection closes at once.
            is_alive = peer.id == status.id or (peer.connected and is_heard)
            # The lag of a member that is down and has never responded to this leader is unknown.
            match = peer.match_index if is_alive else peer.match_index or None
            members.append(
                {
                    "Name": peer.name,
                    "Role": "voter" if peer.voter else "standby" if peer.standby else "learner",
                    "Alive": is_alive,
                    "Lag": None if match is None else max(0, status.last_index - match),
                    **_measurements_json(self._stats.get(peer.name)),
                }
            )
        return {
            "Leader": status.leader_name,
            "Term": status.term,
            "CommitIndex": status.commit_index,
            "LastIndex": status.last_index,
            "Members": members,
            "Samples": list(self._samples)[-samples:] if samples > 0 else [],
            "Elections": list(self._elections),
        }


class NodeStatsDuty:
    """Reports this node's statistics to the leader, and passes the leader's history to `take_over`.

    Each node measures a failover differently. All adopt the leader's measurement, so that it outlasts that leader.
    """

    name = "node figures"

    def __init__(
        self,
        registry: Registry,
        free_bytes: Callable[[], int | None],
        take_over: Callable[[object], None] | None = None,
        on_samples: Callable[[object], None] | None = None,
    ) -> None:
        self._registry = registry
        self._free_bytes = free_bytes
        self._take_over = take_over
        self._on_samples = on_samples
        self._copied_term: int | None = None

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        """Send the statistics, if the feature level supports the message."""
        if self._registry.state.level >= TIMES:
            status = self._registry.consensus.status()
            measurements = [__version__, status.snapshot_index, self._free_bytes()]
            samples = await self._registry.tell_leader(STATS_CALL, measurements)
            if self._on_samples is not None:
                self._on_samples(samples)
            if self._take_over is not None and self._copied_term != status.term:
                # Samples are needed only from before this node started.
                view = await self._registry.tell_leader(VIEW_CALL, None if self._copied_term is None else 0)
                self._take_over(view)
                self._copied_term = view.get("Term") if isinstance(view, dict) else None
        return _STATS_INTERVAL_S


class QuotaDuty:
    """Measures this node's disk, and exchanges storage quotas and disk states with the other members."""

    name = "storage quota"

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._retries = 10  # quick retries at start-up, when other members may not have reported yet

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        """Exchange quota reports with the leader."""
        registry = self._registry
        quota = self._registry.quota
        await quota.measure()
        if registry.state.level >= TIMES:
            reports = await registry.tell_leader(STATS_CALL, quota.reports())
            if isinstance(reports, dict):
                quota.learn(reports)
        await quota.save()
        if self._retries and not quota.has_heard_from_all():
            self._retries -= 1
            return _QUOTA_RETRY_S
        return _QUOTA_INTERVAL_S


def _measurements_json(measurements: NodeStats | None) -> dict[str, object]:
    version, snapshot_index, free_bytes = measurements or (None, None, None)
    return {"Version": version, "SnapshotIndex": snapshot_index, "DiskFree": free_bytes}


def _quantile(ordered: Sequence[float], part: float) -> float | None:
    """Return a quantile in milliseconds, None without values."""
    return round(ordered[int(part * (len(ordered) - 1))] * 1000, 3) if ordered else None
