"""Parses the bodies of catalog requests into commands and records."""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from raftreg.api.schema.decode import (
    ANY,
    BOOL,
    INT,
    LOOSE_DURATION,
    NAMESPACE,
    PARTITION,
    PEER,
    STRING,
    STRING_MAP,
    STRINGS,
    ListOf,
    MapOf,
    Object,
    Scalar,
    Shape,
)
from raftreg.api.schema.proxy import PORTS
from raftreg.api.schema.proxy import PROXY as PROXY
from raftreg.errors import Refused
from raftreg.formats.durations import format_duration
from raftreg.model import BESIDE_DEFINITION, PROTOCOL, Check, Node, Service, Weights
from raftreg.model.instances import protocol_of
from raftreg.model.limits import check_length
from raftreg.state.commands import Deregister, Register

# --- Fields of catalog requests, some of which other bodies share

CHECKS_MAX = 512  # in one registration
WEIGHTS = Object("Weights", {"Passing": INT, "Warning": INT})
ADDRESSES = MapOf(
    Object("ServiceAddress", {"Address": STRING, "Port": INT}), "map[string]structs.ServiceAddress"
)
CONNECT = Object(
    "ServiceConnect",
    {"Native": BOOL, "SidecarService": ANY},
    {"sidecar_service": "SidecarService"},
    strict=False,  # as Consul does
)
LOCALITY = Object("Locality", {"Region": STRING, "Zone": STRING})
SERVICE_FIELDS: dict[str, Shape] = {
    "Kind": STRING,
    "ID": STRING,
    "Tags": STRINGS,
    "Address": STRING,
    "TaggedAddresses": ADDRESSES,
    "Meta": STRING_MAP,
    "Port": INT,
    "Ports": PORTS,
    "SocketPath": STRING,
    "Weights": WEIGHTS,
    "EnableTagOverride": BOOL,
    "Proxy": PROXY,
    "Connect": CONNECT,
    "Locality": LOCALITY,
    "AI": Scalar("unsupported", "AI roles of services"),
    "PeerName": PEER,
    "Datacenter": STRING,
    "Namespace": NAMESPACE,
    "Partition": PARTITION,
}
NODE_SERVICE = Object(
    "NodeService",
    {**SERVICE_FIELDS, "Service": STRING, "CreateIndex": INT, "ModifyIndex": INT, "ContentHash": STRING},
)
_DEFINITION = Object(
    "HealthCheckDefinition",
    {
        "HTTP": STRING,
        "TLSServerName": STRING,
        "TLSSkipVerify": BOOL,
        "Header": MapOf(STRINGS, "map[string][]string"),
        "Method": STRING,
        "Body": STRING,
        "TCP": STRING,
        "TCPUseTLS": BOOL,
        "UDP": STRING,
        "Interval": LOOSE_DURATION,
        "IntervalDuration": ANY,
        "OutputMaxSize": INT,
        "Timeout": LOOSE_DURATION,
        "TimeoutDuration": ANY,
        "DeregisterCriticalServiceAfter": LOOSE_DURATION,
        "DeregisterCriticalServiceAfterDuration": ANY,
        "ScriptArgs": STRINGS,
        "DockerContainerID": STRING,
        "Shell": STRING,
        "GRPC": STRING,
        "GRPCUseTLS": BOOL,
        "OSService": STRING,
        "AliasNode": STRING,
        "AliasService": STRING,
        "TTL": LOOSE_DURATION,
        "SessionName": STRING,
    },
    strict=False,  # Consul ignores unknown fields here, and newer clients send more
)
HEALTH_CHECK = Object(
    "HealthCheck",
    {
        "Node": STRING,
        "CheckID": STRING,
        "Name": STRING,
        "Status": STRING,
        "Notes": STRING,
        "Output": STRING,
        "ServiceID": STRING,
        "ServiceName": STRING,
        "ServiceTags": STRINGS,
        "Type": STRING,
        "Interval": STRING,  # responses take Interval and Timeout from the definition
        "Timeout": STRING,
        "ExposedPort": INT,
        "PeerName": PEER,
        "Definition": _DEFINITION,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
        "CreateIndex": INT,
        "ModifyIndex": INT,
    },
)
_WRITE_REQUEST = Object("WriteRequest", {"Token": STRING}, strict=False)  # Python clients send tokens in it
REGISTER = Object(
    "RegisterRequest",
    {
        "Datacenter": STRING,
        "ID": STRING,
        "Node": STRING,
        "Address": STRING,
        "TaggedAddresses": STRING_MAP,
        "NodeMeta": STRING_MAP,
        "Service": NODE_SERVICE,
        "Check": HEALTH_CHECK,
        "Checks": ListOf(HEALTH_CHECK, "structs.HealthChecks", CHECKS_MAX),
        "SkipNodeUpdate": BOOL,
        "Locality": LOCALITY,
        "PeerName": PEER,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
        "Token": STRING,
        "WriteRequest": _WRITE_REQUEST,
    },
)
DEREGISTER = Object(
    "DeregisterRequest",
    {
        "Datacenter": STRING,
        "Node": STRING,
        "Address": STRING,
        "ServiceID": STRING,
        "CheckID": STRING,
        "PeerName": PEER,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
        "Token": STRING,
        "WriteRequest": _WRITE_REQUEST,
    },
)


