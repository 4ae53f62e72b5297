"""Selects the datacenters that prepared queries and service resolvers fail over to."""

from collections.abc import Mapping
from typing import Any

from raftreg.datacenters.directory import Datacenters
from raftreg.datacenters.link import Link
from raftreg.model import ServiceQuery
from raftreg.registry import Registry, RegistryReader


def failover_links(datacenters: Datacenters | None, query: ServiceQuery) -> list[Link]:
    """Return the links that a prepared query tries, in order and each once. This includes those that are down."""
    if datacenters is None or not datacenters.links:
        return []
    nearest = [link.name for link in datacenters.ordered()[: query.failover_nearest]]
    extra: Mapping[str, Any] = query.extra or {}
    targets = [target.get("Datacenter", "") for target in extra.get("Targets") or () if target]
    names = dict.fromkeys((*nearest, *(query.failover_datacenters or ()), *targets))
    return [datacenters.links[name] for name in names if name in datacenters.links]


def live_copy(datacenters: Datacenters | None, name: str, local: Registry) -> RegistryReader | None:
    """Return another datacenter's copy with the permissions of `local`, or None unless its link is up."""
    if datacenters is None or name not in datacenters.links or not datacenters.links[name].is_up:
        return None
    return datacenters.view(name, local)
