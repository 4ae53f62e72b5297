"""The versions of keys that have a rule.

A history is created by the first write after the rule. Until then, `unwritten_history` derives the same for readers, so
setting a rule visits no keys. `HistoryTrim` frees what a changed rule no longer keeps.

A key that has only ever been a lock gets no history: a rollback must not bring back the key of an ended session.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from heapq import heapify, heapreplace
from operator import attrgetter
from sys import intern
from typing import Any, Final, Literal, Protocol, cast

from raftreg.model import KVEntry
from raftreg.model.keys import LOCK_FLAG, SEMAPHORE_FLAG
from raftreg.state.changes import SESSIONS, Changes, Topic
from raftreg.state.codec import many, raw, shape_of, text, unsigned
from raftreg.state.commands import Command, command_type
from raftreg.state.configuration.history_gaps import GAPS_MAX, Gap, gap_of, with_gaps
from raftreg.state.configuration.rules import NOBODY, Author, KeyRule, RuleIndex, RuleTable
from raftreg.state.feature import CommandHandler, CoreTables, Feature
from raftreg.state.index_times import Times
from raftreg.state.ordered_table import OrderedTable, Range
from raftreg.state.sections import HeaderCounter, Rows, SnapshotSection, parse_tuples
from raftreg.state.sizes import KEY_BYTES, text_size
from raftreg.state.tombstones import as_name
from raftreg.structs import TableRow
from raftreg.versions import HISTORY_GAPS, KEY_RULES

PURGES: Final[Topic] = ("kv-purges", "")
EARLIER_BYTES_MAX: Final = 256 * 1024  # of the values of one key's earlier versions
DELETED_MAX: Final = 4096  # deleted keys whose histories are kept
_DELETED_SLACK: Final = 256  # Up to this many more are kept, since each eviction looks at all of them.
VERSION_BYTES: Final = 200  # estimated memory of a version without its value and texts

VersionKind = Literal["set", "delete", "rollback", "promote"]


class KeyVersion(TableRow, frozen=True):
    """One state of a key. `value` is None if it was deleted. `time` is in milliseconds, or 0 if unknown.

    `together` is the number of keys that the command changed.
    """

    index: int
    time: int
    kind: VersionKind
    author: Author
    flags: int
    value: bytes | None
    together: int = 1

    def matches(self, entry: KVEntry) -> bool:
        return self.value == entry.value and self.flags == entry.flags

    def size(self) -> int:
        return VERSION_BYTES + len(self.value or b"") + text_size(self.author.who + self.author.why)


class KeyHistory(TableRow, frozen=True):
    """The versions of a key, oldest first. The key did not exist from the index `since` until the first of them.

    `size` estimates the memory of the versions, and `value_bytes` is the total length of their values.
    """

    key: str
    since: int
    versions: tuple[KeyVersion, ...] = ()
    size: int = 0
    value_bytes: int = 0

    @classmethod
    def of(cls, key: str, since: int, versions: tuple[KeyVersion, ...]) -> "KeyHistory":
        value_bytes = sum([len(version.value or b"") for version in versions])
        return cls(key, since, versions, sum(map(KeyVersion.size, versions)), value_bytes)

    @property
    def modify_index(self) -> int:
        return self.versions[-1].index

    @property
    def created(self) -> int:
        """The index before which the key did not exist, or 0 if older versions may have been dropped."""
        return self.versions[0].index if self.since < self.versions[0].index else 0

    @property
    def exists(self) -> bool:
        """Whether the last version has a value."""
        return bool(self.versions) and self.versions[-1].value is not None

    def with_version(self, version: KeyVersion) -> "KeyHistory":
        size = self.size + version.size()
        value_bytes = self.value_bytes + len(version.value or b"")
        return KeyHistory(self.key, self.since, (*self.versions, version), size, value_bytes)

    def closed(self, deletion: KeyVersion, deletion_size: int, earlier_max: int) -> "KeyHistory":
        """A faster `with_version(deletion).trimmed(earlier_max)`, for the many keys of a recursive delete."""
        versions = self.versions
        value_bytes = self.value_bytes
        history = KeyHistory(
            self.key, self.since, (*versions, deletion), self.size + deletion_size, value_bytes
        )
        fits = len(versions) <= earlier_max and value_bytes <= EARLIER_BYTES_MAX
        return history if fits else history.trimmed(earlier_max)

    def with_entry(self, entry: KVEntry | None, times: Times) -> "KeyHistory":
        """Add the entry as a version if its write made none: it preceded the rule, or a session held the key."""
        if entry is None or (self.versions and self.versions[-1].matches(entry)):
            return self
        index = entry.modify_index
        version = KeyVersion(index, times.of(index) or 0, "set", NOBODY, entry.flags, entry.value)
        if self.versions:
            return self.with_version(version)
        return KeyHistory(self.key, index, (version,), VERSION_BYTES + len(entry.value), len(entry.value))

    def trimmed(self, earlier_max: int) -> "KeyHistory":
        """Drop the oldest versions that exceed the limits."""
        versions = self.versions
        size = self.size
        value_bytes = self.value_bytes
        first = 0
        earlier = len(versions) - 1
        bytes_max = EARLIER_BYTES_MAX + (len(versions[-1].value or b"") if versions else 0)
        while earlier - first > earlier_max or (earlier - first > 1 and value_bytes > bytes_max):
            size -= versions[first].size()
            value_bytes -= len(versions[first].value or b"")
            first += 1
        if not first:
            return self
        return KeyHistory(self.key, versions[first].index, versions[first:], size, value_bytes)


def is_lock(entry: KVEntry) -> bool:
    """Return whether a session holds the key, or its flags mark it as one of Consul's locks or semaphores."""
    return entry.session is not None or entry.flags in (LOCK_FLAG, SEMAPHORE_FLAG)


