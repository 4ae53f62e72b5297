"""Nodes with nothing but a transport, on loopback sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from raftreg.clock import SystemClock
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.network.transport import TcpTransport
from tests.asynchronous import until
from tests.e2e.cluster import free_ports

Addresses = dict[str, tuple[str, int]]


class ShiftedClock(SystemClock):
    """The system clock with an offset that tests can advance."""

    def __init__(self) -> None:
        super().__init__()
        self.ahead_s = 0.0

    def now(self) -> float:
        return super().now() + self.ahead_s


def free_address() -> tuple[str, int]:
    """A port that nobody listens on."""
    return "127.0.0.1", free_ports(1)[0]


def addresses(*names: str) -> Addresses:
    """A free address for each name."""
    return {name: ("127.0.0.1", port) for name, port in zip(names, free_ports(len(names)), strict=True)}


class Wire:
    """A node that accepts every peer unless configured to reject it, and records the transport's callbacks."""

    def __init__(
        self,
        name: str,
        known: Addresses,
        *,
        key: bytes | ClusterKeys = b"",
        incarnation: str = "",
        nonce: str = "",
        listen: tuple[str, int] | None = None,
    ) -> None:
        self.clock = ShiftedClock()
        incarnation, nonce = incarnation or f"{name}-first", nonce or self.clock.token(8).hex()
        self.hello = Hello(1, None, name, incarnation, nonce, 1, {})
        self.refusals: dict[str, str] = {}
        self.events: list[tuple[str, str]] = []
        self.messages: list[tuple[str, list[Any]]] = []
        self.told: list[tuple[str, str]] = []
        self.turns = 0
        listen = listen or known.get(name) or free_address()
        self.transport = TcpTransport(self, self.clock, name=name, listen=listen, key=key)
        self.transport.aim(DialTarget(peer, address) for peer, address in known.items())

    @property
    def id(self) -> str:
        return self.hello.member_id

    def own_hello(self) -> Hello:
        return self.hello

    def judge(self, hello: Hello) -> str | None:
        return self.refusals.get(hello.name)

    def connected(self, hello: Hello) -> None:
        self.events.append(("connected", hello.member_id))

    def disconnected(self, member_id: str, refused_by_kernel: bool) -> None:
        self.events.append(("closed" if refused_by_kernel else "dropped", member_id))

    def received(self, member_id: str, message: list[Any]) -> None:
        self.messages.append((member_id, message))

    def turn_done(self) -> None:
        self.turns += 1

    def told_refused(self, name: str, text: str, address: tuple[str, int] | None = None) -> None:
        self.told.append((name, text))

    async def until_connected(self, *others: "Wire") -> None:
        """Wait for lasting connections with all of them. If both sides dial, a second one can replace the first."""
        await until(
            lambda: all(
                self._has_one_connection(other) and other._has_one_connection(self) for other in others
            )
        )

    def _has_one_connection(self, other: "Wire") -> bool:
        exchange = self.transport._exchange
        to_other = [one for one in exchange.connections if one.peer and one.peer.nonce == other.hello.nonce]
        return to_other == [exchange.live.get(other.id)]

    async def until_silence_breaks(self, member_id: str) -> None:
        """Wait until more data has arrived from that member."""
        before = self.transport.last_heard(member_id)
        await until(lambda: self.transport.last_heard(member_id) != before)


@asynccontextmanager
async def running(*wires: Wire) -> AsyncIterator[None]:
    """Start the nodes in order, and stop them on exit."""
    try:
        for wire in wires:
            await wire.transport.start()
        yield
    finally:
        for wire in wires:
            await wire.transport.stop()


class Stranger:
    """A raw TCP connection to a node."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def to(cls, address: tuple[str, int]) -> "Stranger":
        return cls(*await asyncio.open_connection(*address))

    async def rest(self) -> bytes:
        """Read until the other side closes or resets the connection."""
        try:
            async with asyncio.timeout(10):
                return await self.reader.read()
        except ConnectionError:
            return b""

    async def close(self) -> None:
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except ConnectionError:
            return
