"""The HTTP listener: adapts aiohttp's low-level server to `Request` and `Response`.

aiohttp parses HTTP/1.1, manages keep-alive, reads chunked bodies, and cancels the handler when its client disconnects.
This module adds limits, `Expect: 100-continue` and gzip. Simple requests bypass aiohttp (see `connection`): they arrive
as `RawRequest`, run through the same handlers, and return bytes. Only this package uses aiohttp's server side.
"""

import asyncio
import contextlib
import gzip
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Protocol

from aiohttp.hdrs import ACCEPT_ENCODING

from raftreg.errors import Overloaded, Refused
from raftreg.http import aiohttp_server as web
from raftreg.http.body_limits import EAGER_BODY_MAX, Admit, BodyReader, ResponseBudget, ResponseChunks
from raftreg.http.body_limits import BodyLimit as BodyLimit
from raftreg.http.budgets import ClientBudgets
from raftreg.http.buffered_response import WHOLE_MAX, BufferedResponse, head
from raftreg.http.connection import FULL, EncodedResponse, HttpConnections
from raftreg.http.eager_tasks import Pending, begin
from raftreg.http.go_compat import is_blocking
from raftreg.http.head_cache import HeadCache, RawRequest
from raftreg.http.large_json import LargeBody
from raftreg.http.message import (
    REQUEST_ID,
    ClientConnection,
    QueryString,
    Request,
    Response,
    decode_percent,
    text_response,
)
from raftreg.http.priorities import may_monitor_lock, may_shed
from raftreg.http.proxies import TrustedProxies
from raftreg.http.response_cache import CachedResponse, ResponseCache
from raftreg.http.shared_waits import AT_ONCE
from raftreg.http.tls_listener import TlsListener
from raftreg.runtime.event_loop import JobScheduler, wait_for_slot
from raftreg.runtime.memory import drop_tracebacks
from raftreg.runtime.startup import dual_stack

log = logging.getLogger(__name__)
_server_log = log.getChild("http")  # for aiohttp's own messages

LINE_MAX = 64 * 1024  # bytes of the request line and of a header, because keys may be long
_LONG_TARGET = 8 * 1024  # bytes; the escapes of a longer one may take milliseconds to decode
GZIP_MIN = 256  # bytes of body below which compression costs more than it saves
_GZIP_MAX = 1024 * 1024  # bytes of body that the event loop compresses in one step
_GZIP_LEVEL = 1
# The compressed form of bodies up to this size is cached for other clients.
_GZIP_CACHED_MAX = 256 * 1024
# A watcher's response up to this size, as sent, is written in one step. A slow client then holds no more than a chunk.
_ONE_WRITE_MAX = 256 * 1024
_MEDIUM_MAX = 1024 * 1024  # responses up to this size (about 1,400 instances) pause less often
_MEDIUM_BETWEEN_PAUSES = 64  # chunks between pauses; more would increase write latency
BODY_PAUSE_S = 30.0  # timeout between two chunks of a request body
_CLOSING_POLL_S = 0.02
_ACCEPTED_AT_ONCE = 8  # connections per event loop iteration
_DISCONNECTED = "a client disconnected while its response was being sent"
_SERVER = "raftreg"
_POLICY_HEADER = "X-Consul-Default-ACL-Policy"
_ACLS_HEADER = "X-Raftreg-ACLs"
_SERVER_HEADERS = f"Server: {_SERVER}\r\n"
_CLUSTER_HEADER = "X-Raftreg-Cluster-ID"
_COMPRESSED_TYPE = "application/x-gzip"  # compressed already

Reply = EncodedResponse | Pending[EncodedResponse]
Fallback = Callable[[RawRequest, ClientConnection | None], Reply]  # passes a request to its handler


class Shortcuts(Protocol):
    """Serves common requests without their handlers."""

    def is_usual(self, headers: Mapping[str, str]) -> bool: ...

    def begin(self, plain: RawRequest, fail: Fallback, connection: ClientConnection) -> Reply | None: ...


def _default_error_response(request: Request, error: Exception) -> Response:
    if isinstance(error, Refused):
        drop_tracebacks(error)  # Its frames hold the partial body, which counts against the response budget.
        return text_response(error.status, error.text)
    if isinstance(error, Overloaded):
        return text_response(503, str(error))
    log.error("a %s request failed unexpectedly", request.method, exc_info=error)
    return text_response(500, f"internal error: {type(error).__name__}")


