"""The gRPC listener of the xDS and Nacos ports. It requires grpclib, which is optional.

grpclib provides HTTP/2 framing and the gRPC status. This module adds the limits that must hold before a client is
authorized: on connections, on the size, time and total memory of requests, and on the work per event loop iteration.
Messages are bytes.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

from grpclib.config import Configuration
from grpclib.const import Cardinality, Handler, Status
from grpclib.encoding.base import CodecBase
from grpclib.events import _DispatchServerEvents
from grpclib.exceptions import GRPCError
from grpclib.protocol import AbstractHandler, Buffer, H2Protocol
from grpclib.protocol import Stream as H2Stream
from grpclib.server import Stream, request_handler
from h2.config import H2Configuration
from h2.exceptions import ProtocolError
from h2.utilities import SizeLimitDict

from raftreg.formats.addresses import Address
from raftreg.http import body_limits
from raftreg.http.budgets import ClientBudgets
from raftreg.http.tls_listener import TlsListener
from raftreg.runtime.event_loop import REQUESTS, LoopAdmission, wait_for_slot
from raftreg.runtime.memory import drop_tracebacks
from raftreg.runtime.send_budget import Transfer
from raftreg.runtime.startup import dual_stack

log = logging.getLogger(__name__)

PENDING_BYTES_MAX = 16 << 20  # of the requests of one connection
IDLE_S = 120.0  # A connection without a call is closed after this time.
_CALL_BYTES: Final = 4096  # the approximate memory of a call without its headers and messages
_PREFIX: Final = 5  # bytes before each message: the compression flag and the size
_SENT_AT_ONCE: Final = 1 << 17  # bytes
_SLICE_BYTES: Final = 1024  # at most 113 frames
_LARGE_BYTES: Final = 64 * 1024  # A larger message may take milliseconds to decode.
_SLICES_AT_ONCE: Final = 256  # per event loop iteration, or fewer if they are slow
_SETTINGS_MAX: Final = 64  # h2 stores every unknown setting
_CLOSED_STREAMS_MAX: Final = 1024  # that h2 remembers
_STOP_TIMEOUT_S: Final = 1.0
_HEADERS: Final = frozenset({":method", ":path", "content-type", "te", "authorization", "x-consul-token"})
_CONFIG: Final = Configuration().__for_server__()
_H2_CONFIG: Final = H2Configuration(
    client_side=False,
    header_encoding="latin-1",
    validate_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_inbound_headers=False,
    normalize_outbound_headers=False,
)


class GrpcMethod(NamedTuple):
    """A method's handler. Unless it `streams` in both directions, it receives one message and sends one."""

    handle: Callable[["IncomingCall"], Awaitable[None]]
    streams: bool


