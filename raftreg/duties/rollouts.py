"""The leader's duty for staged rollouts: aborts those with an unhealthy instance, and advances the others."""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from raftreg.errors import Refused
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, SILENT_SINCE, Check, Service
from raftreg.registry import Registry
from raftreg.registry.member_advice import Epoch
from raftreg.registry.validation import InvalidValues, without_values
from raftreg.runtime.event_loop import paced
from raftreg.state import EVERYTHING, Topic
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import fold
from raftreg.state.features.kv_rollouts import ROLLOUTS, Rollout, RolloutAdvance, RolloutEnd
from raftreg.state.instance_lookup import services_called
from raftreg.state.outages import outage_of, registration_node
from raftreg.state.silence import mark_of

log = logging.getLogger(__name__)

ALL_STEPS_PASSED: Final = "all steps passed"
_POLL_S: Final = 0.2
_IDLE_S: Final = 3600.0  # A new rollout or leader wakes the duty.
_INSTANCES_AT_ONCE: Final = 200


class RolloutDuty:
    """All timers are local and belong to one epoch, so an election or a pause restarts them."""

    name = "rollouts"

    def __init__(self, registry: Registry, wake: Callable[[], None]) -> None:
        self._registry, self._wake = registry, wake
        self._epoch: Epoch | None = None
        self._step_began: dict[tuple[str, int], float] = {}  # by rollout ID and modify_index
        self._unhealthy_since: dict[str, dict[str, float]] = {}  # by rollout ID and instance

    def on_topics(self, topics: Sequence[Topic]) -> None:
        if ROLLOUTS in topics or (EVERYTHING in topics and self._registry.state.kv_rollouts.staged):
            self._wake()

    async def step(self) -> float:
        registry = self._registry
        if not registry.state.kv_rollouts.staged or not self._leads():
            self._step_began, self._unhealthy_since = {}, {}
            return _IDLE_S
        running, now = registry.state.kv_rollouts.running(), registry.clock.now()
        steps = [(rollout.id, rollout.modify_index) for rollout in running]
        self._step_began = {step: self._step_began.get(step, now) for step in steps}
        self._unhealthy_since = {one.id: self._unhealthy_since.get(one.id, {}) for one in running}
        for rollout in running:
            command = await self._due(rollout, now)
            if command is not None and self._leads() and self._step_began:
                await self._write(rollout, command)
            if not self._step_began:
                break
        return _POLL_S

    def _leads(self) -> bool:
        """Return whether this node is the leader. Drops the timers of an earlier epoch."""
        epoch = self._registry.standing.epoch()
        if epoch != self._epoch:
            self._epoch, self._step_began, self._unhealthy_since = epoch, {}, {}
        return self._registry.consensus.status().role == "leader"

    async def _due(self, rollout: Rollout, now: float) -> RolloutAdvance | RolloutEnd | None:
        before, state, cas = self._unhealthy_since[rollout.id], self._registry.state, rollout.modify_index
        unhealthy = self._unhealthy_since[rollout.id] = {}
        async for instance in paced(rollout.instances, _INSTANCES_AT_ONCE):
            if problem := _problem(state.catalog, rollout.service, instance):
                unhealthy[instance] = before.get(instance, now)
                if now - unhealthy[instance] >= rollout.grace_s:
                    return RolloutEnd(rollout.id, False, f'the instance "{instance}" {problem}', cas)
        if unhealthy or not rollout.steps or now - self._step_began[rollout.id, cas] < rollout.wait_s:
            return None
        if rollout.next_percent() is not None:
            return RolloutAdvance(rollout.id, cas)
        return RolloutEnd(rollout.id, True, ALL_STEPS_PASSED, cas)

    async def _write(self, rollout: Rollout, command: RolloutAdvance | RolloutEnd) -> None:
        try:
            written = await self._registry.write(command, as_leader=True)
        except InvalidValues as invalid:  # The rule has changed since the start.
            await self._write(rollout, RolloutEnd(rollout.id, False, invalid.text, rollout.modify_index))
        except Refused as refused:
            log.info("rollout %s was left unchanged: %s", rollout.id, refused.text)
        else:
            if written.value and isinstance(command, RolloutEnd):
                log.info(
                    "rollout %s %s: %s",
                    rollout.id,
                    "promoted" if command.promote else "aborted",
                    without_values(command.reason),
                )


def _problem(catalog: Catalog, name: str, instance: str) -> str:
    """Return why an instance of the service is unhealthy, or ""."""
    records = [one for _, one in services_called(catalog, instance) if fold(one.name) == fold(name)]
    for service in records:
        host = catalog.hosts[fold(service.node)]
        for check in host.instance(service.id)[2]:
            if check.status == "critical" and not _is_from_outage(catalog, host, service, check):
                return f'is critical (check "{check.id}")'
    return "" if records else "is gone"


def _is_from_outage(catalog: Catalog, host: Host, service: Service, check: Check) -> bool:
    """Return whether a check fails only because the instance has lost its raftreg node."""
    if check.id == SERF_HEALTH:
        return bool(service.address) and SERVER_SERVICE in host.services
    # Its heartbeats may still go to the failed node.
    if check.probe is None or check.probe.kind != "ttl" or not mark_of(check, SILENT_SINCE):
        return False
    outage = outage_of(catalog, registration_node(host, service.id))
    return outage is not None and outage.explains(check, host.since.get(check.id, 0))
