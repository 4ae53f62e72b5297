"""Parses the query parameters that many endpoints share. Handlers read and write the registry through this module.

Handlers call `parse_options`, then validate their own parameters, then call `read` or `write`. This reports errors in
Consul's order: a bad `wait` before a missing name, and both before an unknown datacenter.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Coroutine, Hashable, Mapping
from typing import Any, Final, Literal, TypeGuard, TypeVar, cast

from msgspec.structs import replace
from multidict import istr

from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext, LookupContext
from raftreg.datacenters import NO_PATH
from raftreg.errors import Denied, Refused
from raftreg.formats.durations import parse_duration
from raftreg.http.message import QueryString, Request, decode_percent
from raftreg.http.message import QueryString as HttpQuery
from raftreg.registry import ReadOptions, ReadResult, Registry, RegistryWriter
from raftreg.registry.write_timing import WriteTiming
from raftreg.runtime.lru_cache import bounded_cache
from raftreg.runtime.memory import LARGE_BYTES
from raftreg.state import StateQuery
from raftreg.state.commands import Command, Ok, SessionDestroy
from raftreg.state.features.kv_rules import NOBODY, Author
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut
from raftreg.state.ruled_writes import KEY_WRITES
from raftreg.structs import FrozenStruct

T = TypeVar("T")

WAIT_S_DEFAULT = 300.0
WAIT_S_MAX = 600.0
UINT64_MAX = 2**64 - 1
WHO_MAX, WHY_MAX = 64, 256  # characters
# Pre-folded header names make lookups six times as fast.
_WHO, _WHY, _IDEMPOTENCY_KEY = istr("X-Raftreg-Who"), istr("X-Raftreg-Why"), istr("Idempotency-Key")
_CACHE_CONTROL, _MIN_INDEX = istr("Cache-Control"), istr("X-Raftreg-Min-Index")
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
_NOTHING_ASKED = RequestOptions(ReadOptions(), "", False, False, "")


def parse_options(context: LookupContext, request: Request) -> RequestOptions:
    """Parse the shared parameters. Raises Refused (400) with Consul's text for an invalid one."""
    query, headers = request.query, request.headers
    if _CACHE_CONTROL in headers:
        _check_cache_control(headers[_CACHE_CONTROL])
    if not query and _MIN_INDEX not in headers:
        return _NOTHING_ASKED
    minimum = query.get("min-index") or headers.get(_MIN_INDEX, "")
    if minimum or "index" in query:
        options = _read_options(context, query, minimum)
        if request.shared is None or options.depends:
            return options
        request.shared.least_s = _parse_wait(query.get("wait"))
        return replace(options, read=replace(options.read, sharing=request.shared))
    return _lasting_options(query)


@bounded_cache(512, 64 * 1024, lambda query: len(query.text))
def _lasting_options(query: HttpQuery) -> RequestOptions:
    """Parse a query string without an index. The result has no jitter, so it can be cached."""
    return _read_options(None, query, "")


def _read_options(context: LookupContext | None, query: HttpQuery, minimum: str) -> RequestOptions:
    wait_s = _parse_wait(query.get("wait"))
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
    )
    cached = "cached" in query
    return RequestOptions(
        options,
        query.get("dc"),
        "pretty" in query,
        cached,
        query.get("filter"),
        depends=cached or "near" in query,
    )


def _parse_mode(query: HttpQuery) -> Literal["default", "consistent", "stale"]:
    if "consistent" in query:
        for other in ("stale", "cached"):
            if other in query:
                raise Refused(400, _MODES_CONFLICT.format(other))
        return "consistent"
    return "stale" if "stale" in query else "default"


def _parse_wait(text: str) -> float:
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
    number = _unsigned(text)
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
    number = _unsigned(text)
    if number is None:
        raise Refused(500, f'strconv.ParseUint: parsing "{text}": invalid syntax')
    if number > UINT64_MAX:
        raise Refused(500, f'strconv.ParseUint: parsing "{text}": value out of range')
    return number


def _unsigned(text: str) -> int | None:
    """Parse a string of digits, or return None. Values above 64 bits may be truncated, but stay out of range."""
    if not (text.isascii() and text.isdigit()):
        return None
    digits = text.lstrip("0")
    return int(digits[:21] or "0")


def check_datacenter(context: LookupContext, named: str) -> None:
    """Raise Refused (500) for any datacenter other than the one that the context serves."""
    if named and named not in (context.datacenter, context.registry.datacenter):
        raise Refused(500, NO_PATH)


def read(
    context: LookupContext, options: RequestOptions, query: StateQuery[T]
) -> Coroutine[Any, Any, ReadResult[T]]:
    """Read from the registry with the request's consistency mode and timeout."""
    if options.datacenter:
        check_datacenter(context, options.datacenter)
    reading = context.registry.read(query, options.read)
    return _not_repeated(reading) if options.depends else reading


async def _not_repeated(reading: Awaitable[ReadResult[T]]) -> ReadResult[T]:
    answer = await reading
    answer.repeat = None
    return answer