class IncomingCall:
    """One call. Its requests count against the budget from their first byte until the handler reads the next one."""

    _stream: Stream[bytes, bytes]

    def __init__(self, connection: "_Connection", stream_id: int, headers: Mapping[str, str]) -> None:
        """`headers` has only those in `_HEADERS`."""
        self.transport = connection.transport
        self.headers = headers
        self._connection = connection
        self._id = stream_id
        self._input = bytearray()
        self._unacknowledged = 0  # bytes of the flow control window that the client has not got back
        self._reserved = self._previous_size = 0  # bytes in total, and of the latest message
        self._has_ended = self._has_received = False
        self._failure: tuple[Status, str] | None = None
        self._input_ready = asyncio.Event()
        self._ref_count = 1
        self._reserve(_CALL_BYTES + sum(map(len, headers.values())))

    @property
    def peer(self) -> str:
        """The client's IP address."""
        return self._connection.peer

    async def receive(self) -> bytes | None:
        """Return the next message, or None at the end of the stream. Raises GRPCError if it exceeds a limit."""
        self._release(self._previous_size)
        self._previous_size = 0
        loop = asyncio.get_running_loop()
        began = None
        while (size := self._complete_size()) is None:
            if self._has_ended:
                if self._input:
                    raise GRPCError(Status.INVALID_ARGUMENT, "the stream ends in the middle of a message")
                return None
            if not self.transport.is_closing():
                self._connection.connection.ack(self._id, self.unacked_size())
            if began is None and (self._input or not self._has_received):
                began = loop.time()
            allowed_s = body_limits.BODY_TIMEOUT_S + len(self._input) / body_limits.BYTES_PER_S
            self._input_ready.clear()
            try:
                async with asyncio.timeout_at(None if began is None else began + allowed_s):
                    await self._input_ready.wait()
            except TimeoutError:
                raise GRPCError(Status.DEADLINE_EXCEEDED, "the request was sent too slowly") from None
        self._connection.listener.budgets.grpc_requests.note_complete(self)
        # Connections are read in turns, so the messages of many clients end in the same event loop iteration.
        if size > _SLICE_BYTES:
            await wait_for_slot(1 if size > _LARGE_BYTES else REQUESTS)
            if self._failure is not None:
                raise GRPCError(*self._failure)
        with memoryview(self._input) as view:
            message = bytes(view[_PREFIX : _PREFIX + size])
        del self._input[: _PREFIX + size]
        self._previous_size = _PREFIX + size
        self._has_received = True
        return message

    def _complete_size(self) -> int | None:
        """Return the size of the next message, or None if it has not arrived completely."""
        if self._failure is not None:
            raise GRPCError(*self._failure)
        if len(self._input) < _PREFIX:
            return None
        if self._input[0]:
            raise GRPCError(Status.UNIMPLEMENTED, "compressed requests are not supported")
        size = int.from_bytes(self._input[1:_PREFIX])
        limit = self._connection.listener.message_max
        if size > limit:
            raise GRPCError(Status.RESOURCE_EXHAUSTED, f"a request may have up to {limit} bytes")
        return size if len(self._input) >= _PREFIX + size else None

    async def send_headers(self) -> None:
        if not self._stream._send_initial_metadata_done:
            await self._stream.send_initial_metadata()

    async def send(self, message: bytes) -> None:
        """Send a message in chunks. It counts against the budget for unread responses while the client holds it up."""
        transfer = Transfer(self.transport, len(message), len(message), has_window=True)
        prefix = b"\0" + len(message).to_bytes(4)
        with self._connection.listener.budgets.responses.sending(transfer):
            await self.send_headers()
            await self._stream._stream.send_data(prefix + message[:_SENT_AT_ONCE])
            for at in range(_SENT_AT_ONCE, len(message), _SENT_AT_ONCE):
                transfer.waiting -= _SENT_AT_ONCE
                await asyncio.sleep(0)
                await self._stream._stream.send_data(message[at : at + _SENT_AT_ONCE])
        self._stream._send_message_done = True

    def hold_for(self, task: asyncio.Task[Any]) -> None:
        """Count the request until `task` ends too, because that goes on if the client cancels the call."""
        self._ref_count += 1
        task.add_done_callback(lambda _: self._release_ref())

    def _release_ref(self) -> None:
        self._ref_count -= 1
        if not self._ref_count:
            self._input = bytearray()
            self._release(self._reserved)
            self._connection.listener.budgets.grpc_requests.note_complete(self)

    def reject(self, text: str) -> None:
        """Discard the unread input, and make `receive` raise RESOURCE_EXHAUSTED."""
        self._failure = Status.RESOURCE_EXHAUSTED, text
        self._release(len(self._input))
        self._input = bytearray()
        self._input_ready.set()

    def _reserve(self, size: int) -> bool:
        connection = self._connection
        budget = connection.listener.budgets.grpc_requests
        before = connection.pending_bytes
        if before + size > PENDING_BYTES_MAX:
            limit = f"the pending requests of a connection may have up to {PENDING_BYTES_MAX} bytes"
            self.reject(f"{limit}: send fewer at once")
        elif _budgeted_bytes(before + size) and not budget.make_room(size, self):
            self.reject("too many large requests are in flight: retry later")
        elif self._failure is None:  # Making room may have rejected this very call.
            self._release(-size)
        return self._failure is None

    def _release(self, size: int) -> None:
        connection = self._connection
        before = connection.pending_bytes
        self._reserved -= size
        connection.pending_bytes -= size
        connection.listener.budgets.grpc_requests.used += _budgeted_bytes(before - size) - _budgeted_bytes(
            before
        )

    # The interface of grpclib's `Buffer`, which has no limits and costs 300 bytes for each frame.

    def add(self, data: bytes, ack_size: int) -> None:
        self._unacknowledged += ack_size
        if self._failure is None and self._reserve(len(data)):
            self._input += data
            self._input_ready.set()

    def eof(self) -> None:
        self._has_ended = True
        self._input_ready.set()

    def unacked_size(self) -> int:
        size = self._unacknowledged
        self._unacknowledged = 0
        return size


