"""The asynchronous httpx transport bounds its requests, and loses no connections to slow or cancelled ones."""

import asyncio
import pickle

import httpx
import pytest

from raftreg.client import AsyncClient, plugins
from tests.asynchronous import until
from tests.client.test_http_transports import echoes, hangs, hangs_in_the_body


async def test_a_hanging_instance_cannot_take_all_connections_of_httpx(service, node):
    service.add(hangs_in_the_body, echoes)
    positions = [-1] + [0] * 100  # httpx's default limit for a whole pool is 100.
    async with AsyncClient(node.address) as registry:
        transport = plugins.httpx.AsyncServiceTransport(
            registry, service.name, by=lambda instances, calls: instances[positions.pop()]
        )
        async with httpx.AsyncClient(
            transport=transport, base_url=f"http://{service.name}", timeout=10
        ) as http:
            stuck = [await http.send(http.build_request("POST", "/"), stream=True) for _ in range(100)]
            assert 200 == (await http.get("/")).status_code
            for response in stuck:
                await response.aclose()


async def test_httpx_requests_wait_for_a_slot_outside_the_pool(service, node, monkeypatch):
    monkeypatch.setattr("raftreg.client.plugins.httpx_transports._SERVICE_REQUESTS_MAX", 2)
    service.add(hangs)
    async with AsyncClient(node.address) as registry:
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name)
        async with httpx.AsyncClient(transport=transport, base_url=f"http://{service.name}") as http:
            stuck = [asyncio.create_task(http.get("/", timeout=60)) for _ in range(2)]
            await until(lambda: service.requests[hangs] == 2)
            with pytest.raises(httpx.PoolTimeout, match="too many requests"):
                await http.get("/", timeout=0.1)
            for request in stuck:
                request.cancel()
            await asyncio.wait(stuck)
            with pytest.raises(httpx.ReadTimeout):
                await http.get("/", timeout=httpx.Timeout(20, read=0.1))


async def test_an_httpx_request_keeps_its_slot_only_while_its_body_is_read_as_a_whole(service, node):
    async def on_headers(response):
        has_headers.set()

    has_headers = asyncio.Event()
    service.add(hangs_in_the_body)
    async with AsyncClient(node.address) as registry:
        limits = httpx.Limits(max_connections=1)
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name, limits=limits)
        async with (
            httpx.AsyncClient(transport=transport, base_url=f"http://{service.name}", timeout=20) as http,
            http.stream("GET", "/"),  # unread, like a WebSocket, or a 401 while the token is renewed
        ):
            http.event_hooks["response"].append(on_headers)
            reading = asyncio.create_task(http.get("/"))
            await asyncio.wait_for(has_headers.wait(), 10)
            with pytest.raises(httpx.PoolTimeout, match="too many requests"):
                await http.get("/", timeout=0.1)
            reading.cancel()
            await asyncio.wait([reading])


async def test_a_cancellation_does_not_interrupt_the_closing_of_an_httpx_response(service, node):
    async def close_slowly():
        closing.set()
        await asyncio.sleep(0.05)
        await close()
        closed.set()

    closing = asyncio.Event()
    closed = asyncio.Event()
    service.add(hangs_in_the_body)
    async with AsyncClient(node.address) as registry:
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name)
        async with httpx.AsyncClient(
            transport=transport, base_url=f"http://{service.name}", timeout=20
        ) as http:
            response = await http.send(http.build_request("GET", "/"), stream=True)
            close = response.stream.aclose
            response.stream.aclose = close_slowly
            task = asyncio.create_task(response.aclose())
            await closing.wait()
            task.cancel()
            await asyncio.wait_for(closed.wait(), 10)
            assert task.cancelled()


async def test_a_response_can_be_pickled_after_requests_have_waited_for_a_slot(service, node):
    service.add(echoes)
    async with AsyncClient(node.address) as registry:
        limits = httpx.Limits(max_connections=1)
        transport = plugins.httpx.AsyncServiceTransport(registry, service.name, limits=limits)
        async with httpx.AsyncClient(transport=transport, base_url=f"http://{service.name}") as http:
            responses = await asyncio.gather(*(http.get("/", timeout=20) for _ in range(20)))
    assert {"GET /"} == {pickle.loads(pickle.dumps(response)).text for response in responses}
