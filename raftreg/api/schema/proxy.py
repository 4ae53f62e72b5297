"""The `Proxy` field of a service: its shape in requests, and its JSON in responses.

Releases before 0.2.0 stored the nested fields as they came, and one that Go cannot decode makes a whole response
unreadable. So responses convert what is stored to the shape, and omit what does not fit.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from raftreg.api.schema.decode import (
    ANY,
    BOOL,
    INT,
    NAMESPACE,
    PARTITION,
    STRING,
    ListOf,
    MapOf,
    Object,
    Scalar,
    Shape,
)

ENTRIES_MAX: Final = 512  # of each list in a proxy
_FREE_FORM: Final = MapOf(ANY, "map[string]interface {}")


def _object(name: str, fields: Mapping[str, Shape]) -> Object:
    """Return the shape of an object whose fields also have the snake_case names of service files."""
    aliases = {re.sub("(?<=[a-z])(?=[A-Z])|(?<=JSON)", "_", field).lower(): field for field in fields}
    return Object(name, fields, aliases, hides_path=True)


_MESH_GATEWAY = _object("MeshGatewayConfig", {"Mode": Scalar("string", "structs.MeshGatewayMode")})
_UPSTREAM = _object(
    "Upstream",
    {
        "DestinationType": STRING,
        "DestinationPartition": PARTITION,
        "DestinationNamespace": NAMESPACE,
        "DestinationPeer": STRING,
        "DestinationName": STRING,
        "DestinationPort": STRING,
        "Datacenter": STRING,
        "LocalBindAddress": STRING,
        "LocalBindPort": INT,
        "LocalBindSocketPath": STRING,
        "LocalBindSocketMode": STRING,
        "Config": _FREE_FORM,
        "MeshGateway": _MESH_GATEWAY,
        "CentrallyConfigured": BOOL,
    },
)
_PATH = _object(
    "ExposePath",
    {"ListenerPort": INT, "Path": STRING, "LocalPathPort": INT, "Protocol": STRING, "ParsedFromCheck": BOOL},
)
_EXTENSION = _object(
    "EnvoyExtension",
    {
        "Name": STRING,
        "Required": BOOL,
        "Arguments": _FREE_FORM,
        "ConsulVersion": STRING,
        "EnvoyVersion": STRING,
    },
)
_ACCESS_LOGS = _object(
    "AccessLogsConfig",
    {
        "Enabled": BOOL,
        "DisableListenerLogs": BOOL,
        "Type": STRING,
        "Path": STRING,
        "JSONFormat": STRING,
        "TextFormat": STRING,
    },
)
# These names are in lower case in responses too.
PORTS = ListOf(
    Object("ServicePort", {"name": STRING, "port": INT, "default": BOOL}), "structs.ServicePorts", 256
)
PROXY = _object(
    "ConnectProxyConfig",
    {
        "DestinationServiceName": STRING,
        "DestinationServiceID": STRING,
        "LocalServiceAddress": STRING,
        "LocalServicePort": INT,
        "LocalServicePorts": PORTS,
        "LocalServiceSocketPath": STRING,
        "Mode": STRING,
        "EnvoyExtensions": ListOf(_EXTENSION, "[]structs.EnvoyExtension", ENTRIES_MAX),
        "AccessLogs": _ACCESS_LOGS,
        "Config": _FREE_FORM,
        "Upstreams": ListOf(_UPSTREAM, "structs.Upstreams", ENTRIES_MAX),
        "MeshGateway": _MESH_GATEWAY,
        "Expose": _object(
            "ExposeConfig", {"Checks": BOOL, "Paths": ListOf(_PATH, "[]structs.ExposePath", ENTRIES_MAX)}
        ),
        "TransparentProxy": _object(
            "TransparentProxyConfig", {"OutboundListenerPort": INT, "DialedDirectly": BOOL}
        ),
    },
)
# Fields that responses have even if they were not given, as in Consul.
_DEFAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    _UPSTREAM.name: {"DestinationType": "service", "DestinationName": "", "MeshGateway": {}},
    _PATH.name: {"ParsedFromCheck": False},
}


def proxy_json(stored: object) -> dict[str, object]:
    """Encode a stored proxy, which may be None, for a response."""
    body: dict[str, object] = {"MeshGateway": {}, "Expose": {}}
    return body | (_coerce(stored, PROXY) or {}) if stored else body


def _coerce(value: object, shape: Shape) -> Any:
    """Coerce a value to the shape, or return None. A single object and a list of one are interchangeable."""
    if isinstance(shape, Scalar):
        return _converted_scalar(value, shape)
    elements = value if isinstance(value, list | tuple) else (value,)
    if isinstance(shape, ListOf):
        return [_coerce(element, shape.element) for element in elements if isinstance(element, dict)]
    if len(elements) != 1 or not isinstance(elements[0], dict):
        return None
    if isinstance(shape, MapOf):
        return elements[0]
    fields = dict(_DEFAULTS.get(shape.name, ()))
    for given, inner in elements[0].items():
        name = shape.find(given)
        if name and (converted := _coerce(inner, shape.fields[name])):
            fields[name] = converted
    return fields


def _converted_scalar(value: object, shape: Scalar) -> object:
    if shape.kind == "bool":
        return value is True or value == "true"
    if shape.kind != "int":
        return str(value) if type(value) in (str, int) else None
    digits = str(value).removesuffix(".0")
    return int(digits) if len(digits) < 19 and digits.removeprefix("-").isdecimal() else None