def _budgeted_bytes(pending_bytes: int) -> int:
    """Return the part of a connection's requests that the shared budget covers. Small requests never need it."""
    return max(0, pending_bytes - body_limits.UNCOUNTED)


class GrpcListener:
    """Serves gRPC methods on one address."""

    def __init__(
        self,
        name: str,
        methods: Mapping[str, GrpcMethod],
        message_max: int,
        budgets: ClientBudgets,
        *,
        accepts: Callable[[asyncio.Transport, str], bool],
        on_close: Callable[[asyncio.Transport], None] = lambda transport: None,
    ) -> None:
        """`name` is for the log, and `message_max` limits the size of a request.

        `accepts` gets each new connection with the client's address. If it returns False, the connection is closed
        before the HTTP/2 handshake, so that the client tries its next address. Otherwise `on_close` follows.
        """
        self.name = name
        self.message_max = message_max
        self.budgets = budgets
        self.accepts = accepts
        self.on_close = on_close
        self.handlers = {
            path: Handler(
                partial(_handle, method.handle),
                Cardinality.STREAM_STREAM if method.streams else Cardinality.UNARY_UNARY,
                bytes,
                bytes,
            )
            for path, method in methods.items()
        }
        self.connections: set[_Connection] = set()
        self.admission = LoopAdmission(_SLICES_AT_ONCE)
        self._close: Callable[[], None] | None = None

    async def start(self, address: Address, tls: ssl.SSLContext | None) -> None:
        """Listen. Raises OSError if the address cannot be bound."""
        connect = partial(_Connection, self)
        if tls is None:
            loop = asyncio.get_running_loop()
            self._close = (await loop.create_server(connect, *dual_stack(*address), backlog=1024)).close
        else:
            listener = TlsListener(address, lambda: tls, self.name)
            listener.start(connect, self.budgets.connections)
            self._close = listener.stop

    async def stop(self) -> None:
        """Close the port and all connections, and wait briefly for the cancelled calls to end."""
        if self._close is not None:
            self._close()
        connections = tuple(self.connections)
        tasks = [task for connection in connections for task in connection.tasks.values()]
        for connection in connections:
            connection.processor.close("this node is stopping")
        if tasks:
            await asyncio.wait(tasks, timeout=_STOP_TIMEOUT_S)
        for connection in tuple(self.connections):
            connection.transport.abort()


async def _handle(handle: Callable[[IncomingCall], Awaitable[None]], stream: Stream[bytes, bytes]) -> None:
    call = cast("IncomingCall", stream._stream.buffer)
    call._stream = stream
    try:
        await handle(call)
    finally:
        del call._stream


class _Codec(CodecBase):
    """Names the content type. `IncomingCall` frames the messages itself, which are already encoded."""

    __content_subtype__ = "proto"

    def encode(self, message: Any, message_type: Any) -> bytes:
        return bytes(message)

    def decode(self, data: bytes, message_type: Any) -> Any:
        return data


_CODEC: Final = _Codec()
_EVENTS: Final = _DispatchServerEvents()


