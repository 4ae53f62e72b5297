"""Stub endpoints for Consul features that raftreg does not support, such as peering and gateways.

List endpoints return an empty result with an index, so blocking queries work as usual. Other requests are rejected with
an error that names the feature.
"""

from typing import Final

from raftreg.api.context import ApiContext, Handler, LookupContext
from raftreg.api.registry_calls import read
from raftreg.api.request_options import parse_options
from raftreg.api.responses import result_response
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, text_response
from raftreg.state.queries import Nothing

# Feature names by path prefix under /v1/.
_FEATURES: Final = {
    "peering": "cluster peering",
    "namespace": "namespaces",
    "namespaces": "namespaces",
    "partition": "admin partitions",
    "partitions": "admin partitions",
    "acl/oidc": "OIDC login in a browser: use an auth method of type jwt",
    "agent/metrics/stream": "streaming metrics: poll /v1/agent/metrics",
    "operator/area": "network areas",
    "operator/segment": "network segments",
    "operator/license": "licenses",
    "operator/utilization": "license utilization reports",
    "operator/audit-hash": "audit log hashes",
    "operator/feature": "feature gates",
    "operator/features": "feature gates",
    "internal": "Consul's internal API",
}


def not_found(path: str) -> Response:
    """Return the 404 for a path without a route. Clients detect a missing feature by this status."""
    for prefix, feature in _FEATURES.items():
        if f"{path}/".startswith(f"/v1/{prefix}/"):
            return text_response(404, f"raftreg does not support {feature}")
    return Response(404)


def always(shown: object) -> Handler:
    """Return a handler that always responds with `shown`."""

    async def handle(context: LookupContext, request: Request) -> Response:
        options = parse_options(context, request)
        found = await read(context, options, Nothing())
        return result_response(options, found, lambda: shown, variant=repr(shown))

    return handle


no_rows = always([])
no_names = always({})
no_node = always(None)
no_node_services = always({"Node": None, "Services": None})


async def refuse_mesh(context: ApiContext, request: Request) -> Response:
    """Reject Connect CA, intention and discovery chain requests as Consul does with Connect disabled."""
    raise Refused(500, "Connect must be enabled in order to use this endpoint")


MESH = dict.fromkeys(("GET", "PUT", "POST", "DELETE"), refuse_mesh)
