"""/v1/agent/service: service registration through this node, and lookup by ID across all nodes."""

import hashlib
from functools import partial

from raftreg.agent import registration as agent
from raftreg.agent.lookup import unknown_service, vet_service
from raftreg.agent.registration import catch_up, read_barrier, remove_service, reset_check_timers
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.api.endpoints.agent.check_restrictions import refuse_unprobed
from raftreg.api.endpoints.agent.defined_checks import mark_defined_checks, settle_previous_checks
from raftreg.api.endpoints.agent.host_view import visible_services
from raftreg.api.endpoints.agent.records import (
    as_called,
    find_service,
    foreign_instance,
    mark_filtered,
    readable,
)
from raftreg.api.endpoints.agent.remote_registrations import (
    default_address,
    expects_local_agent,
    from_host,
    hint_at_address,
    hint_at_checks,
    hint_at_replaced,
    hint_at_unknown_host,
)
from raftreg.api.endpoints.agent.scope import instance_machine, is_from_member
from raftreg.api.endpoints.agent.sidecars import (
    register_sidecar,
    take_sidecar,
    with_declaration,
    withdraw_sidecars,
)
from raftreg.api.endpoints.catalog import filtered_item, row_filter
from raftreg.api.filter import selectors
from raftreg.api.request_options import WAIT_S_DEFAULT, WAIT_S_MAX, RequestOptions, parse_options
from raftreg.api.responses import empty_response, json_bytes, json_response, local_rows_response
from raftreg.api.schema.agent import SERVICE_DEFINITION, service_checks, service_of
from raftreg.api.schema.decode import decode_body
from raftreg.api.schema.encode import Json, agent_service_json
from raftreg.checks.localhost import targets_localhost
from raftreg.errors import Refused
from raftreg.formats.durations import parse_duration
from raftreg.http.large_json import OBJECT
from raftreg.http.message import Request, Response
from raftreg.model import HAS_SIDECAR, Service
from raftreg.model.instances import UNKNOWN_HOST, fold_address, service_source
from raftreg.registry import ReadOptions
from raftreg.state.commands import Register
from raftreg.state.host_checks import is_unchecked
from raftreg.state.instance_lookup import is_same_service, services_called
from raftreg.state.queries import InstanceById, ServicesCalled


