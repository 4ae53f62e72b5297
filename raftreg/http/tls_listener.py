"""Accepts HTTPS and gRPC connections, and starts TLS on each with the current certificate.

asyncio's TLS servers cannot replace their context, do not report failed handshakes, and cannot respond to a client that
sends plain HTTP. So this module accepts connections itself and peeks at their first byte. While too many handshakes
are pending it stops accepting, and new clients wait in the kernel's backlog.
"""

import asyncio
import logging
import math
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftreg.formats.addresses import Address
from raftreg.http.tls_transport import SlicingProtocol
from raftreg.runtime.connection_budget import ConnectionBudget
from raftreg.runtime.event_loop import LoopAdmission
from raftreg.runtime.logs import LogDeduplicator
from raftreg.runtime.startup import dual_stack
from raftreg.tls.alerts import alert_of

log = logging.getLogger(__name__)

HANDSHAKE_S: Final = 5.0  # for the first byte, and then for the rest of the handshake
PENDING_TLS_MAX: Final = 512  # pending handshakes; fewer if file descriptors are scarce
_PENDING_MIN: Final = 4  # so that `/livez` is served at the connection limit
_DESCRIPTORS: Final = 2  # of a pending handshake
BACKLOG_WAIT_S = (
    2.0  # After clients have waited in the backlog for this long, silent connections make room for them.
)
_SILENT_S: Final = 0.1
# Per event loop iteration. Each takes 0.5 ms, or 1.6 ms with a client certificate.
HANDSHAKES_AT_ONCE: Final = 4
_SHUTDOWN_S: Final = 1.0  # timeout for the TLS shutdown
_BACKLOG: Final = 1024
_ACCEPTED_AT_ONCE: Final = 32
_NO_FILES_S: Final = 1.0  # pause when the process has no free file descriptor
_TLS: Final = b"\x16"  # the first byte of a handshake
_USE_HTTPS: Final = "Client sent an HTTP request to an HTTPS server."
_PLAIN_HTTP_RESPONSE: Final = (
    f"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n{_USE_HTTPS}\n"
).encode()


