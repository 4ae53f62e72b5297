"""Sends a request to another datacenter, trying its verified addresses in turn.

Every attempt has a deadline. A request that may have arrived is sent again only if that is safe, and after that only a
success is final: a rejection of the second attempt says nothing about the first.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from typing import Final, TypeVar

import aiohttp
from multidict import istr
from yarl import URL

from raftreg.datacenters.endpoint import ConnectionPool, Endpoint, describe
from raftreg.datacenters.link import Link
from raftreg.datacenters.views import NO_PATH
from raftreg.errors import OutcomeUnknown, Overloaded, Refused
from raftreg.runtime.connection_budget import ADVICE, ConnectionBudget
from raftreg.structs import MutableStruct

T = TypeVar("T")

FORWARDED: Final = istr("X-Raftreg-Forwarded")  # names the datacenter that a request comes from
# How long a response may take after the request's own wait. A node gives up on a leader after 10 s.
RESPONSE_S = 15.0
_SLOW_RESPONSE_S: Final = 660.0
_UPLOAD_RATE_MIN: Final = 16 * 1024  # bytes per second
_CONNECT_S: Final = 2.5
_POLL_S: Final = 0.25  # how often a waiting request checks whether its connection is presumed dead
_REPLAY_MAX: Final = 1024 * 1024  # bytes of a streamed body that are retained for a retry
_STREAM_MIN_BYTES: Final = 64 * 1024  # bytes of a response that is worth streaming
_NO_LEADER: Final = b"No cluster leader"
_OUTCOME_UNKNOWN: Final = b"rpc error"
_NODE_HEADER: Final = "X-Consul-Default-ACL-Policy"  # a header that the errors of a proxy lack


class Upload:
    """A request body that is sent while it arrives. A short one can be sent again."""

    def __init__(self, beginning: list[bytes], rest: AsyncIterator[bytes]) -> None:
        self._chunks = beginning
        self._rest = rest
        self._size = sum(map(len, beginning))

    @property
    def can_replay(self) -> bool:
        return self._size <= _REPLAY_MAX

    async def chunks(self) -> AsyncIterator[bytes]:
        for chunk in tuple(self._chunks):
            yield chunk
        async for chunk in self._rest:
            self._size += len(chunk)
            if self.can_replay:
                self._chunks.append(chunk)
            yield chunk


class RemoteRequest(MutableStruct):
    """A request for another datacenter. `target` is the encoded path and query string."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes | Upload
    is_idempotent: bool
    streams: bool  # whether a successful response may be returned before its body has arrived
    wait_s: float = 0.0  # of a blocking query
    is_slow: bool = False  # whether the other node may be silent for minutes
    is_renewal: bool = False  # of a session: it can be repeated like a read, and its 404 is final


class RemoteResponse(MutableStruct):
    """A response, whose body is either in `chunks` or in `stream`. The stream raises AttemptFailed if it is cut."""

    status: int
    headers: Mapping[str, str]
    chunks: list[bytes]
    stream: AsyncGenerator[bytes] | None = None


class AttemptFailed(Exception):
    """An attempt ended without a complete response."""

    def __init__(self, why: str, *, may_have_arrived: bool = True) -> None:
        super().__init__(why)
        self.may_have_arrived = may_have_arrived


class NoPath(Refused):
    """No address responded, and no write was applied. The text is Consul's, so the reason is separate."""

    def __init__(self, reason: str) -> None:
        super().__init__(500, NO_PATH)
        self.reason = reason