async def get_services(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/services: return the services visible to the client's host, by ID."""
    options = parse_options(context, request)
    predicate = row_filter(context, options, selectors.SERVICE)
    await catch_up(context)
    visible = await visible_services(context, request)
    services = readable(context, visible)
    rows = (filtered_item(one.id, predicate, agent_service_json(one, context.datacenter)) for one in services)
    response = local_rows_response(rows, frame=OBJECT, pretty=options.pretty)
    return mark_filtered(context, response, hidden=len(visible) - len(services))


async def get_service(context: ApiContext, request: Request) -> Response:
    """GET /v1/agent/service/ID: return one service. With `hash`, block until its content hash changes."""
    options = parse_options(context, request)
    client_hash = request.query.get("hash")
    deadline = context.clock.now() + _wait_s(context, request)
    query = ServicesCalled(request.rest)
    waits = True
    await catch_up(context)
    while True:
        index = context.registry.whole.local(query).index
        body = _definition(context, request)
        left_s = deadline - context.clock.now()
        if not waits or not client_hash or body["ContentHash"] != client_hash or left_s <= 0:
            return _definition_response(body, options)
        blocking = ReadOptions(mode="stale", index=index, wait_s=left_s)
        result = await context.registry.whole.read(query, blocking)
        waits = result.index > index  # otherwise it timed out, or the node is shutting down


def _wait_s(context: ApiContext, request: Request) -> float:
    text = request.query.get("wait")
    wait_s = parse_duration(text) if text else 0.0
    wait_s = min(wait_s if wait_s > 0 else WAIT_S_DEFAULT, WAIT_S_MAX)
    return wait_s + context.clock.uniform(0.0, wait_s / 16)


def _definition(context: ApiContext, request: Request) -> Json:
    service = find_service(context, request, request.rest)
    if service is None:
        raise Refused(404, f"unknown service ID: {request.rest}")
    context.registry.require("service", "read", service.name)
    service = as_called(service, request.rest)
    body = agent_service_json(service, context.datacenter)
    body["ContentHash"] = hashlib.sha256(json_bytes(body)).hexdigest()[:16]
    return body


def _definition_response(body: Json, options: RequestOptions) -> Response:
    response = json_response(body, pretty=options.pretty)
    response.headers["X-Consul-ContentHash"] = str(body["ContentHash"])
    return response


async def register(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/service/register: register a service and its checks atomically.

    Re-registering preserves the checks' status and output. An instance registered through another node moves to this
    one.
    """
    body = decode_body(request.body, SERVICE_DEFINITION)
    client = default_address(context, request)
    lacks_address = client is not None and not body.get("Address")
    if lacks_address:
        body["Address"] = client
    sidecar = take_sidecar(context, request, body)
    service, definitions = service_of(body, context.node_name, foreign_instance(context, "", body))
    checks = service_checks(service, definitions)
    machine = None
    may_check_localhost = sidecar is not None or any(map(targets_localhost, checks))
    # A client that may not register must not cause name lookups.
    if may_check_localhost and context.registry.has_permission("service", "write", service.name):
        machine = await instance_machine(context, request, service)
    adapt = partial(from_host, context, request, machine=machine)
    service, checks = adapt(service, checks)
    refuse_unprobed(context, request, checks)
    if sidecar is not None:
        service = with_declaration(service, has_sidecar=True)
    command = Register(
        node_name=context.node_name,
        service=service,
        checks=mark_defined_checks(request, checks),
        replace_checks=_replaces_checks(request),
        moves=True,
        keep_status=tuple(check.id for check in checks),
    )
    place = fold_address(service.address or context.advertise_address)
    before = dict(services_called(context.registry.state.catalog, service.id))
    had_sidecar = place in before and (before[place].extra or {}).get(HAS_SIDECAR)
    if sidecar is not None and not had_sidecar and context.registry.state.mesh_ca.record is not None:
        # Callers must never see the instance without its sidecar, which is registered again below for its alias check.
        await register_sidecar(context, service, sidecar, adapt)
    index = await agent.register(HttpCaller(context, request), command)
    if service.address and service_source(service) == UNKNOWN_HOST:
        await _remove_from_proxies(context, request, service)
    after = before
    if before.keys() - {place}:
        after = dict(services_called(context.registry.state.catalog, service.id))
    replaced = [before[gone] for gone in sorted(before.keys() - after.keys())]
    if place in before or replaced:
        await reset_check_timers(context, place, checks)
    if sidecar is not None:
        await register_sidecar(context, service, sidecar, adapt)
    else:
        await withdraw_sidecars(context, command, replaced)
    response = empty_response()
    if place in before:
        response.headers["X-Raftreg-Replaced"] = "true"
    if before:
        response.headers.update(await settle_previous_checks(context, request, command, place, index))
    if client is not None and lacks_address:
        hint_at_address(context, request, response, client)
    elif not service.address:
        hint_at_unknown_host(context, request, response)
    for gone in replaced:
        is_same_origin = gone.node == context.node_name or service_source(gone) == service_source(service)
        if is_same_origin and readable(context, [gone]):
            hint_at_replaced(context, request, response, gone.address or context.advertise_address)
    hint_at_checks(context, request, response, definitions, checks)
    if not checks:
        _hint_at_missing_check(context, request, response, service)
    return response


def _hint_at_missing_check(
    context: ApiContext, request: Request, response: Response, service: Service
) -> None:
    if not expects_local_agent(context, request) or is_from_member(context, request):
        return
    local = context.registry.whole.local
    stored = dict(local(ServicesCalled(service.id)).value).get(fold_address(service.address))
    if stored is None or (instance := local(InstanceById(stored.node, stored.id)).value) is None:
        return
    _, _, checks = instance
    if is_unchecked(checks):
        text = "this instance has no check, so it stays in the lookups if its host dies: add a check"
        context.hints.give(request, response, "no check", text)


async def _remove_from_proxies(context: ApiContext, request: Request, service: Service) -> None:
    """Remove the previous instance if it was registered through a proxy before that proxy was trusted."""
    for place, old in services_called(context.registry.state.catalog, service.id):
        is_previous = place != fold_address(service.address) and is_same_service(old, service)
        if is_previous and old.address and context.proxies.trusts(service_source(old)):
            await remove_service(HttpCaller(context, request), old, service.id)


def _replaces_checks(request: Request) -> bool:
    name = "replace-existing-checks"
    return name in request.query and request.query.get(name) in ("", "true")


async def deregister(context: ApiContext, request: Request) -> Response:
    """PUT /v1/agent/service/deregister/ID: remove the service with its checks. 404 if no node has it."""
    if not request.rest:
        raise Refused(500, "ServiceID missing")
    await read_barrier(context)
    service = find_service(context, request, request.rest, "write")
    vet_service(context, service, request.rest)
    if service is None:
        raise unknown_service(request.rest)
    await remove_service(HttpCaller(context, request), service, request.rest)
    return empty_response()