def unwritten_history(entry: KVEntry, rule: KeyRule | None, floor: int, times: Times) -> KeyHistory:
    """Return the history of a key that has no stored one. `floor` is that of the `HistoryTable`."""
    index = since = entry.modify_index
    if rule is not None and entry.create_index > rule.since:
        # The key began as a lock. An earlier one with its name would have left a history.
        since = min(index, max(floor, rule.since))
    elif rule is not None and not entry.lock_index and not is_lock(entry):
        # A restore raises the index of an entry, but any write since the rule would have left a history.
        index = since = min(index, rule.since)
    version = KeyVersion(index, times.of(index) or 0, "set", NOBODY, entry.flags, entry.value)
    return KeyHistory(entry.key, since, (version,), VERSION_BYTES + len(entry.value), len(entry.value))


@command_type(42, level=KEY_RULES)
class HistoryPurge(Command, frozen=True):
    """Remove all versions of a key except the current one. Result: True."""

    key: str


@command_type(53, level=HISTORY_GAPS)
class HistoryTrim(Command, frozen=True):
    """Remove the versions of these keys that their rules no longer keep. Result: True."""

    keys: tuple[str, ...]


@command_type(54, level=HISTORY_GAPS)
class HistoryEvict(Command, frozen=True):
    """Drop histories of deleted keys until the rest take at most `bytes_max`. Result: True."""

    bytes_max: int


class _Tables(CoreTables, Protocol):
    level: int
    times: Times
    kv_rules: RuleTable


@lru_cache(maxsize=256)
def shared_author(author: Author) -> Author:
    """Return one object for equal authors, which saves a third of the memory of small versions."""
    return author


def _history_size(history: KeyHistory) -> int:
    return KEY_BYTES + 2 * text_size(history.key) + history.size


