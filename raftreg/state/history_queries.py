"""Queries for the versions of keys, and for the values that an instance reads during a rollout."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import Generic, TypeVar

from raftreg.model import KVEntry
from raftreg.state.changes import Topic
from raftreg.state.features.kv_history import PURGES, KeyHistory, KeyVersion
from raftreg.state.features.kv_rollouts import ROLLOUTS
from raftreg.state.features.kv_rules import RULES
from raftreg.state.machine import State
from raftreg.state.queries import KVGet, KVList
from raftreg.state.query_base import QueryResult
from raftreg.state.ruled_writes import history_of
from raftreg.state.tombstones import as_name, as_text
from raftreg.structs import FrozenStruct

T = TypeVar("T")


class PointInTime(FrozenStruct, frozen=True):
    """An index, or a time in milliseconds with the approximate index at that time."""

    index: int
    time: int | None = None

    @classmethod
    def of_time(cls, state: State, time: int) -> "PointInTime":
        indexes = range(1, state.index + 1)
        return cls(bisect_right(indexes, time, key=lambda index: state.times.of(index) or 0), time)

    def includes(self, version: KeyVersion) -> bool:
        return version.index <= self.index if self.time is None else version.time <= self.time


class KeyTimeline(FrozenStruct, frozen=True):
    """All that is known about one key. The last version is its current state, even without a rule."""

    key: str
    entry: KVEntry | None
    since: int  # as in `KeyHistory`
    versions: tuple[KeyVersion, ...]
    has_rule: bool
    # Whether the current value was written under a lock, so that the last version is not part of the history.
    is_lock: bool = False

    def reaches(self, point: PointInTime) -> bool:
        """Return whether the state of the key at that point is known."""
        if not self.versions:
            return self.since <= point.index
        first = self.versions[0]
        return point.includes(first) or self.since <= min(point.index, first.index - 1)

    def version_at(self, point: PointInTime) -> KeyVersion | None:
        """Return the version at a point that the timeline reaches, or None if the key did not exist."""
        found = next((version for version in reversed(self.versions) if point.includes(version)), None)
        return None if found is None or found.value is None else found

    @property
    def history(self) -> tuple[KeyVersion, ...]:
        return self.versions[: len(self.versions) - self.is_lock] if self.has_rule else ()


class Regenerated(Generic[T]):
    """Rows that are computed from a point-in-time view whenever they are iterated."""

    def __init__(self, rows: Callable[[], Iterator[T]]) -> None:
        self._rows = rows

    def __iter__(self) -> Iterator[T]:
        return self._rows()


class _KeyQuery(FrozenStruct, frozen=True):
    key: str
    recurse: bool

    def _current(self, state: State) -> QueryResult[Iterable[KVEntry]]:
        if self.recurse:
            return QueryResult(*_fields(KVList(self.key).run(state)))
        index, entry = _fields(KVGet(self.key).run(state))
        return QueryResult(index, () if entry is None else (entry,))

    def _key_topic(self) -> Topic:
        return "kv-under" if self.recurse else "kv", self.key


def _fields(result: QueryResult[T]) -> tuple[int, T]:
    return result.index, result.value


class KeyTimelines(_KeyQuery, frozen=True):
    """The timeline of a key, or with `recurse` those of all existing and recently deleted keys under a prefix."""

    def topics(self) -> tuple[Topic, ...]:
        return self._key_topic(), RULES, PURGES

    def run(self, state: State) -> QueryResult[Iterable[KeyTimeline]]:
        name, table, rules, times = as_name(self.key), state.kv_history, state.kv_rules.index, state.times
        current = self._current(state)
        index = max(current.index, state.kv_rules.changed, table.purged)

        def timeline(name: bytes, entry: KVEntry | None, stored: KeyHistory) -> KeyTimeline:
            rule, history = rules.find(name), stored.with_entry(entry, times)
            is_lock = history is not stored and entry is not None and bool(entry.session or entry.lock_index)
            history = history.trimmed((rule.history if rule else 0) + is_lock)
            return KeyTimeline(history.key, entry, history.since, history.versions, rule is not None, is_lock)

        if not self.recurse:
            entry = state.kv.entries.get(name)
            return QueryResult(index, (timeline(name, entry, history_of(state, name, entry)),))
        entries, live = state.kv.entries.under(name), table.live.under(name)
        deleted = sorted(row for row in table.deleted.items() if row[0].startswith(name))

        def timelines() -> Iterator[KeyTimeline]:
            sources: list[Iterable[tuple[bytes, KVEntry | KeyHistory]]] = [
                zip(entries.names, entries.rows, strict=True),
                zip(live.names, live.rows, strict=True),
                deleted,
            ]
            for name, rows in groupby(merge(*sources, key=itemgetter(0)), itemgetter(0)):
                found = [row for _, row in rows]
                first, last = found[0], found[-1]
                stored = last if isinstance(last, KeyHistory) else KeyHistory(last.key, last.modify_index)
                yield timeline(name, first if isinstance(first, KVEntry) else None, stored)

        return QueryResult(index, Regenerated(timelines))


def has_lost_keys(state: State, prefix: str, index: int) -> bool:
    """Return whether a key with a rule under the prefix may have been deleted after the index, without a history."""
    name, rules = as_name(prefix), state.kv_rules.index
    if index >= max(state.kv_history.floor, rules.recorded_since(name)):
        return False
    return state.kv.gone.floor > index or any(
        deleted_at > index
        and one.startswith(name)
        and one not in state.kv_history.deleted
        and rules.find(one)
        for one, deleted_at in state.kv.gone.hold()
    )


class InstanceValues(_KeyQuery, frozen=True):
    """The entry of a key or those under a prefix, with the changes of the rollouts that include the instance.

    `client` is the address of the reader, which tells instances with the same ID apart.
    """

    instance: str
    client: str = ""

    def topics(self) -> tuple[Topic, ...]:
        return self._key_topic(), ROLLOUTS

    def covers(self, key: str) -> bool:
        return as_name(key).startswith(as_name(self.key)) if self.recurse else key == self.key

    def run(self, state: State) -> QueryResult[Iterable[KVEntry]]:
        table, current = state.kv_rollouts, self._current(state)
        index = max(current.index, table.floor)
        staged: dict[bytes, KVEntry | None] = {}
        for rollout in table.rollouts.values():
            if not rollout.may_include(self.instance):
                continue
            is_chosen = rollout.status == "running" and table.find_reader(
                state.catalog, rollout, self.instance, self.client
            )
            for change in rollout.changes:
                key = as_name(change.key)
                if not self.covers(change.key):
                    continue
                index = max(index, rollout.modify_index)
                if not is_chosen:
                    continue
                old, began = state.kv.entries.get(key), rollout.create_index
                flags, created = (old.flags, old.create_index) if old else (0, began)
                value = change.value
                staged[key] = (
                    None if value is None else KVEntry(as_text(key), value, flags, 0, None, created, began)
                )
        if not staged:
            return QueryResult(index, current.value)

        def entries() -> Iterator[KVEntry]:
            kept = (entry for entry in current.value if as_name(entry.key) not in staged)
            added = [entry for _, entry in sorted(staged.items()) if entry is not None]
            return iter(merge(kept, added, key=lambda entry: as_name(entry.key)))

        return QueryResult(index, Regenerated(entries))
