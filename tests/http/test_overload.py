"""Heartbeats overtake lookups, and reads that have waited too long get 503."""

import asyncio
import json
import socket
import struct
from contextlib import ExitStack

import pytest
import uvloop

from raftreg.client import AsyncClient
from raftreg.http.budgets import ClientBudgets
from raftreg.http.message import text_response
from raftreg.http.priorities import kind_of, may_shed
from raftreg.runtime import request_queues
from raftreg.runtime.event_loop import JobScheduler
from raftreg.runtime.metrics import Metrics
from tests.asynchronous import until
from tests.http.test_bypass import EVERYTHING, Wire, listening
from tests.http.test_listener import get, put
from tests.nacos.client import nacos_node

pytestmark = pytest.mark.real_time

HEARTBEATS = (
    "PUT /v1/agent/check/pass/service:web",
    "PUT /v1/agent/check/update/service:web",
    "PUT /v1/session/renew/1234",
    "PUT /eureka/apps/SHOP/a?status=UP",
    "PUT /nacos/v1/ns/instance/beat?serviceName=web",
    "PUT /nacos/v2/ns/instance/beat",
    "POST /nacos/v3/client/ns/instance",
    "GET /livez",
)
FLOOD = 200


@pytest.fixture
def always_late(monkeypatch):
    monkeypatch.setattr(request_queues, "OVERLOAD_S", -1.0)
    monkeypatch.setattr(request_queues, "WAIT_S_MAX", -1.0)
    monkeypatch.setattr(request_queues, "_SHEDDING_BUDGET_S", 60.0)


def send(listener, *requests):
    wires = [Wire(listener.connect()) for _ in requests]
    for wire, request in zip(wires, requests, strict=True):
        wire.say(request)
    return wires


async def close(listener, wires):
    for wire in wires:
        wire.hang_up()
    await listener.stop(1.0)


@pytest.mark.parametrize("eager", [EVERYTHING, ()], ids=["fast path", "aiohttp"])
@pytest.mark.parametrize(
    "flood", [get("/v1/health/service/web"), put("/v1/kv/a", b"1")], ids=["reads", "writes"]
)
async def test_heartbeats_of_all_protocols_overtake_a_flood(eager, flood):
    handled = []

    async def handle(request):
        handled.append(request.path.startswith(("/v1/health", "/v1/kv")))
        return text_response(200, "")

    listener = await listening(eager, handle)
    heads = [f"{line} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n".encode() for line in HEARTBEATS]
    wires = send(listener, *[flood] * FLOOD, *heads)
    for wire in wires[FLOOD:]:
        wire.say(b"{}")
    await until(lambda: len(handled) == len(wires))
    assert all(handled[-FLOOD // 2 :])
    await close(listener, wires)


async def test_a_flood_of_heartbeats_does_not_starve_reads():
    handled = []

    async def handle(request):
        handled.append(request.method)
        return text_response(200, "")

    listener = await listening(EVERYTHING, handle)
    wires = send(listener, *[put("/v1/session/renew/a", b"")] * 600, *[get("/v1/kv/a")] * 2)
    await until(lambda: len(handled) == len(wires))
    assert "GET" not in handled[-100:]
    await close(listener, wires)


@pytest.mark.parametrize("eager", [EVERYTHING, ()], ids=["fast path", "aiohttp"])
@pytest.mark.usefixtures("always_late")
async def test_a_late_read_gets_503_without_its_handler_and_keeps_its_connection(eager):
    handled = []

    async def handle(request):
        handled.append(request.path)
        return text_response(200, "")

    listener = await listening(eager, handle)
    late = get("/late", "X-Request-Id: abc"), b"GET /late HTTP/1.0\r\n\r\n"
    *_, simple, old = wires = send(listener, *[get("/a")] * 20, *late)
    await until(lambda: all(wire.answers for wire in wires))
    assert "/late" not in handled
    for wire in simple, old:
        assert wire.answers.startswith(b"HTTP/1.1 503 ")
        assert b"\r\nRetry-After: 1\r\n" in wire.answers
    assert (True, False, True) == (b"X-Request-Id: abc" in simple.answers, simple.closed, old.closed)
    simple.say(get("/again"))
    await until(lambda: b"HTTP/1.1 200 " in simple.answers)
    await close(listener, wires)


@pytest.mark.parametrize(
    "sent",
    [put("/v1/kv/a", b"1"), put("/v1/session/renew/a", b""), get("/v1/kv/a?index=7"), get("/metrics")],
    ids=["write", "heartbeat", "blocking query", "metrics"],
)
@pytest.mark.usefixtures("always_late")
async def test_other_requests_are_never_shed(sent):
    listener = await listening(EVERYTHING)
    wires = send(listener, *[sent] * FLOOD)
    await until(lambda: all(wire.answers for wire in wires))
    assert {b"HTTP/1.1 200"} == {wire.answers[:12] for wire in wires}
    await close(listener, wires)


@pytest.mark.usefixtures("always_late")
async def test_a_body_that_looks_like_a_read_is_not_shed():
    listener, body = await listening(EVERYTHING), get("/a")
    (writer,) = send(listener, put("/v1/kv/a", body).removesuffix(body))
    await until(lambda: writer._protocol._aiohttp.is_busy())
    wires = send(listener, *[body] * 20)
    writer.say(body)
    await until(lambda: writer.answers)
    assert writer.answers.startswith(b"HTTP/1.1 200 ")
    await close(listener, [writer, *wires])


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (get("/v1/kv/index=1", "Referer: /?index=1"), "read"),
        (get("/v1/health/service/a?filter=ID+matches+a"), "expensive"),
        (get("/v1/kv/" + "a" * 1100), "expensive"),
        (get("/v1/raftreg/events"), "blocking"),
        (b'{"Status": "passing"}', None),
    ],
)
def test_only_the_request_line_decides_the_queue(data, kind):
    assert kind == kind_of(data)


