"""Decodes configuration entries: the fields and types of each kind, and their form in responses.

Field names may be written as `ConnectTimeout`, `connectTimeout` or `connect_timeout`. Like Consul's decoder, this one
converts between strings, numbers and booleans, and accepts an empty list for an empty object. A null field counts as
missing; in lists and maps, null is an empty object. Responses omit empty fields, except those that Consul always
includes.
"""

import math
from collections.abc import Mapping
from typing import Final, Literal

from msgspec import field

from raftreg.api.request_options import parse_bool
from raftreg.formats.durations import format_duration, parse_nanoseconds
from raftreg.structs import FrozenStruct


class ShapeError(ValueError):
    """A value has the wrong type for its field. The message is Consul's, and includes the path of the value."""


class ScalarShape(FrozenStruct, frozen=True):
    """A scalar field. `count` is a uint32, and `nanoseconds` is a duration that is encoded as a number.

    With `is_optional`, 0 differs from a missing value.
    """

    kind: Literal["text", "flag", "int", "count", "float", "duration", "nanoseconds", "any map"]
    is_optional: bool = False


class ListShape(FrozenStruct, frozen=True):
    element: "FieldShape"


class MapShape(FrozenStruct, frozen=True):
    """A map with arbitrary keys."""

    value: "FieldShape"


class Fields(FrozenStruct, frozen=True):
    """An object. `always` maps the fields that responses include even when empty to their defaults."""

    fields: Mapping[str, "FieldShape"]
    always: Mapping[str, object] = field(default_factory=dict)


FieldShape = ScalarShape | ListShape | MapShape | Fields
Json = dict[str, object]

_TEXT = ScalarShape("text")
_FLAG = ScalarShape("flag")
_INT = ScalarShape("int")
_FLOAT = ScalarShape("float")
_DURATION = ScalarShape("duration")
_ANY_MAP = ScalarShape("any map")
_TEXTS = ListShape(_TEXT)
_OPTIONAL_COUNT = ScalarShape("count", is_optional=True)

_GATEWAY = Fields({"Mode": _TEXT})
_EXPOSED_PATH = Fields(
    {"ListenerPort": _INT, "Path": _TEXT, "LocalPathPort": _INT, "Protocol": _TEXT, "ParsedFromCheck": _FLAG},
    {"ParsedFromCheck": False},
)
_EXPOSE = Fields({"Checks": _FLAG, "Paths": ListShape(_EXPOSED_PATH)})
_HEADER = Fields(
    {
        "Name": _TEXT,
        "Present": _FLAG,
        "Exact": _TEXT,
        "Prefix": _TEXT,
        "Suffix": _TEXT,
        "Regex": _TEXT,
        "Invert": _FLAG,
    },
    {"Name": ""},
)
_QUERY_PARAM = Fields({"Name": _TEXT, "Present": _FLAG, "Exact": _TEXT, "Regex": _TEXT}, {"Name": ""})
_HTTP_MATCH = Fields(
    {
        "PathExact": _TEXT,
        "PathPrefix": _TEXT,
        "PathRegex": _TEXT,
        "CaseInsensitive": _FLAG,
        "Header": ListShape(_HEADER),
        "QueryParam": ListShape(_QUERY_PARAM),
        "Methods": _TEXTS,
    }
)
_TARGET: dict[str, FieldShape] = {
    "Service": _TEXT,
    "ServiceSubset": _TEXT,
    "Namespace": _TEXT,
    "Partition": _TEXT,
}
_MODIFIERS = Fields({"Add": MapShape(_TEXT), "Set": MapShape(_TEXT), "Remove": _TEXTS})
_HEADER_CHANGES: dict[str, FieldShape] = {"RequestHeaders": _MODIFIERS, "ResponseHeaders": _MODIFIERS}
_DESTINATION = Fields(
    {
        **_TARGET,
        "PrefixRewrite": _TEXT,
        "RequestTimeout": _DURATION,
        "IdleTimeout": _DURATION,
        "NumRetries": ScalarShape("int", is_optional=True),
        "RetryOnConnectFailure": _FLAG,
        "RetryOnStatusCodes": ListShape(_INT),
        "RetryOn": _TEXTS,
        **_HEADER_CHANGES,
    }
)
_ROUTE = Fields({"Match": Fields({"HTTP": _HTTP_MATCH}), "Destination": _DESTINATION})
_SPLIT = Fields({"Weight": _FLOAT, **_TARGET, **_HEADER_CHANGES}, {"Weight": 0})
_HASH_POLICY = Fields(
    {"Field": _TEXT, "FieldValue": _TEXT, "CookieConfig": _ANY_MAP, "SourceIP": _FLAG, "Terminal": _FLAG}
)
_FAILOVER_POLICY = Fields({"Mode": _TEXT, "Regions": _TEXTS})
_LOCALITY = Fields({"Mode": _TEXT})
_REMOTE_TARGET: dict[str, FieldShape] = {**_TARGET, "Datacenter": _TEXT, "Peer": _TEXT}
_FAILOVER = Fields(
    {
        **_TARGET,
        "Datacenters": _TEXTS,
        "Targets": ListShape(Fields(_REMOTE_TARGET)),
        "Policy": _FAILOVER_POLICY,
        "SamenessGroup": _TEXT,
    }
)


