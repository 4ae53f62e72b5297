"""The limits that the gRPC ports enforce before a client is authorized."""

import asyncio
import gc
import logging
import ssl
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from grpclib.client import Channel
from grpclib.const import Cardinality
from grpclib.exceptions import GRPCError

from bench.harness import http2_frames as h2
from raftreg.formats.addresses import Address
from raftreg.http import body_limits, grpc_listener
from raftreg.http.budgets import ClientBudgets
from raftreg.http.grpc_listener import GrpcListener, GrpcMethod
from raftreg.runtime import connection_budget, send_budget
from tests.asynchronous import until
from tests.e2e.cluster import free_ports
from tests.http.test_connection_budget import LIMIT, RESERVE, full_node, is_closed
from tests.http.test_listener import Client
from tests.http.test_response_budget import MIB
from tests.http.test_tls_listener import Ports

pytestmark = pytest.mark.real_time


async def _repeat(call):
    """Respond with the message, or with 2 MiB to an empty one."""
    message = await call.receive()
    await call.send(message or bytes(2 * MIB))


class Port:
    def __init__(self, listener, port, stack):
        self.listener, self.budgets, self.port, self._stack = listener, listener.budgets, port, stack

    async def raw(self, frames):
        client = Client(*await asyncio.open_connection("127.0.0.1", self.port))
        self._stack.callback(lambda: client.writer.transport.abort())
        client.send(h2.PREFACE + frames)
        return client

    async def ask(self, message, tls=None):
        async with (
            Channel("127.0.0.1", self.port, codec=grpc_listener._CODEC, ssl=tls) as channel,
            channel.request("/repeat", Cardinality.UNARY_UNARY, bytes, bytes, timeout=10) as stream,
        ):
            await stream.send_message(message, end=True)
            return await stream.recv_message()

    def pending(self):
        return sum(connection.pending_bytes for connection in self.listener.connections)


@asynccontextmanager
async def listening(tls=None):
    [port], methods = free_ports(1), {"/repeat": GrpcMethod(_repeat, streams=False)}
    listener = GrpcListener("test", methods, 4 * MIB, ClientBudgets(), accepts=lambda *_: True)
    async with AsyncExitStack() as stack:
        await listener.start(Address("127.0.0.1", port), tls)
        stack.push_async_callback(listener.stop)
        yield Port(listener, port, stack)


def unfinished(size, frame_size=h2.FRAME_MAX):
    return h2.call(1, "/repeat") + h2.data(1, h2.prefix(size + 1) + bytes(size), frame_size)


@pytest.mark.parametrize(("size", "frame_size"), [(2 * MIB, h2.FRAME_MAX), (3000, 1)])
async def test_an_unfinished_request_costs_its_size_until_its_connection_closes(size, frame_size):
    frames = unfinished(size, frame_size)
    async with listening() as port:
        gc.disable()
        tracemalloc.start()
        try:
            client = await port.raw(frames)
            await until(lambda: port.pending() > size + 4096)
            assert tracemalloc.get_traced_memory()[0] < 1.5 * size + 300_000
            client.writer.transport.abort()
            await until(lambda: not port.listener.connections and not port.budgets.grpc_requests.used)
            await asyncio.sleep(0.01)
            assert tracemalloc.get_traced_memory()[0] < 300_000
        finally:
            tracemalloc.stop()
            gc.enable()


