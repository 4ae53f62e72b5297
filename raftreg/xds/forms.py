"""How resources are encoded: here as JSON for REST, in `messages` as protobuf for gRPC."""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, Protocol

import msgspec

from raftreg.xds.pieces import TYPE_URLS, Json, Kind, Source, locality, route_configuration

Repeated = Literal["endpoints", "lb_endpoints", "routes", "virtual_hosts"]
encode_json: Final = msgspec.json.Encoder().encode


class Form(Protocol):
    """The form in which clients get resources, and where they get further ones from."""

    @property
    def source(self) -> Source:
        """Where the clusters and the listener lead for endpoints and routes."""

    @property
    def endpoints_at_once(self) -> int:
        """How many endpoints `endpoints` encodes in two milliseconds."""

    @property
    def separator(self) -> bytes:
        """What stands between two results of `elements`."""

    def resource(self, kind: Kind, fields: Json) -> bytes:
        """Encode a resource. Raises an exception if Envoy does not know a field."""

    def elements(self, field: Repeated, some: Sequence[Json]) -> bytes:
        """Encode some elements of a repeated field, so that long lists can be encoded in steps."""

    def joined(self, parts: Iterable[bytes]) -> object:
        """Return the value of a repeated field from the results of `elements`, for use in other fields."""

    def endpoints(self, some: Sequence[Json]) -> bytes:
        """Encode a part of the endpoints of a cluster."""
        return self.elements("lb_endpoints", some)

    def assignment(self, name: str, zone: str, parts: Iterable[bytes]) -> bytes:
        """Return the endpoints of a cluster with these parts, at least one, as a resource."""
        fields: Json = {"cluster_name": name, "endpoints": [locality(zone, self.joined(parts))]}
        return self.resource("endpoints", fields)

    def virtual_host(self, fields: Json) -> bytes:
        """Encode a part of the routes."""
        return self.elements("virtual_hosts", [fields])

    def routes(self, virtual_hosts: Iterable[bytes]) -> bytes:
        """Return the route configuration with these parts as a resource."""
        return self.resource("routes", route_configuration(self.joined(virtual_hosts)))


class JsonForm(Form):
    """What REST sends."""

    source: Source = "rest"
    endpoints_at_once = 500
    separator = b","

    def resource(self, kind: Kind, fields: Json) -> bytes:
        """Encode a resource."""
        return encode_json({"@type": TYPE_URLS[kind], **fields})

    def elements(self, field: Repeated, some: Sequence[Json]) -> bytes:
        """Encode some elements of a list, without the brackets."""
        return encode_json(some)[1:-1]

    def joined(self, parts: Iterable[bytes]) -> object:
        """Return the list of these parts."""
        return msgspec.Raw(b"".join(_listed(b"[", parts, b"]")))

    def routes(self, virtual_hosts: Iterable[bytes]) -> bytes:
        """Return the route configuration as a resource. It may have megabytes, which are copied only once."""
        head, _, tail = self.resource("routes", route_configuration([])).partition(b"[]")
        return b"".join(_listed(head + b"[", virtual_hosts, b"]" + tail))


def _listed(head: bytes, parts: Iterable[bytes], tail: bytes) -> list[bytes]:
    return [head, *[text for part in parts if part for text in (b",", part)][1:], tail]


JSON: Final = JsonForm()
