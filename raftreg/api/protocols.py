"""How another registry's protocol is served on the HTTP port, behind the same middleware as Consul's API."""

from base64 import b64decode
from collections.abc import Callable, Iterable

from raftreg.api.context import ApiContext
from raftreg.api.routes import OPEN, ROUTES, Route
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.structs import FrozenStruct


class HttpProtocol(FrozenStruct, frozen=True):
    """The HTTP part of a protocol. All its paths are below `/NAME/`, and NAME is their `endpoint` in metrics.

    Attributes:
        credential_of: Returns the token in the protocol's own form, or "". `Request.secret` falls back to it.
        is_heartbeat: Whether a request is exempt from the rate limit.
        is_eager: Its handlers follow the rules for `routes.EAGER`, so that simple requests may bypass aiohttp.
    """

    name: str
    routes: tuple[Route, ...]
    credential_of: Callable[[Request], str] = lambda request: ""
    is_heartbeat: Callable[[Request], bool] = lambda request: False
    is_eager: bool = False

    def serves(self, request: Request) -> bool:
        return request.path.startswith(f"/{self.name}/")


def all_routes(protocols: Iterable[HttpProtocol]) -> tuple[Route, ...]:
    return (*ROUTES, *(route for protocol in protocols for route in protocol.routes))


def not_implemented(name: str, text: str) -> Route:
    """Return the route for all other paths of a protocol. Clients would take a 404 for a missing record."""

    async def reject(context: ApiContext, request: Request) -> Response:
        raise Refused(501, text)

    methods = dict.fromkeys(("GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"), reject)
    return Route(f"/{name}/{{path...}}", OPEN, methods, is_consul=False)


def basic_password(request: Request) -> str:
    """Return the password of Basic authentication. Malformed credentials count as an unknown token."""
    scheme, _, encoded = request.headers.get("Authorization", "").strip().partition(" ")
    if scheme.lower() != "basic":
        return ""
    try:
        return b64decode(encoded.strip(), validate=True).decode().partition(":")[2]
    except ValueError:
        return "(malformed)"
