"""Links an instance and the sidecar that it declared with `Connect.SidecarService`."""

from msgspec.structs import replace

from raftreg.model import HAS_SIDECAR, REGISTERED_AT, SIDECAR_ENDING, SIDECAR_OF, Service
from raftreg.state.catalog import Catalog
from raftreg.state.changes import Changes, fold
from raftreg.state.instance_lookup import place_of, services_called


def sidecars_of(catalog: Catalog, service_id: str, instance: Service) -> list[Service]:
    """Return the sidecars that were registered with an instance, which its client knows as `service_id`."""
    return [
        sidecar
        for _, sidecar in services_called(catalog, service_id + SIDECAR_ENDING)
        if (sidecar.extra or {}).get(SIDECAR_OF) == [service_id, instance.address]
        and (instance.address or _is_from_same_host(catalog, sidecar, instance))
    ]


def _is_from_same_host(catalog: Catalog, sidecar: Service, instance: Service) -> bool:
    """An instance without an address runs on the host of its node."""
    registered_at = (sidecar.extra or {}).get(REGISTERED_AT, sidecar.node)
    if fold(str(registered_at)) == fold(instance.node):
        return True
    host = catalog.host(instance.node)
    sidecar_host = catalog.host(sidecar.node)
    if host is None or sidecar_host is None:
        return False
    return place_of(host, instance) == place_of(sidecar_host, sidecar)


def stored_sidecar(catalog: Catalog, node: str, service_id: str) -> Service | None:
    host = catalog.host(node)
    service = None if host is None else host.services.get(service_id)
    return service if service is not None and SIDECAR_OF in (service.extra or ()) else None


def retain_declaration(catalog: Catalog, changes: Changes, removed: Service) -> None:
    """If a command has removed this sidecar, record in its instance that it has declared one.

    In what release 0.3.0 stored, the sidecar's record is the only evidence of that.
    """
    parent = (removed.extra or {}).get(SIDECAR_OF)
    if not isinstance(parent, list) or stored_sidecar(catalog, removed.node, removed.id) is not None:
        return
    service_id, address = parent
    for _, instance in services_called(catalog, service_id):
        extra = instance.extra or {}
        if HAS_SIDECAR in extra or instance.address != address:
            continue
        if address or _is_from_same_host(catalog, removed, instance):
            declared = replace(instance, extra={**extra, HAS_SIDECAR: True}, modify_index=changes.index)
            catalog.put_service(changes, catalog.hosts[fold(instance.node)], declared)
