"""The tables that make up a state, and the snapshot sections and header counters of the core tables.

Keys, catalog and sessions depend on each other and are the hot path, so they are not declared as features.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from raftreg.model import Check, KVEntry, Node, Service, Session
from raftreg.state.catalog import Catalog, Counters
from raftreg.state.changes import fold
from raftreg.state.codec import raw, shape_of, text, unsigned
from raftreg.state.commands import Result
from raftreg.state.configuration.history import HistoryTable
from raftreg.state.configuration.rollouts import RolloutTable
from raftreg.state.configuration.rules import RuleTable
from raftreg.state.feature import FEATURES
from raftreg.state.features.acl import AclTable
from raftreg.state.features.autopilot import AutopilotTable
from raftreg.state.features.config_entries import ConfigEntries
from raftreg.state.features.coordinates import Coordinates
from raftreg.state.features.events import Events
from raftreg.state.features.mesh_ca import MeshCaTable
from raftreg.state.features.prepared_queries import PreparedTable
from raftreg.state.index_times import Times
from raftreg.state.kv import KVTable
from raftreg.state.ordered_table import sorted_pairs_of
from raftreg.state.removed_hosts import Departures
from raftreg.state.results import Results
from raftreg.state.sections import (
    LAYOUT,
    HeaderCounter,
    Rows,
    SnapshotSection,
    parse_records,
    parse_tuples,
    record_section,
)
from raftreg.state.sessions import LockDelay, SessionTable
from raftreg.state.tombstones import TOMBSTONE_BYTES_MAX, Tombstones
from raftreg.state.wire import result_from_row, result_row
from raftreg.structs import FrozenStruct
from raftreg.versions import BOUNDED_TOMBSTONES

_CORE_NAMES: Final = ("index", "kv", "catalog", "sessions", "results", "level", "times", "departures")


class Limits(FrozenStruct, frozen=True):
    """How many results and tombstones the state keeps."""

    results_max: int
    tombstones_max: int


class Core(FrozenStruct, frozen=True):
    """The tables that locks and transactions use together, because a change to one may require a change to another."""

    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    prepared: PreparedTable


class CollectedParts(FrozenStruct, frozen=True):
    """The snapshot chunks that a restore has collected so far. `index` is the restore index."""

    id: str
    index: int
    chunks: tuple[bytes, ...]


class StateTables:
    """All tables. That of a feature is the attribute with its name; annotating it here is only for type checking."""

    index: int  # of the last applied command
    level: int  # see `raftreg.versions`
    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    results: Results
    times: Times
    departures: Departures
    collected: CollectedParts | None = None  # an unfinished restore, on its way into or out of a snapshot

    acl: AclTable
    autopilot: AutopilotTable
    config: ConfigEntries
    coordinates: Coordinates
    events: Events
    kv_history: HistoryTable
    kv_rollouts: RolloutTable
    kv_rules: RuleTable
    mesh_ca: MeshCaTable
    prepared: PreparedTable

    def take(self, other: "StateTables", keep: Container[str] = ()) -> None:
        """Use the tables of `other` without copying them, except for those named in `keep`."""
        for name in (*_CORE_NAMES, *(feature.name for feature in FEATURES)):
            if name not in keep:
                setattr(self, name, getattr(other, name))


class SnapshotSource(StateTables):
    """What the sections copy from. Four of them share `hosts`, so that the event loop visits each node only once."""

    def __init__(self, tables: StateTables) -> None:
        self.take(tables)
        self.collected = tables.collected
        self.hosts = [host.hold() for host in tables.catalog.all_hosts()]


def empty(limits: Limits) -> StateTables:
    """Return the state before the first command."""
    tables = StateTables()
    tables.index = tables.level = 1
    tables.kv = KVTable(Tombstones(limits.tombstones_max))
    tables.catalog = Catalog(Tombstones(limits.tombstones_max), Tombstones(limits.tombstones_max), Counters())
    tables.sessions = SessionTable()
    tables.results = Results(limits.results_max)
    tables.times = Times()
    tables.departures = Departures()
    for feature in FEATURES:
        setattr(tables, feature.name, feature.empty())
    return tables


def size_of(tables: StateTables) -> int:
    """Return the estimated bytes of all records. Tables with a fixed maximum size do not count."""
    return LAYOUT.size_of(tables)


def bound_tombstones(core: Core, level: int) -> None:
    """Limit the bytes of tombstones if the feature level allows it. All members must drop the same ones."""
    if level >= BOUNDED_TOMBSTONES:
        for gone in (core.kv.tombstones, core.catalog.nodes_gone, core.catalog.services_gone):
            gone.bytes_max = TOMBSTONE_BYTES_MAX


def finish_loading(tables: StateTables) -> None:
    """Complete the tables after the last row of a snapshot. Raises ValueError if they contradict each other."""
    tables.kv.locks_changed = tables.kv.changed
    tables.catalog.check_indexes()
    if not tables.kv.held.keys() <= tables.sessions.sessions.keys():
        raise ValueError("a key is locked by a session that is not there")
    for feature in FEATURES:
        if feature.after_load is not None:
            feature.after_load(feature.table(tables))


def _entry_rows(blocks: list[Sequence[KVEntry]]) -> Iterator[Any]:
    """Release each block after its last row: after a restore, the snapshot may be their only owner."""
    blocks.reverse()
    while blocks:
        yield from map(shape_of(KVEntry).row, blocks.pop())


def _tombstones(number: int, path: str) -> SnapshotSection:
    """A restore skips them, because the floor rises above all of them."""
    table = attrgetter(path)
    return SnapshotSection(
        number,
        copy=lambda source: table(source).hold(),
        parse=parse_tuples(raw, unsigned),
        load=lambda tables, rows: table(tables).restore(rows),
        is_restored=False,
    )


def _indexes(number: int, path: str) -> SnapshotSection:
    table = attrgetter(path)
    return SnapshotSection(
        number,
        copy=lambda source: sorted_pairs_of(table(source)),
        parse=parse_tuples(text, unsigned, ends_with_index=True),
        load=lambda tables, rows: table(tables).update(rows),
    )


def _parse_results(rows: Rows, restore_index: int | None) -> Iterator[tuple[bytes, Result]]:
    for row in rows:
        if type(row) is not list or not row:
            raise ValueError("not a result")
        yield raw(row[0]), result_from_row(row[1:])


def _restore_chunk_rows(collected: CollectedParts | None) -> Iterator[tuple[str, bytes, int]]:
    if collected is not None:
        yield collected.id, b"", collected.index
        for chunk in collected.chunks:
            yield "", chunk, 0


def _load_restore_chunks(tables: StateTables, rows: Rows) -> None:
    for restore_id, chunk, index in rows:
        if tables.collected is None:
            tables.collected = CollectedParts(restore_id, index, ())
        else:
            tables.collected = replace(tables.collected, chunks=(*tables.collected.chunks, chunk))


def _check_time_rows(source: SnapshotSource) -> Iterator[tuple[str, str, int]]:
    return ((fold(node.name), one, since[one]) for node, _, _, since in source.hosts for one in sorted(since))


def _load_check_times(tables: StateTables, rows: Rows) -> None:
    for node, check_id, time in rows:
        host = tables.catalog.hosts.get(node)
        if host is None or check_id not in host.checks:
            raise ValueError("a time belongs to a check that is not there")
        host.note_since(check_id, time)


def _lock_time_rows(held: Iterable[dict[bytes, tuple[int, int] | None]]) -> Iterator[tuple[bytes, int, int]]:
    yield from sorted((name, *when) for names in held for name, when in names.items() if when is not None)


def _load_lock_times(tables: StateTables, rows: Rows) -> None:
    for name, index, time in rows:
        entry = tables.kv.entries.get(name)
        if entry is None or entry.session is None:
            raise ValueError("a time belongs to a lock that is not there")
        tables.kv.held[entry.session][name] = index, time


# The gaps in the numbers belong to features.
_SECTIONS: Final = (
    SnapshotSection(
        0,
        copy=lambda source: _entry_rows(list(source.kv.under("").rows.lists)),
        parse=parse_records(KVEntry),
        load=lambda tables, rows: tables.kv.restore(rows),
        count=lambda tables: len(tables.kv.entries),
        size="kv.entries.size_bytes",
    ),
    _tombstones(1, "kv.tombstones"),
    SnapshotSection(
        2,
        copy=lambda source: map(shape_of(Node).row, (host[0] for host in source.hosts)),
        parse=parse_records(Node),
        load=lambda tables, rows: tables.catalog.restore(nodes=rows),
        count=lambda tables: len(tables.catalog.hosts),
        size="catalog.size_bytes",  # includes services and checks
    ),
    SnapshotSection(
        3,
        copy=lambda source: map(shape_of(Service).row, (one for host in source.hosts for one in host[1])),
        parse=parse_records(Service),
        load=lambda tables, rows: tables.catalog.restore(services=rows),
        count=lambda tables: sum(len(host.services) for host in tables.catalog.hosts.values()),
    ),
    SnapshotSection(
        4,
        copy=lambda source: map(shape_of(Check).row, (one for host in source.hosts for one in host[2])),
        parse=parse_records(Check),
        load=lambda tables, rows: tables.catalog.restore(checks=rows),
        count=lambda tables: sum(len(host.checks) for host in tables.catalog.hosts.values()),
    ),
    _indexes(5, "catalog.node_indexes"),
    _tombstones(6, "catalog.nodes_gone"),
    _indexes(7, "catalog.service_indexes"),
    _tombstones(8, "catalog.services_gone"),
    SnapshotSection(
        9,
        copy=lambda source: ((request, *result_row(result)) for request, result in source.results.copy()),
        parse=_parse_results,
        load=lambda tables, rows: tables.results.restore(rows),
        in_backup=False,
    ),
    SnapshotSection(
        14,
        copy=lambda source: _restore_chunk_rows(source.collected),
        parse=parse_tuples(text, raw, unsigned),
        load=_load_restore_chunks,
        in_backup=False,
    ),
    record_section(15, Session, "sessions.sessions", lambda tables, rows: tables.sessions.restore(rows)),
    # A restore raises the index of a lock delay, so that it is not confused with one that ended before.
    SnapshotSection(
        16,
        copy=lambda source: (
            (key, one.delay_ns, one.index) for key, one in sorted_pairs_of(source.sessions.delays)
        ),
        parse=parse_tuples(raw, unsigned, unsigned, ends_with_index=True),
        load=lambda tables, rows: tables.sessions.restore_delays(
            (row[0], LockDelay(*row[1:])) for row in rows
        ),
        size="sessions.delay_bytes",
    ),
    SnapshotSection(
        23,
        copy=lambda source: source.times.pairs(),
        parse=parse_tuples(unsigned, unsigned),
        load=lambda tables, rows: tables.times.restore(rows),
        in_backup=False,
    ),
    SnapshotSection(
        24, _check_time_rows, parse_tuples(text, text, unsigned), _load_check_times, in_backup=False
    ),
    SnapshotSection(
        25,
        copy=lambda source: _lock_time_rows([names.copy() for names in source.kv.held.values()]),
        parse=parse_tuples(raw, unsigned, unsigned),
        load=_load_lock_times,
        in_backup=False,
    ),
    SnapshotSection(
        26,
        copy=lambda source: source.departures.hold(),
        parse=parse_tuples(raw, raw),
        load=lambda tables, rows: tables.departures.restore(rows),
        in_backup=False,
    ),
)
_COUNTERS: Final = (
    HeaderCounter(0, "index"),
    HeaderCounter(1, "kv.changed"),
    HeaderCounter(2, "kv.tombstones.floor", default=0),
    HeaderCounter(3, "catalog.counters.nodes"),
    HeaderCounter(4, "catalog.counters.services"),
    HeaderCounter(5, "catalog.counters.checks"),
    HeaderCounter(6, "catalog.nodes_gone.floor", default=0),
    HeaderCounter(7, "catalog.services_gone.floor", default=0),
    HeaderCounter(8, "results.floor", default=0, in_backup=False),
    HeaderCounter(13, "sessions.changed"),
    HeaderCounter(14, "sessions.keeper", default=0),
    HeaderCounter(15, "sessions.delays_changed"),
    HeaderCounter(17, "level", on_restore="keep", in_backup=False),
    HeaderCounter(22, "times.now", default=0, on_restore="keep", in_backup=False),
)
LAYOUT.add(_SECTIONS, _COUNTERS)
