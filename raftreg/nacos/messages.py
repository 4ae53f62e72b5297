"""The wire format: JSON in a protobuf envelope.

    Payload  { Metadata metadata = 2; google.protobuf.Any body = 3; }
    Metadata { string type = 3; map<string, string> headers = 7; string clientIp = 8; }

The request types have only the fields that raftreg uses. Some clients send null for a field that is not set.
"""

import builtins
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from raftreg.errors import Refused
from raftreg.formats.json_text import TOO_DEEP, check_text

T = TypeVar("T")
Json = dict[str, Any]

_FIELDS_MAX: Final = 256  # of one protobuf message
_VALUES_MAX: Final = 100_000  # of one JSON body
_SECRET_MAX: Final = 1024  # bytes; each subscription keeps its token
# Protobuf wire types.
_VARINT = 0
_BYTES = 2
_FIXED_SIZES: Final = {1: 8, 5: 4}  # by wire type


class NacosPayload(NamedTuple):
    """A message from a client. `client_ip` is the address that the client claims to have."""

    type: str
    body: bytes
    secret: str = ""
    client_ip: str = ""

    def parse(self, kind: builtins.type[T]) -> T:
        """Decode the body. Raises Refused (400, 413)."""
        if not check_text(self.body, _VALUES_MAX, _VALUES_MAX // 10):
            raise Refused(400, f"invalid {self.type}: {TOO_DEEP}")
        try:
            return msgspec.json.decode(self.body, type=kind)
        except ValueError as error:
            raise Refused(400, f"invalid {self.type}: {error}") from None


def decode_payload(data: bytes) -> NacosPayload:
    """Raises ValueError if the bytes are not a Payload."""
    payload = dict(_fields(data))
    metadata = _fields(payload.get(2, b""))
    headers = [dict(_fields(entry)) for number, entry in metadata if number == 7]
    secret = next((one.get(2, b"") for one in headers if one.get(1, b"").lower() == b"accesstoken"), b"")
    kind, client_ip = (dict(metadata).get(number, b"")[:255].decode() for number in (3, 8))
    body = dict(_fields(payload.get(3, b""))).get(2, b"{}")
    return NacosPayload(kind, body, secret[:_SECRET_MAX].decode(errors="replace"), client_ip)


def encode_payload(kind: str, body: Json) -> bytes:
    return _field(2, _field(3, kind.encode())) + _field(3, _field(2, msgspec.json.encode(body)))


def _fields(data: bytes) -> list[tuple[int, bytes]]:
    """Return the length-delimited fields of a protobuf message with their numbers, and skip the others."""
    found: list[tuple[int, bytes]] = []
    at = 0
    for _ in range(_FIELDS_MAX):
        if at == len(data):
            return found
        tag, at = _varint(data, at)
        if tag & 7 == _BYTES:
            size, at = _varint(data, at)
            found.append((tag >> 3, data[at : at + size]))
            at += size
        elif tag & 7 == _VARINT:
            _, at = _varint(data, at)
        elif tag & 7 in _FIXED_SIZES:
            at += _FIXED_SIZES[tag & 7]
        else:
            raise ValueError("unknown wire type")
    raise ValueError("too many fields")


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number at an offset, and the offset after it."""
    value = 0
    for count, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return value, at + count + 1
    raise ValueError("truncated field")


def _field(number: int, value: bytes) -> bytes:
    head = [number << 3 | _BYTES]
    size = len(value)
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*head, size]) + value


class _Message(msgspec.Struct, frozen=True, rename="camel"):
    """A JSON object with camelCase keys. Unknown keys are ignored."""


class NacosInstance(_Message, frozen=True):
    ip: str
    port: int
    weight: float = 1.0
    healthy: bool = True
    enabled: bool = True
    ephemeral: bool = True
    cluster_name: str | None = None
    metadata: dict[str, str | int | float | bool | None] | None = None


class NacosBeat(_Message, frozen=True):
    """The parameter `beat` of the HTTP API."""

    ip: str
    port: int
    weight: float = 1.0
    cluster: str | None = None
    metadata: dict[str, str | int | float | bool | None] | None = None


class NacosNamingRequest(_Message, frozen=True):
    """Any request about services."""

    namespace: str | None = None
    group_name: str | None = None
    service_name: str | None = None
    type: str | None = None
    instance: NacosInstance | None = None
    instances: list[NacosInstance] | None = None
    subscribe: bool = False
    clusters: str | None = None  # of a subscription
    cluster: str | None = None  # of a query
    healthy_only: bool | None = None
    page_no: int = 1
    page_size: int = 2**31 - 1


class NacosConfigRequest(_Message, frozen=True):
    """A request about one configuration, or an element of a listen request."""

    tenant: str | None = None
    group: str | None = None
    data_id: str | None = None
    md5: str | None = None
    content: str | None = None
    cas_md5: str | None = None
    addition_map: dict[str, str | None] | None = None


class NacosListenRequest(_Message, frozen=True):
    listen: bool = True
    config_listen_contexts: tuple[NacosConfigRequest, ...] = ()


class NacosSetupRequest(_Message, frozen=True):
    ability_table: dict[str, Any] | None = None
    client_version: str | None = None