_UUID_LENGTH: Final = 36
_UUID_HYPHENS: Final = (8, 13, 18, 23)
_HEX: Final = frozenset("0123456789abcdefABCDEF")
# Responses and snapshots repeat a node for each of its services, and a service's name and tags for each of its checks.
TAGS_SIZE_MAX: Final = 64 * 1024  # characters of all tags of a service
NODE_SIZE_MAX: Final = 64 * 1024  # characters of the addresses and metadata of a node
COPIES_SIZE_MAX: Final = 1024 * 1024  # characters that the checks of one registration repeat
_ENTRY_SIZE: Final = 8  # counted for each tag, so that empty ones count too

_NESTED_OBJECTS: Final = frozenset({"Proxy", "Connect", "MeshGateway", "Expose", "Locality"})
_SERVICE_EXTRAS: Final = dict.fromkeys(
    ("Kind", "Proxy", "Connect", "SocketPath", "Ports", "Locality", "Datacenter")
)
_NODE_EXTRAS: Final = dict.fromkeys(("Locality",))
_DURATIONS: Final = ("Interval", "Timeout", "DeregisterCriticalServiceAfter")

Body = dict[str, Any]  # the result of `decode_body`: only the given fields, with the right types
# Given a node and a service definition, returns the Eureka or Nacos instance that the definition updates, if any.
FindForeign = Callable[[str, Body], Service | None]


def register_command(body: Body, find_foreign: FindForeign | None = None) -> Register:
    """Convert a catalog registration to a command. Raises Refused (500) for missing fields."""
    node_name = body.get("Node", "")
    if not node_name:
        raise Refused(500, "Must provide node")
    check_length(node_name)
    skip = body.get("SkipNodeUpdate", False)
    if not body.get("Address") and not skip:
        raise Refused(500, "Must provide address if SkipNodeUpdate is not set")
    node_id = body.get("ID", "")
    check_uuid(node_id)
    node = Node(
        name=node_name,
        id=node_id.lower(),
        address=body.get("Address", ""),
        tagged_addresses=body.get("TaggedAddresses"),
        meta=body.get("NodeMeta"),
        extra=node_extra(body),
    )
    service = service_record(node_name, body["Service"], find_foreign) if "Service" in body else None
    given = [*body.get("Checks", ()), *([body["Check"]] if "Check" in body else ())]
    check_node_size(node)
    check_copies(len(given), node_name, service)
    checks = tuple([check_record(node_name, check) for check in given])
    return Register(node_name, node, service, checks)


