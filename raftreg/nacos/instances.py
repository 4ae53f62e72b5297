"""Converts between Nacos instances and catalog records.

`Service.extra["Nacos"]` has what Consul's fields cannot hold: the exact weight, the cluster, the brackets of an IPv6
address, for an ephemeral instance the connection that registered it last, and which fields an operator has changed
(see `overrides`).
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, cast

from raftreg.errors import Refused
from raftreg.formats.addresses import Address
from raftreg.model import PROTOCOL, Check, Probe, Service
from raftreg.model.instances import (
    NACOS,
    NODE_MAINTENANCE,
    SERVICE_MAINTENANCE,
    ZERO_WEIGHT,
    Instance,
    exact_weight,
    fair_weights,
    fold_address,
    state_of,
    weights_of,
)
from raftreg.nacos.connections import NacosConnection
from raftreg.nacos.messages import Json, NacosInstance
from raftreg.nacos.names import NacosName, checked
from raftreg.registry import Registry
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.commands import Register
from raftreg.state.instance_lookup import id_for_protocol, services_called

LEASE: Final = "nacos:lease:"  # check ID prefixes
_STATUS_CHECK: Final = "nacos:status:"
_MAINTENANCE: Final = SERVICE_MAINTENANCE, NODE_MAINTENANCE
# A client needs up to 26 s to leave a frozen node. The Python client then waits up to 30 s to register again.
TTL_S: Final = 30.0
_PYTHON_TTL_S: Final = 60.0
_DEREGISTER_S: Final = 60.0
DEFAULT_CLUSTER: Final = "DEFAULT"
BY_BEATS: Final = "http"  # stands for the connection of an instance that sends beats
# Notes of checks
DISABLED: Final = "The Nacos client registered this instance as not enabled."
CLOSED: Final = "The client has disconnected. The record stays for a minute, with the changes of an operator."
_NO_WEIGHT: Final = "The weight is 0. Set another weight through the Nacos API."
_METADATA_MAX: Final = 64 * 1024  # characters
_PAIRS_MAX: Final = 1024


def bare_address(ip: str) -> str:
    """Remove surrounding spaces, and the brackets that Spring Cloud Alibaba puts around an IPv6 address."""
    ip = ip.strip()
    return ip[1:-1] if ip.startswith("[") and ip.endswith("]") else ip


def endpoint_of(address: str, port: int) -> tuple[str, int]:
    """Return what the records of one process have in common."""
    return fold_address(bare_address(address)), port


def instance_id(name: NacosName, instance: NacosInstance) -> str:
    """Return the ID in the catalog. As in Nacos, an instance is an address and a port in a cluster."""
    address = Address(checked("IP address", bare_address(instance.ip)), instance.port)
    cluster = checked("cluster", instance.cluster_name or DEFAULT_CLUSTER, forbidden=",")
    return f"{name.in_catalog}/{address}" + ("" if cluster == DEFAULT_CLUSTER else f"/{cluster}")


def registration_of(
    node: str,
    name: NacosName,
    instance: NacosInstance,
    connection: NacosConnection | None,
    *,
    by_beats: bool = False,
) -> Register:
    """Return the command that registers an instance, persistent without a connection or beats.

    Raises Refused (400, 413).
    """
    if not 0 <= instance.port <= 65535 or not 0 <= instance.weight < math.inf:
        raise Refused(400, "the port must be between 0 and 65535, and the weight must not be negative")
    service_id = instance_id(name, instance)
    cluster = instance.cluster_name or DEFAULT_CLUSTER
    owner = connection.id if connection else BY_BEATS if by_beats else ""
    own: Json = {"Weight": instance.weight, "Cluster": cluster, "Connection": owner}
    meta = checked_meta(instance.metadata or {})
    address = bare_address(instance.ip)
    if " " in address:
        raise Refused(400, f'the IP address "{address}" contains a space: give exactly one address')
    if address != instance.ip.strip():
        own["Brackets"] = True
    service = Service(
        node,
        service_id,
        name.in_catalog,
        tags=(),
        address=address,
        port=instance.port,
        meta=meta,
        weights=weights_of(instance.weight),
        extra={PROTOCOL: NACOS, NACOS: own if instance.enabled else own | {"Disabled": True}},
    )
    checks = []
    if connection:
        ttl_s = _PYTHON_TTL_S if "Python" in connection.client_version else TTL_S
        probe = Probe("ttl", ttl_s=ttl_s, deregister_after_s=_DEREGISTER_S)
        checks.append(_check(service, LEASE, "Nacos connection", status="passing", type="ttl", probe=probe))
    if by_beats:
        status = "passing" if instance.healthy else "critical"
        checks.append(
            _check(service, LEASE, "Nacos beats", status=status, type="ttl", probe=_beat_probe(meta))
        )
    elif not instance.healthy:
        output = "The client registered this instance as unhealthy."
        checks.append(_check(service, _STATUS_CHECK, "Nacos health", output=output))
    if not instance.enabled:
        checks.append(maintenance_check(service, DISABLED))
    if not instance.weight:
        checks.append(zero_weight_check(service))
    return Register(node, service=service, checks=tuple(checks), moves=True)


def _check(service: Service, prefix: str, title: str, **fields: Any) -> Check:
    return Check(service.node, prefix + service.id, title, service_id=service.id, **fields)


def maintenance_check(service: Service, notes: str) -> Check:
    return _check(service, SERVICE_MAINTENANCE, "Service Maintenance Mode", type="maintenance", notes=notes)


def zero_weight_check(service: Service) -> Check:
    """Return the check that keeps the clients of other protocols away. They have no weight of 0, or no weights."""
    return _check(service, ZERO_WEIGHT, "Nacos weight", type="maintenance", notes=_NO_WEIGHT)


def _milliseconds(meta: Mapping[str, str | float | None], key: str, default: int) -> int:
    text = str(meta.get(f"preserved.{key}", ""))
    return max(int(text), 500) if text.isascii() and text.isdecimal() and len(text) <= 9 else default


def beat_interval_ms(meta: Mapping[str, str | float | None]) -> int:
    return _milliseconds(meta, "heart.beat.interval", 5000)


def _beat_probe(meta: Mapping[str, str]) -> Probe:
    """Return the TTL with Nacos's timeouts, which both count from the last beat."""
    ttl_s = _milliseconds(meta, "heart.beat.timeout", 15_000) / 1000
    delete_s = _milliseconds(meta, "ip.delete.timeout", 30_000) / 1000
    return Probe("ttl", ttl_s=ttl_s, deregister_after_s=max(delete_s - ttl_s, 1.0))


