"""PUT /v1/raftreg/weight: change the weight of one instance, and nothing else.

Registering the instance again would drop what the API does not show, such as the host that it belongs to.
"""

from typing import Final, cast

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas
from raftreg.api.responses import json_response
from raftreg.api.schema.catalog import Body
from raftreg.api.schema.decode import INT, STRING, Object, decode_body
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model import Service
from raftreg.model.instances import NACOS, WEIGHT_MAX, ZERO_WEIGHT, fair_weights
from raftreg.state.check_and_set import check_cas
from raftreg.state.commands import Transaction, TxnOperation
from raftreg.state.queries import NodeChecks, NodeServices
from raftreg.state.wire import decode_outcome

_BODY: Final = Object("Weight", {"Node": STRING, "Service": STRING, "ID": STRING, "Weight": INT})


def _with_weight(service: Service, weight: int) -> Service:
    service = replace(service, weights=replace(fair_weights(service.weights), passing=weight))
    extra = service.extra or {}
    if NACOS not in extra:
        return service
    # Nacos clients read the exact weight, which could be a fraction that rounds to the new one.
    fields = {**cast("Body", extra[NACOS]), "Weight": float(weight), "WeightOverridden": True}
    return replace(service, extra={**extra, NACOS: fields})


async def put_weight(context: ApiContext, request: Request) -> Response:
    body: Body = decode_body(request.body, _BODY)
    registry = context.registry
    node, name, service_id = (body.get(field, "") for field in ("Node", "Service", "ID"))
    registry.require("service", "write", name)
    if not 1 <= body.get("Weight", 0) <= WEIGHT_MAX:
        raise Refused(400, f"The weight must be between 1 and {WEIGHT_MAX}.")
    _, services = (await registry.whole.read(NodeServices(node))).value or (None, ())
    service = next((one for one in services if one.id == service_id), None)
    if service is None or service.name != name:
        raise Refused(404, "The service has no instance with this ID on this node.")
    checks = registry.whole.local(NodeChecks(node)).value
    if any(check.service_id == service_id and check.id.startswith(ZERO_WEIGHT) for _, check in checks):
        raise Refused(409, "This instance has the Nacos weight 0. Set its weight through the Nacos API.")
    # The transaction checks the same index again when it is applied.
    check_cas(parse_cas(request), service)
    step = TxnOperation("cas", service=_with_weight(service, body["Weight"]))
    written = await write(context, request, Transaction((step,)))
    if not isinstance(written.value, bytes) or not written.value or decode_outcome(written.value).errors:
        raise Refused(409, "The instance changed at the same time. Check its weight, and try again.")
    return json_response(True)