def deregister_command(body: Body) -> Deregister:
    """Convert a catalog deregistration to a command. Raises Refused (500) without a node."""
    if not body.get("Node"):
        raise Refused(500, "Must provide node")
    return Deregister(body["Node"], body.get("ServiceID") or None, body.get("CheckID") or None)


def check_tags(tags: Iterable[str] | None) -> None:
    """Raise Refused (413) if the tags of a service are too large together."""
    if tags and _size(tags) > TAGS_SIZE_MAX:
        raise Refused(413, f"Request too large: the tags of a service (limit: {TAGS_SIZE_MAX} characters)")


def check_node_size(node: Node) -> None:
    """Raise Refused (413) if the addresses and the metadata of a node are too large together."""
    size = len(node.address) + (len(str(node.extra)) if node.extra else 0)
    for pairs in (node.meta, node.tagged_addresses):
        if pairs:
            size += _size(pairs) + _size(pairs.values())
    if size > NODE_SIZE_MAX:
        what = "the addresses and metadata of a node"
        raise Refused(413, f"Request too large: {what} (limit: {NODE_SIZE_MAX} characters)")


def check_copies(checks: int, node_name: str, service: Service | None) -> None:
    """Raise Refused (413) if the node and service fields that each check copies are too large in total."""
    if checks < 2:
        return
    size = len(node_name)
    if service is not None:
        size += len(service.id) + len(service.name) + _size(service.tags or ())
    if checks * size > COPIES_SIZE_MAX:
        what = f"{checks} checks each repeat {size} characters of names and tags"
        raise Refused(413, f"Request too large: {what} (limit: {COPIES_SIZE_MAX} in total)")


def _size(texts: Iterable[str]) -> int:
    return sum(len(text) + _ENTRY_SIZE for text in texts)


def is_any_address(address: str) -> bool:
    """Return whether this is a wildcard address, to which clients cannot connect."""
    return address in ("0.0.0.0", "::", "[::]")


def service_weights(body: Body) -> Weights:
    """Return the given weights, or 1 and 1 by default."""
    given = body.get("Weights")
    return Weights() if given is None else Weights(given.get("Passing", 0), given.get("Warning", 0))


def service_extra(body: Body, foreign: Service | None = None) -> dict[str, object] | None:
    """Return the fields of a service that raftreg stores but does not act on, or None without any.

    `foreign` is the instance of another protocol that the body updates. It keeps the fields of that protocol.
    """
    extra = _extra(body, _SERVICE_EXTRAS)
    if foreign is None:
        return extra
    names = PROTOCOL, protocol_of(foreign)
    return (extra or {}) | {name: value for name, value in (foreign.extra or {}).items() if name in names}


def service_meta_error(body: Body, foreign: Service | None) -> str:
    """Like `metadata_error`, but accept the pairs that `foreign` already has: its protocol has other rules."""
    meta = body.get("Meta") or {}
    if foreign is not None and foreign.meta and len(meta) <= max(PAIRS_MAX, len(foreign.meta)):
        meta = {key: value for key, value in meta.items() if foreign.meta.get(key) != value}
    return metadata_error(meta)


def node_extra(body: Body) -> dict[str, object] | None:
    """Return the fields of a node that raftreg stores but does not act on, or None without any."""
    return _extra(body, _NODE_EXTRAS)


def _extra(body: Body, names: Mapping[str, None]) -> dict[str, object] | None:
    if body.keys().isdisjoint(names):
        return None
    return _without_empty({name: body[name] for name in names if name in body}) or None


def main_port(body: Body) -> int:
    """Return the default port of a service, or else the first one. Raises Refused (400) if that is ambiguous."""
    port: int = body.get("Port", 0)
    ports = body.get("Ports")
    if not ports:
        return port
    defaults = [one for one in ports if one.get("default")]
    if len(defaults) > 1:
        raise Refused(400, "Invalid Ports: only one of them can be the default")
    main: int = (defaults or ports)[0].get("port", 0)
    if port not in (0, main):
        raise Refused(400, f"Invalid Ports: leave Port out, or give it the number of the main one, {main}")
    return main