class Forwarder:
    """Forwards the requests of one node."""

    def __init__(self, is_stopping: Callable[[], bool], budget: ConnectionBudget | None = None) -> None:
        self._budget = budget or ConnectionBudget()
        self._is_stopping = is_stopping

    async def send(self, link: Link, request: RemoteRequest) -> RemoteResponse:
        """Return the first final response. Raises OutcomeUnknown for a write that may have been applied.

        Otherwise raises NoPath, or Overloaded if this node is stopping or full.
        """
        if not self._budget.may_borrow():
            raise Overloaded(f"This node has too many connections to forward another request. {ADVICE}")
        with self._budget.borrowing():
            return await self._send(link, request)

    async def _send(self, link: Link, request: RemoteRequest) -> RemoteResponse:
        now = asyncio.get_running_loop().time
        attempts = Counter[Endpoint]()
        wait_end = now() + request.wait_s
        is_write = request.method != "GET"
        uncertain = ""
        reason = link.endpoints[0].problem
        last = None
        responded: set[Endpoint] = set()
        # There is one more attempt than addresses, because a pooled connection may just have been closed.
        while attempts.total() <= len(link.endpoints) and link.is_reachable and not self._is_stopping():
            usable = [one for one in link.endpoints if one not in responded]
            if not usable or now() > wait_end + 2 * RESPONSE_S:
                break
            stream_endpoint = None
            wait_s = None
            if request.wait_s and (attempts or link.error):
                # Only the node that sends the stream exempts this one from its limit on connections per client.
                stream_endpoint = await link.wait_live_endpoint(wait_end - now())
                wait_s = max(0.001, wait_end - now())
            endpoint = min(
                usable, key=lambda one: (bool(one.problem), attempts[one] - (one is stream_endpoint))
            )
            attempts[endpoint] += 1
            try:
                response = await self._attempt(link, endpoint, request, wait_s, attempts.total() == 1)
            except AttemptFailed as failed:
                reason = str(failed)
                link.note_forwarding(f"{endpoint.address}: {reason}")
                if failed.may_have_arrived and is_write:
                    uncertain = f"datacenter {link.name}: {reason}"
            else:
                link.note_forwarding("")
                text = b"".join(response.chunks[:1]) if response.status == 500 else b""
                if response.status != 503 and not text.startswith((_NO_LEADER, _OUTCOME_UNKNOWN)):
                    is_session_gone = request.is_renewal and response.status == 404
                    if not uncertain or response.status == 200 or is_session_gone:
                        return response
                    raise OutcomeUnknown(f"{uncertain}; a retry got status {response.status}")
                if text.startswith(_OUTCOME_UNKNOWN) and is_write:
                    uncertain = f"datacenter {link.name} did not confirm the write"
                last = response
                responded.add(endpoint)
            if uncertain and not request.is_idempotent:
                break
            if isinstance(request.body, Upload) and not request.body.can_replay:
                break
        if uncertain:
            raise OutcomeUnknown(uncertain)
        if last is not None:
            return last
        raise Overloaded("this node is stopping") if self._is_stopping() else NoPath(reason)

    async def _attempt(
        self, link: Link, endpoint: Endpoint, request: RemoteRequest, wait_s: float | None, is_first: bool
    ) -> RemoteResponse:
        """Send the request to one address. `wait_s` replaces the wait of a blocking query. Raises AttemptFailed."""
        if not endpoint.is_verified and await endpoint.probe() is None:
            raise AttemptFailed(endpoint.problem, may_have_arrived=False)
        # A repeated read is harmless, so a site that has a leader gets less time for the first attempt.
        fails_fast = is_first and link.is_up and (request.method == "GET" or request.is_renewal)
        silence_s = _SLOW_RESPONSE_S if request.is_slow else RESPONSE_S / 3 if fails_fast else RESPONSE_S
        # The other node adds up to a sixteenth to the wait.
        silence_s += (wait_s or request.wait_s) * 17 / 16 + _upload_s(request)
        # The first of two equal parameters applies.
        target = request.target.replace("?", f"?wait={wait_s:.3f}s&", 1) if wait_s else request.target
        async with AsyncExitStack() as stack:
            pool = await stack.enter_async_context(endpoint.connections())

            def is_dead() -> bool:
                return pool.is_broken and (request.is_idempotent or not link.is_reachable)

            try:
                sending = _request(pool, endpoint, request, target, silence_s)
                response = await stack.enter_async_context(await self._watch(sending, is_dead))
                if response.status in (502, 503, 504) and _NODE_HEADER not in response.headers:
                    raise AttemptFailed(f"status {response.status} from a proxy")
                is_large = response.content_length is None or response.content_length > _STREAM_MIN_BYTES
                if request.streams and response.status == 200 and is_large:
                    stream = self._stream(response, is_dead, stack.pop_all())
                    # Start the generator, so that it releases the connection even if nobody reads it.
                    await anext(stream)
                    return RemoteResponse(response.status, response.headers, [], stream)
                chunks = []
                while not response.content.at_eof():
                    reading = _read(response)
                    chunks.append(
                        await (reading if response.content.is_eof() else self._watch(reading, is_dead))
                    )
                return RemoteResponse(response.status, response.headers, list(filter(None, chunks)))
            except AttemptFailed:
                if not pool.is_broken:
                    await endpoint.reset(is_broken=False)
                raise

    async def _watch(self, work: Awaitable[T], is_dead: Callable[[], bool]) -> T:
        """Run `work` in a task. Raises AttemptFailed if it is still waiting when its connection is presumed dead."""
        task = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait((task,), timeout=_POLL_S))[0]:
                if self._is_stopping():
                    raise AttemptFailed("this node is stopping")
                if is_dead():
                    raise AttemptFailed("the connection was lost")
            return task.result()
        finally:
            if not task.cancel() and not task.cancelled():
                # Mark it as retrieved, in case the caller was cancelled.
                task.exception()

    async def _stream(
        self, response: aiohttp.ClientResponse, is_dead: Callable[[], bool], resources: AsyncExitStack
    ) -> AsyncGenerator[bytes]:
        async with resources:
            yield b""
            with self._budget.borrowing():
                # Send the headers now.
                yield b""
                while chunk := await self._watch(_read(response), is_dead):
                    yield chunk


def _upload_s(request: RemoteRequest) -> float:
    """Return how long the body may take to leave the buffers on its way."""
    size = _REPLAY_MAX if isinstance(request.body, Upload) else len(request.body)
    return size / _UPLOAD_RATE_MIN


async def _request(
    pool: ConnectionPool, endpoint: Endpoint, request: RemoteRequest, target: str, silence_s: float
) -> aiohttp.ClientResponse:
    body = request.body
    return await pool.session.request(
        request.method,
        URL(endpoint.address.url + target, encoded=True),
        headers=request.headers,
        data=body.chunks() if isinstance(body, Upload) else body or None,
        allow_redirects=False,
        ssl=endpoint.tls or True,
        timeout=aiohttp.ClientTimeout(connect=_CONNECT_S, sock_read=silence_s),
        middlewares=(_without_retry,),
    )


async def _without_retry(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Convert aiohttp's errors. It would otherwise repeat a PUT by itself, and hide that the first may have arrived."""
    try:
        return await handler(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise AttemptFailed(describe(error), may_have_arrived=False) from None
    except (aiohttp.ClientError, OSError) as error:
        raise AttemptFailed(describe(error)) from None


async def _read(response: aiohttp.ClientResponse) -> bytes:
    """Return the next chunk of the body, or b"" at its end."""
    try:
        return await response.content.readany()
    except (aiohttp.ClientError, OSError) as error:
        raise AttemptFailed(f"incomplete response ({type(error).__name__})") from None
