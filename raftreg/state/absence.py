"""Records in the catalog that a member is absent, from the feature level `versions.MEMBER_GRACE` on.

A critical serfHealth would change every lookup with an instance on that member, and end its sessions. So only the
services that run on the member's machine get a critical check: `consul`, and those without an address. The check of
`consul` tells all nodes that the member is absent.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

from raftreg.model import MEMBER_ABSENT, SERVER_SERVICE, Check, Service
from raftreg.state.catalog import Catalog, Host
from raftreg.state.changes import Changes
from raftreg.state.commands import AbsenceSet
from raftreg.state.registration import put_check

CHECKS_MAX: Final = 128  # that one command adds or removes, which takes some milliseconds
_MEMBER_CHECK_ID: Final = MEMBER_ABSENT + SERVER_SERVICE


def set_absence(catalog: Catalog, changes: Changes, command: AbsenceSet) -> int:
    """Add or remove some of the checks. Return how many."""
    host = catalog.host(command.node)
    if host is None:
        return 0
    if not command.is_absent:
        checks = list(islice(absence_checks(host), CHECKS_MAX))
        for check in checks:
            catalog.drop_check(changes, host, check)
        return len(checks)
    services = list(islice(unmarked_services(host), CHECKS_MAX))
    output = f"Node {host.node.name} is not reachable, and this instance runs on its machine"
    for service in services:
        check = Check(
            host.node.name, MEMBER_ABSENT + service.id, "Member Status", output=output, service_id=service.id
        )
        put_check(catalog, changes, host, check, keep_status=False)
    return len(services)


def unmarked_services(host: Host) -> Iterator[Service]:
    """Yield the services on the member's machine that lack the check, `consul` first."""
    own = host.services.get(SERVER_SERVICE)
    if own is not None and not _has_absence_check(host, own):
        yield own
    for service in host.listed_services:
        if not service.address and service is not own and not _has_absence_check(host, service):
            yield service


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
