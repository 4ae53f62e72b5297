"""The gRPC port: its connections, their streams, and the timers that detect dead clients. Requires raftreg[nacos]."""

import asyncio
import logging
import ssl
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from grpclib.const import Status
from grpclib.exceptions import GRPCError, StreamTerminatedError
from h2.exceptions import StreamClosedError

from raftreg.access import AclResolver
from raftreg.api.context import ApiContext
from raftreg.config.client_limits import ClientLimits
from raftreg.duties.supervisor import DutyWorker
from raftreg.errors import RaftregError, Refused, StartRefused
from raftreg.formats.addresses import Address
from raftreg.http.budgets import ClientBudgets
from raftreg.http.grpc_listener import GrpcListener, GrpcMethod, IncomingCall
from raftreg.nacos.connections import NacosConnection
from raftreg.nacos.messages import NacosPayload, NacosSetupRequest, decode_payload, encode_payload
from raftreg.nacos.migration import MigrationDuty
from raftreg.nacos.requests import NacosRequests
from raftreg.runtime.audit_log import AuditFile
from raftreg.runtime.startup import check_free, refusal

log = logging.getLogger(__name__)
T = TypeVar("T")

PURPOSE: Final = "Nacos (--nacos)"
SILENT_S: Final = 20.0  # until a ClientDetectionRequest
REPLY_TIMEOUT_S: Final = 5.0  # from then until the connection is closed
RENEW_S: Final = 3.0
TICK_S: Final = 0.25
# After a pause of this node, its clients may need this long to register elsewhere.
_FAILOVER_GRACE_S: Final = 5.0
# From a ConnectResetRequest until the connection is closed. Go and Rust clients stay until then.
RESET_TIMEOUT_S: Final = 1.0
_STOP_TIMEOUT_S: Final = 1.0  # for clients to move
_REQUEST_BYTES_MAX: Final = 4 << 20


