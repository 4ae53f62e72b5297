"""Records in the catalog that a member is absent, from the feature level `versions.MEMBER_GRACE` on.

A critical serfHealth would change every lookup with an instance on that member, and end its sessions. So only the
services that no other member can vouch for get a critical check (see `member_machine`). One of them is `consul`, whose
check tells all nodes that the member is absent.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from raftreg.model import MEMBER_ABSENT, SERVER_SERVICE, Check, Service
from raftreg.model.probe_targets import is_probed
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import Changes
from raftreg.state.commands import AbsenceSet
from raftreg.state.member_machine import needs_member, possibly_local_services
from raftreg.state.registration import put_check
from raftreg.versions import LOCAL_INSTANCES

CHECKS_MAX: Final = 128  # that one command adds or removes, which takes some milliseconds
_MEMBER_CHECK_ID: Final = MEMBER_ABSENT + SERVER_SERVICE


def set_absence(catalog: Catalog, changes: Changes, command: AbsenceSet, level: int) -> int:
    """Add or remove some of the checks. Return how many."""
    host = catalog.host(command.node)
    if host is None:
        return 0
    if not command.is_absent:
        checks = list(islice(removable_checks(host, level), CHECKS_MAX))
        for check in checks:
            catalog.drop_check(changes, host, check)
        return len(checks)
    services = list(islice(unmarked_services(host, level), CHECKS_MAX))
    output = f"Node {host.node.name} is not reachable, and this instance runs on its machine"
    for service in services:
        check = Check(
            host.node.name, MEMBER_ABSENT + service.id, "Member Status", output=output, service_id=service.id
        )
        put_check(catalog, changes, host, check, keep_status=False)
    return len(services)


def unmarked_services(host: Host, level: int) -> Iterator[Service]:
    """Yield the services that need their member and lack the check, `consul` first."""
    own = host.services.get(SERVER_SERVICE)
    if own is not None and not _has_absence_check(host, own):
        yield own
    for service in possibly_local_services(host):
        is_affected = needs_member(host, service) if level >= LOCAL_INSTANCES else not service.address
        if is_affected and service is not own and not _has_absence_check(host, service):
            yield service


def removable_checks(host: Host, level: int) -> Iterator[Check]:
    """Yield the checks that a member removes as soon as it is back. Its prober removes the others."""
    for check in absence_checks(host):
        if level < LOCAL_INSTANCES or not unconfirmed_checks(host, check.service_id):
            yield check


def unconfirmed_checks(host: Host, service_id: str) -> list[Check]:
    """Return the checks that must succeed again before an instance that is marked absent returns to the lookups.

    Their status dates from before the absence, and the instance may not have survived a reboot.
    """
    if service_id == SERVER_SERVICE or MEMBER_ABSENT + service_id not in host.checks:
        return []
    return [check for check in host.checks_of(service_id) if is_probed(check) and check.status != "critical"]


def absence_checks(host: Host) -> Iterator[Check]:
    """Yield the checks that an absence has added, that of `consul` last."""
    ids = host.ordered_checks
    following = (ids[at] for at in range(bisect_left(ids, MEMBER_ABSENT), len(ids)))
    for check_id in takewhile(lambda one: one.startswith(MEMBER_ABSENT), following):
        if check_id != _MEMBER_CHECK_ID:
            yield host.checks[check_id]
    if _MEMBER_CHECK_ID in host.checks:
        yield host.checks[_MEMBER_CHECK_ID]


def _has_absence_check(host: Host, service: Service) -> bool:
    check = host.checks.get(MEMBER_ABSENT + service.id)
    return check is not None and check.service_id == service.id and check.status == "critical"
