"""Builds JSON responses and their headers.

JSON is compact, or indented by four spaces with `?pretty`. A query result is encoded once for all clients: the bytes
are cached in `ReadResult.encodings` and freed with the result.
"""

from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Any

from raftreg.api.request_options import RequestOptions
from raftreg.formats.json_text import json_bytes as json_bytes
from raftreg.http.large_json import LIST, Frame, LargeBody
from raftreg.http.message import Response
from raftreg.registry import ReadResult
from raftreg.registry.read_cache import Encodings
from raftreg.state.commands import Ok

FOUND = "X-Raftreg-Found"
FILTERED = "X-Consul-Results-Filtered-By-ACLs"
JSON_TYPE = "application/json"
_EFFECTIVE_MODES = {"default": "leader", "consistent": "consistent", "stale": "stale"}


def json_response(value: object, *, pretty: bool = False, status: int = 200) -> Response:
    """Return a JSON response without index headers, for node-local data."""
    return Response(status, {"Content-Type": JSON_TYPE}, json_bytes(value, pretty))


def empty_response(status: int = 200) -> Response:
    return Response(status)


def written_fields(written: Ok) -> str:
    return f"Content-Type: {JSON_TYPE}\r\nX-Consul-Index: {written.index}\r\n"


def written_response(written: Ok) -> Response:
    """Return the result of a write as JSON, with the index at which it was applied."""
    return Response(200, as_headers(written_fields(written)), json_bytes(written.value))


def as_headers(fields: str) -> dict[str, str]:
    return dict(line.split(": ") for line in fields.splitlines())


def index_headers(
    options: RequestOptions, answer: ReadResult[Any], *, effective: bool = True
) -> dict[str, str]:
    """Return the headers of a read. `effective` adds X-Consul-Effective-Consistency, which kv and session omit."""
    headers = {
        "X-Consul-Index": str(answer.index),
        "X-Consul-KnownLeader": "true" if answer.known_leader else "false",
        "X-Consul-LastContact": str(answer.last_contact_ms),
        "X-Consul-Query-Backend": "blocking-query",
    }
    if effective:
        headers["X-Consul-Effective-Consistency"] = _EFFECTIVE_MODES[options.read.mode]
    if answer.filtered:
        headers[FILTERED] = "true"
    if answer.copy_id:
        headers["X-Raftreg-Copy-ID"] = answer.copy_id
    if answer.left_out:
        headers["X-Raftreg-Left-Out"] = ", ".join(answer.left_out)
    return headers


def result_response(
    options: RequestOptions,
    answer: ReadResult[Any],
    shape: Callable[[], object],
    *,
    variant: Hashable = "",
    effective: bool = True,
    status: int = 200,
) -> Response:
    """Return a query result as JSON. `shape` builds the JSON value, and is called once per result and variant.

    `variant` is part of the cache key and must contain every other parameter that affects the body (tag, passing,
    node-meta, near, ...). `options.filter` and `options.pretty` are included already.
    """
    headers = index_headers(options, answer, effective=effective)
    headers["Content-Type"] = JSON_TYPE
    key = ("json", options.pretty, options.filter, variant)
    body = answer.encodings.get(key)
    if not isinstance(body, bytes):
        body = json_bytes(shape(), options.pretty)
        answer.encodings.keep(key, body)
    return Response(status, headers, body, repeat=answer.repeat)


def rows_response(
    options: RequestOptions,
    answer: ReadResult[Any],
    rows: Callable[[], Iterable[object]],
    *,
    frame: Frame = LIST,
    variant: Hashable = "",
    effective: bool = True,
) -> Response:
    """Like `result_response`, for a result that may be large. `rows` yields the rows of the body."""
    headers = index_headers(options, answer, effective=effective)
    headers["Content-Type"] = JSON_TYPE
    key = ("json", options.pretty, options.filter, variant)

    def create() -> LargeBody:
        return LargeBody(rows(), frame, pretty=options.pretty)

    return shared_response(answer, key, headers, create, is_watched=options.read.index > 0)


def shared_response(
    result: ReadResult[Any],
    key: Hashable,
    headers: dict[str, str],
    create: Callable[[], LargeBody],
    *,
    is_watched: bool = False,
) -> Response:
    """Return a body that may be large. It is created, and compressed if it is large, once per result and key.

    `is_watched` is for a blocking query. Other watchers follow at once, and each would need a task to wait for it.
    """
    body = result.encodings.get(key)
    if not isinstance(body, bytes | LargeBody):
        body = _begin_body(result.encodings, key, create(), is_watched=is_watched)
    if isinstance(body, LargeBody):
        return Response(200, headers, large=body, repeat=result.repeat)
    return Response(200, headers, body, repeat=result.repeat)


def _begin_body(
    encodings: Encodings, key: Hashable, large: LargeBody, *, is_watched: bool
) -> bytes | LargeBody:
    """Encode the first rows, and make the body available to other requests."""
    small = large.begin()
    if small is not None:
        encodings.keep(key, small)
        return small
    if is_watched:
        large.encode_if_cheap()
    encodings.share(key, large)
    if large.is_complete:
        encodings.keep(key, large, large.size)
    else:
        large.on_complete = partial(encodings.keep, key, large)
    return large


def local_rows_response(rows: Iterable[object], *, frame: Frame = LIST, pretty: bool = False) -> Response:
    """Like `json_response`, for a body that may be large."""
    large = LargeBody(rows, frame, pretty=pretty)
    body = large.begin()
    headers = {"Content-Type": JSON_TYPE}
    return Response(200, headers, large=large) if body is None else Response(200, headers, body)
