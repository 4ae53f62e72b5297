"""Generates clients that misbehave on the HTTP, DNS, xDS and Nacos ports, and runs them against loopback.

Each sends prepared bytes, or only their beginning, on one or many connections. It then reads, stalls or disconnects.
The sequence depends only on the seed.
"""

import json
import random
import selectors
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from bench.harness import http2_frames as h2

FLOOD: Final = 1500  # connections, more than a node has descriptors
LARGE_PREFIX: Final = "large/"  # The caller stores several MB of values under it.
_BYTES_MAX: Final = 96 << 20  # over all connections of one client
_SENDING_S: Final = 3.0
_READING_S: Final = 0.2
_ADS: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources"
_TYPES: Final = ("cluster.v3.Cluster", "endpoint.v3.ClusterLoadAssignment", "listener.v3.Listener")
_NACOS_CALL: Final = "/Request/request"
_NACOS_STREAM: Final = "/BiRequestStream/requestBiStream"
_NACOS_TYPES: Final = (
    *("InstanceRequest", "BatchInstanceRequest", "ServiceQueryRequest", "ServiceListRequest"),
    *("SubscribeServiceRequest", "ConfigQueryRequest", "ConfigPublishRequest", "ConfigBatchListenRequest"),
)
_LARGE_READS: Final = (
    *(f"/v1/kv/{LARGE_PREFIX}?recurse", f"/v1/kv/{LARGE_PREFIX}0", "/v1/snapshot", "/v1/raftreg/events"),
    *("/v1/agent/monitor?loglevel=debug", "/v1/raftreg/catalog?name=dc1", "/v1/kv/barrier?index=99999999"),
    *(
        f"/v1/raftreg/kv/value/{LARGE_PREFIX}?recurse&at=0s",
        "/v1/raftreg/kv/history/?recurse",
        "/eureka/apps",
    ),
)


@dataclass(slots=True)
class ExtremeClient:
    """`port` is http, dns, udp, xds or nacos. `ending` is read, stall, close or reset."""

    port: str
    what: str
    data: bytes
    copies: int
    ending: str

    def __str__(self) -> str:
        return f"{self.port}: {self.what}, {self.copies} x {len(self.data)} bytes, then {self.ending}"


def _http(rng: random.Random, token: str) -> tuple[str, bytes]:
    headers = f"HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\n"
    if rng.random() < 0.3:
        return "upload", f"PUT /v1/kv/upload {headers}Content-Length: 500001\r\n\r\n".encode() + bytes(
            500_000
        )
    if rng.random() < 0.1:
        form = "Listening-Configs=" + "".join(f"app{n}%02g%02%01" for n in range(rng.choice((1, 2000))))
        headers += f"Long-Pulling-Timeout: 30000\r\nContent-Length: {len(form)}\r\n"
        return "long poll of Nacos", f"POST /nacos/v1/cs/configs/listener {headers}\r\n{form}".encode()
    target, count = rng.choice(_LARGE_READS), rng.choice((1, 1, 50))
    return f"{count} x GET {target}", f"GET {target} {headers}\r\n".encode() * count


def _udp(rng: random.Random, token: str) -> tuple[str, bytes]:
    usual = b"\x03web\x07service\x06consul\0"
    what, name = rng.choice(
        (
            ("usual name", usual),
            ("many labels", b"\x01a" * rng.choice((100, 20_000)) + usual),
            ("pointer loop", b"\xc0\x0c"),
            ("random name", rng.randbytes(200)),
        )
    )
    counts = [rng.choice((usual, usual, usual, 65_535)) for usual in (1, 0, 0, 0)]
    question = name + struct.pack("!HH", rng.choice((1, 12, 16, 33, 252, 255)), 1)
    return what, struct.pack("!6H", 1, 0x100, *counts) + question