class NacosServer:
    """The Nacos port of one node. It runs on the node's own event loop."""

    def __init__(
        self,
        context: ApiContext,
        listen: Address,
        tls: ssl.SSLContext | None,
        audit: AuditFile | None,
        limits: ClientLimits,
        budgets: ClientBudgets | None = None,
    ) -> None:
        """The port is not opened until `start`."""
        self._listen = listen
        self._tls = tls
        self._connections_max = limits.connections
        access = cast("AclResolver", context.access)
        self._registry = access.registry
        self._clock = context.clock
        self._requests = NacosRequests(context, access, audit, limits.rate)
        methods = {
            "/Request/request": GrpcMethod(self._call, streams=False),
            "/BiRequestStream/requestBiStream": GrpcMethod(self._stream, streams=True),
        }
        self._listener = GrpcListener(
            "Nacos",
            methods,
            _REQUEST_BYTES_MAX,
            budgets or ClientBudgets(),
            accepts=self._on_connect,
            on_close=self._closed,
        )
        self._connections: dict[asyncio.Transport, NacosConnection] = {}
        self._per_peer: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_stopping = False

    async def start(self) -> None:
        """Start listening. Raises StartRefused if the port is in use."""
        check_free(self._listen, PURPOSE)
        try:
            await self._listener.start(self._listen, self._tls)
        except OSError as error:
            raise StartRefused(f"{PURPOSE}: {refusal(self._listen, error)}") from None
        self._spawn(self._tick())
        self._spawn(self._keep_renewing())
        worker = DutyWorker()
        migration = MigrationDuty(self._registry, worker.wake)
        self._registry.on_topics(migration.on_topics, keys=False)
        self._spawn(worker.run(migration))
        log.info("Nacos on %s: give clients this port minus 1000", self._listen)

    async def stop(self) -> None:
        """Tell the clients to move. Their instances stay, and the TTL covers them until they register again."""
        if not self._tasks:
            return
        self._is_stopping = True
        self._spawn(self._renew())
        for connection in self._connections.values():
            _redirect_client(connection, self._clock.now())
        for _ in range(20):
            await asyncio.sleep(_STOP_TIMEOUT_S / 20 if self._connections else 0)
        for task in self._tasks:
            task.cancel()
        await self._listener.stop()

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _on_connect(self, transport: asyncio.Transport, peer: str) -> bool:
        if self._is_stopping or self._per_peer[peer] == self._connections_max:
            return False
        self._per_peer[peer] += 1
        self._connections[transport] = NacosConnection(self._clock.token(8).hex(), peer, self._clock.now())
        return True

    def _closed(self, transport: asyncio.Transport) -> None:
        connection = self._connections.pop(transport, None)
        if connection is None:
            return
        connection.is_closed = True
        self._per_peer[connection.peer] -= 1
        if not self._per_peer[connection.peer]:
            del self._per_peer[connection.peer]
        self._requests.subscriptions.remove_all(connection)
        if connection.registrations and connection.reset_at is None:
            self._spawn(self._release(connection))

    async def _release(self, connection: NacosConnection) -> None:
        if self._clock.now() - self._registry.standing.pauses.resumed_at() < _FAILOVER_GRACE_S:
            await asyncio.sleep(_FAILOVER_GRACE_S)
        await self._requests.registrations.release(connection)

    def _should_redirect(self) -> bool:
        """Return whether clients should use another node."""
        return (
            self._is_stopping or self._registry.standing.is_cut_off() or self._registry.consensus.is_removed()
        )

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            now = self._clock.now()
            should_redirect = self._should_redirect()
            for transport, connection in tuple(self._connections.items()):
                if should_redirect:
                    _redirect_client(connection, now)
                if connection.reset_at is not None and now - connection.reset_at >= RESET_TIMEOUT_S:
                    transport.abort()
                elif connection.probed_at is not None and now - connection.probed_at >= REPLY_TIMEOUT_S:
                    log.info(
                        "the Nacos client at %s does not respond: closing its connection", connection.peer
                    )
                    transport.abort()
                elif connection.probed_at is None and now - connection.heard_at >= SILENT_S:
                    connection.probed_at = now
                    connection.send("ClientDetectionRequest", {})

    async def _keep_renewing(self) -> None:
        while True:
            began = self._clock.now()
            await self._renew()
            await asyncio.sleep(max(0.0, began + RENEW_S - self._clock.now()))

    async def _renew(self) -> None:
        alive = [one for one in self._connections.values() if one.probed_at is None]
        try:
            if any(one.registrations for one in alive):
                await self._requests.registrations.renew(alive)
        except RaftregError as error:
            log.debug("the instances of Nacos clients will be renewed later: %s", error)

    def _connection_of(self, stream: IncomingCall) -> NacosConnection:
        connection = self._connections.get(stream.transport)
        if connection is None:
            raise GRPCError(Status.UNAVAILABLE, "the connection is closed")
        return connection

    async def _receive(self, stream: IncomingCall, connection: NacosConnection) -> NacosPayload | None:
        """Return the next message, or None at the end."""
        message = await stream.receive()
        if message is None:
            return None
        try:
            payload = decode_payload(message)
        except ValueError as error:
            raise GRPCError(Status.INVALID_ARGUMENT, f"the message is not a Nacos Payload: {error}") from None
        connection.heard_at = self._clock.now()
        connection.probed_at = None
        connection.client_ip = payload.client_ip or connection.client_ip
        return payload

    async def _call(self, stream: IncomingCall) -> None:
        connection = self._connection_of(stream)
        payload = await self._receive(stream, connection)
        if payload is None:
            raise GRPCError(Status.INVALID_ARGUMENT, "the call has no message")
        # The Rust client sends its setup first, and doubles its delay after each rejection, but not after a reset.
        if (
            payload.type == "ServerCheckRequest"
            and not connection.is_set_up.is_set()
            and self._should_redirect()
        ):
            raise GRPCError(Status.UNAVAILABLE, "this node has no contact with the cluster: use another node")
        # A write must end before the connection's instances are deregistered, even if the client is gone.
        response_task = self._spawn(self._respond(connection, payload))
        stream.hold_for(response_task)
        await stream.send(await asyncio.shield(response_task))

    async def _respond(self, connection: NacosConnection, payload: NacosPayload) -> bytes:
        return encode_payload(*await self._requests.respond(connection, payload))

    async def _stream(self, stream: IncomingCall) -> None:
        """Serve the stream for pushes. The connection ends with it."""
        connection = self._connection_of(stream)
        _set_up(connection, await self._receive(stream, connection))
        push_task = self._spawn(self._push(stream, connection))
        try:
            while await self._receive(stream, connection) is not None:  # noqa: ASYNC110
                await asyncio.sleep(0)  # Buffered replies are returned without yielding.
        finally:
            push_task.cancel()
            self._closed(stream.transport)
            asyncio.get_running_loop().call_later(TICK_S, stream.transport.abort)

    async def _push(self, stream: IncomingCall, connection: NacosConnection) -> None:
        """Send the queued requests. Changes are coalesced while a slow client holds this up."""
        with suppress(StreamTerminatedError, StreamClosedError):
            await stream.send_headers()
            while not connection.is_closed:
                if connection.outbox:
                    await stream.send(connection.outbox.popleft())
                elif connection.outdated:
                    await self._requests.subscriptions.refresh_one(connection)
                    await asyncio.sleep(0)
                else:
                    connection.has_work.clear()
                    await connection.has_work.wait()


def _set_up(connection: NacosConnection, first: NacosPayload | None) -> None:
    """Handle the first message of a stream. Raises GRPCError."""
    if first is None or first.type != "ConnectionSetupRequest" or connection.is_set_up.is_set():
        raise GRPCError(Status.INVALID_ARGUMENT, "a connection has one stream, which begins with its setup")
    try:
        setup = first.parse(NacosSetupRequest)
    except Refused as error:
        raise GRPCError(Status.INVALID_ARGUMENT, error.text) from None
    connection.client_version = (setup.client_version or "")[:100]
    connection.is_set_up.set()
    if setup.ability_table is not None:
        connection.send("SetupAckRequest", {"abilityTable": {"supportPersistentInstanceByGrpc": True}})


def _redirect_client(connection: NacosConnection, now: float) -> None:
    """Tell a client to move. It closes this connection before it registers again, so its instances must stay."""
    if connection.reset_at is None:
        connection.reset_at = now
        connection.send("ConnectResetRequest", {})
