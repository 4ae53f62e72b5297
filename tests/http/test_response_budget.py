"""Large responses share a memory budget."""

import asyncio
import json
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftreg.api.responses import local_rows_response
from raftreg.http import budgets
from raftreg.http.listener import Listener
from raftreg.http.message import Request, Response
from raftreg.runtime import send_budget
from tests.asynchronous import until
from tests.http.test_body_limits import another
from tests.http.test_listener import Client, get, serve

pytestmark = pytest.mark.real_time

MIB = 1 << 20


class Rows:
    """Responds to /v1/kv/N with N MiB, and records how many MiB of each response were encoded."""

    def __init__(self) -> None:
        self.encoded: dict[int, int] = {}

    async def __call__(self, request: Request) -> Response:
        return local_rows_response(self._rows(int(request.path.rpartition("/")[2])))

    def _rows(self, mib: int) -> Iterator[str]:
        for number in range(1, 16 * mib + 1):
            self.encoded[mib] = number // 16
            yield "x" * (MIB // 16 - 3)


@pytest.fixture(autouse=True)
def _small_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """8 MiB in flight, and 32 MiB for one response."""
    monkeypatch.setattr(budgets, "memory_limit", lambda: 128 * MIB)


@pytest.mark.slow
@pytest.mark.parametrize("is_known_head", [False, True])
@pytest.mark.parametrize("first", ["reads", "disconnects", "stalls"])
def test_a_large_response_waits_for_room(
    first: str, is_known_head: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A small one does not wait, and a client that never reads cannot keep the memory."""
    rows = Rows()
    monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 60.0)

    async def scenario(client: Client) -> None:
        second, third = await another(client), await another(client)
        if is_known_head:  # The next request bypasses aiohttp.
            await client.ask(get("/v1/kv/0"))
        client.send(get("/v1/kv/30"))
        while rows.encoded.get(30) != 30:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        second.send(get("/v1/kv/4"))
        assert 200 == (await third.ask(get("/v1/kv/1")))[0]
        await asyncio.sleep(0.2)
        assert rows.encoded[4] <= 1
        if first == "reads":
            assert 30 * 16 == len(json.loads((await client.answer())[2]))
        elif first == "disconnects":
            client.writer.transport.abort()
        else:
            monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 0.1)
        assert 4 * 16 == len(json.loads((await second.answer())[2]))
        second.writer.close()
        third.writer.close()

    serve(scenario, rows)


def test_a_response_that_would_exhaust_the_memory_is_rejected() -> None:
    """Encoding stops at the limit, and the next response is not affected."""
    rows = Rows()

    async def scenario(client: Client) -> None:
        status, _, text = await client.ask(get("/v1/kv/4000"))
        assert (413, True, 32) == (status, b"limit: 33554432" in text, rows.encoded[4000])
        assert 200 == (await client.ask(get("/v1/kv/2")))[0]

    serve(scenario, rows)


@asynccontextmanager
async def listening(answer, monkeypatch, **options):
    """Yield the budget of a listener, and a function that sends a request on a connection with a small buffer."""
    monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 0.2)
    shared = budgets.ClientBudgets()
    listener = Listener(answer, lambda path: (0, ""), "127.0.0.1", 0, budgets=shared, **options)
    async with AsyncExitStack() as stack:
        await listener.start()
        stack.push_async_callback(listener.stop, 0.1)

        async def request(path):
            connection = socket.socket()
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
            connection.connect(("127.0.0.1", listener.port))
            client = Client(*await asyncio.open_connection(sock=connection))
            # This also keeps the reader alive, without which asyncio would read and discard everything.
            stack.callback(lambda: client.writer.transport.abort())
            client.send(get(path))
            return client

        yield shared.responses, request


@pytest.mark.slow
async def test_a_new_request_does_not_wait_for_a_backlog_of_frozen_clients(monkeypatch):
    rows = Rows()
    async with listening(rows, monkeypatch) as (_, request):
        for mib in range(12, 22):
            await request(f"/{mib}")
        await until(lambda: len(rows.encoded) == 10 and max(rows.encoded.values()) >= 12)
        assert 200 == (await (await request("/3")).answer())[0]
        assert sum(mib == encoded for mib, encoded in rows.encoded.items()) <= 6


@pytest.mark.slow
async def test_a_client_that_trickles_is_disconnected_only_when_its_memory_is_needed(monkeypatch):
    async def trickle(client):
        while await client.reader.read(2048):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async with listening(Rows(), monkeypatch) as (budget, request):
        reading = asyncio.create_task(trickle(await request("/30")))
        await until(lambda: budget.used > budget.limit)
        await asyncio.sleep(0.6)
        assert 0 == budget.disconnected
        assert 200 == (await asyncio.wait_for((await request("/3")).answer(), 10))[0]
        assert budget.disconnected > 0
        reading.cancel()


@pytest.mark.slow
async def test_downloads_wait_for_room_and_count(monkeypatch):
    in_use = []

    async def download(request):
        in_use.append(budget.used)
        await asyncio.sleep(0.01)
        return Response(pieces=[bytes(MIB)] * 20)

    async with listening(download, monkeypatch, downloads=("/snapshot",)) as (budget, request):
        for _ in range(3):
            await request("/snapshot")
        await until(lambda: len(in_use) == 3 and budget.used >= 20 * MIB)
        assert (True, 2) == (max(in_use) <= budget.limit, budget.disconnected)


@pytest.mark.slow
@pytest.mark.parametrize("clients", [1, 8])
async def test_streams_that_nobody_reads_are_disconnected(monkeypatch, clients):
    """Many because they exceed the budget, and a single one after a timeout."""
    ended = []

    async def endless():
        try:
            while True:
                yield bytes(8 * MIB)
        finally:
            ended.append(True)

    async def stream(request):
        return Response(stream=endless())

    if clients == 1:
        monkeypatch.setattr(send_budget, "STALLED_S", 0.5)
    async with listening(stream, monkeypatch) as (budget, request):
        for _ in range(clients):
            await request("/")
        await until(lambda: ended and budget.used <= budget.limit + 8 * MIB)
        assert budget.disconnected >= max(1, clients // 2)


@pytest.mark.slow
async def test_the_oldest_request_in_a_full_queue_is_rejected(monkeypatch):
    async with listening(Rows(), monkeypatch) as (budget, request):
        monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 60.0)
        await request("/20")
        await until(lambda: budget.used > budget.limit)
        responses = [asyncio.create_task((await request("/2")).answer()) for _ in range(18)]
        [first], _ = await asyncio.wait(responses, timeout=10, return_when=asyncio.FIRST_COMPLETED)
        assert 503 == first.result()[0]
        monkeypatch.setattr(send_budget, "SPEED_WINDOW_S", 0.5)
        assert 17 == [status for status, _, _ in await asyncio.gather(*responses)].count(200)
