"""/v1/raftreg/kv/history, /value and /diff: list versions, read earlier values, and compare them."""

from collections.abc import Iterable
from heapq import heappush, heappushpop
from itertools import count
from typing import Any

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.configuration.rollouts import read_as_instance
from raftreg.api.endpoints.configuration.timelines import (
    AT_ONCE,
    NO_HISTORY,
    NO_RULE,
    RESTORED,
    Difference,
    Omissions,
    check_has_rule,
    gone_response,
    parse_point,
    parse_recorded_point,
    version_json,
)
from raftreg.api.endpoints.kv import RAW_HEADERS, entry_json, get_key
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import (
    RequestOptions,
    check_datacenter,
    parse_count,
    parse_options,
)
from raftreg.api.responses import index_headers, local_rows_response, rows_response, written_response
from raftreg.errors import Refused
from raftreg.http.large_json import Frame
from raftreg.http.message import Request, Response
from raftreg.model import KVEntry
from raftreg.model.keys import ROLLBACK_KEYS_MAX as ROLLBACK_KEYS_MAX
from raftreg.registry import ReadResult
from raftreg.registry.history_cleanup import keys_with_history, purge_histories
from raftreg.runtime.event_loop import paced, wait_for_slot
from raftreg.state.configuration.history import HistoryPurge, KeyVersion
from raftreg.state.configuration.history_queries import NOW, HistoryGaps, KeyTimeline, KeyTimelines
from raftreg.state.queries import KVGet

# In the history of a prefix: by default, and at most.
_VERSIONS = 1000
_VERSIONS_MAX = 10_000


