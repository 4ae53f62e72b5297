"""Work that many clients cause at once is spread over event loop iterations, on every port."""

import asyncio
import base64
import socket
import struct
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest
import uvloop

from bench.harness import http2_frames as h2
from raftreg.api.endpoints.configuration import history
from raftreg.dns.responder import Responder
from raftreg.http import large_json, listener
from raftreg.http.message import text_response
from raftreg.nacos.connections import NacosSubscriptions
from raftreg.runtime.event_loop import REQUESTS
from raftreg.runtime.metrics import Metrics
from tests.asynchronous import until
from tests.dns.messages import make_query
from tests.http.test_bypass import EVERYTHING, listening
from tests.http.test_grpc_listener import listening as grpc_listening
from tests.http.test_listener import get
from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time


@contextmanager
def counted(monkeypatch, owner, name):
    """Yield the number of calls of a function, by event loop iteration."""
    calls, function, loop = Counter(), getattr(owner, name), asyncio.get_running_loop()
    iteration = 0

    def tick():
        nonlocal iteration, handle
        iteration, handle = iteration + 1, loop.call_soon(tick)

    def call(*arguments, **options):
        calls[iteration] += 1
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, call)
    handle = loop.call_soon(tick)
    try:
        yield calls
    finally:
        handle.cancel()


async def connect(stack, port, clients, data=b""):
    """Return the readers and writers of new connections, which have sent `data`."""
    streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(clients)]
    for _, writer in streams:
        # The stack must refer to the writer, because Python 3.13 closes the connection of a collected one.
        stack.callback(lambda one: one.transport.abort(), writer)
        writer.write(data)
    return streams


async def test_large_grpc_messages_that_end_together_are_decoded_one_by_one(monkeypatch):
    size = 70_000
    async with grpc_listening() as port:
        begin = h2.call(1, "/repeat") + h2.data(1, h2.prefix(size) + bytes(size - 1))
        clients = [await port.raw(begin) for _ in range(10)]
        await until(lambda: port.pending() > 10 * (size + 4096))
        with counted(monkeypatch, port.budgets.responses, "sending") as calls:
            for client in clients:
                client.send(h2.data(1, b"a"))
            await until(lambda: calls.total() == 10)
    assert max(calls.values()) <= 2


async def test_dns_queries_on_many_connections_are_answered_in_batches(monkeypatch):
    query, clients = make_query("web.service.consul"), 5 * REQUESTS
    async with nacos_node(dns="127.0.0.1:0") as node:
        with ExitStack() as stack, counted(monkeypatch, Responder, "reply") as calls:
            await connect(stack, node.server.dns_port, clients, (len(query).to_bytes(2) + query) * 3)
            await until(lambda: calls.total() == 3 * clients)
    assert max(calls.values()) <= 2 * REQUESTS


@pytest.mark.parametrize(
    ("target", "owner", "name"),
    [
        ("/v1/agent/self?a=" + "%20" * 3000, listener, "_headers"),
        ("/metrics", Metrics, "render"),
        ("/v1/raftreg/kv/history/a/?recurse", history, "local_rows_response"),
    ],
    ids=["long target", "metrics", "history"],
)
async def test_expensive_http_requests_are_handled_one_by_one(monkeypatch, target, owner, name):
    monkeypatch.setattr("raftreg.runtime.event_loop._ADMIT_BUDGET_S", 60.0)
    with ExitStack() as stack, counted(monkeypatch, owner, name) as calls:
        async with nacos_node() as node:
            await node.api("PUT", "raftreg/kv/rules/a/", {"History": 5})
            calls.clear()
            await connect(stack, node.server.http_port, 10, get(target))
            await until(lambda: calls.total() == 10)
    assert max(calls.values()) <= 2


async def test_subscriptions_of_clients_that_leave_together_are_removed_in_batches(monkeypatch):
    monkeypatch.setattr("raftreg.nacos.connections._REMOVED_AT_ONCE", 10)
    contexts = [{"dataId": f"app{number}", "group": "G"} for number in range(50)]
    async with nacos_node() as node:
        clients = [await node.connect() for _ in range(3)]
        for client in clients:
            await client.ok("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)
        with counted(monkeypatch, NacosSubscriptions, "remove") as calls:
            await asyncio.gather(*(client.close() for client in clients))
            await until(lambda: calls.total() == 150)
            assert max(calls.values()) <= 20
            calls.clear()
            lines = "".join(f"app{number}\x02G\x02\x01" for number in range(50))
            assert (
                200
                == (await node.form("POST", "v1/cs/configs/listener", **{"Listening-Configs": lines})).status
            )
            # Adding a subscription first removes its predecessor.
            await until(lambda: calls.total() == 100)
            assert max(calls.values()) <= 30


@pytest.mark.parametrize("query", ["", "?raw"])
async def test_large_value_is_compressed_once_for_all_readers(monkeypatch, query):
    value = bytes(range(256)) * 1500
    async with nacos_node() as node:
        await node.api("PUT", "kv/a", value)
        with counted(monkeypatch, large_json, "_compress") as calls:
            for _ in range(3):
                reply = await node.http("GET", f"/v1/kv/a{query}", Accept_Encoding="gzip")
                assert "gzip" == reply.headers["content-encoding"]
        assert 1 == calls.total()
        reply = await node.http("GET", f"/v1/kv/a{query}")
        assert value == (reply.body if query else base64.b64decode(reply.json()[0]["Value"]))


def test_request_of_a_client_that_reset_before_the_accept_is_dropped():
    """uvloop has no address for such a connection, and raises ValueError for it once it is closed."""
    paths = []

    async def handle(request):
        paths.append(request.path)
        return text_response(200, "")

    async def main():
        server = await listening(EVERYTHING, handle)
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.sendall(get("/reset"))
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with ExitStack() as stack:
            await connect(stack, server.port, 1, get("/usual"))
            await until(lambda: "/usual" in paths)
        await server.stop(1.0)

    uvloop.run(main())
    assert ["/usual"] == paths
