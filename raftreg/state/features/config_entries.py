"""Configuration entries (`/v1/config`), by kind and name. The API validates their content."""

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec.structs import replace

from raftreg.model import ConfigEntry
from raftreg.state.changes import DELETE, SET, Changes, Topic, fold
from raftreg.state.codec import DEPTH_MAX, free
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, Feature
from raftreg.state.query_base import FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, record_section
from raftreg.state.sizes import SizedDict, replacement_growth
from raftreg.structs import LATER
from raftreg.versions import INSTANCES

CONFIG: Final[Topic] = ("config", "")


@command_type(8)
class ConfigSet(Command, frozen=True):
    """Store a configuration entry; with `cas`, only at that modify_index (0: only if absent). Result: bool."""

    entry: ConfigEntry
    cas: int | None = None

    def check_depth(self) -> None:
        free(self.entry.body, DEPTH_MAX)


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
        return True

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


def _growth(table: ConfigEntries, command: ConfigSet) -> int:
    return replacement_growth(command.entry, table.get(command.entry.kind, command.entry.name))


FEATURE: Final = Feature[ConfigEntries](
    name="config",
    empty=ConfigEntries,
    commands={
        ConfigSet: CommandHandler(ConfigEntries.set, _growth),
        ConfigDelete: CommandHandler(ConfigEntries.delete, growth=None),
    },
    topic=CONFIG,
    queries=(ConfigGet, ConfigList),
    sections=(record_section(11, ConfigEntry, "entries", ConfigEntries.restore),),
    counters=(HeaderCounter(11, "changed"),),
    events=(("config", ("ConfigKind", "Name")),),
)
