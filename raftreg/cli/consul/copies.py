"""Computes the catalog writes that make one side's copies match the other side's instances."""

import re
from dataclasses import dataclass
from typing import Final, Literal

from raftreg.cli.consul.catalog import COPY_MARK, Catalog, Instance, is_copy_node
from raftreg.cli.consul.records import Record, compact
from raftreg.cli.consul.sides import Consul

SYNC_SERVICE: Final = "consul-sync"
# Consul's limits for the metadata of a service.
_META_PAIRS_MAX: Final = 64
_META_KEY_MAX: Final = 128
_META_VALUE_MAX: Final = 512
Copies = dict[tuple[str, str], Record]  # registrations by node, in lowercase, and service ID


@dataclass(frozen=True, slots=True)
class CatalogWrite:
    verb: Literal["register", "deregister"]
    subject: str
    body: Record


def originals(catalog: Catalog) -> list[Instance]:
    """Return the instances to copy.

    Proxies stay behind, because the CAs differ. A copy of the sync's own service would stay healthy after its death.
    """
    return [
        instance
        for instance in catalog.instances()
        if catalog.is_agent(instance.node_name)
        and not instance.is_proxy
        and instance.name != SYNC_SERVICE
        and not _is_copy(instance, catalog)
    ]


def _is_copy(instance: Instance, catalog: Catalog) -> bool:
    if not instance.id.startswith(catalog.side.copy_prefix):
        return False
    # The mark is lost if a new member takes the node's name.
    return is_copy_node(instance.node) or _copied_status(instance) is not None


def _copied_status(copy: Instance) -> str | None:
    return next((check["Status"] for check in copy.checks if check["CheckID"] == f"copy:{copy.id}"), None)


def desired_copies(source: Catalog, target: Catalog) -> Copies:
    """Also copies an instance that both sides have. Otherwise it would vanish briefly when one registration ends."""
    copies: Copies = {}
    for instance in originals(source):
        node = _node_for(instance, source, target)
        # Under the original ID, raftreg's agent API would replace or deregister the copy, and a heartbeat would
        # not get the 404 that makes a client register.
        copy_id = target.side.copy_prefix + instance.id
        # One check stands for all, because Consul removes a catalog node that has serfHealth but no agent.
        check = {
            "CheckID": f"copy:{copy_id}",
            "Name": f"Health in {source.side.name}",
            "ServiceID": copy_id,
            "Status": instance.status,
        }
        service = instance.definition | {"ID": copy_id, "Address": instance.address}
        if isinstance(target.side, Consul):
            service = compact(service | {"Meta": meta_for_consul(instance)})
        copies[node["Node"].lower(), copy_id] = node | {"Service": service, "Check": check}
    return copies


def meta_for_consul(instance: Instance) -> dict[str, str]:
    """Eureka and Nacos allow metadata, such as `management.port`, for which Consul would reject the whole copy."""
    meta: dict[str, str] = {}
    for key, value in sorted(instance.meta.items()):
        new_key = re.sub("[^A-Za-z0-9_-]", "_", key)
        is_taken = new_key != key and new_key in instance.meta
        fits = 0 < len(key) <= _META_KEY_MAX and len(value.encode()) <= _META_VALUE_MAX
        if fits and not is_taken and not key.startswith("consul-") and len(meta) < _META_PAIRS_MAX:
            meta[new_key] = value
    return meta


def _node_for(instance: Instance, source: Catalog, target: Catalog) -> Record:
    origin = source.side.name.lower()
    if isinstance(source.side, Consul):
        name = instance.node_name
        address = instance.node["Address"]
        meta = instance.node_meta
    else:
        # A Consul agent deletes what it does not know from its own catalog node.
        address = instance.address.lower()
        name = "raftreg-" + re.sub("[^a-z0-9]", "-", address)
        meta = {}
    while _is_taken(name, target) or (name != instance.node_name and source.is_agent(name)):
        name += f"-{origin}"
    return {"Node": name, "Address": address, "NodeMeta": meta | {COPY_MARK: origin}}


def _is_taken(name: str, target: Catalog) -> bool:
    node = target.nodes.get(name.lower())
    return node is not None and (target.is_agent(name) or not is_copy_node(node))


def _is_current(copy: Instance, registration: Record) -> bool:
    return bool(
        copy.definition == registration["Service"]
        and _copied_status(copy) == registration["Check"]["Status"]
        and copy.node["Address"] == registration["Address"]
        and copy.node_meta == registration["NodeMeta"]
    )


def removal(instance: Instance) -> CatalogWrite:
    body = {"Node": instance.node_name, "ServiceID": instance.id}
    return CatalogWrite("deregister", f"{instance.node_name}/{instance.id}", body)


def plan_writes(target: Catalog, desired: Copies) -> list[CatalogWrite]:
    """Registrations come first, so that a service whose instances were replaced is never empty."""
    present: dict[tuple[str, str], Instance] = {}
    # Removing a node would also remove what others have registered on it.
    nodes_in_use = {node for node, _ in desired}
    nodes_in_use |= {node for (node, _), check in target.checks.items() if not check["ServiceID"]}
    for instance in target.instances():
        if _is_copy(instance, target):
            present[instance.node_name.lower(), instance.id] = instance
        else:
            nodes_in_use.add(instance.node_name.lower())
    writes = [
        CatalogWrite("register", f"{body['Node']}/{body['Service']['ID']}", body)
        for key, body in desired.items()
        if key not in present or not _is_current(present[key], body)
    ]
    writes += [removal(copy) for key, copy in present.items() if key not in desired]
    writes += [
        CatalogWrite("deregister", node["Node"], {"Node": node["Node"]})
        for name, node in target.nodes.items()
        if is_copy_node(node) and name not in nodes_in_use
    ]
    return writes