async def get_history(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/history/KEY: list the versions of a key, or with `recurse` of a prefix, newest first."""
    options = parse_options(context, request)
    query = request.query
    limit = parse_count(query, "limit", _VERSIONS)
    if not 1 <= limit <= _VERSIONS_MAX:
        raise Refused(400, f"Invalid limit: it must be between 1 and {_VERSIONS_MAX}")
    result = await read(context, options, KeyTimelines(request.rest, "recurse" in query))
    since = await parse_point(context, result.value, query.get("since"), "since") if "since" in query else 0
    if "recurse" in query:
        return await _prefix_history(context, request, options, result, since, limit)
    versions = [version for timeline in result.value for version in reversed(timeline.history)]
    if not versions:
        return Response(404, index_headers(options, result, effective=False))
    versions = [version for version in versions if version.index > since][:limit]
    if "since" in query:
        result.repeat = None
    variant = "history", since, limit
    return rows_response(
        options, result, lambda: map(version_json, versions), variant=variant, effective=False
    )


async def _prefix_history(
    context: ApiContext,
    request: Request,
    options: RequestOptions,
    result: ReadResult[Iterable[KeyTimeline]],
    since: int,
    limit: int,
) -> Response:
    """With `since`, the response also names the keys that may have changes which are not listed."""
    registry = context.registry
    prefix = request.rest
    state = registry.state
    check_has_rule(state, prefix, recurse=True)
    gaps = HistoryGaps(state, prefix, since, NOW)
    omitted = Omissions(registry, prefix)
    newest: list[tuple[int, int, str, KeyVersion]] = []
    total = 0
    order = count(0, -1)
    async for timeline in paced(result.value, AT_ONCE):
        if since and not timeline.is_lock and not gaps.covers(timeline):
            omitted.add(timeline.key, NO_HISTORY if timeline.has_rule else NO_RULE)
        for version in timeline.history:
            if version.index > since:
                row = version.index, next(order), timeline.key, version
                (heappush if total < limit else heappushpop)(newest, row)
                total += 1
                if total % (4 * AT_ONCE) == 0:
                    await wait_for_slot()
    if since:
        await omitted.add_gaps(gaps)
    if 0 < since < state.kv_history.restore_index:
        omitted.add(prefix, RESTORED)
    rows = ({"Key": key, **version_json(version)} for _, _, key, version in sorted(newest, reverse=True))
    return await _object_response(
        options, result, {"Total": total, **omitted.json("Incomplete")}, "Versions", rows
    )


async def _object_response(
    options: RequestOptions,
    result: ReadResult[Any],
    fields: dict[str, object],
    name: str,
    rows: Iterable[object],
) -> Response:
    # Identical requests do not share this body, and its first row may be a large value.
    await wait_for_slot()
    response = local_rows_response(rows, frame=Frame("[]", fields, name), pretty=options.pretty)
    response.headers.update(index_headers(options, result, effective=False))
    return response


async def get_diff(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/diff/KEY: compare a key, or with `recurse` a prefix, at the points `from` and `to`.

    `to` defaults to now, and `from` to just before the last change up to `to`.
    """
    options = parse_options(context, request)
    query = request.query
    registry = context.registry
    key = request.rest
    recurse = "recurse" in query
    result = await read(context, options, KeyTimelines(key, recurse))
    timelines = result.value
    check_has_rule(registry.state, key, recurse=recurse)
    if not recurse and not any(timeline.history for timeline in timelines):
        raise Refused(404, f'The key "{key}" has no history')
    new = result.index
    if "to" in query:
        new = await parse_recorded_point(context, timelines, query.get("to"), "to", allow_future=True)
    if "from" in query:
        old = await parse_recorded_point(context, timelines, query.get("from"), "from")
    else:
        old = await _last_change(timelines, new) - 1
    gaps_by_side = [HistoryGaps(registry.state, key, index, index) for index in (old, new)]
    differences = []
    omitted = Omissions(registry, key)
    async for timeline in paced(timelines, AT_ONCE):
        if timeline.is_lock and not timeline.history:
            continue
        if not all(gaps.covers(timeline) for gaps in gaps_by_side):
            if not recurse:
                return gone_response([(key, NO_HISTORY)], timeline)
            omitted.add(timeline.key, NO_HISTORY if timeline.has_rule else NO_RULE)
        elif difference := Difference.of(timeline, old, new):
            differences.append(difference)
    for gaps in gaps_by_side if recurse else ():
        await omitted.add_gaps(gaps)
    fields = {"From": old, "To": new, **omitted.json("Incomplete")}
    return await _object_response(options, result, fields, "Changes", map(Difference.json, differences))


async def _last_change(timelines: Iterable[KeyTimeline], until: int) -> int:
    last = 0
    async for timeline in paced(timelines, AT_ONCE):
        last = max([last, *[version.index for version in timeline.history if version.index <= until]])
    return last or until + 1


async def delete_history(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/raftreg/kv/history/KEY: purge the earlier versions of a key, or with `recurse` of a prefix."""
    key = request.rest
    recurse = "recurse" in request.query
    registry = context.registry
    if not key and not recurse:
        raise Refused(400, "Missing key name")
    registry.require("operator", "write")
    if recurse or key.endswith("/"):
        check_datacenter(context, request.query.get("dc"))
        keys = await keys_with_history(registry, key)
        if recurse:
            return written_response(await purge_histories(registry, keys or [key]))
        if keys and key not in keys and registry.whole.local(KVGet(key)).value is None:
            raise Refused(400, f'"{key}" is a prefix. Add ?recurse to purge the histories of its keys.')
    return written_response(await write(context, request, HistoryPurge(key)))


async def get_value(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/value/KEY: read like /v1/kv, but `at` an earlier point, or as an `instance` in a rollout."""
    query = request.query
    key = request.rest
    recurse = "recurse" in request.query
    if "at" not in query and "instance" not in query:
        return await get_key(context, request)
    if "at" in query and "instance" in query:
        raise Refused(400, "Conflicting flags: at and instance")
    if "keys" in query:
        raise Refused(400, "keys cannot be combined with at or instance: use recurse")
    if not key and not recurse:
        raise Refused(400, "Missing key name")
    if "instance" in query:
        options, values = await read_as_instance(context, request)
        return _entries_response(request, options, values, values.value)
    options = parse_options(context, request)
    result = await read(context, options, KeyTimelines(key, recurse))
    index = await parse_recorded_point(context, result.value, query.get("at"), "at", allow_future=True)
    entries = []
    gaps = HistoryGaps(context.registry.state, key, index, index)
    missing = Omissions(context.registry, key)
    first_missing = None
    async for timeline in paced(result.value, AT_ONCE):
        if gaps.covers(timeline):
            if (version := timeline.version_at(index)) is not None:
                entries.append(_entry_at(timeline, version))
        elif not (recurse and timeline.is_lock):
            missing.add(timeline.key, NO_HISTORY)
            first_missing = first_missing or timeline
    if recurse:
        await missing.add_gaps(gaps)
    if missing.listed:
        return gone_response(list(missing.listed.items()), first_missing, missing.count)
    # A duration names another index each time.
    result.repeat = None
    return _entries_response(request, options, result, entries, index)


def _entries_response(
    request: Request,
    options: RequestOptions,
    result: ReadResult[Any],
    entries: Iterable[KVEntry],
    at: int | None = None,
) -> Response:
    first = next(iter(entries), None)
    headers = index_headers(options, result, effective=False)
    if first is None:
        return Response(404, headers)
    if "raw" in request.query and "recurse" not in request.query:
        return Response(200, headers | RAW_HEADERS, first.value)
    variant = "at", at
    return rows_response(options, result, lambda: map(entry_json, entries), variant=variant, effective=False)


def _entry_at(timeline: KeyTimeline, version: KeyVersion) -> KVEntry:
    if timeline.entry is not None and version is timeline.versions[-1]:
        return timeline.entry
    created = version.index
    for earlier in reversed(timeline.versions):
        if earlier.index < created:
            if earlier.value is None:
                break
            created = earlier.index
    if timeline.entry is not None:
        created = min(created, timeline.entry.create_index)
    return KVEntry(timeline.key, version.value or b"", version.flags, 0, None, created, version.index)