def checked_meta(given: Mapping[str, str | float | None]) -> dict[str, str]:
    """Return the metadata with numbers and booleans as text, as Nacos stores them."""
    if len(given) > _PAIRS_MAX:
        raise Refused(413, f"the metadata of an instance may have up to {_PAIRS_MAX} pairs")
    meta = {
        key: one if isinstance(one, str) else str(one).lower()
        for key, one in given.items()
        if one is not None
    }
    if sum(len(key) + len(value) for key, value in meta.items()) > _METADATA_MAX:
        raise Refused(413, f"the metadata of an instance may have up to {_METADATA_MAX} characters")
    return meta


def is_own_check(check: Check) -> bool:
    """Return whether the check follows from a registration, and is not an operator's."""
    return check.id.startswith((LEASE, _STATUS_CHECK, ZERO_WEIGHT)) or check.notes == DISABLED


def stored_fields(service: Service) -> Mapping[str, Any]:
    return cast("Mapping[str, Any]", (service.extra or {}).get(NACOS, {}))


def connection_of(service: Service) -> str | None:
    """Return the connection of an ephemeral instance, "" for a persistent one, and None for other protocols."""
    return stored_fields(service).get("Connection")


def cluster_of(service: Service) -> str:
    return str(stored_fields(service).get("Cluster", DEFAULT_CLUSTER))


def find_record(catalog: Catalog, service_id: str) -> tuple[Service | None, tuple[Check, ...]]:
    """Return the record of a Nacos client's instance and its checks, whichever node has it."""
    for _, service in reversed(services_called(catalog, id_for_protocol(catalog, service_id, NACOS))):
        if connection_of(service) is not None:
            return service, tuple(catalog.hosts[fold(service.node)].checks_of(service.id))
    return None, ()


def is_closed(checks: Iterable[Check]) -> bool:
    return any(check.notes == CLOSED for check in checks)


def listed(registry: Registry, name: NacosName, records: Iterable[Instance]) -> Iterator[Instance | None]:
    """Yield the records that are instances of the Nacos service, if the token may read them.

    Only Nacos distinguishes names by case. A process that has also registered through another protocol counts once.
    Each other step yields None, so that the caller can yield to the event loop.
    """
    endpoints = set()
    foreign = []
    for record in records:
        node, service, checks = record
        if connection_of(service) is None:
            # An instance without an address reveals that of its node.
            if service.address or registry.may("node", "read", node.name):
                foreign.append(record)
            yield None
        elif service.name == name.in_catalog and not is_closed(checks):
            endpoints.add(endpoint_of(service.address, service.port))
            yield record
        else:
            yield None
    for record in foreign:
        node, service, _ = record
        yield None if endpoint_of(service.address or node.address, service.port) in endpoints else record


def host_json(name: NacosName, instance: Instance) -> Json:
    """Return an instance of any protocol as Nacos clients see it."""
    node, service, all_checks = instance
    checks = [check for check in all_checks if not check.id.startswith(_MAINTENANCE)]
    maintenance = [check.id for check in all_checks if check.id.startswith(_MAINTENANCE)]
    zero_weights = sum(check_id.startswith(ZERO_WEIGHT) for check_id in maintenance)
    state = state_of(checks)
    weights = fair_weights(service.weights)
    weight = 0.0 if zero_weights else exact_weight(service)
    if weight is None:
        weight = float(weights.warning if state == "warning" else weights.passing)
    ip = service.address or node.address
    cluster = cluster_of(service)
    if stored_fields(service).get("Brackets"):
        ip = f"[{ip}]"
    grouped = f"{name.group}@@{name.name}"
    return {
        "instanceId": f"{ip}#{service.port}#{cluster}#{grouped}",
        "ip": ip,
        "port": service.port,
        "weight": weight,
        "healthy": state != "critical",
        "enabled": len(maintenance) == zero_weights,
        "ephemeral": connection_of(service) != "",
        "clusterName": cluster,
        "serviceName": grouped,
        "metadata": service.meta or {},
    }
