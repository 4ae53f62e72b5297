"""/v1/config: configuration entries. Traffic management entries take effect through Envoy."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints import catalog
from raftreg.api.endpoints.mesh.intentions import has_intentions
from raftreg.api.filter import BOOL, INT, STRING, Kind, ListField, MapField, Struct
from raftreg.api.registry_calls import read, write_in_body_datacenter
from raftreg.api.request_options import parse_options, parse_unsigned
from raftreg.api.responses import index_headers, json_response, result_response, rows_response
from raftreg.api.schema import intentions as intention_schema
from raftreg.api.schema.config_entry import (
    KINDS,
    Fields,
    FieldShape,
    ListShape,
    ScalarShape,
    ShapeError,
    plain_name,
    take,
)
from raftreg.api.schema.config_validation import normalized
from raftreg.api.schema.decode import plain_json
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.formats.json_text import DecodeError, parse_json
from raftreg.http.message import Request, Response, text_response
from raftreg.model import ConfigEntry
from raftreg.model.limits import check_length
from raftreg.state.features.config_entries import INTENTIONS, ConfigDelete, ConfigGet, ConfigList, ConfigSet
from raftreg.xds import conflicts, steps
from raftreg.xds.diagnosis import visible_text
from raftreg.xds.routing import ROUTING, Body

# --- Fields that have no effect in raftreg, such as those for gateways

_IGNORED_KINDS: Final = frozenset({"ingress-gateway", "terminating-gateway", "mesh"})
# In these kinds, only the given field and MutualTLSMode take effect.
_EFFECTIVE_FIELD: Final = {"service-defaults": "Protocol", "proxy-defaults": "Config"}
# Maps with user-defined keys.
_FREE_FORM_MAPS: Final = frozenset({"Subsets", "RequestHeaders", "ResponseHeaders", "Meta"})
_IGNORED_FIELDS: Final = frozenset(
    {
        "CookieConfig",
        "Datacenter",
        "Datacenters",
        "LeastRequestConfig",
        "Namespace",
        "PrioritizeByLocality",
        "RingHashConfig",
    }
)


def warnings_of(kind: str, body: Mapping[str, Any]) -> list[str]:
    """Return a warning for each part that has no effect. The warnings contain no user input."""
    if kind in _IGNORED_KINDS:
        return [f"{kind} has no effect"]
    if kind in _EFFECTIVE_FIELD:
        effective = (_EFFECTIVE_FIELD[kind], "MutualTLSMode", "Meta")
        names = [name for name, value in body.items() if name not in effective and _is_set(value)]
    else:
        failovers = list((body.get("Failover") or {}).values())
        names = [
            field if idle == field else f"{field}.{idle}"
            for field, value in {**body, "Failover": failovers}.items()
            for idle in _idle(field, value)
        ]
        names += ["Failover.Policy" for failover in failovers if failover.get("Policy")]
    found = dict.fromkeys(f"{name} has no effect" for name in names)
    if kind == "proxy-defaults" and set(body.get("Config") or ()) - {"protocol"}:
        found["Config has no effect but for protocol"] = None
    return list(found)


def _is_set(value: object) -> bool:
    return any(map(_is_set, value.values())) if isinstance(value, Mapping) else bool(value)


def _idle(name: str, value: object) -> Iterator[str]:
    """Recursively yield the names of fields that are set but have no effect."""
    if name in _IGNORED_FIELDS:
        if value and value != "default":
            yield name
    elif isinstance(value, Mapping) and name not in _FREE_FORM_MAPS:
        for inner, one in value.items():
            yield from _idle(str(inner), one)
    elif isinstance(value, list):
        for one in value:
            yield from _idle("", one)


_COMMON_KEYS: Final = frozenset({"kind", "name", "createindex", "modifyindex"})
_SCOPES: Final = frozenset({"namespace", "partition"})
_UNSUPPORTED: Final = {
    "service-intentions": "intentions need the mesh: run `raftreg mesh enable`",
    "exported-services": "raftreg does not support cluster peering",
    "sameness-group": "raftreg does not support sameness groups",
    "jwt-provider": "raftreg does not support JWT requirements in intentions",
    **dict.fromkeys(
        ("api-gateway", "http-route", "tcp-route", "inline-certificate", "file-system-certificate"),
        "raftreg does not support API gateways",
    ),
    **dict.fromkeys(
        ("control-plane-request-limit", "rate-limit"),
        "raftreg does not support rate limit entries: use the setting client-rate",
    ),
}
_FILTER_KINDS: Final = {
    "text": STRING,
    "duration": STRING,
    "flag": BOOL,
    "int": INT,
    "count": INT,
    "nanoseconds": INT,
}
_KINDS: Final = {**KINDS, INTENTIONS: intention_schema.ENTRY}
_SINGLETON_NAMES: Final = {"proxy-defaults": "global", "mesh": "mesh"}
_INLINE_BYTES: Final = 512  # Larger entries may have many regular expressions, and are validated in a thread.


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/config: store an entry, optionally with `cas`. Without links, `?dc` is ignored, as in Consul."""
    kinds = await _kinds(context, INTENTIONS.encode() in request.body)
    if len(request.body) <= _INLINE_BYTES:
        entry, warnings = _parse_entry(request.body, kinds)
    else:
        entry, warnings = await asyncio.to_thread(_parse_entry, request.body, kinds)
    request.subject = f"{entry.kind}/{entry.name}" if entry.kind == INTENTIONS else ""
    command = ConfigSet(entry, _parse_cas(request))
    await _check_routing(context, command, entry.kind, entry.name, entry.body)
    written = await write_in_body_datacenter(context, request, command)
    response = json_response(written.value)
    if context.has_links:
        warnings = [text for text in warnings if ".Datacenter" not in text]
    if warnings:
        response.headers["Warning"] = ", ".join(f'299 raftreg "{text}"' for text in warnings)
    return response