class Listener:
    """Serves the HTTP API on one address, and over HTTPS on another."""

    def __init__(
        self,
        answer: Callable[[Request], Awaitable[Response]],
        body_limit: BodyLimit,
        host: str | None,
        port: int,
        *,
        https: TlsListener | None = None,
        eager: tuple[str, ...] = (),
        policy: Callable[[], str] = lambda: "off",
        connections_max: int | None = None,
        on_refusal: Callable[[Request, Response], object] | None = None,
        known: ResponseCache | None = None,
        writes: Shortcuts | None = None,
        admit: Admit | None = None,
        error_response: Callable[[Request, Exception], Response] = _default_error_response,
        needs_all_headers: Callable[[], bool] = lambda: True,
        budgets: ClientBudgets | None = None,
        downloads: Collection[str] = (),
    ) -> None:
        """Configure the listener. `start` binds the address.

        Args:
            answer: The request handler.
            body_limit: Returns the body size limit for a decoded path.
            host: None to serve only `https`.
            eager: Target prefixes whose handlers may start outside a task (see `raftreg.http.eager_tasks`).
            policy: Returns the default ACL policy, "allow" or "deny", or "off" while ACLs are disabled.
            connections_max: The connection limit per client address.
            on_refusal: Called for requests that are rejected before they reach `answer`.
            known: The response cache. The caller is responsible for clearing it.
            writes: Serves common writes and reads without `answer`.
            admit: May reject a request before its body is read.
            error_response: Handles errors that are raised while a large body is encoded.
            needs_all_headers: If it returns False, a simple request has only the headers in `head_cache.RELEVANT`.
            budgets: The resources that this listener shares with the node's others.
            downloads: Paths whose GET handlers build a large body by themselves. They wait for the response budget.
        """
        self._handler = answer
        self._eager_prefixes = eager
        self._policy = policy
        self.cluster_id: Callable[[], str] = lambda: ""  # empty until the node belongs to a cluster
        self._connections_max = connections_max
        self._on_refusal = on_refusal
        self._cache = ResponseCache() if known is None else known
        self._caches_responses = known is not None
        self._writes = writes
        self._needs_all_headers = needs_all_headers
        self._error_response = error_response
        self._budgets = budgets or ClientBudgets()
        self._downloads = downloads
        self._bodies = BodyReader(body_limit, admit)
        self.may_stream: Callable[[str], bool] = lambda target: False  # see `HttpConnections`
        self.proxies = TrustedProxies()  # see `HttpConnections`
        self._address = host, port
        self._https = https
        self._http_connections: HttpConnections | None = None
        self._servers: list[asyncio.Server] = []
        self._scheduler = JobScheduler()
        self._medium_scheduler = JobScheduler(_MEDIUM_BETWEEN_PAUSES)
        self._budgets.queues.by_kind["large"].is_blocked = self._scheduler.is_crowded
        self._budgets.queues.by_kind["medium"].is_blocked = self._medium_scheduler.is_crowded
        self._responses = ResponseBudget(self._scheduler, self._budgets.responses)
        # Handlers that are reading a request body or streaming a response.
        self._streaming_tasks: set[asyncio.Task[Any]] = set()

    async def start(self) -> None:
        """Listen for HTTP. Raises OSError if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        self._http_connections = HttpConnections(
            self._handle,
            HeadCache(
                EAGER_BODY_MAX, lambda headers: self._writes is not None and self._writes.is_usual(headers)
            ),
            self._serve_fast_path,
            self._eager_prefixes,
            self._scheduler_for,
            self._connections_max,
            self._cache,
            handler_cancellation=True,
            access_log=None,
            logger=_server_log,
            auto_decompress=False,  # a value is stored as it was sent
            max_line_size=LINE_MAX,
            max_field_size=LINE_MAX,
        )
        self._http_connections.budgets = self._budgets
        self._http_connections.may_stream = self.may_stream
        self._http_connections.proxies = self.proxies
        host, port = self._address
        if host is None:
            return
        hosts, port = dual_stack(host, port)
        listen = partial(loop.create_server, self.connect, backlog=1024)
        self._servers.append(await listen(hosts, port, reuse_address=True))
        # uvloop accepts one connection per descriptor and iteration, which is too few for a busy loop.
        copies = [bound.dup() for bound in list(self._servers[0].sockets) * (_ACCEPTED_AT_ONCE - 1)]
        self._servers += [await listen(sock=copy) for copy in copies]
        accept = self._budgets.connections.accept_backlog
        sockets = copies[: len(self._servers[0].sockets)]
        for queue in self._budgets.queues.by_kind.values():
            queue.on_backlog = lambda: [accept(one, self.connect) for one in sockets]

    def start_https(self) -> None:
        """Listen for HTTPS, if configured. Call it after `start`. Raises OSError if the address cannot be bound."""
        if self._https is not None:
            self._https.start(self.connect, self._budgets.connections)

    def connect(self) -> asyncio.Protocol:
        assert self._http_connections is not None
        return self._http_connections.connect()

    @property
    def port(self) -> int:
        """The bound port for plain HTTP, even if port 0 was requested. 0 if there is none."""
        return int(self._servers[0].sockets[0].getsockname()[1]) if self._servers else 0

    async def stop(self, grace_s: float = 5.0) -> None:
        """Accept no more connections, give requests in flight `grace_s` seconds, then close the others."""
        for queue in self._budgets.queues.by_kind.values():
            queue.on_backlog = bool
        for server in self._servers:
            server.close()
        if self._https is not None:
            self._https.stop()
        if self._http_connections is None:
            return
        self._http_connections.pre_shutdown()  # idle connections would block `shutdown`
        closing = asyncio.ensure_future(self._http_connections.shutdown(grace_s))
        while not closing.done():
            # aiohttp has stopped reading request bodies and streams never end, so these handlers cannot finish.
            for task in self._streaming_tasks:
                task.cancel()
            await asyncio.wait([closing], timeout=_CLOSING_POLL_S)
        await closing
        self._cache.clear()

    async def _respond_plain(self, plain: RawRequest, connection: ClientConnection | None) -> EncodedResponse:
        """Run the handler and return the encoded response: bytes, or chunks if it is large."""
        # If the cache is cleared while the handler runs, this response must not enter it.
        generation = self._cache.generation
        request = self._request_for_handler(plain, connection)
        response = await self._handler(request)
        lines = (
            _v1_headers(self._policy(), self.cluster_id()) if plain.target[:4] == "/v1/" else _SERVER_HEADERS
        )
        if response.large is not None:
            if plain.shared is not None or plain.has_waited:
                return await self._respond_to_watcher(plain, request, response, response.large, lines)
            response = await self._finish_body(request, response, response.large, plain.whole)
        assert response.stream is None
        if (chunks := response.pieces) is not None:
            first = head(response.status, response.headers, sum(map(len, chunks)), lines=lines)
            held_chunks = self._responses.hold(chunks, connection)
            held_chunks.insert(0, first)
            return held_chunks
        body = response.body if len(response.body) < GZIP_MIN else _encode_body(request, response)
        return self._encode_and_share(plain, response, body, lines, generation)

    async def _respond_to_watcher(
        self, plain: RawRequest, request: Request, response: Response, large: LargeBody, lines: str
    ) -> EncodedResponse:
        """Encode the large response to a blocking query, and give it to the requests that joined."""
        generation = self._cache.generation
        chunks = large.chunks_now(compressed=_choose_encoding(request, response))
        if chunks is None:
            response = await self._finish_body(request, response, large, plain.whole)
            chunks = response.pieces
            if not isinstance(chunks, ResponseChunks):  # an error
                return self._encode_and_share(plain, response, response.body, lines, generation)
            try:
                await wait_for_slot(AT_ONCE)  # All watchers of this body have resumed in the same iteration.
            finally:
                self._budgets.responses.remove(chunks.transfer)
            if generation != self._cache.generation:  # The ACLs may have changed, so the others check again.
                response.repeat = None
        size = sum(map(len, chunks))
        if size <= _ONE_WRITE_MAX:
            return self._encode_and_share(plain, response, b"".join(chunks), lines, generation)
        first = head(response.status, response.headers, size, lines=lines)
        for_client = partial(self._responses.hold_shared, large, (first, *chunks))
        if plain.shared is not None and response.repeat is not None and response.count is not None:
            plain.shared.answer = for_client
            plain.shared.count = response.count
            plain.shared.is_for = response.repeat.is_for
        return for_client(request.connection)

    def _request_for_handler(self, plain: RawRequest, connection: ClientConnection | None) -> Request:
        """Parse a request of the fast path. One that has already waited in a shared query must not block again."""
        request = plain.parse(connection)
        if plain.has_waited:
            request.query = request.query.without("index", "hash")
        if self._needs_all_headers():
            request.headers = plain.all_headers()
        request.failure = plain.failure
        if self._caches_responses:
            request.shared = plain.shared
        return request

    def _encode_and_share(
        self, plain: RawRequest, response: Response, body: bytes, lines: str, generation: int
    ) -> bytes:
        """Encode a small response. If it is repeatable, give it to the requests that joined, or else to the cache."""
        read = response.repeat
        count = response.count
        if read is None or count is None or not (self._caches_responses and plain.key):
            return head(response.status, response.headers, len(body), lines=lines) + body
        cached = CachedResponse(response, read, count, body, lines)
        if plain.shared is not None:
            plain.shared.answer = cached.encoded
            plain.shared.count = count
            plain.shared.is_for = read.is_for
        elif read.lasts and not plain.has_waited:
            # The read's query holds decoded parts of the target, with up to four bytes per character.
            held = read.held_bytes + len(plain.target) * (4 if "%" in plain.target else 1)
            self._cache.keep(plain.key, cached, len(cached.encoded) + held, generation)
        return cached.encoded

    def _serve_fast_path(self, plain: RawRequest, connection: ClientConnection) -> Reply:
        """Handle a request that bypasses aiohttp. Return the encoded response, or a `Pending` for it."""
        reply = self._writes and self._writes.begin(plain, self._begin_handler, connection)
        return reply or self._begin_handler(plain, connection)

    def _begin_handler(self, plain: RawRequest, connection: ClientConnection | None) -> Reply:
        return begin(self._respond_plain(plain, connection))

    async def _handle(self, incoming: web.BaseRequest) -> web.StreamResponse:
        if len(incoming.raw_path) > _LONG_TARGET:
            await wait_for_slot()
        raw_path, _, raw_query = _target(incoming.raw_path).partition("?")
        request = Request(
            incoming.method,
            decode_percent(raw_path),
            raw_path,
            QueryString.parse(raw_query),
            _headers(incoming),
        )
        request.connection = incoming.transport
        refusal = self._too_many(incoming, request) or _refusal(incoming)
        if refusal is not None:
            return self._refuse(incoming, request, refusal)
        try:
            if incoming.body_exists:
                with self._cancelled_on_stop():
                    refusal = await self._bodies.read(incoming, request, BODY_PAUSE_S)
                if refusal is not None:
                    return self._refuse(incoming, request, refusal)
            if request.path in self._downloads and request.is_read:
                response = await self._download(request)
            else:
                response = await self._handler(request)
            if response.large is not None:
                line = f"{request.method} {incoming.raw_path}".encode(errors="replace")
                response = await self._finish_body(request, response, response.large, line)
        finally:
            self._bodies.release(request)
        _add_server_headers(request, response, self._policy(), self.cluster_id())
        is_in_reserve = _is_in_reserve(incoming)
        if is_in_reserve:
            response.headers["Connection"] = "close"
            incoming.protocol.close()
        if response.stream is not None:
            with self._cancelled_on_stop():
                return await self._stream(incoming, response, response.stream)
        if response.pieces is not None:
            return await self._send_chunks(
                incoming, response, self._responses.hold(response.pieces, request.connection)
            )
        # This server never changes the protocol, but aiohttp's parser may have switched already.
        return _to_aiohttp(
            incoming, request, response, is_last=is_in_reserve or "Upgrade" in incoming.headers
        )

    @contextlib.contextmanager
    def _cancelled_on_stop(self) -> Iterator[None]:
        task = asyncio.current_task()
        assert task is not None
        self._streaming_tasks.add(task)
        try:
            yield
        finally:
            self._streaming_tasks.discard(task)

    def _too_many(self, incoming: web.BaseRequest, request: Request) -> Response | None:
        """Return the rejection if a connection limit does not allow the request, otherwise None."""
        if getattr(incoming.protocol, "is_surplus", False):
            text = (
                f"more than {self._connections_max} connections from {request.peer}: use fewer and keep them open, or "
                "raise the setting http-max-conns-per-client"
            )
            response = text_response(429, text)
        elif _is_in_reserve(incoming) and request.is_read and is_blocking(incoming.raw_path):
            line = f"{request.method} {incoming.raw_path}".encode(errors="replace")
            if may_monitor_lock(line, self._budgets.queues.is_locked):
                return None
            response = text_response(503, FULL)
        else:
            return None
        response.headers["Retry-After"] = "1"
        return response

    def _refuse(self, incoming: web.BaseRequest, request: Request, refusal: Response) -> web.StreamResponse:
        """Reject a request without calling a handler, and close the connection."""
        if self._on_refusal is not None and refusal.status >= 400:
            self._on_refusal(request, refusal)
        _add_server_headers(request, refusal, self._policy(), self.cluster_id())
        return _to_aiohttp(incoming, request, refusal, is_last=True)

    async def _finish_body(
        self, request: Request, response: Response, large: LargeBody, line: bytes
    ) -> Response:
        """Encode the rest of a large body into `response.pieces`, gzipped if the client accepts that.

        `line` is the request line as the client sent it.
        """
        compressed = _choose_encoding(request, response)
        try:
            if may_shed(line, self._budgets.queues.is_locked):
                await self._budgets.queues.wait(
                    "medium" if large.has_begun and large.size <= _MEDIUM_MAX else "large"
                )
            response.pieces = await self._responses.complete(large, request.connection, compressed=compressed)
        except Exception as error:  # a filter that is too expensive for a row, or a bug
            return self._error_response(request, error)
        return response

    async def _download(self, request: Request) -> Response:
        try:
            return await self._responses.download(self._handler, request)
        except Overloaded as error:
            return self._error_response(request, error)

    def _scheduler_for(self, chunks: Sequence[bytes]) -> JobScheduler:
        """Return the scheduler that paces a response.

        Pausing after every chunk would allow only 500 chunks per second.
        """
        return self._medium_scheduler if sum(map(len, chunks)) <= _MEDIUM_MAX else self._scheduler

    async def _send_chunks(
        self, incoming: web.BaseRequest, response: Response, chunks: ResponseChunks
    ) -> web.StreamResponse:
        """Send a complete body as fast as the client accepts it."""
        outgoing = web.StreamResponse(status=response.status, headers=response.headers)
        size = outgoing.content_length = sum(map(len, chunks))
        scheduler = self._scheduler_for(chunks)
        transfer = chunks.transfer
        transfer.begin(size)
        try:
            await outgoing.prepare(incoming)
            for chunk in chunks:
                await scheduler.run(bool)  # Yield explicitly: with a fast client, `write` never does.
                transfer.waiting -= len(chunk)
                await outgoing.write(chunk)
            await outgoing.write_eof()
        except ConnectionError:
            log.debug(_DISCONNECTED)
        finally:
            self._budgets.responses.remove(transfer)
        return outgoing

    async def _stream(
        self, incoming: web.BaseRequest, response: Response, chunks: AsyncGenerator[bytes]
    ) -> web.StreamResponse:
        """Send chunks until the stream ends, or the client disconnects and this task is cancelled."""
        outgoing = web.StreamResponse(status=response.status, headers=response.headers)
        if incoming.version >= web.HttpVersion11:
            outgoing.enable_chunked_encoding()
        else:
            outgoing.force_close()  # closing the connection ends the response
        try:
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    if not outgoing.prepared:
                        await outgoing.prepare(incoming)
                    if chunk:
                        await outgoing.write(chunk)
            await outgoing.write_eof()
        except ConnectionError:
            log.debug(_DISCONNECTED)
        return outgoing


def _should_log(record: logging.LogRecord) -> bool:
    """Exclude malformed HTTP from the log. The client got a 400, and port scans must not fill the log."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, web.HttpProcessingError)