class HistoryTable:
    """The histories of existing keys by name, and those of deleted keys in the order of their deletion.

    `gaps` names the deleted keys whose histories were dropped. Below the feature level HISTORY_GAPS, `floor` rises to
    the index of their deletion instead. `purged` is the last index at which versions were removed without a write.
    The last restore has discarded the versions between `backup_index` and `restore_index`.
    """

    def __init__(self) -> None:
        self.floor = self.purged = self.backup_index = self.restore_index = 0
        self.live: OrderedTable[KeyHistory] = OrderedTable(_history_size)
        self.deleted: OrderedDict[bytes, KeyHistory] = OrderedDict()
        self.deleted_bytes = 0
        self.gaps: list[Gap] = []  # replaced, never changed

    def get(self, name: bytes) -> KeyHistory | None:
        return self.live.get(name) or self.deleted.get(name)

    def put(self, name: bytes, history: KeyHistory) -> None:
        """Store the history of a key that exists."""
        if name in self.deleted:
            self._forget_deleted(name)
        self.live.put(name, history)

    def put_deleted(self, name: bytes, history: KeyHistory, level: int) -> None:
        """Store the history of a deleted key, which must not be in `live`."""
        if name in self.deleted:
            self._forget_deleted(name)
        self.deleted[name] = history
        self.deleted_bytes += _history_size(history)
        if level < HISTORY_GAPS and len(self.deleted) > DELETED_MAX:
            self.floor = max(self.floor, self._forget_deleted(next(iter(self.deleted))).modify_index)

    def put_all_deleted(self, changes: Changes, histories: dict[bytes, KeyHistory], level: int) -> None:
        """A faster `put_deleted` for up to DELETED_MAX keys. The histories that it drops are freed incrementally."""
        deleted = self.deleted
        self.remove_deleted(changes, [name for name in histories if name in deleted])
        excess = len(deleted) + len(histories) - DELETED_MAX if level < HISTORY_GAPS else 0
        dropped = [deleted.popitem(last=False)[1] for _ in range(excess)]
        deleted.update(histories)
        self.deleted_bytes += sum(map(_history_size, histories.values())) - sum(map(_history_size, dropped))
        self.floor = max([self.floor, *[history.versions[-1].index for history in dropped]])
        changes.debris.append(dropped)

    def _forget_deleted(self, name: bytes) -> KeyHistory:
        history = self.deleted.pop(name)
        self.deleted_bytes -= _history_size(history)
        return history

    def add_gaps(self, gaps: Iterable[Gap]) -> None:
        self.gaps = with_gaps(self.gaps, gaps)

    def remove_between(self, changes: Changes, begin: bytes, end: bytes | None) -> Range[KeyHistory]:
        """Drop and return the histories of the existing keys in a range. They are freed incrementally."""
        removed = self.live.remove_between(begin, end)
        changes.debris += [*removed.rows.lists, *removed.names.lists]
        return removed

    def remove_deleted(self, changes: Changes, names: Iterable[bytes]) -> None:
        changes.debris.append([self._forget_deleted(name) for name in names])

    def purge(self, changes: Changes, command: HistoryPurge, tables: _Tables) -> bool:
        name = as_name(command.key)
        history = self.get(name)
        entry = tables.kv.entries.get(name)
        if history is None:
            return True
        if name in self.deleted or (entry is not None and history.versions[-1].matches(entry)):
            self._shorten(name, history, 0)
        elif entry is not None and tables.level >= HISTORY_GAPS:
            self._shorten(name, history.with_entry(entry, tables.times), 0)
        else:
            self.live.remove(name)
        self._note_removal(changes)
        return True

    def trim(self, changes: Changes, command: HistoryTrim, rules: RuleIndex) -> bool:
        for name in map(as_name, command.keys):
            history = self.get(name)
            rule = rules.find(name)
            if history is not None and rule is not None:
                self._shorten(name, history, rule.history)
        self._note_removal(changes)
        return True

    def _shorten(self, name: bytes, history: KeyHistory, earlier_max: int) -> None:
        shorter = history.trimmed(earlier_max)
        if name in self.deleted:
            self.deleted[name] = shorter
            self.deleted_bytes -= history.size - shorter.size
        else:
            self.live.put(name, shorter)

    def _note_removal(self, changes: Changes) -> None:
        self.purged = changes.index
        changes.touch(PURGES)

    def evict(self, changes: Changes, command: HistoryEvict, rules: RuleIndex) -> bool:
        self._evict(changes, rules, self.deleted_bytes - command.bytes_max, _history_size)
        return True

    def _evict(
        self, changes: Changes, rules: RuleIndex, excess: int, weight: Callable[[KeyHistory], int]
    ) -> None:
        """Drop histories of deleted keys that weigh `excess`: always the oldest of the rule whose weigh most."""
        if excess <= 0:
            return
        deleted = self.deleted
        by_rule = defaultdict[str, list[bytes]](list)
        for name in reversed(deleted):
            by_rule[rule.prefix if (rule := rules.find(name)) else ""].append(name)
        heap = [
            (-sum([weight(deleted[name]) for name in names]), prefix) for prefix, names in by_rule.items()
        ]
        heapify(heap)
        dropped: dict[bytes, KeyHistory] = {}
        while excess > 0:
            total, prefix = heap[0]
            name = by_rule[prefix].pop()
            dropped[name] = self._forget_deleted(name)
            freed = weight(dropped[name])
            heapreplace(heap, (total + freed, prefix))
            excess -= freed
        self.add_gaps([gap_of(name, name, one.created, one.modify_index) for name, one in dropped.items()])
        changes.debris.append(list(dropped.values()))
        self._note_removal(changes)

    def after_command(self, changes: Changes, core: CoreTables) -> None:
        if SESSIONS in changes.topics and self.live:
            self._follow_sessions(changes, cast("_Tables", core))
        if len(self.deleted) > DELETED_MAX + _DELETED_SLACK:
            rules = cast("_Tables", core).kv_rules.index
            self._evict(changes, rules, len(self.deleted) - DELETED_MAX, lambda history: 1)

    def after_restore(self, core: CoreTables, backup_index: int, restore_index: int) -> None:
        if core.level >= HISTORY_GAPS and cast("_Tables", core).kv_rules.rules:
            self.backup_index = backup_index
            self.restore_index = restore_index

    def _follow_sessions(self, changes: Changes, tables: _Tables) -> None:
        """Close the histories of keys that were deleted along with their session."""
        version = KeyVersion(changes.index, changes.time, "delete", NOBODY, 0, None)
        for name in map(as_name, changes.deleted("key")):
            if name in self.live and name not in tables.kv.entries:
                history = self.live.remove(name).with_version(version)
                if tables.level >= HISTORY_GAPS and (rule := tables.kv_rules.index.find(name)) is not None:
                    history = history.trimmed(rule.history)
                self.put_deleted(name, history, tables.level)


