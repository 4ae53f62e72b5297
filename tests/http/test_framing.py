"""HTTP request framing, size limits and timeouts, over real sockets."""

import asyncio
import gzip

import pytest

from raftreg.api.dispatch import body_limit
from raftreg.api.routes import EAGER
from raftreg.http import aiohttp_protocol
from raftreg.http import listener as listener_module
from raftreg.http.aiohttp_protocol import AiohttpProtocol
from raftreg.http.listener import Listener
from raftreg.http.message import Response
from tests.api.local_api import start_api
from tests.asynchronous import async_test, until
from tests.http.test_listener import Client, get, put, serve

pytestmark = pytest.mark.real_time


async def status_of(client: Client, data: bytes) -> int:
    """Return the response status for these bytes, or 0 if the connection closes without one."""
    client.send(data)
    line = await client.reader.readline()
    return int(line.split()[1]) if line else 0


def put_with(*lines: str, body: bytes = b"") -> bytes:
    """A PUT with these header lines."""
    return "\r\n".join(("PUT /v1/kv/z HTTP/1.1", "Host: x", *lines, "", "")).encode() + body


CHUNKED = "Transfer-Encoding: chunked"


@pytest.mark.parametrize(
    ("data", "status"),
    [
        # Ambiguous framing, which allows request smuggling.
        (put_with("Content-Length: 5", CHUNKED, body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (put_with(CHUNKED, "Content-Length: 5", body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (put_with("Content-Length: 1", "Content-Length: 2", body=b"ab"), 400),
        (put_with("Content-Length: 1, 1", body=b"a"), 400),
        (put_with("Content-Length: +1", body=b"a"), 400),
        (put_with("Content-Length: 0x1", body=b"a"), 400),
        (put_with("Content-Length: -1"), 400),
        (put_with("Content-Length: 99999999999999999999999"), 400),
        (put_with("Transfer-Encoding : chunked", body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (put_with("Transfer-Encoding: gzip, chunked", body=b"1\r\na\r\n0\r\n\r\n"), 501),
        (put_with("Transfer-Encoding: chunked, gzip", body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (put_with("Transfer-Encoding: xchunked", body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (put_with(CHUNKED, "Transfer-Encoding: identity", body=b"1\r\na\r\n0\r\n\r\n"), 400),
        (b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nX-A: b\r\n c\r\n\r\n", 400),
        (b"GET /v1/kv/a HTTP/1.1\nHost: x\n\n", 400),
        (b"GET /v1/kv/a HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET /v1/kv/a HTTP/1.1\r\n\r\n", 400),
        (b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nX: a\x00b\r\n\r\n", 400),
        (b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nX: a\rb\r\n\r\n", 400),
        (b"GET /v1/kv/a b HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        # Malformed chunks.
        (put_with(CHUNKED, body=b"-1\r\na"), 400),
        (put_with(CHUNKED, body=b"fffffffffffffffff\r\na"), 400),
        (put_with(CHUNKED, body=b"1\r\nabc\r\n0\r\n\r\n"), 400),
        (put_with(CHUNKED, body=b"1\na\n0\n\n"), 400),
        # Unusual but valid.
        (put_with(CHUNKED, body=b'1;a="b;c"\r\na\r\n0;x\r\n\r\n'), 200),
        (put_with(CHUNKED, "Trailer: X-A", body=b"1\r\na\r\n0\r\nX-A: b\r\n\r\n"), 200),
        (put_with("Transfer-Encoding: Chunked", body=b"1\r\na\r\n0\r\n\r\n"), 200),
        (put_with("Expect: 100-Continue", "Content-Length: 1"), 100),
        (put_with("Expect: a-cup-of-tea", "Content-Length: 1", body=b"a"), 417),
        (b"OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n", 200),
        (b"CONNECT h:80 HTTP/1.1\r\nHost: x\r\n\r\n", 405),
        (b"GET /livez\r\n\r\n", 400),
        (b"GET /livez HTTP/1.0\r\n\r\n", 200),
        (b"GET http://h/livez HTTP/1.1\r\nHost: x\r\n\r\n", 200),
        ("PUT /v1/kv/ä HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n".encode(), 200),
        (b"PUT /v1/kv/\xff HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n\xff", 200),
        (b"\r\n\r\nGET /livez HTTP/1.1\r\nHost: x\r\n\r\n", 200),
    ],
)
@async_test(serve)
async def test_ambiguous_or_malformed_framing_is_rejected(
    client: Client, *, data: bytes, status: int
) -> None:
    assert status == await status_of(client, data)


@async_test(serve)
async def test_unescaped_non_ascii_path_equals_its_escaped_form(client: Client) -> None:
    head = "PUT /v1/kv/ä HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n".encode()
    assert b"true" == (await client.ask(head + b"\xff\xfe"))[2]
    assert b"\xff\xfe" == (await client.ask(get("/v1/kv/%C3%A4?raw")))[2]


@async_test(serve)
async def test_upgrade_is_ignored_and_the_connection_closed(client: Client) -> None:
    headers = (
        "Connection: Upgrade, HTTP2-Settings",
        "Upgrade: h2c",
        "HTTP2-Settings: AAMAAABkAAQAoAAAAAIAAAAA",
    )
    status, answered, _ = await client.ask(get("/livez", *headers))
    assert (200, "close") == (status, answered["connection"].lower())
    assert b"" == await client.reader.read()


@async_test(serve)
async def test_http_1_0_keep_alive_is_opt_in(client: Client) -> None:
    head = b"GET /livez HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    for _ in range(2):
        assert (200, b"ok") == ((answer := await client.ask(head))[0], answer[2])
    assert b"ok" == (await client.ask(b"GET /livez HTTP/1.0\r\n\r\n"))[2]
    assert b"" == await client.reader.read()


def test_slow_request_head_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aiohttp_protocol, "HEAD_S", 0.1)

    async def scenario(client: Client) -> None:
        assert 200 == (await client.ask(get("/livez")))[0]
        client.send(b"GET /livez HTTP/1.1\r\n")
        assert b"HTTP/1.1 408 Request Timeout" in await client.reader.read()

    serve(scenario)


def test_stalled_request_body_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener_module, "BODY_PAUSE_S", 0.3)

    async def scenario(client: Client) -> None:
        client.send(put("/v1/kv/a", b"12345678")[:-4])
        for byte in b"5678":
            await asyncio.sleep(0.1)
            client.send(bytes((byte,)))
        assert b"true" == (await client.answer())[2]
        client.send(put("/v1/kv/a", b"12345678")[:-4])
        assert 408 == (await client.answer())[0]

    serve(scenario)


def test_header_size_and_count_are_limited() -> None:

    async def scenario(client: Client) -> None:
        data = b"GET /livez HTTP/1.1\r\nHost: x\r\n" + b"".join(
            b"X-%d: %s\r\n" % (n, b"a" * 60_000) for n in range(50)
        )
        assert 431 == await status_of(client, data)

    async def one(client: Client) -> None:
        assert 400 == await status_of(client, get("/livez", "X: " + "a" * 100_000))

    async def many(client: Client) -> None:
        assert 400 == await status_of(client, get("/livez", *(f"X-{n}: a" for n in range(500))))

    for scenario_ in (scenario, one, many):
        serve(scenario_)


@async_test(serve)
async def test_snapshots_are_not_compressed_twice(client: Client) -> None:
    await client.ask(put("/v1/kv/a", b"x" * 2000))
    status, headers, body = await client.ask(get("/v1/snapshot", "Accept-Encoding: gzip"))
    assert (200, "application/x-gzip") == (status, headers["content-type"])
    assert "content-encoding" not in headers
    assert b"raftreg state" in gzip.decompress(body)


def test_disconnect_removes_the_waiter_of_a_blocking_query() -> None:

    async def main() -> tuple[int, int]:
        api = await start_api()
        listener = Listener(api.answer, body_limit(), "127.0.0.1", 0, eager=EAGER)
        await listener.start()
        index = (await api.call("GET", "/v1/kv/a")).headers["X-Consul-Index"]
        clients = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(50)]
        for _, writer in clients:
            writer.write(get(f"/v1/kv/a?index={index}&wait=60s"))
        await until(lambda: len(api.watch) == 1)
        for _, writer in clients:
            writer.close()
        await until(lambda: len(api.watch) == 0)
        await listener.stop(1.0)
        return len(clients), len(api.watch)

    assert (50, 0) == asyncio.run(main())


@pytest.mark.slow
def test_immediate_disconnect_leaves_no_waiter():

    async def main():
        api = await start_api()
        listener = Listener(api.answer, body_limit(), "127.0.0.1", 0, eager=EAGER)
        await listener.start()
        index = (await api.call("GET", "/v1/kv/a")).headers["X-Consul-Index"]
        request = get(f"/v1/kv/a?index={index}&wait=60s")
        for _ in range(20):
            clients = [await asyncio.open_connection("127.0.0.1", listener.port) for _ in range(20)]
            for _, writer in clients:
                writer.write(request)
                writer.close()
            await asyncio.sleep(0.02)
        await until(lambda: len(api.watch) == 0)
        await listener.stop(1.0)
        return len(api.watch)

    assert 0 == asyncio.run(main())


@pytest.mark.parametrize("pause_s", [0.0, 0.02])
def test_any_body_in_any_chunks_is_stored_unchanged(pause_s: float) -> None:
    line = "GET /v1/kv/ä HTTP/1.1\r\n".encode()
    value = (line + bytes(range(256)) + b"\r\n") * 200

    async def scenario(client: Client) -> None:
        head = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(value)
        client.send(head)
        for at in range(0, len(value), 9973):
            await asyncio.sleep(pause_s)
            client.send(value[at : at + 9973])
            await client.writer.drain()
        assert b"true" == (await client.answer())[2]
        assert value == (await client.ask(get("/v1/kv/a?raw")))[2]

    serve(scenario)


@async_test(serve)
async def test_pipelining_beyond_the_read_ahead_limit_works(client: Client) -> None:
    client.send(get("/livez") * 500)
    for _ in range(500):
        assert b"ok" == (await client.answer())[2]


async def test_tiny_chunks_are_parsed_in_slices_and_in_order(monkeypatch):
    """Parsing thousands of chunks at once blocks the event loop long enough to cause an election."""
    sizes, parse = [], AiohttpProtocol.data_received
    monkeypatch.setattr(
        AiohttpProtocol, "data_received", lambda self, data: sizes.append(len(data)) or parse(self, data)
    )

    async def echo(request):
        return Response(200, {}, request.body or b"next")

    listener = Listener(echo, lambda path: (1 << 20, "limit"), "127.0.0.1", 0, eager=("/",))
    await listener.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    body = b"0123456789" * 6000
    chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n"
    writer.write(b"PUT /a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n" + chunks)
    writer.write(b"GET /a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    responses = await asyncio.wait_for(reader.read(), 20)
    writer.close()
    await listener.stop(0.1)
    assert [body, b"next"] == [one.partition(b"\r\n\r\n")[2] for one in responses.split(b"HTTP/1.1")[1:]]
    assert max(sizes) <= 4096