_server_log.addFilter(_should_log)


def _is_in_reserve(incoming: web.BaseRequest) -> bool:
    return getattr(incoming.protocol, "is_in_reserve", False)


def _target(raw: str) -> str:
    """Return the path and query of a request target, also from the absolute form that clients of a proxy send."""
    if raw.startswith("/"):
        return raw.partition("#")[0]
    _, scheme, rest = raw.partition("://")
    return "/" + rest.partition("/")[2] if scheme else raw


def _headers(incoming: web.BaseRequest) -> Mapping[str, str]:
    """Return the headers. A host in the request target replaces the one in `Host` (RFC 9112, section 3.2.2)."""
    if incoming.raw_path.startswith("/"):
        return incoming.headers
    headers = incoming.headers.copy()
    headers["Host"] = incoming.raw_path.partition("://")[2].partition("/")[0].partition("?")[0]
    return headers


def _refusal(incoming: web.BaseRequest) -> Response | None:
    """Return an error response for an unsupported use of HTTP, otherwise None."""
    if incoming.version < web.HttpVersion10:
        return text_response(400, "HTTP/1.0 or newer is needed")
    if incoming.raw_path == "*" or incoming.method == "CONNECT":
        return Response(200 if incoming.method == "OPTIONS" else 405)
    if not incoming.body_exists:
        return None
    headers = incoming.headers
    coding = headers.get("Transfer-Encoding")
    if coding is not None and coding.lower() != "chunked":
        return text_response(501, "the only supported Transfer-Encoding is chunked")
    expected = headers.get("Expect")
    if expected is not None and expected.lower() != "100-continue":
        return text_response(417, "the only supported Expect value is 100-continue")
    return None


