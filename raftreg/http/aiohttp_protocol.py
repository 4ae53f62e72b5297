"""aiohttp's protocol for the requests that are not simple, extended with limits.

aiohttp limits the size of each header, but a client could still hold a connection and its memory forever by trickling
headers; `HeadLimit` prevents that. Non-ASCII bytes in the request line, as curl sends them, are percent-encoded,
because the parser would reject them.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from raftreg.http.aiohttp_server import RequestHandler, Server, StreamReader
from raftreg.http.go_compat import Activity, RepeatedHeaders, is_blocking
from raftreg.http.head_cache import HeadCache, escaped
from raftreg.runtime.logs import LogDeduplicator

log = logging.getLogger(__name__)

_TLS = b"\x16"  # the first byte of a TLS handshake
_AT_BEGINNING = 0
_UNKNOWN = -1
_NEVER_S = 1e9  # aiohttp's keep-alive timeout; it does not see all requests, so `HttpConnections` has its own

HEAD_S = 30.0  # timeout for the whole head
HEAD_BYTES_MAX = 256 * 1024


class HeadLimit:
    """Enforces the size and time limits on a partly received request head."""

    __slots__ = ("_timer", "size")

    def __init__(self) -> None:
        self.size = 0  # bytes received so far
        self._timer: asyncio.TimerHandle | None = None

    def goes_on(self, size: int, refuse: Callable[[bytes], None]) -> None:
        """Count `size` more bytes. `refuse` is called with a status line on a timeout or if the head is too large."""
        self.size += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(HEAD_S, self._give_up, refuse)
        if self.size > HEAD_BYTES_MAX:
            refuse(b"431 Request Header Fields Too Large")

    def _give_up(self, refuse: Callable[[bytes], None]) -> None:
        self._timer = None
        refuse(b"408 Request Timeout")

    def complete(self) -> None:
        """Reset the limits, because the head is complete or the connection is closing."""
        self.size = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class AiohttpProtocol(RequestHandler):
    """Handles the bytes that `HttpConnection` passes on, and tracks where in a request aiohttp's parser is."""

    __slots__ = (
        "_body",
        "_head_cache",
        "_head_limit",
        "_position",
        "_renamer",
        "_warnings",
        "is_in_reserve",
        "is_surplus",
    )

    def __init__(
        self, manager: Server, heads: HeadCache, deduplicator: LogDeduplicator, **options: Any
    ) -> None:
        """`deduplicator` deduplicates warnings by client address."""
        super().__init__(manager, keepalive_timeout=_NEVER_S, **options)
        self._head_cache = heads
        self._warnings = deduplicator
        self._body: StreamReader | None = None  # the body of the latest request
        self._head_limit = HeadLimit()
        self._renamer = RepeatedHeaders()
        self._position = _AT_BEGINNING  # body bytes that the parser still expects, or _UNKNOWN
        self.is_surplus = False  # above the per-address limit, so it only gets a 429
        self.is_in_reserve = False  # above the node's limit, so it gets one short request

    def data_received(self, data: bytes) -> None:
        if data[:1] == _TLS and not self._request_count and not self._head_limit.size:
            self._refuse_tls()
            return
        if not data.isascii() and not self._head_limit.size and self._body_is_complete():
            data = escaped(data)
        requests = self._request_count
        in_body = not self._body_is_complete()
        data = self._renamer.rename(
            data, may_start_head=not (in_body or self._head_limit.size or self._messages)
        )
        super().data_received(data)
        if self._position != _UNKNOWN:
            self._note_position(data, self._request_count - requests)
        if self._request_count > requests:
            if self._messages:
                self._body = self._messages[-1][1]
            if self._head_limit.size:
                self._head_limit.complete()
        elif data and not in_body:
            self._head_limit.goes_on(len(data), self._reject_head)

    def _note_position(self, data: bytes, messages: int) -> None:
        """Track the parser's position after `data`. Once it is unknown, it stays unknown."""
        position = _UNKNOWN
        if self._position > 0:
            if not messages:
                position = max(self._position - len(data), _UNKNOWN)
        elif not data:
            position = self._position
        elif messages == 1:
            missing = self._head_cache.learn(data, self._messages[-1][0])
            position = _UNKNOWN if missing is None else missing
        self._position = position

    def connection_lost(self, exc: BaseException | None) -> None:
        self._head_limit.complete()
        super().connection_lost(exc)
        # A body refers to this protocol, so its unread data would stay until a full garbage collection.
        self._body = None
        self._messages.clear()

    def is_idle(self) -> bool:
        """Return whether aiohttp is waiting for the first byte of a request, and is not closing the connection."""
        waiter = self._waiter
        is_waiting = waiter is not None and not waiter.done() and not self._close and not self._force_close
        return is_waiting and self._position == _AT_BEGINNING

    def is_settling(self) -> bool:
        """Return whether aiohttp is starting or has just responded. It is then idle two loop iterations later."""
        return self._position == _AT_BEGINNING and self._waiter is None and not self.is_busy()

    def is_busy(self) -> bool:
        """Return whether aiohttp has queued or running requests."""
        return bool(self._messages) or self._current_request is not None

    def has_paused_reading(self) -> bool:
        return self._buffer_paused or self._reading_paused

    def activity(self) -> Activity:
        current = self._current_request
        if current is not None and is_blocking(current.raw_path):
            return "blocking"
        is_cut_short = not self._body_is_complete() and not self._reading_paused
        return "idle" if is_cut_short or (self._waiter is not None and not self._messages) else "handling"

    def _body_is_complete(self) -> bool:
        """Return whether the last request's body has fully arrived, so that the next bytes start a new request."""
        return self._body is None or self._body.is_eof()

    def _reject_head(self, status: bytes) -> None:
        """Reject headers that exceed a limit, unless earlier requests are still being handled."""
        if not self.is_busy():
            self.refuse(status)

    def _refuse_tls(self) -> None:
        """Reject a TLS handshake with a plain HTTP response, which Go clients turn into a clear error."""
        peer = None if self.transport is None else self.transport.get_extra_info("peername")
        client = str(peer[0]) if isinstance(peer, tuple) else "an unknown address"
        if self._warnings.is_new(client):
            log.warning("a client at %s speaks HTTPS on the port for plain HTTP: correct its address", client)
        self.refuse(b"400 Bad Request", b"Client sent an HTTPS request to an HTTP server.\n")

    def refuse(self, status: bytes, text: bytes = b"") -> None:
        """Send an error response and close the connection."""
        self._head_limit.complete()
        if self.transport is not None:
            head = b"HTTP/1.1 %b\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % (status, len(text))
            self.transport.write(head + text)
        self.force_close()
