"""Parses the query parameters that many endpoints share.

Handlers call `parse_options`, then validate their own parameters, then use `registry_calls`. This reports errors in
Consul's order: a bad `wait` before a missing name, and both before an unknown datacenter.
"""

import re
from typing import Final, Literal

from msgspec.structs import replace
from multidict import istr

from raftreg.api.context import ApiContext, LookupContext
from raftreg.datacenters import NO_PATH
from raftreg.errors import Refused
from raftreg.formats.durations import parse_duration
from raftreg.http.message import QueryString, Request
from raftreg.http.message import QueryString as HttpQuery
from raftreg.registry import ReadOptions
from raftreg.runtime.lru_cache import bounded_cache
from raftreg.structs import FrozenStruct

WAIT_S_DEFAULT = 300.0
WAIT_S_MAX = 600.0
UINT64_MAX = 2**64 - 1
# Pre-folded header names make lookups six times as fast.
_CACHE_CONTROL = istr("Cache-Control")
_MIN_INDEX = istr("X-Raftreg-Min-Index")
_MODES_CONFLICT = "Cannot specify ?{} with ?consistent, conflicting semantics."


class RequestOptions(FrozenStruct, frozen=True):
    """The shared parameters of a request. `datacenter` is "" if the request names none."""

    read: ReadOptions
    datacenter: str
    pretty: bool
    cached: bool
    filter: str
    # Whether the result also depends on earlier requests (`?cached`) or on network distances (`?near`).
    depends: bool = False


_INTEGER = re.compile(r"[+-]?[0-9]+")
_DEFAULT_OPTIONS = RequestOptions(ReadOptions(), "", False, False, "")


def parse_options(context: LookupContext, request: Request) -> RequestOptions:
    """Parse the shared parameters. Raises Refused (400) with Consul's text for an invalid one."""
    query = request.query
    headers = request.headers
    if _CACHE_CONTROL in headers:
        _check_cache_control(headers[_CACHE_CONTROL])
    if not query and _MIN_INDEX not in headers:
        return _DEFAULT_OPTIONS
    minimum = query.get("min-index") or headers.get(_MIN_INDEX, "")
    if minimum or "index" in query:
        options = _read_options(context, query, minimum)
        if request.shared is None or options.depends:
            return options
        request.shared.least_s = parse_wait(query.get("wait"))
        return replace(options, read=replace(options.read, sharing=request.shared))
    return _cacheable_options(query)


@bounded_cache(512, 64 * 1024, lambda query: len(query.text))
def _cacheable_options(query: HttpQuery) -> RequestOptions:
    """Parse a query string without an index. The result has no jitter, so it can be cached."""
    return _read_options(None, query, "")


def _read_options(context: LookupContext | None, query: HttpQuery, minimum: str) -> RequestOptions:
    wait_s = parse_wait(query.get("wait"))
    index = _parse_index(query.get("index"), "Invalid index")
    mode = _parse_mode(query)
    if index and context is not None:
        # Jitter, so that clients that started together do not all return together.
        wait_s += context.clock.uniform(0.0, wait_s / 16)
    options = ReadOptions(
        mode=mode,
        index=index,
        wait_s=wait_s if index else 0.0,
        max_stale_s=_parse_max_stale(query.get("max_stale")),
        min_index=_parse_index(minimum, "Invalid min-index"),
        may_be_paced=index > 0 and not minimum,
    )
    cached = "cached" in query
    depends = cached or "near" in query
    return RequestOptions(
        options, query.get("dc"), "pretty" in query, cached, query.get("filter"), depends=depends
    )


def _parse_mode(query: HttpQuery) -> Literal["default", "consistent", "stale"]:
    if "consistent" in query:
        for other in ("stale", "cached"):
            if other in query:
                raise Refused(400, _MODES_CONFLICT.format(other))
        return "consistent"
    return "stale" if "stale" in query else "default"


def parse_wait(text: str) -> float:
    """Return the timeout in seconds. As in Consul, missing, zero and negative values select the default."""
    if not text:
        return WAIT_S_DEFAULT
    try:
        wait_s = parse_duration(text)
    except ValueError:
        raise Refused(400, "Invalid wait time") from None
    if wait_s <= 0:
        return WAIT_S_DEFAULT
    return min(wait_s, WAIT_S_MAX)


def _check_cache_control(text: str) -> None:
    """Raise Refused (400) for an age that is not an integer. The values are otherwise ignored."""
    for part in text.split(",", 32)[:32]:
        name, given, value = part.strip().partition("=")
        if given and name in ("max-age", "stale-if-error") and not _INTEGER.fullmatch(value):
            raise Refused(400, "Invalid Cache-Control header.")


def _parse_index(text: str, error: str) -> int:
    if not text:
        return 0
    number = _parse_unsigned(text)
    if number is None or number > UINT64_MAX:
        raise Refused(400, error)
    return number


def _parse_max_stale(text: str) -> float | None:
    if not text:
        return None
    try:
        return parse_duration(text)
    except ValueError:
        raise Refused(400, f'Invalid max_stale value "{text}"') from None