async def _kinds(context: ApiContext, names_intentions: bool) -> Mapping[str, Fields]:
    return _KINDS if names_intentions and await has_intentions(context) else KINDS


def _parse_entry(body: bytes, kinds: Mapping[str, Fields]) -> tuple[ConfigEntry, list[str]]:
    entry = _entry(body, kinds)
    return entry, warnings_of(entry.kind, entry.body)


async def _check_routing(
    context: ApiContext, command: ConfigSet | ConfigDelete, kind: str, name: str, body: Body | None
) -> None:
    """Raise Refused if the change would break the routing of a service.

    Concurrent changes can each pass and still conflict. xDS skips and reports what they break.
    """
    if kind not in ROUTING:
        return
    registry = context.registry
    await registry.authorize(command)
    entries = (await registry.whole.read(ConfigList(""))).value
    if command.cas is not None:
        stored = registry.whole.local(ConfigGet(kind, name)).value
        if command.cas != (0 if stored is None else stored.modify_index):
            return  # The write returns false.
    for problem in await steps.run(conflicts.introduced(entries, kind, name, body)):
        chain = problem.service if registry.may("service", "read", problem.service) else name
        raise Refused(500, f'discovery chain "{chain}": {visible_text(problem, registry)}')


def _parse_cas(request: Request) -> int | None:
    text = request.query.get("cas")
    return parse_unsigned(text) if text else None


def _entry(body: bytes, kinds: Mapping[str, Fields] = KINDS) -> ConfigEntry:
    """Parse a config entry from a request body. Raises Refused with Consul's error texts."""
    try:
        value = plain_json(parse_json(body))
    except DecodeError as error:
        raise _decode_error(str(error)) from None
    if value is None:
        value = {}
    if not isinstance(value, dict):
        raise _decode_error(f"'' expected a map, got '{'slice' if isinstance(value, list) else 'string'}'")
    kind = value.get("Kind", value.get("kind"))
    if "Kind" not in value and "kind" not in value:
        raise _decode_error("Payload does not contain a kind/Kind key at the top level")
    if not isinstance(kind, str):
        raise _decode_error("Kind value in payload is not a string")
    if kind not in kinds:
        raise _decode_error(_invalid_kind(kind))
    name = next(
        (str(given) for key, given in value.items() if plain_name(key) == "name" and given is not None), ""
    )
    check_length(name)
    rest = {
        key: inner
        for key, inner in value.items()
        if plain_name(key) not in _COMMON_KEYS
        and not (plain_name(key) in _SCOPES and inner in (None, "", "default"))  # only "default" exists
    }
    unknown: list[str] = []
    try:
        taken = take(rest, kinds[kind], "", unknown)
    except ShapeError as error:
        raise _decode_error(f"1 error(s) decoding:\n\n* {error}") from None
    if unknown:
        raise _decode_error(_unknown_keys(unknown))
    assert isinstance(taken, dict)
    if kind == INTENTIONS:
        return ConfigEntry(kind, *intention_schema.normalized_entry(name, taken))
    return ConfigEntry(kind, *normalized(kind, name, taken))


