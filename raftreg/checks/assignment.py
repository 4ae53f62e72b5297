"""Decides which node probes a check. The rule uses only replicated state, so all nodes agree on it."""

from zlib import crc32

from raftreg.checks.localhost import aimed_at
from raftreg.model import SERVER_SERVICE, Check
from raftreg.model.probe_targets import is_local_check
from raftreg.registry import Registry
from raftreg.state import State
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.host_checks import is_portable
from raftreg.state.member_machine import has_own_machine, needs_member
from raftreg.state.outages import outage_of, registration_node
from raftreg.structs import FrozenStruct
from raftreg.versions import LOCAL_INSTANCES


class Assignment(FrozenStruct, frozen=True):
    """A node probes its own checks, and its share of those of absent members. All names are folded."""

    node: str
    present: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()
    # Below the level LOCAL_INSTANCES, no instance with an address is marked absent, so only a probe shows its death.
    takes_local_checks: bool = False

    @classmethod
    def of(cls, registry: Registry) -> "Assignment":
        catalog = registry.state.catalog
        members = {fold(peer.name) for peer in registry.consensus.status().peers}
        names = [fold(host.node.name) for host, _ in catalog.instances(SERVER_SERVICE)]
        absent = tuple(name for name in names if outage_of(catalog, name) is not None)
        present = tuple(name for name in names if name in members and name not in absent)
        takes_local_checks = bool(absent) and registry.state.level < LOCAL_INSTANCES
        return cls(fold(registry.node_name), present, absent, takes_local_checks)

    def includes(self, catalog: Catalog, check: Check) -> bool:
        """Return whether this node probes the check. What only its member can vouch for is not taken over."""
        owner = fold(check.node)
        if owner == self.node:
            return True
        if owner not in self.absent or not self.present:
            return False
        host = catalog.host(owner)
        if host is not None and is_portable(host, check):
            return self._has_share(check.id)
        service = None if host is None else host.services.get(check.service_id)
        if host is None or service is None or not service.address:
            return False
        if needs_member(host, service) and not self.takes_local_checks:
            return False
        return self._has_share(service.id)

    def _has_share(self, record_id: str) -> bool:
        slot = crc32(record_id.encode("utf-8", "surrogateescape")) % len(self.present)
        return self.present[slot] == self.node


# A local check leaves its member only below the level LOCAL_INSTANCES, but may still be away after the upgrade.


def aimed_at_origin(catalog: Catalog, node: str, check: Check) -> Check:
    """Return the check as `node` runs it: `localhost` means the member that it was registered through."""
    host = catalog.host(check.node)
    own = catalog.host(node)
    origin = None if host is None else catalog.host(registration_node(host, check.service_id))
    if origin is None or own is None or not has_own_machine(origin):
        return check
    return check if origin.node.address == own.node.address else aimed_at(check, origin.node.address)


def is_on_wrong_machine(state: State, check: Check) -> bool:
    """Return whether a local check was moved away from its member, and cannot test that machine from here."""
    host = state.catalog.host(check.node)
    if host is None or not is_local_check(check) or not has_own_machine(host):
        return False
    origin = state.catalog.host(registration_node(host, check.service_id))
    if origin is None:
        return True
    return origin is not host and check.type == "script" and state.level >= LOCAL_INSTANCES
