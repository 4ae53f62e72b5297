"""Runs each of a node's duties in its own task, and retries it after any error."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftreg.duties.abandoned_restores import RestoreDuty
from raftreg.duties.acl import AclDuty
from raftreg.duties.autopilot import HEALTH_CALL, AutopilotDuty, ServerHealthDuty
from raftreg.duties.checks import CheckDuty
from raftreg.duties.cluster_history import STATS_CALL, VIEW_CALL, ClusterDuty, NodeStatsDuty, QuotaDuty
from raftreg.duties.feature_levels import LevelDuty, LevelHold
from raftreg.duties.messages import AGAIN_CALL, RENEWAL_CALL, TTL_CALL
from raftreg.duties.node_health import GRACE_S, LivenessDuty, OwnNodeDuty
from raftreg.duties.rollouts import RolloutDuty
from raftreg.duties.sessions import TIMES_CALL, SessionDuty
from raftreg.duties.ttl_handover import HANDOVER_CALL
from raftreg.errors import NotApplied, OutcomeUnknown
from raftreg.model.acl import AclMode
from raftreg.registry import Registry
from raftreg.state import Topic
from raftreg.state.commands import ResultForgotten
from raftreg.state.silence import HOLD_PERCENT

log = logging.getLogger(__name__)

LOST_AFTER_S: Final = 1.0
_PAUSE_S_MIN: Final = 0.1
_PAUSE_S_MAX: Final = 5.0


class Duty(Protocol):
    """A recurring background task of a node."""

    name: str

    def on_topics(self, topics: Sequence[Topic]) -> None:
        """Handle a state change. Not called if only KV keys changed. Must not raise."""

    async def step(self) -> float:
        """Do all due work. Return the seconds until the next step, unless the duty is woken before."""


class DutyWorker:
    def __init__(self) -> None:
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Run the duty's next step without waiting."""
        self._woken.set()

    async def run(self, duty: Duty) -> None:
        """Run steps until cancelled. Errors are logged and retried with exponential backoff."""
        pause_s = _PAUSE_S_MIN
        while True:
            self._woken.clear()
            try:
                wait_s = await duty.step()
                pause_s = _PAUSE_S_MIN
            except (NotApplied, OutcomeUnknown, ResultForgotten) as error:
                log.debug("%s: %s; trying again", duty.name, error)
                wait_s = pause_s
                pause_s = min(pause_s * 2, _PAUSE_S_MAX)
            except Exception:
                log.exception("%s: a step failed; trying again in %.1f s", duty.name, pause_s)
                await asyncio.sleep(pause_s)  # A failing duty must not spin when it is woken.
                wait_s = 0.0
                pause_s = min(pause_s * 2, _PAUSE_S_MAX)
            # Not asyncio.wait_for: in Python 3.11 it swallows a cancellation that comes together with the event.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._woken.wait()


class Duties:
    """All duties of this node. `node_id` is a UUID, and `address` is the node's advertised address."""

    def __init__(
        self,
        registry: Registry,
        *,
        node_id: str,
        address: str,
        raft_port: int,
        http_address: str = "",
        https_address: str = "",
        lost_after_s: float = LOST_AFTER_S,
        rejoin: bool = False,
        admit: bool = False,
        acl: AclMode = "off",
        management_token: str | None = None,
        free_bytes: Callable[[], int | None] = lambda: None,
        hold_removals_above: float | None = HOLD_PERCENT,
        member_grace_s: float = GRACE_S,
        level_hold: LevelHold | None = None,
    ) -> None:
        """Create the duties without starting them.

        A member is absent after `lost_after_s` without contact, and lost after `member_grace_s`. `rejoin` replaces
        wiped members and `admit` adds new nodes automatically. `free_bytes` returns the free disk space.
        `hold_removals_above` is a percentage, or None for off.
        """
        self._registry = registry
        check_worker = DutyWorker()
        session_worker = DutyWorker()
        own_node_worker = DutyWorker()
        checks = CheckDuty(registry, check_worker.wake, hold_removals_above)
        self.holds = checks.holds
        self.level_hold = level_hold
        self.sessions = SessionDuty(registry, session_worker.wake)
        health = ServerHealthDuty(registry)
        self.cluster = ClusterDuty(registry)
        self._acl = AclDuty(registry, acl, management_token)
        own_node = OwnNodeDuty(
            registry,
            own_node_worker.wake,
            node_id=node_id,
            address=address,
            raft_port=raft_port,
            http_address=http_address,
            https_address=https_address,
            acl=acl,
        )
        rollout_worker = DutyWorker()
        level_worker = DutyWorker()
        rollouts = RolloutDuty(registry, rollout_worker.wake)
        levels = LevelDuty(registry, level_hold, level_worker.wake)
        node_stats = NodeStatsDuty(registry, free_bytes, self.cluster.take_over, self.cluster.copy_latencies)
        self._worker_duties: list[tuple[DutyWorker, Duty]] = [
            (check_worker, checks),
            (session_worker, self.sessions),
            (DutyWorker(), LivenessDuty(registry, lost_after_s, member_grace_s, self.sessions)),
            (own_node_worker, own_node),
            (DutyWorker(), health),
            (DutyWorker(), RestoreDuty(registry)),
            (DutyWorker(), AutopilotDuty(registry, rejoin=rejoin, admit=admit)),
            (level_worker, levels),
            (DutyWorker(), self._acl),
            (DutyWorker(), self.cluster),
            (DutyWorker(), node_stats),
            (DutyWorker(), QuotaDuty(registry)),
            (rollout_worker, rollouts),
        ]
        self._tasks: list[asyncio.Task[None]] = []
        self._subscribe(checks, health)

    def _subscribe(self, checks: CheckDuty, health: ServerHealthDuty) -> None:
        registry = self._registry
        registry.on_topics(self._on_topics, keys=False)
        registry.on_leader_call(TTL_CALL, checks.on_heartbeat, linearizable=True)
        registry.on_leader_call(AGAIN_CALL, checks.on_again)
        registry.on_leader_call(RENEWAL_CALL, self.sessions.on_renewal)
        registry.on_leader_call(TIMES_CALL, self.sessions.on_times)
        registry.on_leader_call(HEALTH_CALL, health.on_call)
        registry.on_leader_call(VIEW_CALL, self.cluster.on_view)
        registry.on_leader_call(STATS_CALL, self.cluster.on_figures)
        registry.consensus.member_calls.serve(HANDOVER_CALL, checks.on_handover)
        registry.consensus.on_change(self._wake_all)

    async def start(self) -> None:
        """Start all duties and return at once. The node's own record is written when the cluster has a leader."""
        for worker, duty in self._worker_duties:
            self._tasks.append(asyncio.create_task(worker.run(duty), name=f"duty: {duty.name}"))

    async def stop(self) -> None:
        """Cancel all duties. Commands already proposed may still be applied."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()

    def use_management_token(self, secret: str | None) -> bool:
        """Set the management token that this node creates as leader. Return whether the secret changed."""
        is_new = secret != self._acl.secret
        self._acl.secret = secret
        return is_new

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        for _, duty in self._worker_duties:
            duty.on_topics(topics)

    def _wake_all(self) -> None:
        for worker, _ in self._worker_duties:
            worker.wake()
