"""/v1/coordinate: stores and returns network coordinates sent by clients. raftreg does not measure any."""

import math

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.near import DIMENSIONS, all_coordinates, origin
from raftreg.api.registry_calls import read, write
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import (
    empty_response,
    index_headers,
    json_response,
    local_rows_response,
    result_response,
)
from raftreg.api.schema.decode import ANY, FLOAT, PARTITION, STRING, ListOf, Object, decode_body
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import SERVER_SERVICE, Coordinate
from raftreg.state.features.coordinates import AllCoordinates, CoordinatesUpdate, NodeCoordinates
from raftreg.state.queries import ServiceNodes

_COORD = Object(
    "Coordinate", {"Vec": ListOf(FLOAT, "[]float64"), "Error": FLOAT, "Adjustment": FLOAT, "Height": FLOAT}
)
_UPDATE = Object(
    "CoordinateUpdateRequest",
    {
        "Datacenter": STRING,
        "Node": STRING,
        "Segment": STRING,
        "Partition": PARTITION,
        "Coord": _COORD,
        "Token": STRING,
        "WriteRequest": ANY,
    },
)


async def get_datacenters(context: ApiContext, request: Request) -> Response:
    """GET /v1/coordinate/datacenters: return this datacenter, with the nodes of the cluster."""
    found = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    members = sorted({node.name for node, _ in found if context.registry.may("node", "read", node.name)})
    own: Json = {
        "Datacenter": context.datacenter,
        "AreaID": "wan",
        "Coordinates": [_coordinate_json(origin(name), name) for name in members],
    }
    return json_response([own], pretty="pretty" in request.query)


async def get_nodes(context: ApiContext, request: Request) -> Response:
    """GET /v1/coordinate/nodes: return all coordinates of a segment."""
    options = parse_options(context, request)
    segment = request.query.get("segment")
    result = await read(context, options, AllCoordinates())
    # Not cached: the rows include the cluster's own nodes, which the query result does not cover.
    may = context.registry.may
    rows = (
        _coordinate_json(row, row.node)
        for row in all_coordinates(context)
        if row.segment == segment and may("node", "read", row.node)
    )
    response = local_rows_response(rows, pretty=options.pretty)
    response.headers |= index_headers(options, result, effective=False)
    return response


async def get_node(context: ApiContext, request: Request) -> Response:
    """GET /v1/coordinate/node/NODE: return the coordinates of a node, one per segment; 404 if it has none."""
    options = parse_options(context, request)
    name = request.rest
    segment = request.query.get("segment")
    context.registry.require("node", "read", name)
    result = await read(context, options, NodeCoordinates(name))
    rows = list(result.value)
    # The permission may have been lost during the read, which has then filtered out the rows.
    if not rows and _is_member(context, name) and context.registry.has_permission("node", "read", name):
        rows = [origin(name)]
    rows = [row for row in rows if row.segment == segment]
    if not rows:
        return empty_response(404)
    return result_response(
        options,
        result,
        lambda: [_coordinate_json(row, name) for row in rows],
        variant=(name, segment),
        effective=False,
    )


def _is_member(context: ApiContext, name: str) -> bool:
    members = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return any(node.name.lower() == name.lower() for node, _ in members)


async def put_update(context: ApiContext, request: Request) -> Response:
    """PUT /v1/coordinate/update: store the coordinate of a node. An unknown node is ignored."""
    body = decode_body(request.body, _UPDATE)
    check_datacenter(context, str(body.get("Datacenter", "")))
    given = body.get("Coord")
    given = given if isinstance(given, dict) else {}
    vector = tuple(given.get("Vec", ()))
    numbers = {name: float(given.get(name, 0.0)) for name in ("Error", "Adjustment", "Height")}
    if len(vector) != DIMENSIONS or not all(map(math.isfinite, (*vector, *numbers.values()))):
        raise Refused(500, "incompatible coordinate")
    coordinate = Coordinate(
        node=str(body.get("Node", "")),
        segment=str(body.get("Segment", "")),
        vector=vector,
        error=numbers["Error"],
        adjustment=numbers["Adjustment"],
        height=numbers["Height"],
    )
    await write(context, request, CoordinatesUpdate((coordinate,)))
    return empty_response()


def _coordinate_json(coordinate: Coordinate, name: str) -> Json:
    return {
        "Node": name,
        "Segment": coordinate.segment,
        "Coord": {
            "Vec": [_number(value) for value in coordinate.vector],
            "Error": _number(coordinate.error),
            "Adjustment": _number(coordinate.adjustment),
            "Height": _number(coordinate.height),
        },
    }


def _number(value: float) -> float | int:
    """Return whole numbers as int, so that they are encoded without a decimal point, as in Consul."""
    return int(value) if value.is_integer() and abs(value) < 1e15 else value
