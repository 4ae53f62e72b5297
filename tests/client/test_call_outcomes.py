"""Reported call failures steer a program away from dead instances."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from aiohttp import ClientError, web

from raftreg.client import AsyncClient, Client
from tests.asynchronous import until
from tests.client.listening import Program
from tests.client.test_http_transports import hangs_in_the_body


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


async def test_the_attempts_of_a_retry_middleware_are_balanced(node):
    async def send_twice(request, handler):
        seen.append(await (await handler(request)).json())
        return await handler(request)

    seen = []
    with Program() as first, Program() as second:
        node.register("retried", first.port)
        node.register("retried", second.port)
        async with AsyncClient(node.address) as registry:
            response = await registry.http("retried").get("/", middlewares=[send_twice])
            seen.append(await response.json())
    expected = {(program.port, f"127.0.0.1:{program.port}") for program in (first, second)}
    assert expected == {(one["port"], one["host"]) for one in seen}


def test_an_instance_with_an_invalid_address_is_skipped(node):
    with Program() as program, Client(node.address) as registry:
        node.register("misaddressed", program.port)
        node.register("misaddressed", 1, Address="127.0.0.1:1")
        assert [200] * 4 == [registry.http("misaddressed").post("/").status for _ in range(4)]


def test_a_large_preferred_zone_that_fails_does_not_get_all_calls(node):
    for port, zone in enumerate("aaabb", start=1):
        node.register("failing-zone", port, Meta={"zone": zone})
    zones = []
    with Client(node.address) as registry:
        for _ in range(60):
            with suppress(ConnectionError), registry.using("failing-zone", prefer={"zone": "a"}) as one:
                zones.append(one.meta["zone"])
                if zones[-1] == "a":
                    raise ConnectionError
    assert ["a"] * 15 == zones[:15]
    assert zones[15:].count("b") >= 20


def test_close_ends_a_thread_that_reads_a_body(node):
    def read():
        with session.stream("GET", "/", timeout=30) as response:
            for _ in response.iter_bytes():
                is_reading.set()

    is_reading = threading.Event()
    with Program(hangs_in_the_body) as one, ThreadPoolExecutor() as threads:
        node.register("closed-while-read", one.port)
        with Client(node.address) as registry:
            session = registry.http("closed-while-read")
            reading = threads.submit(read)
            assert is_reading.wait(20)
        assert isinstance(reading.exception(10), ClientError)


@pytest.mark.parametrize("is_redirected", [False, True])
async def test_close_ends_a_call_without_repeating_it(node, is_redirected):
    async def redirects(request):
        raise web.HTTPFound(f"http://127.0.0.1:{hanging.port}/")

    service = f"closed-during-a-call-{is_redirected}"
    with Program(hangs_in_the_body) as hanging, Program(redirects) as redirecting:
        node.register(service, redirecting.port if is_redirected else hanging.port)
        registry = AsyncClient(node.address)

        async def call():
            async with registry.http(service).get("/") as response:
                await response.read()

        calling = asyncio.create_task(call())
        await until(lambda: len(registry._sessions._responses) == 1 + is_redirected)
        await registry.close()
        with pytest.raises(ClientError):
            await asyncio.wait_for(calling, 10)
        assert () == registry.health().watches


async def test_http_does_not_reuse_a_connection_that_gunicorn_is_about_to_close(node):
    """gunicorn closes it after 2 s, so the writes of a caller with that interval would often fail."""

    async def record(request):
        peers.add(request.transport.get_extra_info("peername"))
        return web.Response()

    peers = set()
    with Program(record) as program:
        node.register("periodic", program.port)
        async with AsyncClient(node.address) as registry:
            for pause_s in (0, 1.9):
                await asyncio.sleep(pause_s)
                async with registry.http("periodic").put("/"):
                    pass
    assert 2 == len(peers)
