"""/v1/query: prepared queries, which are stored, named service lookups."""

import asyncio
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from raftreg.api.callers import source_address
from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import read, read_cached, write
from raftreg.api.request_options import RequestOptions, check_datacenter, parse_options
from raftreg.api.responses import (
    index_headers,
    json_response,
    local_rows_response,
    result_response,
    rows_response,
    written_response,
)
from raftreg.api.schema.catalog import Body, metadata_error
from raftreg.api.schema.decode import (
    BOOL,
    INT,
    NAMESPACE,
    PARTITION,
    PEER,
    SAMENESS_GROUP,
    STRING,
    STRING_MAP,
    STRINGS,
    ListOf,
    Object,
    decode_body,
)
from raftreg.api.schema.encode import (
    Json,
    health_json,
    lookup_check_json,
    node_json,
    prepared_query_json,
    service_json,
)
from raftreg.datacenters.failover import failover_links, live_copy
from raftreg.datacenters.views import is_recent
from raftreg.datacenters.wan_addresses import TRANSLATED
from raftreg.errors import Refused
from raftreg.formats.durations import parse_duration
from raftreg.formats.regex import PatternError, check_complexity
from raftreg.http.large_json import Frame
from raftreg.http.message import Request, Response
from raftreg.model import PreparedQuery, ServiceQuery, Template, instances, query_templates
from raftreg.registry import ReadOptions, ReadResult
from raftreg.state.commands import Ok
from raftreg.state.features.prepared_queries import (
    PreparedQueries,
    PreparedQueryById,
    PreparedQueryFor,
    QueryDelete,
    QueryPut,
)
from raftreg.state.queries import ConnectHealth, ServiceHealth

# --- Request bodies

_HIDDEN_TOKEN: Final = "<hidden>"
_UUID_LENGTH: Final = 36
NAME_MAX: Final = 1024  # characters: a lookup tries every prefix of a name, and a template may repeat it

_TARGET = Object(
    "QueryFailoverTarget",
    {"Peer": PEER, "Datacenter": STRING, "Namespace": NAMESPACE, "Partition": PARTITION},
)
_SERVICE = Object(
    "ServiceQuery",
    {
        "Service": STRING,
        "Namespace": NAMESPACE,
        "Partition": PARTITION,
        "SamenessGroup": SAMENESS_GROUP,
        "Failover": Object(
            "QueryDatacenterOptions",
            {
                "NearestN": INT,
                "Datacenters": STRINGS,
                "Targets": ListOf(_TARGET, "[]structs.QueryFailoverTarget"),
            },
        ),
        "OnlyPassing": BOOL,
        "IgnoreCheckIDs": STRINGS,
        "Near": STRING,
        "Tags": STRINGS,
        "NodeMeta": STRING_MAP,
        "ServiceMeta": STRING_MAP,
        "Connect": BOOL,
    },
)
PREPARED_QUERY = Object(
    "PreparedQuery",
    {
        "ID": STRING,
        "Name": STRING,
        "Session": STRING,
        "Token": STRING,
        "Template": Object(
            "QueryTemplateOptions", {"Type": STRING, "Regexp": STRING, "RemoveEmptyTags": BOOL}
        ),
        "Service": _SERVICE,
        "DNS": Object("QueryDNSOptions", {"TTL": STRING}),
        "CreateIndex": INT,
        "ModifyIndex": INT,
    },
)


def query_body(body: bytes) -> Body:
    """Decode the body of a prepared query. Raises Refused (400) if it is malformed."""
    return decode_body(body, PREPARED_QUERY)


def check_name(name: str) -> None:
    """Raise Refused (400) if the name of a prepared query is too long."""
    if len(name) > NAME_MAX:
        raise Refused(400, f"The name of a prepared query is too long (limit: {NAME_MAX} characters)")


def query_of(body: Body, query_id: str) -> PreparedQuery:
    """Convert a decoded body to a prepared query with this ID. Raises Refused (500) if it is invalid."""
    template = body.get("Template") or {}
    query = PreparedQuery(
        id=query_id,
        name=body.get("Name", ""),
        service=_service(body.get("Service") or {}),
        session=body.get("Session", ""),
        token=body.get("Token", ""),
        template=Template(
            template.get("Type", ""), template.get("Regexp", ""), template.get("RemoveEmptyTags", False)
        ),
        dns_ttl=(body.get("DNS") or {}).get("TTL", ""),
    )
    check_name(query.name)
    why = _query_error(query)
    if why:
        raise Refused(500, f"Invalid prepared query: {why}")
    if query.session and len(query.session) != _UUID_LENGTH:
        raise Refused(500, "invalid session: index error: UUID must be 36 characters")
    if query.template.type:
        try:
            check_complexity(query.template.regexp)
        except PatternError as error:
            raise Refused(500, f"failed compiling template: Bad Regexp: {error}") from None
    query_templates.check(query)
    return query


