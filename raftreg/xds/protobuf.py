"""The protobuf encoding of xDS resources, for gRPC. Requires raftreg[xds].

An encoded message is the concatenation of its fields, so each resource is encoded once and responses concatenate them.
"""

from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from functools import cache
from itertools import groupby
from typing import Any, Final

# Message types that resources refer to by type URL must be imported above, so that protobuf finds them.
from envoy.config.cluster.v3 import cluster_pb2 as cluster_pb2
from envoy.config.endpoint.v3 import endpoint_components_pb2, endpoint_pb2
from envoy.config.listener.v3 import listener_pb2 as listener_pb2
from envoy.config.route.v3 import route_components_pb2, route_pb2
from envoy.extensions.access_loggers.stream.v3 import stream_pb2 as stream_pb2
from envoy.extensions.filters.http.fault.v3 import fault_pb2 as fault_pb2
from envoy.extensions.filters.http.header_mutation.v3 import header_mutation_pb2 as header_mutation_pb2
from envoy.extensions.filters.http.rbac.v3 import rbac_pb2 as rbac_pb2
from envoy.extensions.filters.http.router.v3 import router_pb2 as router_pb2
from envoy.extensions.filters.listener.tls_inspector.v3 import tls_inspector_pb2 as tls_inspector_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http_connection_manager_pb2,
)
from envoy.extensions.matching.common_inputs.network.v3 import network_inputs_pb2 as network_inputs_pb2
from envoy.extensions.retry.host.previous_hosts.v3 import previous_hosts_pb2 as previous_hosts_pb2
from envoy.extensions.transport_sockets.tls.v3 import secret_pb2 as secret_pb2
from envoy.extensions.transport_sockets.tls.v3 import tls_pb2 as tls_pb2
from envoy.extensions.upstreams.http.v3 import http_protocol_options_pb2 as http_protocol_options_pb2
from envoy.service.discovery.v3 import discovery_pb2
from google.protobuf import descriptor_pool, message_factory, struct_pb2
from xds.type.v3 import typed_struct_pb2 as typed_struct_pb2

from raftreg.xds.encoding import Repeated, ResourceEncoding
from raftreg.xds.envoy import ALL_TYPE_URLS, Json, Kind, Source

DiscoveryRequest = discovery_pb2.DiscoveryRequest
DiscoveryResponse = discovery_pb2.DiscoveryResponse
_ANY_VALUE: Final = 2  # field number of google.protobuf.Any.value
_PARENTS: Final = {
    "endpoints": endpoint_pb2.ClusterLoadAssignment,
    "lb_endpoints": endpoint_components_pb2.LocalityLbEndpoints,
    "routes": route_components_pb2.VirtualHost,
    "virtual_hosts": route_pb2.RouteConfiguration,
}


class _Encoded(list[bytes]):
    """Elements of a repeated field, each with its tag."""


class ProtobufEncoding(ResourceEncoding):
    """The protobuf encoding. Resources and virtual hosts are encoded as fields of their parent message."""

    source: Source = "ads"
    endpoints_at_once = 100
    separator = b""

    def __init__(self, source: Source = "ads") -> None:
        self.source = source

    def resource(self, kind: Kind, fields: Json) -> bytes:
        """Encode a resource. Raises on a field that is not in Envoy's API."""
        return b"".join(
            _spliced(DiscoveryResponse, {"resources": [{"@type": ALL_TYPE_URLS[kind], **fields}]})
        )

    def elements(self, field: Repeated, some: Sequence[Json]) -> bytes:
        """Encode some elements of a repeated field, as fields of the message that contains it."""
        if field in ("lb_endpoints", "routes"):  # These have no pre-encoded fields.
            return _encode(_PARENTS[field](), {field: some})
        return b"".join(_spliced(_PARENTS[field], {field: some}))

    def joined(self, parts: Iterable[bytes]) -> object:
        """Wrap pre-encoded elements, so that they are spliced into their message without parsing."""
        return _Encoded(parts)


