"""Maps the paths below /eureka to reads and writes, and takes the token from Basic authentication."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftreg.access.guard import UNKNOWN
from raftreg.api.context import ApiContext
from raftreg.api.protocols import HttpProtocol, basic_password
from raftreg.api.routes import REGISTRY, Route
from raftreg.errors import Refused
from raftreg.eureka import writes
from raftreg.eureka.mirror import CatalogMirror
from raftreg.eureka.reads import EurekaReads
from raftreg.http.body_limits import SMALL_BODY_MAX
from raftreg.http.message import NO_QUERY, Request, Response, decode_percent, text_response

_Write = Callable[[ApiContext, Request, writes.InstancePath], Awaitable[None]]
# By kind of path and method. None stands for a read.
_METHODS: Final[Mapping[str, Mapping[str, _Write | None]]] = {
    **{kind: {"GET": None} for kind in ("apps", "delta", "vips", "svips", "instances")},
    "application": {"GET": None, "POST": writes.register},
    "instance": {"GET": None, "PUT": writes.renew, "DELETE": writes.cancel},
    "status": {"PUT": writes.set_override, "DELETE": writes.end_override},
    "metadata": {"PUT": writes.merge_metadata},
}


def create_protocol(mirror: CatalogMirror) -> HttpProtocol:
    handlers = dict.fromkeys(("GET", "PUT", "POST", "DELETE"), partial(_handle, EurekaReads(mirror)))
    route = Route(
        "/eureka/{path...}", REGISTRY, handlers, body_max=SMALL_BODY_MAX, unknown_token=401, is_consul=False
    )
    return HttpProtocol("eureka", (route,), basic_password, _is_heartbeat, is_eager=True)


def _parse_path(request: Request) -> tuple[str, str, str]:
    """Return the kind of path ("" if unknown), its application, and its instance ID or VIP.

    An ID may span several segments, because some clients do not escape its slashes.
    """
    # Prometheus appends /apps to a URL that may end with a slash.
    path = request.raw_path[1:].partition("/")[2].lstrip("/").removeprefix("v2/").strip("/")
    match [decode_percent(segment) for segment in path.split("/")]:
        case ["apps"]:
            return "apps", "", ""
        case ["apps", "delta"] if request.method == "GET":
            return "delta", "", ""
        case ["apps", app]:
            return "application", app, ""
        case ["apps", app, *parts, "status" | "metadata" as kind] if app and parts:
            return kind, app, "/".join(parts)
        case ["apps", app, *parts] if app:
            return "instance", app, "/".join(parts)
        case ["instances" | "vips" | "svips" as kind, *parts] if parts:
            return kind, "", "/".join(parts)
        case _:
            return "", "", ""


async def _handle(reads: EurekaReads, context: ApiContext, request: Request) -> Response:
    kind, app, name = _parse_path(request)
    if not kind:
        raise Refused(404, "no such path in the Eureka API: the list of applications is /eureka/apps")
    if request.method not in _METHODS[kind]:
        response = text_response(405, f"method {request.method} not allowed")
        response.headers["Allow"] = ",".join(_METHODS[kind])
        return response
    write = _METHODS[kind][request.method]
    try:
        if write is None:
            return await reads.get(context.registry, request, kind, app, name)
        context.registry.require("service", "write", app.lower())
        await write(context, replace(request, query=NO_QUERY), writes.InstancePath(app, name, request.query))
    except Refused as refused:
        if refused.text == UNKNOWN:  # The token was deleted while the request waited.
            raise Refused(401, UNKNOWN) from None
        raise
    return Response(204 if request.method == "POST" else 200)


def _is_heartbeat(request: Request) -> bool:
    return request.method == "PUT" and _parse_path(request)[0] == "instance"
