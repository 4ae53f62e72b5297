"""/v1/kv: the key-value store and its session locks."""

from binascii import b2a_base64
from typing import cast

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_options, parse_unsigned
from raftreg.api.responses import as_headers, index_headers, rows_response, shared_response, written_response
from raftreg.errors import Refused
from raftreg.formats.json_text import json_bytes
from raftreg.http.large_json import LARGE_ROW_BYTES, ConcatenatedBody
from raftreg.http.message import Request, Response
from raftreg.model import KVEntry
from raftreg.model.limits import check_length
from raftreg.state.commands import KVDelete, KVDeleteTree, KVLock, KVSet, KVUnlock
from raftreg.state.locks import lookup_error
from raftreg.state.queries import KVGet, KVKeys, KVList

_SHORT_KEY_MAX = 4096  # keys up to this many characters skip the length check
# A value may contain HTML with scripts, which a browser must not run in the API's origin.
RAW_HEADERS = {
    "Content-Type": "text/plain",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "sandbox",
}
_RAW_FIELDS = "".join(f"{name}: {value}\r\n" for name, value in RAW_HEADERS.items())
_ENCODED_VALUE_MAX = LARGE_ROW_BYTES // 2  # base64 adds a third


async def get_key(context: ApiContext, request: Request) -> Response:
    """GET /v1/kv/KEY: return an entry, its bare value (`raw`), or a prefix's entries (`recurse`) or `keys`."""
    options = parse_options(context, request)
    if len(request.rest) > _SHORT_KEY_MAX:
        _check_key(context, request.rest)
    if "keys" in request.query:
        return await _get_keys(context, request, options)
    if "recurse" in request.query:
        return await _get_tree(context, request, options)
    if not request.rest:
        raise Refused(400, "Missing key name")
    result = await read(context, options, KVGet(request.rest))
    # Only blocking queries share a response.
    result.repeat = result.repeat if options.read.index else None
    if found := read_key(request, result.index, result.value, result.known_leader, result.last_contact_ms):
        status, fields, body = found
        return Response(status, as_headers(fields), body, repeat=result.repeat)
    entry = cast("KVEntry", result.value)
    if "raw" in request.query:
        headers = index_headers(options, result, effective=False) | RAW_HEADERS
        return shared_response(result, "raw", headers, lambda: ConcatenatedBody(iter([entry.value])))
    return rows_response(options, result, lambda: map(entry_json, [entry]), effective=False)


def read_key(
    request: Request, index: int, entry: KVEntry | None, has_leader: bool, contact_ms: int
) -> tuple[int, str, bytes] | None:
    """Return the status, header lines and body for the read of one key. None means that the body needs chunks."""
    query = request.query
    if entry is None:
        status = 404
        content = ""
        body = b""
    elif len(entry.value) >= (LARGE_ROW_BYTES if "raw" in query else _ENCODED_VALUE_MAX):
        return None
    elif "raw" in query:
        status = 200
        content = _RAW_FIELDS
        body = entry.value
    else:
        status = 200
        content = "Content-Type: application/json\r\n"
        body = json_bytes([entry_json(entry)], "pretty" in query)
    fields = (
        f"X-Consul-Index: {index}\r\nX-Consul-KnownLeader: {'true' if has_leader else 'false'}\r\n"
        f"X-Consul-LastContact: {contact_ms}\r\nX-Consul-Query-Backend: blocking-query\r\n{content}"
    )
    return status, fields, body


async def _get_keys(context: ApiContext, request: Request, options: RequestOptions) -> Response:
    result = await read(context, options, KVKeys(request.rest, request.query.get("separator")))
    if not result.value and request.rest:  # Without a prefix, an empty list is a 200.
        return Response(404, index_headers(options, result, effective=False), repeat=result.repeat)
    return rows_response(options, result, lambda: result.value, effective=False)


async def _get_tree(context: ApiContext, request: Request, options: RequestOptions) -> Response:
    result = await read(context, options, KVList(request.rest))
    if not result.value:
        return Response(404, index_headers(options, result, effective=False), repeat=result.repeat)
    return rows_response(options, result, lambda: map(entry_json, result.value), effective=False)


async def put_key(context: ApiContext, request: Request) -> Response:
    """PUT /v1/kv/KEY: store the body. `cas` makes it a check-and-set; `acquire` and `release` lock and unlock."""
    return written_response(await write(context, request, parse_write(context, request)))


def parse_write(context: ApiContext, request: Request) -> KVSet | KVLock | KVUnlock:
    if not request.rest:
        raise Refused(400, "Missing key name")
    if len(request.rest) > _SHORT_KEY_MAX:
        check_length(request.rest)
    query = request.query
    if not query:
        return KVSet(request.rest, request.body)
    _check_conflicts(request, ("cas", "acquire", "release"))
    flags = parse_unsigned(query.get("flags")) if "flags" in query else 0
    cas = parse_unsigned(query.get("cas")) if "cas" in query else None
    if "acquire" in query or "release" in query:
        return _lock_command(context, request, flags)
    return KVSet(request.rest, request.body, flags, cas)


async def delete_key(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/kv/KEY: delete a key, optionally with `cas`, or a whole prefix with `recurse`."""
    _check_conflicts(request, ("recurse", "cas"))
    _check_key(context, request.rest)
    if "recurse" in request.query:
        return written_response(await write(context, request, KVDeleteTree(request.rest)))
    if not request.rest:
        raise Refused(400, "Missing key name")
    cas = parse_unsigned(request.query.get("cas")) if "cas" in request.query else None
    return written_response(await write(context, request, KVDelete(request.rest, cas)))


def entry_json(entry: KVEntry) -> dict[str, object]:
    """Return one entry as the API shows it. An empty value is null, and only a locked key has Session."""
    body: dict[str, object] = {
        "LockIndex": entry.lock_index,
        "Key": entry.key,
        "Flags": entry.flags,
        "Value": b2a_base64(entry.value, newline=False).decode() if entry.value else None,
    }
    if entry.session is not None:
        body["Session"] = entry.session
    body["CreateIndex"] = entry.create_index
    body["ModifyIndex"] = entry.modify_index
    return body


def _check_key(context: ApiContext, key: str) -> None:
    """Raise Refused (400) for a key that is too long, unless an earlier release stored it."""
    try:
        check_length(key)
    except Refused:
        registry = context.registry
        if not registry.may("key", "read", key) or registry.whole.local(KVGet(key)).value is None:
            raise


def _check_conflicts(request: Request, names: tuple[str, ...]) -> None:
    """Raise Refused (400) if the request has more than one of the parameters."""
    if sum(name in request.query for name in names) > 1:
        raise Refused(400, f"Conflicting flags: {request.query.encode(without='token')}")


def _lock_command(context: ApiContext, request: Request, flags: int) -> KVLock | KVUnlock:
    """Return the command of an acquire or a release. Raises Refused for a malformed session id."""
    query = request.query
    check_datacenter(context, query.get("dc"))
    session_id = (query.get("acquire") or query.get("release")).lower()
    if not session_id:
        raise Refused(500, "missing session")
    if "release" in query:
        return KVUnlock(request.rest, request.body, flags, session_id)
    error = lookup_error(session_id)
    if error is not None:
        raise Refused(500, error)
    return KVLock(request.rest, request.body, flags, session_id)