_row: Final = attrgetter("key", "since", "versions")
_parse_rows: Final = parse_tuples(text, unsigned, many(shape_of(KeyVersion).record))
_parse_gaps: Final = parse_tuples(raw, raw, unsigned, unsigned)


def _parse(rows: Rows, restore_index: int | None) -> Iterator[KeyHistory]:
    """Versions keep their indexes in a restore, because users name them in rollbacks."""
    for key, since, versions in _parse_rows(rows, None):
        if not versions:
            raise ValueError("a history has no versions")
        yield KeyHistory.of(key, since, tuple(map(_compact, versions)))


def _compact(one: KeyVersion) -> KeyVersion:
    kind: Any = intern(one.kind)
    return KeyVersion(
        one.index, one.time, kind, shared_author(one.author), one.flags, one.value, one.together
    )


def _rules(tables: CoreTables) -> RuleIndex:
    return cast("_Tables", tables).kv_rules.index


def _needed_levels(table: HistoryTable) -> list[tuple[str, int]]:
    return [("histories of deleted keys", HISTORY_GAPS)] * bool(
        table.gaps or len(table.deleted) > DELETED_MAX
    )


FEATURE: Final = Feature[HistoryTable](
    name="kv_history",
    empty=HistoryTable,
    commands={
        HistoryPurge: CommandHandler(HistoryTable.purge, growth=None, reads=lambda tables: tables),
        HistoryTrim: CommandHandler(HistoryTable.trim, growth=None, reads=_rules),
        HistoryEvict: CommandHandler(HistoryTable.evict, growth=None, reads=_rules),
    },
    topic=PURGES,
    queries=(),
    sections=(
        SnapshotSection(
            28,
            copy=lambda table: map(_row, table.live.under(b"").rows),
            parse=_parse,
            load=lambda table, rows: [table.put(as_name(row.key), row) for row in rows],
            count=lambda table: len(table.live),
            size="live.size_bytes",
        ),
        SnapshotSection(
            29,
            copy=lambda table: map(_row, list(table.deleted.values())),
            parse=_parse,
            load=lambda table, rows: [table.put_deleted(as_name(row.key), row, HISTORY_GAPS) for row in rows],
            count=lambda table: len(table.deleted),
            size="deleted_bytes",
        ),
        SnapshotSection(
            32,
            copy=lambda table: map(tuple, table.gaps),
            parse=lambda rows, restore_index: map(Gap._make, _parse_gaps(rows, None)),
            load=HistoryTable.add_gaps,
            rows_max=GAPS_MAX,
        ),
    ),
    counters=(
        HeaderCounter(24, "floor", default=0, on_restore="keep"),
        HeaderCounter(25, "purged", default=0, on_restore="raise if used"),
        HeaderCounter(28, "backup_index", default=0, on_restore="keep", in_backup=False),
        HeaderCounter(29, "restore_index", default=0, on_restore="keep", in_backup=False),
    ),
    after_command=HistoryTable.after_command,
    needed_levels=_needed_levels,
    after_restore=HistoryTable.after_restore,
)
