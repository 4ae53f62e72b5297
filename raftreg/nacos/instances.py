"""Converts between Nacos instances and catalog records.

`Service.extra["Nacos"]` has what Consul's fields cannot hold: the exact weight, the cluster, and for an ephemeral
instance the connection that registered it last.
"""

from collections.abc import Mapping
from typing import Any, Final, cast

from raftreg.errors import Refused
from raftreg.formats.addresses import Address
from raftreg.model import PROTOCOL, Check, Probe, Service, Weights
from raftreg.model.instances import (
    NODE_MAINTENANCE,
    SERVICE_MAINTENANCE,
    WEIGHT_MAX,
    Instance,
    fair_weights,
    state_of,
)
from raftreg.nacos.connections import NacosConnection
from raftreg.nacos.messages import Json, NacosInstance
from raftreg.nacos.names import NacosName, checked
from raftreg.state.commands import Register

NACOS: Final = "Nacos"
LEASE: Final = "nacos:lease:"  # check ID prefixes
_STATUS: Final = "nacos:status:"
# A client needs up to 26 s to leave a frozen node. The Python client then waits up to 30 s to register again.
TTL_S: Final = 30.0
_PYTHON_TTL_S: Final = 60.0
_DEREGISTER_S: Final = 60.0
_DEFAULT_CLUSTER: Final = "DEFAULT"
_DISABLED: Final = "The Nacos client registered this instance as not enabled."
_METADATA_MAX: Final = 64 * 1024  # characters
_PAIRS_MAX: Final = 1024


def instance_id(name: NacosName, instance: NacosInstance) -> str:
    """Return the ID in the catalog. As in Nacos, an instance is an address and a port in a cluster."""
    address = Address(checked("IP address", instance.ip), instance.port)
    cluster = checked("cluster", instance.cluster_name or _DEFAULT_CLUSTER, forbidden=",")
    return f"{name.in_catalog}/{address}" + ("" if cluster == _DEFAULT_CLUSTER else f"/{cluster}")


def registration_of(
    node: str, name: NacosName, instance: NacosInstance, connection: NacosConnection | None
) -> Register:
    """Return the command that registers an instance, persistent without a connection. Raises Refused (400, 413)."""
    if not 0 <= instance.port <= 65535 or instance.weight < 0:
        raise Refused(400, "the port must be between 0 and 65535, and the weight must not be negative")
    service_id, cluster = instance_id(name, instance), instance.cluster_name or _DEFAULT_CLUSTER
    own = {"Weight": instance.weight, "Cluster": cluster, "Connection": connection.id if connection else ""}
    service = Service(
        node,
        service_id,
        name.in_catalog,
        tags=(),
        address=instance.ip,
        port=instance.port,
        meta=_meta(instance.metadata or {}),
        weights=Weights(max(1, round(min(instance.weight, WEIGHT_MAX)))),
        extra={PROTOCOL: NACOS, NACOS: own},
    )

    def check(prefix: str, title: str, **fields: Any) -> Check:
        return Check(node, prefix + service_id, title, service_id=service_id, **fields)

    checks = []
    if connection:
        ttl_s = _PYTHON_TTL_S if "Python" in connection.client_version else TTL_S
        probe = Probe("ttl", ttl_s=ttl_s, deregister_after_s=_DEREGISTER_S)
        checks.append(check(LEASE, "Nacos connection", status="passing", type="ttl", probe=probe))
    if not instance.healthy:
        checks.append(
            check(_STATUS, "Nacos health", output="The client registered this instance as unhealthy.")
        )
    if not instance.enabled:
        checks.append(
            check(SERVICE_MAINTENANCE, "Service Maintenance Mode", type="maintenance", notes=_DISABLED)
        )
    return Register(node, service=service, checks=tuple(checks), moves=True)


def _meta(given: Mapping[str, str | float | None]) -> dict[str, str]:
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
    """Return whether a registration created the check, and not an operator."""
    return check.id.startswith((LEASE, _STATUS)) or check.notes == _DISABLED


def _stored(service: Service) -> Mapping[str, Any]:
    return cast("Mapping[str, Any]", (service.extra or {}).get(NACOS, {}))


def connection_of(service: Service) -> str | None:
    """Return the connection of an ephemeral instance, "" for a persistent one, and None for other protocols."""
    return _stored(service).get("Connection")


def host_json(name: NacosName, instance: Instance) -> Json | None:
    """Return an instance of any protocol as Nacos clients see it, or None if it is in maintenance."""
    node, service, checks = instance
    if any(check.id.startswith((SERVICE_MAINTENANCE, NODE_MAINTENANCE)) for check in checks):
        return None
    stored, state, weights = _stored(service), state_of(checks), fair_weights(service.weights)
    ip, cluster = service.address or node.address, stored.get("Cluster", _DEFAULT_CLUSTER)
    grouped = f"{name.group}@@{name.name}"
    return {
        "instanceId": f"{ip}#{service.port}#{cluster}#{grouped}",
        "ip": ip,
        "port": service.port,
        "weight": float(stored.get("Weight", weights.warning if state == "warning" else weights.passing)),
        "healthy": state != "critical",
        "enabled": True,
        "ephemeral": connection_of(service) != "",
        "clusterName": cluster,
        "serviceName": grouped,
        "metadata": service.meta or {},
    }