def _without_empty(fields: Body) -> Body:
    """Remove empty fields, recursing into the known nested objects."""
    retained = {
        name: _without_empty(value) if name in _NESTED_OBJECTS and isinstance(value, dict) else value
        for name, value in fields.items()
    }
    return {name: value for name, value in retained.items() if value}


def tagged_addresses(body: Body) -> Body | None:
    """Return the given tagged addresses, each with both fields, or None."""
    given = body.get("TaggedAddresses")
    if given is None:
        return None
    return {
        name: {"Address": row.get("Address", ""), "Port": row.get("Port", 0)} for name, row in given.items()
    }


def service_record(node_name: str, body: Body, find_foreign: FindForeign | None = None) -> Service:
    service_id = body.get("ID", "")
    name = body.get("Service", "")
    if service_id and not name:
        raise Refused(500, "Must provide service name with ID")
    if is_any_address(body.get("Address", "")):
        raise Refused(500, "Invalid service address")
    if not name:
        raise Refused(500, "failed inserting service: failed inserting service: object missing primary index")
    check_length(service_id)
    check_length(name)
    error = proxy_error(body)
    if error:
        raise Refused(500, error)
    foreign = None if find_foreign is None else find_foreign(node_name, body)
    error = service_meta_error(body, foreign)
    if error:
        where = f"node {node_name} and serviceID {service_id or name}"
        raise Refused(500, f"failed inserting service: Invalid Service Meta for {where}: {error}")
    tags = body.get("Tags")
    check_tags(tags)
    return Service(
        node=node_name,
        id=service_id or name,
        name=name,
        tags=None if tags is None else tuple(tags),
        address=body.get("Address", ""),
        port=main_port(body),
        tagged_addresses=tagged_addresses(body),
        meta=body.get("Meta"),
        weights=service_weights(body),
        enable_tag_override=body.get("EnableTagOverride", False),
        extra=service_extra(body, foreign),
    )


def check_record(node_name: str, body: Body) -> Check:
    check_id = body.get("CheckID") or body.get("Name", "")
    owner = body.get("Node") or node_name
    if owner.lower() != node_name.lower():
        raise Refused(500, f'check node "{owner}" does not match node "{node_name}"')
    if not check_id:
        text = f'failed inserting check: failed inserting check: object missing primary index on node "{node_name}"'
        raise Refused(500, text)
    check_length(check_id)
    if body.get("Type") == "session" and not body.get("Definition", {}).get("SessionName"):
        raise Refused(400, "Invalid check: a check of type session needs Definition.SessionName")
    tags = body.get("ServiceTags")
    given = body.get("Definition")
    return Check(
        node=node_name,
        id=check_id,
        name=body.get("Name", ""),
        status=body.get("Status") or "critical",
        notes=body.get("Notes", ""),
        output=body.get("Output", ""),
        service_id=body.get("ServiceID", ""),
        service_name=body.get("ServiceName", ""),
        service_tags=None if tags is None else tuple(tags),
        type=body.get("Type") or (check_type(given) if given else ""),
        definition=_definition(body) if given or not body.keys().isdisjoint(BESIDE_DEFINITION) else None,
    )


def _definition(check: Body) -> dict[str, object] | None:
    """Return a check's definition for responses: no zero values, durations as strings, plus BESIDE_DEFINITION."""
    body: dict[str, object] = {name: check[name] for name in BESIDE_DEFINITION if check.get(name)}
    for name, value in check.get("Definition", {}).items():
        if not value:
            continue
        if name in _DURATIONS:
            body[name] = format_duration(value)
        else:
            body[name] = int(value * 1_000_000_000) if name == "TTL" else value
    return body or None


