"""Creates a tracing span for each request."""

from collections.abc import Iterable
from typing import Final

from multidict import istr

from raftreg.api.dispatch import HttpHandler
from raftreg.api.routes import ROUTES, Route
from raftreg.http.message import Request, Response
from raftreg.http.router import Router
from raftreg.tracing import ServerSpan, Tracer

_TRACEPARENT: Final = istr("traceparent")


def traced(answer: HttpHandler, tracer: Tracer, routes: Iterable[Route] = ROUTES) -> HttpHandler:
    """Wrap a handler in a server span, which continues the caller's trace if there is a `traceparent` header."""
    find = Router(routes).find

    async def handle_traced(request: Request) -> Response:
        span = request.span = ServerSpan(tracer, request.headers.get(_TRACEPARENT, ""))
        request.shared = None  # A shared wait would hide requests from tracing.
        try:
            response = await answer(request)
            response.repeat = None
            span.status = response.status
            return response
        finally:
            found = find(request.path)
            connection = request.connection
            span.method = request.method
            span.route = found[0].path if found else ""
            span.is_tls = connection is not None and connection.get_extra_info("sslcontext") is not None
            span.end()

    return handle_traced
