"""DNS of a node over real sockets."""

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.dns import server as listening
from raftreg.errors import StartRefused
from raftreg.server.node import Server
from tests.dev_node import DevNode
from tests.dns.messages import Message, make_query, parse
from tests.e2e.cluster import request, wait_until
from tests.failures import DeadlineMissed

pytestmark = pytest.mark.real_time


@pytest.fixture(scope="module")
def node() -> Iterator[DevNode]:
    """A node with a service."""
    with DevNode(node="n1") as node:
        _register(node)
        yield node


def _register(node: DevNode) -> None:
    body = b'{"Node": "web-1", "Address": "10.0.0.1", "Service": {"Service": "web", "Port": 80}}'
    assert 200 == request(node.port, "PUT", "/v1/catalog/register", body).status


def _connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=20)


def _framed(query: bytes) -> bytes:
    return len(query).to_bytes(2) + query


def _read(sock: socket.socket) -> bytes:
    """One answer from a stream; b"" at its end."""
    size = _read_exactly(sock, 2)
    return _read_exactly(sock, int.from_bytes(size)) if size else b""


def _read_exactly(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        part = sock.recv(size - len(data))
        if not part:
            assert not data, "the stream ended within a message"
            return b""
        data += part
    return data


def ask_udp(port: int, query: bytes) -> Message:
    """The answer to one datagram."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(20)
        sock.sendto(query, ("127.0.0.1", port))
        return parse(sock.recv(65535))


def test_udp_and_tcp_are_served_on_one_port(node: DevNode) -> None:
    query = make_query("web.service.consul")
    assert ["web.service.consul. 0 A 10.0.0.1"] == ask_udp(node.dns_port, query).answer
    with _connect(node.dns_port) as sock:
        sock.sendall(_framed(query))
        assert ["web.service.consul. 0 A 10.0.0.1"] == parse(_read(sock)).answer
    metrics = request(node.port, "GET", "/v1/agent/metrics?format=prometheus").text
    for protocol in ("udp", "tcp"):
        assert f'raftreg_dns_questions_total{{protocol="{protocol}",rcode="NOERROR"}}' in metrics


def test_pipelined_tcp_queries_are_answered_in_order(node: DevNode) -> None:
    names = ("web.service.consul", "none.service.consul", "web-1.node.consul")
    stream = b"".join(_framed(make_query(name)) for name in names)
    for size in (len(stream), 1):
        with _connect(node.dns_port) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for at in range(0, len(stream), size):
                sock.sendall(stream[at : at + size])
            assert ["NOERROR", "NXDOMAIN", "NOERROR"] == [parse(_read(sock)).rcode for _ in names]


def test_malformed_tcp_query_gets_formerr_or_a_disconnect(node: DevNode) -> None:
    with _connect(node.dns_port) as sock:
        sock.sendall(_framed(b"\x12\x34\1\0" + b"\0" * 8) + _framed(make_query("web.service.consul")))
        assert ["FORMERR", "NOERROR"] == [parse(_read(sock)).rcode for _ in range(2)]
        sock.sendall(_framed(b"GET"))
        assert b"" == _read(sock)
    assert "NOERROR" == ask_udp(node.dns_port, make_query("web.service.consul")).rcode


def test_idle_tcp_connections_are_closed(node: DevNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "IDLE_S", 0.3)
    with _connect(node.dns_port) as silent, _connect(node.dns_port) as slow:
        slow.sendall(b"\0\x20\x12\x34")
        assert "NOERROR" == ask_udp(node.dns_port, make_query("web.service.consul")).rcode
        assert b"" == _read(silent)
        assert b"" == slow.recv(10)


@pytest.mark.slow
def test_client_that_does_not_read_is_disconnected(node: DevNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "WRITE_S", 0.3)
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.settimeout(20)
        sock.connect(("127.0.0.1", node.dns_port))
        with pytest.raises(ConnectionError):
            _send_without_end(sock, _framed(make_query("consul", "SOA")) * 1000)
    assert "NOERROR" == ask_udp(node.dns_port, make_query("web.service.consul")).rcode


def _send_without_end(sock: socket.socket, data: bytes) -> None:
    while True:
        sock.sendall(data)


def test_tcp_connections_are_limited(node: DevNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listening, "CONNECTIONS_MAX", 2)
    query = _framed(make_query("web.service.consul"))
    with _connect(node.dns_port) as one, _connect(node.dns_port) as two:
        for sock in (one, two):
            sock.sendall(query)
            assert _read(sock)
        with _connect(node.dns_port) as three:
            assert _is_closed(three)
    end = time.monotonic() + 20
    while time.monotonic() < end:
        with _connect(node.dns_port) as sock:
            if not _is_closed(sock, query):
                return
    raise DeadlineMissed("no room again")


def _is_closed(sock: socket.socket, query: bytes = b"") -> bool:
    try:
        sock.sendall(query)
        return not _read(sock)
    except ConnectionError:
        return True


def test_node_survives_a_udp_flood(node: DevNode) -> None:
    """The kernel may drop any number of the queries."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(20)
        sock.connect(("127.0.0.1", node.dns_port))
        sender = threading.Thread(
            target=lambda: [sock.send(make_query("web.service.consul")) for _ in range(1000)]
        )
        sender.start()
        assert 200 == request(node.port, "GET", "/livez").status
        assert len(sock.recv(65535)) > 12
        sender.join()
    assert wait_until("an answer after the flood", lambda: _asked_once(node.dns_port))


def _asked_once(port: int) -> bool:
    """Whether one question is answered within a second."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(1)
        sock.connect(("127.0.0.1", port))
        sock.send(make_query("web.service.consul"))
        try:
            return len(sock.recv(65535)) > 12
        except TimeoutError:
            return False


def test_configured_port_in_use_fails_startup() -> None:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as holder:
            holder.bind(("127.0.0.1", 0))
            if kind == socket.SOCK_STREAM:
                holder.listen()
            port = holder.getsockname()[1]
            said = rf"DNS \(--dns\): 127.0.0.1:{port} is taken"
            with pytest.raises(StartRefused, match=said), DevNode(dns=f"127.0.0.1:{port}"):
                pass


def test_default_port_in_use_only_disables_dns(caplog: pytest.LogCaptureFixture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        flags = {"http": "127.0.0.1:0", "dns": f"127.0.0.1:{holder.getsockname()[1]}"}
        config = replace(load(flags, {}, in_dev=True), dns_is_given=False)

        async def dns_port() -> int:
            async with Server(config, SystemClock(), raise_it) as server:
                return server.dns_port

        assert 0 == asyncio.run(dns_port())
    assert "this node continues without DNS" in caplog.text


def raise_it(error: BaseException) -> None:
    """For what must not happen."""
    raise error


def test_dns_can_be_disabled() -> None:
    with DevNode(dns="off") as node:
        assert 0 == node.dns_port
        assert 200 == request(node.port, "GET", "/readyz").status


def test_a_huge_query_is_rejected_without_parsing_all_of_it(node: DevNode) -> None:
    """Its additional record has a name of 20,000 labels."""
    query = make_query("web.service.consul")
    record = b"\x01a" * 20_000 + b"\0" + bytes((0, 1, 0, 1)) + bytes(6)
    with _connect(node.dns_port) as sock:
        sock.sendall(_framed(query[:10] + b"\0\1" + query[12:] + record))
        assert 1 == sock.recv(100)[5] & 0x0F