def _same_shape(shape: FieldShape, *names: str) -> dict[str, FieldShape]:
    return dict.fromkeys(names, shape)


_PASSIVE_CHECK = Fields(
    {
        "Interval": ScalarShape("nanoseconds"),
        "MaxFailures": ScalarShape("count"),
        **_same_shape(_OPTIONAL_COUNT, "EnforcingConsecutive5xx", "EnforcingConsecutiveGatewayFailure"),
        **_same_shape(_OPTIONAL_COUNT, "Consecutive5xx", "ConsecutiveGatewayFailure", "MaxEjectionPercent"),
        "BaseEjectionTime": ScalarShape("nanoseconds", is_optional=True),
    }
)
_LIMITS = _same_shape(_OPTIONAL_COUNT, "MaxConnections", "MaxPendingRequests", "MaxConcurrentRequests")
_UPSTREAM = Fields(
    {
        **_same_shape(
            _TEXT, "Name", "Partition", "Namespace", "Peer", "EnvoyListenerJSON", "EnvoyClusterJSON"
        ),
        **_same_shape(_TEXT, "Protocol", "BalanceOutboundConnections"),
        "ConnectTimeoutMs": _INT,
        "Limits": Fields({**_LIMITS, "PassiveHealthCheck": _PASSIVE_CHECK}),
        "PassiveHealthCheck": _PASSIVE_CHECK,
        "MeshGateway": _GATEWAY,
    }
)
_RATE = _same_shape(_INT, "RequestsPerSecond", "RequestsMaxBurst")
_ROUTE_RATE = Fields({**_same_shape(_TEXT, "PathExact", "PathPrefix", "PathRegex"), **_RATE})
_EXTENSION = Fields(
    {
        "Name": _TEXT,
        "Required": _FLAG,
        "Arguments": _ANY_MAP,
        **_same_shape(_TEXT, "ConsulVersion", "EnvoyVersion"),
    }
)
_PROXY_FIELDS: dict[str, FieldShape] = {
    "Mode": _TEXT,
    "TransparentProxy": Fields({"OutboundListenerPort": _INT, "DialedDirectly": _FLAG}),
    "MutualTLSMode": _TEXT,
    "MeshGateway": _GATEWAY,
    "Expose": _EXPOSE,
    "EnvoyExtensions": ListShape(_EXTENSION),
}
_ACCESS_LOGS = Fields(
    {
        **_same_shape(_FLAG, "Enabled", "DisableListenerLogs"),
        **_same_shape(_TEXT, "Type", "Path", "JSONFormat", "TextFormat"),
    }
)
_MESH_TLS = Fields({"TLSMinVersion": _TEXT, "TLSMaxVersion": _TEXT, "CipherSuites": _TEXTS})
_SDS = Fields(_same_shape(_TEXT, "ClusterName", "CertResource"))
_GATEWAY_TLS = Fields({"Enabled": _FLAG, "SDS": _SDS, **_MESH_TLS.fields}, {"Enabled": False})
_INGRESS_LIMITS = Fields({**_LIMITS, "PassiveHealthCheck": _PASSIVE_CHECK})
_INGRESS_SERVICE = Fields(
    {
        **_same_shape(_TEXT, "Name", "Namespace", "Partition"),
        "Hosts": _TEXTS,
        "TLS": Fields({"SDS": _SDS}),
        **_HEADER_CHANGES,
        **_INGRESS_LIMITS.fields,
    },
    {"Name": "", "Hosts": None},
)
_LISTENER = Fields(
    {"Port": _INT, "Protocol": _TEXT, "Services": ListShape(_INGRESS_SERVICE), "TLS": _GATEWAY_TLS},
    {"Port": 0, "Protocol": "", "Services": None},
)
_LINKED_SERVICE = Fields(
    {
        **_same_shape(_TEXT, "Name", "Namespace", "CAFile", "CertFile", "KeyFile", "SNI"),
        "DisableAutoHostRewrite": _FLAG,
    },
    {"Name": ""},
)
_NORMALIZATION = Fields(
    {
        **_same_shape(_FLAG, "InsecureDisablePathNormalization", "MergeSlashes"),
        **_same_shape(_TEXT, "PathWithEscapedSlashesAction", "HeadersWithUnderscoresAction"),
    }
)

