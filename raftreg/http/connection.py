"""An HTTP connection: serves simple requests (see `head_cache`) itself, and passes all others to aiohttp.

aiohttp's protocol, parser and task cost more than serving a read, so they are created only when a request needs them.
The fast path applies only at a message boundary, while aiohttp is idle on the connection. Bytes that arrive before a
response is sent are buffered.

A connection above the limit per client address gets a 429 for its first request, and is closed. One above the
node's limit (see `ConnectionBudget`) may send a single request that does not block.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from raftreg.http.aiohttp_protocol import AiohttpProtocol
from raftreg.http.aiohttp_server import Server
from raftreg.http.body_limits import ResponseChunks
from raftreg.http.budgets import ClientBudgets
from raftreg.http.buffered_response import encode_response
from raftreg.http.eager_tasks import Pending, later
from raftreg.http.go_compat import Activity, close_after_response, is_blocking
from raftreg.http.head_cache import HeadCache, RawRequest
from raftreg.http.message import TEXT_TYPE
from raftreg.http.origins import is_loopback
from raftreg.http.priorities import kind_of, may_monitor_lock, may_shed
from raftreg.http.proxies import TrustedProxies
from raftreg.http.response_cache import ResponseCache
from raftreg.http.shared_waits import SharedWait
from raftreg.runtime.connection_budget import ADVICE
from raftreg.runtime.event_loop import JobScheduler, spread
from raftreg.runtime.logs import LogDeduplicator
from raftreg.runtime.request_queues import OVERLOADED
from raftreg.runtime.send_budget import Transfer

log = logging.getLogger(__name__)

SURPLUS_S = 5.0  # time for the first request on a connection above the per-address limit
_KEEPALIVE_S = 120.0
_SWEEP_S = 5.0  # interval of the check for idle connections
_SWEPT_AT_ONCE = 64  # connections per event loop iteration
_BUFFER_CHUNKS_MAX = 16  # buffered chunks at which reading pauses
_BUFFER_BYTES_MAX = 64 * 1024  # chunk size at which reading pauses
_LINES_AT_ONCE = 1024  # input with more lines is parsed in slices
_SLICE_BYTES = 4096  # at most 700 chunks of a body
# Host checks are stricter on loopback (see `origins`), so such connections share responses only with each other.
_LOOPBACK = b"loopback"
_ID_FIELD = b"\r\nX-Request-Id: "
_NO_REQUEST = RawRequest("", "", {}, b"", b"", is_usual=False)
FULL = f"This node has too many client connections for another blocking query or stream. {ADVICE}"
_OVERLOAD_HEADERS = {"Content-Type": TEXT_TYPE, "Retry-After": "1"}

EncodedResponse = bytes | Sequence[bytes]
Shortcut = Callable[[RawRequest, asyncio.Transport], EncodedResponse | Pending[EncodedResponse]]


class ConnectionState(Enum):
    """What a connection's current request waits for. In every state but IDLE, further input is buffered."""

    IDLE = auto()  # There is no request, or aiohttp has it.
    QUEUED = auto()  # for a later event loop iteration; `_is_deferred` is set
    CHECKING_FRESHNESS = auto()  # for a read index, to reuse a response; `_requested_at` is set
    JOINED = auto()  # for another client's blocking query; `_requested_at` and `_shared_wait` are set
    HANDLING = auto()  # for its own handler; `_pending_response` is set, and `_own_wait` if others may join


# All transitions, with the methods of `HttpConnection` that make them. The tests of the fast path assert this table.
TRANSITIONS = {
    (ConnectionState.IDLE, ConnectionState.QUEUED): ("data_received", "_admit", "_feed_aiohttp"),
    (ConnectionState.QUEUED, ConnectionState.IDLE): ("_dispatch",),
    (ConnectionState.IDLE, ConnectionState.CHECKING_FRESHNESS): ("_serve_cached",),
    (ConnectionState.CHECKING_FRESHNESS, ConnectionState.IDLE): ("_on_freshness", "connection_lost"),
    (ConnectionState.CHECKING_FRESHNESS, ConnectionState.JOINED): ("_serve_cached",),
    (ConnectionState.JOINED, ConnectionState.IDLE): ("_on_wait_finished", "connection_lost"),
    (ConnectionState.IDLE, ConnectionState.HANDLING): ("_wait", "_begin_task"),
    (ConnectionState.HANDLING, ConnectionState.IDLE): ("_end_wait",),
}


