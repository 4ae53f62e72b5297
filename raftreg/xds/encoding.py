"""The encoding interface for xDS resources, and its JSON implementation for REST.

`protobuf` has the protobuf implementation for gRPC.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, Protocol

import msgspec

from raftreg.xds.envoy import ALL_TYPE_URLS, Json, Kind, Source, locality, route_configuration

Repeated = Literal["endpoints", "lb_endpoints", "routes", "virtual_hosts"]
encode_json: Final = msgspec.json.Encoder().encode


class ResourceEncoding(Protocol):
    """An encoding of xDS resources, together with the config source that they refer to."""

    def __hash__(self) -> int:
        return id(self)

    @property
    def source(self) -> Source:
        """The config source from which clients fetch endpoints and routes."""

    @property
    def endpoints_at_once(self) -> int:
        """The batch size that `endpoints` encodes in about 2 ms."""

    @property
    def separator(self) -> bytes:
        """The bytes between two results of `elements`."""

    def resource(self, kind: Kind, fields: Json) -> bytes:
        """Encode a resource. May raise on a field that is not in Envoy's API."""

    def elements(self, field: Repeated, some: Sequence[Json]) -> bytes:
        """Encode some elements of a repeated field, so that long lists can be encoded in steps."""

    def joined(self, parts: Iterable[bytes]) -> object:
        """Join results of `elements` into a repeated field's value that can be embedded in other fields."""

    def endpoints(self, some: Sequence[Json]) -> bytes:
        """Encode a batch of a cluster's endpoints."""
        return self.elements("lb_endpoints", some)

    def assignment(self, name: str, zone: str, parts: Iterable[bytes]) -> bytes:
        """Encode a ClusterLoadAssignment from one or more results of `endpoints`."""
        fields: Json = {"cluster_name": name, "endpoints": [locality(zone, self.joined(parts))]}
        return self.resource("endpoints", fields)

    def virtual_host(self, fields: Json) -> bytes:
        """Encode one virtual host of the route configuration."""
        return self.elements("virtual_hosts", [fields])

    def routes(self, virtual_hosts: Iterable[bytes]) -> bytes:
        """Encode the RouteConfiguration from results of `virtual_host`."""
        return self.resource("routes", route_configuration(self.joined(virtual_hosts)))


class JsonEncoding(ResourceEncoding):
    source: Source = "rest"
    endpoints_at_once = 500
    separator = b","

    def resource(self, kind: Kind, fields: Json) -> bytes:
        return encode_json({"@type": ALL_TYPE_URLS[kind], **fields})

    def elements(self, field: Repeated, some: Sequence[Json]) -> bytes:
        """Encode some elements of a list, without the brackets."""
        return encode_json(some)[1:-1]

    def joined(self, parts: Iterable[bytes]) -> object:
        return msgspec.Raw(b"".join(_json_array(b"[", parts, b"]")))

    def routes(self, virtual_hosts: Iterable[bytes]) -> bytes:
        """Encode the RouteConfiguration, copying the virtual hosts (possibly megabytes) only once."""
        head, _, tail = self.resource("routes", route_configuration([])).partition(b"[]")
        return b"".join(_json_array(head + b"[", virtual_hosts, b"]" + tail))


def _json_array(head: bytes, parts: Iterable[bytes], tail: bytes) -> list[bytes]:
    return [head, *[text for part in parts if part for text in (b",", part)][1:], tail]


JSON: Final = JsonEncoding()