class _Connection(H2Protocol, AbstractHandler):
    """An HTTP/2 connection and its calls."""

    transport: asyncio.Transport

    def __init__(self, listener: GrpcListener) -> None:
        super().__init__(self, _CONFIG, _H2_CONFIG)
        self.listener = listener
        self.peer = ""
        self.tasks: dict[H2Stream, asyncio.Task[None]] = {}
        self.pending_bytes = 0  # of requests that are being received or handled
        self._input = bytearray()
        self._is_queued = False  # for a later event loop iteration
        self._idle: asyncio.TimerHandle | None = None
        self._unread: Transfer | None = None  # exists while the transport's buffer is full

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        listener = self.listener
        self.peer = str((transport.get_extra_info("peername") or ("",))[0])
        if not (
            listener.budgets.connections.admit(self.transport) and listener.accepts(self.transport, self.peer)
        ):
            self.transport.abort()
            return
        listener.connections.add(self)
        super().connection_made(transport)
        self.connection._connection._closed_streams = SizeLimitDict(size_limit=_CLOSED_STREAMS_MAX)
        self._close_when_idle()

    def connection_lost(self, exc: BaseException | None) -> None:
        self.listener.budgets.connections.release(self.transport)
        if self not in self.listener.connections:
            return
        self.listener.connections.remove(self)
        self.listener.on_close(self.transport)
        self._input.clear()
        self._forget_unread()
        if self._idle is not None:
            self._idle.cancel()
        super().connection_lost(exc)
        del self.handler, self.processor  # reference cycles

    def _close_when_idle(self) -> None:
        if not self.tasks and self in self.listener.connections:
            self._idle = asyncio.get_running_loop().call_later(IDLE_S, self.transport.abort)

    # Input is parsed in slices, and only while the client reads, because some frames cause a response.

    def data_received(self, data: bytes) -> None:
        self._input += data
        self._parse()

    def _parse(self) -> None:
        while self._input and not (self._is_queued or self._unread or self.transport.is_closing()):
            if self.listener.admission.admits(self._resume):
                self._parse_slice()
            else:
                self._is_queued = True
        if self.transport.is_closing():
            self._input.clear()
        elif self._input:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def _resume(self) -> None:
        self._is_queued = False
        if self._input and not self.transport.is_closing():
            self._parse_slice()
        self._parse()

    def _parse_slice(self) -> None:
        data = bytes(self._input[:_SLICE_BYTES])
        h2 = self.connection._connection
        del self._input[:_SLICE_BYTES]
        try:
            events = h2.receive_data(data)
            if h2.incoming_buffer._headers_buffer or len(h2.remote_settings) > _SETTINGS_MAX:
                raise ProtocolError("headers of more than one frame, or too many settings")
            self.connection.flush()
            for event in events:
                with suppress(NotImplementedError):  # HTTP/2 requires that unknown frames are ignored.
                    self.processor.process(event)
            if not self.connection.is_closing():
                self.connection.flush()
        except ProtocolError as error:
            log.debug("%s closes the connection of %s: %r", self.listener.name, self.peer, error)
            self.processor.close("Protocol error")

    def pause_writing(self) -> None:
        super().pause_writing()
        self._unread = Transfer(self.transport, self.transport.get_write_buffer_size())
        self.listener.budgets.responses.add(self._unread)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._forget_unread()
        asyncio.get_running_loop().call_soon(self._parse)

    def _forget_unread(self) -> None:
        if self._unread is not None:
            self.listener.budgets.responses.remove(self._unread)
            self._unread = None

    # The interface of grpclib's handler. Its own keeps finished calls, with their buffers.

    def accept(
        self, stream: H2Stream, headers: list[tuple[str, str]], release_stream: Callable[[], None]
    ) -> None:
        assert stream.id is not None
        relevant = {":method": "", ":path": ""} | {
            name: text for name, text in reversed(headers) if name in _HEADERS
        }
        call = IncomingCall(self, stream.id, relevant)
        stream.buffer = cast("Buffer", call)
        arguments = self.listener.handlers, stream, list(relevant.items()), _CODEC, None, _EVENTS
        # A task that is cancelled before it begins would not release its stream, so `_on_call_done` does that.
        task = self.tasks[stream] = asyncio.create_task(request_handler(*arguments, lambda: None))
        task.add_done_callback(partial(self._on_call_done, stream, call, release_stream))
        if self._idle is not None:
            self._idle.cancel()

    def _on_call_done(
        self, stream: H2Stream, call: IncomingCall, release_stream: Callable[[], None], _: asyncio.Task[None]
    ) -> None:
        del self.tasks[stream]
        call._release_ref()
        # The error's frames hold the requests, and form a reference cycle with the stream.
        if stream.wrapper is not None and stream.wrapper._error is not None:
            drop_tracebacks(stream.wrapper._error)
        self._close_when_idle()
        release_stream()

    def cancel(self, stream: H2Stream) -> None:
        self.tasks[stream].cancel()

    def close(self) -> None:
        for task in self.tasks.values():
            task.cancel()
