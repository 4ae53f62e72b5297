"""Operations that get a cluster out of trouble."""

from raftreg.api.context import ApiContext
from raftreg.api.request_options import check_datacenter, parse_options
from raftreg.api.responses import json_response
from raftreg.errors import Refused
from raftreg.http.message import Request, Response


async def post_compact(context: ApiContext, request: Request) -> Response:
    """POST /v1/raftreg/compact: compact the data directory of every member. The status is 409 unless all succeed."""
    options = parse_options(context, request)
    check_datacenter(context, options.datacenter)
    if context.compaction is None:
        raise Refused(409, "This node has no data directory to compact.")
    results = await context.compaction.compact_all()
    nodes = [
        {"Node": one.node, "Error": one.error, "BytesBefore": one.bytes_before, "BytesAfter": one.bytes_after}
        for one in results
    ]
    response = json_response({"Nodes": nodes}, pretty=options.pretty)
    if any(one.error for one in results):
        response.status = 409
    return response
