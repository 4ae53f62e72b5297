"""The leader's duty for staged rollouts: aborts those with a failing instance, and advances those with evidence.

A step passes when every chosen instance has fetched the new values, and all have then been healthy for the whole wait.
A rollout with `health_only` needs no fetches.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import field

from raftreg.errors import Refused
from raftreg.registry import Registry
from raftreg.registry.member_advice import Epoch
from raftreg.registry.validation import InvalidValues, without_values
from raftreg.runtime.event_loop import paced
from raftreg.state import EVERYTHING, Topic
from raftreg.state.configuration.rollout_progress import TARGETS_AT_ONCE, TargetProgress, progress_of
from raftreg.state.configuration.rollouts import ROLLOUTS, Rollout, RolloutAdvance, RolloutEnd
from raftreg.structs import MutableStruct

log = logging.getLogger(__name__)

ALL_STEPS_PASSED: Final = "all steps passed"
_POLL_S: Final = 0.2
_IDLE_S: Final = 3600.0  # A new rollout or leader wakes the duty.


class _Timers(MutableStruct):
    """What this leader has observed of one rollout. The dictionaries are by instance."""

    polled_at: float
    step: int = 0  # the modify_index of the rollout
    healthy_since: float | None = None
    previous: dict[str, TargetProgress] = field(default_factory=dict)
    failed_s: dict[str, float] = field(default_factory=dict)


class RolloutDuty:
    """All timers are local and belong to one epoch, so an election or a pause restarts them."""

    name = "rollouts"

    def __init__(self, registry: Registry, wake: Callable[[], None]) -> None:
        self._registry = registry
        self._wake = wake
        self._epoch: Epoch | None = None
        self._timers: dict[str, _Timers] = {}  # by rollout ID

    def on_topics(self, topics: Sequence[Topic]) -> None:
        if ROLLOUTS in topics or (EVERYTHING in topics and self._registry.state.kv_rollouts.staged):
            self._wake()

    async def step(self) -> float:
        registry = self._registry
        if not registry.state.kv_rollouts.staged or not self._is_leader():
            self._timers = {}
            return _IDLE_S
        running = registry.state.kv_rollouts.running()
        now = registry.clock.now()
        self._timers = {one.id: self._timers.get(one.id) or _Timers(now) for one in running}
        for rollout in running:
            command = await self._due(rollout, self._timers[rollout.id])
            if command is not None and self._is_leader() and self._timers:
                await self._write(rollout, command)
            if not self._timers:
                break
        return _POLL_S

    def _is_leader(self) -> bool:
        """Return whether this node is the leader. Drops the timers of an earlier epoch."""
        epoch = self._registry.standing.epoch()
        if epoch != self._epoch:
            self._epoch = epoch
            self._timers = {}
        return self._registry.consensus.status().role == "leader"

    async def _due(self, rollout: Rollout, timers: _Timers) -> RolloutAdvance | RolloutEnd | None:
        state = self._registry.state
        now = self._registry.clock.now()
        cas = rollout.modify_index
        elapsed_s = now - timers.polled_at
        timers.polled_at = now
        is_ready = bool(rollout.instances)
        is_unchanged = timers.step == cas
        async for name in paced(rollout.instances, TARGETS_AT_ONCE):
            current = progress_of(state, rollout, name)
            previous = timers.previous.get(name)
            timers.previous[name] = current
            if previous is not None and _has_failed(previous):
                timers.failed_s[name] = timers.failed_s.get(name, 0.0) + elapsed_s
            if _has_failed(current) and timers.failed_s.get(name, 0.0) >= rollout.grace_s:
                return RolloutEnd(rollout.id, False, current.text, cas)
            is_ready = is_ready and not current.problem
            # This also notices a failure that began and ended between two polls.
            is_unchanged = is_unchanged and previous is not None and previous.changes == current.changes
        timers.step = cas
        if not is_ready:
            timers.healthy_since = None
            return None
        if timers.healthy_since is None or not is_unchanged:
            timers.healthy_since = now
        if not rollout.steps or now - timers.healthy_since < rollout.wait_s:
            return None
        if rollout.next_percent() is not None:
            return RolloutAdvance(rollout.id, cas)
        reason = f"{ALL_STEPS_PASSED} on health alone" if rollout.health_only else ALL_STEPS_PASSED
        return RolloutEnd(rollout.id, True, reason, cas)

    async def _write(self, rollout: Rollout, command: RolloutAdvance | RolloutEnd) -> None:
        try:
            written = await self._registry.write(command, as_leader=True)
        except InvalidValues as invalid:
            # The rule has changed since the start. The reason outlives the values, so it must not quote them.
            reason = without_values(invalid.text)
            await self._write(rollout, RolloutEnd(rollout.id, False, reason, rollout.modify_index))
        except Refused as refused:
            log.info("rollout %s was left unchanged: %s", rollout.id, refused.text)
        else:
            if written.value and isinstance(command, RolloutEnd):
                outcome = "promoted" if command.promote else "aborted"
                log.info("rollout %s %s: %s", rollout.id, outcome, command.reason)


def _has_failed(progress: TargetProgress) -> bool:
    return progress.health in ("critical", "gone")