class HttpConnections(Server):
    """The connections of one listener. It is also aiohttp's low-level server for them."""

    def __init__(
        self,
        handler: Any,
        heads: HeadCache,
        shortcut: Shortcut,
        prefixes: tuple[str, ...],
        turns_for: Callable[[Sequence[bytes]], JobScheduler],
        per_address_max: int | None,
        known: ResponseCache,
        **options: Any,
    ) -> None:
        """`shortcut` handles requests whose target starts with one of `prefixes`, and returns the encoded response.

        That is bytes, or chunks that are paced by the scheduler from `turns_for`. `per_address_max` limits the
        connections per client address. `known` is the response cache.
        """
        super().__init__(handler, **options)
        self.scheduler_for = turns_for
        self.per_address_max = per_address_max
        self.known = known
        self.count_by_address: Counter[str] = Counter()
        self.heads = heads
        self.shortcut = shortcut
        self.prefixes = prefixes
        self.options = {key: value for key, value in options.items() if key != "handler_cancellation"}
        self.open: set[HttpConnection] = set()
        self.budgets = ClientBudgets()
        # Decides whether a target with `dc=` may get a streamed response, which only aiohttp can send.
        self.may_stream: Callable[[str], bool] = lambda target: False
        self.proxies = TrustedProxies()  # exempt from `per_address_max`, since they connect for many clients
        self.warnings = LogDeduplicator()  # deduplicates warnings by client address
        self._sweep: asyncio.TimerHandle | None = None

    def connect(self) -> "HttpConnection":
        loop = asyncio.get_running_loop()
        if self._sweep is None:
            self._sweep = loop.call_later(_SWEEP_S, self._close_idle)
        return HttpConnection(self, loop=loop)

    def _close_idle(self) -> None:
        loop = asyncio.get_running_loop()
        self._sweep = loop.call_later(_SWEEP_S, self._close_idle) if self.open else None
        spread(map(HttpConnection.close_if_idle, list(self.open)), _SWEPT_AT_ONCE)

    def pre_shutdown(self) -> None:
        """Accept no further requests."""
        for one in self.open:
            one.is_closing = True
        super().pre_shutdown()

    async def shutdown(self, timeout: float | None = None) -> None:
        """Give requests in flight `timeout` seconds, then close all connections."""
        if self._sweep is not None:
            self._sweep.cancel()
        await asyncio.gather(*(one.shutdown(timeout) for one in self.open))


