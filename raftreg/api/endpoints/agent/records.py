"""Selects the catalog records that responses of the agent endpoints show."""

from collections.abc import Callable, Mapping, Sized
from typing import Final

from msgspec.structs import replace

from raftreg.agent import lookup
from raftreg.agent.lookup import Record, permission_for
from raftreg.agent.registration import catch_up
from raftreg.api.callers import HttpCaller
from raftreg.api.context import ApiContext
from raftreg.api.responses import FILTERED
from raftreg.api.schema.catalog import Body, main_port, service_weights
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import Check, Service
from raftreg.model.acl import ANONYMOUS
from raftreg.model.instances import ZERO_WEIGHT, protocol_of
from raftreg.state import StateQuery
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import services_called
from raftreg.state.queries import ChecksCalled, ServiceNodes, ServicesCalled


def mark_filtered(context: ApiContext, response: Response, *, hidden: int) -> Response:
    """Set the filtered-by-ACLs header if records were hidden, except for anonymous clients."""
    if hidden and context.registry.accessor != ANONYMOUS:
        response.headers[FILTERED] = "true"
    return response


def readable(context: ApiContext, records: list[Record]) -> list[Record]:
    """Return those of the records that the token may read."""
    if not context.registry.is_guarded:
        return records
    return [one for one in records if context.registry.may(*permission_for(one, "read"))]


def foreign_instance(context: ApiContext, node: str, body: Body) -> Service | None:
    """Return the Eureka or Nacos instance that a Consul registration on `node` ("" for any) updates.

    Name, address and port must be unchanged. Otherwise the registration replaces the instance with an ordinary one.
    Raises Refused (409) for new weights that would have no effect.
    """
    name = body.get("Service") or body.get("Name", "")
    catalog = context.registry.state.catalog
    service_id = body.get("ID") or name
    if not node:
        found = [service for _, service in services_called(catalog, service_id)]
    else:
        host = catalog.host(node)
        found = [host.services[service_id]] if host is not None and service_id in host.services else []
    for one in reversed(found):
        identity = (one.name, one.address, one.port)
        if protocol_of(one) and identity == (name, body.get("Address"), main_port(body)):
            if not context.registry.may("service", "write", name):
                return None
            checks = catalog.hosts[fold(one.node)].checks_of(one.id)
            if service_weights(body) != one.weights and any(c.id.startswith(ZERO_WEIGHT) for c in checks):
                raise Refused(
                    409, "this instance has the Nacos weight 0: set its weight through the Nacos API"
                )
            return one
    return None


def find_service(
    context: ApiContext, request: Request, service_id: str, access: str = "read"
) -> Service | None:
    return lookup.find_service(HttpCaller(context, request), service_id, access)


def find_check(context: ApiContext, request: Request, check_id: str, access: str = "read") -> Check | None:
    return lookup.find_check(HttpCaller(context, request), check_id, access)


def as_called(service: Service, name: str) -> Service:
    """Return the service under the ID that the client used, without any collision suffix."""
    return replace(service, id=name) if service.id.startswith(name) else service


# --- Service and check IDs in non-canonical paths
#
# Most clients put an ID such as `/dubbo/a` into a path without escaping its slashes. Redirecting to the cleaned path
# would change the ID, so they could neither find nor remove what they registered.

# Route prefix -> the query that looks up the name at the end of the path.
_QUERY_BY_PATH: Final[Mapping[str, Callable[[str], "StateQuery[Sized]"]]] = {
    "/v1/agent/service/": ServicesCalled,
    "/v1/agent/check/": ChecksCalled,
    "/v1/agent/health/service/id/": ServicesCalled,
    "/v1/agent/health/service/name/": ServiceNodes,
    "/v1/catalog/service/": ServiceNodes,
    "/v1/health/service/": ServiceNodes,
    "/v1/health/checks/": ServiceNodes,
    "/v1/raftreg/explain/": ServiceNodes,
}


async def is_registered(context: ApiContext, route_path: str, name: str) -> bool:
    """Return whether a route takes the name of a service or check, and one has exactly this name."""
    for prefix, query in _QUERY_BY_PATH.items():
        if route_path.startswith(prefix):
            await catch_up(context)
            return len(context.registry.whole.local(query(name)).value) > 0
    return False
