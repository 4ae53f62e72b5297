"""Queries for the versions of keys, and for the values that an instance reads during a rollout."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import accumulate, groupby
from operator import itemgetter
from typing import Final, Generic, TypeVar

from raftreg.model import KVEntry
from raftreg.state.changes import Topic
from raftreg.state.configuration.history import PURGES, KeyHistory, KeyVersion, is_lock, unwritten_history
from raftreg.state.configuration.history_gaps import NAME_BYTES_MAX, Gap
from raftreg.state.configuration.rollouts import ROLLOUTS
from raftreg.state.configuration.ruled_writes import history_of
from raftreg.state.configuration.rules import RULES
from raftreg.state.machine import State
from raftreg.state.queries import KVGet, KVList
from raftreg.state.query_base import QueryResult
from raftreg.state.tombstones import as_name, as_text
from raftreg.structs import FrozenStruct

T = TypeVar("T")
NOW: Final = 2**64  # after every index


class KeyTimeline(FrozenStruct, frozen=True):
    """All that is known about one key. The last version is its current state, even without a rule."""

    key: str
    entry: KVEntry | None
    since: int  # as in `KeyHistory`
    versions: tuple[KeyVersion, ...]
    has_rule: bool
    # Whether the key is a lock, so that the last version is not part of the history.
    is_lock: bool = False

    def reaches(self, index: int) -> bool:
        """Return whether the versions show the state of the key at that index. See also `HistoryGaps.covers`."""
        if self.versions and self.versions[0].index <= index:
            return True
        return self.since <= index and not (self.entry is not None and self.entry.create_index <= index)

    def last_version(self, index: int) -> KeyVersion | None:
        """Return the last version up to an index, which may be a deletion."""
        return next((version for version in reversed(self.versions) if version.index <= index), None)

    def version_at(self, index: int) -> KeyVersion | None:
        """Return the version at an index that the timeline reaches, or None if the key did not exist."""
        found = self.last_version(index)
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
        name = as_name(self.key)
        table = state.kv_history
        rules = state.kv_rules.index
        times = state.times
        current = self._current(state)
        index = max(current.index, state.kv_rules.changed, table.purged)
        floor = table.floor

        def timeline(name: bytes, entry: KVEntry | None, stored: KeyHistory) -> KeyTimeline:
            rule = rules.find(name)
            if entry is None or stored.versions:
                history = stored.with_entry(entry, times)
            else:
                history = unwritten_history(entry, rule, floor, times)
            locked = history is not stored and entry is not None and is_lock(entry)
            history = history.trimmed((rule.history if rule else 0) + locked)
            return KeyTimeline(history.key, entry, history.since, history.versions, rule is not None, locked)

        if not self.recurse:
            entry = state.kv.entries.get(name)
            return QueryResult(index, (timeline(name, entry, history_of(state, name, entry)),))
        entries = state.kv.entries.under(name)
        live = table.live.under(name)
        deleted = sorted(row for row in table.deleted.items() if row[0].startswith(name))

        def timelines() -> Iterator[KeyTimeline]:
            sources: list[Iterable[tuple[bytes, KVEntry | KeyHistory]]] = [
                zip(entries.names, entries.rows, strict=True),
                zip(live.names, live.rows, strict=True),
                deleted,
            ]
            for name, rows in groupby(merge(*sources, key=itemgetter(0)), itemgetter(0)):
                found = [row for _, row in rows]
                first = found[0]
                last = found[-1]
                stored = last if isinstance(last, KeyHistory) else KeyHistory(last.key, last.modify_index)
                yield timeline(name, first if isinstance(first, KVEntry) else None, stored)

        return QueryResult(index, Regenerated(timelines))


class HistoryGaps:
    """The deleted keys with a rule under a prefix that may have existed between two indexes, and have no history."""

    def __init__(self, state: State, prefix: str, begin: int, end: int) -> None:
        self._prefix = name = as_name(prefix)
        table = state.kv_history
        rules = state.kv_rules.index
        tombstones = state.kv.tombstones
        self._begin = begin
        self._gaps = [
            gap for gap in table.gaps if gap.created <= end and begin < gap.deleted and gap.overlaps(name)
        ]
        self._gap_starts = [gap.first for gap in self._gaps]
        self._gap_ends = list(accumulate([gap.last for gap in self._gaps], max))
        # Before a rule began, only tombstones show deletions. `KeyTimeline.since` covers these for other keys.
        self._tombstones: Iterable[tuple[bytes, int]] = ()
        self._lost_tombstones = False
        if begin < max(table.floor, rules.recorded_since(name)):
            self._lost_tombstones = tombstones.floor > begin
            self._tombstones = tombstones.hold()
        self._has_rule = rules.find
        self._deleted = table.deleted

    def covers(self, timeline: KeyTimeline) -> bool:
        """Return whether the state of a key at the first index is recorded."""
        if timeline.versions and timeline.versions[0].index <= self._begin:
            return True
        name = as_name(timeline.key)[:NAME_BYTES_MAX]
        place = bisect_right(self._gap_starts, name)
        return timeline.reaches(self._begin) and not (place and name <= self._gap_ends[place - 1])

    def names(self) -> Iterator[tuple[str, bool] | None]:
        """Yield each key with True, or its prefix with False if the name is lost too. Call this only once.

        None stands for a step without a result, so that the caller can yield to the event loop.
        """
        prefix = self._prefix
        if self._lost_tombstones:
            yield as_text(prefix), False
        yield from map(self._name, self._gaps)
        for name, index in self._tombstones:
            is_lost = index > self._begin and name.startswith(prefix) and name not in self._deleted
            yield (as_text(name), True) if is_lost and self._has_rule(name) else None

    def _name(self, gap: Gap) -> tuple[str, bool]:
        if gap.is_one_key:
            return as_text(gap.first), True
        # A common prefix may end within a character.
        return max(gap.prefix.decode("utf-8", "ignore"), as_text(self._prefix), key=len), False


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
        table = state.kv_rollouts
        current = self._current(state)
        index = max(current.index, table.floor)
        staged: dict[bytes, KVEntry | None] = {}
        for rollout in table.rollouts.values():
            if not rollout.may_include(self.instance):
                continue
            is_target = rollout.status == "running" and table.find_reader(
                state.catalog, rollout, self.instance, self.client
            )
            for change in rollout.changes:
                key = as_name(change.key)
                if not self.covers(change.key):
                    continue
                index = max(index, rollout.modify_index)
                if not is_target:
                    continue
                old = state.kv.entries.get(key)
                began = rollout.create_index
                flags, created = (old.flags, old.create_index) if old else (0, began)
                value = change.value
                staged[key] = (
                    None if value is None else KVEntry(as_text(key), value, flags, 0, None, created, began)
                )
        if not staged:
            return QueryResult(index, current.value)

        def entries() -> Iterator[KVEntry]:
            retained = (entry for entry in current.value if as_name(entry.key) not in staged)
            added = [entry for _, entry in sorted(staged.items()) if entry is not None]
            return iter(merge(retained, added, key=lambda entry: as_name(entry.key)))

        return QueryResult(index, Regenerated(entries))
