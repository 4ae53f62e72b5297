"""The fast path that bypasses aiohttp gives the same responses as aiohttp, for any input in any chunks."""

import asyncio
import re
import runpy
from collections import deque
from importlib.metadata import requires

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.api.dispatch import body_limit
from raftreg.api.routes import EAGER, ROUTES
from raftreg.errors import StartRefused
from raftreg.http import aiohttp_server
from raftreg.http.aiohttp_server import KNOWN_RELEASES
from raftreg.http.body_limits import EAGER_BODY_MAX
from raftreg.http.buffered_response import encode_response
from raftreg.http.listener import Listener
from raftreg.http.message import Request, Response, text_response
from tests.api.local_api import start_api
from tests.asynchronous import async_test, until
from tests.http.test_listener import Client, get, put, serve

pytestmark = [pytest.mark.real_time, pytest.mark.usefixtures("checked_transitions")]

DATE = re.compile(rb"Date: [^\r]+\r\n")
EVERYTHING = ("/",)
TURNS = 12  # event loop iterations, enough for any request that does not block


class Wire(asyncio.Transport):
    """The client's side of a connection in memory."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.answers = b""
        self.closed = self.paused = self.is_slow = False
        self._protocol = protocol
        self._unread: deque[bytes] = deque()
        protocol.connection_made(self)

    def say(self, data: bytes) -> None:
        """What the client sends, delivered while the server reads."""
        self._unread.append(data)
        self._deliver()

    def hang_up(self) -> None:
        """Disconnect."""
        self.closed = True
        self._protocol.connection_lost(None)

    def _deliver(self) -> None:
        while self._unread and not self.paused and not self.closed:
            self._protocol.data_received(self._unread.popleft())

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.closed:
            self.answers += bytes(data)

    def get_write_buffer_size(self) -> int:
        return int(self.is_slow)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False
        asyncio.get_running_loop().call_soon(self._deliver)

    def close(self) -> None:
        self.closed = True

    def is_closing(self) -> bool:
        return self.closed


async def echo(request: Request) -> Response:
    """Echo the request. A path that contains `wait` takes several event loop iterations."""
    if "wait" in request.path:
        for _ in range(3):
            await asyncio.sleep(0)
    headers = sorted((name.lower(), value) for name, value in request.headers.items())
    shown = [request.method, request.path, request.query.text, headers, request.body]
    return text_response(200, repr(shown))


async def listening(eager: tuple[str, ...], answer: object = echo) -> Listener:
    """Return a listener that uses this handler for every request."""
    listener = Listener(answer, body_limit(), "127.0.0.1", 0, eager=eager)  # type: ignore[arg-type]
    await listener.start()
    return listener


async def turns(count: int = TURNS) -> None:
    """Run the event loop for some iterations."""
    for _ in range(count):
        await asyncio.sleep(0)


async def conversation(
    eager: tuple[str, ...], clients: list[list[tuple[bytes, int]]]
) -> list[tuple[bytes, bool]]:
    """Send each client's chunks with pauses. Return what each received and whether it was disconnected."""
    listener = await listening(eager)
    heard = []
    for pieces in clients:
        wire = Wire(listener.connect())
        await turns()
        for data, pause in pieces:
            wire.say(data)
            await turns(pause)
        await turns(200)
        heard.append((DATE.sub(b"", wire.answers), wire.closed))
        wire.hang_up()
    await listener.stop(1.0)
    return heard


def said(
    method: bytes, target: bytes, *lines: bytes, body: bytes | None = None, version: bytes = b"1.1"
) -> bytes:
    """Build a raw request."""
    length = () if body is None else (b"Content-Length: %d" % len(body),)
    return b"\r\n".join((b"%s %s HTTP/%s" % (method, target, version), *lines, *length, b"", b"")) + (
        body or b""
    )


