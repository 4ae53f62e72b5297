"""One TCP connection between two nodes: a handshake, then frames, which are passed to its owner."""

import asyncio
import socket
from collections.abc import Callable
from math import inf
from typing import Any, Protocol, cast

from raftreg import versions
from raftreg.consensus.network.cluster_keys import ClusterKeys
from raftreg.consensus.network.frames import (
    KEEPALIVE_FRAME,
    MESSAGE_LIMIT_BYTES,
    FrameDecoder,
    ProtocolError,
    encode_frame,
)
from raftreg.consensus.network.handshake import ACCEPTOR, DIALER, REFUSED, Handshake, HandshakeRefused, Hello
from raftreg.consensus.network.secure_channel import PeerRefused, SecureChannel
from raftreg.runtime.memory import short_joined
from raftreg.structs import FrozenStruct


class DialTarget(FrozenStruct, frozen=True):
    """A peer to dial. `name` is empty for a `--join` address, where any node is acceptable.

    If `member_id` is set, only that member is: a node with the same name and a new disk is a different member.
    """

    name: str
    address: tuple[str, int]
    member_id: str | None = None

    @property
    def key(self) -> str:
        """Identifies the target: the member id, else the name, else the address."""
        host, port = self.address
        return self.member_id or self.name or f"{host}:{port}"


class ConnectionOwner(Protocol):
    """Manages all connections of a node. Only `accept` may raise."""

    keys: ClusterKeys

    def now(self) -> float: ...

    def connection_opened(self, connection: "Connection") -> None:
        """Register a connection whose handshake is starting."""

    def accept(self, connection: "Connection", data: bytes) -> SecureChannel | None:
        """Given the first bytes of an inbound connection, return a TLS channel, or None for plaintext.

        Raises PeerRefused.
        """

    def begin_handshake(self, connection: "Connection") -> Handshake: ...

    def connection_proved(self, connection: "Connection") -> bool:
        """Called when this side has completed the handshake. Return whether to keep the connection."""

    def use_number(self, connection: "Connection") -> int | None:
        """Return a number for the connection if this node assigns them (see `handshake`), else None."""

    def connection_live(self, connection: "Connection") -> str | None:
        """Start using the connection. Return None, or the reason for rejecting it."""

    def connection_refused(self, connection: "Connection", text: str) -> None:
        """This node rejected the peer."""

    def connection_told(self, connection: "Connection", text: str, *, authentic: bool) -> None:
        """The peer rejected this node. `authentic` means that the peer holds the cluster key."""

    def connection_failed(self, connection: "Connection", text: str) -> None:
        """The peer violated the protocol or timed out."""

    def connection_message(self, connection: "Connection", message: list[Any]) -> None:
        """Handle a message on a live connection."""

    def turn_done(self) -> None:
        """Called after all messages of one read were delivered."""

    def connection_closed(self, connection: "Connection", *, by_peer: bool) -> None:
        """Forget a closed or closing connection. May be called more than once."""

    def flush_soon(self, connection: "Connection") -> None:
        """Schedule `connection.flush` for the end of this event loop iteration."""


HANDSHAKE_TIMEOUT_S = 3.0
# Once this much of a message is buffered, only one chunk is read per event loop iteration.
LARGE_BYTES = 512 << 10
_SMALL_BATCH = 16  # this many messages take under 1 ms to deliver
_DELIVERY_S = 0.003  # time budget for delivering messages per event loop iteration


