"""Adapts the match of an Envoy route to gRPC clients, which only see a call's path and metadata."""

import re
from typing import Any, Final

from raftreg.formats.lazy_regex import lazy_pattern

Match = dict[str, Any]
# Methods with these prefixes are assumed to be read-only, and are retried by default.
_VERBS: Final = ("Get", "List", "Find", "Search", "Check", "Watch", "Read", "Lookup", "Count")
_NAME_TAIL: Final = "[A-Za-z0-9]*"
_READ: Final = f"({'|'.join(_VERBS)}){_NAME_TAIL}"
_ANY_METHOD: Final = lazy_pattern(r"(.*/)(?:\.|\[\^/\]|\\w)[*+]")
# A wildcard after the verb needs two slashes before it, or the verb could be the start of the service name.
_READ_METHOD: Final = lazy_pattern(rf".*/{_READ}|/[^?*{{].*/{_READ}\.[*+]")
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
    if not match.get("case_sensitive", True):
        return _reads_in_any_case({key: value for key, value in match.items() if key != "case_sensitive"})
    if "path" in match:
        return match if re.fullmatch(f"/[^/]+/{_READ}", match["path"]) else None
    prefix = match.get("prefix")
    regex = _reads_under(prefix) if prefix else _reads_within(match["safe_regex"]["regex"])
    others = {key: value for key, value in match.items() if key != "prefix"}
    return None if regex is None else others | {"safe_regex": {"regex": regex}}


def _reads_in_any_case(match: Match) -> Match | None:
    field = "path" if "path" in match else "prefix"
    found = reads_of(match | {field: match[field].title()})
    if found is None or "path" in found:
        return found and match | {"case_sensitive": False}
    return found | {"safe_regex": {"regex": "(?i)" + found["safe_regex"]["regex"]}}


def _reads_under(prefix: str) -> str | None:
    service, slash, method = prefix[1:].partition("/")
    if not (service + method).isascii() or "/" in method:
        return None
    if not slash:
        return f"/{re.escape(service)}[^/]{'*' if service else '+'}/{_READ}"
    verbs = [method] if re.fullmatch(_READ, method) else [verb for verb in _VERBS if verb.startswith(method)]
    return f"/{re.escape(service)}/({'|'.join(verbs)}){_NAME_TAIL}" if verbs else None


def _reads_within(regex: str) -> str | None:
    """Narrow a regex to read-only methods.

    RE2 cannot intersect expressions, so this handles only those that end in a wildcard or a read-only method name.
    """
    if "\\Q" in regex or _has_alternatives(regex):
        return None
    if _READ_METHOD.fullmatch(regex):
        return regex
    if regex in (".*", ".+", "/.*", "/.+"):
        return f"/[^/]+/{_READ}"
    found = _ANY_METHOD.fullmatch(regex.removesuffix("$"))
    return None if found is None else found[1] + _READ


def _has_alternatives(regex: str) -> bool:
    """Return whether there is a | outside of all groups."""
    depth = 0
    for character in _ESCAPE_OR_CLASS.sub("", regex):
        depth += (character == "(") - (character == ")")
        if character == "|" and depth <= 0:
            return True
    return False