HOST = b"Host: a"
USUAL = (
    said(b"GET", b"/a", HOST),
    said(b"GET", b"/wait?index=1", HOST),
    said(b"PUT", b"/a", HOST, body=b"abc"),
    said(b"PUT", b"/wait", HOST, body=b"GET /a HTTP/1.1\r\nHost: a\r\n\r\n"),
    said(b"DELETE", b"/%61//b/../%", HOST, b"Connection: keep-alive"),
    said(b"POST", b"/a", HOST, b"Accept-Encoding: gzip", body=bytes(300)),
    said(b"GET", b"/a", b"traceparent:\t00-1 ", b"hOST:a", b"X:", b"X: Host: b"),
    said(b"GET", b"/wait", HOST, b"x-request-id:  r1 "),
)
UNUSUAL = (
    said(b"GET", b"/a", HOST, b"Connection: close"),
    said(b"GET", b"/wait", HOST, b"Connection: close"),
    said(b"PUT", b"/a", HOST, b"connection: CLOSE", b"X-Request-Id: r2", body=b"abc"),
    said(b"GET", b"/a", HOST, b"Connection: keep-alive, close"),
    said(b"GET", b"/a", HOST, b"Proxy-Connection: close"),
    said(b"GET", b"/a", HOST, b"X-Request-Id: not valid"),
    said(b"GET", b"/a", HOST, b"X-Request-Id: " + b"r" * 129),
    said(b"GET", b"/a", HOST, b"X-Request-Id: not valid", b"X-Request-Id: r3"),
    said(b"GET", b"/a", HOST, b"host: b"),
    said(b"GET", b"/a", HOST, b"Sec-WebSocket-Key1: a"),
    said(b"GET", b"/a", HOST, *[b"X: 1"] * 128),
    said(b"GET", b"/a", HOST, body=b"abc"),
    *(
        said(b"PUT", b"/a", HOST, b"Content-Length:" + length) + b"abc"
        for length in (b"3", b" 3 ", b"\t3", b" 3\t", b" 03", b" +3", b" 3, 3", b"", b" 2")
    ),
    said(b"GET", b"/a", HOST, b"Connection:\tclose\t"),
    said(b"GET", b"/a", HOST, b"Connection: Upgrade", b"Upgrade: h2c"),
    said(b"PUT", b"/a", HOST, b"Expect: 100-continue", body=b"abc"),
    said(b"PUT", b"/a", HOST, b"Transfer-Encoding: chunked") + b"3\r\nabc\r\n0\r\n\r\n",
    said(b"GET", b"/a", HOST, version=b"1.0"),
    said(b"GET", b"/a", HOST, b"Connection: keep-alive", version=b"1.0"),
    said(b"HEAD", b"/a", HOST),
    said(b"OPTIONS", b"*", HOST),
    said(b"GET", b"http://h/a", HOST),
    said(b"GET", b"/a#f", HOST),
    said(b"GET", b"/\xc3\xa4", HOST),
    said(b"GET", b"/a", HOST, b"X: \xc3\xa4"),
    said(b"GET", b"/a", HOST, b"X: 1", b" folded"),
    said(b"GET", b"/a", b"X: 1"),
    said(b"GOT", b"/a", HOST),
    said(b"PUT", b"/a", HOST, b"Content-Length: 3", body=b"abc"),
    b"\r\n" + USUAL[0],
    USUAL[0].replace(b"\r\n", b"\n"),
    b"garbage\r\n\r\n",
)


@st.composite
def sayings(draw: st.DrawFn) -> list[tuple[bytes, int]]:
    """Generate requests, pipelined or split anywhere, with pauses."""
    chosen = draw(st.lists(st.sampled_from(USUAL * 5 + UNUSUAL), min_size=1, max_size=5))
    pieces: list[bytes] = [b""]
    for request in chosen:
        how = draw(st.sampled_from(["alone", "alone", "joined", "cut", "joined and cut"]))
        cut = draw(st.integers(1, len(request) - 1)) if "cut" in how else len(request)
        if "joined" in how:
            pieces[-1] += request[:cut]
        else:
            pieces.append(request[:cut])
        pieces += [request[cut:]] if cut < len(request) else []
    return [(piece, draw(st.sampled_from([0, 0, 1, 4, TURNS, TURNS]))) for piece in pieces if piece]


@given(st.lists(sayings(), min_size=1, max_size=4))
@settings(max_examples=100, deadline=None)
def test_fast_path_responses_match_aiohttp(clients: list[list[tuple[bytes, int]]]) -> None:
    assert asyncio.run(conversation((), clients)) == asyncio.run(conversation(EVERYTHING, clients))


def test_each_request_gets_the_same_response_on_both_paths() -> None:
    clients = [[(request, TURNS), (USUAL[0], TURNS)] for request in USUAL + UNUSUAL]
    assert asyncio.run(conversation((), clients)) == asyncio.run(conversation(EVERYTHING, clients))


PART = b"PUT /a HTTP/1.1\r\nX: "  # the next header, Host, is that of whatever follows
FRESH = said(b"PUT", b"/a", HOST, b"X: fresh", body=USUAL[0])