class Connection(asyncio.Protocol):
    """A peer connection. It is `live` from the end of the handshake until it is closed or replaced."""

    def __init__(
        self,
        owner: ConnectionOwner,
        target: DialTarget | None,
        loop: asyncio.AbstractEventLoop,
        *,
        plain: bool = False,
    ) -> None:
        """`target` is None for an inbound connection. `plain` dials without TLS."""
        self.role = ACCEPTOR if target is None else DIALER
        self.target = target
        self.peer: Hello | None = None
        self.live = False
        self.number = 0
        self.heard = 0.0
        self.wrote = True
        self.remote = "?"
        self.remote_host = ""
        self.unanswered = False  # whether the peer closed it without sending anything
        # Set to True when the connection becomes live, to False when it fails.
        self.settled: asyncio.Future[bool] = loop.create_future()
        self.gone: asyncio.Future[None] = loop.create_future()
        self._owner = owner
        self._loop = loop
        self._decoder = FrameDecoder()
        self._handshake: Handshake | None = None
        self._encrypts = target is not None and not plain and bool(owner.keys.accepted)
        self._channel: SecureChannel | None = None
        self._transport: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._dropped = False
        self._began = False  # whether the peer sent anything

    # asyncio.Protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        address = transport.get_extra_info("peername")
        if isinstance(address, tuple):
            self.remote = f"{address[0]}:{address[1]}"
            self.remote_host = address[0]
        connected = transport.get_extra_info("socket")
        if connected is not None:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.heard = self._owner.now()
        self._deadline = self._loop.call_later(HANDSHAKE_TIMEOUT_S, self._too_slow)
        self._owner.connection_opened(self)
        self._handshake = self._owner.begin_handshake(self)
        if self._encrypts:
            self._channel = SecureChannel(self._owner.keys.context(accepts=False), accepts=False)
            self._decrypt(self._channel, b"")
        else:
            self._write_now(self._handshake.begin())

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or deliver the complete messages."""
        if self._dropped:
            return
        self.heard = self._owner.now()
        try:
            if not self._began:
                self._began = True
                if self.role == ACCEPTOR:
                    self._channel = self._owner.accept(self, data)
            if self._channel is not None:
                data = self._decrypt(self._channel, data)
            if self.live and (message := self._decoder.whole(data)) is not None:
                self._deliver([message])
                return
            self._decoder.feed(data)
            if not self.live and not self._run_handshake():
                return
            if self._decoder.waiting_bytes >= LARGE_BYTES and self._transport is not None:
                self._transport.pause_reading()
                self._loop.call_soon(self._continue_reading)
            elif (rest := self._deliver(self._decoder.take())) and self._transport is not None:
                self._transport.pause_reading()
                self._loop.call_soon(self._deliver_and_read, rest)
        except PeerRefused as refusal:
            self._reject_unauthenticated(str(refusal))
        except ProtocolError as error:
            self._fail(str(error))

    def _continue_reading(self) -> None:
        """Decode a large message if it is complete, then deliver it in the next iteration and resume reading."""
        if self._dropped:
            return
        try:
            messages = self._decoder.take()
        except ProtocolError as error:
            self._fail(str(error))
            return
        if messages:
            self._loop.call_soon(self._deliver_and_read, messages)
        else:
            self._deliver_and_read([])

    def _deliver_and_read(self, messages: list[list[Any]]) -> None:
        if self._dropped:
            return
        rest: list[list[Any]] = []
        try:
            rest = self._deliver(messages)
        except ProtocolError as error:
            self._fail(str(error))
        if rest:
            self._loop.call_soon(self._deliver_and_read, rest)
        elif self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        by_peer = not self._dropped
        self.unanswered = by_peer and not self._began
        self._dropped = True
        self._end_handshake()
        self._owner.connection_closed(self, by_peer=by_peer)
        self.live = False
        self.gone.set_result(None)

    # Called by the owner and the transport.

    @property
    def key(self) -> bytes:
        """The cluster key that both sides authenticated with, or b"" if there is none."""
        return self._handshake.key if self._handshake is not None else b""

    def send(self, frame: bytes) -> None:
        """Queue a frame, or a chunk of a large one. Small frames of one loop iteration are written together."""
        if not self._out:
            self._owner.flush_soon(self)
        self._out.append(frame)
        self._out_bytes += len(frame)

    def flush(self) -> None:
        out = self._out
        size = self._out_bytes
        self._out = []
        self._out_bytes = 0
        for data in (b"".join(out),) if size < LARGE_BYTES else short_joined(out):
            self._write_now(data)

    def ping(self) -> None:
        """Write a keepalive. It does not set `wrote`."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._encrypted(KEEPALIVE_FRAME))

    @property
    def queued_bytes(self) -> int:
        return self._out_bytes

    def waiting_bytes(self) -> int:
        """Return the number of queued bytes that have not been passed to the kernel yet."""
        return self._out_bytes + (self._transport.get_write_buffer_size() if self._transport else 0)

    def drop(self) -> None:
        """Abort the connection and deliver no more messages."""
        self.live = False
        self._dropped = True
        self._end_handshake()
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Close after all queued data is written."""
        if self._out:
            self.flush()
        self.live = False
        self._dropped = True
        self._end_handshake()
        if self._transport is not None:
            self._transport.close()

    # The handshake.

    def _run_handshake(self) -> bool:
        """Continue the handshake. Return True once the connection is live."""
        assert self._handshake is not None
        try:
            while not self.live and not self._dropped:
                message = self._decoder.next()
                if message is None:
                    return False
                if message and message[0] == REFUSED:
                    self._on_rejected(message)
                else:
                    self._step(self._handshake, message)
        except HandshakeRefused as refusal:
            self.refuse(refusal.text)
        return self.live

    def _step(self, handshake: Handshake, message: list[Any]) -> None:
        if not handshake.done:
            reply = handshake.receive(message)
            self.peer = handshake.peer
            if self._is_encryption_probe():
                self.drop()
            elif handshake.done:
                self._finish_handshake(reply)
            else:
                self._write_now(reply)
            return
        match message:
            case ["use", int(number)] if number > 0:
                self._become_live(number)
            case _:
                raise ProtocolError("a message before the connection was in use")

    def _finish_handshake(self, reply: bytes) -> None:
        """Finish a successful handshake. The node with the greater name also sends the connection's number."""
        if not self._owner.connection_proved(self):
            self.drop()
            return
        number = self._owner.use_number(self)
        if number is None:
            self._write_now(reply)
            return
        self._write_now(reply + encode_frame(["use", number]))
        self._become_live(number)

    def _become_live(self, number: int) -> None:
        self.number = number
        self._decoder.limit = MESSAGE_LIMIT_BYTES
        if self._deadline is not None:
            self._deadline.cancel()
        self.live = True
        refusal = self._owner.connection_live(self)
        if refusal is not None:
            self.live = False
            self.refuse(refusal)
        elif not self.settled.done():
            self.settled.set_result(True)

    def refuse(self, text: str) -> None:
        """Reject the peer with this reason and close."""
        assert self._handshake is not None
        self._owner.connection_refused(self, text)
        self._write_now(self._handshake.refusal(text))
        self.close()

    def _is_encryption_probe(self) -> bool:
        """Return whether the peer is only probing for encryption support. See `handshake.accepts_plaintext`."""
        return (
            self.role == ACCEPTOR
            and self._channel is None
            and bool(self._owner.keys.accepted)
            and self.peer is not None
            and self.peer.levels[1] >= versions.ENCRYPTION
        )

    def _reject_unauthenticated(self, text: str) -> None:
        """Close a connection that failed cluster key authentication."""
        if self.role == DIALER:
            self._owner.connection_told(self, text, authentic=False)
        else:
            self._owner.connection_refused(self, text)
        self.close()  # flushes the TLS alert, so that the peer learns the reason

    def _on_rejected(self, message: list[Any]) -> None:
        """Handle a rejection by the peer."""
        assert self._handshake is not None
        text, authentic = self._handshake.told(message)
        self._owner.connection_told(self, text, authentic=authentic)
        self._owner.connection_closed(self, by_peer=False)
        self.drop()

    def _end_handshake(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        if not self.settled.done():
            self.settled.set_result(False)

    def _too_slow(self) -> None:
        self._fail(f"no handshake within {HANDSHAKE_TIMEOUT_S:g} s")

    def _fail(self, text: str) -> None:
        if not self._dropped:
            self._owner.connection_failed(self, text)
            self._owner.connection_closed(self, by_peer=False)
            self.drop()

    # Data.

    def _decrypt(self, channel: SecureChannel, data: bytes) -> bytes:
        """Return the plaintext and send pending TLS data. Starts the node handshake once TLS is established."""
        assert self._transport is not None
        was_open = channel.open
        try:
            plaintext = channel.receive(data)
        finally:
            if due := channel.due():
                self._transport.write(due)
        if channel.open and not was_open:
            assert self._handshake is not None
            self._write_now(self._handshake.begin())
        return plaintext

    def _encrypted(self, data: bytes) -> bytes:
        return data if self._channel is None else self._channel.encrypt(data)

    def _deliver(self, messages: list[list[Any]]) -> list[list[Any]]:
        """Deliver messages within the time budget and return the rest. A lagging member receives many at once."""
        deliver = self._owner.connection_message
        now = self._owner.now
        ends = now() + _DELIVERY_S if len(messages) > _SMALL_BATCH else inf
        for count, message in enumerate(messages):
            if not self.live:
                return []
            if count and ends != inf and now() >= ends:
                self._owner.turn_done()
                return messages[count:]
            if not message:
                continue
            if message[0] == REFUSED:
                # Sent after the handshake if another process with this node's id is connected to the peer.
                self._on_rejected(message)
                return []
            deliver(self, message)
        self._owner.turn_done()
        return []

    def _write_now(self, data: bytes) -> None:
        if data and self._transport is not None and not self._transport.is_closing():
            self.wrote = True
            self._transport.write(self._encrypted(data))


def connection_factory(
    owner: ConnectionOwner, loop: asyncio.AbstractEventLoop, target: DialTarget | None, *, plain: bool = False
) -> Callable[[], Connection]:
    """Return a protocol factory for outbound connections to `target`, or for inbound ones if it is None."""
    return lambda: Connection(owner, target, loop, plain=plain)
