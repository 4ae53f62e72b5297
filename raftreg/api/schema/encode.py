"""Encodes model records as the JSON objects of Consul's API, with its field names, nulls and defaults.

Each group of endpoints encodes the same record differently. For example, a service's missing Meta is null in
/v1/catalog/node and `{}` in /v1/catalog/service. Empty tags are always `[]`. Agent endpoints omit unset fields.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache

from raftreg.api.schema.proxy import proxy_json
from raftreg.formats.durations import format_duration, parse_duration
from raftreg.formats.url_passwords import hide_password
from raftreg.model import BESIDE_DEFINITION, Check, Node, PreparedQuery, RemoteNode, Service, Session, Weights
from raftreg.model.instances import OF_HOST, fair_weights

Json = dict[str, object]
_NO_EXTRA: Mapping[str, object] = {}
# Service fields that responses include only if they were registered.
_OPTIONAL_FIELDS = ("SocketPath", "Ports", "PeerName", "Locality", "Datacenter")
# Fields of a check definition that are stored as they came.
_UNTYPED_DURATIONS = ("IntervalDuration", "TimeoutDuration", "DeregisterCriticalServiceAfterDuration")


def node_json(node: Node, datacenter: str) -> Json:
    """Return a node as catalog/nodes, catalog/node and health/service show it."""
    return {
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": node.datacenter if type(node) is RemoteNode else datacenter,
        "TaggedAddresses": _copy(node.tagged_addresses),
        "Meta": _copy(node.meta),
        **(node.extra or _NO_EXTRA),
        "CreateIndex": node.create_index,
        "ModifyIndex": node.modify_index,
    }


def service_json(service: Service) -> Json:
    """Encode an instance for catalog/node, catalog/node-services and health/service."""
    extra = service.extra or _NO_EXTRA
    body: Json = {
        "ID": service.id,
        "Service": service.name,
        "Tags": list(service.tags or ()),
        "Address": service.address,
    }
    if extra.get("Kind"):
        body["Kind"] = extra["Kind"]
    if service.tagged_addresses:
        body["TaggedAddresses"] = dict(service.tagged_addresses)
    return body | {
        "Meta": _copy(service.meta),
        "Port": service.port,
        "Weights": weights_json(service.weights),
        "EnableTagOverride": service.enable_tag_override,
        "Proxy": _proxy_json(extra),
        "Connect": _connect_json(extra),
        **_pick_fields(extra, _OPTIONAL_FIELDS),
        "CreateIndex": service.create_index,
        "ModifyIndex": service.modify_index,
    }


def flat_service_json(node: Node, service: Service, datacenter: str) -> Json:
    """Return an instance and its node in one object: catalog/service, catalog/connect."""
    extra = service.extra or _NO_EXTRA
    body: Json = {
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": node.datacenter if type(node) is RemoteNode else datacenter,
        "TaggedAddresses": _copy(node.tagged_addresses),
        "NodeMeta": _copy(node.meta),
        "ServiceKind": extra.get("Kind", ""),
        "ServiceID": service.id,
        "ServiceName": service.name,
        "ServiceTags": list(service.tags or ()),
        "ServiceAddress": service.address,
    }
    if service.tagged_addresses:
        body["ServiceTaggedAddresses"] = dict(service.tagged_addresses)
    return body | {
        "ServiceWeights": weights_json(service.weights),
        "ServiceMeta": dict(service.meta or {}),
        "ServicePort": service.port,
        "ServiceSocketPath": extra.get("SocketPath", ""),
        "ServiceEnableTagOverride": service.enable_tag_override,
        "ServiceProxy": _proxy_json(extra),
        "ServiceConnect": _connect_json(extra),
        **_pick_fields(extra, _OPTIONAL_FIELDS, "Service"),
        "CreateIndex": service.create_index,
        "ModifyIndex": service.modify_index,
    }


def check_json(check: Check) -> Json:
    # If the check has a probe, its definition holds only internal markers.
    definition = _copy(check.definition if check.probe is None else None) or {}
    if definition:
        for name in _UNTYPED_DURATIONS:
            if not _is_duration(definition.get(name)):
                del definition[name]
    interval = definition.get("Interval", "")
    timeout = definition.get("Timeout", "")
    if check.probe is not None:
        interval = _duration(check.probe.interval_s)
        timeout = _duration(check.probe.timeout_s)
    beside = {name: definition.pop(name) for name in BESIDE_DEFINITION if name in definition}
    if check.definition and OF_HOST in check.definition:
        definition.pop(OF_HOST, None)
        beside["Host"] = check.definition[OF_HOST]
    return {
        "Node": check.node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": list(check.service_tags or ()),
        "Type": check.type,
        "Interval": interval,
        "Timeout": timeout,
        "ExposedPort": 0,
        **beside,
        "Definition": definition,
        "CreateIndex": check.create_index,
        "ModifyIndex": check.modify_index,
    }


def lookup_check_json(check: Check) -> Json:
    """Return a check for the callers of its service, without the password in its URL.

    The lists of checks keep it: an external monitor reads there what to probe, and writes the definition back.
    """
    body = check_json(check)
    definition = body["Definition"]
    if definition and isinstance(definition, dict) and "HTTP" in definition:
        definition["HTTP"] = hide_password(str(definition["HTTP"]))
    return body


@lru_cache(maxsize=256)
def _duration(seconds: float) -> str:
    """Format a duration; "" for 0."""
    return format_duration(seconds) if seconds else ""


def health_json(node: Node, service: Service, checks: Sequence[Check], datacenter: str) -> Json:
    """Return an instance with its node and all checks that decide its health."""
    instance = service_json(service)
    instance.setdefault("PeerName", "")
    checks_json = [lookup_check_json(check) for check in checks]
    return {"Node": node_json(node, datacenter), "Service": instance, "Checks": checks_json}


def agent_service_json(service: Service, datacenter: str) -> Json:
    extra = service.extra or _NO_EXTRA
    body: Json = {
        "ID": service.id,
        "Service": service.name,
        "Tags": list(service.tags or ()),
        "Meta": dict(service.meta or {}),
        "Port": service.port,
        "Address": service.address,
    }
    if service.tagged_addresses:
        body["TaggedAddresses"] = dict(service.tagged_addresses)
    body["Weights"] = weights_json(service.weights)
    body["EnableTagOverride"] = service.enable_tag_override
    if extra.get("Kind"):
        body["Kind"] = extra["Kind"]
    if extra.get("Proxy") or extra.get("Kind") == "connect-proxy":
        body["Proxy"] = _proxy_json(extra)
    if connect := _connect_json(extra):
        body["Connect"] = connect
    return body | {"Datacenter": datacenter, **_pick_fields(extra, _OPTIONAL_FIELDS)}


def agent_check_json(check: Check) -> Json:
    """Return a check as its agent shows it, without the indexes of the catalog."""
    return check_json(check) | {"Definition": {}, "CreateIndex": 0, "ModifyIndex": 0}


def agent_health_check_json(check: Check) -> Json:
    """Return a check as agent/health/service shows it: without its type, and with all fields of an empty definition."""
    definition: Json = {
        "HTTP": "",
        "Header": None,
        "Method": "",
        "Body": "",
        "TLSSkipVerify": False,
        "TCP": "",
        "Interval": "0s",
        "Timeout": "0s",
        "DeregisterCriticalServiceAfter": "0s",
    }
    tags = None if check.service_tags is None else list(check.service_tags)
    return agent_check_json(check) | {"ServiceTags": tags, "Type": "", "Definition": definition}


def session_json(session: Session) -> Json:
    """Encode a session. `Checks` is included only if it was given at creation."""
    body: Json = {
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay_ns,
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": list(session.node_checks),
        "ServiceChecks": None,
    }
    if session.service_checks is not None:
        body["ServiceChecks"] = [
            {"ID": check_id, "Namespace": namespace} for check_id, namespace in session.service_checks
        ]
    if session.checks:
        body["Checks"] = list(session.checks)
    return body | {"CreateIndex": session.create_index, "ModifyIndex": session.modify_index}


def weights_json(weights: Weights) -> Json:
    """Encode DNS weights. Invalid weights are reported as 1 and 1."""
    effective = fair_weights(weights)
    return {"Passing": effective.passing, "Warning": effective.warning}


def prepared_query_json(query: PreparedQuery) -> Json:
    service = query.service
    template = query.template
    later = service.extra or _NO_EXTRA
    return {
        "ID": query.id,
        "Name": query.name,
        "Session": query.session,
        "Token": query.token,
        "Template": {
            "Type": template.type,
            "Regexp": template.regexp,
            "RemoveEmptyTags": template.remove_empty_tags,
        },
        "Service": {
            "Service": service.service,
            "Failover": {
                "NearestN": service.failover_nearest,
                "Datacenters": _list(service.failover_datacenters),
                **_pick_fields(later, ("Targets",)),
            },
            **_pick_fields(later, ("SamenessGroup",)),
            "OnlyPassing": service.only_passing,
            "IgnoreCheckIDs": _list(service.ignore_check_ids),
            "Near": service.near,
            "Tags": _list(service.tags),
            "NodeMeta": _copy(service.node_meta),
            "ServiceMeta": _copy(service.service_meta),
            "Connect": service.connect,
        },
        "DNS": {"TTL": query.dns_ttl},
        "CreateIndex": query.create_index,
        "ModifyIndex": query.modify_index,
    }


def _pick_fields(extra: Mapping[str, object], names: Sequence[str], prefix: str = "") -> Json:
    """Return those of `names` that are in `extra`, with `prefix` added to each key."""
    return {prefix + name: extra[name] for name in names if name in extra} if extra else {}


def _list(texts: Sequence[str] | None) -> list[str] | None:
    return None if texts is None else list(texts)


def _proxy_json(extra: Mapping[str, object]) -> Json:
    return proxy_json(extra.get("Proxy"))


def _connect_json(extra: Mapping[str, object]) -> Json:
    """Omit `SidecarService`, which the catalog stores as it came and Consul never returns."""
    stored = extra.get("Connect")
    return {"Native": True} if isinstance(stored, dict) and stored.get("Native") else {}


def _is_duration(value: object) -> bool:
    """Return whether Go clients can decode the value as a duration. They ignore all types but strings and numbers."""
    try:
        if isinstance(value, str):
            parse_duration(value)
    except ValueError:
        return False
    return True


def _copy(mapping: Mapping[str, object] | None) -> Json | None:
    return None if mapping is None else dict(mapping)