@pytest.mark.parametrize(
    "pieces",
    [
        [(PART, TURNS), (USUAL[0], TURNS), (USUAL[0], TURNS)],
        [(USUAL[0] + PART, TURNS), (USUAL[0], TURNS), (USUAL[0], TURNS)],
        [(USUAL[0] + PART, TURNS), (USUAL[2], TURNS), (USUAL[0], TURNS)],
        [(FRESH, 0), (USUAL[0], TURNS)],
        [(FRESH[: -len(USUAL[0])], TURNS), (USUAL[0], TURNS), (USUAL[0], TURNS)],
        [(FRESH[: -len(USUAL[0])], TURNS), (USUAL[0] * 2, TURNS), (USUAL[0], TURNS)],
    ],
)
def test_request_embedded_in_another_is_not_executed(pieces: list[tuple[bytes, int]]) -> None:
    taught = [[(request, TURNS)] for request in USUAL]
    clients = [pieces, [(USUAL[0], TURNS)], [(USUAL[2], TURNS)]]
    expected = asyncio.run(conversation((), clients))
    assert expected == asyncio.run(conversation(EVERYTHING, taught + clients))[len(taught) :]


async def known(listener: Listener, *sent: bytes) -> Wire:
    """Return a client that has sent these requests, with its received bytes cleared."""
    wire = Wire(listener.connect())
    await turns()
    for data in sent:
        wire.say(data)
        await turns()
    wire.answers = b""
    return wire


async def test_connection_returns_to_the_fast_path_after_aiohttp() -> None:
    listener = await listening(EVERYTHING)
    wire = await known(listener, USUAL[2][:-3], USUAL[2][-3:])
    wire.say(USUAL[0])
    assert wire.answers.startswith(b"HTTP/1.1 200 OK")
    await listener.stop(1.0)


async def test_non_blocking_request_completes_without_yielding() -> None:
    listener = await listening(EVERYTHING)
    other = Wire(listener.connect())
    for request in USUAL:
        heard = len(other.answers)
        other.say(request)
        assert (b" /wait" not in request) == (len(other.answers) > heard)
        await turns()
    await listener.stop(1.0)


@pytest.mark.parametrize("why", ["slow", "not eager", "too large"])
def test_complex_requests_fall_back_to_aiohttp(why: str) -> None:
    body = b"x" * (EAGER_BODY_MAX + (why == "too large"))
    request = said(b"PUT", b"/a", HOST, body=body)

    async def main() -> None:
        listener = await listening(("/b",) if why == "not eager" else EVERYTHING)
        wire = await known(listener, request)
        wire.is_slow = why == "slow"
        wire.say(request)
        assert b"" == wire.answers
        await turns()
        assert wire.answers.startswith(b"HTTP/1.1 200 OK\r\n")
        await listener.stop(1.0)

    asyncio.run(main())


def test_an_aiohttp_without_a_private_name_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    known = next(text for text in requires("raftreg") or () if text.startswith("aiohttp"))
    assert set(KNOWN_RELEASES[len("aiohttp") :].split(",")) == set(known[len("aiohttp") :].split(","))
    monkeypatch.delattr("aiohttp.web_protocol.RequestHandler._waiter")
    with pytest.raises(StartRefused, match=f"aiohttp has no _waiter: install {KNOWN_RELEASES}"):
        runpy.run_path(aiohttp_server.__file__)


def test_disconnect_cancels_a_blocked_request() -> None:
    begun, cancelled = 0, 0

    async def answer(request: Request) -> Response:
        nonlocal begun, cancelled
        begun += 1
        try:
            await asyncio.sleep(60.0 if begun > 1 else 0.0)
        except asyncio.CancelledError:
            cancelled += 1
            raise
        return text_response(200, "")

    async def main() -> None:
        listener = await listening(EVERYTHING, answer)
        for pause in (0, TURNS):
            wire = await known(listener, USUAL[0]) if begun == 0 else Wire(listener.connect())
            await turns()
            wire.say(USUAL[0])
            await turns(pause)
            wire.hang_up()
            await turns()
            assert b"" == wire.answers
        await listener.stop(1.0)

    asyncio.run(main())
    # A client that disconnects before its task starts is cleaned up too.
    assert (3, 1) == (begun, cancelled)


@pytest.mark.parametrize("ends", [True, False])
def test_shutdown_gives_requests_in_flight_a_grace_period(ends: bool) -> None:
    go_on = asyncio.Event()
    seen = []

    async def answer(request: Request) -> Response:
        seen.append(request)
        if len(seen) > 1:
            await go_on.wait()
        return text_response(200, "done")

    async def main() -> None:
        listener = await listening(EVERYTHING, answer)
        wire = await known(listener, USUAL[0])
        wire.say(USUAL[0])
        stopping = asyncio.ensure_future(listener.stop(20.0 if ends else 0.05))
        await asyncio.sleep(0.1)
        assert not ends or not stopping.done()
        if ends:
            go_on.set()
        await asyncio.wait_for(stopping, 20)
        assert (ends, True) == (wire.answers.endswith(b"done"), wire.closed)

    asyncio.run(main())


