"""/v1/raftreg/kv/history, /value and /rollback: list versions, read earlier values, and restore them."""

from base64 import b64encode
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.configuration.rollouts import (
    aborted_by,
    check_overruled,
    read_as_instance,
    with_overruled,
)
from raftreg.api.endpoints.kv import RAW_HEADERS, entry_json, get_key
from raftreg.api.request_options import (
    RequestOptions,
    parse_author,
    parse_options,
    read,
    request_id,
    write,
)
from raftreg.api.responses import index_headers, json_response, rows_response, written_response
from raftreg.api.schema.decode import ANY, BOOL, STRING, UINT, Object, decode_body
from raftreg.api.schema.event_stream import time_text
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, text_response
from raftreg.model import KVEntry
from raftreg.registry import ReadResult, Registry
from raftreg.registry.registry import COMMAND_BYTES_MAX
from raftreg.runtime.event_loop import paced
from raftreg.state import State
from raftreg.state.commands import Ok
from raftreg.state.features.kv_history import HistoryPurge, KeyVersion
from raftreg.state.features.kv_rollouts import KeyChange
from raftreg.state.history_queries import (
    KeyTimeline,
    KeyTimelines,
    PointInTime,
    has_lost_keys,
)
from raftreg.state.ruled_writes import KVRollback, stale_keys
from raftreg.state.tombstones import as_name

ROLLBACK_KEYS_MAX: Final = 1000
_AT_ONCE: Final = 250  # keys per event loop iteration
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_ROLLBACK: Final = Object(
    "Rollback",
    {"Key": STRING, "Prefix": STRING, "To": ANY, "Undo": UINT, "Force": BOOL, "Who": STRING, "Why": STRING},
)


