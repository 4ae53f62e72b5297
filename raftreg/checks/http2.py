"""One HTTP/2 request or PING with prior knowledge, using h2. Imported lazily by `checks.grpc`."""

import asyncio
from typing import Protocol, cast

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions

STREAM = 1
PING = b"raftreg!"  # 8 bytes, which the server returns
_UNAVAILABLE = 14
_INTERNAL = 13


class Receiver(Protocol):
    done: "asyncio.Future[None]"  # done after `end`

    def add(self, data: bytes) -> None:
        """Receive a chunk of the body."""

    def headers(self, pairs: list[tuple[bytes, bytes]]) -> None:
        """Receive headers or trailers."""

    def end(self, code: int = 0, message: str = "") -> None:
        """Finish the response. A failure has a gRPC code."""


class Http2Connection(asyncio.Protocol):
    """Sends the request on a new connection, and passes the response to the receiver."""

    def __init__(self, request: tuple[list[tuple[str, str]], bytes] | None, receiver: Receiver) -> None:
        """`request` is (headers, body), or None to send a PING and wait for its acknowledgement."""
        self._request = request
        self._receiver = receiver
        self._connection = h2.connection.H2Connection(
            h2.config.H2Configuration(client_side=True, header_encoding=None)
        )
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface, then the request or the PING."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._connection.initiate_connection()
        if self._request is None:
            self._connection.ping(PING)
        else:
            headers, body = self._request
            self._connection.send_headers(STREAM, headers)
            self._connection.send_data(STREAM, body, end_stream=True)
        self._transport.write(self._connection.data_to_send())

    def data_received(self, data: bytes) -> None:
        assert self._transport is not None
        if data.startswith(b"HTTP/1."):
            # h2 would parse this as a frame of several megabytes and wait for the rest.
            self._receiver.end(_UNAVAILABLE, "the server does not speak HTTP/2")
            self._transport.abort()
            return
        try:
            events = self._connection.receive_data(data)
        except h2.exceptions.ProtocolError as error:
            self._receiver.end(_UNAVAILABLE, f"the server does not speak HTTP/2: {error}")
            self._transport.abort()
            return
        for event in events:
            self._take(event)
        waiting = self._connection.data_to_send()
        if waiting:
            self._transport.write(waiting)

    def _take(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                self._receiver.headers([(bytes(name), bytes(value)) for name, value in event.headers or ()])
            case h2.events.DataReceived():
                self._receiver.add(event.data or b"")
            case h2.events.StreamEnded() | h2.events.PingAckReceived():
                self._receiver.end()
            case h2.events.StreamReset():
                self._receiver.end(
                    _INTERNAL, f"stream terminated by RST_STREAM with error code: {event.error_code}"
                )
            case h2.events.ConnectionTerminated():
                self._receiver.end(_UNAVAILABLE, "the server closed the connection")

    def connection_lost(self, exc: Exception | None) -> None:
        """Finish the response with an error, unless it is complete."""
        self._receiver.end(_UNAVAILABLE, "transport is closing")