class TlsListener:
    def __init__(self, address: Address, context: Callable[[], ssl.SSLContext], name: str = "HTTPS") -> None:
        """`context` is called for each new connection, and existing ones keep theirs. `name` is for the log."""
        self._name = name
        self._budget = ConnectionBudget()
        self._address = address
        self._context = context
        self._protocol_factory: Callable[[], asyncio.Protocol] = asyncio.Protocol
        self._listening: list[socket.socket] = []
        self._handshakes: set[asyncio.Task[None]] = set()
        self._idle_sockets: dict[
            socket.socket, tuple[asyncio.Task[None], float]
        ] = {}  # with the time of arrival
        self._backlogged_at = math.inf  # since when the backlog has not been empty
        self._paused: asyncio.TimerHandle | None = None
        self._admission = LoopAdmission(HANDSHAKES_AT_ONCE)
        self._rejection_log = LogDeduplicator()

    def start(self, connect: Callable[[], asyncio.Protocol], budget: ConnectionBudget | None = None) -> None:
        """Listen, and serve connections with the protocols that `connect` returns. Raises OSError.

        Pending handshakes count against `budget`. The protocols are responsible for counting their connections.
        """
        self._protocol_factory = connect
        self._budget = budget or self._budget
        hosts, port = dual_stack(*self._address)
        found = [
            one
            for host in hosts
            for one in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        ]
        try:
            for family, where in dict.fromkeys((family, where) for family, _, _, _, where in found):
                listening = socket.create_server(where, family=family, backlog=_BACKLOG)
                listening.setblocking(False)
                self._listening.append(listening)
        except OSError:
            self.stop()
            raise
        self._accept_more()

    @property
    def port(self) -> int:
        """The bound port, even if port 0 was requested."""
        port: int = self._listening[0].getsockname()[1] if self._listening else 0
        return port

    def stop(self) -> None:
        """Accept no more connections, and drop those without a finished handshake."""
        for listening in self._listening:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
        self._listening.clear()
        for task in self._handshakes:
            task.cancel()

    def _accept_more(self) -> None:
        if self._paused is not None:
            self._paused.cancel()
            self._paused = None
        for listening in self._listening:
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    def _pause(self, seconds: float) -> None:
        """Stop accepting until a handshake ends, or for `seconds`."""
        loop = asyncio.get_running_loop()
        for listening in self._listening:
            loop.remove_reader(listening)
        self._paused = loop.call_later(seconds, self._accept_more)

    def _has_room(self) -> bool:
        """Return whether another handshake may begin. Together they take at most half of the free descriptors."""
        pending = len(self._handshakes)
        free = self._budget.limit - self._budget.used
        return pending < PENDING_TLS_MAX and (pending < _PENDING_MIN or pending * _DESCRIPTORS < free)

    def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(_ACCEPTED_AT_ONCE):
            if not self._has_room():
                self._make_room(loop.time())
                self._pause(_SILENT_S)
                return
            try:
                connection, peer = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                self._backlogged_at = math.inf
                return
            except OSError as error:
                log.error("pausing %s accepts for %g s: %s", self._name, _NO_FILES_S, error.strerror)
                self._pause(_NO_FILES_S)
                return
            connection.setblocking(False)
            task = loop.create_task(self._begin(connection, str(peer[0])))
            self._handshakes.add(task)
            self._idle_sockets[connection] = task, loop.time()
            self._budget.borrowed += _DESCRIPTORS
            task.add_done_callback(partial(self._on_handshake_done, connection))

    def _make_room(self, now: float) -> None:
        """Drop the connections that have sent nothing, if others have been waiting for long."""
        self._backlogged_at = min(self._backlogged_at, now)
        if now - self._backlogged_at >= BACKLOG_WAIT_S:
            for task, since in self._idle_sockets.values():
                if now - since >= _SILENT_S:
                    task.cancel()

    def _on_handshake_done(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        self._handshakes.remove(task)
        self._budget.borrowed -= _DESCRIPTORS
        if self._idle_sockets.pop(connection, None) is not None:
            connection.close()  # The task may have been cancelled before it began.
        if not self._handshakes and self._paused is None:
            self._backlogged_at = math.inf
        if self._paused is not None:
            self._accept_more()

    async def _begin(self, connection: socket.socket, client: str) -> None:
        """Hand the connection to its protocol after the handshake, or close it."""
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                first = await _first_byte(connection)
            self._idle_sockets.pop(connection, None)
            if first == _TLS:
                await self._wait_for_slot()
                await self._handshake(connection, client)
                return
            if first:
                self._refuse(client, "the client sent plain HTTP. Use `https://` in its address.")
                connection.send(_PLAIN_HTTP_RESPONSE)
                connection.shutdown(socket.SHUT_WR)
                # Closing with unread bytes would reset the connection before the client reads the response.
                connection.recv(65536)
        except (OSError, TimeoutError):
            log.debug("a client at %s disconnected during the handshake", client)
        except asyncio.CancelledError:
            connection.close()
            raise
        connection.close()

    async def _handshake(self, connection: socket.socket, client: str) -> None:
        """Perform the TLS handshake. If it fails, log the reason and send a TLS alert."""
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The transport closes its own descriptor on a failure.
        with connection.dup() as spare:
            try:
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: SlicingProtocol(self._protocol_factory()),
                    connection,
                    ssl=self._context(),
                    ssl_handshake_timeout=HANDSHAKE_S,
                    ssl_shutdown_timeout=_SHUTDOWN_S,
                )
            except ssl.SSLError as error:
                self._refuse(client, _describe_error(error))
                with suppress(OSError):
                    spare.send(alert_of(error))
                    spare.shutdown(socket.SHUT_WR)
                    # Closing with unread bytes would reset the connection before the client reads the alert.
                    async with asyncio.timeout(_SHUTDOWN_S):
                        while await _first_byte(spare):
                            spare.recv(65536)
                            await asyncio.sleep(0)

    async def _wait_for_slot(self) -> None:
        """Wait for an event loop iteration that has room for another handshake."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if not self._admission.admits(partial(_wake, waiter)):
            await waiter

    def _refuse(self, client: str, why: str) -> None:
        """Log a rejected connection, once per client and reason."""
        if self._rejection_log.is_new((client, why)):
            log.warning("%s rejected a client at %s: %s", self._name, client, why)


async def _first_byte(connection: socket.socket) -> bytes:
    """Peek at the next byte from the client. Returns b"" at EOF."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            return connection.recv(1, socket.MSG_PEEK)
        except (BlockingIOError, InterruptedError):
            pass
        readable: asyncio.Future[None] = loop.create_future()
        loop.add_reader(connection, _wake, readable)
        try:
            await readable
        finally:
            loop.remove_reader(connection)


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


def _describe_error(error: ssl.SSLError) -> str:
    """Describe a failed handshake for the log."""
    reason = (error.reason or "").upper()
    if "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return "the client sent no certificate, and `tls-client-ca-file` requires one."
    if "CERTIFICATE_VERIFY_FAILED" in reason:
        why = getattr(error, "verify_message", "") or "not signed by a CA of tls-client-ca-file"
        return f"the client's certificate is invalid ({why})."
    if "UNKNOWN_CA" in reason or "BAD_CERTIFICATE" in reason or "CERTIFICATE_UNKNOWN" in reason:
        return (
            "the client does not trust the certificate of this node. To print the CA for clients, run "
            "`raftreg tls ca show --cluster-key-file FILE`."
        )
    if "CERTIFICATE_EXPIRED" in reason:
        return "by the client's clock, the certificate of this node or one of its CAs has expired."
    if "PROTOCOL" in reason or "VERSION" in reason:
        return "the client uses an old version of TLS. Configure it for TLS 1.2 or 1.3."
    return f"the TLS handshake failed: {reason.lower().replace('_', ' ') or error}"
