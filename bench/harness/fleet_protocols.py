"""The fleet's DNS client, and the HTTP server that its probes reach."""

import asyncio
import itertools
from typing import cast

from bench.harness.client import Address
from tests.dns.messages import make_query

DNS_TIMEOUT_S = 1.0
_NOERROR, _NXDOMAIN = 0, 3


class ProbeTarget:
    """Stands for all probed instances. It responds with 200, and counts the requests."""

    def __init__(self) -> None:
        self.url, self.probes = "", 0
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _Probe(self), "127.0.0.1", 0, backlog=2048)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/health"

    def close(self) -> None:
        if self._server is not None:
            self._server.close()


class _Probe(asyncio.Protocol):
    def __init__(self, target: ProbeTarget) -> None:
        self._target = target

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._target.probes += 1
        self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
        self._transport.close()


class Resolver(asyncio.DatagramProtocol):
    """Sends concurrent queries to one node over UDP."""

    def __init__(self, address: Address) -> None:
        self._address, self._ids = address, itertools.count()
        self._pending: dict[bytes, asyncio.Future[bytes]] = {}
        self._transport: asyncio.DatagramTransport | None = None

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(lambda: self, remote_addr=self._address)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    async def count(self, name: str) -> int:
        """Return the number of A records. Raises OSError after a timeout, a closed port or a server failure."""
        assert self._transport is not None
        query_id = (next(self._ids) & 0xFFFF).to_bytes(2)
        pending = self._pending[query_id] = asyncio.get_running_loop().create_future()
        try:
            self._transport.sendto(query_id + make_query(name)[2:])
            async with asyncio.timeout(DNS_TIMEOUT_S):
                message = await pending
        finally:
            del self._pending[query_id]
        if (code := message[3] & 15) not in (_NOERROR, _NXDOMAIN):
            raise OSError(f"the DNS query for {name} failed with response code {code}")
        return int.from_bytes(message[6:8])

    def datagram_received(self, data: bytes, addr: object) -> None:
        if (pending := self._pending.get(data[:2])) is not None and not pending.done():
            pending.set_result(data)

    def error_received(self, exc: Exception) -> None:
        for pending in self._pending.values():
            if not pending.done():
                pending.set_exception(exc)
