"""Reads and writes the registry for an HTTP request, with its consistency mode, author and idempotency key."""

import asyncio
import hashlib
from collections.abc import Awaitable, Coroutine, Hashable, Mapping
from typing import Any, TypeGuard, TypeVar, cast

from msgspec.structs import replace
from multidict import istr

from raftreg.access.guard import GuardedRegistry
from raftreg.api.context import ApiContext, LookupContext
from raftreg.api.request_options import RequestOptions, check_datacenter
from raftreg.errors import Denied, Refused
from raftreg.http.message import Request, decode_percent
from raftreg.registry import ReadResult, Registry, RegistryWriter
from raftreg.registry.write_timing import WriteTiming
from raftreg.runtime.memory import LARGE_BYTES
from raftreg.state import StateQuery
from raftreg.state.commands import Command, Ok, SessionDestroy
from raftreg.state.configuration.ruled_writes import KEY_WRITES
from raftreg.state.configuration.rules import NOBODY, Author
from raftreg.state.features.prepared_queries import QueryDelete, QueryPut

T = TypeVar("T")
# Characters.
WHO_MAX = 64
WHY_MAX = 256
_WHO = istr("X-Raftreg-Who")
_WHY = istr("X-Raftreg-Why")
_IDEMPOTENCY_KEY = istr("Idempotency-Key")


def read(
    context: LookupContext, options: RequestOptions, query: StateQuery[T]
) -> Coroutine[Any, Any, ReadResult[T]]:
    """Read from the registry with the request's consistency mode and timeout."""
    if options.datacenter:
        check_datacenter(context, options.datacenter)
    reading = context.registry.read(query, options.read)
    return _uncached(reading) if options.depends else reading


async def _uncached(reading: Awaitable[ReadResult[T]]) -> ReadResult[T]:
    response = await reading
    response.repeat = None
    return response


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
    response = await read(context, local, query)
    return response, {"X-Cache": "HIT", "Age": str(response.last_contact_ms // 1000)}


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
    headers = request.headers
    address = request.peer or ""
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
