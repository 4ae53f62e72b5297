"""Network coordinates (`/v1/coordinate`), stored as the nodes sent them."""

from collections.abc import Container, Iterable
from typing import Final

from raftreg.model import Coordinate
from raftreg.state.changes import Changes, Topic, fold
from raftreg.state.commands import Command, command_type
from raftreg.state.feature import CommandHandler, CoreTables, Feature
from raftreg.state.query_base import CacheableQuery, FeatureQuery, QueryResult
from raftreg.state.sections import HeaderCounter, record_section
from raftreg.state.sizes import SizedDict, replacement_growth

COORDINATES: Final[Topic] = ("coordinates", "")
Place = tuple[str, str]  # folded node name, segment


@command_type(10)
class CoordinatesUpdate(Command, frozen=True):
    """Set coordinates, ignoring those of unknown nodes. Result: int, how many were set."""

    coordinates: tuple[Coordinate, ...]


class Coordinates:
    """One coordinate per node and segment. `changed` is the index of the last change."""

    def __init__(self, changed: int = 1, rows: Iterable[Coordinate] = ()) -> None:
        self.changed = changed
        self.places: SizedDict[Place, Coordinate] = SizedDict()
        self._segments: dict[str, set[str]] = {}  # by folded node name
        self.restore(rows)

    def restore(self, rows: Iterable[Coordinate]) -> None:
        """Add or replace coordinates, without touching the index."""
        for row in rows:
            self.places[fold(row.node), row.segment] = row
            self._segments.setdefault(fold(row.node), set()).add(row.segment)

    def update(self, changes: Changes, command: CoordinatesUpdate, nodes: Container[str]) -> int:
        """Set the coordinates of existing nodes. Return how many were set."""
        valid = [row for row in command.coordinates if fold(row.node) in nodes]
        self.restore(valid)
        if valid:
            self._touch(changes)
        return len(valid)

    def forget(self, changes: Changes, node: str) -> None:
        name = fold(node)
        gone = self._segments.pop(name, ())
        for segment in gone:
            del self.places[name, segment]
        if gone:
            self._touch(changes)

    def _touch(self, changes: Changes) -> None:
        self.changed = changes.index
        changes.touch(COORDINATES)

    def of(self, node: str) -> list[Coordinate]:
        name = fold(node)
        return [self.places[name, segment] for segment in sorted(self._segments.get(name, ()))]

    def rows(self) -> list[Coordinate]:
        """Return all coordinates, by node and segment, as a new list."""
        return [self.places[place] for place in sorted(self.places)]


class AllCoordinates(FeatureQuery[Coordinates, tuple[Coordinate, ...]], CacheableQuery, frozen=True):
    """The network coordinates of all nodes, by node and segment."""

    def index(self, state: object) -> int:
        return FEATURE.table(state).changed

    def read(self, table: Coordinates) -> QueryResult[tuple[Coordinate, ...]]:
        return QueryResult(table.changed, tuple(table.rows()))


class NodeCoordinates(FeatureQuery[Coordinates, tuple[Coordinate, ...]], frozen=True):
    """The coordinates of one node, by segment; the index is that of the table."""

    node: str

    def read(self, table: Coordinates) -> QueryResult[tuple[Coordinate, ...]]:
        return QueryResult(table.changed, tuple(table.of(self.node)))


def _growth(table: Coordinates, command: CoordinatesUpdate) -> int:
    places = table.places
    return sum(
        replacement_growth(row, places.get((fold(row.node), row.segment))) for row in command.coordinates
    )


def _forget_removed_nodes(table: Coordinates, changes: Changes, core: CoreTables) -> None:
    for name in changes.gone:
        if name not in core.catalog.hosts:
            table.forget(changes, name)


FEATURE: Final = Feature[Coordinates](
    name="coordinates",
    empty=Coordinates,
    commands={
        CoordinatesUpdate: CommandHandler(Coordinates.update, _growth, reads=lambda core: core.catalog.hosts)
    },
    topic=COORDINATES,
    queries=(AllCoordinates, NodeCoordinates),
    sections=(record_section(12, Coordinate, "places", Coordinates.restore),),
    counters=(HeaderCounter(12, "changed"),),
    after_command=_forget_removed_nodes,
)