WIRE: Final = ProtobufEncoding()  # for Envoy
PROXYLESS: Final = ProtobufEncoding("grpc")


def _spliced(kind: Any, fields: Json) -> list[bytes]:
    """Encode a message as a list of chunks, splicing in its pre-encoded fields."""
    if "@type" in fields:
        inner = {name: value for name, value in fields.items() if name != "@type"}
        packed = _spliced(_class_of(fields["@type"]), inner)
        return [_encode(kind(), {"type_url": fields["@type"]}), *_field(_ANY_VALUE, packed)]
    described = kind.DESCRIPTOR.fields_by_name
    chunks = []
    ordered = sorted(fields.items(), key=lambda pair: described[pair[0]].number)
    for has_encoded, group in groupby(ordered, key=lambda pair: _has_encoded(pair[1])):
        if not has_encoded:
            chunks.append(_encode(kind(), dict(group)))
            continue
        for name, value in group:
            chunks += value if isinstance(value, _Encoded) else _messages(described[name], value)
    return chunks


def _messages(described: Any, value: Any) -> Iterator[bytes]:
    """Yield the chunks of a field that has one message, or a list of them."""
    for one in value if isinstance(value, list) else [value]:
        yield from _field(described.number, _spliced(_class_of(described.message_type.full_name), one))


def _has_encoded(value: object) -> bool:
    if isinstance(value, dict):
        return any(map(_has_encoded, value.values()))
    return isinstance(value, list) and (isinstance(value, _Encoded) or any(map(_has_encoded, value)))


def _field(number: int, chunks: list[bytes]) -> list[bytes]:
    """Return the chunks of a length-delimited field."""
    return [_varint(number << 3 | 2) + _varint(sum(map(len, chunks))), *chunks]


def _varint(number: int) -> bytes:
    return bytes((number,)) if number < 0x80 else bytes((number & 0x7F | 0x80,)) + _varint(number >> 7)


def _encode(message: Any, fields: Json) -> bytes:
    _fill(message, fields)
    return bytes(message.SerializeToString())


def _fill(message: Any, fields: Any) -> None:
    """Set a message from its JSON form. Unlike `json_format`, this accepts tuples as lists."""
    if isinstance(fields, str):
        message.FromJsonString(fields)  # a Duration
    elif not isinstance(fields, dict):
        message.value = fields  # a wrapper such as UInt32Value
    elif type(message) is struct_pb2.Struct:
        message.update(fields)
    elif "@type" in fields:
        message.type_url = fields["@type"]
        inner = {name: value for name, value in fields.items() if name != "@type"}
        message.value = _encode(_class_of(fields["@type"])(), inner)
    else:
        message.SetInParent()
        for name, value in fields.items():
            _set(message, name, value)


def _set(message: Any, name: str, value: Any) -> None:
    present = getattr(message, name)
    described = message.DESCRIPTOR.fields_by_name[name]
    if isinstance(value, list | tuple):
        if described.message_type is None:
            present.extend(value)
        else:
            for element in value:
                _fill(present.add(), element)
    elif described.message_type is None:
        enum = described.enum_type
        setattr(message, name, value if enum is None else enum.values_by_name[value].number)
    elif isinstance(present, MutableMapping) and type(present) is not struct_pb2.Struct:
        for key, element in value.items():
            _fill(present[key], element)
    else:
        _fill(present, value)


@cache
def _class_of(type_url: str) -> Any:
    described = descriptor_pool.Default().FindMessageTypeByName(type_url.rpartition("/")[2])
    return message_factory.GetMessageClass(described)


def response(kind: Kind, version: str, resources: bytes) -> bytes:
    """Return an encoded response, whose nonce is its version."""
    rest = DiscoveryResponse(version_info=version, nonce=version, type_url=ALL_TYPE_URLS[kind])
    return bytes(rest.SerializeToString()) + resources
