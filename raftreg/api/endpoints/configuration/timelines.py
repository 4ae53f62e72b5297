"""What the routes for histories and rollbacks share: points in time, differences, and keys that are left out."""

from base64 import b64encode
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.responses import json_response
from raftreg.api.schema.event_stream import time_text
from raftreg.errors import Refused
from raftreg.formats.durations import parse_duration
from raftreg.http.message import Response
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state import State
from raftreg.state.configuration.history import KeyVersion
from raftreg.state.configuration.history_queries import NOW, HistoryGaps, KeyTimeline
from raftreg.state.configuration.rules import NOBODY
from raftreg.state.tombstones import as_name
from raftreg.structs import FrozenStruct

AT_ONCE: Final = 250  # keys per event loop iteration
# Why a key is left out. With DELETED_KEYS, the name is a prefix of keys whose own names are lost.
NO_HISTORY = "no-history"
DELETED_KEYS = "deleted-keys"
NO_RULE = "no-rule"
LOCKED = "locked"
HELD: Final = "held"  # a setting that a session holds, whereas a LOCKED key is only a lock
RESTORED: Final = "restored"  # The name is a prefix, whose changes between a backup and its restore are lost.
_LISTED_MAX: Final = 1000
_LISTED_CHARACTERS_MAX: Final = 256 * 1024
_KEYS_IN_ERROR_MAX: Final = 10
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_CLOCK_SKEW_MS: Final = 60_000  # A client's "now" may be this far ahead.
_UNIX_TIMES: Final = range(10**9, 10**10)


def check_has_rule(state: State, key: str, *, recurse: bool) -> None:
    name = as_name(key)
    rules = state.kv_rules.index
    if not (rules.covered(name) if recurse else rules.find(name)):
        raise Refused(404, f'"{key}" has no rule, so it has no history')


async def parse_recorded_point(
    context: ApiContext,
    timelines: Iterable[KeyTimeline],
    given: object,
    name: str,
    *,
    allow_future: bool = False,
) -> int:
    """Like `parse_point`, but reject a point whose values the last restore has discarded."""
    index = await parse_point(context, timelines, given, name, allow_future=allow_future)
    table = context.registry.state.kv_history
    if table.backup_index < index < table.restore_index:
        raise Refused(
            400,
            f"Invalid {name}: a restore has discarded the changes between the backup and this point. "
            f"For the values of the backup, use the index {table.backup_index}.",
        )
    return index


async def parse_point(
    context: ApiContext,
    timelines: Iterable[KeyTimeline],
    given: object,
    name: str,
    *,
    allow_future: bool = False,
) -> int:
    """Return the index for an index, an RFC 3339 time, or a duration before now. Raises Refused (400).

    With `allow_future`, a later time means now. Elsewhere, a wrong time zone would look as if nothing had changed.
    """
    text = str(given)
    state = context.registry.state
    if text.isascii() and text.isdigit() and len(text) <= len(str(NOW)):
        if (index := int(text)) <= state.index:
            return index
        problem = f"Invalid {name}: the index {index} is in the future, since the cluster is at {state.index}"
        seconds = index if index in _UNIX_TIMES else index // 1000
        hint = f". If this is a Unix time, use {time_text(seconds * 1000)}" if seconds in _UNIX_TIMES else ""
        raise Refused(400, problem + hint)
    now_ms = int(context.registry.clock.wall() * 1000)
    time_ms = _parse_time(text, now_ms)
    if time_ms is None:
        examples = "a time such as 2030-01-31T12:00:00Z, or an age such as 90m"
        raise Refused(400, f"Invalid {name}: give an index, {examples}")
    if time_ms > now_ms + _CLOCK_SKEW_MS and not allow_future:
        raise Refused(400, f"Invalid {name}: the time is in the future, since it is now {time_text(now_ms)}")
    return await _index_at(state, timelines, time_ms)


def _parse_time(text: str, now_ms: int) -> int | None:
    try:
        if ":" not in text:
            return now_ms - int(abs(parse_duration(text)) * 1000)
        # In a query string, an unescaped + arrives as a space.
        moment = datetime.fromisoformat(text[:11].upper() + text[11:].upper().replace(" ", "+"))
        return (moment - _EPOCH) // timedelta(milliseconds=1)
    except (ValueError, TypeError):  # A time without a zone raises TypeError.
        return None