_OWN_FIELDS: Final[Mapping[str, Fields]] = {
    "service-defaults": Fields(
        {
            "Protocol": _TEXT,
            **_PROXY_FIELDS,
            "ExternalSNI": _TEXT,
            "UpstreamConfig": Fields({"Overrides": ListShape(_UPSTREAM), "Defaults": _UPSTREAM}),
            "Destination": Fields({"Addresses": _TEXTS, "Port": _INT}),
            **_same_shape(_INT, "MaxInboundConnections", "LocalConnectTimeoutMs", "LocalRequestTimeoutMs"),
            "BalanceInboundConnections": _TEXT,
            "RateLimits": Fields({"InstanceLevel": Fields({**_RATE, "Routes": ListShape(_ROUTE_RATE)})}),
            "MaxRequestHeadersKB": _OPTIONAL_COUNT,
        },
        {"Protocol": "", "MeshGateway": {}, "Expose": {}},
    ),
    "proxy-defaults": Fields(
        {
            "Config": _ANY_MAP,
            **_PROXY_FIELDS,
            "AccessLogs": _ACCESS_LOGS,
            "FailoverPolicy": _FAILOVER_POLICY,
            "PrioritizeByLocality": _LOCALITY,
        },
        {"Config": None, "MeshGateway": {}, "Expose": {}},
    ),
    "mesh": Fields(
        {
            "TransparentProxy": Fields({"MeshDestinationsOnly": _FLAG}, {"MeshDestinationsOnly": False}),
            **_same_shape(_FLAG, "AllowEnablingPermissiveMutualTLS", "ValidateClusters"),
            "TLS": Fields(_same_shape(_MESH_TLS, "Incoming", "Outgoing")),
            "HTTP": Fields(
                {
                    "SanitizeXForwardedClientCert": _FLAG,
                    "Incoming": Fields({"RequestNormalization": _NORMALIZATION}),
                },
                {"SanitizeXForwardedClientCert": False},
            ),
            "Peering": Fields({"PeerThroughMeshGateways": _FLAG}),
        },
        {"TransparentProxy": {"MeshDestinationsOnly": False}},
    ),
    "service-router": Fields({"Routes": ListShape(_ROUTE)}, {"Routes": None}),
    "service-splitter": Fields({"Splits": ListShape(_SPLIT)}, {"Splits": None}),
    "service-resolver": Fields(
        {
            "DefaultSubset": _TEXT,
            "Subsets": MapShape(Fields({"Filter": _TEXT, "OnlyPassing": _FLAG})),
            "Redirect": Fields({**_REMOTE_TARGET, "SamenessGroup": _TEXT}),
            "Failover": MapShape(_FAILOVER),
            "ConnectTimeout": _DURATION,
            "RequestTimeout": _DURATION,
            "PrioritizeByLocality": _LOCALITY,
            "LoadBalancer": Fields(
                {
                    "Policy": _TEXT,
                    "HashPolicies": ListShape(_HASH_POLICY),
                    "LeastRequestConfig": _ANY_MAP,
                    "RingHashConfig": _ANY_MAP,
                }
            ),
        }
    ),
    "ingress-gateway": Fields(
        {"TLS": _GATEWAY_TLS, "Listeners": ListShape(_LISTENER), "Defaults": _INGRESS_LIMITS},
        {"TLS": {"Enabled": False}, "Listeners": None},
    ),
    "terminating-gateway": Fields({"Services": ListShape(_LINKED_SERVICE)}, {"Services": None}),
}
KINDS: Final[Mapping[str, Fields]] = {
    kind: Fields({**own.fields, "Meta": MapShape(_TEXT)}, own.always) for kind, own in _OWN_FIELDS.items()
}


def plain_name(name: str) -> str:
    """Normalize a field name for comparison."""
    return name.replace("_", "").lower()


def take(value: object, shape: FieldShape, path: str, unknown: list[str]) -> object:
    """Convert `value` to its stored form, and append unknown fields to `unknown`.

    Raises ShapeError for a wrong type.
    """
    match shape:
        case ScalarShape():
            return _decode_scalar(value, shape, path)
        case ListShape(element):
            if value is None:
                return None
            rows = value if isinstance(value, list) else [value] if value != {} else []
            return [
                _decode_element(row, element, f"{path}[{place}]", unknown) for place, row in enumerate(rows)
            ]
        case MapShape(inner):
            given = _map(value, path)
            return given and {
                str(key): _decode_element(row, inner, f"{path}[{key}]", unknown) for key, row in given.items()
            }
        case Fields() if value is None:
            return None
        case Fields():
            return _fields(value, shape, path, unknown)


