"""TCP checks, which pass if the target accepts a connection, and UDP checks."""

import asyncio
import socket
from contextlib import suppress
from typing import Final

from raftreg.checks.dial import (
    Connector,
    ProbeFailed,
    TargetUnreachable,
    TLSContexts,
    dial,
    split_target,
    system_text,
)
from raftreg.checks.host_names import HostResolver
from raftreg.checks.result import CheckOutcome
from raftreg.formats.addresses import Address
from raftreg.model import Probe

TIMEOUT_S: Final = 10.0
_CLOSE_S: Final = 0.5  # how long a TLS server gets to close its side


class _CloseWatcher(asyncio.Protocol):
    def __init__(self) -> None:
        self.closed = asyncio.Event()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


class TCPProbe:
    """Connects and closes the connection."""

    def __init__(self, probe: Probe, resolver: HostResolver, contexts: TLSContexts | None = None) -> None:
        options = probe.options or {}
        self._text = str(options.get("TCP", ""))
        self._connector = (
            Connector(probe, resolver, contexts or TLSContexts()) if options.get("TCPUseTLS") else None
        )
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._resolver = resolver

    async def __call__(self) -> CheckOutcome:
        """Return passing if the target accepts the connection in time; with TCPUseTLS after a TLS handshake."""
        target = split_target("tcp", self._text)
        if self._connector is None:
            await self._connect(target)
        else:
            await self._shake_hands(self._connector, target)
        return CheckOutcome("passing", f"TCP connect {self._text}: Success")

    async def _shake_hands(self, connector: Connector, target: Address) -> None:
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        watcher = _CloseWatcher()
        transport = await connector.connect(lambda: watcher, target, deadline, tls=True)
        try:
            # In TLS 1.3 the client finishes first. Aborting now would fail the server's side of the handshake.
            transport.close()
            with suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_S):
                    await watcher.closed.wait()
        finally:
            if not watcher.closed.is_set():
                transport.abort()

    async def _connect(self, target: Address) -> None:
        """Connect a plain socket. An asyncio transport would cost more, and most checks do not need it."""

        async def connect(address: str) -> None:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with socket.socket(family, socket.SOCK_STREAM) as connection:
                connection.setblocking(False)
                await asyncio.get_running_loop().sock_connect(connection, (address, target.port))

        await dial(self._resolver, "tcp", target, self._timeout_s, connect)


class UDPProbe:
    """Sends an empty datagram. No reply passes; only an error such as ICMP port unreachable fails."""

    def __init__(self, probe: Probe, resolver: HostResolver) -> None:
        self._text = str((probe.options or {}).get("UDP", ""))
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._resolver = resolver

    async def __call__(self) -> CheckOutcome:
        """Return passing unless the datagram is refused within the timeout."""
        target = split_target("udp", self._text)
        loop = asyncio.get_running_loop()

        async def ask(address: str) -> None:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            with socket.socket(family, socket.SOCK_DGRAM) as connection:
                connection.setblocking(False)
                connection.connect((address, target.port))
                try:
                    connection.send(b"")
                    async with asyncio.timeout(self._timeout_s):
                        await loop.sock_recv(connection, 1)
                except TimeoutError:
                    pass  # Most services do not reply to an empty datagram.
                except OSError as error:
                    here = connection.getsockname()
                    peer_address = connection.getpeername()
                    pair = f"{Address(*here[:2])}->{Address(*peer_address[:2])}"
                    failure = ProbeFailed if isinstance(error, ConnectionError) else TargetUnreachable
                    raise failure(f"read udp {pair}: read: {system_text(error)}") from None

        # Allow time for the name lookup in addition to the wait for a reply.
        await dial(self._resolver, "udp", target, 2 * self._timeout_s + 1.0, ask)
        return CheckOutcome("passing", f"UDP connect {self._text}: Success")