def _invalid_kind(kind: str) -> str:
    reason = f" ({_UNSUPPORTED[kind]})" if kind in _UNSUPPORTED else ""
    return f"invalid config entry kind: {kind}{reason}"


def _decode_error(why: str) -> Refused:
    return Refused(400, f"Bad request: Request decoding failed: {why}")


def _unknown_keys(names: list[str]) -> str:
    """Format the unknown keys like Go's multierror."""
    enterprise = ", namespaces are a consul enterprise feature"
    lines = [
        f'\t* invalid config key "{name}"{enterprise if plain_name(name) == "namespace" else ""}'
        for name in names
    ]
    count = "1 error" if len(lines) == 1 else f"{len(lines)} errors"
    return "\n".join([f"{count} occurred:", *lines, "", ""])


async def get(context: ApiContext, request: Request) -> Response:
    """GET /v1/config/[KIND[/NAME]]: return all entries, all entries of a kind, or one entry."""
    options = parse_options(context, request)
    kind, slash, name = request.rest.partition("/")
    if kind and kind not in await _kinds(context, kind == INTENTIONS):
        raise Refused(500, _invalid_kind(kind))
    if options.filter and (name or not kind):
        raise Refused(400, 'Invalid query parameter: "filter" - only the list of one kind can be filtered')
    if not slash or not name:
        predicate = catalog.row_filter(context, options, _selectors(kind)) if options.filter else None
        listed = await read(context, options, ConfigList(kind))
        rows = catalog.metered(
            predicate, lambda: (catalog.filtered_row(predicate, _entry_json(one)) for one in listed.value)
        )
        return rows_response(options, listed, rows, effective=False)
    result = await read(context, options, ConfigGet(kind, name))
    entry = result.value
    if entry is None:
        response = text_response(404, f'Config entry not found for "{kind}" / "{name}"')
        response.headers.update(index_headers(options, result, effective=False))
        return response
    return result_response(options, result, lambda: _entry_json(entry), effective=False)


def _selectors(kind: str) -> Struct:
    return Struct({"Kind": STRING, "Name": STRING, **_selectable(_KINDS[kind])})


def _selectable(shape: Fields) -> dict[str, Kind]:
    return {name: kind for name, inner in shape.fields.items() if (kind := _filter_kind(inner)) is not None}


def _filter_kind(shape: FieldShape) -> Kind | None:
    """Return the type of a field in filters, or None for fractions and free-form maps."""
    if isinstance(shape, ScalarShape):
        return _FILTER_KINDS.get(shape.kind)
    if isinstance(shape, Fields):
        return Struct(_selectable(shape))
    inner = _filter_kind(shape.element if isinstance(shape, ListShape) else shape.value)
    return inner and (ListField(inner) if isinstance(shape, ListShape) else MapField(inner))


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/config/KIND/NAME: delete an entry. With `cas`, return whether it was deleted."""
    kind, _, name = request.rest.partition("/")
    if not kind or not name:
        raise Refused(404, "Must provide both a kind and name to delete")
    if kind not in await _kinds(context, kind == INTENTIONS):
        raise Refused(400, _invalid_kind(kind))
    command = ConfigDelete(kind, _SINGLETON_NAMES.get(kind, name), _parse_cas(request))
    await _check_routing(context, command, kind, name, None)
    written = await write_in_body_datacenter(context, request, command)
    return json_response({} if command.cas is None else written.value)


def _entry_json(entry: ConfigEntry) -> Json:
    return {
        "Kind": entry.kind,
        "Name": entry.name,
        # Terraform's provider crashes without it, also for entries of earlier releases.
        **({"TransparentProxy": {}} if entry.kind == "service-defaults" else {}),
        **entry.body,
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }
