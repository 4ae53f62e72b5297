"""Decides which node probes a check. The rule uses only replicated state, so all nodes agree on it."""

from zlib import crc32

from raftreg.checks.localhost import aimed_at, is_localhost
from raftreg.model import SERVER_SERVICE, Check, Probe
from raftreg.model.instances import fold_address
from raftreg.registry import Registry
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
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
        """Return whether this node probes the check. What runs on an absent member's machine is not taken over."""
        owner = fold(check.node)
        if owner == self.node:
            return True
        if owner not in self.absent or not self.present:
            return False
        host = catalog.host(owner)
        service = None if host is None else host.services.get(check.service_id)
        if service is None or not service.address:
            return False
        slot = crc32(service.id.encode("utf-8", "surrogateescape")) % len(self.present)
        return self.present[slot] == self.node


def probe_from(catalog: Catalog, node: str, check: Check) -> Probe | None:
    """Return the probe that `node` runs. `localhost` still means the machine where the check was registered."""
    host, own = catalog.host(check.node), catalog.host(node)
    origin = None if host is None else catalog.host(registration_node(host, check.service_id))
    if origin is None or own is None:
        return check.probe
    address = fold_address(origin.node.address)
    is_same_machine = address == fold_address(own.node.address) or is_localhost(address)
    return check.probe if is_same_machine else aimed_at(check, address).probe