def parse_unsigned(text: str) -> int:
    """Parse a uint64. Raises Refused (500) with the text of Go's strconv, as Consul does."""
    number = _parse_unsigned(text)
    if number is None:
        raise Refused(500, f'strconv.ParseUint: parsing "{text}": invalid syntax')
    if number > UINT64_MAX:
        raise Refused(500, f'strconv.ParseUint: parsing "{text}": value out of range')
    return number


def _parse_unsigned(text: str) -> int | None:
    """Parse a string of digits, or return None. Values above 64 bits may be truncated, but stay out of range."""
    if not (text.isascii() and text.isdigit()):
        return None
    digits = text.lstrip("0")
    return int(digits[:21] or "0")


def check_datacenter(context: LookupContext, named: str) -> None:
    """Raise Refused (500) for any datacenter other than the one that the context serves."""
    if named and named not in (context.datacenter, context.registry.datacenter):
        raise Refused(500, NO_PATH)


_TRUE: Final = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})


def parse_bool(text: str) -> bool | None:
    """Parse a boolean like Go's strconv.ParseBool, or return None."""
    if text in _TRUE:
        return True
    return False if text in _FALSE else None


# --- Parameters of raftreg's own routes, which need not behave like Consul's

_FLAGS: Final = frozenset(
    {"cached", "consistent", "pretty", "stale"}
    | {"confirm", "dry-run", "keys", "peek", "raw", "recurse"}
    | {"digest", "findings", "partial", "reset", "values"}
)
_FLAG_ON: Final = ("", "1", "t", "true", "y", "yes", "on")
_FLAG_OFF: Final = ("0", "f", "false", "n", "no", "off")


def parse_cas(request: Request) -> int | None:
    """Return the index in `?cas`, or None without that parameter. Raises Refused (400) if it is invalid.

    The caller must check the index, because a successful response will say that it was checked.
    """
    if "cas" not in request.query:
        return None
    request.checks_cas = True
    try:
        return parse_unsigned(request.query.get("cas"))
    except Refused:
        raise Refused(
            400, "Invalid cas: it must be the ModifyIndex of the record, or 0 for a new one"
        ) from None


def parse_flag(query: QueryString, name: str) -> bool:
    """Return whether a flag is present and not false. Raises Refused (400) if its value is not a boolean."""
    value = query.get(name, "false").lower()
    if value not in _FLAG_ON and value not in _FLAG_OFF:
        raise Refused(400, f"Invalid {name}: it must be true or false")
    return value in _FLAG_ON


def without_false_flags(query: QueryString) -> QueryString:
    """Drop flags such as `recurse=false`, because handlers test only for their presence. Raises Refused (400)."""
    unset = [name for name in sorted(_FLAGS & query) if not parse_flag(query, name)]
    # A truncated query has to keep its text, by which it is rejected later.
    if not unset or query.is_truncated:
        return query
    # The text changes too, because it may be forwarded to a datacenter that runs an older release.
    return QueryString.parse(query.without(*unset).encode())


def parse_count(query: QueryString, name: str, default: int) -> int:
    """Return a parameter that is a whole number. Raises Refused (400)."""
    text = query.get(name) or str(default)
    return _parse_index(text, f"Invalid {name}: it must be a whole number, such as {default}")


# --- Namespaces and partitions: only `default` is accepted
#
# Ignoring the parameter would be unsafe: a request meant for one namespace would read, write or delete everyone's data.

_DEFAULT: Final = ("", "default")
_ENTERPRISE_ERROR: Final = 'Invalid {}: "{}" - {} are a Consul Enterprise feature'
_PARAMETERS: Final = (
    ("ns", "Namespaces"),
    ("namespace", "Namespaces"),
    ("partition", "Partitions"),
    ("ap", "Partitions"),
    ("sg", "Sameness groups"),
    ("sameness-group", "Sameness groups"),
)
_HEADERS: Final = ((istr("X-Consul-Namespace"), "Namespaces"), (istr("X-Consul-Partition"), "Partitions"))


def check_scope(context: ApiContext, request: Request) -> None:
    """Raise Refused for a namespace or partition (400), or a foreign `?datacenter` (500). Endpoints check `?dc`."""
    if request.query:
        refusal = _refusal(request.query)
        if refusal is not None:
            raise Refused(400, refusal)
        if request.query.get("datacenter") != request.query.get("dc"):  # Newer clients send both.
            check_datacenter(context, request.query.get("datacenter"))
    headers = request.headers
    for name, feature in _HEADERS:
        if name in headers and headers[name] not in _DEFAULT:
            raise Refused(400, _ENTERPRISE_ERROR.format("header", name, feature))


@bounded_cache(512, 64 * 1024, lambda query: len(query.text))
def _refusal(query: QueryString) -> str | None:
    """Return the error text for these parameters, or None. Short query strings are interned, so they hit the cache."""
    for name, feature in _PARAMETERS:
        if any(value not in _DEFAULT for value in query.get_all(name)):
            return _ENTERPRISE_ERROR.format("query parameter", name, feature)
    return None
