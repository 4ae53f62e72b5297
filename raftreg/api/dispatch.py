"""Dispatches requests to handlers. 301, 404, 405 and OPTIONS responses are derived from the route table.

The rules are those of Go's ServeMux, as in Consul: the client is redirected to the normalized path, and from `/a` to
`/a/` if only `/a/` exists. Normalization applies to the raw path, so percent-encoded slashes and dots can be part of a
name. Unencoded ones are preserved only if a service or check has exactly that name.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from html import escape

from raftreg.api import auth
from raftreg.api.admission import Pacer, admit, is_expensive
from raftreg.api.context import ApiContext, Handler
from raftreg.api.endpoints.agent.records import is_registered
from raftreg.api.endpoints.unsupported import not_found
from raftreg.api.endpoints.xds_rest import delay_rejection
from raftreg.api.errors import FAILED_READ_HEADERS, explain, failure_response, unexpected_response
from raftreg.api.forwarding import destination, forward, linked_destination, may_be_forwarded
from raftreg.api.lookups import is_remote_lookup, look_up
from raftreg.api.request_options import check_scope, without_false_flags
from raftreg.api.routes import BODY_SETTING, NAMED, OPEN, ROUTES, Route
from raftreg.api.space_usage import with_consumers
from raftreg.errors import Denied, RaftregError, Refused
from raftreg.formats import json_text
from raftreg.formats.json_text import TOO_DEEP
from raftreg.http.body_limits import SMALL_BODY, SMALL_BODY_MAX
from raftreg.http.message import (
    DISCOVERY,
    PARAMETERS_MAX,
    Request,
    Response,
    encode_path,
    escapes_are_valid,
    text_response,
)
from raftreg.http.origins import create_origin_check
from raftreg.http.router import Router, clean_path
from raftreg.model.limits import NAME_MAX
from raftreg.registry.quota import FULL

HttpHandler = Callable[[Request], Awaitable[Response]]
_DISCOVERY_VALUES_MAX = 32_768  # Envoy lists its extensions, and the name of every service that it uses
_NODE_LOCAL = ("/v1/agent/", "/v1/event/list")  # these ignore ?dc
_MESH_CA = "/v1/agent/connect/ca/"  # except these, since each datacenter has its own CA
UNKNOWN_BODY_MAX = 128 * 1024  # body size limit for unknown paths


def create_handler(context: ApiContext, routes: Iterable[Route] = ROUTES) -> HttpHandler:
    """Return the top-level request handler. It raises only Fatal and CancelledError."""
    router = Router(routes)
    pacer = Pacer()
    refusal = create_origin_check(context.allowed_hosts, context.certificate)
    refused = partial(_report, context)
    links = {} if context.datacenters is None else context.datacenters.links
    context.event_filters.follow(context.registry, context.node_name)

    async def handle(request: Request) -> Response:
        foreign = refusal(request)
        if foreign is not None:
            return refused(request, text_response(403, foreign))
        raw_path = request.raw_path
        if "%" in raw_path and not escapes_are_valid(raw_path):
            return refused(request, text_response(400, "invalid URL escape"))
        found = router.find(request.path)
        if found is None or (
            clean_path(raw_path) != raw_path
            and found[0].is_consul
            and not await is_registered(context, found[0].path, found[1])
        ):
            target = router.redirect(raw_path)
            return refused(request, not_found(request.path)) if target is None else _redirect(request, target)
        route, request.rest = found
        handler = route.methods.get(request.method)
        try:
            if request.failure is not None:
                raise request.failure
            if request.query and route.path.startswith("/v1/raftreg/"):
                request.query = without_false_flags(request.query)
            if (links or "dc" in request.query) and (datacenter := destination(context, request, route)):
                return await forward(context, request, route, datacenter)
            size = len(raw_path) + len(request.query.text)
            if size >= PARAMETERS_MAX or len(request.body) > SMALL_BODY:
                await _check_limits(context, request, route)
            if "dc" in request.query and _ignores_datacenter(route):
                request.query = request.query.without("dc", "datacenter")
            if route.is_consul:
                check_scope(context, request)
            if handler is not None:
                if request.query:
                    handler = _select_handler(route, request, handler)
                    if is_remote_lookup(context, request, route.path):
                        handler = partial(look_up, handler)
                if request.method == "POST" and route.path.startswith(DISCOVERY):
                    handler = partial(_discover, handler)
                if is_expensive(request):
                    handler = partial(pacer.run, handler)
                response = await auth.call_authorized(context, request, route, handler)
                if request.timing is not None:
                    _add_write_headers(request, response)
                return response
            response = await _without_handler(context, router, request, route)
        except RaftregError as error:
            # Break the reference cycle through the traceback.
            request.failure = None
            is_full = isinstance(error, Refused) and error.status == FULL and route.path != "/v1/snapshot"
            response = _failure(route, await with_consumers(context, request, error) if is_full else error)
        except Exception as error:  # a bug in a handler fails this request only
            response = unexpected_response(request, error)
        if route.failed_reads_carry_index and response.status in (403, 500) and request.method == "GET":
            response.headers.update(FAILED_READ_HEADERS)
        explain(context, request, response)
        await delay_rejection(request, response)
        return refused(request, response)

    return handle


def _add_write_headers(request: Request, response: Response) -> None:
    response.headers["Server-Timing"] = str(request.timing)
    if request.checks_cas:
        response.headers["X-Raftreg-CAS"] = "checked"


def _ignores_datacenter(route: Route) -> bool:
    return route.path.startswith(_NODE_LOCAL) and not route.path.startswith(_MESH_CA)


def _report(context: ApiContext, request: Request, response: Response) -> Response:
    """Redact and log an error response, and remember it if it rejects a registration. Return the response."""
    context.hints.refused(request, response)
    context.rejections.note(request, response, context.clock.wall())
    return response


def _failure(route: Route, error: RaftregError) -> Response:
    response = failure_response(error)
    if isinstance(error, Denied) and route.guard == NAMED:
        response.body = f"{error.text}: Missing {error.named}".encode("utf-8", "surrogateescape")
    return response


async def _check_limits(context: ApiContext, request: Request, route: Route) -> None:
    """Raise Refused if the request exceeds a size limit, or has a large body that its token may not send."""
    if request.query.is_truncated:
        raise Refused(400, f"Too many query parameters (limit: {PARAMETERS_MAX})")
    # Keys are checked separately, so that clients can read and delete longer keys stored by earlier releases.
    if len(request.rest) > NAME_MAX and not route.path.startswith("/v1/kv/"):
        raise Refused(400, f"A name or ID is too long for a path (limit: {NAME_MAX} bytes when escaped)")
    if len(request.body) > SMALL_BODY and request.method in route.methods:
        await admit(context, request, route, len(request.body))


async def _discover(handler: Handler, context: ApiContext, request: Request) -> Response:
    """Apply JSON limits to a discovery request, whose handler has its own parser."""
    if not json_text.check_text(request.body, _DISCOVERY_VALUES_MAX, _DISCOVERY_VALUES_MAX // 4):
        raise Refused(400, f"Bad request: {TOO_DEEP}")
    return await handler(context, request)


def create_admission(
    context: ApiContext, routes: Iterable[Route] = ROUTES
) -> Callable[[Request, int], Awaitable[Response | None]]:
    """Return the admission check: given a request and the size of its unread body, it returns an error response or
    None.
    """
    router = Router(routes)
    refusal = create_origin_check(context.allowed_hosts, context.certificate)

    async def rejection(request: Request, size: int) -> Response | None:
        foreign = refusal(request)
        if foreign is not None:
            return text_response(403, foreign)
        found = router.find(request.path)
        if found is None:
            return None
        route, request.rest = found
        if context.has_links and may_be_forwarded(context, request, route, size):
            # This makes the listener stream a large body instead of reading it into memory.
            request.forwarded_to = linked_destination(context, request, route)
            return None
        try:
            await admit(context, request, route, size)
        except RaftregError as error:
            response = _failure(route, error)
            explain(context, request, response)
            await delay_rejection(request, response)
            return response
        return None

    return rejection


def body_limit(routes: Iterable[Route] = ROUTES) -> Callable[[str], tuple[int, str]]:
    """Return a function from a decoded path to the body size limit of its route, and the name of that limit."""
    router = Router(routes)

    def limit(path: str) -> tuple[int, str]:
        found = router.find(path)
        if found is None:
            return UNKNOWN_BODY_MAX, BODY_SETTING
        route = found[0]
        return SMALL_BODY_MAX if route.guard == OPEN else route.body_max, route.body_setting

    return limit


def _select_handler(route: Route, request: Request, handler: Handler) -> Handler:
    """Return the handler, or the one for `?peer`. Raises Refused (400) for an unsupported `?peer` or `?filter`."""
    query = request.query
    if not route.path.startswith("/v1/"):
        return handler
    if query.get("peer"):
        if route.by_peer is None:
            raise Refused(400, 'Invalid query parameter: "peer" - raftreg does not support cluster peering')
        return route.by_peer
    if not route.filters and query.get("filter") and request.method == "GET":
        text = "this endpoint does not filter: filter on the client"
        raise Refused(400, f'Invalid query parameter: "filter" - {text}')
    return handler


async def _without_handler(
    context: ApiContext, router: Router[Route], request: Request, route: Route
) -> Response:
    """Handle OPTIONS and unsupported methods, unless the path redirects or is an ID under another route."""
    target = router.redirect(request.raw_path)
    if target is not None:
        return _redirect(request, target)
    found = router.find_id(request.path) if request.method == "GET" else None
    if found is not None:
        fallback_route, request.rest = found
        try:
            return await auth.call_authorized(context, request, fallback_route, fallback_route.methods["GET"])
        except Refused as refused:
            if refused.status != 404:
                raise
    allow = ",".join(("OPTIONS", *route.listed))
    if request.method == "OPTIONS":
        response = Response(200)
        if "HEAD" in route.methods:
            response = await auth.call_authorized(context, request, route, route.methods["GET"])
        response.headers["Allow"] = allow
        return response
    response = text_response(405, f"method {request.method} not allowed")
    response.headers["Allow"] = allow if route.allows_options else ",".join(route.listed)
    return response


def _redirect(request: Request, path: str) -> Response:
    """Redirect (301) to `path` with its escapes and the query string. Only GET gets a body, as in Go."""
    location = "%".join(map(encode_path, path.split("%")))
    if request.query.text:
        location += "?" + request.query.text
    if request.method != "GET":
        return Response(301, {"Location": location})
    body = f'<a href="{escape(location)}">Moved Permanently</a>.\n'
    headers = {"Location": location, "Content-Type": "text/html; charset=utf-8"}
    return Response(301, headers, body.encode())
