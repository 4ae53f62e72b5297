"""Finds the checks that an alias check follows: those of a node, or of a service."""

from typing import Final

from raftreg.model import SERVER_SERVICE, Check, Service
from raftreg.model.instances import fold_address, host_of, service_source
from raftreg.state.catalog import NODE_LEVEL, Catalog, Host
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import place_of, services_called
from raftreg.state.moved_names import moved_service
from raftreg.structs import FrozenStruct

# Keys in `Probe.options` that limit an alias to what the token that registered it could read: the names of the services
# that it may follow, and whether the output of node checks is withheld. An alias without them has no limits.
ALLOWED_SERVICES: Final = "AliasAllowedServices"
HIDES_NODE: Final = "AliasHidesNode"


class Aliased(FrozenStruct, frozen=True):
    """The checks that an alias follows, node checks first. `checks` is None if the target service does not exist.

    `node` is the folded name of the node to watch for changes, or "" if a change on any node may matter.
    """

    node: str
    checks: tuple[Check, ...] | None


def option(alias: Check, name: str) -> str:
    """Return a field of the check's definition, or "" if it is not set."""
    options = {} if alias.probe is None else alias.probe.options or {}
    return str(options.get(name, ""))


def allowed_services(alias: Check) -> list[str] | None:
    """Return the folded names of the services that the alias may follow, or None for all."""
    names = None if alias.probe is None else (alias.probe.options or {}).get(ALLOWED_SERVICES)
    return list(names) if isinstance(names, list | tuple) else None


def aliased(catalog: Catalog, alias: Check) -> Aliased:
    """Return the checks that the alias follows now. A service that it may not follow counts as missing."""
    node = option(alias, "AliasNode")
    place = fold(node or alias.node)
    if not option(alias, "AliasService"):
        host = catalog.hosts.get(place)
        return Aliased(place, ()) if host is None else _aliased_node(catalog, alias, host)
    service, is_unambiguous = target_of(catalog, alias)
    allowed = allowed_services(alias)
    if service is None or (allowed is not None and fold(service.name) not in allowed):
        return Aliased(place if node else "", None)
    place = fold(service.node)
    return Aliased(place if is_unambiguous else "", catalog.hosts[place].instance(service.id)[2])


def _aliased_node(catalog: Catalog, alias: Check, host: Host) -> Aliased:
    """Return a node's checks. A member also stands for the agent of the alias's host, so that host's checks count."""
    checks = host.checks_of(NODE_LEVEL)
    if SERVER_SERVICE not in host.services:
        return Aliased(fold(host.node.name), checks)
    owner = catalog.host(alias.node)
    service = None if owner is None else owner.services.get(alias.service_id)
    source = host_of(alias) if service is None else service_source(service)
    address = source or fold_address(host.node.address)
    # Any member may store the host's checks.
    return Aliased("", checks + catalog.host_index.checks.get(address, ()))


def target_of(catalog: Catalog, alias: Check, own: Service | None = None) -> tuple[Service | None, bool]:
    """Return the instance that AliasService refers to, and whether the match is unambiguous.

    With AliasNode, it is the service on that node, or the one that was moved away from it. Otherwise it is the instance
    at the address of the alias's own service, whichever node either is registered through. Failing that, it is the only
    match on the same node, or else the only one in the catalog. `own` is the alias's service if that is not registered
    yet.
    """
    node = option(alias, "AliasNode")
    name = option(alias, "AliasService")
    host = catalog.host(node or alias.node)
    if node and (moved := moved_service(catalog, node, name)):
        return moved, False
    if host is None:
        return None, False
    if node:
        return host.services.get(name), True
    own = own or host.services.get(alias.service_id)
    here = (host_of(alias) or fold_address(host.node.address)) if own is None else place_of(host, own)
    found = services_called(catalog, name)
    beside = [one for place, one in found if place == here]
    if beside:
        return beside[-1], True
    others = [one for _, one in found if fold(one.node) == fold(alias.node)] or [one for _, one in found]
    return (others[0] if len(others) == 1 else None), False