def check_uuid(text: str) -> None:
    """Raise Refused (500) with Consul's text unless `text` is empty or a UUID."""
    if not text:
        return
    if len(text) != _UUID_LENGTH:
        raise Refused(500, "Bad node ID: uuid string is wrong length")
    if any(text[place] != "-" for place in _UUID_HYPHENS):
        raise Refused(500, "Bad node ID: uuid is improperly formatted")
    for place, letter in enumerate(text):
        if place not in _UUID_HYPHENS and letter not in _HEX:
            raise Refused(500, f"Bad node ID: encoding/hex: invalid byte: U+{ord(letter):04X} '{letter}'")


PAIRS_MAX: Final = 64
KEY_MAX: Final = 128
VALUE_MAX: Final = 512
RESERVED: Final = "consul-"
_KEY: Final = re.compile(r"[a-zA-Z0-9_-]+")


def metadata_error(meta: Mapping[str, str], *, reserved_allowed: bool = False) -> str:
    """Validate metadata. Return Consul's error text, or ""."""
    if len(meta) > PAIRS_MAX:
        return f"Node metadata cannot contain more than {PAIRS_MAX} key/value pairs"
    for key, value in meta.items():
        why = ""
        if not key:
            why = "Key cannot be blank"
        elif not _KEY.fullmatch(key):
            why = "Key contains invalid characters"
        elif len(key) > KEY_MAX:
            why = f"Key is too long (limit: {KEY_MAX} characters)"
        elif key.startswith(RESERVED) and not reserved_allowed:
            why = f"Key prefix '{RESERVED}' is reserved for internal use"
        elif len(value.encode("utf-8", "surrogateescape")) > VALUE_MAX:
            why = f"Value is too long (limit: {VALUE_MAX} characters)"
        if why:
            return f"Couldn't load metadata pair ('{key}', '{value}'): {why}"
    return ""


def proxy_error(body: Mapping[str, Any]) -> str:
    """Validate a connect-proxy service. Return the error text, or "" if it is valid or of another kind."""
    if body.get("Kind") != "connect-proxy":
        return ""
    errors = []
    if not (body.get("Proxy") or {}).get("DestinationServiceName"):
        errors.append("Proxy.DestinationServiceName must be non-empty for Connect proxy services")
    if not body.get("Port") and not body.get("Ports"):
        errors.append("Port must be set for a Connect proxy")
    upstreams = (body.get("Proxy") or {}).get("Upstreams", ())
    if not all(upstream.get("DestinationName") for upstream in upstreams):
        errors.append("Proxy.Upstreams.DestinationName must be non-empty")
    if any(
        upstream.get("DestinationType", "") not in ("", "service", "prepared_query") for upstream in upstreams
    ):
        errors.append('Proxy.Upstreams.DestinationType must be "service" or "prepared_query"')
    if any(upstream.get("DestinationPeer") for upstream in upstreams):
        errors.append(
            "Proxy.Upstreams.DestinationPeer must be empty: raftreg does not support cluster peering"
        )
    if not errors:
        return ""
    count = "1 error" if len(errors) == 1 else f"{len(errors)} errors"
    return f"{count} occurred:\n" + "".join(f"\t* {error}\n" for error in errors) + "\n"


_FIELDS: Final = (("GRPC", "grpc"), ("HTTP", "http"), ("TTL", "ttl"), ("TCP", "tcp"), ("UDP", "udp"))
_INTERVAL_TYPES: Final = frozenset({"grpc", "http", "tcp", "udp", "script", "docker", "h2ping", "os_service"})


def probe_kind(body: Mapping[str, Any]) -> str:
    """Return the kind of a check definition, inferred from the first field that is set, or ""."""
    for name, kind in _FIELDS:
        if body.get(name):
            return kind
    if body.get("AliasNode") or body.get("AliasService"):
        return "alias"
    if body.get("ScriptArgs"):
        return "docker" if body.get("DockerContainerID") else "script"
    return "h2ping" if body.get("H2PING") else "os_service" if body.get("OSService") else ""


def check_type(body: Mapping[str, Any]) -> str:
    """Return the Type that Consul shows for a check with this definition. Probes without an interval have none."""
    kind = probe_kind(body)
    return "" if kind in _INTERVAL_TYPES and not body.get("Interval") else kind