def _decode_element(value: object, shape: FieldShape, path: str, unknown: list[str]) -> object:
    return take({} if value is None and isinstance(shape, Fields) else value, shape, path, unknown)


def _map(value: object, path: str) -> Json | None:
    """Validate that `value` is a map or None. An empty list counts as an empty map."""
    if value == []:
        return {}
    if value is not None and not isinstance(value, dict):
        raise ShapeError(f"'{path}' expected a map, got '{_kind(value)}'")
    return value


def _fields(value: object, shape: Fields, path: str, unknown: list[str]) -> Json:
    if not isinstance(value, dict):
        raise ShapeError(f"'{path}' expected a map, got '{_kind(value)}'")
    names = {plain_name(name): name for name in shape.fields}
    given: Json = {}
    for key, inner in value.items():
        name = names.get(plain_name(str(key)))
        where = f"{path}.{name or key}" if path else str(name or key)
        if name is None:
            unknown.append(where)
        else:
            given[name] = take(inner, shape.fields[name], where, unknown)
    body: Json = {}
    for name, inner_shape in shape.fields.items():
        empty = given.get(name) in _EMPTY
        # An empty object differs from a missing one, for example in Redirect.
        may_be_empty = isinstance(inner_shape, Fields) or (
            isinstance(inner_shape, ScalarShape) and inner_shape.is_optional
        )
        if not empty or (given.get(name) is not None and may_be_empty):
            body[name] = given[name]
        elif name in shape.always:
            body[name] = shape.always[name] if given.get(name) is None else given[name]
    return body


_EMPTY: Final[tuple[object, ...]] = (None, "", False, 0, 0.0, {}, [])


def _decode_scalar(value: object, shape: ScalarShape, path: str) -> object:
    if isinstance(value, list) and len(value) == 1 and shape.kind != "any map":
        value = value[0]
    if value is None and shape.is_optional:
        return None
    match shape.kind:
        case "any map":
            return _map(value, path)
        case "text":
            return _text(value, path)
        case "flag":
            return _flag(value, path)
        case "duration":
            return _duration(value, path)
        case "nanoseconds":
            text = _duration(value, path)
            return parse_nanoseconds(text or "0") if isinstance(value, str) else _number(value, _INT, path)
        case "count":
            count = _number(value, _INT, path)
            if not 0 <= count < 2**32:
                raise ShapeError(f"cannot parse '{path}', {count} overflows uint")
            return count
        case "int" | "float":
            return _number(value, shape, path)


def _text(value: object, path: str) -> str:
    match value:
        case None:
            return ""
        case str():
            return value
        case bool():
            return "1" if value else "0"
        case int():
            return str(value)
        case float():
            return f"{value:g}"
        case _:
            raise ShapeError(f"'{path}' expected type 'string', got unconvertible type '{_go_type(value)}'")


def _flag(value: object, path: str) -> bool:
    if value is None or value == "":
        return False
    if isinstance(value, bool | int | float):
        return bool(value)
    parsed = parse_bool(value) if isinstance(value, str) else None
    if parsed is None:
        raise ShapeError(
            f"cannot parse '{path}' as bool: strconv.ParseBool: parsing \"{value}\": invalid syntax"
        )
    return parsed


def _duration(value: object, path: str) -> str:
    """Return a duration in Go's format, or "" for zero."""
    if value is None:
        return ""
    if isinstance(value, int | float) and math.isfinite(value):
        return format_duration(value / 1e9) if value else ""
    if not isinstance(value, str):
        raise ShapeError(
            f"'{path}' expected type 'time.Duration', got unconvertible type '{_go_type(value)}'"
        )
    try:
        nanoseconds = parse_nanoseconds(value)
    except ValueError as error:
        raise ShapeError(f"error decoding '{path}': {error}") from None
    return format_duration(nanoseconds / 1e9) if nanoseconds else ""


def _number(value: object, shape: ScalarShape, path: str) -> float | int:
    if value is None or value == "":
        return 0
    try:
        if isinstance(value, str | int | float):
            number = float(value)
            if math.isfinite(number) and abs(number) < 2**63:
                return int(number) if shape.kind == "int" or number.is_integer() else number
    except (ValueError, OverflowError):
        pass  # the error below has the value
    raise ShapeError(f"cannot parse '{path}' as {shape.kind}: {value!r}")


def _kind(value: object) -> str:
    match value:
        case list():
            return "slice"
        case dict():
            return "map"
        case bool():
            return "bool"
        case int() | float():
            return "float64"
        case _:
            return "string"


def _go_type(value: object) -> str:
    return "[]interface {}" if isinstance(value, list) else "map[string]interface {}"
