"""Maintenance mode for a service or a node, implemented as a critical check."""

from raftreg.agent import registration as agent
from raftreg.agent.maintenance import NO_REASON, set_maintenance
from raftreg.agent.registration import read_barrier
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_bool
from raftreg.api.responses import empty_response
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import Check
from raftreg.model.instances import NODE_MAINTENANCE
from raftreg.state.commands import Deregister, Register
from raftreg.state.queries import CheckById


async def put_service(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/service/maintenance/ID: enable or disable maintenance. Re-enabling keeps the first reason."""
    if not request.rest:
        raise Refused(400, "Missing service ID")
    enable = _parse_enable(request)
    await set_maintenance(HttpCaller(context, request), request.rest, enable, request.query.get("reason"))
    return empty_response()


async def put_node(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/maintenance: turn maintenance on or off for all services that were registered through this node."""
    enable = _parse_enable(request)
    check = Check(
        node=context.node_name,
        id=NODE_MAINTENANCE,
        name="Node Maintenance Mode",
        notes=request.query.get("reason") or NO_REASON.format("node"),
        type="maintenance",
    )
    await read_barrier(context)
    exists = context.registry.whole.local(CheckById(check.node, check.id)).value is not None
    if enable and not exists:
        await agent.register(HttpCaller(context, request), Register(check.node, checks=(check,)))
    elif not enable:
        await write(context, request, Deregister(check.node, check_id=check.id))
    return empty_response()


def _parse_enable(request: Request) -> bool:
    if "enable" not in request.query:
        raise Refused(400, "Missing value for enable")
    text = request.query.get("enable")
    enable = parse_bool(text)
    if enable is None:
        raise Refused(400, f'Invalid value for enable: "{text}"')
    return enable
