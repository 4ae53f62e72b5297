"""One address of another datacenter: the proof that it is that datacenter, and the pooled connections to it."""

import asyncio
import math
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, Final

import aiohttp

from raftreg.formats.addresses import Address
from raftreg.model.acl import ANONYMOUS_SECRET
from raftreg.runtime.memory import drop_tracebacks
from raftreg.runtime.redaction import redact
from raftreg.structs import FrozenStruct
from raftreg.tls.client import rejects_client

SILENCE_S = 2.5  # after which an address is given up
STREAM_PATH: Final = "/v1/raftreg/catalog"
PROBE: Final = "now"  # as the parameter `since`, it requests the current index instead of a stream
DATACENTER_HEADER: Final = "X-Raftreg-Datacenter"
REASON_MAX: Final = 300  # characters
# A dead connection is detected in 11 s, which is less than the default lock delay of a session.
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}


class ProbeResult(FrozenStruct, frozen=True):
    """All writes that the other cluster acknowledged before `sent_at`, in local time, have at most `index`.

    The index is None if that node has no leader or runs an older release.
    """

    sent_at: float
    round_trip_s: float
    index: int | None


class ConnectionPool:
    """The connections to one address. `is_broken` means that those in use are presumed dead."""

    def __init__(self, now: Callable[[], float]) -> None:
        async def note_sent(_: aiohttp.ClientSession, trace: SimpleNamespace, __: object) -> None:
            if trace.trace_request_ctx is not None:
                trace.trace_request_ctx["sent_at"] = now()

        trace = aiohttp.TraceConfig()
        trace.on_request_headers_sent.append(note_sent)
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, socket_factory=_keepalive_socket),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            trace_configs=[trace],
        )
        self.users = 0
        self.is_broken = False


class Endpoint:
    """An address of a link. No token may be sent to it unless it `is_verified`."""

    def __init__(
        self, datacenter: str, address: Address, tls: ssl.SSLContext | None, now: Callable[[], float]
    ) -> None:
        self._datacenter = datacenter
        self.address = address
        self.tls = tls
        self._now = now
        self.problem = ""  # why the last probe failed
        self.is_legacy = False  # whether it runs a release whose probes return no index
        self._verified_at = -math.inf
        self._pool: ConnectionPool | None = None
        self._active_pools: set[ConnectionPool] = set()
        self._probe_task: asyncio.Task[ProbeResult | None] | None = None
        self._is_closed = False

    @property
    def is_verified(self) -> bool:
        """Whether the address has just proved to be a node of the datacenter that supports links."""
        return self._now() - self._verified_at < SILENCE_S

    def note_stream(self, response: aiohttp.ClientResponse) -> None:
        """Record that the address has started a stream, which it does only under the right name."""
        self._verified_at = self._now()
        self.is_legacy = DATACENTER_HEADER not in response.headers

    @asynccontextmanager
    async def connections(self) -> AsyncIterator[ConnectionPool]:
        """Yield the current pool, which stays open until the end of the block."""
        pool = self._pool = self._pool or ConnectionPool(self._now)
        pool.users += 1
        self._active_pools.add(pool)
        try:
            yield pool
        finally:
            pool.users -= 1
            if not pool.users:
                self._active_pools.discard(pool)
                if pool is not self._pool:
                    await pool.session.close()

    async def reset(self, *, is_broken: bool) -> None:
        """Require a new proof and new connections. With `is_broken`, the requests in flight give up theirs too."""
        pool = self._pool
        self._pool = None
        self._verified_at = -math.inf
        for used in self._active_pools if is_broken else ():
            used.is_broken = True
        if pool is not None and not pool.users:
            await pool.session.close()

    async def close(self) -> None:
        self._is_closed = True
        if self._probe_task is not None:
            self._probe_task.cancel()
            await asyncio.wait((self._probe_task,))
        self.problem = "the address was removed from the link"
        await self.reset(is_broken=True)

    async def probe(self) -> ProbeResult | None:
        """Verify the address without a token, or set `problem` and return None. Concurrent calls share a request."""
        if self._is_closed:
            return None
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe())
        probing = self._probe_task
        await asyncio.wait((probing,))
        return None if probing.cancelled() else probing.result()

    async def _probe(self, *, may_retry: bool = True) -> ProbeResult | None:
        times = {"sent_at": self._now()}
        try:
            async with (
                self.connections() as pool,
                asyncio.timeout(SILENCE_S),
                pool.session.get(
                    self.address.url + STREAM_PATH,
                    params={"name": self._datacenter, "since": PROBE, "stale": ""},
                    headers={"X-Consul-Token": ANONYMOUS_SECRET},
                    ssl=self.tls or True,
                    allow_redirects=False,
                    trace_request_ctx=times,
                ) as response,
            ):
                round_trip_s = self._now() - times["sent_at"]
                text = await read_reason(response)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            if pool.is_broken and may_retry:
                # That connection was given up meanwhile, so its failure says nothing about new ones.
                drop_tracebacks(error)
                return await self._probe(may_retry=False)
            self.problem = describe(error)
            await self.reset(is_broken=True)
            return None
        self.problem = self._check_identity(response, text)
        if self.problem:
            await self.reset(is_broken=False)
            return None
        self._verified_at = self._now()
        index = response.headers.get("X-Consul-Index", "")[:20] if response.status == 200 else ""
        return ProbeResult(times["sent_at"], round_trip_s, int(index) if index.isdecimal() else None)

    def _check_identity(self, response: aiohttp.ClientResponse, text: str) -> str:
        """Return why the response to a probe does not prove the identity of the address, or ""."""
        status = response.status
        if status == 200 and response.headers.get(DATACENTER_HEADER) == self._datacenter:
            self.is_legacy = False
        elif status == 400 and text.startswith("Invalid since"):
            # The first release with links checks the name, and then rejects the probe.
            self.is_legacy = True
        elif status == 404:
            return "it is too old for links, or is not a raftreg node; upgrade it, or correct the address"
        elif status == 200:
            return "it is not a raftreg node; correct the address"
        elif status != 429 or self._verified_at == -math.inf:
            # A rate limit does not undo an earlier proof.
            return printable(f"status {status}: {text}")
        return ""


def _keepalive_socket(info: tuple[Any, ...]) -> socket.socket:
    """Return a socket whose keepalives hold a firewall's state open, and detect when it was lost."""
    created = socket.socket(*info[:3])
    created.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        # The names differ between systems.
        if hasattr(socket, name):
            created.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    return created


async def read_reason(response: aiohttp.ClientResponse) -> str:
    """Return the beginning of an error response."""
    return (await response.content.read(REASON_MAX)).decode("utf-8", "replace")


def printable(text: str) -> str:
    """Make a text from the other side safe for a log, a terminal and a header."""
    return "".join(filter(str.isprintable, redact(text)[:REASON_MAX])).encode("ascii", "replace").decode()


def describe(error: BaseException) -> str:
    """Return the reason for a failed request, and release its traceback."""
    cause = error.__cause__
    reason = str(error)
    if isinstance(error, aiohttp.ClientConnectorError):
        cause = getattr(error, "certificate_error", None) or error.os_error
        reason = "connection refused" if isinstance(cause, ConnectionRefusedError) else str(cause)
    elif isinstance(error, TimeoutError):
        reason = "no response in time"
    if rejects_client(cause):
        reason = f"it requires a client certificate that it trusts; see datacenter-cert-file ({cause})"
    drop_tracebacks(error)
    return printable(reason) or type(error).__name__
