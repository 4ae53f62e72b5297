"""A client of the cluster under test. It sends one request at a time and records each outcome."""

import asyncio
import errno
import itertools
import os
import re
import socket
import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from raftreg.checkers.history import Operation
from raftreg.checkers.randomness import Stream
from raftreg.clock import Clock
from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address, HttpsAddress
from raftreg.tls.client import ClientTls, why_refused
from raftreg.verify.history import RecordedCall, RunRecord

# --- An HTTP client that never retries, and distinguishes "not sent" from "outcome unknown"
#
# Ordinary clients resend a request when a keep-alive connection breaks. That would corrupt the history: a write could
# be applied twice, or a compare-and-set could fail because its own first attempt succeeded.

BODY_BYTES_MAX = 64 << 20
CONNECT_TIMEOUT_S = 5.0
REFUSED = os.strerror(errno.ECONNREFUSED).lower()


class NotSent(RaftregError):
    """The connection could not be established, so the request had no effect. `why` is a short reason."""

    def __init__(self, address: Address, why: str) -> None:
        super().__init__(f"{address}: {why}")
        self.why = why


class NoResponse(RaftregError):
    """The request was at least partly sent, but no complete response arrived. It may still take effect."""


@dataclass(frozen=True, slots=True)
class NodeResponse:
    """An HTTP response. Header names are lowercase."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        """The decoded body, stripped of surrounding whitespace."""
        return self.body.decode("utf-8", "replace").strip()

    @property
    def index(self) -> int | None:
        """X-Consul-Index, or None without that header."""
        given = self.headers.get("x-consul-index", "")
        return int(given) if given.isdigit() else None


def _describe_error(error: OSError) -> str:
    """Describe a connection error. A host with several addresses can have several reasons."""
    if isinstance(error, ssl.SSLError):
        return why_refused(error)
    if isinstance(error, socket.gaierror):
        return f"cannot resolve the name: {error.strerror}"
    codes = sorted(set(map(int, re.findall(r"\[Errno (\d+)\]", str(error)))))
    return ", ".join(os.strerror(code).lower() for code in codes) or str(error) or "connection timed out"


class NodeConnection:
    """An HTTP/1.1 connection that sends one request at a time and connects on demand."""

    def __init__(
        self, address: Address, timeout_s: float, token: str = "", tls: ClientTls | None = None
    ) -> None:
        """`token`, if set, is sent with every request. `tls` applies only to an HttpsAddress."""
        self._tls = tls if isinstance(address, HttpsAddress) else None
        self._address = address
        self._timeout_s = timeout_s
        self.connect_timeout_s = min(timeout_s, CONNECT_TIMEOUT_S)
        self._headers = f"Host: {address}\r\n" + (f"X-Consul-Token: {token}\r\n" if token else "")
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    async def request(self, method: str, path: str, body: bytes = b"") -> NodeResponse:
        """Send a request once and return the response. Raises NotSent or Unanswered."""
        try:
            await self._connect()
        except (OSError, TimeoutError) as error:
            self.close()
            raise NotSent(self._address, _describe_error(error)) from None
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._exchange(method, path, body)
        except (OSError, TimeoutError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            self.close()
            raise NoResponse(f"{self._address}: {str(error) or 'timeout'}") from None
        except asyncio.CancelledError:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._writer is not None:
            self._writer.transport.abort()
        self._reader = self._writer = None

    async def _connect(self) -> None:
        # Replace a connection that was closed while idle.
        if self._reader is not None and (self._reader.at_eof() or self._reader.exception() is not None):
            self.close()
        if self._writer is None:
            tls = self._tls
            async with asyncio.timeout(self.connect_timeout_s):
                self._reader, self._writer = await asyncio.open_connection(
                    *self._address,
                    ssl=None if tls is None else tls.context,
                    server_hostname=None if tls is None else tls.server_name or self._address.host,
                )

    async def _exchange(self, method: str, path: str, body: bytes) -> NodeResponse:
        assert self._reader is not None
        assert self._writer is not None
        head = f"{method} {path} HTTP/1.1\r\n{self._headers}Content-Length: {len(body)}\r\n\r\n"
        self._writer.write(head.encode("ascii") + body)
        await self._writer.drain()
        first, *lines = (await self._reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        status = int(first.split(" ", 2)[1])
        pairs = (line.partition(":") for line in lines if line)
        headers = {name.strip().lower(): value.strip() for name, _, value in pairs}
        response = NodeResponse(status, headers, await self._body(self._reader, status, headers))
        if headers.get("connection", "").lower() == "close":
            self.close()
        return response

    @staticmethod
    async def _body(reader: asyncio.StreamReader, status: int, headers: Mapping[str, str]) -> bytes:
        if headers.get("transfer-encoding", "").lower() == "chunked":
            parts: list[bytes] = []
            while size := int((await reader.readuntil(b"\r\n")).split(b";")[0], 16):
                if size + sum(map(len, parts)) > BODY_BYTES_MAX:
                    raise ValueError("the response is too large")
                parts.append((await reader.readexactly(size + 2))[:-2])
            await reader.readuntil(b"\r\n")
            return b"".join(parts)
        size = int(headers.get("content-length", "0"))
        if size > BODY_BYTES_MAX:
            raise ValueError("the response is too large")
        return await reader.readexactly(size) if status not in (204, 304) else b""


# Statuses with a definite outcome: success, not found, or a failed precondition.
DEFINITE_STATUSES = (200, 404, 409)
NOTHING_HAPPENED = "No cluster leader"  # a prefix: a removed node appends more text
REFUSED_S = 0.1  # backoff after a refused connection, which leaves CPU time for starting nodes
MOVES_SHARE = 0.02  # probability that a client switches nodes before a request


@dataclass(frozen=True, slots=True)
class CallOutcome:
    """The outcome of one request. `ok` is as in `Operation`; `answer` is set only if it is True."""

    client: int
    node: str
    life: str
    invoked_s: float
    returned_s: float
    ok: bool | None
    answer: NodeResponse | None

    def operation(self, kind: str, key: str, argument: object = None, result: object = None) -> Operation:
        end = None if self.ok is None else self.returned_s
        return Operation(self.client, kind, key, argument, result, self.invoked_s, end, self.ok)


@dataclass(slots=True)
class SharedRun:
    """State shared by all clients of a run.

    `lives` counts the incarnations of each node, because a restarted process may be behind the previous one.
    """

    nodes: Mapping[str, Address]
    clock: Clock
    record: RunRecord
    timeout_s: float
    prefix: str  # of every key and name that the run creates
    token: str = field(default="", repr=False)  # sent with every request
    tls: ClientTls | None = None
    is_raftreg: bool = True
    lives: dict[str, int] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    is_own: bool = False  # whether the run started the cluster, and may change its settings

    def connect(self, node: str, timeout_s: float) -> NodeConnection:
        """Return a new connection to a node. It connects on first use."""
        return NodeConnection(self.nodes[node], timeout_s, self.token, self.tls)

    def life(self, node: str) -> str:
        """Return an identifier for the node's current incarnation."""
        return f"{node}/{self.lives.get(node, 1)}"

    def ended(self, node: str) -> None:
        """Begin a new incarnation of a node whose process has exited or is about to be stopped."""
        self.lives[node] = self.lives.get(node, 1) + 1


