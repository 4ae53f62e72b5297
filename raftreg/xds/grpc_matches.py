"""Adapts the match of an Envoy route to gRPC clients, which only see a call's path and metadata."""

import re
from typing import Any, Final

from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.xds.read_methods import any_read, is_read, reads_beginning_with, reads_longer_than

Match = dict[str, Any]
_ANY_METHOD: Final = lazy_pattern(r"(.*/)(?:\.|\[\^/\]|\\w)[*+]")
# A wildcard after the verb needs two slashes before it, or the verb could be the start of the service name.
_METHOD_PREFIX: Final = lazy_pattern(r"(/[^?*{].*/)([A-Za-z0-9]+)\.([*+])")
_ESCAPE_OR_CLASS: Final = lazy_pattern(r"\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^\]\\])*\]")


def for_grpc(match: Match) -> Match | None:
    """Return the match without its condition on the HTTP method, or None if no gRPC call can satisfy it."""
    if match.get("query_parameters"):
        return None
    headers = []
    for header in match.get("headers", ()):
        if header["name"] != ":method":
            headers.append(header | {"name": header["name"].lower()})
        elif _matches_post(header.get("string_match", {})) == header.get("invert_match", False):
            return None
    return {key: value for key, value in (match | {"headers": headers}).items() if value != []}


def _matches_post(matcher: Match) -> bool:
    if "safe_regex" in matcher:
        return "POST" in matcher["safe_regex"]["regex"].split("|")
    return (
        matcher.get("exact", "POST") == "POST"
        and "POST".startswith(matcher.get("prefix", ""))
        and "POST".endswith(matcher.get("suffix", ""))
    )


def reads_of(match: Match) -> Match | None:
    """Narrow a match to read-only methods. Return None if there are none, or if that cannot be expressed."""
    ignores_case = not match.get("case_sensitive", True)
    if "path" in match:
        _, method = _split_path(match["path"], ignores_case)
        return match if method is not None and is_read(method) else None
    prefix = match.get("prefix")
    regex = _reads_under(prefix, ignores_case) if prefix else _reads_within(match["safe_regex"]["regex"])
    others = {key: value for key, value in match.items() if key not in ("prefix", "case_sensitive")}
    return None if regex is None else others | {"safe_regex": {"regex": regex}}


def _split_path(path: str, ignores_case: bool) -> tuple[str, str | None]:
    """Return the service and the method, if any. Words need their capitals, of which only the first is certain."""
    service, slash, method = path[1:].partition("/")
    if ignores_case:
        method = method.capitalize() if method.isupper() else method[:1].upper() + method[1:]
    return service, method if slash else None


def _reads_under(prefix: str, ignores_case: bool) -> str | None:
    if not prefix.isascii():
        return None
    service, method = _split_path(prefix, ignores_case)
    service_regex = f"(?i:{re.escape(service)})" if ignores_case else re.escape(service)
    if method is None:
        return f"/{service_regex}[^/]{'*' if service else '+'}/{any_read()}"
    methods = reads_beginning_with(method)
    return None if methods is None else f"/{service_regex}/{methods}"


def _reads_within(regex: str) -> str | None:
    """Narrow a regex to read-only methods.

    RE2 cannot intersect expressions, so this handles only those that end in a wildcard or a read-only method name.
    """
    if "\\Q" in regex or _has_alternatives(regex):
        return None
    if is_read(regex.rpartition("/")[2]):
        return regex
    if found := _METHOD_PREFIX.fullmatch(regex):
        service, method, repeat = found.groups()
        if not is_read(method):
            return None
        methods = reads_beginning_with(method) if repeat == "*" else reads_longer_than(method)
        return f"{service}(?-i:{methods})"
    if regex in (".*", ".+", "/.*", "/.+"):
        return f"/[^/]+/{any_read()}"
    found = _ANY_METHOD.fullmatch(regex.removesuffix("$"))
    # The route's expression may ignore case, which would hide where words begin.
    return None if found is None else f"{found[1]}(?-i:{any_read()})"


def _has_alternatives(regex: str) -> bool:
    """Return whether there is a | outside of all groups."""
    depth = 0
    for character in _ESCAPE_OR_CLASS.sub("", regex):
        depth += (character == "(") - (character == ")")
        if character == "|" and depth <= 0:
            return True
    return False
