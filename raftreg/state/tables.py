"""The tables that make up a state."""

from typing import TYPE_CHECKING

from msgspec import field

from raftreg.state.acl import AclTable
from raftreg.state.autopilot import AutopilotTable
from raftreg.state.catalog import Catalog, Counters
from raftreg.state.config_entries import ConfigEntries
from raftreg.state.coordinates import Coordinates
from raftreg.state.departures import Departures
from raftreg.state.events import Events
from raftreg.state.kv import KVTable
from raftreg.state.prepared import PreparedTable
from raftreg.state.results import Results
from raftreg.state.sessions import SessionTable
from raftreg.state.times import Times
from raftreg.state.tombstones import TOMBSTONE_BYTES_MAX, Tombstones
from raftreg.structs import FrozenStruct
from raftreg.versions import BOUNDED_TOMBSTONES

if TYPE_CHECKING:
    from raftreg.state.machine import State


class Limits(FrozenStruct, frozen=True):
    """How many results and tombstones the state keeps."""

    results_max: int
    tombstones_max: int


class Core(FrozenStruct, frozen=True):
    """The tables that locks and transactions use together: a rule that changes one may have to change another."""

    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    prepared: PreparedTable


class Tables(FrozenStruct, frozen=True):
    """The tables, and the number of the last command.

    `collected` has the parts of an unfinished restore, in raw form.
    """

    index: int
    kv: KVTable
    catalog: Catalog
    sessions: SessionTable
    results: Results
    events: Events
    config: ConfigEntries
    coordinates: Coordinates
    autopilot: AutopilotTable
    prepared: PreparedTable
    acl: AclTable
    collected: "CollectedParts | None" = None
    level: int = 1  # see `raftreg.versions`
    times: Times = field(default_factory=Times)
    departures: Departures = field(default_factory=Departures)


class CollectedParts(FrozenStruct, frozen=True):
    """The parts of a dump that a restore has brought so far. `index` is the first index of the restored state."""

    id: str
    index: int
    chunks: tuple[bytes, ...]


def size_of(tables: "Tables | State") -> int:
    """Return the estimated bytes of all records. Tables with a fixed maximum size do not count."""
    acl, sessions = tables.acl, tables.sessions
    return (
        tables.kv.entries.size_bytes
        + tables.catalog.size_bytes
        + sessions.sessions.size_bytes
        + sessions.delay_bytes
        + tables.prepared.queries.size_bytes
        + tables.config.entries.size_bytes
        + tables.coordinates.places.size_bytes
        + acl.tokens.size_bytes
        + acl.policies.size_bytes
        + acl.roles.size_bytes
        + acl.logins.methods.size_bytes
        + acl.logins.rules.size_bytes
    )


def bound_tombstones(core: Core, level: int) -> None:
    """Limit the bytes of tombstones if the feature level allows it. All members must drop the same ones."""
    if level >= BOUNDED_TOMBSTONES:
        for gone in (core.kv.gone, core.catalog.nodes_gone, core.catalog.services_gone):
            gone.bytes_max = TOMBSTONE_BYTES_MAX


def empty(limits: Limits) -> Tables:
    """Return the state before the first command."""
    gone = Tombstones(limits.tombstones_max), Tombstones(limits.tombstones_max)
    kv = KVTable(Tombstones(limits.tombstones_max))
    return Tables(
        index=1,
        kv=kv,
        catalog=Catalog(*gone, Counters()),
        sessions=SessionTable(),
        results=Results(limits.results_max),
        events=Events(),
        config=ConfigEntries(),
        coordinates=Coordinates(),
        autopilot=AutopilotTable(),
        prepared=PreparedTable(),
        acl=AclTable(),
    )