def _dns(rng: random.Random, token: str) -> tuple[str, bytes]:
    what, query = _udp(rng, token)
    count = min(rng.choice((1, 20_000)), (1 << 20) // len(query))
    return f"{count} x {what}", (len(query).to_bytes(2) + query) * count


def _frames(rng: random.Random, path: str) -> tuple[str, bytes]:
    """Return frames that do not depend on the service behind a gRPC port."""
    size, begin, calls = rng.choice((100_000, 1_000_000, 4_000_000)), h2.call(1, path), range(1, 4000, 2)
    unfinished = h2.prefix(size) + bytes(size - 1)
    makers: dict[str, Callable[[], bytes]] = {
        "unfinished message": lambda: begin + h2.data(1, unfinished),
        "tiny frames": lambda: begin + h2.data(1, unfinished[:20_000], 1),
        "empty frames": lambda: begin + h2.frame(h2.DATA, 1) * 20_000,
        "pings": lambda: h2.frame(h2.PING, 0, bytes(8)) * 20_000,
        "settings": lambda: h2.frame(h2.SETTINGS, 0, rng.randbytes(6 * 2000)),
        "resets": lambda: b"".join(h2.call(n, path) + h2.frame(h2.RST_STREAM, n, bytes(4)) for n in calls),
        "silent calls": lambda: b"".join(
            h2.call(n, path, [("authorization", "a" * 2000)]) for n in calls[:99]
        ),
        "endless headers": lambda: h2.frame(h2.HEADERS, 1) + h2.frame(h2.CONTINUATION, 1, bytes(16_000)) * 60,
        "random message": lambda: begin + h2.data(1, h2.prefix(size) + rng.randbytes(size)),
        "random frames": lambda: (
            begin
            + b"".join(
                h2.frame(
                    rng.randrange(12),
                    rng.randrange(2),
                    rng.randbytes(rng.choice((0, 4, 8))),
                    rng.randrange(6),
                )
                for _ in range(5)
            )
        ),
    }
    what = rng.choice(list(makers))
    return what, h2.PREFACE + makers[what]()


def _message(stream: int, message: bytes) -> bytes:
    return h2.data(stream, h2.prefix(len(message)) + message)


def _xds(rng: random.Random, token: str) -> tuple[str, bytes]:
    if rng.random() < 0.5:
        return _frames(rng, _ADS)
    kind, names, count = rng.choice(_TYPES), rng.choice((0, 1, 1000, 30_000)), rng.choice((1, 3))
    request = b"".join(h2.field(3, b"web%d" % number) for number in range(names))
    request += h2.field(4, f"type.googleapis.com/envoy.config.{kind}".encode())
    begin = h2.PREFACE + h2.call(1, _ADS, [("x-consul-token", token)])
    return f"{count} x {kind} with {names} names", begin + _message(1, request) * count


def _nacos_payload(kind: str, body: object, token: str) -> bytes:
    header = h2.field(1, b"accessToken") + h2.field(2, token.encode())
    metadata = h2.field(3, kind.encode()) + h2.field(7, header)
    return h2.field(2, metadata) + h2.field(3, h2.field(2, json.dumps(body).encode()))


def _nacos(rng: random.Random, token: str) -> tuple[str, bytes]:
    if rng.random() < 0.5:
        return _frames(rng, rng.choice((_NACOS_CALL, _NACOS_STREAM)))
    kind, size = rng.choice(_NACOS_TYPES), rng.choice((1, 100, 20_000))
    instance = {"ip": "127.0.0.1", "port": 1, "metadata": {"k": "v"}}
    body: dict[str, object] = {
        "serviceName": "web",
        "dataId": "app",
        "group": "g",
        "content": "a" * size * 20,
    }
    body |= {"type": "registerInstance", "instance": instance, "subscribe": True, "listen": True}
    body["instances"] = [instance | {"port": number + 1} for number in range(size)]
    body["configListenContexts"] = [{"dataId": f"app{number}", "group": "g"} for number in range(size)]
    frames = (
        h2.PREFACE + h2.call(1, _NACOS_STREAM) + _message(1, _nacos_payload("ConnectionSetupRequest", {}, ""))
    )
    payload, count = _nacos_payload(kind, body, token), rng.choice((1, 90)) if size < 1000 else 1
    for stream in range(3, 3 + 2 * count, 2):
        frames += h2.call(stream, _NACOS_CALL) + _message(stream, payload)
    return f"{count} x {kind} of size {size}", frames


_PORTS: Final = {"http": _http, "dns": _dns, "udp": _udp, "xds": _xds, "nacos": _nacos}


def extreme_client(rng: random.Random, tokens: dict[str, str]) -> ExtremeClient:
    """Return the next client. `tokens` has the secrets by the caller's name."""
    port, caller = rng.choice(list(_PORTS)), rng.choice([*tokens, "management", "management"])
    what, data = _PORTS[port](rng, tokens[caller])
    if rng.random() < 0.3:
        what, data = f"{what}, cut short", data[: rng.choice((0, rng.randrange(len(data))))]
    # Thousands of small frames or queries take a node as long as megabytes of a body.
    copies = rng.choice((1, 1, 8, 32, FLOOD if len(data) < 1000 else 32))
    copies = min(copies, _BYTES_MAX // (len(data) + 1))
    ending = rng.choice(("read", "stall", "stall", "close", "reset"))
    return ExtremeClient(port, f"{what} as {caller}", data, copies, ending)


def run_client(client: ExtremeClient, port: int) -> list[socket.socket]:
    """Run the client for a few seconds at most. Return the connections that stall, which the caller must close."""
    if client.port == "udp":
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            for _ in range(client.copies):
                udp.sendto(client.data, ("127.0.0.1", port))
        return []
    connections = [_connect(port, number) for number in range(client.copies)]
    _send(connections, client.data)
    if client.ending == "stall":
        return connections
    end = time.monotonic() + _READING_S
    while client.ending == "read" and time.monotonic() < end:
        for connection in connections:
            with suppress(OSError):  # Nothing has arrived, or the node has closed the connection.
                connection.recv(1 << 20)
        time.sleep(0.005)
    for connection in connections:
        if client.ending == "reset":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()
    return []


def _connect(port: int, number: int) -> socket.socket:
    """Begin to connect from one of 20 loopback addresses, so that the limit per address does not apply."""
    connection = socket.socket()
    connection.setblocking(False)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.bind((f"127.0.1.{number % 20 + 1}", 0))
    connection.connect_ex(("127.0.0.1", port))
    return connection


def _send(connections: list[socket.socket], data: bytes) -> None:
    """Send as much of `data` on each connection as the node accepts in time."""
    end = time.monotonic() + _SENDING_S
    with selectors.DefaultSelector() as waiting:
        for connection in connections:
            waiting.register(connection, selectors.EVENT_WRITE, memoryview(data))
        while waiting.get_map() and time.monotonic() < end:
            for key, _ in waiting.select(0.1):
                assert isinstance(key.fileobj, socket.socket)
                try:
                    rest = key.data[key.fileobj.send(key.data) :]
                except OSError:  # The node has closed the connection.
                    rest = b""
                if rest:
                    waiting.modify(key.fileobj, selectors.EVENT_WRITE, rest)
                else:
                    waiting.unregister(key.fileobj)
