"""/v1/raftreg/kv/rollback: give keys their earlier values as one new change, or preview that."""

from collections.abc import Iterable
from typing import Any, Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.configuration.rollouts import aborted_by, check_rollout_aborts, with_rollout_aborts
from raftreg.api.endpoints.configuration.timelines import (
    AT_ONCE,
    HELD,
    LOCKED,
    NO_HISTORY,
    NO_RULE,
    Difference,
    Omissions,
    check_has_rule,
    gone_response,
    parse_recorded_point,
)
from raftreg.api.registry_calls import parse_author, request_id, write
from raftreg.api.request_options import check_datacenter
from raftreg.api.responses import json_response, local_rows_response
from raftreg.api.schema.decode import ANY, BOOL, STRING, UINT, Object, decode_body
from raftreg.errors import Refused
from raftreg.http.large_json import Frame
from raftreg.http.message import Request, Response
from raftreg.model import KVEntry
from raftreg.model.keys import LOCK_FLAG, ROLLBACK_BYTES_MAX, ROLLBACK_KEYS_MAX, SEMAPHORE_FLAG
from raftreg.registry import Registry
from raftreg.registry.validation import InvalidValues
from raftreg.runtime.event_loop import paced
from raftreg.state import State
from raftreg.state.commands import Ok
from raftreg.state.configuration.history import KeyVersion, is_lock
from raftreg.state.configuration.history_queries import NOW, HistoryGaps, KeyTimeline, KeyTimelines
from raftreg.state.configuration.rollouts import KeyChange
from raftreg.state.configuration.ruled_writes import KVRollback, stale_keys
from raftreg.state.tombstones import as_name, as_text

_ROLLBACK: Final = Object(
    "Rollback",
    {
        "Key": STRING,
        "Prefix": STRING,
        "To": ANY,
        "Undo": UINT,
        "Force": BOOL,
        "SkipMissing": BOOL,
        "UnchangedSince": UINT,
        "DryRun": BOOL,
        "Who": STRING,
        "Why": STRING,
    },
)


