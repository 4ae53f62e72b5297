"""/v1/health: health checks, and service instances with their checks."""

from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter, itemgetter
from typing import cast

from msgspec import Raw

from raftreg.api.context import ApiContext, LookupContext
from raftreg.api.endpoints.agent.host_view import checks_for_host
from raftreg.api.endpoints.catalog import (
    filtered_row,
    metered,
    node_meta,
    required,
    required_tags,
    row_filter,
)
from raftreg.api.endpoints.near import near_parameter, near_variant, nearest
from raftreg.api.filter import selectors
from raftreg.api.registry_calls import read, read_cached
from raftreg.api.request_options import RequestOptions, parse_bool, parse_options
from raftreg.api.responses import json_bytes, rows_response
from raftreg.api.row_batches import REUSED_ROWS_MIN, reused_batches
from raftreg.api.schema.central_config import merger, with_config
from raftreg.api.schema.encode import check_json, health_json
from raftreg.datacenters.wan_addresses import untranslated
from raftreg.errors import Refused
from raftreg.http.large_json import LEFT_OUT
from raftreg.http.message import Request, Response
from raftreg.model import Check, Node
from raftreg.model.instances import Instance, has_pairs, has_tags, is_passing
from raftreg.registry import ReadResult
from raftreg.state.queries import ConnectHealth, NodeChecks, ServiceChecks, ServiceHealth, StateChecks

CheckRows = Sequence[tuple[Node, Check]]
_REUSED_ROWS_MIN = 8  # instances; fewer are encoded in half a millisecond


async def get_node(context: LookupContext, request: Request) -> Response:
    """GET /v1/health/node/NODE: return all checks on a node."""
    options = parse_options(context, request)
    return await _checks(context, request, options, NodeChecks(required(request, "node name")))


async def get_checks(context: LookupContext, request: Request) -> Response:
    """GET /v1/health/checks/NAME: return the checks of a service's instances."""
    options = parse_options(context, request)
    return await _checks(context, request, options, ServiceChecks(required(request, "service name")))


async def get_state(context: LookupContext, request: Request) -> Response:
    """GET /v1/health/state/STATE: return the checks in a state, or all for `any`."""
    options = parse_options(context, request)
    return await _checks(context, request, options, StateChecks(required(request, "check state")))


async def _checks(
    context: LookupContext,
    request: Request,
    options: RequestOptions,
    query: NodeChecks | ServiceChecks | StateChecks,
) -> Response:
    predicate = row_filter(context, options, selectors.CHECK)
    meta = node_meta(request)
    near = near_parameter(context, request)
    result: ReadResult[CheckRows] = await read(context, options, query)
    if isinstance(query, ServiceChecks) and not _is_remote(context, options):
        result = checks_for_host(cast("ApiContext", context), request, query.name, result)

    def row(pair: tuple[Node, Check]) -> object:
        return filtered_row(predicate, check_json(pair[1])) if has_pairs(pair[0].meta, meta) else LEFT_OUT

    def rows() -> Iterator[object]:
        if predicate is not None or meta or near or options.pretty or len(result.value) < REUSED_ROWS_MIN:
            return nearest(context, near, result.value, itemgetter(0), row)
        checks = map(itemgetter(1), result.value)
        return reused_batches(result.encodings, checks, attrgetter("node", "id"), _checks_json)

    variant = meta, near_variant(context, near)
    return rows_response(options, result, metered(predicate, rows), variant=variant)


def _checks_json(checks: Sequence[Check]) -> object:
    return [check_json(check) for check in checks]


async def get_service(context: LookupContext, request: Request) -> Response:
    """GET /v1/health/service/NAME: return instances with their checks."""
    options = parse_options(context, request)
    return await _instances(context, request, options, ServiceHealth(required(request, "service name")))


async def get_connect(context: LookupContext, request: Request) -> Response:
    """GET /v1/health/connect/NAME: return a service's proxies and Connect-native instances, with checks."""
    options = parse_options(context, request)
    return await _instances(context, request, options, ConnectHealth(required(request, "service name")))


async def _instances(
    context: LookupContext, request: Request, options: RequestOptions, query: ServiceHealth | ConnectHealth
) -> Response:
    predicate = row_filter(context, options, selectors.HEALTH)
    passing = _parse_passing(request)
    tags = required_tags(request)
    meta = node_meta(request)
    near = near_parameter(context, request)
    result, headers = await read_cached(context, options, with_config(request, query), (tags, meta))
    merged = merger(context, request)

    # Usually one instance changes at a time, so the others need not be encoded again.
    reuses_rows = predicate is None and len(result.value) >= _REUSED_ROWS_MIN

    def encode(instance: Instance) -> bytes:
        return json_bytes(health_json(*instance, context.datacenter))

    def row(instance: Instance) -> object:
        node, service, checks = instance
        matches = has_tags(service, tags) and has_pairs(node.meta, meta)
        if not matches or (passing and not is_passing(checks)):
            return LEFT_OUT
        if reuses_rows:
            key = context.datacenter, node.name, service.id
            return Raw(result.encodings.row(key, (node, merged(service), checks), encode))
        service = merged(service)
        body = health_json(node, service, checks, context.datacenter)
        if predicate is None:
            return body
        registered = untranslated(node), untranslated(service)
        if registered == (node, service):
            return filtered_row(predicate, body)
        return body if predicate.matches(health_json(*registered, checks, context.datacenter)) else LEFT_OUT

    rows = partial(nearest, context, near, result.value, itemgetter(0), row)
    variant = passing, tags, meta, near_variant(context, near)
    response = rows_response(options, result, metered(predicate, rows), variant=variant)
    response.headers.update(headers)
    return response


def _is_remote(context: LookupContext, options: RequestOptions) -> bool:
    local = context.registry if context.access is None else context.access.registry
    return options.datacenter not in ("", local.datacenter)


def _parse_passing(request: Request) -> bool:
    """Parse the `passing` parameter. Raises Refused (400) for an invalid value."""
    if "passing" not in request.query:
        return False
    text = request.query.get("passing")
    passing = True if text == "" else parse_bool(text)
    if passing is None:
        raise Refused(400, "Invalid value for ?passing")
    return passing
