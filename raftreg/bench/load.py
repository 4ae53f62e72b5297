"""Load generators: a closed loop with a fixed number of clients, and an open loop at a fixed rate."""

import asyncio
import itertools
import math
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from raftreg.bench.stats import Samples
from raftreg.clock import stopwatch
from raftreg.errors import RaftregError
from raftreg.verify.client import NodeConnection, NodeResponse, NoResponse

# --- A blocking HTTP connection, for the latency of a single client

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


class BlockingConnection(NodeConnection):
    """Blocks the event loop during a request, because waiting on the loop would add a tenth of a commit's latency.

    Responses have no headers, and a chunked body is not decoded.
    """

    _socket: socket.socket | None = None

    async def request(self, method: str, path: str, body: bytes = b"") -> NodeResponse:
        """Send a request and wait for the whole response. Raises Unanswered."""
        try:
            stream = self._socket or self._open()
            start = f"{method} {path} HTTP/1.1\r\n{self._headers}Content-Length: {len(body)}\r\n\r\n"
            stream.sendall(start.encode() + body)
            data = b""
            while chunk := stream.recv(1 << 16):
                data += chunk
                head, _, rest = data.partition(b"\r\n\r\n")
                length = _LENGTH.search(head)
                is_last_chunk = b"\r\n0\r\n" in data and rest.endswith(b"\r\n\r\n")
                if len(data) >= len(head) + 4 + int(length[1]) if length else is_last_chunk:
                    if b"onnection: close" in head:
                        self.close()
                    return NodeResponse(int(head[9:12]), {}, rest)
            raise ConnectionError("the connection was closed")
        except (OSError, ValueError) as error:
            self.close()
            raise NoResponse(f"{self._address}: {error}") from None

    def _open(self) -> socket.socket:
        self._socket = socket.create_connection(self._address, self._timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls := self._tls:
            name = tls.server_name or self._address.host
            self._socket = tls.context.wrap_socket(self._socket, server_hostname=name)
        return self._socket

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None


Connect = Callable[[], NodeConnection]
Send = Callable[[NodeConnection, int], Awaitable[object]]
"""Sends request number n on a connection. Raises a RaftregError if the request fails."""

# The resolution of the event loop's timers.
TIMER_TICK_S = 0.001
# Consul accepts 200 connections per client by default.
CONNECTIONS_MAX = 128
DRAIN_S = 2.0


class NotMeasured(RaftregError):
    """A request or a round failed. The message explains why in one line."""


def expect_ok(response: NodeResponse) -> NodeResponse:
    """Return the response. Raises NotMeasured unless its status is 200."""
    if response.status != 200:
        raise NotMeasured(f"HTTP {response.status}: {response.text[:120]}")
    return response


@dataclass(slots=True)
class LoadResult:
    """The result of one load run. `requests` has the start and end of each successful request, on `stopwatch`."""

    began: float = field(default_factory=stopwatch)
    ended: float = 0.0
    requests: list[tuple[float, float]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    # Open loop only: how long each request had been waiting when it was abandoned at the end.
    abandoned: list[float] = field(default_factory=list)

    @property
    def latency(self) -> Samples:
        """The latencies. An abandoned request counts with the time that it had waited."""
        return Samples([end - start for start, end in self.requests] + self.abandoned)

    @property
    def throughput(self) -> float:
        """Successful requests per second."""
        return len(self.requests) / (self.ended - self.began)


async def closed_loop(
    connect: Connect, send: Send, *, clients: int, seconds: float, warmup_s: float = 0.2
) -> LoadResult:
    """Run clients that each send their next request when the previous one completes.

    The warm-up is not counted. It begins when every client has completed a request, so neither is connection setup.
    """
    result = LoadResult(math.inf)
    numbers = itertools.count()
    starting = set(range(clients))

    async def client(number: int) -> None:
        connection = connect()
        end = 0.0
        try:
            while end < result.began + seconds:
                if clients == 1:
                    # A blocking connection never yields, and Ctrl-C needs the event loop.
                    await asyncio.sleep(0)
                start = stopwatch()
                try:
                    await send(connection, next(numbers))
                except RaftregError as error:
                    result.errors.append(str(error))
                    await asyncio.sleep(0.01)
                    end = stopwatch()
                else:
                    end = stopwatch()
                    if end >= result.began:
                        result.requests.append((start, end))
                starting.discard(number)
                if not starting:
                    result.began = min(result.began, end + warmup_s)
        finally:
            connection.close()

    await asyncio.gather(*map(client, range(clients)))
    result.ended = stopwatch()
    return result


async def open_loop(
    connect: Connect, send: Send, *, rate: float, seconds: float, result: LoadResult | None = None
) -> LoadResult:
    """Start requests on a fixed schedule, whether or not earlier ones have completed.

    Latency counts from the scheduled time, so queueing is included (no coordinated omission). Pass `result` to read it
    while the load runs.
    """
    result = result or LoadResult()
    idle: list[NodeConnection] = []
    slots = asyncio.Semaphore(CONNECTIONS_MAX)
    pending: dict[asyncio.Task[None], float] = {}

    async def request(number: int, start: float) -> None:
        async with slots:
            connection = idle.pop() if idle else connect()
            try:
                await send(connection, number)
                result.requests.append((start, stopwatch()))
            except RaftregError as error:
                result.errors.append(str(error))
            finally:
                idle.append(connection)

    try:
        async for number, start in _schedule(result.began, rate, seconds):
            task = asyncio.create_task(request(number, start))
            pending[task] = start
            task.add_done_callback(pending.pop)
        if pending:
            await asyncio.wait(pending, timeout=DRAIN_S)
    finally:
        result.ended = stopwatch()
        result.abandoned = [result.ended - start for task, start in pending.items() if task.cancel()]
        await asyncio.gather(*pending, return_exceptions=True)
        for connection in idle:
            connection.close()
    return result


async def _schedule(began: float, rate: float, seconds: float) -> AsyncIterator[tuple[int, float]]:
    """Yield the number and start time of each request. Only lateness within the timer resolution is not counted."""
    for number in itertools.count():
        due = began + number / rate
        if due >= began + seconds:
            return
        if (wait_s := due - stopwatch()) > 0:
            await asyncio.sleep(max(wait_s, TIMER_TICK_S))
        yield number, min(stopwatch(), due + TIMER_TICK_S)
