"""The evidence for a step of a rollout: whether each chosen instance has fetched the values, and is healthy.

It follows from the replicated state alone, so every node can report what the leader is waiting for.
"""

from typing import Final, Literal

from raftreg.model import MEMBER_ABSENT, SERF_HEALTH, SERVER_SERVICE, SILENT_SINCE, Check, Service
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import fold
from raftreg.state.configuration.rollout_targets import RolloutTarget, bits_of
from raftreg.state.configuration.rollouts import Rollout
from raftreg.state.kubernetes_syncs import has_failed_sync, has_stopped_sync
from raftreg.state.outages import lacks_pass_in_outage, outage_of, registration_node
from raftreg.state.silence import is_monitored, mark_of
from raftreg.state.tables import StateTables
from raftreg.structs import FrozenStruct
from raftreg.versions import OUTAGE_EVIDENCE

Health = Literal["healthy", "unknown", "critical", "gone"]

TARGETS_AT_ONCE: Final = 200  # per event loop iteration
_HEALTHY: Final = ("passing", "warning")


class TargetProgress(FrozenStruct, frozen=True):
    """The state of a chosen instance. `problem` completes a sentence about it, and is "" if nothing holds the step.

    `changes` differs from an earlier value if the instance was replaced, or a check changed its status meanwhile.
    """

    target: RolloutTarget
    health: Health
    has_fetched: bool
    problem: str
    changes: tuple[int, ...]

    @property
    def text(self) -> str:
        return f'the instance "{self.target.name}" {self.problem}'


def progress_of(state: StateTables, rollout: Rollout, name: str) -> TargetProgress:
    """Examine one of the instances of a running rollout."""
    catalog = state.catalog
    table = state.kv_rollouts
    target = table.target(rollout, name)
    service = fold(rollout.service)
    by_identity = table.shared_ids.find(catalog, target.id).records
    if target.place:
        records = by_identity.get((service, target.place), [])
    else:
        records = [one for identity, found in by_identity.items() if identity[0] == service for one in found]
    health, problem = _health(state, records)
    missing = _missing_fetch(state, rollout, target)
    if not problem and not rollout.health_only:
        problem = missing
    changes = []
    for host, record_id in records:
        _, record, checks = host.instance(record_id)
        changes += [record.create_index, *map(catalog.changed_at, checks)]
    return TargetProgress(target, health, not missing, problem, tuple(changes))


def unfetched_keys(rollout: Rollout, target: RolloutTarget) -> list[str]:
    bits = bits_of(target.fetched)
    if bits == (1 << len(rollout.changes)) - 1:
        return []
    return [change.key for place, change in enumerate(rollout.changes) if not bits >> place & 1]


def _missing_fetch(state: StateTables, rollout: Rollout, target: RolloutTarget) -> str:
    if not target.fetched:
        return f"has not fetched the new values with instance={target.name}, or has rejected them"
    if state.kv_rollouts.find_reader(state.catalog, rollout, target.read_as, target.client) is not target:
        return f"now shares its ID with another instance; it must read with instance={target.long_name}"
    keys = unfetched_keys(rollout, target)
    return f'has not fetched the key "{keys[0]}", or has rejected its value' if keys else ""


def _health(state: StateTables, records: list[tuple[Host, str]]) -> tuple[Health, str]:
    catalog = state.catalog
    unknown = ""
    for host, record_id in records:
        _, service, checks = host.instance(record_id)
        for check in checks:
            if check.status == "critical" and not _is_from_outage(catalog, host, service, check):
                return "critical", f'is critical (check "{check.id}")'
            if check.status not in _HEALTHY:
                cause = "lost its raftreg node" if check.status == "critical" else "has no result"
                unknown = f'check "{check.id}" {cause}'
        if not _has_current_results(catalog, host, service):
            unknown = f"its raftreg node {host.node.name} is down"
        if has_failed_sync(catalog, service) or has_stopped_sync(state, service):
            unknown = "its Kubernetes sync is not working"
    if unknown:
        return "unknown", f"has unknown health ({unknown})"
    return ("healthy", "") if records else ("gone", "is gone")


def _has_current_results(catalog: Catalog, host: Host, service: Service) -> bool:
    """Return whether the instance's member is up, or its checks have passed through other members since it failed."""
    if SERVER_SERVICE not in host.services or outage_of(catalog, host.node.name) is None:
        return True
    monitored = [check for check in host.checks_of(service.id) if is_monitored(check)]
    return bool(monitored) and not any(lacks_pass_in_outage(catalog, check) for check in monitored)


def is_awaited_pass(state: StateTables, check: Check, status: str) -> bool:
    """Return whether a result must be written although the status is unchanged, because a rollout waits for it."""
    if status == "critical" or not state.kv_rollouts.staged or state.level < OUTAGE_EVIDENCE:
        return False
    return lacks_pass_in_outage(state.catalog, check) and any(
        fold(rollout.service) == fold(check.service_name) for rollout in state.kv_rollouts.running()
    )


def _is_from_outage(catalog: Catalog, host: Host, service: Service, check: Check) -> bool:
    """Return whether a check may fail only because the instance has lost its raftreg node."""
    if check.id == SERF_HEALTH:
        return bool(service.address) and SERVER_SERVICE in host.services
    if check.id.startswith(MEMBER_ABSENT):
        return True
    # Its heartbeats may still go to the failed node.
    if check.probe is None or check.probe.kind != "ttl" or not mark_of(check, SILENT_SINCE):
        return False
    outage = outage_of(catalog, registration_node(host, service.id))
    return outage is not None and outage.explains(check, catalog.changed_at(check))
