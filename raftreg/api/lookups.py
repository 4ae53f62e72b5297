"""Serves catalog and health lookups with `?dc=` from the copies of other datacenters, with the usual handlers."""

from typing import Final

from msgspec.structs import replace

from raftreg.api.context import ApiContext, Handler
from raftreg.datacenters import ALL
from raftreg.datacenters.wan_addresses import TRANSLATED
from raftreg.http.message import Request, Response

_LOOKUPS: Final = ("/v1/catalog/", "/v1/health/")
# The same name on nodes of several datacenters is a coincidence, so lookups by node are not merged.
_NODE_PATHS: Final = ("/v1/catalog/node/", "/v1/catalog/node-services/", "/v1/health/node/")


def is_remote_lookup(context: ApiContext, request: Request, route_path: str) -> bool:
    return (
        request.query.get("dc") not in ("", context.datacenter)
        and request.method == "GET"
        and route_path.startswith(_LOOKUPS)
        and route_path != "/v1/catalog/datacenters"
    )


async def look_up(handler: Handler, context: ApiContext, request: Request) -> Response:
    """Call the handler with a view of the datacenter. Without one, the handler rejects the parameter itself."""
    name = request.query.get("dc")
    query = request.query
    local = context.registry
    is_served = not request.path.startswith(_NODE_PATHS) if name == ALL else "consistent" not in query
    view = context.datacenters.view(name, local) if is_served and context.datacenters else None
    if view is None:
        return await handler(context, request)
    if name != ALL and "near" in query:
        # As in Consul, the result stays unsorted, because distances between datacenters are not comparable.
        request.query = query.without("near")
    if name != ALL and "stale" not in query:
        # For the local ACLs.
        await local.try_catch_up()
    datacenter = context.datacenter if name == ALL else name
    response = await handler(replace(context, registry=view, datacenter=datacenter), request)
    if context.datacenters is not None and context.datacenters.translates:
        response.headers[TRANSLATED] = "true"
    return response
