"""Distinguishes dead instances from unreachable ones, for DeregisterCriticalServiceAfter.

From the feature level `versions.REMOVAL_HOLDS` on, the records keep these marks:

    REGISTERED_AT   on a service that moved away from a failed node: that node, which its client probably still uses
    PASSED_AT       on a check: the index at which it passed although that node was down
    FAILED_AT       on a check: the index at which it turned critical while that node was down, without such a pass
    SILENT_SINCE    on a check: when a missed heartbeat or a failed probe made a healthy instance critical

A new registration replaces the records, and so clears them. Only SILENT_SINCE stays if the check keeps its status.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from raftreg.model import (
    FAILED_AT,
    MEMBER_ABSENT,
    PASSED_AT,
    REGISTERED_AT,
    SERF_HEALTH,
    SERVER_SERVICE,
    SILENT_SINCE,
    Check,
)
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import Changes, fold
from raftreg.state.commands import CheckUpdate
from raftreg.state.silence import is_monitored, mark_of
from raftreg.structs import FrozenStruct

TTL_EXPIRED: Final = "TTL expired"  # begins the output of a check that missed its heartbeat
# A node has been unreachable for at least this long when the leader reports it. A short TTL may expire meanwhile.
_DETECTION_MS: Final = 1000


class Outage(FrozenStruct, frozen=True):
    """The failure of a node: the time and index at which the catalog first showed it."""

    node: str
    since_ms: int
    index: int

    def explains(self, check: Check, critical_since_ms: int) -> bool:
        """Return whether the check turned critical after the node failed, and has not passed without the node."""
        # The mark also covers a node that returns briefly and fails again.
        if mark_of(check, FAILED_AT):
            return True
        margin_ms = _DETECTION_MS if mark_of(check, SILENT_SINCE) else 0
        return critical_since_ms >= self.since_ms - margin_ms and mark_of(check, PASSED_AT) < self.index


def outage_of(catalog: Catalog, node: str) -> Outage | None:
    """Return the current outage of a node, or None if it is alive or unknown."""
    host = catalog.host(node)
    if host is None:
        return None
    for check_id, service_id in ((MEMBER_ABSENT + SERVER_SERVICE, SERVER_SERVICE), (SERF_HEALTH, None)):
        check = host.failing.get(check_id)
        if check is not None and check.status == "critical" and service_id in (None, check.service_id):
            return Outage(host.node.name, host.since.get(check_id, 0), check.modify_index)
    return None


def outages_of(catalog: Catalog, members: Iterable[str]) -> dict[str, Outage]:
    """Return the current outages of these nodes by folded name."""
    return {fold(name): outage for name in members if (outage := outage_of(catalog, name)) is not None}


def registration_node(host: Host, service_id: str) -> str:
    """Return the folded name of the node through which an instance was last registered."""
    service = host.services.get(service_id)
    extra = None if service is None else service.extra
    return fold(str(extra.get(REGISTERED_AT, host.node.name)) if extra else host.node.name)


def is_first_pass_in_outage(catalog: Catalog, check: Check, status: str) -> bool:
    """Return whether a result must be written even if the status is unchanged, so that PASSED_AT records it."""
    return status != "critical" and _is_cut_off(catalog, check)


def lacks_pass_in_outage(catalog: Catalog, check: Check) -> bool:
    """Return whether the member of a check with a TTL or probe is down, and no pass was recorded since.

    A moved check has two members: the one that stores it, and the one that it was registered through.
    """
    host = catalog.host(check.node)
    if host is None or not is_monitored(check):
        return False
    outages = outages_of(catalog, (check.node, registration_node(host, check.service_id)))
    return any(mark_of(check, PASSED_AT) < outage.index for outage in outages.values())


def _is_cut_off(catalog: Catalog, check: Check) -> bool:
    """Return whether a check with a removal delay has not passed since its registration node failed."""
    if check.probe is None or not check.probe.deregister_after_s or not check.service_id:
        return False
    host = catalog.host(check.node)
    if host is None:
        return False
    outage = outage_of(catalog, registration_node(host, check.service_id))
    return outage is not None and mark_of(check, PASSED_AT) < outage.index


def ends_silence(check: Check, output: str) -> bool:
    """Return whether an output shows that the program behind a silent TTL check reports again."""
    is_ttl = check.probe is not None and check.probe.kind == "ttl"
    return is_ttl and bool(mark_of(check, SILENT_SINCE)) and not output.startswith(TTL_EXPIRED)


def marked_definition(
    catalog: Catalog, changes: Changes, host: Host, check: Check, update: CheckUpdate
) -> Mapping[str, object] | None:
    """Return the definition of a check with the marks that it has after the update."""
    if check.probe is None:
        return check.definition
    definition = dict(check.definition or ())
    if update.status != "critical" or ends_silence(check, update.output):
        definition.pop(SILENT_SINCE, None)
    elif _is_silence(host, check, update):
        definition[SILENT_SINCE] = changes.time
    if update.status != "critical":
        definition.pop(FAILED_AT, None)
        if _is_cut_off(catalog, check):
            definition[PASSED_AT] = changes.index
    elif check.status != "critical" and _is_cut_off(catalog, check):
        definition[FAILED_AT] = changes.index
    return definition or None


def retained_definition(check: Check, reported: Check) -> Mapping[str, object] | None:
    """Return the definition of a re-registered check that inherits its status and SILENT_SINCE from `reported`.

    Otherwise a client that registers periodically would end the hold on removals while the fault lasts.
    """
    since = mark_of(reported, SILENT_SINCE) if is_monitored(check) else 0
    return {**(check.definition or {}), SILENT_SINCE: since} if since else check.definition


def _is_silence(host: Host, check: Check, update: CheckUpdate) -> bool:
    """Return whether a critical result is a missed heartbeat or a failed probe of an instance that was in service."""
    # Timers and probes name the index that they saw. A client's own check/fail does not.
    if check.status == "critical" or update.expected_modify_index is None or not is_monitored(check):
        return False
    return all(
        other.type == "alias" or mark_of(other, SILENT_SINCE)
        for other in host.checks_of(check.service_id)
        if other.status == "critical"
    )
