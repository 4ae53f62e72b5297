"""Lightweight stand-ins for Envoy. They acknowledge every xDS response, and read only its type and nonce."""

import asyncio
import struct
from collections import Counter
from typing import cast

from envoy.service.discovery.v3 import discovery_pb2
from hpack import Encoder

from raftreg.xds.envoy import TYPE_URLS

METHOD = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
_HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", METHOD),
    (":authority", "xds"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]
_WINDOW = (1 << 31) - 1
_FRAME_MAX = 16_384
_DATA, _HEAD, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 4, 6, 8


def _frame(kind: int, flags: int, stream: int, body: bytes | bytearray) -> bytes:
    return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body


def _message(body: bytes) -> bytes:
    framed = struct.pack(">?I", False, len(body)) + body
    return b"".join(
        _frame(_DATA, 0, 1, framed[at : at + _FRAME_MAX]) for at in range(0, len(framed), _FRAME_MAX)
    )


class Sidecar(asyncio.Protocol):
    """One stream that subscribes to all clusters and their endpoints, the listener and the routes."""

    def __init__(self, services: list[str], service: str, token: str) -> None:
        """It stands beside an instance of `service`."""
        self._headers = [*_HEADERS, ("x-consul-token", token)]
        identity = discovery_pb2.DiscoveryRequest()
        identity.node.metadata["service"] = service
        self._identity = identity.SerializeToString()
        names = {"endpoints": services, "routes": ["services"]}
        self._subscriptions = {
            url: discovery_pb2.DiscoveryRequest(
                type_url=url, resource_names=names.get(kind, [])
            ).SerializeToString()
            for kind, url in TYPE_URLS.items()
        }
        self.changed, self.ready = asyncio.Event(), asyncio.Event()
        self.received: Counter[str] = Counter()  # responses by type
        self._frames, self._messages = bytearray(), bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast("asyncio.Transport", transport)
        settings = _frame(_SETTINGS, 0, 0, struct.pack(">HI", 4, _WINDOW))
        more = _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW - 65_535))
        head = _frame(_HEAD, 4, 1, Encoder().encode(self._headers))
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + more + head)
        for body in self._subscriptions.values():
            transport.write(_message(self._identity + body))

    def data_received(self, data: bytes) -> None:
        self._frames += data
        at = 0
        while len(self._frames) >= at + 9:
            size = int.from_bytes(self._frames[at : at + 3], "big")
            if len(self._frames) < at + 9 + size:
                break
            kind, flags = self._frames[at + 3 : at + 5]
            body = self._frames[at + 9 : at + 9 + size]
            at += 9 + size
            if kind == _DATA:
                self._messages += body
            elif kind in (_SETTINGS, _PING) and not flags & 1:
                self.transport.write(_frame(kind, 1, 0, b"" if kind == _SETTINGS else body))
        del self._frames[:at]
        self._acknowledge()

    def _acknowledge(self) -> None:
        while len(self._messages) >= 5:
            end = 5 + int.from_bytes(self._messages[1:5], "big")
            if len(self._messages) < end:
                return
            response = discovery_pb2.DiscoveryResponse.FromString(bytes(self._messages[5:end]))
            del self._messages[:end]
            nonce = response.nonce.encode()
            # Concatenated protobuf fields form one message: the version, the subscription and the nonce.
            version, nonce = (bytes((tag, len(nonce))) + nonce for tag in (0x0A, 0x2A))
            self.transport.write(_message(version + self._subscriptions[response.type_url] + nonce))
            self.received[response.type_url] += 1
            if len(self.received) == len(TYPE_URLS):
                self.ready.set()
            self.changed.set()
