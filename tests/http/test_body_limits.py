"""Limits on the time and the memory that request bodies take."""

import asyncio

import pytest

from raftreg.http import body_limits
from raftreg.http.body_limits import BODY_MAX
from tests.asynchronous import async_test
from tests.http.test_listener import Client, put, serve

pytestmark = pytest.mark.real_time


async def another(client: Client) -> Client:
    """A second connection to the same listener."""
    return Client(*await asyncio.open_connection(*client.writer.get_extra_info("peername")))


def test_a_trickling_body_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """No single pause is too long."""
    monkeypatch.setattr(body_limits, "BODY_TIMEOUT_S", 0.2)

    async def scenario(client: Client) -> None:
        client.send(put("/v1/kv/a", b"x" * 1000)[:-1000])
        response = asyncio.ensure_future(client.answer())
        while not (await asyncio.wait([response], timeout=0.05))[0]:
            client.send(b"x")
        status, _, text = response.result()
        assert (408, True) == (status, b"limit: 0.2 s" in text)

    serve(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("path", "size"), [("/v1/kv/a", 400_000), ("/v1/snapshot", BODY_MAX + 1000)])
def test_bodies_in_flight_share_a_budget(monkeypatch: pytest.MonkeyPatch, path: str, size: int) -> None:
    """Small bodies are not affected, and a client that disconnects returns its share."""
    if path != "/v1/snapshot":
        monkeypatch.setattr(body_limits, "IN_FLIGHT_MAX", size)
    request = put(path, b"x" * size)

    async def scenario(client: Client) -> None:
        async def status(data: bytes) -> int:
            other = await another(client)
            found = (await other.ask(data))[0]
            other.writer.close()
            return found

        client.send(request[:-1])
        await client.writer.drain()
        await asyncio.sleep(0.2)
        assert 503 == await status(request)
        assert 200 == await status(put("/v1/kv/a", b"x" * 100_000))
        client.writer.close()
        while await status(request) == 503:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert 503 != await status(request)

    serve(scenario)


@pytest.mark.parametrize("line", [b"GET /v1/snapshot", b"POST /v1/acl/login", b"PUT /nope"])
@async_test(serve)
async def test_a_body_that_needs_no_permission_is_small(client: Client, *, line: bytes) -> None:
    """Any client could send it."""
    assert 413 == (await client.ask(line + b" HTTP/1.1\r\nHost: x\r\nContent-Length: 131073\r\n\r\n"))[0]
