"""Header manipulation: the RequestHeaders and ResponseHeaders of routes and splits."""

import re
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.xds.validation import MATCHERS_MAX, Body, is_text, is_token

_FIELDS: Final = {"RequestHeaders": "request", "ResponseHeaders": "response"}
_ACTIONS: Final = {"Add": "APPEND_IF_EXISTS_OR_ADD", "Set": "OVERWRITE_IF_EXISTS_OR_ADD"}
# Escape every % outside these variables: Envoy rejects all routes for an unknown variable, and %ENVIRONMENT(...)% would
# reveal the sidecar's token.
_PERCENT: Final = lazy_pattern(
    r"%%|%(?:(?:DOWNSTREAM_REMOTE|DOWNSTREAM_LOCAL|UPSTREAM_REMOTE)_ADDRESS(?:_WITHOUT_PORT)?"
    r"|HOSTNAME|PROTOCOL|START_TIME|REQ\(:?[A-Za-z0-9_-]+\))%|%"
)


class Edit(NamedTuple):
    """One change of a header. `side` is "request" or "response"."""

    side: str
    verb: Literal["Add", "Set", "Remove"]
    name: str
    value: str = ""


def _header_edits(owner: Body) -> Iterator[tuple[str, Edit]]:
    for field, side in _FIELDS.items():
        modifiers = owner.get(field) or {}
        yield from ((field, Edit(side, "Remove", name)) for name in modifiers.get("Remove") or ())
        for verb in ("Add", "Set"):
            yield from ((field, Edit(side, verb, *pair)) for pair in (modifiers.get(verb) or {}).items())


def error_of(owner: Body) -> str | None:
    """Return why the header changes of a destination or a split cannot be encoded."""
    for count, (field, edit) in enumerate(_header_edits(owner)):
        if count == MATCHERS_MAX:
            return f"changes more than {MATCHERS_MAX} headers"
        if not is_token(edit.name) or edit.name.lower() == "host":
            return f"{field} cannot change the header {edit.name[:40]!r}"
        if not is_text(edit.value):
            return f"{field} has a value for {edit.name!r} that is too long or has unprintable characters"
    return None


def edits_of(owner: Body) -> tuple[Edit, ...]:
    """Return the header changes of a destination or a split, none if one of them is invalid."""
    return () if error_of(owner) else tuple(edit for _, edit in _header_edits(owner))


def fields_of(edits: Iterable[Edit]) -> dict[str, list[object]]:
    """Return the fields of an Envoy route or weighted cluster that make these changes."""
    fields: dict[str, list[object]] = {}
    for side, verb, name, value in edits:
        if verb == "Remove":
            fields.setdefault(f"{side}_headers_to_remove", []).append(name)
        else:
            header = {"key": name, "value": _PERCENT.sub(_escaped, value)}
            option = {"header": header, "append_action": _ACTIONS[verb], "keep_empty_value": True}
            fields.setdefault(f"{side}_headers_to_add", []).append(option)
    return fields


def _escaped(found: re.Match[str]) -> str:
    return "%%" if found[0] == "%" else found[0]
