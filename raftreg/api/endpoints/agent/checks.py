"""/v1/agent/check: check registration and TTL heartbeats."""

from functools import partial

from msgspec.structs import replace

from raftreg.agent import registration as agent
from raftreg.agent.heartbeats import heartbeat, truncate_output
from raftreg.agent.hosts import has_host_check, place_host_check, remove_namesakes
from raftreg.agent.lookup import is_loopback_alias, unknown_check, vet_check
from raftreg.agent.registration import catch_up, read_barrier, remove_check
from raftreg.api.callers import HttpCaller, is_remote, source_address
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.check_restrictions import refuse_unprobed
from raftreg.api.endpoints.agent.host_view import visible_checks
from raftreg.api.endpoints.agent.records import find_check, find_service, mark_filtered, readable
from raftreg.api.endpoints.agent.remote_registrations import (
    adapt_to_client,
    expects_local_agent,
    hint_at_checks,
    hint_at_node_check,
    registering_client,
    with_source,
)
from raftreg.api.endpoints.agent.scope import instance_machine, requesting_host
from raftreg.api.endpoints.catalog import filtered_item, row_filter
from raftreg.api.filter import FILTER_REFUSED, Filter, FilterError, FilterSyntaxError, selectors
from raftreg.api.hints import quoted
from raftreg.api.request_options import RequestOptions, parse_options
from raftreg.api.responses import empty_response, local_rows_response
from raftreg.api.schema.agent import CHECK_DEFINITION, CHECK_UPDATE, STATUSES, check_of
from raftreg.api.schema.decode import decode_body
from raftreg.api.schema.encode import agent_check_json
from raftreg.checks.localhost import aimed_at, targets_localhost
from raftreg.errors import Refused
from raftreg.http.connection import heartbeat_interval_s
from raftreg.http.large_json import OBJECT
from raftreg.http.message import Request, Response
from raftreg.model import SERF_HEALTH, Check, Service
from raftreg.model.instances import check_source, host_of, service_source
from raftreg.state.catalog_indexes import MARK
from raftreg.state.host import Host
from raftreg.state.host_checks import as_host_check