class RecordingClient:
    """One client. After a write with an unknown outcome it takes a new client number, as in Jepsen."""

    def __init__(self, world: SharedRun, workload: str, chance: Stream, period_s: float = 0.0) -> None:
        """`period_s` is the minimum interval between the starts of two requests."""
        self.world = world
        self.workload = workload
        self.chance = chance
        self._period_s = period_s
        self._next_s = world.clock.now() + period_s * chance.random()
        self.number = next(world.numbers)
        self._counts = itertools.count(1)
        self._switch_node()
        self._connections = {node: world.connect(node, world.timeout_s) for node in world.nodes}

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def value(self) -> str:
        """Return a value that is unique in this run."""
        return f"{self.number}.{next(self._counts)}"

    def _choose_node(self) -> str:
        """Return the node to use. Clients are sticky, or one unresponsive node would soon block all of them."""
        if self.chance.random() < MOVES_SHARE:
            self._switch_node()
        return self._node

    def _switch_node(self) -> None:
        self._node = self.chance.choice(list(self.world.nodes))

    async def read(self, path: str, node: str | None = None) -> CallOutcome:
        return await self._call("GET", path, b"", node, is_write=False)

    async def ask(self, method: str, path: str, body: bytes) -> CallOutcome:
        """Send a read-only request with a method other than GET."""
        return await self._call(method, path, body, None, is_write=False)

    async def write(self, method: str, path: str, body: bytes = b"", node: str | None = None) -> CallOutcome:
        """Send a request that may change state."""
        return await self._call(method, path, body, node, is_write=True)

    async def _wait_for_slot(self) -> None:
        """Wait until the rate limit allows the next request. Missed slots do not accumulate."""
        now = self.world.clock.now()
        if now < self._next_s:
            await asyncio.sleep(self._next_s - now)
        self._next_s = max(now, self._next_s) + self._period_s

    async def _call(
        self, method: str, path: str, body: bytes, node: str | None, *, is_write: bool
    ) -> CallOutcome:
        await self._wait_for_slot()
        world = self.world
        node = node or self._choose_node()
        process = world.life(node)
        client = self.number
        invoked = world.clock.now()
        response: NodeResponse | None = None
        ok: bool | None
        try:
            response = await self._connections[node].request(method, path, body)
            ok = _outcome(response)
        except NotSent:
            ok = False
            self._next_s = max(self._next_s, world.clock.now() + REFUSED_S)
        except NoResponse:
            ok = None
        returned = world.clock.now()
        if response is None:
            self._switch_node()
        world.record.calls.append(RecordedCall(self.workload, node, is_write, invoked, returned, ok))
        if ok is None and is_write:
            world.record.unknown += 1
            self.number = next(world.numbers)
        return CallOutcome(client, node, process, invoked, returned, ok, response if ok else None)


def _outcome(response: NodeResponse) -> bool | None:
    """Return True if the request completed, False if it was rejected without effect, None if unknown."""
    if response.status in DEFINITE_STATUSES:
        return True
    refused = (
        400 <= response.status < 500 or response.status == 503 or response.text.startswith(NOTHING_HAPPENED)
    )
    return False if refused else None
