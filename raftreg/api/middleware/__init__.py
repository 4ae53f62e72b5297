"""Wraps the request handler in middleware: metrics, rate limiting, audit logging and tracing.

Disabled middleware is not installed, so it costs nothing.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.dispatch import HttpHandler, create_admission, create_handler
from raftreg.api.hot_routes import HotRoutes
from raftreg.api.middleware.audit import Auditor
from raftreg.api.middleware.metrics import measured
from raftreg.api.middleware.rate_limit import limited
from raftreg.api.middleware.tracing import traced
from raftreg.api.protocols import HttpProtocol, all_routes
from raftreg.config.client_limits import ClientLimits
from raftreg.datacenters.forwarder import FORWARDED
from raftreg.http.body_limits import Admit
from raftreg.http.message import Request, Response
from raftreg.http.response_cache import ResponseCache
from raftreg.model.acl import ANONYMOUS_SECRET
from raftreg.registry import Registry
from raftreg.runtime.audit_log import AuditFile
from raftreg.runtime.metrics import Metrics
from raftreg.state import EVERYTHING
from raftreg.tracing import Tracer


class ListenerCalls(NamedTuple):
    """The callbacks of a listener: `answer` handles requests, and `refused` records those that the listener rejects.

    `known` is the response cache. `writes` serves the hot routes, unless middleware must see every request.
    """

    answer: HttpHandler
    refused: Callable[[Request, Response], None]
    known: ResponseCache
    writes: HotRoutes | None
    admit: Admit | None = None  # may reject a request before its body is read
    needs_all_headers: Callable[[], bool] = lambda: True


def listener_calls(
    context: ApiContext,
    metrics: Metrics,
    limits: ClientLimits,
    audit: AuditFile | None,
    tracer: Tracer | None = None,
    protocols: Sequence[HttpProtocol] = (),
) -> ListenerCalls:
    """Build the middleware chain that the node's settings require."""
    routes = all_routes(protocols)
    handler = create_handler(context, routes)
    if limits.rate is not None:
        handler = limited(handler, context, limits.rate, protocols)
    auditor = None if audit is None else Auditor(audit, context)
    if auditor is not None:
        handler = auditor.audited(handler)
    if tracer is not None:
        handler = traced(handler, tracer, routes)
    handler = measured(handler, metrics, context.clock, [protocol.name for protocol in protocols])
    admit = create_admission(context, routes)
    prefixes = tuple(f"/{protocol.name}/" for protocol in protocols)
    has_proxies = bool(context.proxies)

    def with_identity(request: Request) -> Request:
        context.proxies.identify(request)
        for protocol in protocols:
            if protocol.serves(request):
                request.credential = protocol.credential_of(request)
        # This node's default token is not meant for the clients of another datacenter.
        if FORWARDED in request.headers and not request.credential:
            request.credential = ANONYMOUS_SECRET
        return request

    def handle_with_identity(request: Request) -> Awaitable[Response]:
        needs_identity = has_proxies or request.path.startswith(prefixes) or FORWARDED in request.headers
        return handler(with_identity(request) if needs_identity else request)

    def refused(request: Request, response: Response) -> None:
        context.hints.refused(with_identity(request), response)
        if auditor is not None:
            auditor.note_refusal(request, response)

    cache = create_response_cache(context.registry, context.access, metrics)
    if context.certificate is not None:
        context.certificate.on_lost_names.append(cache.forget_hosts)
    is_recorded = audit is not None or tracer is not None
    has_shortcut = tracer is None and limits.rate is None and context.access is not None
    links = {} if context.datacenters is None else context.datacenters.links
    # The rate limit needs the address of a linked node's client.
    relays = None if limits.rate is None else context.proxies.relays
    return ListenerCalls(
        handle_with_identity,
        refused,
        cache,
        writes=HotRoutes(context, metrics, audit) if has_shortcut else None,
        admit=lambda request, size: admit(with_identity(request), size),
        needs_all_headers=lambda: is_recorded or has_proxies or bool(links or relays),
    )


def create_response_cache(registry: Registry, access: AclResolver | None, metrics: Metrics) -> ResponseCache:
    """Return a response cache that is cleared when ACLs change or the state is replaced."""
    cache = ResponseCache(lambda: registry.writes_in_flight > 0)
    if access is not None:
        access.on_change(cache.clear)
    registry.on_topics(lambda topics: cache.clear() if EVERYTHING in topics else None, keys=False)
    metrics.shared_waits = lambda: cache.waits.members
    return cache
