"""`?merge-central-config`: shows proxies and gateways with the defaults from configuration entries filled in.

A value of the registration wins over `service-defaults`, which win over `proxy-defaults`.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from raftreg.api.context import LookupContext
from raftreg.errors import Refused
from raftreg.formats.json_text import json_bytes
from raftreg.http.message import Request
from raftreg.model import Service
from raftreg.state import StateQuery
from raftreg.state.features.config_entries import ConfigEntries
from raftreg.state.queries import WithConfig

T = TypeVar("T")
Body = dict[str, Any]

PROXY_BYTES_MAX: Final = 1024 * 1024
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
_PARAMETER: Final = "merge-central-config"
_INHERITED: Final = ("Mode", "TransparentProxy", "MeshGateway", "Expose", "AccessLogs", "MutualTLSMode")
# Fields of entries, with their keys in the free-form `Config` of a proxy or an upstream.
_CONFIG_KEYS: Final = {
    "Protocol": "protocol",
    "BalanceInboundConnections": "balance_inbound_connections",
    "MaxInboundConnections": "max_inbound_connections",
    "LocalConnectTimeoutMs": "local_connect_timeout_ms",
    "LocalRequestTimeoutMs": "local_request_timeout_ms",
    "MaxRequestHeadersKB": "max_request_headers_kb",
    "BalanceOutboundConnections": "balance_outbound_connections",
    "ConnectTimeoutMs": "connect_timeout_ms",
    "EnvoyListenerJSON": "envoy_listener_json",
    "EnvoyClusterJSON": "envoy_cluster_json",
    "Limits": "limits",
    "PassiveHealthCheck": "passive_health_check",
}


def with_config(request: Request, query: StateQuery[T]) -> StateQuery[T]:
    """Return the query for this request. With merging, a configuration change also wakes a blocking query."""
    return WithConfig(query) if _PARAMETER in request.query else query


def merger(context: LookupContext, request: Request) -> Callable[[Service], Service]:
    """Return a function that merges the defaults into a service, if the request asks for that.

    Call it after the read.
    """
    if _PARAMETER not in request.query:
        return lambda service: service
    local = context.registry if context.access is None else context.access.registry
    if request.query.get("dc") not in ("", local.datacenter):
        return _reject_proxy
    return partial(_merge_defaults, context.registry.state.config, _Budget())


def _has_defaults(kind: str) -> bool:
    return kind == "connect-proxy" or kind.endswith("-gateway")


def _reject_proxy(service: Service) -> Service:
    """A copy of another datacenter has no configuration entries, so it can serve only instances that need none."""
    if _has_defaults(str((service.extra or {}).get("Kind", ""))):
        raise Refused(
            400,
            f'Invalid query parameter: "{_PARAMETER}" is not supported for proxies in the copy of another datacenter. '
            "Omit it, or name one datacenter and add ?consistent to forward the request.",
        )
    return service


class _Budget:
    """Limits the JSON of the merged proxies in one response. Each proxy and upstream repeats the entries' values."""

    def __init__(self) -> None:
        self._total = 0

    def charge(self, parts: Iterable[object]) -> None:
        """Count the parts of one proxy. Raises Refused (413) as soon as a limit is exceeded."""
        size = 0
        for part in parts:
            size += len(json_bytes(part))
            if size > PROXY_BYTES_MAX or self._total + size > RESPONSE_BYTES_MAX:
                raise Refused(
                    413,
                    f"The merged proxy configuration is too large (limit: {PROXY_BYTES_MAX} bytes per proxy, "
                    f"{RESPONSE_BYTES_MAX} per response): omit {_PARAMETER}, or shorten the configuration entries",
                )
        self._total += size


def _merge_defaults(entries: ConfigEntries, budget: _Budget, service: Service) -> Service:
    extra = service.extra or {}
    kind = str(extra.get("Kind", ""))
    if not _has_defaults(kind):
        return service
    own = _object(extra.get("Proxy"))
    name = own.get("DestinationServiceName", "") if kind == "connect-proxy" else service.name
    proxy_defaults = _body(entries, "proxy-defaults", "global")
    service_defaults = _body(entries, "service-defaults", name)
    proxy = _overlay(_pick(proxy_defaults, *_INHERITED), _pick(service_defaults, *_INHERITED), own)
    inherited_config = _object(proxy_defaults.get("Config")) | _config(service_defaults)
    proxy["Config"] = inherited_config | _object(own.get("Config"))
    defaults = (proxy_defaults, service_defaults)
    extensions = [extension for body in defaults for extension in body.get("EnvoyExtensions") or ()]
    proxy["EnvoyExtensions"] = extensions or own.get("EnvoyExtensions")
    if kind == "connect-proxy":
        upstreams = _upstreams(entries, proxy, own, _object(service_defaults.get("UpstreamConfig")))
        budget.charge([proxy | {"Upstreams": None}, *upstreams])
        proxy["Upstreams"] = upstreams
    else:
        budget.charge([proxy])
    return replace(service, extra={**extra, "Proxy": {key: value for key, value in proxy.items() if value}})


def _upstreams(entries: ConfigEntries, proxy: Body, own: Body, central: Body) -> list[Body]:
    """Return the upstreams with their defaults. A transparent proxy also gets those that only the entry names."""
    defaults = _object(central.get("Defaults"))
    overrides = {override.get("Name", ""): override for override in central.get("Overrides") or ()}
    given = own.get("Upstreams")
    upstreams = [_object(upstream) for upstream in given] if isinstance(given, list | tuple) else []
    if proxy.get("Mode") == "transparent":
        named = {str(upstream.get("DestinationName")) for upstream in upstreams}
        upstreams += [
            {"DestinationType": "service", "DestinationName": name, "CentrallyConfigured": True}
            for name in [*overrides, *(["*"] if defaults else [])]
            if name not in named
        ]
    protocol = _pick(_object(_body(entries, "proxy-defaults", "global").get("Config")), "protocol")
    for upstream in upstreams:
        if upstream.get("DestinationType") == "prepared_query":
            continue
        name = str(upstream.get("DestinationName", ""))
        override = overrides.get(name, {})
        layers = (_pick(_body(entries, "service-defaults", name), "Protocol"), defaults, override)
        config = _overlay(protocol, *map(_config, layers)) | _object(upstream.get("Config"))
        if config:
            upstream["Config"] = config
        upstream |= _overlay(
            *(_pick(body, "MeshGateway") for body in (proxy, defaults, own, override, upstream))
        )
    return upstreams


def _overlay(*layers: Body) -> Body:
    """Merge objects recursively. A later value wins unless it is empty."""
    merged: Body = {}
    for layer in layers:
        for key, value in layer.items():
            if isinstance(value, dict) and isinstance(merged.get(key), dict):
                merged[key] = _overlay(merged[key], value)
            elif value:
                merged[key] = value
    return merged


def _config(body: Body) -> Body:
    return {key: body[field] for field, key in _CONFIG_KEYS.items() if body.get(field)}


def _pick(body: Body, *fields: str) -> Body:
    return {field: body[field] for field in fields if field in body}


def _body(entries: ConfigEntries, kind: str, name: str) -> Body:
    entry = entries.get(kind, name)
    return {} if entry is None else dict(entry.body)


def _object(value: object) -> Body:
    """Return a copy of a JSON object. Earlier releases stored any JSON in some fields of a proxy."""
    return dict(value) if isinstance(value, Mapping) else {}