class HttpConnection(asyncio.Protocol):
    """An HTTP connection. It handles one request at a time, which goes through the states of `ConnectionState`."""

    __slots__ = (
        "_active",
        "_address",
        "_aiohttp",
        "_held",
        "_is_deferred",
        "_kind",
        "_loop",
        "_options",
        "_own_wait",
        "_pending_response",
        "_request",
        "_requested_at",
        "_scope",
        "_server",
        "_shared_wait",
        "_transport",
        "_unread",
        "_writable",
        "heartbeat_at",
        "is_closing",
        "is_in_reserve",
        "is_surplus",
    )  # fmt: skip
    _transport: asyncio.Transport

    def __init__(self, manager: HttpConnections, *, loop: asyncio.AbstractEventLoop, **options: Any) -> None:
        """`options` for aiohttp's protocol override those of the manager."""
        self._server = manager
        self._loop = loop
        self._options = options
        self._aiohttp: AiohttpProtocol | None = None
        self._request = _NO_REQUEST  # the latest request on the fast path
        self._active = loop.time()  # when the connection was last in use
        self.heartbeat_at = self._active
        self._kind = "other"  # of the latest request
        self._pending_response: Pending[EncodedResponse] | asyncio.Task[None] | None = None
        self._held: list[bytes] = []  # input that arrived while a request was pending
        self._is_deferred = False  # input is deferred to a later event loop iteration
        self._shared_wait: SharedWait | None = None  # another client's blocking query that this one joined
        self._own_wait: SharedWait | None = None  # this client's blocking query, which others may join
        # The arrival time of a request that waits for a freshness check or in a shared wait.
        self._requested_at: float | None = None
        self._writable: asyncio.Event | None = None  # exists while the transport's buffer is full
        self._unread: Transfer | None = None  # that buffer in the node's budget
        self._address: str | None = None  # the client's address, if connections are limited
        self._scope = b""  # part of each cache key
        self.is_surplus = False  # above the per-address limit, so it only gets a 429
        self.is_in_reserve = False  # above the node's limit, so it gets one short request
        self.is_closing = False  # no further request is accepted

    @property
    def state(self) -> ConnectionState:
        """The state, derived from the fields that hold its data, so that the two cannot disagree."""
        if self._is_deferred:
            return ConnectionState.QUEUED
        if self._shared_wait is not None:
            return ConnectionState.JOINED
        if self._requested_at is not None:
            return ConnectionState.CHECKING_FRESHNESS
        if self._pending_response is not None:
            return ConnectionState.HANDLING
        return ConnectionState.IDLE

    def data_received(self, data: bytes) -> None:
        """Handle input now, or buffer it for a later event loop iteration."""
        if not data:
            return
        self._active = self._loop.time()
        # This is `_is_busy`, inlined because it runs for every request.
        if self._pending_response is not None or self._is_deferred or self._requested_at is not None:
            self._buffer_input(data)
        elif self._aiohttp is not None and self._server.prefixes and self._aiohttp.is_settling():
            self._is_deferred = True
            self._buffer_input(data)
            self._loop.call_soon(self._loop.call_soon, self._admit_buffered)
        else:
            self._admit(data)

    def _parse_fast_path(self, data: bytes) -> RawRequest | None:
        """Return the request in `data` if it can take the fast path."""
        if (
            self.is_surplus
            or self.is_in_reserve
            or (self._aiohttp is not None and not self._aiohttp.is_idle())
        ):
            return None
        request = self._server.heads.recognize(data, self._scope)
        if request is None or not request.target.startswith(self._server.prefixes):
            return None
        return None if "dc=" in request.target and self._server.may_stream(request.target) else request

    def _admit(self, data: bytes) -> None:
        """Handle input in the first event loop iteration that has room for its kind of request."""
        request = self._parse_fast_path(data)
        if request is None and self.is_in_reserve and self._aiohttp is None and self._reject_if_full(data):
            return
        is_cached = request is not None and self._server.known.find(request.key)
        self._kind = "cached" if is_cached else kind_of(data) or self._kind
        queue = self._server.budgets.queues.by_kind[self._kind]
        if queue.try_start():
            self._dispatch(data, request)
        else:
            self._is_deferred = True
            queue.add(partial(self._dispatch, data, request))

    def _shed(self, data: bytes) -> bool:
        """Reject a read that has waited too long. Return False if it must be served."""
        is_new = data.startswith(b"GET ") and (self._aiohttp is None or self._aiohttp.is_idle())
        if not is_new or self.is_closing or self._writable is not None:
            return False
        queues = self._server.budgets.queues
        if not may_shed(data, queues.is_locked) or not queues.try_shed():
            return False
        # Where a request that is not simple ends is unknown, so its connection is closed.
        self._request = self._server.heads.recognize(data) or replace(_NO_REQUEST, closes=True)
        self._send(encode_response(503, _OVERLOAD_HEADERS, OVERLOADED.encode()))
        return True

    def _reject_if_full(self, data: bytes) -> bool:
        """Reject a blocking query in the reserve at once, so that retrying watchers do not crowd out other requests."""
        self._server.budgets.connections.note_request(self._transport)
        method, _, rest = data.partition(b"\r\n")[0].decode("latin-1").partition(" ")
        if method != "GET" or not is_blocking(rest):
            return False
        if may_monitor_lock(data, self._server.budgets.queues.is_locked):
            return False
        self._transport.write(encode_response(503, _OVERLOAD_HEADERS, FULL.encode(), keeps=False))
        self._close()
        return True

    def _admit_buffered(self) -> None:
        if self._held:
            self._admit(self._held.pop(0))

    def _dispatch(self, data: bytes, request: RawRequest | None, is_late: bool = False) -> bool:
        self._is_deferred = False
        is_shed = is_late and self._shed(data)
        if not is_shed:
            self._take(data, request)
        # Reading may be paused because of this input, if it waited for aiohttp to become idle.
        if self._held or self._aiohttp is not None:
            self._process_buffered()
        return is_shed

    def _take(self, data: bytes, request: RawRequest | None) -> None:
        """Serve a request on the fast path, or pass the bytes to aiohttp, which also handles slow clients."""
        if self.is_closing:
            return
        if request is None or self._transport.get_write_buffer_size():
            self._feed_aiohttp(data)
            return
        self._request = request
        if not (request.key and self._serve_cached(self._loop.time())):
            self._run(request)

    def _feed_aiohttp(self, data: bytes) -> None:
        """Pass input to aiohttp. Its parser is slow for tiny chunks, so those are spread over event loop iterations."""
        if len(data) > _SLICE_BYTES and data.count(b"\r\n") > _LINES_AT_ONCE:
            self._held.insert(0, data[_SLICE_BYTES:])
            data = data[:_SLICE_BYTES]
            self._is_deferred = True
            self._transport.pause_reading()
            self._loop.call_soon(self._admit_buffered)
        self._fallback().data_received(data)

    def _fallback(self) -> AiohttpProtocol:
        """Return aiohttp's protocol, which is created on first use."""
        if self._aiohttp is None:
            server = self._server
            options = server.options | self._options
            self._aiohttp = AiohttpProtocol(server, server.heads, server.warnings, loop=self._loop, **options)
            self._aiohttp.is_surplus = self.is_surplus
            self._aiohttp.is_in_reserve = self.is_in_reserve
            self._aiohttp.connection_made(self._transport)
            if self._writable is not None:
                self._aiohttp.pause_writing()
        return self._aiohttp

    # Response cache and shared waits

    def _serve_cached(self, since: float, *, is_fresh: bool = False) -> bool:
        """Serve the request from the cache, or join a blocking query with its key. Return False if neither exists.

        If the local state is not fresh enough for the consistency mode, this continues in `_on_freshness`.
        """
        cache = self._server.known
        key = self._request.key
        cached = cache.find(key)
        if cached is not None and (whole := cached.current(self._transport)) is not None:
            if is_fresh or cached.read.is_fresh():
                self._send(whole)
                cache.touch(key)
                cached.count(self._loop.time() - since)
            else:
                self._requested_at = since
                cached.read.when_fresh(self._on_freshness)
            return True
        wait = cache.waits.open.get(key)
        if wait is None or not wait.admits(since):
            return False
        self._requested_at = since
        if is_fresh or wait.is_fresh():
            self._shared_wait = wait
            wait.join(self._on_wait_finished)
        else:
            wait.when_fresh(self._on_freshness)
        return True

    def _on_freshness(self, is_fresh: bool) -> None:
        """Continue `_serve_cached` after the freshness check. If that failed, run the handler."""
        if self._requested_at is None:
            return
        since = self._requested_at
        self._requested_at = None
        if not (is_fresh and self._serve_cached(since, is_fresh=True)):
            self._run(self._request)
        if self._held:
            self._process_buffered()

    def _on_wait_finished(self, wait: SharedWait) -> None:
        """Send the response of the shared wait. If it cannot be shared, run the request again without blocking."""
        if self._shared_wait is not wait:
            return
        self._requested_at = None
        self._shared_wait = None
        is_for_client = wait.is_for is None or wait.is_for(self._transport)
        if wait.answer is not None and wait.count is not None and is_for_client:
            if isinstance(wait.answer, bytes):
                self._send(wait.answer)
            else:
                self._wait(wait.answer(self._transport))
            wait.count(0.0)
        else:
            self._run(replace(self._request, has_waited=True))
        if self._held:
            self._process_buffered()

    # Running the handler

    def _run(self, request: RawRequest) -> None:
        if request.key and not request.has_waited and "index=" in request.target:
            request = replace(request, shared=SharedWait(self._server.known.waits, request.key))
        try:
            response = self._server.shortcut(request, self._transport)
        except Exception as error:
            self._fail(error)
            return
        if isinstance(response, bytes):
            self._send(response)
        else:
            self._own_wait = request.shared
            self._wait(response)

    def _wait(self, response: EncodedResponse | Pending[EncodedResponse]) -> None:
        """Send a pending or chunked response: from a `Wake` callback if possible, otherwise from a task."""
        pending = response if isinstance(response, Pending) else later(response)
        if pending.when_woken(partial(self._on_wakeup, pending)):
            self._pending_response = pending
        else:
            self._begin_task(pending)

    def _begin_task(self, pending: Pending[EncodedResponse]) -> None:
        self._pending_response = self._loop.create_task(self._respond_later(pending), context=pending.context)
        self._pending_response.add_done_callback(pending.close)

    def _on_wakeup(self, pending: Pending[EncodedResponse]) -> None:
        """Resume a request that waited for a change. Must not raise, because the caller is applying a Raft command."""
        if self._pending_response is not pending:
            return
        try:
            response = pending.go_on()
            # It may block again, or return a chunked body.
            if not isinstance(response, bytes):
                self._wait(response)
                return
            self._send(response)
            self._end_wait()
            if self._held:
                self._process_buffered()
        except Exception as error:
            self._end_wait()
            self._fail(error)

    def _end_wait(self) -> None:
        """Clear the pending request, and wake the requests that joined it."""
        self._pending_response = None
        self._release_members()

    def _release_members(self) -> None:
        shared = self._own_wait
        self._own_wait = None
        if shared is not None:
            shared.finish()

    def _give_up(self) -> None:
        """Cancel the pending request."""
        if (handling := self._pending_response) is not None:
            if isinstance(handling, Pending):
                self._end_wait()
            handling.cancel()

    async def _respond_later(self, pending: Pending[EncodedResponse]) -> None:
        try:
            response = await pending.result()
            if not isinstance(response, bytes):
                self._release_members()  # They must not wait for this client, which may read slowly.
                await self._send_chunks(cast("ResponseChunks", response))
                response = b""
        except ConnectionError:
            return
        except Exception as error:
            self._fail(error)
            return
        finally:
            self._end_wait()
        self._send(response)
        if self._held:
            self._process_buffered()

    # Input and output

    def _buffer_input(self, data: bytes) -> None:
        """Buffer input until the pending response is sent. Pause reading if the buffer is full."""
        self._held.append(data)
        if len(self._held) >= _BUFFER_CHUNKS_MAX or len(data) >= _BUFFER_BYTES_MAX:
            self._transport.pause_reading()

    def _process_buffered(self) -> None:
        """Handle buffered input until a request has to wait."""
        while self._held and not self._is_busy():
            data = self._held.pop(0)
            self._take(data, self._parse_fast_path(data))
        if self._held or self._transport.is_closing():
            return
        if self._aiohttp is None or not self._aiohttp.has_paused_reading():
            self._transport.resume_reading()

    def _send(self, response: bytes) -> None:
        """Write a response, or the end of one, and close the connection if the client asked for that."""
        request = self._request
        transport = self._transport
        if transport.is_closing():
            return
        transport.write(_add_request_headers(response, request) if request.id or request.closes else response)
        if request.closes:
            self._close()
        elif request.body:  # An idle connection must not hold it.
            self._request = _NO_REQUEST

    async def _send_chunks(self, chunks: ResponseChunks) -> None:
        """Write a large response, respecting backpressure and yielding between chunks."""
        scheduler = self._server.scheduler_for(chunks)
        transfer = chunks.transfer
        transfer.begin(sum(map(len, chunks)))
        try:
            for number, chunk in enumerate(chunks):
                await scheduler.run(
                    partial(self._write, chunk if number else _add_request_headers(chunk, self._request))
                )
                transfer.waiting -= len(chunk)
                if self._writable is not None:
                    await self._writable.wait()
        finally:
            self._server.budgets.responses.remove(transfer)

    def _write(self, chunk: bytes) -> bool:
        if not self._transport.is_closing():
            self._transport.write(chunk)
        return False

    def pause_writing(self) -> None:
        """Count the transport's buffer, which covers streams and all other responses that are not counted whole."""
        self._writable = asyncio.Event()
        self._unread = Transfer(self._transport, self._transport.get_write_buffer_size())
        self._server.budgets.responses.add(self._unread)
        if self._aiohttp is not None:
            self._aiohttp.pause_writing()

    def resume_writing(self) -> None:
        self._wake_writer()
        if self._aiohttp is not None:
            self._aiohttp.resume_writing()

    def _wake_writer(self) -> None:
        if self._writable is not None:
            self._writable.set()
            self._writable = None
        if self._unread is not None:
            self._server.budgets.responses.remove(self._unread)
            self._unread = None

    # Connection lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Enforce the connection limits of the node and of the client's address."""
        self._transport = cast(asyncio.Transport, transport)
        limit = self._server.per_address_max
        peer = transport.get_extra_info("peername")
        # The client has reset the connection before it was accepted. Its request can be read, but has no address.
        if peer is None and transport.get_extra_info("socket") is not None:
            self._transport.abort()
            return
        self._scope = _LOOPBACK if is_loopback(self._transport) else b""
        server = self._server
        server.open.add(self)
        if not server.budgets.connections.admit(self._transport):
            self.is_in_reserve = True
            server.budgets.connections.admit_to_reserve(self._transport)
        if limit is None or not isinstance(peer, tuple) or server.proxies.trusts(str(peer[0])):
            return
        if peer[0] in server.proxies.relays:
            return
        self._address = address = str(peer[0])
        server.count_by_address[address] += 1
        surplus = server.count_by_address[address] - limit
        if surplus > 0:
            self.is_surplus = True
            # Excess connections use file descriptors too, so only a few may wait.
            if surplus > limit // 8 + 8:
                self._fallback().refuse(b"429 Too Many Requests")
            else:
                self._loop.call_later(SURPLUS_S, self._close)

    def connection_lost(self, exc: BaseException | None) -> None:
        self.is_closing = True
        self._server.open.discard(self)
        self._server.budgets.connections.release(self._transport)
        if self._address is not None:
            counts = self._server.count_by_address
            counts[self._address] -= 1
            if not counts[self._address]:
                counts.pop(self._address)
            self._address = None
        self._held.clear()
        if self._shared_wait is not None:
            self._shared_wait.leave(self._on_wait_finished)
        self._requested_at = None
        self._shared_wait = None
        self._wake_writer()
        if self._pending_response is not None or self._aiohttp is not None:
            self._server.budgets.connections.closing.run(partial(self._cancel_request, exc))

    def _cancel_request(self, exc: BaseException | None) -> None:
        if self._own_wait is None or not self._own_wait.outlives(self._give_up):
            self._give_up()
        if self._aiohttp is not None:
            self._aiohttp.connection_lost(exc)

    def eof_received(self) -> bool:
        """Keep a half-closed connection open until its responses are sent."""
        return close_after_response(self._transport, self._activity, self._server.budgets.connections.closing)

    def _activity(self) -> Activity:
        found = "idle" if self._aiohttp is None else self._aiohttp.activity()
        if self._shared_wait or self._own_wait or found == "blocking":
            return "blocking"
        return "handling" if self._is_busy() else found

    def _is_busy(self) -> bool:
        return self.state is not ConnectionState.IDLE

    def close_if_idle(self) -> None:
        """Close the connection if it has had no request for the keep-alive timeout."""
        now = self._loop.time()
        if self._is_busy() or (self._aiohttp is not None and self._aiohttp.is_busy()):
            self._active = now
        elif now - self._active > _KEEPALIVE_S:
            self._close()
            if self._transport.get_write_buffer_size():  # Closing waits for a client that does not read.
                self._transport.abort()

    def _fail(self, error: Exception) -> None:
        """Log an unexpected exception from the fast path, and close the connection."""
        log.error("a request failed unexpectedly", exc_info=error)
        self._close()

    def _close(self) -> None:
        self.is_closing = True
        self._transport.close()

    async def shutdown(self, timeout: float | None = 15.0) -> None:
        """Give the current request as much time as aiohttp would, then close."""
        if self._shared_wait is not None:
            self._shared_wait.leave(self._on_wait_finished)
            self._on_wait_finished(self._shared_wait)
        self._on_freshness(False)
        if isinstance(self._pending_response, Pending):
            self._pending_response.when_woken(None)
            self._begin_task(self._pending_response)
        if isinstance(self._pending_response, asyncio.Task):
            await asyncio.wait([self._pending_response], timeout=timeout)
        if self._aiohttp is not None:
            await self._aiohttp.shutdown(timeout)
        self._close()


def heartbeat_interval_s(transport: object) -> float:
    """Note a heartbeat, and return the seconds since the previous one on its connection, or since that was opened."""
    connection = transport.get_protocol() if hasattr(transport, "get_protocol") else None
    if not isinstance(connection, HttpConnection):
        return 0.0
    previous = connection.heartbeat_at
    connection.heartbeat_at = connection._loop.time()
    return connection.heartbeat_at - previous


def _add_request_headers(response: bytes, request: RawRequest) -> bytes:
    """Insert the headers that differ between requests with the same key. The audit log may have chosen another ID."""
    fields = b""
    if request.id and response.find(_ID_FIELD, 0, response.find(b"\r\n\r\n")) < 0:
        fields = _ID_FIELD + request.id
    if request.closes:
        fields = b"\r\nConnection: close" + fields
    return response.replace(b"\r\n", fields + b"\r\n", 1)