def _v1_fields(policy: str, cluster_id: str) -> dict[str, str]:
    """Return the headers that only responses under /v1 have."""
    fields = {_POLICY_HEADER: "deny" if policy == "deny" else "allow"}
    if policy == "allow":
        # Consul's header also says "allow" without ACLs, but a client must know whether a rule can hide data from it.
        fields[_ACLS_HEADER] = "enabled"
    if cluster_id:
        fields[_CLUSTER_HEADER] = cluster_id
    return fields


@lru_cache(maxsize=8)
def _v1_headers(policy: str, cluster_id: str) -> str:
    """Return the header lines of every response under /v1."""
    fields = _v1_fields(policy, cluster_id)
    return _SERVER_HEADERS + "".join(f"{name}: {value}\r\n" for name, value in fields.items())


def _add_server_headers(request: Request, response: Response, policy: str, cluster_id: str) -> None:
    """Add the request ID and Server headers and, under /v1, those of `_v1_headers`, in the fast path's order."""
    added: dict[str, str] = {REQUEST_ID: request.id} if request.id else {}
    added["Server"] = _SERVER
    if request.raw_path[:4] == "/v1/":
        added |= _v1_fields(policy, cluster_id)
    response.headers = added | response.headers


def encode_whole(
    request: Request, policy: str, status: int, fields: str, body: bytes, cluster_id: str = ""
) -> bytes:
    """Encode a 200 or 404 under /v1. `fields` are header lines without any text of a client."""
    if len(body) >= GZIP_MIN:
        response = Response(status, {}, body)
        body = _encode_body(request, response)
        fields += "".join(f"{name}: {value}\r\n" for name, value in response.headers.items())
    return (
        f"HTTP/1.1 {'200 OK' if status == 200 else '404 Not Found'}\r\n{_v1_headers(policy, cluster_id)}{fields}"
        f"Date: {web.rfc822_formatted_time()}\r\nContent-Length: {len(body)}\r\n\r\n"
    ).encode() + body


