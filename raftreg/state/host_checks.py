"""Host checks, which apply to the instances of one application host, from the level `versions.HOST_CHECKS` on.

A host has no catalog node, so some member stores its checks. Their IDs always end with the host's address
(`disk~10.0.0.7`), and so stay the same when they move to another member. Maintenance is such a check too.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from raftreg.model import SERF_HEALTH, Check, Session
from raftreg.model.instances import OF_HOST, host_of
from raftreg.model.probe_targets import is_local_check
from raftreg.state.catalog import Catalog, Host
from raftreg.state.catalog_indexes import MARK
from raftreg.state.member_machine import has_own_machine


def host_check_id(check_id: str, address: str) -> str:
    return check_id.removesuffix(MARK + address) + MARK + address


def as_host_check(check: Check, address: str) -> Check:
    return replace(check, id=host_check_id(check.id, address), definition={OF_HOST: address})


def find_host_check(catalog: Catalog, address: str, check_id: str) -> Check | None:
    """Return a host's check by its ID, with or without the suffix."""
    for check in catalog.host_index.checks.get(address, ()):
        if check.id == host_check_id(check_id, address):
            return check
    return None


def replaced_checks(catalog: Catalog, check: Check) -> list[Check]:
    """Return what a host check replaces: the host checks and node checks that its host registered under that ID."""
    address = host_of(check)
    found = (
        catalog.hosts[node].checks[check_id]
        for node, ids in sorted(catalog.sources.checks(address).items())
        for check_id in (check.id, check.id.removesuffix(MARK + address))
        if check_id in ids
    )
    return [stored for stored in found if not stored.service_id]


def is_portable(member: Host, check: Check) -> bool:
    """Return whether this is a host check that other members can run. A script would test their machines instead."""
    return bool(host_of(check)) and not (is_local_check(check) and has_own_machine(member))


def is_unchecked(checks: Iterable[Check]) -> bool:
    """Return whether an instance has no check that could notice the death of its host."""
    return all(check.type == "maintenance" for check in checks if check.service_id or host_of(check))


def outlives_host(session: Session) -> bool:
    """Return whether a session has neither a TTL nor a check that could notice the death of its holder's host."""
    return not session.ttl_s and {SERF_HEALTH}.issuperset(session.check_ids())
