"""Gives a TLS connection the flow control of a plain one.

The TLS transports of asyncio and uvloop encrypt a write of any size at once, into a buffer that never shrinks. They
pass the result to a second transport, whose buffer they neither report nor flush before the shutdown times out.

Their receive buffers remain: a connection that has sent a large request keeps up to 0.6 MiB until it closes.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, cast

from raftreg.runtime import send_budget

_SLICE_BYTES: Final = 32 * 1024
_POLL_S: Final = 0.1


class SlicedTransport(asyncio.Transport):
    """Encrypts data in slices, as fast as the client reads. The rest waits here, where the budget can count it."""

    def __init__(self, tls: asyncio.Transport, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._tls = tls
        self._protocol: asyncio.Protocol | None = protocol  # None once the connection is lost
        self._queue: deque[memoryview] = deque()
        self._queued_bytes = 0
        self._is_paused = self._is_closing = False
        self.is_full = False  # The TLS transport has paused writing.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing:
            return
        if self.is_full or len(data) > _SLICE_BYTES:
            self._queue.append(memoryview(bytes(data)))
            self._queued_bytes += len(data)
            self.flush()
        else:
            self._tls.write(data)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def flush(self) -> None:
        """Pass on as much as the TLS transport takes, and pause the protocol while data is left."""
        while self._queue and not self.is_full:
            data = self._queue.popleft()
            if len(data) > _SLICE_BYTES:
                self._queue.appendleft(data[_SLICE_BYTES:])
            self._queued_bytes -= min(len(data), _SLICE_BYTES)
            self._tls.write(data[:_SLICE_BYTES])
        if self._protocol is not None and self._is_paused != bool(self._queue):
            self._is_paused = not self._is_paused
            (self._protocol.pause_writing if self._is_paused else self._protocol.resume_writing)()

    def get_write_buffer_size(self) -> int:
        return self._queued_bytes + self._tls.get_write_buffer_size()

    def close(self) -> None:
        """Shut TLS down once the client has received everything, or has read nothing for too long."""
        if not self._is_closing:
            self._is_closing = True
            self._close_when_sent(0, 0.0)

    def _close_when_sent(self, before: int, stalled_s: float) -> None:
        if self._protocol is None:
            return
        unread = send_budget.unread_bytes(self)
        if not unread:
            self._tls.close()
        elif stalled_s > send_budget.SEND_TIMEOUT_S:
            self.abort()
        else:
            stalled_s = stalled_s + _POLL_S if unread == before else 0.0
            asyncio.get_running_loop().call_later(_POLL_S, self._close_when_sent, unread, stalled_s)

    def abort(self) -> None:
        self.discard()
        self._tls.abort()

    def discard(self) -> None:
        """Drop the data that is left, and accept no more."""
        self._is_closing = True
        self._protocol = None
        self._queued_bytes = 0
        self._queue.clear()

    def is_closing(self) -> bool:
        return self._is_closing or self._tls.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tls.get_extra_info(name, default)

    def get_protocol(self) -> Any:
        return self._protocol

    def pause_reading(self) -> None:
        self._tls.pause_reading()

    def resume_reading(self) -> None:
        self._tls.resume_reading()


class SlicingProtocol(asyncio.Protocol):
    """Connects a protocol to a TLS transport through a `SlicedTransport`."""

    _transport: SlicedTransport

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        tls = cast("asyncio.Transport", transport)
        self._transport = SlicedTransport(tls, self._protocol)
        tls.set_write_buffer_limits(high=_SLICE_BYTES, low=0)
        self._protocol.connection_made(self._transport)

    def data_received(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._transport.is_full = True

    def resume_writing(self) -> None:
        self._transport.is_full = False
        self._transport.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport.discard()
        self._protocol.connection_lost(exc)
