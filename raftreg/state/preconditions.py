"""Checks the `Precondition` of a write against the state."""

from collections.abc import Callable, Mapping
from typing import Final

from raftreg.model import Service
from raftreg.model.instances import service_source
from raftreg.state.changes import fold
from raftreg.state.commands import Precondition
from raftreg.state.features.acl import AclTable
from raftreg.state.instance_lookup import place_of
from raftreg.state.tables import Core


def holds(precondition: Precondition, acl: AclTable, core: Core, time_ms: int) -> bool:
    """Return whether the token and the owners still match the precondition at this time."""
    accessor, version, owners = precondition
    if not accessor:
        return acl.mode == "off"
    token = acl.tokens.get(accessor)
    if token is None or acl.version_of(token) != version or 0 < token.expires_ns <= time_ms * 1_000_000:
        return False
    for kind, node, name, owner in owners:
        if kind not in OWNERS or OWNERS[kind](core, node, name) != owner:
            return False
    return True


def _owner(service: Service) -> str:
    """Return the names whose permissions guard a service: its own, and the destination if it is a proxy."""
    if not service.extra or "Proxy" not in service.extra:
        return service.name + ">"
    proxy = service.extra["Proxy"]
    destination = proxy.get("DestinationServiceName") if isinstance(proxy, Mapping) else None
    return f"{service.name}>{destination or ''}"


def _service(core: Core, node: str, service_id: str) -> str:
    host = core.catalog.host(node)
    service = None if host is None else host.services.get(service_id)
    return "" if service is None else _owner(service)


def _owners_on_any_node(core: Core, node: str, service_id: str) -> str:
    catalog = core.catalog
    places = catalog.service_nodes.of(service_id)
    return " ".join(sorted({_owner(catalog.hosts[place].services[service_id]) for place in places}))


def _check(core: Core, node: str, check_id: str) -> str:
    host = core.catalog.host(node)
    check = None if host is None else host.checks.get(check_id)
    return "" if check is None else f">{check.service_name}"


def _service_place(core: Core, node: str, service_id: str) -> str:
    host = core.catalog.host(node)
    service = None if host is None else host.services.get(service_id)
    return "" if host is None or service is None else f"{place_of(host, service)}>{service_source(service)}"


def _check_place(core: Core, node: str, check_id: str) -> str:
    host = core.catalog.host(node)
    check = None if host is None else host.checks.get(check_id)
    return "" if check is None else _service_place(core, node, check.service_id)


def _node(core: Core, node: str, _: str) -> str:
    host = core.catalog.host(node)
    return "" if host is None else str(host.node.modify_index)


def _node_id(core: Core, _: str, node_id: str) -> str:
    return fold(core.catalog.name_of_id.get(node_id, ""))


def _query(core: Core, _: str, query_id: str) -> str:
    query = core.prepared.queries.get(query_id)
    return "" if query is None else f"{query.template.type}>{query.name}"


# Raft logs contain these kinds and the texts returned for them. Never change one; add another kind.
OWNERS: Final[Mapping[str, Callable[[Core, str, str], str]]] = {
    "service": _service,
    "service-id": _owners_on_any_node,
    "service-place": _service_place,
    "check": _check,
    "check-place": _check_place,
    "node": _node,
    "node-id": _node_id,
    "query": _query,
}
