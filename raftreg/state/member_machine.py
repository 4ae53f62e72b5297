"""Defines which instances run on a member's machine. Absences, takeovers of probes and moves all follow it."""

from collections.abc import Iterator

from raftreg.model import REGISTERED_AT, SERF_HEALTH, Check, Service
from raftreg.model.instances import fold_address
from raftreg.model.probe_targets import is_loopback
from raftreg.state.changes import fold
from raftreg.state.host import NODE_LEVEL, Host
from raftreg.state.silence import is_monitored


def _runs_on_member(host: Host, service: Service) -> bool:
    """Return whether an instance belongs to the machine of its member."""
    if not service.address:
        return True
    return is_at_address_of(host, service) or (_has_local_check(host, service) and has_own_machine(host))


def possibly_local_services(host: Host) -> Iterator[Service]:
    """Return, in the order of their IDs, instances that include all those on the member's machine."""
    ids = host.locally_addressed_ids()
    if has_own_machine(host):
        ids = ids.union(host.local_check_counts) - {NODE_LEVEL}
    # Sorting most of the IDs would take longer than visiting all instances.
    if len(ids) > len(host.services) // 2:
        return iter(host.listed_services)
    return (host.services[service_id] for service_id in sorted(ids))


def is_at_address_of(host: Host, service: Service) -> bool:
    """Return whether an instance has the address of this member's machine, whichever node stores it.

    A loopback address means the machine of the member that the instance was registered through, also after a move.
    """
    if not has_own_machine(host):
        return False
    if is_loopback(service.address):
        registered_at = (service.extra or {}).get(REGISTERED_AT, service.node)
        return fold(str(registered_at)) == fold(host.node.name)
    return fold_address(service.address) == fold_address(host.node.address)


def needs_member(host: Host, service: Service) -> bool:
    """Return whether only its member can vouch for an instance. It is then marked absent, and never taken over.

    That holds for all that runs on the member's machine, unless heartbeats or probes over the network show its health.
    """
    if not _runs_on_member(host, service):
        return False
    if not service.address or _has_local_check(host, service):
        return True
    return not any(_fails_with_machine(check) for check in host.checks_of(service.id))


def stays_on_member(host: Host, service: Service) -> bool:
    """Return whether an instance is left behind when its member is lost.

    That includes one that would escape the maintenance of its machine, or a failed check of that machine.
    """
    if needs_member(host, service):
        return True
    return _runs_on_member(host, service) and any(
        check.status == "critical" and check.id != SERF_HEALTH for check in host.checks_of(NODE_LEVEL)
    )


def has_own_machine(host: Host) -> bool:
    """Members that reach each other over loopback share one machine, so each can stand in for the others."""
    return not is_loopback(host.node.address)


def _fails_with_machine(check: Check) -> bool:
    """A UDP probe passes without a reply, so it cannot tell a dead machine from a healthy one."""
    return check.probe is not None and check.probe.kind != "udp" and is_monitored(check)


def _has_local_check(host: Host, service: Service) -> bool:
    return service.id in host.local_check_counts
