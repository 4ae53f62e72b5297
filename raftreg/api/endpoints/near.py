"""`?near`: sorts results by estimated round-trip time from a node, using network coordinates.

The Vivaldi distance is the Euclidean distance plus both heights, plus both adjustments if the sum stays positive. The
sort is stable, and nodes without a coordinate come last. Cluster members without a coordinate are at the origin.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

from raftreg.api.context import LookupContext
from raftreg.http.large_json import LEFT_OUT
from raftreg.http.message import Request
from raftreg.model import SERVER_SERVICE, Coordinate, Node
from raftreg.state.features.coordinates import AllCoordinates
from raftreg.state.queries import ServiceNodes

T = TypeVar("T")

DIMENSIONS = 8
_SORTED_AT_ONCE: Final = 16  # sorting this many rows costs as much as encoding one
_AGENT = "_agent"  # stands for the node that received the request


def origin(node: str) -> Coordinate:
    """Return the initial coordinate of a node without measurements."""
    return Coordinate(node, "", (0.0,) * DIMENSIONS, 1.5, 0.0, 1.0e-5)


def near_parameter(context: LookupContext, request: Request) -> str:
    """Return the node that `near` names, or "" without that parameter."""
    name = request.query.get("near")
    return context.node_name if name == _AGENT else name


def all_coordinates(context: LookupContext) -> list[Coordinate]:
    """Return all coordinates, with those of the cluster's own nodes, by node and segment."""
    return sorted(_coordinates(context), key=lambda coordinate: (coordinate.node.lower(), coordinate.segment))


def _coordinates(context: LookupContext) -> list[Coordinate]:
    stored = context.registry.whole.local(AllCoordinates()).value
    names = {coordinate.node.lower() for coordinate in stored}
    members = {node.name for node, _ in context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value}
    return [*stored, *(origin(name) for name in members if name.lower() not in names)]


def nearest(
    context: LookupContext,
    near: str,
    rows: Iterable[T],
    node_of: Callable[[T], Node],
    shown: Callable[[T], object],
) -> Iterator[object]:
    """Yield `shown(row)` for each row, nearest first. The order is unchanged if `near` has no coordinate.

    LEFT_OUT is yielded while sorting, to spread a large sort over several event loop iterations.
    """
    places = _coordinates_by_node(context) if near else {}
    here = places.get(near.lower())
    if here is None:
        yield from map(shown, rows)
        return
    distances: dict[str, float] = {}
    found: dict[float, list[T]] = {}
    for count, row in enumerate(rows, 1):
        name = node_of(row).name.lower()
        if name not in distances:
            distances[name] = distance(here, places.get(name))
        found.setdefault(distances[name], []).append(row)
        if count % _SORTED_AT_ONCE == 0:
            yield LEFT_OUT
    for each in sorted(found):
        yield from map(shown, found[each])


def _coordinates_by_node(context: LookupContext) -> dict[str, Coordinate]:
    """Return the coordinates outside of segments, by node name in lower case."""
    return {row.node.lower(): row for row in _coordinates(context) if not row.segment}


def near_variant(context: LookupContext, near: str) -> tuple[object, ...]:
    """Return the extra cache key for `near`: the node, and the indexes that affect the sort order."""
    local = context.registry.whole.local
    return (near, local(AllCoordinates()).index, local(ServiceNodes(SERVER_SERVICE)).index) if near else ()


def distance(one: Coordinate, other: Coordinate | None) -> float:
    """Return the round-trip time between the two in seconds; infinite without comparable coordinates."""
    if other is None or len(one.vector) != len(other.vector):
        return math.inf
    raw = math.dist(one.vector, other.vector) + one.height + other.height
    adjusted = raw + one.adjustment + other.adjustment
    return adjusted if adjusted > 0 else raw
