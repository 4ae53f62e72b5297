"""Rate limits requests per client. A client is identified by its token, or by its address if it has none.

The algorithm is GCRA (ITU-T I.371). The burst size is one second's worth of requests.
"""

from collections.abc import Sequence
from math import ceil
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.dispatch import HttpHandler
from raftreg.api.protocols import HttpProtocol
from raftreg.datacenters.endpoint import PROBE, STREAM_PATH
from raftreg.http.message import Request, Response, text_response
from raftreg.model.acl import ANONYMOUS_SECRET

CLIENTS_MAX: Final = 10_000  # clients to track
_BURST_S: Final = 1.0
# Exempt from the limit: liveness and readiness probes, heartbeats and session renewals.
_EXEMPT_PATHS: Final = (
    "/livez",
    "/readyz",
    "/v1/agent/check/fail/",
    "/v1/agent/check/pass/",
    "/v1/agent/check/update/",
    "/v1/agent/check/warn/",
    "/v1/session/renew/",
)


class RateLimiter:
    """The GCRA state: the theoretical arrival time of each client's next request."""

    def __init__(self, rate: float) -> None:
        """`rate` is in requests per second."""
        self._cost_s = 1 / rate
        self._burst_s = max(_BURST_S, self._cost_s)
        self._used_until: dict[str, float] = {}

    def take(self, client: str, now: float) -> float:
        """Admit a request and return 0, or return the seconds until one would be admitted."""
        used = max(self._used_until.get(client, now), now) + self._cost_s
        wait_s = used - now - self._burst_s
        if wait_s > 1e-9:  # Allow for rounding errors.
            return wait_s
        if client not in self._used_until and len(self._used_until) >= CLIENTS_MAX:
            self._forget(now)
        self._used_until[client] = used
        return 0.0

    def _forget(self, now: float) -> None:
        """Evict clients whose burst has refilled. If there are none, evict all."""
        self._used_until = {client: used for client, used in self._used_until.items() if used > now}
        if len(self._used_until) >= CLIENTS_MAX:
            self._used_until.clear()


def limited(
    answer: HttpHandler, context: ApiContext, rate: float, protocols: Sequence[HttpProtocol] = ()
) -> HttpHandler:
    """Wrap a handler to return 429 to clients that exceed the rate. Heartbeats are exempt."""
    rates = RateLimiter(rate)
    now = context.clock.now
    text = f"more than {rate:g} requests per second from one client: send fewer, or raise the setting client-rate"

    def client_of(request: Request) -> str:
        """Return the token's accessor, or the address.

        Unknown tokens are ignored, or inventing them would evade the limit.
        """
        access = context.access
        secret = request.secret
        accessors = access.registry.state.acl.accessors if access is not None and access.mode != "off" else {}
        accessor = "" if secret == ANONYMOUS_SECRET else accessors.get(secret, "")
        return accessor or f"{request.peer} {context.proxies.relayed_client(request)}"

    async def handle_within_rate(request: Request) -> Response:
        is_probe = request.path == STREAM_PATH and request.query.get("since") == PROBE
        is_exempt = (
            is_probe
            or request.path.startswith(_EXEMPT_PATHS)
            or any(protocol.serves(request) and protocol.is_heartbeat(request) for protocol in protocols)
        )
        wait_s = 0.0 if is_exempt else rates.take(client_of(request), now())
        if not wait_s:
            request.shared = None
            handler_response = await answer(request)
            handler_response.repeat = None  # A cached response would bypass the limit.
            return handler_response
        response = text_response(429, text)
        response.headers["Retry-After"] = str(ceil(wait_s))
        return context.hints.refused(request, response)

    return handle_within_rate