@pytest.mark.parametrize(
    ("target", "is_shed"),
    [
        ("/v1/kv/job?consistent=", False),
        ("/v1/kv/job?recurse=&wait=15000ms", False),
        ("/v1/kv/job/.lock", False),
        ("/v1/kv/held%20key?raw", False),
        ("/v1/session/info/1234", False),
        ("/v1/kv/consistent", True),
        ("/v1/health/service/web?consistent", True),
    ],
)
def test_reads_of_lock_holders_are_never_shed(target, is_shed):
    assert is_shed == may_shed(get(target), is_locked=lambda key: key == "held key")


def test_connections_do_not_wait_in_the_kernel_while_requests_are_queued():
    async def main():
        listener = await listening(EVERYTHING)
        budgets = listener._budgets
        with ExitStack() as stack:
            with socket.create_connection(("127.0.0.1", listener.port)) as reset:
                reset.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            clients = [
                stack.enter_context(socket.create_connection(("127.0.0.1", listener.port))) for _ in range(60)
            ]
            budgets.queues.by_kind["read"].on_backlog()
            tasks = list(budgets.connections._accepting)
            assert len(tasks) >= 60
            await asyncio.gather(*tasks)
            clients[-1].setblocking(False)
            clients[-1].send(get("/a"))
            assert b"HTTP/1.1 200" == await asyncio.get_running_loop().sock_recv(clients[-1], 12)
        await listener.stop(1.0)

    uvloop.run(main())


@pytest.mark.usefixtures("always_late")
async def test_large_reads_are_shed_and_reported_but_a_woken_query_is_not(monkeypatch):
    metrics, budgets = Metrics(), ClientBudgets()
    monkeypatch.setattr("raftreg.server.node.Metrics", iter([metrics, Metrics()]).__next__)
    monkeypatch.setattr("raftreg.server.frontends.ClientBudgets", iter([budgets, ClientBudgets()]).__next__)
    async with nacos_node() as node, nacos_node() as other:
        for one in node, other:
            for number in range(70):
                await one.api("PUT", f"kv/a/{number}", b"1")
        index = (await node.http("GET", "/v1/kv/a/?recurse")).headers["x-consul-index"]
        watchers = [
            asyncio.create_task(node.http("GET", f"/v1/kv/a/?recurse&index={index}")) for _ in range(3)
        ]
        await until(lambda: metrics.waiting + metrics.shared_waits() == 3)
        for kind in "medium", "large":
            budgets.queues.by_kind[kind].is_blocked = lambda: True
        await node.api("PUT", "kv/a/0", b"2")
        assert [200] * 3 == [reply.status for reply in await asyncio.gather(*watchers)]
        reply = await node.http("GET", "/v1/kv/a/?recurse")
        assert (503, "1") == (reply.status, reply.headers["retry-after"])
        text = (await node.http("GET", "/metrics")).text
        assert "\nraftreg_http_requests_shed_total 1" in text
        assert '\nraftreg_http_queue_seconds_count{queue="medium"} 1' in text
        findings = json.loads((await node.http("GET", "/v1/raftreg/doctor?findings")).body)["Findings"]
        assert "overloaded" in [finding["ID"] for finding in findings]
        async with AsyncClient([f"127.0.0.1:{one.server.http_port}" for one in (node, other)]) as client:
            for _ in range(2):
                assert 70 == len(await client.kv.list("a/"))


async def test_a_scheduler_is_crowded_while_it_has_many_jobs():
    scheduler = JobScheduler()
    jobs = [scheduler.run(bool) for _ in range(40)]
    assert scheduler.is_crowded()
    await asyncio.gather(*jobs)
    assert not scheduler.is_crowded()