async def get_checks(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/checks: return the checks visible to the client's host, by ID, with their latest output."""
    options = parse_options(context, request)
    await catch_up(context)
    visible = await visible_checks(context, request)
    checks = readable(context, visible)
    predicate = _check_filter(context, options, is_used=bool(checks))
    rows = (filtered_item(check.id, predicate, agent_check_json(check)) for check in checks)
    response = local_rows_response(rows, frame=OBJECT, pretty=options.pretty)
    return mark_filtered(context, response, hidden=len(visible) - len(checks))


def _check_filter(context: ApiContext, options: RequestOptions, *, is_used: bool) -> Filter | None:
    """Compile the request's filter. As in Consul, an unknown selector is an error only if there are checks.

    Unlike a syntax error, that error lacks the usual filter error prefix.
    """
    try:
        return row_filter(context, options, selectors.CHECK)
    except FilterSyntaxError:
        raise
    except FilterError as error:
        if not is_used:
            return None
        raise Refused(error.status, error.text.removeprefix(FILTER_REFUSED)) from None


async def register(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/register: register a check of a service, of the sender's host or of this node."""
    body = decode_body(request.body, CHECK_DEFINITION)
    check = check_of(body, context.node_name)
    given_id = check.id
    refuse_unprobed(context, request, (check,))
    # A TTL check's Status counts as a heartbeat. "critical" only spells out the initial value of every check.
    sets_status = check.type == "ttl" and check.status != "critical"
    if check.service_id:
        machine = await _localhost_machine(context, request, check)
        attach = partial(_attach_check, context, request, check, machine)
        written = await agent.register_check(
            HttpCaller(context, request), check.service_id, attach, sets_status=sets_status
        )
        if written is None:
            raise Refused(404, f'ServiceID "{check.service_id}" does not exist')
        check = written
    else:
        await catch_up(context)
        check = _machine_check(context, request, with_source(context, request, check, None))
        await agent.write_check(HttpCaller(context, request), check, sets_status=sets_status)
    await remove_namesakes(HttpCaller(context, request), given_id, check)
    response = empty_response()
    if not check.service_id and not host_of(check) and expects_local_agent(context, request):
        hint_at_node_check(context, request, response)
    hint_at_checks(context, request, response, (body,), (check,))
    return response


def _machine_check(context: ApiContext, request: Request, check: Check) -> Check:
    """Return a check without a service as it is stored: for the sender's host, or for this node."""
    address = requesting_host(context, request)
    if not has_host_check(HttpCaller(context, request), check.id):
        return _host_check(context, request, check, address) if address else _node_check(context, check)
    # A second check with this ID would get none of the sender's heartbeats.
    if "node" in request.query:
        raise Refused(409, f"This host has a check {quoted(check.id)}. Deregister it, or choose another ID.")
    return _host_check(context, request, check, source_address(context, request))


def _host_check(context: ApiContext, request: Request, check: Check, address: str) -> Check:
    """Return the check as a host check, on the member that is to store it."""
    if check.id == SERF_HEALTH:
        return check  # The registration rejects this ID.
    check = as_host_check(check, address)
    if is_remote(context, request) or is_loopback_alias(address):
        if check.type == "script":
            raise Refused(400, "Invalid check: a node cannot run a script on another host. Use a TTL check.")
        check = aimed_at(check, address)
    return place_host_check(context, check)


def _node_check(context: ApiContext, check: Check) -> Check:
    """Return the node check, with its source address appended to the ID if another host uses that ID."""
    host = context.registry.state.catalog.host(context.node_name)
    source = check_source(check)
    if host is None or not source:
        return check
    other = host.checks.get(check.id)
    own_id = check.id + MARK + source
    is_taken = other is not None and _registered_by(host, other) not in ("", source)
    return replace(check, id=own_id) if is_taken or own_id in host.checks else check


def _registered_by(host: Host, check: Check) -> str:
    service = host.services.get(check.service_id)
    return check_source(check) or ("" if service is None else service_source(service))


async def _localhost_machine(context: ApiContext, request: Request, check: Check) -> str | None:
    """Return the host that replaces `localhost` in the check of a service, if any."""
    if not targets_localhost(check):
        return None
    await catch_up(context)
    service = find_service(context, request, check.service_id, "write")
    if service is None or not context.registry.has_permission("service", "write", service.name):
        return None
    return await instance_machine(context, request, service)


def _attach_check(
    context: ApiContext, request: Request, check: Check, machine: str | None, service: Service
) -> Check:
    """Attach the check to `service` and to that service's node."""
    there = replace(with_source(context, request, check, service), node=service.node, service_id=service.id)
    return adapt_to_client(registering_client(context, request), service, (there,), machine)[1][0]


async def deregister(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/deregister/ID: remove the check. 404 if no node has it."""
    if not request.rest:
        raise Refused(500, "CheckID missing")
    await read_barrier(context)
    check = find_check(context, request, request.rest, "write")
    vet_check(context, check, request.rest)
    if check is None:
        raise unknown_check(request.rest)
    await remove_check(HttpCaller(context, request), check, request.rest)
    return empty_response()


async def put_pass(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/pass/ID: set a TTL check to passing and reset its TTL."""
    return await _heartbeat(context, request, "passing", request.query.get("note"))


async def put_warn(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/warn/ID: set a TTL check to warning and reset its TTL."""
    return await _heartbeat(context, request, "warning", request.query.get("note"))


async def put_fail(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/fail/ID: set a TTL check to critical."""
    return await _heartbeat(context, request, "critical", request.query.get("note"))


async def put_update(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/check/update/ID: set a TTL check's status and output, and reset its TTL."""
    body = decode_body(request.body, CHECK_UPDATE)
    status = str(body.get("Status", ""))
    if status not in STATUSES:
        raise Refused(400, f"Invalid check status: '{status}'")
    return await _heartbeat(context, request, status, str(body.get("Output", "")))


async def _heartbeat(context: ApiContext, request: Request, status: str, output: str) -> Response:
    output = truncate_output(output)
    interval_s = heartbeat_interval_s(request.connection)
    unchanged = await heartbeat(HttpCaller(context, request), request.rest, status, output, interval_s)
    if unchanged is not None:
        context.check_outputs.note(unchanged, output)
    return empty_response()
