"""The HTTPS listener: certificate rotation and handshake errors."""

import asyncio
import logging
import socket
import ssl

import pytest
import uvloop

from raftreg.formats.addresses import Address
from raftreg.http import tls_listener
from raftreg.http.budgets import ClientBudgets
from raftreg.http.listener import Listener
from raftreg.http.message import Response
from raftreg.http.tls_listener import TlsListener
from raftreg.runtime import send_budget
from raftreg.tls.client import client_tls
from tests.asynchronous import until
from tests.certificates import Authority

pytestmark = pytest.mark.real_time

REQUEST = b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n"
LARGE = bytes(range(256)) * 2500


async def _hello(request):
    return Response(200, {}, LARGE if request.path == "/large" else b"hello")


class Ports:
    """A listener with both ports, and CAs for clients and nodes, as a context manager."""

    def __init__(self, folder):
        self.authority = Authority(folder)
        self.context = self.server_context("first")

    def server_context(self, name, **client_ca):
        """A context with a new certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self.authority.issue(name))
        if client_ca:
            context.load_verify_locations(**client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
        return context

    async def __aenter__(self):
        https = TlsListener(Address("127.0.0.1", 0), lambda: self.context)
        self.budgets = ClientBudgets()
        self._listener = Listener(
            _hello, lambda path: (1000, ""), "127.0.0.1", 0, https=https, budgets=self.budgets
        )
        await self._listener.start()
        self._listener.start_https()
        self.http, self.https = self._listener.port, https.port
        return self

    async def __aexit__(self, *_):
        await self._listener.stop(1.0)

    def trust(self, **files):
        """Return the TLS context for a client."""
        return client_tls(str(self.authority.files.certificate), **files).context


async def _ask(port, tls=None):
    """Send a request on a new connection and return the raw response."""
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", port, ssl=tls, server_hostname="localhost" if tls else None
    )
    try:
        writer.write(REQUEST.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        return await asyncio.wait_for(reader.read(), 10)
    finally:
        writer.close()


def _run(scenario, folder, run=asyncio.run):
    async def main():
        async with Ports(folder) as ports:
            await scenario(ports)

    run(main())


def test_certificate_rotation_keeps_open_connections(tmp_path):

    async def scenario(ports):
        trust = ports.trust()
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", ports.https, ssl=trust, server_hostname="localhost"
        )
        first = writer.get_extra_info("peercert")["serialNumber"]
        ports.context = ports.server_context("second")
        assert (await _ask(ports.https, trust)).endswith(b"hello")
        _, other = await asyncio.open_connection(
            "127.0.0.1", ports.https, ssl=trust, server_hostname="localhost"
        )
        assert first != other.get_extra_info("peercert")["serialNumber"]
        writer.write(REQUEST)
        assert (await reader.readuntil(b"hello")).startswith(b"HTTP/1.1 200 OK")
        writer.close()
        other.close()

    _run(scenario, tmp_path)


def test_wrong_protocol_gets_an_explanation_and_one_log_line(tmp_path, caplog):

    async def scenario(ports):
        for _ in range(2):
            answer = await _ask(ports.https)
            assert answer.startswith(b"HTTP/1.0 400 ")
            assert answer.endswith(b"\r\n\r\nClient sent an HTTP request to an HTTPS server.\n")
            with pytest.raises(ssl.SSLError, match="WRONG_VERSION_NUMBER"):
                await _ask(ports.http, ports.trust())

    with caplog.at_level(logging.WARNING):
        _run(scenario, tmp_path)
    assert [
        "HTTPS rejected a client at 127.0.0.1: the client sent plain HTTP. Use `https://` in its address.",
        "a client at 127.0.0.1 speaks HTTPS on the port for plain HTTP: correct its address",
    ] == caplog.messages


def test_client_without_a_valid_certificate_is_rejected(tmp_path, caplog):

    async def scenario(ports):
        ports.context = ports.server_context("strict", cafile=ports.authority.files.certificate)
        known, other = ports.authority.issue("client"), Authority(tmp_path, "other").issue("stranger")
        assert (await _ask(ports.https, ports.trust(certificate=known[0], key=known[1]))).endswith(b"hello")
        for files in ({}, {"certificate": other[0], "key": other[1]}):
            with pytest.raises((OSError, AssertionError)):
                assert await _ask(ports.https, ports.trust(**files))

    with caplog.at_level(logging.WARNING):
        _run(scenario, tmp_path)
    without, wrong = caplog.messages
    assert "sent no certificate, and `tls-client-ca-file` requires one" in without
    assert "the client's certificate is invalid (" in wrong


def test_tls_1_1_is_rejected(tmp_path, caplog):

    async def scenario(ports):
        ports.context.minimum_version = ssl.TLSVersion.TLSv1_2
        old = ports.trust()
        old.set_ciphers("DEFAULT@SECLEVEL=0")
        with pytest.warns(DeprecationWarning, match="TLSv1_1"):
            old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_1
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await _ask(ports.https, old)

    with caplog.at_level(logging.WARNING):
        _run(scenario, tmp_path)
    assert "uses an old version of TLS. Configure it for TLS 1.2 or 1.3." in caplog.text


def test_clients_beyond_the_pending_handshakes_wait_and_are_served(tmp_path, monkeypatch):
    monkeypatch.setattr(tls_listener, "PENDING_TLS_MAX", 3)

    async def scenario(ports):
        tls = ports.trust()
        responses = await asyncio.gather(*(_ask(ports.https, tls) for _ in range(20)))
        assert all(response.endswith(b"hello") for response in responses)

    _run(scenario, tmp_path)


def test_silent_connections_make_room_for_waiting_clients(tmp_path, monkeypatch):
    monkeypatch.setattr(tls_listener, "PENDING_TLS_MAX", 3)
    monkeypatch.setattr(tls_listener, "BACKLOG_WAIT_S", 0.0)
    monkeypatch.setattr(tls_listener, "HANDSHAKE_S", 60.0)

    async def scenario(ports):
        silent = [await asyncio.open_connection("127.0.0.1", ports.https) for _ in range(5)]
        assert (await _ask(ports.https, ports.trust())).endswith(b"hello")
        assert b"" == await asyncio.wait_for(silent[0][0].read(), 10)
        for _, writer in silent:
            writer.close()

    _run(scenario, tmp_path)


def _request_large(ports):
    """Request a large response with the small buffers of a real network, and return the socket. Blocks."""
    plain = socket.socket()
    plain.settimeout(10)
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
    plain.connect(("127.0.0.1", ports.https))
    client = ports.trust().wrap_socket(plain, server_hostname="localhost")
    client.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    return client


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_an_unread_response_is_counted_and_arrives_whole_before_the_close(run, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_listener, "_SHUTDOWN_S", 0.01)

    async def scenario(ports):
        with await asyncio.to_thread(_request_large, ports) as client, client.makefile("rb") as response:
            await until(lambda: ports.budgets.responses.used > len(LARGE) // 4)
            received = b""
            while chunk := await asyncio.to_thread(response.read, 50_000):
                received += chunk
                await asyncio.sleep(0.02)
        assert LARGE == received.partition(b"\r\n\r\n")[2]
        await until(lambda: not ports.budgets.responses.used and not ports.budgets.connections.used)

    _run(scenario, tmp_path, run)


def test_a_closing_connection_does_not_wait_forever_for_its_client(tmp_path, monkeypatch):
    monkeypatch.setattr(send_budget, "SEND_TIMEOUT_S", 0.0)

    async def scenario(ports):
        with await asyncio.to_thread(_request_large, ports) as client:
            await until(lambda: ports.budgets.responses.used)
            for connection in ports._listener._http_connections.open:
                connection._close()
            await until(lambda: not ports.budgets.connections.used)
            with client.makefile("rb") as response:
                assert len(await asyncio.to_thread(response.read)) < len(LARGE)

    _run(scenario, tmp_path)
