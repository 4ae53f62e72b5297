"""Failover, hedging and errors of client requests."""

import asyncio
import pickle
import socket
import ssl
import time
from contextlib import asynccontextmanager, suppress

import pytest

from raftreg.client import AsyncClient, Conflict, Denied, Refused, Unavailable, Unknown
from raftreg.client.failover import RegistryRequest
from tests.certificates import Authority
from tests.client.nodes import answering, hangs_up, nodes, silent

OK = answering(200, "true", X_Consul_Index="7")


def ask(*answers, method="GET", timeout_s=3.0, times=1):
    """Send the same request several times. Return the last response and the requests that the nodes received."""

    async def run():
        async with nodes(*answers) as found:
            requests = found.requests()
            try:
                for _ in range(times):
                    reply = await requests.send(RegistryRequest(method, "/v1/kv/a", body=b"1"), timeout_s)
            finally:
                await requests.close()
                found.stats = requests.stats
            return reply, found

    return asyncio.run(run())


@pytest.mark.parametrize("failing", [hangs_up, answering(500, "No cluster leader"), answering(503, "busy")])
def test_request_fails_over_and_avoids_the_failed_node(failing):
    reply, found = ask(failing, OK, times=3)
    assert (200, 7) == (reply.status, reply.index)
    assert [1, 1] == found.asked()[-2:]


def test_unresponsive_node_delays_only_the_first_request():
    began = time.monotonic()
    _, found = ask(silent, OK, times=3)
    assert time.monotonic() - began > 0.2
    assert [0, 1, 1, 1] == found.asked()
    assert 1 == found.stats.hedges


def test_hedged_requests_are_limited():

    async def slowly(seen):
        await asyncio.sleep(0.5)
        return await OK(seen)

    async def run():
        async with nodes(slowly, slowly) as found:
            requests = found.requests()
            asked = [requests.send(RegistryRequest("GET", "/v1/kv/a"), 5) for _ in range(100)]
            assert {200} == {reply.status for reply in await asyncio.gather(*asked)}
            await requests.close()
            return len(found.seen)

    assert 100 < asyncio.run(run()) < 125


def test_client_sticks_to_a_working_node():
    assert [0] * 5 == ask(OK, OK, times=5)[1].asked()


def test_retries_of_a_write_share_one_idempotency_key():
    _, found = ask(hangs_up, OK, method="PUT", times=2)
    keys = [seen.headers["Idempotency-Key"] for _, seen in found.seen]
    assert keys[0] == keys[-2] != keys[-1]
    assert len(keys[0]) >= 32


@pytest.mark.parametrize(
    ("answer", "method", "error"),
    [
        (silent, "GET", Unavailable),
        (hangs_up, "GET", Unavailable),
        (answering(500, "No cluster leader"), "PUT", Unavailable),
        (silent, "PUT", Unknown),
        (hangs_up, "PUT", Unknown),
        (answering(500, "rpc error: outcome unknown"), "PUT", Unknown),
    ],
)
def test_error_says_whether_a_write_may_have_been_applied(answer, method, error):
    began = time.monotonic()
    with pytest.raises(error) as caught:
        ask(answer, answer, method=method, timeout_s=0.4)
    assert time.monotonic() - began > 0.3
    assert 2 == len(caught.value.tries)
    assert "127.0.0.1" in str(caught.value)


def test_rejected_request_is_not_retried():
    with pytest.raises(Refused, match="returned 400: bad key; write another") as caught:
        ask(answering(400, "bad key", X_Raftreg_Hint="write another"), OK)
    assert 400 == caught.value.status
    with pytest.raises(Denied) as denied:
        ask(answering(403, "Permission denied", X_Raftreg_Missing='key:read "a"'), OK)
    assert 'key:read "a"' == denied.value.missing


def test_dns_and_connection_errors_are_distinguished():

    async def run():
        async with nodes(OK) as found:
            url = found.urls[0]
        requests = found.requests()
        try:
            await requests.send(RegistryRequest("PUT", "/v1/kv/a"), 0.2)
        finally:
            await requests.close()
        return url

    with pytest.raises(Unavailable, match="refused the connection"):
        asyncio.run(run())


def test_https_uses_the_cli_environment_variables(tmp_path, monkeypatch):

    async def run():
        async with (
            nodes(answering(404), tls=context) as found,
            AsyncClient(found.urls, timeout=2) as registry,
        ):
            return await registry.kv.get("a")

    authority = Authority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("node"))
    with pytest.raises(Unavailable, match=r"is not trusted .*Pass the CA certificate with `RAFTREG_CACERT`"):
        asyncio.run(run())
    monkeypatch.setenv("CONSUL_CACERT", str(authority.files.certificate))
    assert asyncio.run(run()) is None


def test_errors_are_immutable_and_picklable():
    error = Conflict("a", 3)
    with pytest.raises(AttributeError, match="set already"):
        error.key = "b"
    copy = pickle.loads(pickle.dumps(error))
    assert ("a", 3, str(error)) == (copy.key, copy.cas, str(copy))
    error.__traceback__ = None
    error.add_note("a note")
    assert repr(error) == "Conflict(key='a', cas=3)"


@asynccontextmanager
async def client_of_https_server(folder):
    """Yield a function that sends a GET, the client, and the server's connections. `/silent` gets no response."""

    async def serve(reader, writer):
        connections.append(writer.transport._ssl_protocol._transport)  # the TCP connection below TLS
        with suppress(asyncio.IncompleteReadError, OSError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                if b"/silent" not in request:
                    writer.write(b"HTTP/1.1 200 OK\r\nX-Consul-Index: 1\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    def get(path, timeout_s=10):
        return registry._requests.send(RegistryRequest("GET", path), timeout_s)

    connections = []
    authority = Authority(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("node"))
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        address = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            async with AsyncClient(address, ca_file=authority.files.certificate) as registry:
                yield get, registry, connections
        finally:
            for connection in connections:
                connection.abort()


async def time_out_on_silent_connections(get, connections):
    """Open several connections, silence them all, and let one request time out."""
    await asyncio.gather(*(get("/") for _ in range(5)))
    for connection in connections:
        connection.pause_reading()
    with pytest.raises(Unavailable):
        await get("/", 0.1)


async def test_a_timeout_closes_the_idle_connections_that_a_firewall_may_have_forgotten(tmp_path):
    async with client_of_https_server(tmp_path) as (get, _registry, connections):
        await time_out_on_silent_connections(get, connections)
        assert 200 == (await get("/")).status


async def test_closing_does_not_wait_for_a_silent_node_to_end_tls(tmp_path):
    async with client_of_https_server(tmp_path) as (get, registry, connections):
        await time_out_on_silent_connections(get, connections)
        assert await asyncio.wait_for(registry.close(), 10) is None


async def test_a_timeout_leaves_a_connection_open_that_has_worked_meanwhile(tmp_path):
    async with client_of_https_server(tmp_path) as (get, _registry, connections):
        await asyncio.gather(get("/"), get("/"))
        await asyncio.gather(get("/silent", 1), get("/"), return_exceptions=True)
        await get("/")
        assert 2 == len(connections)


async def test_abandoned_write_resets_its_connection():
    """After an ordinary close, the kernel would resend a lost request, which could undo a later write."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with AsyncClient(f"127.0.0.1:{server.getsockname()[1]}", timeout=0.5) as registry:
            with pytest.raises(Unknown):
                await registry.kv.put("mode", "old")
        connection, _ = server.accept()
        with connection, connection.makefile("rb") as stream, pytest.raises(ConnectionResetError):
            stream.read()
