"""GET /v1/raftreg/datacenters and the metrics of this node's links to other datacenters."""

from raftreg.api.context import ApiContext
from raftreg.api.responses import json_response
from raftreg.datacenters import Datacenters
from raftreg.http.message import Request, Response
from raftreg.runtime.metrics import Metrics


async def get_links(context: ApiContext, request: Request) -> Response:
    """GET /v1/raftreg/datacenters: return the state of each link."""
    return json_response(links_json(context), pretty="pretty" in request.query)


def links_json(context: ApiContext) -> list[dict[str, object]]:
    """Return the links by name. A duration is null until it has been measured."""
    links = {} if context.datacenters is None else context.datacenters.links
    return [
        {
            "Name": name,
            "State": link.state,
            "Address": link.address.url.removeprefix("http://"),
            "Index": link.index,
            "AgeMs": None if link.age_s is None else round(link.age_s * 1000),
            "RoundTripMs": None if link.round_trip_s is None else round(link.round_trip_s * 1000, 1),
            "Instances": link.instances,
            "Bytes": link.copy.size_bytes,
            "Error": link.error,
            "Warnings": link.warnings(),
        }
        for name, link in sorted(links.items())
    ]


def add_link_metrics(metrics: Metrics, datacenters: Datacenters) -> None:
    metrics.add_gauges(
        "datacenter_up",
        "1 if the link to another datacenter is up.",
        "datacenter",
        lambda: {name: int(link.is_up) for name, link in datacenters.links.items()},
    )
    metrics.add_gauges(
        "datacenter_age_seconds",
        "Time since the copy of another datacenter was last known to be complete.",
        "datacenter",
        lambda: {name: link.age_s for name, link in datacenters.links.items() if link.age_s is not None},
    )