class _Plan:
    """The changes of a rollback, the keys that it leaves out, and what prevents it."""

    def __init__(self, context: ApiContext, request: Request) -> None:
        self._context = context
        self._registry = context.registry
        body: dict[str, Any] = decode_body(request.body, _ROLLBACK)
        _check_rollback(body)
        self.body = body
        check_datacenter(context, request.query.get("dc"))
        self.scope = KeyTimelines(self.body.get("Key") or self.body["Prefix"], not self.body.get("Key"))
        self.force: bool = self.body.get("Force", False)
        self.timelines: Iterable[KeyTimeline] = ()
        self.index = 0  # of the timelines
        self.changes: list[KeyChange] = []
        self.differences: list[Difference] = []
        self.skipped = Omissions(self._registry, self.scope.key)
        # Keys whose history is too short prevent the rollback, unless the request allows skipping them.
        is_allowed = self.scope.recurse and self.body.get("SkipMissing", False)
        self._missing = self.skipped if is_allowed else Omissions(self._registry, self.scope.key)
        self._first_missing: KeyTimeline | None = None
        # Keys that were written after the change to undo, or after the preview.
        self._changed_keys: list[str] = []
        self._error: Refused | None = None

    async def make(self) -> None:
        registry = self._registry
        scope = self.scope
        if not scope.recurse:
            registry.require("key", "write", scope.key)
        result = await registry.whole.read(scope)
        self.timelines = result.value
        self.index = result.index
        try:
            check_has_rule(registry.state, scope.key, recurse=scope.recurse)
            await (self._undo(self.body["Undo"]) if "Undo" in self.body else self._restore_all())
        except Refused as error:
            self._error = error

    async def rejection(self) -> Response | None:
        """Return the response or raise Refused if the rollback cannot be made."""
        # The response names keys, so it needs the same permissions as the rollback.
        named = [*(change.key for change in self.changes), *self._changed_keys]
        if self._first_missing is not None and self._missing is not self.skipped:
            named.append(self._first_missing.key)
        await self._registry.authorize(
            KVRollback(tuple(KeyChange(key, None) for key in named or [self.scope.key]))
        )
        size = sum(len(as_name(change.key)) + len(change.value or b"") for change in self.changes)
        if self._is_too_large or size > ROLLBACK_BYTES_MAX:
            limits = f"{ROLLBACK_KEYS_MAX} keys and {ROLLBACK_BYTES_MAX} bytes"
            raise Refused(
                413,
                f"The rollback is too large (limit: {limits}), so nothing was changed. Use longer prefixes.",
            )
        if self._changed_keys:
            return json_response({"Stale": self._changed_keys}, status=409)
        missing = self._missing
        if missing.listed and missing is not self.skipped:
            return gone_response(list(missing.listed.items()), self._first_missing, missing.count)
        if self._error is not None:
            raise self._error
        return None

    async def command(self) -> KVRollback:
        """Raises Refused if the rollback cannot abort the rollouts under its prefix."""
        command = KVRollback(tuple(self.changes), self.force)
        registry = self._registry
        if self.scope.recurse:
            command = with_rollout_aborts(registry.state, command, self.scope.key)
            await registry.authorize(command)
            check_rollout_aborts(registry.state, command)
        return command

    @property
    def _is_too_large(self) -> bool:
        return max(len(self.changes), len(self._changed_keys)) > ROLLBACK_KEYS_MAX

    async def _restore_all(self) -> None:
        key = self.scope.key
        recurse = self.scope.recurse
        if "To" in self.body:
            index = await parse_recorded_point(self._context, self.timelines, self.body["To"], "To")
        else:
            versions = next(iter(self.timelines)).versions
            if len(versions) < 2:
                raise Refused(404, f'The key "{key}" has no earlier version')
            index = versions[-2].index
        state = self._registry.state
        gaps = HistoryGaps(state, key, index, index)
        async for timeline in paced(self.timelines, AT_ONCE):
            if timeline.has_rule:
                self._restore(timeline, index, gaps, self.body.get("UnchangedSince", NOW))
            elif timeline.versions and timeline.versions[-1].index > index and not timeline.is_lock:
                self.skipped.add(timeline.key, NO_RULE)
            if self._is_too_large:
                return
        if recurse:
            await self._missing.add_gaps(gaps)
            await self._skip_deleted_without_rule(state, index)

    async def _skip_deleted_without_rule(self, state: State, index: int) -> None:
        prefix = as_name(self.scope.key)
        rules = state.kv_rules.index
        async for name, deleted in paced(
            () if rules.find(prefix) else state.kv.tombstones.hold(), 4 * AT_ONCE
        ):
            if deleted > index and name.startswith(prefix) and not rules.find(name):
                self.skipped.add(as_text(name), NO_RULE)

    def _restore(self, timeline: KeyTimeline, index: int, gaps: HistoryGaps, unchanged_since: int) -> None:
        """Add the change that gives a key its state at that index, unless it has that already."""
        entry = timeline.entry
        is_covered = gaps.covers(timeline)
        difference = Difference.of(timeline, NOW, index)
        if is_covered and difference is None:
            return
        if self.scope.recurse and entry is not None and _stays_a_lock(entry, timeline.version_at(index)):
            # A lock that was released and never held a setting is not worth a mention.
            if entry.session is not None or timeline.history:
                is_setting = entry.session is not None and any(
                    one.value is not None and one.flags not in (LOCK_FLAG, SEMAPHORE_FLAG)
                    for one in timeline.history
                )
                self.skipped.add(timeline.key, HELD if is_setting else LOCKED)
        elif not is_covered or difference is None:
            self._add_missing(timeline)
        else:
            old = difference.after
            cas = 0 if entry is None else entry.modify_index
            value, flags = (None, 0) if old is None else (old.value, old.flags)
            self.changes.append(KeyChange(timeline.key, value, flags, cas))
            self.differences.append(difference)
            if timeline.versions[-1].index > unchanged_since:
                self._changed_keys.append(timeline.key)

    def _add_missing(self, timeline: KeyTimeline) -> None:
        self._missing.add_lost(timeline.key, NO_HISTORY)
        self._first_missing = self._first_missing or timeline

    async def _undo(self, index: int) -> None:
        state = self._registry.state
        prefix = self.scope.key
        before = HistoryGaps(state, prefix, index - 1, index - 1)
        undo_gaps = HistoryGaps(state, prefix, index - 1, index)
        unchanged_since = min(self.body.get("UnchangedSince", NOW), NOW if self.force else index)
        found = 0
        together = 1
        short_timelines: list[KeyTimeline] = []
        async for timeline in paced(self.timelines, AT_ONCE):
            version = next((one for one in timeline.history if one.index == index), None)
            if version is not None:
                found = found + 1
                together = version.together
                self._restore(timeline, index - 1, before, unchanged_since)
            elif timeline.history and not timeline.reaches(index):
                short_timelines.append(timeline)
            if self._is_too_large:
                return
        # The other keys of that change are outside the prefix, unless a history no longer shows them.
        if found < together:
            if found and self.force and not self._missing.listed:
                self._missing = self.skipped
            async for timeline in paced(short_timelines, AT_ONCE):
                self._add_missing(timeline)
            await self._missing.add_gaps(undo_gaps)
        if not found:
            raise Refused(404, f'No key under "{prefix}" has a version with the index {index}')


