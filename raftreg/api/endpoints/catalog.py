"""/v1/catalog: register, deregister and list nodes, services and checks."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from operator import itemgetter

from msgspec.structs import replace

from raftreg.access.authorizer import RequiredPermission
from raftreg.access.preconditions import write_step
from raftreg.api.context import ApiContext, LookupContext
from raftreg.api.endpoints.agent.records import foreign_instance
from raftreg.api.endpoints.near import near_parameter, near_variant, nearest
from raftreg.api.filter import Filter, Struct, compile_filter, selectors
from raftreg.api.moved_records import (
    current_catalog,
    may_be_redirected,
    redirect_deregistration,
    redirect_registration,
    stored_service,
)
from raftreg.api.registry_calls import read, read_cached, write_in_body_datacenter
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_options
from raftreg.api.responses import json_response, result_response, rows_response, written_response
from raftreg.api.row_batches import REUSED_ROWS_MIN, reused_batches
from raftreg.api.schema.catalog import DEREGISTER, REGISTER, deregister_command, register_command
from raftreg.api.schema.central_config import merger, with_config
from raftreg.api.schema.decode import decode_body
from raftreg.api.schema.encode import Json, flat_service_json, node_json, service_json
from raftreg.datacenters.wan_addresses import untranslated
from raftreg.errors import Refused
from raftreg.http.large_json import LEFT_OUT, LIST, OBJECT, ROWS_MAX, Frame
from raftreg.http.message import Request, Response
from raftreg.model import Node, Service
from raftreg.model.instances import has_pairs, has_tags
from raftreg.state.cascades import removal_batches
from raftreg.state.commands import Deregister, Ok, Register, Transaction, TxnOperation
from raftreg.state.queries import AllInstances, ConnectNodes, Nodes, NodeServices, ServiceNodes, ServiceTags

_ROW_COST = 4000  # filter cost that takes about as long as encoding one row


async def register(context: ApiContext, request: Request) -> Response:
    """PUT /v1/catalog/register: atomically register a node with an optional service and checks."""
    command, skips_node = parse_registration(context, request)
    if skips_node and await _is_registered(context, command.node_name):
        command = replace(command, node=None)
    catalog = await current_catalog(context.registry, [command.node_name])
    if not may_be_redirected(catalog, command):
        return written_response(await write_in_body_datacenter(context, request, command))
    return written_response(await _register_wherever_stored(context, request, command))


async def _register_wherever_stored(context: ApiContext, request: Request, named: Register) -> Ok:
    """Update the instance on the node that stores it, and once more if a move has overtaken that write."""
    state = context.registry.state
    parts = redirect_registration(state.catalog, named)
    service_part = next((part for part in parts if part.service is not None), named)
    before = stored_service(state.catalog, service_part)
    written = await _write_parts(context, request, parts)
    after = stored_service(state.catalog, service_part)
    if before is None or after is None:
        return written
    was_created_again = after.create_index != before.create_index and after.create_index == written.index
    if not was_created_again:
        return written
    # The record had left, so the write made a duplicate. Unlike Deregister, a transaction leaves sidecars alone.
    removal = Transaction((TxnOperation("delete-cas", service=after),))
    await write_in_body_datacenter(context, request, removal)
    return await _write_parts(context, request, redirect_registration(state.catalog, named), scope="again")


async def _write_parts(context: ApiContext, request: Request, parts: list[Register], scope: str = "") -> Ok:
    """Write the registration of each node, or none of them if the token lacks a permission."""
    first, *redirected = parts
    for part in redirected:
        await context.registry.authorize(part)
    written = await write_in_body_datacenter(context, request, first, scope=scope)
    for part in redirected:
        written = await write_in_body_datacenter(context, request, part, scope=f"{scope}/{part.node_name}")
    return written


def parse_registration(context: ApiContext, request: Request) -> tuple[Register, bool]:
    """Return the command, and whether it has to leave an existing node unchanged."""
    body = decode_body(request.body, REGISTER)
    if "WriteRequest" in body and context.registry.is_guarded:  # A token there would grant nothing.
        raise Refused(400, 'Request decode failed: json: unknown field "WriteRequest"')
    check_datacenter(context, str(body.get("Datacenter", "")))
    return register_command(body, partial(foreign_instance, context)), bool(body.get("SkipNodeUpdate"))


async def _is_registered(context: ApiContext, node_name: str) -> bool:
    """Return whether the leader knows the node. An unknown node is registered even with SkipNodeUpdate."""
    return (await context.registry.whole.read(NodeServices(node_name))).value is not None


async def deregister(context: ApiContext, request: Request) -> Response:
    """PUT /v1/catalog/deregister: remove a check, a service or a node."""
    body = decode_body(request.body, DEREGISTER)
    check_datacenter(context, str(body.get("Datacenter", "")))
    command = deregister_command(body)
    if not command.service_id and not command.check_id:
        await context.registry.authorize(command)
        await _shrink_node(context, command.node)
    return written_response(await _deregister_wherever_stored(context, request, command))


async def _deregister_wherever_stored(context: ApiContext, request: Request, named: Deregister) -> Ok:
    """Remove the record from the node that stores it, and once more if a move has overtaken that write."""
    catalog = await current_catalog(context.registry, [named.node])
    first = redirect_deregistration(catalog, named)
    written = await write_in_body_datacenter(context, request, first)
    second = redirect_deregistration(catalog, named)
    host = catalog.host(second.node)
    if host is None or second == first:
        return written
    record = (
        host.services.get(second.service_id) if second.service_id else host.checks.get(second.check_id or "")
    )
    if record is None or record.create_index > written.index:
        return written
    return await write_in_body_datacenter(context, request, second, scope=second.node)


async def _shrink_node(context: ApiContext, node_name: str) -> None:
    """Remove most records of a large node by several writes, because each is applied in one event loop iteration."""
    host = context.registry.whole.state.catalog.host(node_name)
    for batch in () if host is None else removal_batches(host):
        await write_step(context.registry, batch, RequiredPermission("node", "write", node_name))


async def get_datacenters(context: ApiContext, request: Request) -> Response:
    """GET /v1/catalog/datacenters: return this datacenter, those that are up by round-trip time, then the others."""
    options = parse_options(context, request)
    links = context.datacenters.ordered() if context.datacenters else []
    return json_response([context.datacenter, *(link.name for link in links)], pretty=options.pretty)


async def get_nodes(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/nodes: return all nodes."""
    options = parse_options(context, request)
    predicate = row_filter(context, options, selectors.NODE)
    meta = node_meta(request)
    near = near_parameter(context, request)
    result = await read(context, options, Nodes())

    def row(node: Node) -> object:
        if not has_pairs(node.meta, meta):
            return LEFT_OUT
        if predicate is not None and not predicate.matches(node_json(untranslated(node), context.datacenter)):
            return LEFT_OUT
        return node_json(node, context.datacenter)

    def nodes_json(nodes: Sequence[Node]) -> object:
        return [node_json(node, context.datacenter) for node in nodes]

    def rows() -> Iterator[object]:
        if predicate is not None or meta or near or options.pretty or len(result.value) < REUSED_ROWS_MIN:
            return nearest(context, near, result.value, lambda node: node, row)
        return reused_batches(
            result.encodings, result.value, lambda node: (context.datacenter, node.name), nodes_json
        )

    variant = meta, near_variant(context, near)
    return rows_response(options, result, metered(predicate, rows), variant=variant)


