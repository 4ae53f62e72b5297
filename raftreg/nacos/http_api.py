"""The routes below /nacos: the client part of the Open API in versions 1 and 2, and the client API of Nacos 3."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.api.protocols import HttpProtocol, not_implemented
from raftreg.api.routes import NAMED, Route
from raftreg.errors import Refused
from raftreg.http.body_limits import UNCOUNTED
from raftreg.http.message import NACOS_LISTENER, Request, Response
from raftreg.model.limits import VALUE_MAX
from raftreg.nacos.connections import NacosCall, NacosConnection, NacosSubscriptions
from raftreg.nacos.http_configs import HttpConfigs
from raftreg.nacos.http_forms import Form, HttpCall, credential_of
from raftreg.nacos.http_naming import HttpNaming, get_targets
from raftreg.nacos.login import LOGIN
from raftreg.state.commands import PermissionsChanged

_Handler = Callable[[HttpCall], Awaitable[Response]]

# An escape has three bytes.
_BODY_MAX: Final = 3 * VALUE_MAX + UNCOUNTED
# Nacos's error codes by HTTP status
_CODES: Final = {400: 20002, 404: 20004, 409: 20005, 413: 5034}
_UNKNOWN: Final = (
    "raftreg does not implement this part of the Nacos API. docs/from-nacos.md lists the routes."
)


def create_protocol(context: ApiContext, access: AclResolver) -> HttpProtocol:
    subscriptions = NacosSubscriptions(access)
    configs = HttpConfigs(access, subscriptions)
    naming = HttpNaming(context, access, subscriptions)
    config = {"GET": configs.get, "POST": configs.publish, "DELETE": configs.remove}
    client = {"POST": naming.register, "DELETE": naming.deregister}
    table: dict[str, Mapping[str, _Handler]] = {
        "/nacos/v1/cs/configs": config,
        NACOS_LISTENER: {"POST": configs.listen},
        "/nacos/v2/cs/config": config,
        "/nacos/v3/client/cs/config": {"GET": configs.get},
        "/nacos/v3/client/ns/instance": client,
        "/nacos/v3/client/ns/instance/list": {"GET": naming.instances},
    }
    for base in ("/nacos/v1/ns", "/nacos/v2/ns"):
        table |= {
            f"{base}/instance": client | {"GET": naming.detail, "PUT": naming.update, "PATCH": naming.update},
            f"{base}/instance/beat": {"PUT": naming.beat},
            f"{base}/instance/list": {"GET": naming.instances},
            f"{base}/service/list": {"GET": naming.services},
            f"{base}/operator/metrics": {"GET": naming.status},
        }
    fallback = not_implemented("nacos", _UNKNOWN)
    routes = [*LOGIN.routes, fallback]
    for path, methods in table.items():
        handlers = {method: partial(_handle, access, handler) for method, handler in methods.items()}
        routes.append(Route(path, NAMED, handlers, body_max=_BODY_MAX, is_consul=False))
    for path in ("/nacos/prometheus", "/nacos/prometheus/{path...}"):
        routes.append(Route(path, NAMED, {"GET": get_targets}, is_consul=False))
    return HttpProtocol("nacos", tuple(routes), credential_of, naming.is_heartbeat)


async def _handle(access: AclResolver, handler: _Handler, context: ApiContext, request: Request) -> Response:
    await access.catch_up()
    # A rollout counts one reader for each TCP connection, as on the gRPC port.
    origin = request.connection and request.connection.get_extra_info("peername")
    connection = NacosConnection(f"http {origin}", request.peer or "", context.clock.now())
    call = NacosCall(connection, context.registry, request.secret)
    http = HttpCall(request, await Form.parse(request), call, int(request.path[len("/nacos/v")]))
    try:
        return await handler(http)
    except Refused as refused:
        if refused.status not in _CODES or isinstance(refused, PermissionsChanged):
            raise
        response = http.failure(refused.status, _CODES[refused.status], refused.text)
        return context.hints.refused(request, response)