def _service(body: Body) -> ServiceQuery:
    failover = body.get("Failover") or {}
    targets = failover.get("Targets")
    return ServiceQuery(
        service=body.get("Service", ""),
        only_passing=body.get("OnlyPassing", False),
        ignore_check_ids=_tuple(body.get("IgnoreCheckIDs")),
        near=body.get("Near", ""),
        tags=_tuple(body.get("Tags")),
        node_meta=body.get("NodeMeta"),
        service_meta=body.get("ServiceMeta"),
        connect=body.get("Connect", False),
        failover_nearest=failover.get("NearestN", 0),
        failover_datacenters=_tuple(failover.get("Datacenters")),
        extra={"Targets": targets} if targets else None,
    )


def _tuple(texts: list[str] | None) -> tuple[str, ...] | None:
    return None if texts is None else tuple(texts)


def _query_error(query: PreparedQuery) -> str:
    """Validate a query. Return Consul's error text, or ""."""
    service = query.service
    if not query.name and not query.session and not query.template.type:
        return "Must be bound to a session"
    if query.token == _HIDDEN_TOKEN:
        return f"Bad Token '{_HIDDEN_TOKEN}', it looks like a query definition with a redacted token was submitted"
    if not service.service:
        return "Must provide a Service name to query"
    if service.failover_nearest < 0:
        return f"Bad NearestN '{service.failover_nearest}', must be >= 0"
    return metadata_error(service.node_meta or {}, reserved_allowed=True) or _ttl_error(query.dns_ttl)


def _ttl_error(text: str) -> str:
    if not text:
        return ""
    try:
        ttl_s = parse_duration(text)
    except ValueError as error:
        return f"Bad DNS TTL '{text}': {error}"
    return f"DNS TTL '{round(ttl_s * 1e9)}', must be >=0" if ttl_s < 0 else ""


_MALFORMED: Final = "failed prepared query lookup: index error: UUID must be 36 characters"
_LIMIT_MAX: Final = 2**63 - 1
_SELECTED_AT_ONCE: Final = 1000  # instances per event loop iteration


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/query: return all prepared queries."""
    options = parse_options(context, request)
    result = await read(context, options, PreparedQueries())
    return rows_response(options, result, lambda: map(prepared_query_json, result.value))


async def create(context: ApiContext, request: Request) -> Response:
    """POST /v1/query: store a query under a new id."""
    body = query_body(request.body)
    check_datacenter(context, request.query.get("dc"))
    if body.get("ID"):
        raise Refused(500, "ID must be empty when creating a new prepared query")
    command = QueryPut(query_of(body, context.clock.uuid()))
    written = await write(context, request, command)
    return written_response(Ok(written.index, {"ID": written.value}))


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/query/ID: return one query, as a list."""
    options = parse_options(context, request)
    query_id = _checked_id(context, request, options.datacenter, "")
    result = await read(context, _non_blocking(options), PreparedQueryById(query_id))
    if result.value is not None and options.read.index:
        # A missing query gives a 404 at once. An existing one may change or be deleted while the client waits.
        result = await read(context, options, PreparedQueryById(query_id))
    query = result.value
    if query is None:
        raise Refused(404, "Query not found")
    return result_response(options, result, lambda: [prepared_query_json(query)])


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/query/ID: replace a query. The ID in the body is ignored."""
    body = query_body(request.body) if request.body else {}
    query_id = await _existing_id(context, request)
    written = await write(context, request, QueryPut(query_of(body, query_id), exists=True))
    return Response(200, {"X-Consul-Index": str(written.index)})


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/query/ID: delete a query."""
    query_id = _checked_id(context, request, request.query.get("dc"), "Prepared Query lookup failed: ")
    written = await write(context, request, QueryDelete(query_id))
    return Response(200, {"X-Consul-Index": str(written.index)})


async def execute(context: ApiContext, request: Request) -> Response:
    """GET /v1/query/ID-or-name/execute: return the matching instances, from another datacenter if none is local."""
    options = _non_blocking(parse_options(context, request))
    limit = _parse_limit(request.query.get("limit"))
    query = await _resolve(context, options, request.rest)
    service = query.service
    connect = service.connect or "connect" in request.query
    health = ConnectHealth(service.service) if connect else ServiceHealth(service.service)
    if query.token:
        context = replace(context, registry=context.registry.on_behalf(query.token))
    result, headers = await read_cached(context, options, health)
    # As in Consul's recorded responses, the body has only the contact with the leader. The header adds a copy's age.
    freshness = _freshness(options, result)
    selected = await _select(service, result.value)
    failovers = 0
    near = request.query.get("near") or service.near
    for link in () if selected else failover_links(context.datacenters, service):
        failovers += 1
        copy = live_copy(context.datacenters, link.name, context.registry)
        if copy is None or not is_recent(link, options.read.max_stale_s):
            continue
        # `near` is the name of a local node.
        context = replace(context, datacenter=link.name)
        near = ""
        remote = await copy.read(health, ReadOptions("stale"))
        age_ms = max(result.last_contact_ms, remote.last_contact_ms)
        is_filtered = result.filtered or remote.filtered
        result = ReadResult(result.index, remote.value, result.known_leader, age_ms, filtered=is_filtered)
        if link.translates:
            headers[TRANSLATED] = "true"
        selected = await _select(service, result.value)
        if selected:
            break
    found = instances.nearest_first(
        instances.shuffled(selected, context.clock.token),
        near,
        context.node_name,
        source_address(context, request),
    )
    before = {
        "Service": service.service,
        "DNS": {"TTL": query.dns_ttl},
        "Datacenter": context.datacenter,
        "Failovers": failovers,
        **freshness,
    }
    # Not cached: the order is random or depends on the request's parameters.
    rows = (_instance_json(context, instance) for instance in found[: limit or None])
    response = local_rows_response(rows, frame=Frame("[]", before, "Nodes"), pretty=options.pretty)
    response.headers |= index_headers(options, result) | headers
    return response


