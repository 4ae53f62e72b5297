"""The declaration of a replicated feature: its table, commands, queries, snapshot sections and events.

The state machine, the snapshot code and the storage quota know features only through these declarations. Permissions
are not part of them, so that `raftreg.access` shows all rules in one place. See "How to add a replicated feature" in
docs/internals.md.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Generic, Protocol, TypeVar

from msgspec.structs import replace

from raftreg.state.catalog import Catalog
from raftreg.state.changes import FIELDS, Changes, Topic
from raftreg.state.commands import Command, RestoreCommit
from raftreg.state.kv import KVTable
from raftreg.state.query_base import FeatureQuery
from raftreg.state.sections import LAYOUT, HeaderCounter, SnapshotSection
from raftreg.state.sessions import SessionTable
from raftreg.structs import FrozenStruct

Table = TypeVar("Table")


class CoreTables(Protocol):
    """The tables that a feature may read besides its own."""

    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    level: int


class CommandHandler(FrozenStruct, Generic[Table], frozen=True):
    """How a feature applies one type of command."""

    # Gets the table, the `Changes` and the command. Returns the result, or raises Refused before changing anything.
    apply: Callable[..., object]
    # Estimates the bytes that the command would add, for the storage quota. None if it cannot grow the state.
    growth: Callable[[Table, Any], int] | None
    # Selects a fourth argument for `apply`.
    reads: Callable[[CoreTables], object] | None = None


class Feature(FrozenStruct, Generic[Table], frozen=True):
    """Everything that makes one table part of the replicated state."""

    name: str  # the attribute of `State` that holds the table
    empty: Callable[[], Table]
    commands: Mapping[type[Command], CommandHandler[Table]]
    topic: Topic  # what its queries wait on
    queries: tuple[type[FeatureQuery[Table, Any]], ...]
    sections: tuple[SnapshotSection, ...]
    counters: tuple[HeaderCounter, ...] = ()
    # The kinds of its `Changes.records`, each with the field names for the event stream.
    events: tuple[tuple[str, tuple[str, ...]], ...] = ()
    # Runs after every successful command of any type, so it must be fast.
    after_command: Callable[[Table, Changes, CoreTables], None] | None = None
    # Runs when a snapshot is completely loaded. Raises ValueError if the table is inconsistent.
    after_load: Callable[[Table], None] | None = None
    # If False, backups omit the table and a restore keeps the current one.
    in_backup: bool = True
    # Combines the current table and that of the backup. By default the backup's table replaces the current one.
    on_restore: Callable[[Table, Table, RestoreCommit], Table] | None = None
    # Names the contents that need a feature level above 1. A cluster below that level rejects the backup.
    needed_levels: Callable[[Table], Iterable[tuple[str, int]]] = lambda table: ()
    # Runs when a restore has replaced the state. Gets the index of the backup, and that of the restore.
    after_restore: Callable[[Table, CoreTables, int, int], None] | None = None

    def table(self, state: object) -> Table:
        table: Table = getattr(state, self.name)
        return table


FEATURES: Final[list[Feature[Any]]] = []
HANDLERS: Final[dict[type, tuple[str, CommandHandler[Any]]]] = {}  # each with the name of its feature
# For features that change other tables too. Both get the whole `State`. A check may reject a core command.
CROSS_TABLE_HANDLERS: Final[dict[type, Callable[[Any, Changes, Any], object]]] = {}
COMMAND_CHECKS: Final[dict[type, Callable[[Any, Any], None]]] = {}


def add_feature(feature: Feature[Any]) -> None:
    """Make a feature part of every `State` that is created from now on. Raises ValueError for a faulty declaration."""
    name = feature.name
    if any(name == other.name for other in FEATURES):
        raise ValueError(f"the feature {name} is declared twice")
    for section in feature.sections:
        if not section.size and not section.rows_max:
            raise ValueError(
                f"snapshot section {section.number} could grow without limit: give it size or rows_max"
            )
    LAYOUT.add(
        [
            replace(one, feature=name, size=one.size and f"{name}.{one.size}", in_backup=feature.in_backup)
            for one in feature.sections
        ],
        [replace(one, path=f"{name}.{one.path}", in_backup=feature.in_backup) for one in feature.counters],
    )
    FEATURES.append(feature)
    HANDLERS.update({kind: (name, handler) for kind, handler in feature.commands.items()})
    FIELDS.update(feature.events)
    for query in feature.queries:
        query.feature_name = name
        query.topic = feature.topic
