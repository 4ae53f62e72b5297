"""/v1/agent/health: service health as an HTTP status code, for load balancers and scripts."""

from collections.abc import Iterable
from typing import Final

from raftreg.agent.registration import catch_up
from raftreg.api.callers import source_address
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.host_view import own_instances, with_given_ids
from raftreg.api.endpoints.agent.records import as_called, find_service
from raftreg.api.responses import json_response, local_rows_response
from raftreg.api.schema.encode import Json, agent_health_check_json, agent_service_json
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, encode_path
from raftreg.model import SERF_HEALTH, Check
from raftreg.model.instances import (
    NOMAD_PREFIX,
    SERVICE_MAINTENANCE,
    Instance,
    host_of,
    is_machine_maintenance,
    service_source,
    without_origin,
)
from raftreg.runtime.event_loop import paced
from raftreg.state.catalog_indexes import MARK
from raftreg.state.queries import InstanceById, ServiceHealth

_STATUS_CODES = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}
_SEVERITY = ("passing", "warning", "critical", "maintenance")
_INSTANCES_AT_ONCE: Final = 500  # instances per event loop iteration


async def get_by_id(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/health/service/id/ID: 200 passing, 429 warning, 503 critical or in maintenance, 404 unknown."""
    if not request.rest:
        raise Refused(500, "Bad request: Missing serviceID")
    await catch_up(context)
    service = find_service(context, request, request.rest)
    found = context.registry.local(InstanceById(service.node, service.id)).value if service else None
    if found is None:
        absent = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
        text = f"ServiceId {request.rest} not found"
        response = json_response(text if _wants_text(request) else absent, status=404)
        if request.advice:
            context.hints.give(request, response, "proxy", request.advice)
        return _with_reason(response, f"ServiceId {encode_path(request.rest)} not found")
    _, service, checks = found
    status = aggregated_status(checks)
    if _wants_text(request):
        return _with_reason(_text(_STATUS_CODES[status], status), status)
    body = _health_json(context, found, use_given_ids=MARK not in request.rest or service.id != request.rest)
    body["Service"] = agent_service_json(as_called(service, request.rest), context.datacenter)
    response = json_response(body, status=_STATUS_CODES[status], pretty="pretty" in request.query)
    return _with_reason(response, status)


async def get_by_name(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/health/service/name/NAME: report the worst status among the client host's instances.

    Status codes are as in `get_by_id`. With agent-view = node, it falls back to the instances of all nodes.
    """
    if not request.rest:
        raise Refused(500, "Bad request: Missing service Name")
    await catch_up(context)
    source = source_address(context, request)
    found = await _instances(context, source, request.rest)
    worst = await _worst(found)
    if not found:
        response = json_response([], status=404)
        if _wants_text(request):
            response = _text(404, f"ServiceName {request.rest} Not Found")
        return _with_reason(response, f"ServiceName {encode_path(request.rest)} Not Found")
    if _wants_text(request):
        return _with_reason(_text(_STATUS_CODES[worst], worst), worst)
    rows = (_health_json(context, one, use_given_ids=service_source(one[1]) == source != "") for one in found)
    response = local_rows_response(rows, pretty="pretty" in request.query)
    response.status = _STATUS_CODES[worst]
    return _with_reason(response, worst)


async def _instances(context: ApiContext, source: str, name: str) -> list[Instance]:
    """Return the instances of a service that are visible to the host `source` (see `host_view`)."""
    find = own_instances if context.agent_view == "host" else _node_instances
    found = await find(context, source, name)
    if found:
        context.registry.require("service", "read", name)
    return found


async def _node_instances(context: ApiContext, source: str, name: str) -> list[Instance]:
    """Return the instances registered by `source` or on this node. If there are none, return the other nodes'."""
    node = context.node_name.lower()
    here = list[Instance]()
    elsewhere = list[Instance]()
    async for instance in paced(context.registry.whole.local(ServiceHealth(name)).value, _INSTANCES_AT_ONCE):
        service = instance[1]
        if service.name != name:
            continue
        if source and service_source(service) == source:
            here.append(instance)
        elif not service.id.startswith(NOMAD_PREFIX):
            (here if instance[0].name.lower() == node else elsewhere).append(instance)
    return here or elsewhere


async def _worst(instances: Iterable[Instance]) -> str:
    worst = 0
    async for _, _, checks in paced(instances, _INSTANCES_AT_ONCE):
        worst = max(worst, _SEVERITY.index(aggregated_status(checks)))
    return _SEVERITY[worst]


def aggregated_status(checks: Iterable[Check]) -> str:
    """Return the worst status among the checks, ignoring serfHealth. Maintenance ranks worse than critical."""
    worst = 0
    for check in checks:
        if is_machine_maintenance(check.id) or check.id.startswith(SERVICE_MAINTENANCE):
            return "maintenance"
        if check.id != SERF_HEALTH:
            status = check.status if check.status in _SEVERITY else "critical"
            worst = max(worst, _SEVERITY.index(status))
    return _SEVERITY[worst]


def _health_json(context: ApiContext, instance: Instance, *, use_given_ids: bool) -> Json:
    node, service, checks = instance
    checks = tuple(
        without_origin(check, node.name)
        if host_of(check) and not context.registry.has_permission("node", "read", check.node)
        else context.check_outputs.newest(check)
        for check in checks
    )
    if use_given_ids:
        _, service, checks = with_given_ids(context, (node, service, checks))
    return {
        "AggregatedStatus": aggregated_status(checks),
        "Service": agent_service_json(service, context.datacenter),
        "Checks": [agent_health_check_json(check) for check in checks if check.id != SERF_HEALTH],
    }


def _wants_text(request: Request) -> bool:
    if request.query.get("format") == "text":
        return True
    return request.headers.get("Accept", "").startswith("text/plain")


def _text(status: int, text: str) -> Response:
    return Response(status, {"Content-Type": "text/plain"}, text.encode("utf-8", "surrogateescape"))


def _with_reason(response: Response, reason: str) -> Response:
    """Repeat the reason in a header, for clients that do not read the body of an error."""
    response.headers["X-Consul-Reason"] = reason
    return response
