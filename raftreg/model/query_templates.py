"""Renders prepared query templates, which match every name that starts with the template's name.

`${name.full}`, `${name.prefix}`, `${name.suffix}`, `${match(N)}` and `${agent.segment}` (always empty) are interpolated
in all strings of the service query. `$${` escapes `${`. Consul's arithmetic is not supported.
"""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.formats.regex import Captures, PatternError
from raftreg.model import PreparedQuery, ServiceQuery
from raftreg.structs import FrozenStruct

NAME_PREFIX_MATCH = "name_prefix_match"
_PLACEHOLDER = lazy_pattern(r"\$\$\{|\$\{")
_VARIABLE = lazy_pattern(r"\s*([A-Za-z_][A-Za-z0-9_.]*)\s*")
_CALL = lazy_pattern(r"\s*([A-Za-z_][A-Za-z0-9_.]*)\(\s*([A-Za-z0-9_.]*)\s*\)\s*")

Put = Callable[[str], str]


class _Values(FrozenStruct, frozen=True):
    """The values of the variables, and the groups of the regular expression."""

    variables: Mapping[str, str]
    matches: tuple[str, ...]


class _TemplateError(Exception):
    """An interpolation error. `kind` and `why` follow Consul's wording."""

    def __init__(self, kind: str, why: str) -> None:
        super().__init__(kind, why)
        self.kind = kind
        self.why = why


def check(query: PreparedQuery) -> None:
    """Raise Refused (500) if the query is an invalid template."""
    template = query.template
    if not template.type:
        return
    if template.type != NAME_PREFIX_MATCH:
        raise Refused(500, f"failed compiling template: Bad Template.Type '{template.type}'")
    try:
        if template.regexp:
            Captures(template.regexp)
    except PatternError as error:
        raise Refused(500, f"failed compiling template: Bad Regexp: {error}") from None
    render(query, query.name)


def render(query: PreparedQuery, name: str) -> PreparedQuery:
    """Render a template for `name`; other queries are returned unchanged. Raises Refused (500) if invalid."""
    if not query.template.type:
        return query
    values = _values(query, name)

    def put(field: str) -> Put:
        def of(text: str) -> str:
            try:
                return _interpolate(text, values)
            except _TemplateError as error:
                message = f"Bad {error.kind} '{text}' in {field}: {error.why}"
                raise Refused(500, f"failed compiling template: {message}") from None

        return of

    return replace(query, service=_render_service(query.service, put, query.template.remove_empty_tags))


def _render_service(
    service: ServiceQuery, put: Callable[[str], Put], remove_empty_tags: bool
) -> ServiceQuery:
    tags = _render_each(service.tags, put("Service.Tags"))
    if tags is not None and remove_empty_tags:
        tags = tuple(tag for tag in tags if tag)
    return replace(
        service,
        service=put("Service.Service")(service.service),
        near=put("Service.Near")(service.near),
        tags=tags,
        ignore_check_ids=_render_each(service.ignore_check_ids, put("Service.IgnoreCheckIDs")),
        failover_datacenters=_render_each(service.failover_datacenters, put("Service.Failover.Datacenters")),
        extra=_targets(service.extra, put("Service.Failover.Targets")),
        node_meta=_each_value(service.node_meta, put("Service.NodeMeta")),
        service_meta=_each_value(service.service_meta, put("Service.ServiceMeta")),
    )


def _targets(extra: Mapping[str, Any] | None, put: Put) -> Mapping[str, Any] | None:
    if not extra or not extra.get("Targets"):
        return extra
    return {**extra, "Targets": [_each_value(target, put) for target in extra["Targets"]]}


def _render_each(texts: tuple[str, ...] | None, put: Put) -> tuple[str, ...] | None:
    return None if texts is None else tuple(put(text) for text in texts)


def _each_value(pairs: Mapping[str, str] | None, put: Put) -> dict[str, str] | None:
    return None if pairs is None else {key: put(value) for key, value in pairs.items()}


def _values(query: PreparedQuery, name: str) -> _Values:
    prefix = query.name
    variables = {
        "name.full": name,
        "name.prefix": prefix,
        # Names match case-insensitively, but the prefix is removed only if its case matches.
        "name.suffix": name.removeprefix(prefix),
        "agent.segment": "",
    }
    found = Captures(query.template.regexp).search(name) if query.template.regexp else None
    return _Values(variables, found or ())


def _interpolate(text: str, values: _Values) -> str:
    """Interpolate the `${...}` expressions in a string."""
    parts = []
    at = 0
    while place := _PLACEHOLDER.search(text, at):
        parts.append(text[at : place.start()])
        at = place.end()
        if place[0] == "$${":
            parts.append("${")
            continue
        end = text.find("}", at)
        if end < 0:
            raise _TemplateError("format", "parse error: syntax error")
        parts.append(_value(text[at:end], at, values))
        at = end + 1
    return "".join((*parts, text[at:]))


def _value(expression: str, at: int, values: _Values) -> str:
    """Evaluate an expression. `at` is its offset, for error messages."""
    if variable := _VARIABLE.fullmatch(expression):
        return _variable(variable[1], at + variable.start(1), values)
    call = _CALL.fullmatch(expression)
    if call is None:
        raise _TemplateError("format", "parse error: syntax error")
    if call[1] != "match":
        column = at + call.start(1) + 1
        raise _TemplateError("evaluation for", f"1:{column}: unknown function called: {call[1]}")
    if not call[2].isascii() or not call[2].isdigit():
        _variable(call[2], at + call.start(2), values)
        raise _TemplateError("evaluation for", "argument 1 to match must be a number")
    number = int(call[2][:9])
    return values.matches[number] if number < len(values.matches) else ""


def _variable(name: str, at: int, values: _Values) -> str:
    if name not in values.variables:
        raise _TemplateError("evaluation for", f"1:{at + 1}: unknown variable accessed: {name}")
    return values.variables[name]