async def _select(query: ServiceQuery, found: Sequence[instances.Instance]) -> list[instances.Instance]:
    if len(found) > _SELECTED_AT_ONCE:  # Yield, because the read took a few milliseconds.
        await asyncio.sleep(0)
    selected: list[instances.Instance] = []
    rows = iter(found)
    while some := list(islice(rows, _SELECTED_AT_ONCE)):
        selected += instances.select(query, some)
        if len(some) == _SELECTED_AT_ONCE:
            await asyncio.sleep(0)
    return selected


async def explain(context: ApiContext, request: Request) -> Response:
    """GET /v1/query/ID-or-name/explain: return the matching query with its template rendered."""
    options = _non_blocking(parse_options(context, request))
    check_name(request.rest)
    result = await read(context, options, PreparedQueryFor(request.rest))
    query = _render_template(result.value, request.rest)
    body = {"Query": prepared_query_json(query), **_freshness(options, result)}
    response = json_response(body, pretty=options.pretty)
    response.headers |= index_headers(options, result)
    return response


async def _resolve(context: ApiContext, options: RequestOptions, id_or_name: str) -> PreparedQuery:
    check_datacenter(context, options.datacenter)
    check_name(id_or_name)
    result = await context.registry.whole.read(PreparedQueryFor(id_or_name), options.read)
    return _render_template(result.value, id_or_name)


def _render_template(query: PreparedQuery | None, id_or_name: str) -> PreparedQuery:
    """Render a query's template. Raises Refused: 404 if `query` is None, 500 for a template looked up by ID."""
    if query is None:
        raise Refused(404, "Query not found")
    if query.template.type and query.id == id_or_name.lower():
        raise Refused(500, "prepared query templates can only be resolved up by name, not by ID")
    return query_templates.render(query, id_or_name)


def _instance_json(context: ApiContext, instance: instances.Instance) -> Json:
    """Return an instance as in health/service, except that tags which were never given are null."""
    node, service, checks = instance
    if service.tags is not None:
        return health_json(node, service, checks, context.datacenter)
    return {
        "Node": node_json(node, context.datacenter),
        "Service": {"PeerName": "", **service_json(service), "Tags": None},
        "Checks": [
            lookup_check_json(check) | ({"ServiceTags": None} if check.service_tags is None else {})
            for check in checks
        ],
    }


def _freshness(options: RequestOptions, result: ReadResult[Any]) -> Json:
    """Return the query metadata that other endpoints send only in headers."""
    mode = options.read.mode
    return {
        "Index": 0,
        "LastContact": result.last_contact_ms * 1_000_000,
        "KnownLeader": result.known_leader,
        "ConsistencyLevel": "leader" if mode == "default" else mode,
    }


def _non_blocking(options: RequestOptions) -> RequestOptions:
    return replace(options, read=replace(options.read, index=0)) if options.read.index else options


def _checked_id(context: ApiContext, request: Request, datacenter: str, prefix: str) -> str:
    """Return the id in the path, in lower case. Raises Refused (500) for a malformed one."""
    check_datacenter(context, datacenter)
    if len(request.rest) != _UUID_LENGTH:
        raise Refused(500, prefix + _MALFORMED)
    return request.rest.lower()


async def _existing_id(context: ApiContext, request: Request) -> str:
    """Return the id in the path of an existing query. Consul checks this before it validates the body."""
    query_id = _checked_id(context, request, request.query.get("dc"), "Prepared Query lookup failed: ")
    if (await context.registry.whole.read(PreparedQueryById(query_id))).value is None:
        raise Refused(500, f"Cannot modify non-existent prepared query: '{query_id}'")
    return query_id


def _parse_limit(text: str) -> int:
    """Parse `limit`; 0 means unlimited. Raises Refused (500) with the error text of Go's strconv."""
    if not text:
        return 0
    digits = text.lstrip("+-") if text[1:2].isdigit() else text
    if not digits.isascii() or not digits.isdigit():
        raise Refused(500, f'Bad limit: strconv.Atoi: parsing "{text}": invalid syntax')
    limit = int(text[:25])
    if abs(limit) > _LIMIT_MAX:
        raise Refused(500, f'Bad limit: strconv.Atoi: parsing "{text}": value out of range')
    return max(limit, 0)