async def test_connections_share_a_budget_and_stalled_requests_make_room(monkeypatch):
    monkeypatch.setattr(body_limits, "IN_FLIGHT_MAX", MIB)
    monkeypatch.setattr("raftreg.http.budgets._UPLOAD_GRACE_S", 60.0)
    async with listening() as port:
        await port.raw(unfinished(MIB))
        await until(lambda: port.pending() > MIB)
        assert b"small" == await port.ask(b"small")
        with pytest.raises(GRPCError, match="too many large requests"):
            await port.ask(bytes(MIB // 2))
        monkeypatch.setattr("raftreg.http.budgets._UPLOAD_GRACE_S", 0.0)
        assert MIB // 2 == len(await port.ask(bytes(MIB // 2)))
        await until(lambda: port.pending() == 0 == port.budgets.grpc_requests.used)


async def test_a_call_without_its_message_and_then_its_connection_time_out(monkeypatch):
    monkeypatch.setattr(body_limits, "BODY_TIMEOUT_S", 0.05)
    async with listening() as port:
        client = await port.raw(h2.call(1, "/repeat"))
        await until(port.pending)
        await until(lambda: not port.pending())
        monkeypatch.setattr(grpc_listener, "IDLE_S", 0.05)
        client = await port.raw(unfinished(10))
        with suppress(ConnectionError):
            await asyncio.wait_for(client.reader.read(), 5)
        assert 0 == port.pending()


async def test_calls_that_are_reset_at_once_leave_nothing_behind():
    resets = b"".join(h2.call(n, "/repeat") + h2.frame(h2.RST_STREAM, n, bytes(4)) for n in range(1, 400, 2))
    async with listening() as port:
        await port.raw(resets)
        await until(lambda: any(one.connection.streams_failed == 200 for one in port.listener.connections))
        [connection] = port.listener.connections
        await until(lambda: not connection.tasks)
        assert ({}, 0) == (connection.processor.streams, port.pending())


@pytest.mark.parametrize(
    "frames",
    [
        h2.frame(h2.HEADERS, 1, b"\x83") + h2.frame(h2.CONTINUATION, 1, b"\x83"),
        h2.frame(h2.SETTINGS, 0, b"".join(number.to_bytes(2) + bytes(4) for number in range(100, 200))),
    ],
    ids=["headers", "settings"],
)
async def test_a_connection_that_makes_the_parser_store_data_is_closed(frames):
    async with listening() as port:
        client = await port.raw(frames)
        await asyncio.wait_for(client.reader.read(), 5)
        assert client.reader.at_eof()


async def test_malformed_calls_are_rejected_without_a_logged_error(caplog):
    odd = [("grpc-timeout", "0n"), ("a-bin", "!"), ("authorization", b"\xff")]
    frames = h2.frame(h2.HEADERS, 1, b"", h2.END_HEADERS) + h2.frame(99, 0) + h2.call(3, "/repeat", odd)
    frames += h2.frame(h2.DATA, 3) + h2.frame(h2.DATA, 3, h2.prefix(9), h2.END_STREAM)
    async with listening() as port:
        await port.raw(frames)
        await until(lambda: any(one.connection.streams_started == 2 for one in port.listener.connections))
        await until(lambda: not port.pending())
    assert [] == [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_flood_of_frames_is_parsed_over_many_iterations():
    async with listening() as port:
        await port.raw(unfinished(5000, 1))
        seen = set()
        while port.pending() < 4096 + 5000:
            seen.add(port.pending())
            await asyncio.sleep(0)
        assert len(seen) > 5


async def test_a_client_that_withholds_its_window_is_disconnected(monkeypatch):
    monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 0.05)
    async with listening() as port:
        port.budgets.responses.limit = MIB
        await port.raw(b"".join(h2.call(n, "/repeat") + h2.data(n, h2.prefix(0)) for n in (1, 3, 5)))
        await until(lambda: port.budgets.responses.disconnected and not port.budgets.responses.used)
        assert 1 == port.budgets.responses.disconnected


async def test_tls_handshakes_count_against_the_connection_limit(tmp_path):
    certificates = Ports(tmp_path)
    certificates.context.set_alpn_protocols(["h2"])
    async with listening(certificates.context) as port:
        tls: ssl.SSLContext = certificates.trust()
        assert b"secret" == await port.ask(b"secret", tls)
        await until(lambda: not port.budgets.connections.used)
        _, writer = await asyncio.open_connection("127.0.0.1", port.port)
        await until(lambda: port.budgets.connections.used)
        writer.close()


async def test_both_ports_share_the_connection_limit_with_http(monkeypatch):
    monkeypatch.setattr(connection_budget, "shares", lambda files: (LIMIT, RESERVE))
    [xds] = free_ports(1)
    async with full_node(xds=f"127.0.0.1:{xds}") as (node, connect, _):
        assert await is_closed(await connect(node.port))
        assert await is_closed(await connect(xds))