def _stays_a_lock(entry: KVEntry, old: KeyVersion | None) -> bool:
    """Return whether the key is held, or is a released lock that was not a setting in its old version."""
    return is_lock(entry) and (entry.session is not None or old is None or old.flags == entry.flags)


def _check_rollback(body: dict[str, Any]) -> None:
    given = {name for name in ("Prefix", "To", "Undo") if name in body} | (
        {"Key"} if body.get("Key") else set()
    )
    if given not in ({"Key"}, {"Key", "To"}, {"Prefix", "To"}, {"Prefix", "Undo"}):
        raise Refused(400, "A rollback needs Key with an optional To, or Prefix with either To or Undo")


async def post_rollback(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollback: give a key or the keys under a prefix their earlier values, as one new change."""
    registry = context.registry
    plan = _Plan(context, request)
    author = parse_author(request, plan.body)
    if "dry-run" in request.query or plan.body.get("DryRun"):
        raise Refused(400, "This route has no dry run. Use /v1/raftreg/kv/rollback/preview.")
    await plan.make()
    first = registry.first_result(request_id(request, KVRollback(())))
    if isinstance(first, Ok) and first.value:
        return _rollback_response(
            registry, plan, first.index, await _changed_at(registry, plan.timelines, first.index)
        )
    if (rejection := await plan.rejection()) is not None:
        return rejection
    written = await write(context, request, await plan.command(), author=author)
    if not written.value:
        return json_response({"Stale": stale_keys(registry.state, plan.changes)}, status=409)
    return _rollback_response(registry, plan, written.index, [change.key for change in plan.changes])


async def post_preview(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/kv/rollback/preview: list what a rollback would change, or fail as it would.

    Sending the `Index` of the response as `UnchangedSince` makes sure that the rollback changes nothing else.
    """
    registry = context.registry
    plan = _Plan(context, request)
    await plan.make()
    if (rejection := await plan.rejection()) is not None:
        return rejection
    command = await plan.command()
    staged = registry.state.kv_rollouts.staged
    if errors := await registry.validator.errors_of(registry.state, command):
        raise InvalidValues(errors)
    names = map(as_name, [*(change.key for change in command.changes), *(command.overruled or ())])
    aborted = sorted({staged[name] for name in names if name in staged})
    fields = {"Index": plan.index, "AbortedRollouts": aborted, **plan.skipped.json("Skipped")}
    return local_rows_response(map(Difference.json, plan.differences), frame=Frame("[]", fields, "Changes"))


async def _changed_at(registry: Registry, timelines: Iterable[KeyTimeline], index: int) -> list[str]:
    """Return the keys that an earlier attempt of the same request has changed."""
    return [
        timeline.key
        async for timeline in paced(timelines, AT_ONCE)
        if any(version.index == index for version in timeline.versions)
        and registry.may("key", "read", timeline.key)
    ]


def _rollback_response(registry: Registry, plan: _Plan, index: int, keys: list[str]) -> Response:
    skipped = plan.skipped.json("Skipped") if plan.skipped.count else {}
    response = json_response(
        {"Index": index, "Keys": keys, "AbortedRollouts": aborted_by(registry.state, index), **skipped}
    )
    response.headers["X-Consul-Index"] = str(index)
    return response
