"""Reported call failures steer a program away from dead instances."""

import asyncio

import pytest
from aiohttp import ClientError, web

from raftreg.client import AsyncClient, Client
from tests.client.listening import Program


def test_five_exceptions_eject_an_instance(node):
    node.register("using", 1)
    node.register("using", 2)
    used = []
    with Client(node.address) as registry:
        for _ in range(40):
            try:
                with registry.using("using") as one:
                    used.append(one.port)
                    assert one.port == 2
            except AssertionError:
                continue
    assert 5 == used.count(1)


def test_http_reads_survive_the_death_of_an_instance(node):
    with Program() as one, Program() as other, Client(node.address) as registry:
        node.register("fetched", one.port)
        node.register("fetched", other.port)
        session = registry.http("fetched")
        for number in range(60):
            if number == 20:
                other.die()
            answer = session.get(f"/a/{number}")
            assert (200, f"/a/{number}") == (answer.status, answer.json()["path"])
            assert answer.json()["host"] == f"127.0.0.1:{answer.json()['port']}"
        assert one.count >= 45


def test_http_write_is_retried_only_if_it_was_never_sent(node):

    async def broken(request):
        seen.append(await request.text())
        request.transport.close()
        return web.Response()

    async def run():
        async with AsyncClient(node.address) as registry:
            session = registry.http("written")
            with pytest.raises(ClientError):
                await session.post("/", data="once")

    seen = []
    with Program(broken) as program:
        node.register("written", program.port)
        node.register("written", 1)
        asyncio.run(run())
        asyncio.run(run())
    assert ["once", "once"] == seen


async def test_a_request_with_its_own_middleware_is_still_balanced(node):
    async def record(request, handler):
        paths.append(request.url.path)
        return await handler(request)

    paths = []
    with Program() as program:
        node.register("with-middleware", program.port)
        async with AsyncClient(node.address) as registry:
            response = await registry.http("with-middleware").get("/", middlewares=[record])
            assert program.port == (await response.json())["port"]
    assert ["/"] == paths