def _choose_encoding(request: Request, response: Response) -> bool:
    """Return whether to gzip a large body, and set the matching headers."""
    compressed = _accepts_gzip(request.headers.get("Accept-Encoding", ""))
    response.headers["Vary"] = "Accept-Encoding"
    if compressed:
        response.headers["Content-Encoding"] = "gzip"
    return compressed


def _encode_body(request: Request, response: Response) -> bytes:
    """Return the body, gzipped if the client accepts that and the size is in range. Sets the matching headers."""
    headers = response.headers
    body = response.body
    if GZIP_MIN <= len(body) <= _GZIP_MAX and headers.get("Content-Type") != _COMPRESSED_TYPE:
        headers["Vary"] = "Accept-Encoding"
        if _accepts_gzip(request.headers.get(ACCEPT_ENCODING, "")):
            body = _compressed(body) if len(body) <= _GZIP_CACHED_MAX else _compress(body)
            headers["Content-Encoding"] = "gzip"
    return body


def _to_aiohttp(
    incoming: web.BaseRequest, request: Request, response: Response, *, is_last: bool
) -> web.StreamResponse:
    """Convert the response to aiohttp's type. `is_last` closes the connection after it."""
    body = _encode_body(request, response)
    headers = response.headers
    transport = incoming.transport
    if (
        transport is None
        or transport.get_write_buffer_size()
        or len(body) > WHOLE_MAX
        or request.method == "HEAD"
        or is_last
    ):
        outgoing = web.Response(status=response.status, headers=headers, body=body)
        if is_last:
            outgoing.force_close()
        return outgoing
    return BufferedResponse(response.status, headers, body)


def _compress(body: bytes) -> bytes:
    return gzip.compress(body, _GZIP_LEVEL, mtime=0)


_compressed = lru_cache(maxsize=16)(_compress)  # after a change, many clients get the same body


@lru_cache(maxsize=16)
def _accepts_gzip(accepted: str) -> bool:
    """Return whether an Accept-Encoding header names gzip, with a quality above zero."""
    for part in accepted.split(",", 32)[:32]:
        coding, _, quality = part.partition(";")
        if coding.strip().lower() == "gzip":
            return quality.replace(" ", "").lower() not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False