async def get_services(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/services: return names with the tags of the instances that pass the filter."""
    options = parse_options(context, request)
    predicate = row_filter(context, options, selectors.FLAT_SERVICE)
    if predicate is not None:
        return await _filtered_services(context, request, options, predicate)
    result, headers = await read_cached(context, options, ServiceTags(node_meta(request)))

    def rows() -> Iterable[object]:
        if options.pretty or len(result.value) < REUSED_ROWS_MIN:
            return result.value.items()
        return reused_batches(result.encodings, result.value.items(), itemgetter(0), dict)

    response = rows_response(options, result, rows, frame=OBJECT)
    response.headers.update(headers)
    return response


async def _filtered_services(
    context: LookupContext, request: Request, options: RequestOptions, predicate: Filter
) -> Response:
    meta = node_meta(request)
    result, headers = await read_cached(context, options, AllInstances(), meta)

    def rows() -> Iterator[object]:
        tags: dict[str, set[str]] = {}
        for node, service in result.value:
            if has_pairs(node.meta, meta) and predicate.matches(
                flat_service_json(untranslated(node), untranslated(service), context.datacenter)
            ):
                tags.setdefault(service.name, set()).update(service.tags or ())
            yield LEFT_OUT  # Filtering an instance costs about as much as encoding a row.
        for name in sorted(tags):
            yield name, sorted(tags[name])

    response = rows_response(options, result, metered(predicate, rows), frame=OBJECT, variant=meta)
    response.headers.update(headers)
    return response


async def get_service(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/service/NAME: return the instances of a service."""
    options = parse_options(context, request)
    return await _service_list(context, request, options, ServiceNodes(required(request, "service name")))


async def get_connect(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/connect/NAME: return a service's proxies and Connect-native instances."""
    options = parse_options(context, request)
    return await _service_list(context, request, options, ConnectNodes(required(request, "service name")))


async def _service_list(
    context: LookupContext, request: Request, options: RequestOptions, query: ServiceNodes | ConnectNodes
) -> Response:
    predicate = row_filter(context, options, selectors.FLAT_SERVICE)
    tags = required_tags(request)
    meta = node_meta(request)
    near = near_parameter(context, request)
    result, headers = await read_cached(context, options, with_config(request, query), (tags, meta))
    merged = merger(context, request)

    def row(pair: tuple[Node, Service]) -> object:
        node, service = pair
        if not has_tags(service, tags) or not has_pairs(node.meta, meta):
            return LEFT_OUT
        service = merged(service)
        if predicate is not None:
            registered = flat_service_json(untranslated(node), untranslated(service), context.datacenter)
            if not predicate.matches(registered):
                return LEFT_OUT
        return flat_service_json(node, service, context.datacenter)

    rows = partial(nearest, context, near, result.value, itemgetter(0), row)
    variant = tags, meta, near_variant(context, near)
    response = rows_response(options, result, metered(predicate, rows), variant=variant)
    response.headers.update(headers)
    return response


async def get_node(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/node/NODE: return a node and its services by id; null for an unknown one."""
    return await _node(context, request, None, OBJECT)


async def get_node_services(context: LookupContext, request: Request) -> Response:
    """GET /v1/catalog/node-services/NODE: return a node and its services as a list."""
    return await _node(context, request, {"Node": None, "Services": None}, LIST)


async def _node(context: LookupContext, request: Request, absent: object, frame: Frame) -> Response:
    options = parse_options(context, request)
    name = required(request, "node name")
    predicate = row_filter(context, options, selectors.SERVICE)
    result = await read(context, options, with_config(request, NodeServices(name)))
    merged = merger(context, request)
    if result.value is None:
        return result_response(options, result, lambda: absent, variant=request.path)
    node, services = result.value

    def rows() -> Iterator[object]:
        for service in map(merged, services):
            if predicate is not None and not predicate.matches(service_json(untranslated(service))):
                yield LEFT_OUT
            elif frame is OBJECT:
                yield service.id, service_json(service)
            else:
                yield service_json(service)

    within = replace(frame, before={"Node": node_json(node, context.datacenter)}, name="Services")
    return rows_response(options, result, metered(predicate, rows), frame=within, variant=request.path)


def required(request: Request, what: str) -> str:
    """Return the name at the end of the path. Raises Refused (400) if it is empty."""
    if not request.rest:
        raise Refused(400, f"Missing {what}")
    return request.rest


def row_filter(context: LookupContext, options: RequestOptions, schema: Struct) -> Filter | None:
    """Compile the request's filter, if any. Raises Refused (500) if it is invalid or the datacenter is unknown."""
    check_datacenter(context, options.datacenter)
    return compile_filter(options.filter, schema) if options.filter else None


def metered(predicate: Filter | None, rows: Callable[[], Iterable[object]]) -> Callable[[], Iterable[object]]:
    """Pad `rows` with LEFT_OUT in proportion to the filter's cost, so that expensive filters get smaller batches."""
    if predicate is None:
        return rows

    def padded() -> Iterator[object]:
        cost = predicate.cost
        for row in rows():
            yield row
            count, cost.total = divmod(cost.total, _ROW_COST)
            yield from repeat(LEFT_OUT, min(count, 2 * ROWS_MAX))

    return padded


def filtered_row(wanted: Filter | None, row: Json) -> object:
    """Return the row, or LEFT_OUT if a filter excludes it."""
    return row if wanted is None or wanted.matches(row) else LEFT_OUT


def filtered_item(name: str, wanted: Filter | None, row: Json) -> object:
    """Return (name, row) for a JSON object, or LEFT_OUT if the filter excludes the row."""
    return (name, row) if wanted is None or wanted.matches(row) else LEFT_OUT


def node_meta(request: Request) -> tuple[tuple[str, str], ...]:
    """Parse the `node-meta` parameters into sorted pairs. For a repeated key, the last value wins."""
    pairs: dict[str, str] = {}
    for text in request.query.get_all("node-meta"):
        key, _, value = text.partition(":")
        pairs[key] = value
    return tuple(sorted(pairs.items()))


def required_tags(request: Request) -> tuple[str, ...]:
    """Return the tags that an instance must have, in lower case."""
    return tuple(sorted(tag.lower() for tag in request.query.get_all("tag")))
