"""Configuration entries (`/v1/config`), by kind and name. The API validates their content.

The intentions for one destination are one entry. Single sources have their own commands, so that concurrent changes
do not overwrite each other.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, cast

from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import ConfigEntry
from raftreg.state.changes import DELETE, SET, Changes, Topic, fold
from raftreg.state.check_and_set import check_cas, levels_of_cas
from raftreg.state.codec import DEPTH_MAX, free
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, record_section
from raftreg.state.sizes import SizedDict, replacement_growth
from raftreg.structs import LATER
from raftreg.versions import AUDIT_MODE, INSTANCES, MESH

CONFIG: Final[Topic] = ("config", "")
INTENTIONS: Final = "service-intentions"
MODE: Final = "Mode"  # a field of such an entry, which is stored only with the value AUDIT
AUDIT: Final = "audit"
ENFORCE: Final = "enforce"
SOURCES_MAX: Final = 1000
Source = Mapping[str, Any]  # an element of the `Sources` of such an entry


@command_type(8)
class ConfigSet(Command, frozen=True):
    """Store a configuration entry; with `cas`, only at that modify_index (0: only if absent). Result: bool."""

    entry: ConfigEntry
    cas: int | None = None

    def check_depth(self) -> None:
        free(self.entry.body, DEPTH_MAX)

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        has_mode = self.entry.kind == INTENTIONS and MODE in self.entry.body
        return [("the audit mode of intentions", AUDIT_MODE)] if has_mode else ()


@command_type(9)
class ConfigDelete(Command, frozen=True):
    """Remove a configuration entry. Result: True, also if it does not exist.

    With `cas`, only an entry with that modify_index is removed; otherwise the result is False.
    """

    kind: str
    name: str
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return () if self.cas is None else [("the removal of a configuration entry with cas", INSTANCES)]


@command_type(55, level=MESH)
class IntentionSet(Command, frozen=True):
    """Store one source of a destination. Result: its `LegacyID`, or "".

    It replaces the source `replaces`, which must still exist with the same `LegacyID`, or else one with its own name.
    A source with a `LegacyID` never replaces another by name. It inherits the `Legacy` fields that it lacks.
    `cas` is the modify_index of the destination's entry, or 0 if the source must not exist.
    """

    destination: str
    source: Mapping[str, object]
    replaces: str = ""
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)

    def check_depth(self) -> None:
        free(self.source, DEPTH_MAX)


@command_type(56, level=MESH)
class IntentionDelete(Command, frozen=True):
    """Remove one source. Result: whether it existed, with `legacy_id` if given.

    The entry is removed with its last source, unless it has a mode.
    """

    destination: str
    source: str
    legacy_id: str = ""
    cas: Annotated[int | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return levels_of_cas(self.cas)


def sources_of(entry: ConfigEntry | None) -> Sequence[Source]:
    """Return the sources of a `service-intentions` entry. The source `*` is last."""
    return () if entry is None else cast("Sequence[Source]", entry.body["Sources"])


def find_source(entry: ConfigEntry | None, name: str) -> Source | None:
    name = fold(name)
    return next((source for source in sources_of(entry) if fold(source["Name"]) == name), None)


def _record_intentions(changes: Changes, name: str, old: Sequence[Source], new: Sequence[Source]) -> None:
    """Add an event for each source that differs."""
    previous = {fold(source["Name"]): source for source in old}
    for source in new:
        if previous.pop(fold(source["Name"]), None) != source:
            changes.records.append(("intention", SET, source["Name"], name, source["Action"] == "allow"))
    changes.records.extend(("intention", DELETE, source["Name"], name) for source in previous.values())


class ConfigEntries:
    """Entries by kind and folded name. `changed` is the index of the last change or removal."""

    def __init__(self, changed: int = 1, rows: Iterable[ConfigEntry] = ()) -> None:
        self.changed = changed
        self.entries: SizedDict[tuple[str, str], ConfigEntry] = SizedDict()
        self.restore(rows)

    def restore(self, rows: Iterable[ConfigEntry]) -> None:
        """Add entries of a snapshot."""
        self.entries.put_all(((row.kind, fold(row.name)), row) for row in rows)

    def set(self, changes: Changes, command: ConfigSet) -> bool:
        """Store an entry. Return False if `cas` does not match. Storing an equal entry again counts as a change."""
        given = command.entry
        key = given.kind, fold(given.name)
        old = self.entries.get(key)
        if command.cas is not None and command.cas != (0 if old is None else old.modify_index):
            return False
        created = changes.index if old is None else old.create_index
        self.entries[key] = replace(given, create_index=created, modify_index=changes.index)
        self._touch(changes, SET, given)
        if given.kind == INTENTIONS:
            _record_intentions(changes, given.name, sources_of(old), sources_of(given))
        return True

    def delete(self, changes: Changes, command: ConfigDelete) -> bool:
        """Remove an entry. Return False if `cas` does not match. An absent entry counts as removed."""
        key = command.kind, fold(command.name)
        old = self.entries.get(key)
        if command.cas is not None and (old is None or old.modify_index != command.cas):
            return False
        if old is not None:
            del self.entries[key]
            self._touch(changes, DELETE, old)
            if old.kind == INTENTIONS:
                _record_intentions(changes, old.name, sources_of(old), ())
        return True

    def set_intention(self, changes: Changes, command: IntentionSet) -> str:
        entry = self.get(INTENTIONS, command.destination)
        new = cast("Source", command.source)
        same_name = find_source(entry, new["Name"])
        legacy_id = new.get("LegacyID")
        old = find_source(entry, command.replaces) if command.replaces else None if legacy_id else same_name
        check_cas(command.cas, None if old is None else entry)
        if command.replaces and (old is None or old.get("LegacyID") != legacy_id):
            raise Refused(500, f"Cannot modify non-existent intention: '{legacy_id or command.replaces}'")
        if same_name is not None and same_name is not old:
            names = f"default/{same_name['Name']} => default/{command.destination}"
            raise Refused(500, f"duplicate intention found: {same_name['Action'].upper()} {names}")
        if old is None and len(sources_of(entry)) >= SOURCES_MAX:
            raise Refused(
                400, f"Too many Sources for one destination (limit: {SOURCES_MAX}). Delete some first."
            )
        new = {**{name: value for name, value in (old or {}).items() if name.startswith("Legacy")}, **new}
        if entry is None:
            self.set(changes, ConfigSet(ConfigEntry(INTENTIONS, command.destination, {"Sources": [new]})))
        else:
            self._swap_source(changes, entry, [old] if old else [], [new])
        return str(new.get("LegacyID", ""))

    def delete_intention(self, changes: Changes, command: IntentionDelete) -> bool:
        entry = self.get(INTENTIONS, command.destination)
        old = find_source(entry, command.source)
        check_cas(command.cas, None if old is None else entry)
        if entry is None or old is None or command.legacy_id not in ("", old.get("LegacyID")):
            return False
        if len(sources_of(entry)) == 1 and MODE not in entry.body:
            return self.delete(changes, ConfigDelete(INTENTIONS, entry.name))
        self._swap_source(changes, entry, [old], [])
        return True

    def _swap_source(
        self, changes: Changes, entry: ConfigEntry, old: list[Source], new: list[Source]
    ) -> None:
        """Replace at most one source with at most one. Measuring all the others again would take milliseconds."""
        sources = list(sources_of(entry))
        position = sources.index(old[0]) if old else len(sources)
        sources[position : position + 1] = new
        sources.sort(key=lambda source: source["Name"] == "*")
        changed = replace(entry, body={**entry.body, "Sources": sources}, modify_index=changes.index)
        self.entries.put_grown((INTENTIONS, fold(entry.name)), changed, replacement_growth(new, old))
        self._touch(changes, SET, entry)
        _record_intentions(changes, entry.name, old, new)

    def _touch(self, changes: Changes, action: str, entry: ConfigEntry) -> None:
        changes.records.append(("config", action, entry.kind, entry.name))
        self.changed = changes.index
        changes.touch(CONFIG)

    def get(self, kind: str, name: str) -> ConfigEntry | None:
        return self.entries.get((kind, fold(name)))

    def rows(self, kind: str = "") -> list[ConfigEntry]:
        """Return all entries, or those of one kind, by kind and name, as a new list."""
        return [self.entries[key] for key in sorted(self.entries) if kind in ("", key[0])]


class ConfigGet(FeatureQuery[ConfigEntries, ConfigEntry | None], frozen=True):
    """One configuration entry, or None; the index is that of the table."""

    kind: str
    name: str

    def read(self, table: ConfigEntries) -> QueryResult[ConfigEntry | None]:
        return QueryResult(table.changed, table.get(self.kind, self.name))


class ConfigList(FeatureQuery[ConfigEntries, tuple[ConfigEntry, ...]], frozen=True):
    """The configuration entries of a kind, or all for "", by kind and name."""

    kind: str

    def read(self, table: ConfigEntries) -> QueryResult[tuple[ConfigEntry, ...]]:
        return QueryResult(table.changed, tuple(table.rows(self.kind)))


class IntentionEntries(FeatureQuery[ConfigEntries, tuple[ConfigEntry, ...]], frozen=True):
    """The `service-intentions` entries of these folded names, or all by name. ACLs filter them source by source."""

    destinations: tuple[str, ...] = ()

    def read(self, table: ConfigEntries) -> QueryResult[tuple[ConfigEntry, ...]]:
        entries = [table.get(INTENTIONS, name) for name in self.destinations] or table.rows(INTENTIONS)
        return QueryResult(table.changed, tuple(filter(None, entries)))


def _intention_growth(table: ConfigEntries, command: IntentionSet) -> int:
    entry = table.get(INTENTIONS, command.destination)
    old = find_source(entry, command.replaces or str(command.source["Name"]))
    return replacement_growth(command.source, old)


def _growth(table: ConfigEntries, command: ConfigSet) -> int:
    return replacement_growth(command.entry, table.get(command.entry.kind, command.entry.name))


def _needed_levels(table: ConfigEntries) -> Iterable[tuple[str, int]]:
    return {needed for entry in table.rows(INTENTIONS) for needed in ConfigSet(entry).needed_levels()}


FEATURE: Final = Feature[ConfigEntries](
    name="config",
    empty=ConfigEntries,
    commands={
        ConfigSet: CommandHandler(ConfigEntries.set, _growth),
        ConfigDelete: CommandHandler(ConfigEntries.delete, growth=None),
        IntentionSet: CommandHandler(ConfigEntries.set_intention, _intention_growth),
        IntentionDelete: CommandHandler(ConfigEntries.delete_intention, growth=None),
    },
    topic=CONFIG,
    needed_levels=_needed_levels,
    queries=(ConfigGet, ConfigList, IntentionEntries),
    sections=(record_section(11, ConfigEntry, "entries", ConfigEntries.restore),),
    counters=(HeaderCounter(11, "changed"),),
    events=(("config", ("ConfigKind", "Name")), ("intention", ("Source", "Destination", "Allowed"))),
)
