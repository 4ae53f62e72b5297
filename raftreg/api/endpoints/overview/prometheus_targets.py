"""GET /v1/raftreg/targets: scrape targets for Prometheus' `http_sd_configs`.

The labels match those of `consul_sd_configs`, so that the same relabeling rules work with both.
"""

import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from raftreg.api.context import ApiContext
from raftreg.api.registry_calls import read
from raftreg.api.request_options import parse_options
from raftreg.api.responses import rows_response
from raftreg.formats.addresses import Address
from raftreg.http.large_json import LEFT_OUT
from raftreg.http.message import Request, Response
from raftreg.model import HTTP_META, SERVER_SERVICE
from raftreg.model.instances import Instance, has_tags, state_of
from raftreg.state.queries import ServiceHealth

_PREFIX: Final = "__meta_consul_"
_INVALID_IN_LABEL: Final = re.compile("[^a-zA-Z0-9_]")  # not allowed in a label name


async def get_targets(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/targets: return the instances of `service` that have every `tag`; by default, the nodes.

    This is a stale read, so monitoring works without a leader. Until the node has caught up it returns 503, and
    Prometheus keeps its current targets.
    """
    await context.registry.check_complete()
    options = parse_options(context, request)
    options = replace(options, read=replace(options.read, mode="stale"))
    name = request.query.get("service")
    tags = tuple(tag.lower() for tag in request.query.get_all("tag"))
    result = await read(context, options, ServiceHealth(name or SERVER_SERVICE))

    def rows() -> Iterator[object]:
        for instance in result.value:
            node, service, _ = instance
            labels = _labels(context.datacenter, instance)
            if name:
                target = str(Address(service.address or node.address, service.port))
            else:  # An HTTPS-only node's address starts with the scheme.
                scheme, _, target = (service.meta or {}).get(HTTP_META, "").rpartition("://")
                labels |= {"__scheme__": scheme} if scheme else {}
            if target and has_tags(service, tags):
                yield {"targets": [target], "labels": labels}
            else:
                yield LEFT_OUT

    return rows_response(options, result, rows, variant=("targets", name, tags))


def _labels(datacenter: str, instance: Instance) -> dict[str, str]:
    node, service, checks = instance
    labels = {
        "address": node.address,
        "dc": datacenter,
        "health": state_of(checks),
        "node": node.name,
        "service": service.name,
        "service_address": service.address,
        "service_id": service.id,
        "service_port": str(service.port),
        "tags": f",{','.join(service.tags or ())},",
    }
    for kind, pairs in (
        ("metadata", node.meta),
        ("service_metadata", service.meta),
        ("tagged_address", node.tagged_addresses),
    ):
        labels |= {f"{kind}_{_INVALID_IN_LABEL.sub('_', key)}": value for key, value in (pairs or {}).items()}
    return {_PREFIX + label: value for label, value in labels.items()}