def test_only_idle_connections_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    release = asyncio.Event()

    async def answer(request: Request) -> Response:
        if request.path == "/wait":
            await release.wait()
        return text_response(200, "done")

    async def main() -> None:
        loop = asyncio.get_running_loop()
        later = 0.0
        now = loop.time
        monkeypatch.setattr(loop, "time", lambda: now() + later)
        listener = await listening(EVERYTHING, answer)
        wire = await known(listener, USUAL[0])
        for _ in range(4):
            later += 100.0
            await turns()
            wire.say(USUAL[0])
        assert not wire.closed
        wire.say(USUAL[1])
        for _ in range(4):
            later += 100.0
            await turns()
        assert not wire.closed
        release.set()
        await until(lambda: wire.answers.count(b"done") == 5)
        for _ in range(4):
            later += 100.0
            await turns()
        assert wire.closed
        await listener.stop(1.0)

    asyncio.run(main())


def test_pipelining_client_gets_backpressure() -> None:
    release = asyncio.Event()

    async def answer(request: Request) -> Response:
        if request.path == "/wait":
            await release.wait()
        return text_response(200, "done")

    async def main() -> None:
        listener = await listening(EVERYTHING, answer)
        release.set()
        wire = await known(listener, *USUAL)
        release.clear()
        wire.say(USUAL[1])
        for _ in range(100):
            wire.say(USUAL[0])
        assert wire.paused
        await turns()
        assert b"" == wire.answers
        release.set()
        await until(lambda: wire.answers.count(b"done") == 101)
        assert not wire.paused
        await listener.stop(1.0)

    asyncio.run(main())


def test_handler_exception_closes_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:

    async def answer(request: Request) -> Response:
        if request.path == "/wait":
            await asyncio.sleep(0)
        if request.body == b"abc":
            raise RuntimeError("a bug")
        return text_response(200, "done")

    async def main() -> None:
        listener = await listening(EVERYTHING, answer)
        taught = [said(b"PUT", target, HOST, body=b"xyz") for target in (b"/a", b"/wait")]
        for request in taught:
            wire = await known(listener, *taught)
            wire.say(request.replace(b"xyz", b"abc"))
            await turns()
            assert (b"", True) == (wire.answers, wire.closed)
        await listener.stop(1.0)

    asyncio.run(main())
    assert ["a request failed unexpectedly"] * 2 == [record.getMessage() for record in caplog.records]


def test_eager_routes_accept_the_fast_paths_body_size() -> None:
    for prefix in EAGER:
        below = [route for route in ROUTES if route.path.startswith(prefix)]
        assert below
        assert all(route.body_max >= EAGER_BODY_MAX for route in below)


@async_test(serve)
async def test_repeated_api_requests_use_the_fast_path(client: Client) -> None:
    for number in range(1, 4):
        assert b"true" == (await client.ask(put("/v1/kv/a", b"%d" % number)))[2]
        status, headers, body = await client.ask(get("/v1/kv/a?raw"))
        assert (200, b"%d" % number) == (status, body)
        index = headers["x-consul-index"]
        assert b"%d" % number == (await client.ask(get(f"/v1/kv/a?raw&index={index}&wait=10ms")))[2]
        assert 404 == (await client.ask(get("/v1/kv/none")))[0]
        assert 200 == (await client.ask(get("/v1/health/service/none")))[0]
        assert 400 == (await client.ask(get("/v1/kv/")))[0]
        assert 301 == (await client.ask(get("/v1/kv//a")))[0]


async def test_blocking_query_on_the_fast_path_is_woken() -> None:
    api = await start_api()
    listener = Listener(api.answer, body_limit(), "127.0.0.1", 0, eager=EAGER)
    await listener.start()
    wire = await known(listener, get("/v1/kv/a"))
    index = (await api.call("GET", "/v1/kv/a")).headers["X-Consul-Index"]
    wire.say(get(f"/v1/kv/a?raw&index={index}&wait=60s"))
    await until(lambda: len(api.watch) == 1)
    await api.call("PUT", "/v1/kv/a", b"new")
    await until(lambda: wire.answers.endswith(b"new"))
    assert 0 == len(api.watch)
    await listener.stop(1.0)


@pytest.mark.parametrize("headers", [{"A": "b\r\nC: d"}, {"A": "b\nC: d"}, {"A\r\nC": "d"}])
def test_line_break_in_a_response_header_is_rejected(headers: dict[str, str]) -> None:
    assert encode_response(200, {}, b"").endswith(b"GMT\r\nContent-Length: 0\r\n\r\n")
    assert encode_response(200, {"A": "b"}, b"").startswith(b"HTTP/1.1 200 OK\r\nA: b\r\nDate: ")
    with pytest.raises(ValueError, match="line break"):
        encode_response(200, headers, b"")
