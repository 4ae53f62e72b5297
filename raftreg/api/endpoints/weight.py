"""PUT /v1/raftreg/weight: change the weight of one instance, and nothing else.

Registering the instance again would drop what the API does not show, such as the host that it belongs to.
"""

from typing import Final

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import write
from raftreg.api.responses import json_response
from raftreg.api.schema.decode import INT, STRING, Object, decode_body
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model.instances import WEIGHT_MAX, ZERO_WEIGHT, fair_weights
from raftreg.state.commands import Transaction, TxnOperation, decode_outcome
from raftreg.state.queries import NodeServices

_BODY: Final = Object("Weight", {"Node": STRING, "Service": STRING, "ID": STRING, "Weight": INT})


async def put_weight(context: ApiContext, request: Request) -> Response:
    body, registry = decode_body(request.body, _BODY), context.registry
    node, name, service_id = (body.get(field, "") for field in ("Node", "Service", "ID"))
    registry.require("service", "write", name)
    if not 1 <= body.get("Weight", 0) <= WEIGHT_MAX:
        raise Refused(400, f"The weight must be between 1 and {WEIGHT_MAX}.")
    await registry.whole.read(NodeServices(node))
    host = registry.state.catalog.host(node)
    service = None if host is None else host.services.get(service_id)
    if host is None or service is None or service.name != name:
        raise Refused(404, "The service has no instance with this ID on this node.")
    if any(check.id.startswith(ZERO_WEIGHT) for check in host.checks_of(service_id)):
        raise Refused(409, "This instance has the Nacos weight 0. Set its weight through the Nacos API.")
    weights = replace(fair_weights(service.weights), passing=body["Weight"])
    step = TxnOperation("cas", service=replace(service, weights=weights))
    written = await write(context, request, Transaction((step,)))
    if not isinstance(written.value, bytes) or not written.value or decode_outcome(written.value).errors:
        raise Refused(409, "The instance changed at the same time. Check its weight, and try again.")
    return json_response(True)
