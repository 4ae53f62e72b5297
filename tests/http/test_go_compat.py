"""Repeated headers and half-closed connections, which Go's HTTP server accepts."""

import asyncio

import pytest

from raftreg.http.go_compat import RepeatedHeaders
from tests.asynchronous import async_test
from tests.http.test_listener import Client, get, put, serve

VALUE = b"GET / HTTP/1.1\r\nContent-Type: a\r\nContent-Type: b\r\n\r\n"  # must be stored unchanged
REPEATED = b"Content-Type: a\r\nUser-Agent: u\r\ncontent-type: b\r\nUser-Agent: v\r\n"
HEAD = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n%bContent-Length: %d\r\n\r\n" % (REPEATED, len(VALUE))


@pytest.mark.real_time
@pytest.mark.parametrize("chunks", [[HEAD + VALUE], [HEAD, VALUE], [HEAD[:70], HEAD[70:] + VALUE]])
@async_test(serve)
async def test_repeated_headers_are_accepted(client: Client, *, chunks: list[bytes]) -> None:
    """Also in later requests of the connection."""
    for _ in range(3):
        for chunk in chunks:
            client.send(chunk)
            await asyncio.sleep(0.01)
        assert 200 == (await client.answer())[0]
        assert VALUE == (await client.ask(get("/v1/kv/a?raw")))[2]


def test_the_result_does_not_depend_on_the_chunks() -> None:
    """The first header of each name stays."""
    data = HEAD + VALUE
    renamed = data.replace(b"type: b\r\nUser-Agent: v", b"type-Repeated: b\r\nUser-Agent-Repeated: v")
    for size in range(1, len(data)):
        headers = RepeatedHeaders()
        chunks = [
            headers.rename(data[at : at + size], may_start_head=not at) for at in range(0, len(data), size)
        ]
        assert renamed == b"".join(chunks), size


@pytest.mark.real_time
@pytest.mark.parametrize("is_cached", [False, True], ids=["parser", "fast path"])
@pytest.mark.parametrize(
    ("data", "responses"),
    [
        (put("/v1/kv/a", b"x" * 400_000), 1),
        (put("/v1/kv/a", b"1"), 1),
        (put("/v1/kv/a", b"1") + get("/v1/kv/a") * 40, 41),
        (get("/v1/kv/a?index=999&wait=50ms"), 1),
        (b"GET /livez HTTP/1.0\r\n\r\n", 1),
        (put("/v1/kv/a", b"12")[:-1], 0),
        (b"", 0),
    ],
    ids=["large", "write", "pipelined", "blocking", "1.0", "incomplete", "nothing"],
)
@async_test(serve)
async def test_a_half_closed_connection_gets_its_responses(
    client: Client, *, data: bytes, responses: int, is_cached: bool
) -> None:
    """Then the server closes it."""
    if is_cached:
        await client.ask(put("/v1/kv/a", b"0"))
        await client.ask(get("/v1/kv/a"))
    client.send(data)
    client.writer.write_eof()
    assert responses == (await client.reader.read()).count(b"Server: raftreg")
