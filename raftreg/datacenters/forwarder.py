"""Sends a request to another datacenter, trying its addresses in turn.

No attempt outlives its link. A request that may have arrived is sent again only if that is safe.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, TypeVar

from multidict import istr

from raftreg.datacenters.link import Link
from raftreg.datacenters.views import NO_PATH
from raftreg.errors import OutcomeUnknown, Overloaded, Refused
from raftreg.formats.addresses import Address
from raftreg.runtime.connection_budget import ADVICE, ConnectionBudget
from raftreg.structs import MutableStruct

if TYPE_CHECKING:
    import aiohttp

T = TypeVar("T")

FORWARDED: Final = istr("X-Raftreg-Forwarded")  # names the datacenter that a request comes from
_CONNECT_S: Final = 2.5
_POLL_S: Final = 0.5  # how often a waiting request checks whether the link has left its address
_REPLAY_MAX: Final = 1024 * 1024  # bytes of a streamed body that are retained for a retry
_LARGE: Final = 64 * 1024  # bytes of a response that is worth streaming
_NO_LEADER: Final = b"No cluster leader"
_UNCERTAIN: Final = b"rpc error"


class Upload:
    """A request body that is sent while it arrives. A short one can be sent again."""

    def __init__(self, beginning: list[bytes], rest: AsyncIterator[bytes]) -> None:
        self._chunks, self._rest = beginning, rest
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
    silence_s: float  # how long the other node may send nothing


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


class Forwarder:
    """A node's pool of connections for forwarded requests."""

    def __init__(self, is_stopping: Callable[[], bool], budget: ConnectionBudget | None = None) -> None:
        self._budget = budget or ConnectionBudget()
        self._is_stopping = is_stopping
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def send(self, link: Link, request: RemoteRequest) -> RemoteResponse:
        """Return the first final response. Raises OutcomeUnknown for a write that may have been applied.

        Otherwise raises Refused (500) if no address responds, or Overloaded if this node is stopping or full.
        """
        if not self._budget.may_borrow():
            raise Overloaded(f"This node has too many connections to forward another request. {ADVICE}")
        with self._budget.borrowing():
            return await self._send(link, request)

    async def _send(self, link: Link, request: RemoteRequest) -> RemoteResponse:
        uncertain, last = "", None
        # The first address gets a second attempt, because a pooled connection may just have been closed.
        untried = [*link.addresses, *link.addresses[:1]]
        while untried and link.state != "down" and not self._is_stopping():
            address = link.address if link.address in untried[:-1] else untried[0]
            untried.remove(address)
            try:
                exchange = self._exchange(link, address, request)
                response = await self._watch(
                    link, exchange, address if request.is_idempotent and untried else None
                )
            except AttemptFailed as failed:
                if failed.may_have_arrived:
                    uncertain = f"datacenter {link.name}: {failed}"
            else:
                text = b"".join(response.chunks[:1]) if response.status == 500 else b""
                if response.status != 503 and not text.startswith((_NO_LEADER, _UNCERTAIN)):
                    return response
                if text.startswith(_UNCERTAIN):
                    uncertain = f"datacenter {link.name} did not confirm the write"
                last, untried = response, [other for other in untried if other != address]
            if uncertain and not request.is_idempotent:
                break
            if isinstance(request.body, Upload) and not request.body.can_replay:
                break
        if uncertain and request.method != "GET":
            raise OutcomeUnknown(uncertain)
        if last is not None:
            return last
        raise Overloaded("this node is stopping") if self._is_stopping() else Refused(500, NO_PATH)

    async def _watch(self, link: Link, work: Awaitable[T], address: Address | None = None) -> T:
        """Run `work` in a task. Raises AttemptFailed if the link fails first, or gives up on `address`."""
        is_followed = address == link.address
        task, down = asyncio.ensure_future(work), asyncio.ensure_future(link.wait_down())
        try:
            while True:
                await asyncio.wait((task, down), timeout=_POLL_S, return_when=asyncio.FIRST_COMPLETED)
                if task.done():
                    return task.result()
                if down.done():
                    raise AttemptFailed("the link went down")
                if self._is_stopping():
                    raise AttemptFailed("this node is stopping")
                if is_followed and address != link.address:
                    raise AttemptFailed(f"{address} does not respond")
        finally:
            down.cancel()
            if not task.cancel() and not task.cancelled():
                task.exception()  # Mark it as retrieved, in case the caller was cancelled.

    async def _exchange(self, link: Link, address: Address, request: RemoteRequest) -> RemoteResponse:
        # Imported here, so that a node starts faster.
        import aiohttp
        from yarl import URL

        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
                middlewares=(_without_retry,),
            )
        body = request.body
        response = await self._session.request(
            request.method,
            URL(address.url + request.target, encoded=True),
            headers=request.headers,
            data=body.chunks() if isinstance(body, Upload) else body or None,
            allow_redirects=False,
            ssl=link.tls or True,
            timeout=aiohttp.ClientTimeout(connect=_CONNECT_S, sock_read=request.silence_s),
        )
        is_large = response.content_length is None or response.content_length > _LARGE
        if request.streams and response.status == 200 and is_large:
            return RemoteResponse(response.status, response.headers, [], self._stream(link, response))
        chunks = []
        async with response:
            while chunk := await _read(response):
                chunks.append(chunk)
        return RemoteResponse(response.status, response.headers, chunks)

    async def _stream(self, link: Link, response: "aiohttp.ClientResponse") -> AsyncGenerator[bytes]:
        async with response:
            with self._budget.borrowing():
                yield b""  # Send the headers now.
                while chunk := await self._watch(link, _read(response)):
                    yield chunk


async def _without_retry(
    request: "aiohttp.ClientRequest", handler: "aiohttp.ClientHandlerType"
) -> "aiohttp.ClientResponse":
    """Convert aiohttp's errors. It would otherwise repeat a PUT by itself, and hide that the first may have arrived."""
    import aiohttp

    try:
        return await handler(request)
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise AttemptFailed(str(error), may_have_arrived=False) from None
    except (aiohttp.ClientError, OSError) as error:
        raise AttemptFailed(f"no response ({type(error).__name__})") from None


async def _read(response: "aiohttp.ClientResponse") -> bytes:
    """Return the next chunk of the body, or b"" at its end."""
    import aiohttp

    try:
        return await response.content.readany()
    except (aiohttp.ClientError, OSError) as error:
        raise AttemptFailed(f"incomplete response ({type(error).__name__})") from None
