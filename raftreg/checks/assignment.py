"""Decides which node probes a check. The rule uses only replicated state, so all nodes agree on it."""

from zlib import crc32

from raftreg.model import SERVER_SERVICE, Check
from raftreg.model.probe_targets import is_local_check
from raftreg.registry import Registry
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.member_machine import has_own_machine, needs_member
from raftreg.state.outages import outage_of, registration_node
from raftreg.structs import FrozenStruct


class Assignment(FrozenStruct, frozen=True):
    """A node probes its own checks, and its share of those of absent members. All names are folded."""

    node: str
    present: tuple[str, ...] = ()
    absent: tuple[str, ...] = ()

    @classmethod
    def of(cls, registry: Registry) -> "Assignment":
        catalog = registry.state.catalog
        members = {fold(peer.name) for peer in registry.consensus.status().peers}
        names = [fold(host.node.name) for host, _ in catalog.instances(SERVER_SERVICE)]
        absent = tuple(name for name in names if outage_of(catalog, name) is not None)
        present = tuple(name for name in names if name in members and name not in absent)
        return cls(fold(registry.node_name), present, absent)

    def includes(self, catalog: Catalog, check: Check) -> bool:
        """Return whether this node probes the check. What only its member can vouch for is not taken over."""
        owner = fold(check.node)
        if owner == self.node:
            return True
        if owner not in self.absent or not self.present:
            return False
        host = catalog.host(owner)
        service = None if host is None else host.services.get(check.service_id)
        if host is None or service is None or needs_member(host, service):
            return False
        slot = crc32(service.id.encode("utf-8", "surrogateescape")) % len(self.present)
        return self.present[slot] == self.node


def is_on_wrong_machine(catalog: Catalog, check: Check) -> bool:
    """Return whether a script or a probe of localhost was moved away from its member, as earlier releases did."""
    host = catalog.host(check.node)
    if host is None or not is_local_check(check) or not has_own_machine(host):
        return False
    return registration_node(host, check.service_id) != fold(check.node)
