"""Counts and times requests for Prometheus."""

from collections.abc import Callable, Iterable
from functools import lru_cache, partial

from raftreg.api.dispatch import HttpHandler
from raftreg.api.routes import ROUTES
from raftreg.clock import Clock
from raftreg.http.message import LONG_POLLS, Request, Response
from raftreg.runtime.metrics import Metrics

OTHER = "other"
_METHODS = frozenset({"GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS"})
_PATH_PREFIX_MAX = 32  # characters; more than any label has
# Clients can send any path and method, but label cardinality must stay bounded.
_FAMILIES = frozenset(route.path.split("/")[2] for route in ROUTES if route.path[:4] == "/v1/")


def measured(
    answer: HttpHandler, metrics: Metrics, clock: Clock, protocols: Iterable[str] = ()
) -> HttpHandler:
    """Wrap a handler to count its requests and, except for blocking queries, measure their latency."""
    labels = {f"/v1/{name}": name for name in _FAMILIES} | {f"/{name}": name for name in protocols}
    now = clock.now

    @lru_cache(maxsize=1024)
    def counter(method: str, start: str, status: int, waits: bool) -> Callable[[float], object]:
        """`start` is the path up to the first slash after `/v1/`, truncated."""
        family = labels.get(start) or labels.get("/" + start[1:].partition("/")[0], OTHER)
        return metrics.request_counter(
            method if method in _METHODS else OTHER, family, status, is_timed=not waits
        )

    async def handle_and_count(request: Request) -> Response:
        began = now()
        path = request.path
        query = request.query
        waits = "index" in query or "hash" in query or path.startswith(LONG_POLLS)
        metrics.waiting += waits
        try:
            response = await answer(request)
        finally:
            metrics.waiting -= waits
        end = path.find("/", 4, _PATH_PREFIX_MAX)
        count = counter(request.method, path[: end if end > 0 else _PATH_PREFIX_MAX], response.status, waits)
        count(now() - began)
        if (repeat := response.repeat) is not None:
            response.count = count if repeat.note is None else partial(_count_and_note, count, repeat.note)
        return response

    return handle_and_count


def _count_and_note(count: Callable[[float], object], note: Callable[[], None], seconds: float) -> None:
    count(seconds)
    note()