async def get_history(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/history/KEY: list the versions of a key, newest first."""
    options = parse_options(context, request)
    answer = await read(context, options, KeyTimelines(request.rest, recurse=False))
    versions = [version for timeline in answer.value for version in reversed(timeline.history)]
    if not versions:
        return Response(404, index_headers(options, answer, effective=False))
    return rows_response(
        options, answer, lambda: map(_version_json, versions), variant="history", effective=False
    )


async def delete_history(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/raftreg/kv/history/KEY: purge the earlier versions of a key."""
    if not request.rest:
        raise Refused(400, "Missing key name")
    return written_response(await write(context, request, HistoryPurge(request.rest)))


async def get_value(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/kv/value/KEY: read like /v1/kv, but `at` an earlier point, or as an `instance` in a rollout."""
    query, key, recurse = request.query, request.rest, "recurse" in request.query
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
    answer = await read(context, options, KeyTimelines(key, recurse))
    state = context.registry.state
    point, entries = _parse_point(state, query.get("at"), "at"), []
    if recurse and has_lost_keys(state, key, point.index):
        return _gone(key, None)
    async for timeline in paced(answer.value, _AT_ONCE):
        if not timeline.reaches(point):
            if recurse and timeline.is_lock:
                continue
            return _gone(timeline.key, timeline)
        if (version := timeline.version_at(point)) is not None:
            entries.append(_entry_at(timeline, version))
    return _entries_response(request, options, answer, entries)


def _entries_response(
    request: Request, options: RequestOptions, answer: ReadResult[Any], entries: Iterable[KVEntry]
) -> Response:
    first, headers = next(iter(entries), None), index_headers(options, answer, effective=False)
    if first is None:
        return Response(404, headers)
    if "raw" in request.query and "recurse" not in request.query:
        return Response(200, headers | RAW_HEADERS, first.value)
    variant = "at", request.query.get("at")
    return rows_response(options, answer, lambda: map(entry_json, entries), variant=variant, effective=False)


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


def _parse_point(state: State, given: object, name: str) -> PointInTime:
    text = str(given)
    if text.isascii() and text.isdigit() and len(text) <= len(str(2**64)):
        return PointInTime(int(text))
    try:
        # In a query string, an unescaped + arrives as a space.
        moment = datetime.fromisoformat(text[:11].upper() + text[11:].upper().replace(" ", "+"))
        return PointInTime.of_time(state, (moment - _EPOCH) // timedelta(milliseconds=1))
    except (ValueError, TypeError):  # A time without a zone raises TypeError.
        raise Refused(400, f"Invalid {name}: give an index, or a time such as 2030-01-31T12:00:00Z") from None


def _gone(key: str, timeline: KeyTimeline | None) -> Response:
    """Return the 410 for a key, or without a timeline for a prefix whose deleted keys are forgotten."""
    oldest = timeline.versions[0] if timeline is not None and timeline.versions else None
    what = f'the key "{key}"' if timeline is not None else f'deleted keys under "{key}"'
    text = f"The history of {what} does not go back that far"
    text += f": its oldest version has the index {oldest.index}" if oldest else ""
    return json_response({"Error": text, "Key": key, "Oldest": oldest and _version_json(oldest)}, status=410)


def _version_json(version: KeyVersion) -> dict[str, object]:
    return {
        "Index": version.index,
        "Time": time_text(version.time),
        "Kind": version.kind,
        "Who": version.author.who,
        "AccessorID": version.author.accessor,
        "Why": version.author.why,
        "From": version.author.address,
        "Flags": version.flags,
        "Deleted": version.value is None,
        "Value": None if version.value is None else b64encode(version.value).decode("ascii"),
    }


class _Plan:
    """The changes of a rollback, and what prevents it."""

    def __init__(self) -> None:
        self.changes: list[KeyChange] = []
        self.stale: list[str] = []  # keys that were written after the change to undo
        self.gap: KeyTimeline | None = None  # the first key whose history is too short

    def restore(self, timeline: KeyTimeline, point: PointInTime) -> None:
        """Add the change that gives a key its state at that point, unless it has that already."""
        if not timeline.reaches(point):
            self.gap = self.gap or timeline
            return
        version, entry = timeline.version_at(point), timeline.entry
        cas = 0 if entry is None else entry.modify_index
        if version is None and entry is not None:
            self.changes.append(KeyChange(timeline.key, None, 0, cas))
        elif version is not None and (entry is None or not version.matches(entry)):
            self.changes.append(KeyChange(timeline.key, version.value, version.flags, cas))

    @property
    def is_too_large(self) -> bool:
        return max(len(self.changes), len(self.stale)) > ROLLBACK_KEYS_MAX


async def post_rollback(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollback: give a key or the keys under a prefix their earlier values, as one new change."""
    body: dict[str, Any] = decode_body(request.body, _ROLLBACK)
    _check_rollback(body)
    registry, author, force = context.registry, parse_author(request, body), body.get("Force", False)
    scope = KeyTimelines(body.get("Key") or body["Prefix"], recurse=not body.get("Key"))
    if not scope.recurse:
        registry.require("key", "write", scope.key)
    timelines = (await registry.whole.read(scope)).value
    first = registry.first_result(request_id(request, KVRollback(())))
    if isinstance(first, Ok) and first.value:
        return _rolled_back(registry.state, first.index, await _changed_at(registry, timelines, first.index))
    plan, absence = await _plan(registry.state, scope, timelines, body)
    # The response names keys, so it needs the same permissions as the rollback.
    named = [*(change.key for change in plan.changes), *plan.stale, *([plan.gap.key] if plan.gap else [])]
    await registry.authorize(KVRollback(tuple(KeyChange(key, None) for key in named or [scope.key])))
    if plan.is_too_large or sum(len(change.value or b"") for change in plan.changes) > COMMAND_BYTES_MAX:
        limits = f"{ROLLBACK_KEYS_MAX} keys and {COMMAND_BYTES_MAX} bytes"
        raise Refused(413, f"The rollback is too large (limit: {limits}). Use longer prefixes.")
    if plan.stale and not force:
        return json_response({"Stale": plan.stale}, status=409)
    if plan.gap is not None:
        return _gone(plan.gap.key, plan.gap)
    if absence is not None:
        return absence
    command = KVRollback(tuple(plan.changes), force)
    if scope.recurse:
        command = with_overruled(registry.state, command, scope.key)
        await registry.authorize(command)
        check_overruled(registry.state, command)
    written = await write(context, request, command, author=author)
    if not written.value:
        return json_response({"Stale": stale_keys(registry.state, plan.changes)}, status=409)
    return _rolled_back(registry.state, written.index, [change.key for change in plan.changes])


def _check_rollback(body: dict[str, Any]) -> None:
    given = {name for name in ("Prefix", "To", "Undo") if name in body} | (
        {"Key"} if body.get("Key") else set()
    )
    if given not in ({"Key"}, {"Key", "To"}, {"Prefix", "To"}, {"Prefix", "Undo"}):
        raise Refused(400, "A rollback needs Key with an optional To, or Prefix with either To or Undo")


async def _plan(
    state: State, scope: KeyTimelines, timelines: Iterable[KeyTimeline], body: dict[str, Any]
) -> tuple[_Plan, Response | None]:
    """Return the plan, and the response if there is nothing to go back to."""
    plan, name, rules = _Plan(), as_name(scope.key), state.kv_rules.index
    if not (rules.covered(name) if scope.recurse else rules.find(name)):
        return plan, text_response(404, f'"{scope.key}" has no rule, so it has no history')
    if "Undo" in body:
        return plan, await _plan_undo(
            plan, state, scope.key, timelines, body["Undo"], body.get("Force", False)
        )
    if "To" in body:
        point = _parse_point(state, body["To"], "To")
    else:
        versions = next(iter(timelines)).versions
        if len(versions) < 2:
            return plan, text_response(404, f'The key "{scope.key}" has no earlier version')
        point = PointInTime(versions[-2].index)
    if scope.recurse and has_lost_keys(state, scope.key, point.index):
        return plan, _gone(scope.key, None)
    async for timeline in paced(timelines, _AT_ONCE):
        if timeline.has_rule and not (scope.recurse and timeline.is_lock):
            plan.restore(timeline, point)
        if plan.is_too_large:
            break
    return plan, None


async def _plan_undo(
    plan: _Plan, state: State, prefix: str, timelines: Iterable[KeyTimeline], index: int, force: bool
) -> Response | None:
    is_lost = has_lost_keys(state, prefix, index - 1)
    found, together, too_short = 0, 1, None
    async for timeline in paced(timelines, _AT_ONCE):
        version = next((one for one in timeline.history if one.index == index), None)
        if version is not None:
            found, together = found + 1, version.together
            plan.restore(timeline, PointInTime(index - 1))
            if timeline.versions[-1] is not version:
                plan.stale.append(timeline.key)
        elif timeline.history and not timeline.reaches(PointInTime(index)):
            too_short = too_short or timeline
        if plan.is_too_large:
            return None
    # The other keys of that change are outside the prefix, unless a history no longer shows them.
    if found < together and not (found and force):
        plan.gap = plan.gap or too_short
        if is_lost:
            return _gone(prefix, None)
    return (
        None if found else text_response(404, f'No key under "{prefix}" has a version with the index {index}')
    )


async def _changed_at(registry: Registry, timelines: Iterable[KeyTimeline], index: int) -> list[str]:
    """Return the keys that an earlier attempt of the same request has changed."""
    return [
        timeline.key
        async for timeline in paced(timelines, _AT_ONCE)
        if any(version.index == index for version in timeline.versions)
        and registry.may("key", "read", timeline.key)
    ]


def _rolled_back(state: State, index: int, keys: Sequence[str]) -> Response:
    response = json_response({"Index": index, "Keys": keys, "AbortedRollouts": aborted_by(state, index)})
    response.headers["X-Consul-Index"] = str(index)
    return response