async def _index_at(state: State, timelines: Iterable[KeyTimeline], time_ms: int) -> int:
    """The cluster's own times are approximate, and do not apply to a restored backup. Those of versions are exact."""
    estimate = bisect_right(range(1, state.index + 1), time_ms, key=lambda index: state.times.of(index) or 0)
    before = 0
    after = NOW
    async for timeline in paced(timelines, AT_ONCE):
        for version in timeline.versions:
            # The time of a value from before the rule is an estimate too.
            if version.kind == "set" and version.author == NOBODY:
                continue
            if version.time <= time_ms:
                before = max(before, version.index)
            else:
                after = min(after, version.index)
    return max(before, min(estimate, after - 1), 1)


def version_json(version: KeyVersion) -> dict[str, object]:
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


class Difference(FrozenStruct, frozen=True):
    """Two states of a key. None means that it had not been created yet."""

    key: str
    before: KeyVersion | None
    after: KeyVersion | None

    @classmethod
    def of(cls, timeline: KeyTimeline, old: int, new: int) -> "Difference | None":
        """Compare a key at two indexes. Return None if it has the same value and flags."""
        before = timeline.last_version(old)
        after = timeline.last_version(new)
        contents = {(None, 0) if one is None else (one.value, one.flags) for one in (before, after)}
        return cls(timeline.key, before, after) if len(contents) == 2 else None

    def json(self) -> dict[str, object]:
        before, after = (None if one is None else version_json(one) for one in (self.before, self.after))
        return {"Key": self.key, "Before": before, "After": after}


class Omissions:
    """The keys under a prefix that a response leaves out, with reasons, as far as the token may read them."""

    def __init__(self, registry: Registry, prefix: str) -> None:
        self._registry = registry
        self._prefix = prefix
        self.listed: dict[str, str] = {}
        self.count = 0  # including those that are too many to list
        self._characters = 0

    def add(self, key: str, reason: str) -> None:
        if key in self.listed or not self._registry.has_permission("key", "read", key):
            return
        self._list(key, reason)

    def _list(self, key: str, reason: str) -> None:
        self.count += 1
        if len(self.listed) < _LISTED_MAX and self._characters < _LISTED_CHARACTERS_MAX:
            self.listed[key] = reason
            self._characters += len(key)

    def add_lost(self, key: str, reason: str) -> None:
        """Like `add`, but a name that the token may not read is replaced by the prefix."""
        if self._registry.has_permission("key", "read", key):
            self.add(key, reason)
        elif self._prefix not in self.listed:
            self._list(self._prefix, DELETED_KEYS)

    async def add_gaps(self, gaps: HistoryGaps) -> None:
        async for found in paced(gaps.names(), 4 * AT_ONCE):
            if found is not None:
                self.add_lost(found[0], NO_HISTORY if found[1] else DELETED_KEYS)

    def json(self, name: str) -> dict[str, object]:
        return {name: _rows(self.listed.items()), f"{name}Count": self.count}


def _rows(omitted: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    return [{"Key": key, "Reason": reason} for key, reason in omitted]


def gone_response(missing: Sequence[tuple[str, str]], first: KeyTimeline | None, count: int = 1) -> Response:
    """Return the 410 for keys whose histories are too short. `first` is the timeline of the first, if it has one."""
    oldest = (
        first.versions[0] if first is not None and first.versions and first.key == missing[0][0] else None
    )
    names = [
        f'deleted keys under "{key}"' if reason == DELETED_KEYS else f'the key "{key}"'
        for key, reason in missing[:_KEYS_IN_ERROR_MAX]
    ]
    more = f" and {count - len(names)} more" if count > len(names) else ""
    text = f"The history of {', '.join(names)}{more} does not go back that far"
    text += f": its oldest version has the index {oldest.index}" if oldest and count == 1 else ""
    body = {
        "Error": text,
        "Key": missing[0][0],
        "Oldest": oldest and version_json(oldest),
        "Missing": _rows(missing),
        "MissingCount": count,
    }
    return json_response(body, status=410)