async def read_cached(
    context: LookupContext, options: RequestOptions, query: StateQuery[T], variant: Hashable = ()
) -> tuple[ReadResult[T], dict[str, str]]:
    """Like `read`, but a repeated `?cached` query is served as a stale read. Also returns the cache headers.

    `variant` must contain all other parameters that affect the response.
    """
    if not options.cached:
        return await read(context, options, query), {}
    if not context.cached_reads.seen_before((query, variant, options.filter, context.registry.datacenter)):
        return await read(context, options, query), {"X-Cache": "MISS"}
    local = replace(options, read=replace(options.read, mode="stale"))
    answer = await read(context, local, query)
    return answer, {"X-Cache": "HIT", "Age": str(answer.last_contact_ms // 1000)}


def write(
    context: ApiContext, request: Request, command: Command, *, scope: str = "", author: Author | None = None
) -> Coroutine[Any, Any, Ok]:
    """Write through the registry. A repeated request with the same Idempotency-Key and `scope` is applied once."""
    if "dc" in request.query:
        check_datacenter(context, request.query.get("dc"))
    return write_in_body_datacenter(context, request, command, scope=scope, author=author)


def write_in_body_datacenter(
    context: ApiContext, request: Request, command: Command, *, scope: str = "", author: Author | None = None
) -> Coroutine[Any, Any, Ok]:
    """Like `write`, for requests that name the datacenter in their body. `?dc` is ignored, as in Consul."""
    request.timing = WriteTiming(request.span)
    registry = context.registry
    if len(request.body) >= LARGE_BYTES or _has_no_permissions(registry):
        return _write_later(registry, request, command, scope, author)
    return _write(registry, request, command, scope, author)


def _has_no_permissions(registry: Registry) -> TypeGuard[GuardedRegistry]:
    return registry.is_guarded and not cast("GuardedRegistry", registry).caller.rights.writes_some


async def _write_later(
    registry: Registry, request: Request, command: Command, scope: str, author: Author | None
) -> Ok:
    """Write a command that first needs a closer look at its permissions, or a pause."""
    if _has_no_permissions(registry):
        result = await _without_permissions(registry, command)
        if result is not None:
            return result
    await asyncio.sleep(0)  # Parsing a large body took milliseconds, and encoding will too.
    return await _write(registry, request, command, scope, author)


def _write(
    registry: RegistryWriter, request: Request, command: Command, scope: str, author: Author | None
) -> Coroutine[Any, Any, Ok]:
    if author is None:
        author = parse_author(request) if type(command) in KEY_WRITES else NOBODY
    identity = request_id(request, command, scope) if _IDEMPOTENCY_KEY in request.headers else None
    return registry.write(command, request_id=identity, timing=request.timing, author=author)


def parse_author(request: Request, body: Mapping[str, Any] | None = None) -> Author:
    """Return the author that the headers or the fields `Who` and `Why` name. A token overrides the name later."""
    headers, address = request.headers, request.peer or ""
    if not body and _WHO not in headers and _WHY not in headers:
        return Author(address=address)
    texts = []
    for field, header, length_max in (("Who", _WHO, WHO_MAX), ("Why", _WHY, WHY_MAX)):
        text = (body or {}).get(field) or decode_percent(headers.get(header, ""))
        if len(text) > length_max:
            raise Refused(400, f"{field} is too long (limit: {length_max} characters)")
        try:
            text.encode()
        except UnicodeEncodeError:
            raise Refused(400, f"Invalid {header}: it must be percent-encoded UTF-8") from None
        texts.append(text)
    return Author(texts[0], texts[1], address)


def request_id(request: Request, command: Command, scope: str = "") -> bytes | None:
    """Return 16 bytes that identify the request and its Idempotency-Key, or None without that header."""
    key = request.headers.get(_IDEMPOTENCY_KEY)
    if key is None:
        return None
    digest = hashlib.sha256(f"{scope}\n".encode() if scope else b"")
    for part in (key, request.method, request.raw_path, request.query.encode(), type(command).__name__):
        digest.update(part.encode("utf-8", "surrogateescape") + b"\0")
    digest.update(request.body)
    return digest.digest()[:16]


async def _without_permissions(registry: GuardedRegistry, command: Command) -> Ok | None:
    """Handle a command from a token without any write permission, so that it never reaches the Raft log.

    Some commands need no specific permission: those for an unnamed prepared query, or for a missing record. Returns the
    result or raises Refused. Returns None if the command must be written after all: as in Consul, knowing the ID of an
    unnamed query is enough to delete it.
    """
    await registry.authorize(command)
    if isinstance(command, SessionDestroy):  # Authorization passed, so the session does not exist.
        return Ok(registry.state.index, True)
    if isinstance(command, QueryDelete):
        if command.id in registry.state.prepared.queries:
            return None
        raise Refused(500, f"Cannot modify non-existent prepared query: '{command.id}'")
    missing = "query:write" if isinstance(command, QueryPut) else "any write permission"
    registry.note_missing((missing,))
    raise Denied(missing, missing)


_TRUE: Final = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})


def parse_bool(text: str) -> bool | None:
    """Parse a boolean like Go's strconv.ParseBool, or return None."""
    if text in _TRUE:
        return True
    return False if text in _FALSE else None


# --- Namespaces and partitions: only `default` is accepted
#
# Ignoring the parameter would be unsafe: a request meant for one namespace would read, write or delete everyone's data.

_DEFAULT: Final = ("", "default")
_REFUSED: Final = 'Invalid {}: "{}" - {} are a Consul Enterprise feature'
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
            raise Refused(400, _REFUSED.format("header", name, feature))


@bounded_cache(512, 64 * 1024, lambda query: len(query.text))
def _refusal(query: QueryString) -> str | None:
    """Return the error text for these parameters, or None. Short query strings are interned, so they hit the cache."""
    for name, feature in _PARAMETERS:
        if any(value not in _DEFAULT for value in query.get_all(name)):
            return _REFUSED.format("query parameter", name, feature)
    return None
