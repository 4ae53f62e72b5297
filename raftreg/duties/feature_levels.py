"""Raises the cluster's feature level once every member supports a higher one (see `raftreg.versions`)."""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from raftreg import versions
from raftreg.registry import Registry, Status, levels_of
from raftreg.registry.member_advice import Note
from raftreg.state import Topic
from raftreg.state.commands import LevelRaise

log = logging.getLogger(__name__)
LEVEL_CALL: Final = "max-feature-level"
_REPORT_INTERVAL_S: Final = 1.0
_REPORT_VALID_S: Final = 3.0
_POLL_S: Final = 0.2  # while the level can still rise
_MAX_LEVEL_POLL_S: Final = 3600.0
_FOLLOWER_POLL_S: Final = 3600.0  # on a follower; a leader change wakes all duties anyway


class LevelHold:
    """This node's `max-feature-level` and, on the leader, those that the other members have reported."""

    def __init__(self, registry: Registry, limit: int | None) -> None:
        self._registry = registry
        self.limit = limit
        self.wake: Callable[[], None] = lambda: None  # runs the duty's next step
        # By member: its limit, and when it was reported.
        self._peer_reports: dict[str, tuple[int | None, float]] = {}
        self._member_limits: dict[str, int] = {}  # as the leader last replied
        registry.on_leader_call(LEVEL_CALL, self._on_report)

    def use(self, limit: int | None) -> bool:
        """Apply a reloaded setting. Return whether it changed."""
        is_new = limit != self.limit
        self.limit = limit
        self.wake()
        return is_new

    async def report(self, status: Status) -> None:
        """Send this node's limit to the leader, unless that runs a release without the setting."""
        if any(peer.id == status.leader_id and _reports_limit(peer.levels) for peer in status.peers):
            holders = await self._registry.tell_leader(LEVEL_CALL, self.limit)
            self._member_limits = holders if isinstance(holders, dict) else {}

    async def _on_report(self, caller: str, limit: object) -> object:
        self._peer_reports[caller] = limit if isinstance(limit, int) else None, self._registry.clock.now()
        self.wake()
        return self.holders()

    def holders(self) -> dict[str, int]:
        """Return the limits of the members that have one below this release's highest level, by name."""
        status = self._registry.consensus.status()
        limits: dict[str, int | None] = dict(self._member_limits)
        if status.role == "leader":
            reports = self._peer_reports
            limits = {peer.name: reports[peer.name][0] for peer in status.peers if peer.name in reports}
        limits[status.name] = self.limit
        return {
            name: limit for name, limit in limits.items() if limit is not None and limit < versions.LEVEL_MAX
        }

    def allowed(self, status: Status) -> int:
        """On the leader, return the highest level that all members allow. One that has not reported allows none."""
        since = self._registry.clock.now() - _REPORT_VALID_S
        reported = {status.name, *(name for name, (_, at) in self._peer_reports.items() if at > since)}
        if any(_reports_limit(peer.levels) and peer.name not in reported for peer in status.peers):
            return 0
        return min(self.holders().values(), default=versions.LEVEL_MAX)

    def note(self) -> Note | None:
        """Return advice if a member's setting holds the level back."""
        level = self._registry.state.level
        names = sorted(name for name, limit in self.holders().items() if limit <= level)
        if level >= versions.LEVEL_MAX or not names:
            return None
        text = f"max-feature-level on {', '.join(names)} holds the feature level at {level}"
        message = f"{text}. To finish the upgrade, remove that setting and reload."
        return Note("level-held", message, {"Level": level, "Names": names})


def _reports_limit(levels: versions.Range | None) -> bool:
    return levels is not None and levels[1] >= versions.LEVEL_HOLDS


class LevelDuty:
    """On the leader, raises the feature level to the highest that all members support and allow.

    All voters and learners must be connected, so that their reported levels are current. Pending nodes do not count.
    """

    name = "feature level"

    def __init__(
        self, registry: Registry, hold: LevelHold | None = None, wake: Callable[[], None] = lambda: None
    ) -> None:
        self._registry = registry
        self._level_hold = hold
        if hold is not None:
            hold.wake = wake

    def on_topics(self, topics: Sequence[Topic]) -> None:
        pass

    async def step(self) -> float:
        level = self._registry.state.level
        if level >= versions.LEVEL_MAX:
            return _MAX_LEVEL_POLL_S
        status = self._registry.consensus.status()
        if status.role != "leader":
            if self._level_hold is None:
                return _FOLLOWER_POLL_S
            await self._level_hold.report(status)
            return _REPORT_INTERVAL_S
        common, _ = levels_of(status)
        if self._level_hold is not None:
            common = min(common, self._level_hold.allowed(status))
        if common <= level or not status.members_committed:
            return _POLL_S
        result = await self._registry.write(LevelRaise(common), as_leader=True)
        # A single node has no rolling upgrade whose end an operator would wait for.
        severity = logging.INFO if len(status.peers) > 1 else logging.DEBUG
        log.log(severity, "the feature level is %s: every member supports it", result.value)
        return 0.0
