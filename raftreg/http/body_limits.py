"""Limits on the size, the time and the total memory of request and response bodies."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, cast

from raftreg.errors import Overloaded, Refused
from raftreg.http import aiohttp_server as web
from raftreg.http.large_json import LargeBody
from raftreg.http.message import ClientConnection, Request, Response, text_response
from raftreg.runtime.event_loop import JobScheduler
from raftreg.runtime.memory import LARGE_BYTES, FreedInSteps
from raftreg.runtime.send_budget import SendBudget, Transfer

# --- The memory budget for large responses, which are encoded completely before they are sent
#
# Responses above RESPONSE_UNCOUNTED are encoded one after the other, and only while those being sent leave room in the
# budget. Clients that share a body count once.

RESPONSE_UNCOUNTED = 1024 * 1024  # responses up to this size never wait for the budget


class ResponseChunks(FreedInSteps):
    """The chunks of one client's response. They count against the budget until `transfer` is removed from it."""

    __slots__ = ("transfer",)

    def __init__(self, chunks: Sequence[bytes], transfer: Transfer) -> None:
        super().__init__(chunks)
        self.transfer = transfer


class _ResponseQueue:
    """Lets one response at a time be built, once the budget has room.

    The newest and the oldest take turns. So a new request does not wait for a backlog of clients that will not read
    their responses, and no request waits forever.
    """

    def __init__(self, budget: SendBudget, length_max: int) -> None:
        self._budget = budget
        self._length_max = length_max
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_locked = self._wakes_newest = False

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Raises Overloaded if this request is the oldest in a full queue."""
        if self._is_locked:
            await self._wait()
        self._is_locked = True
        try:
            await self._budget.wait_for_room()
            yield
        finally:
            self._wake_next()

    async def _wait(self) -> None:
        if len(self._waiting) >= self._length_max and not (oldest := self._waiting.popleft()).done():
            oldest.set_exception(Overloaded("Too many large responses are waiting to be sent. Retry later."))
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter in self._waiting:
                self._waiting.remove(waiter)
            elif not waiter.cancelled() and waiter.exception() is None:
                self._wake_next()
            raise

    def _wake_next(self) -> None:
        self._wakes_newest = not self._wakes_newest
        while self._waiting:
            waiter = self._waiting.pop() if self._wakes_newest else self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._is_locked = False


class ResponseBudget:
    """Builds the large responses of one listener within the node's budget for unread responses."""

    def __init__(self, scheduler: JobScheduler, budget: SendBudget) -> None:
        self._scheduler = scheduler
        self._budget = budget
        self._size_max = 4 * budget.limit
        # Each body that begins or waits holds up to RESPONSE_UNCOUNTED.
        at_once = max(16, 2 * budget.limit // RESPONSE_UNCOUNTED)
        self._start_slots = asyncio.Semaphore(at_once)
        # Downloads take seconds to build, so they have a queue of their own.
        self._encoding = _ResponseQueue(budget, at_once)
        self._downloads = _ResponseQueue(budget, at_once)

    async def complete(
        self, body: LargeBody, connection: ClientConnection | None, *, compressed: bool
    ) -> ResponseChunks:
        """Return the whole body, as gzip if `compressed`. Raises Refused (413) if it is too large for this node."""
        transfer = Transfer(cast("asyncio.Transport", connection), 0, body=body)
        try:
            run = partial(self._encode, body, transfer)
            chunks = await body.complete(self._scheduler, compressed=compressed, run=run)
        except BaseException:
            self._budget.remove(transfer)
            raise
        self._count(transfer, body.size)
        return ResponseChunks(chunks, transfer)

    def hold_shared(
        self, body: LargeBody, chunks: Sequence[bytes], connection: ClientConnection | None
    ) -> ResponseChunks:
        """Count one more client of a complete body. Its memory counts once for all of them."""
        transfer = Transfer(cast("asyncio.Transport", connection), 0, body=body)
        self._count(transfer, body.size)
        return ResponseChunks(chunks, transfer)

    def hold(self, chunks: Sequence[bytes], connection: ClientConnection | None) -> ResponseChunks:
        """Count a body that its handler has built."""
        if isinstance(chunks, ResponseChunks):
            return chunks
        transfer = Transfer(cast("asyncio.Transport", connection), 0)
        self._count(transfer, sum(map(len, chunks)))
        return ResponseChunks(chunks, transfer)

    async def download(self, handle: Callable[[Request], Awaitable[Response]], request: Request) -> Response:
        """Run a handler that builds a large body in a thread, once the budget has room. Raises Overloaded."""
        async with self._downloads.turn():
            building = asyncio.ensure_future(handle(request))
            try:
                response = await asyncio.shield(building)
            except asyncio.CancelledError:  # The thread cannot be stopped, so it keeps the turn.
                await asyncio.wait([building])
                raise
            if response.pieces is not None:
                response.pieces = self.hold(response.pieces, request.connection)
            return response

    def _count(self, transfer: Transfer, size: int) -> None:
        self._budget.remove(transfer)
        transfer.size = size
        if transfer.transport is not None:  # None if the client has disconnected
            self._budget.add(transfer)

    async def _encode(self, body: LargeBody, transfer: Transfer, step: Callable[[], bool]) -> None:
        async with self._start_slots:
            if await self._encode_up_to(RESPONSE_UNCOUNTED, body, step):
                return
        async with self._encoding.turn():
            if not await self._encode_up_to(self._size_max, body, step):
                limit = f"limit: {self._size_max} bytes, a quarter of this node's memory"
                raise Refused(413, f"Response too large ({limit}). Use a longer prefix or a filter.")
            self._count(transfer, body.size)

    async def _encode_up_to(self, size: int, body: LargeBody, step: Callable[[], bool]) -> bool:
        """Encode until the body exceeds `size`. Return whether it is complete."""
        has_more = True

        def limited() -> bool:
            nonlocal has_more
            has_more = step()
            return has_more and body.size <= size

        await self._scheduler.run(limited)
        return not has_more


BODY_MAX = 4 * 1024 * 1024  # bytes, for routes without a limit of their own
SMALL_BODY_MAX = 64 * 1024  # bytes, for routes that need no token, and for methods that take no body
SMALL_BODY: Final = 2048  # bodies up to this size skip admission control
EAGER_BODY_MAX = 64 * 1024  # fits one socket read, and the limit of every eager route
BODY_TIMEOUT_S = 30.0  # upload timeout, extended by one second per BYTES_PER_S received
BYTES_PER_S: Final = 128 * 1024
IN_FLIGHT_MAX = 64 * 1024 * 1024  # total size of the bodies of unfinished requests
# Bytes of each body that are exempt from IN_FLIGHT_MAX. Unauthorized clients cannot send more, so they cannot exhaust
# it.
UNCOUNTED: Final = 128 * 1024
_JOIN_THRESHOLD: Final = 256  # join small chunks after this many, to bound their overhead

BodyLimit = Callable[[str], tuple[int, str]]
# Takes a request without its body, and the body size. Returns an error response, or None to admit the request.
Admit = Callable[[Request, int], Awaitable[Response | None]]


class BodyReader:
    """Reads the request bodies of one listener and accounts for their memory."""

    def __init__(self, limit: BodyLimit, admit: Admit | None) -> None:
        self._limit = limit
        self._admit = admit
        self._reserved_bytes: dict[int, int] = {}  # bytes, by the id() of the request
        self._total = 0
        self._restoring: int | None = None  # the id() of the one request that may exceed BODY_MAX

    def release(self, request: Request) -> None:
        """Return the memory of a request to the budget."""
        self._total -= self._reserved_bytes.pop(id(request), 0)
        if self._restoring == id(request):
            self._restoring = None

    async def read(self, incoming: web.BaseRequest, request: Request, pause_s: float) -> Response | None:
        """Read the body into the request, or return the response that rejects it. Call `release` in either case."""
        limit, setting = self._limit(request.path)
        if request.method not in ("PUT", "POST"):
            limit = min(limit, SMALL_BODY_MAX)
        declared = incoming.content_length
        content = incoming.content
        if declared is not None and declared > limit:
            return _too_large(declared, limit, setting)
        is_complete = content.is_eof()  # The body arrived with the headers, as it usually does.
        if not is_complete and declared is not None and declared > SMALL_BODY:
            rejection = await self._check_admission(request, declared)
            if rejection is not None:
                return rejection
        if "Expect" in incoming.headers and incoming.transport is not None:
            incoming.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if is_complete:
            request.body = content.read_nowait()
            return None if len(request.body) <= limit else _too_large(len(request.body), limit, setting)
        return await self._read_chunks(incoming, request, (limit, setting), pause_s)

    async def _check_admission(self, request: Request, size: int) -> Response | None:
        return None if self._admit is None else await self._admit(request, size)

    async def _read_chunks(
        self, incoming: web.BaseRequest, request: Request, limit: tuple[int, str], pause_s: float
    ) -> Response | None:
        loop = asyncio.get_running_loop()
        chunks: list[bytes] = []
        size = 0
        began = loop.time()
        joined = 0
        while True:
            allowed_s = BODY_TIMEOUT_S + size / BYTES_PER_S
            left_s = began + allowed_s - loop.time()
            try:
                async with asyncio.timeout(min(pause_s, left_s)):
                    chunk = await incoming.content.readany()
            except TimeoutError:
                return _timeout_response(pause_s if pause_s <= left_s else None)
            if not chunk:
                break
            before = size
            size = size + len(chunk)
            if size > limit[0]:
                return _too_large(size, *limit)
            # Without a Content-Length, the size becomes known only now.
            if incoming.content_length is None and (
                before <= SMALL_BODY < size or before <= UNCOUNTED < size
            ):
                rejection = await self._check_admission(request, size)
                if rejection is not None:
                    return rejection
            if size > UNCOUNTED and request.forwarded_to:  # The other datacenter applies the limits.
                request.parts = [*chunks, chunk]
                request.upload = incoming.content.iter_any()
                return None
            if size > UNCOUNTED and not self._reserve(request, size):
                return _too_many(is_snapshot=size > BODY_MAX)
            chunks.append(chunk)
            if len(chunks) - joined >= _JOIN_THRESHOLD:
                if sum(map(len, chunks[joined:])) < LARGE_BYTES:
                    chunks[joined:] = [b"".join(chunks[joined:])]
                joined = len(chunks)
        if size > BODY_MAX:
            request.parts = chunks
            return None
        request.body = b"".join(chunks)
        if size >= LARGE_BYTES:  # Yield, because joining took milliseconds and parsing will too.
            await asyncio.sleep(0)
        return None

    def _reserve(self, request: Request, size: int) -> bool:
        """Count a body that has grown to `size`. Return False if there is no room for it."""
        key = id(request)
        if size > BODY_MAX:  # a snapshot
            if self._restoring is None:
                self._restoring = key
            return self._restoring == key
        more = size - UNCOUNTED - self._reserved_bytes.get(key, 0)
        if self._total + more > IN_FLIGHT_MAX:
            return False
        self._total += more
        self._reserved_bytes[key] = size - UNCOUNTED
        return True


def _too_large(size: int, limit: int, setting: str) -> Response:
    return text_response(
        413, f"Request body({size} bytes) too large, max size: {limit} bytes. See {setting}."
    )


def _timeout_response(pause_s: float | None) -> Response:
    if pause_s is not None:
        return text_response(408, f"the request body stalled for {pause_s:g} s")
    limit = f"{BODY_TIMEOUT_S:g} s, plus 1 s for every {BYTES_PER_S // 1024} KiB"
    return text_response(408, f"the request body was sent too slowly (limit: {limit})")


def _too_many(*, is_snapshot: bool) -> Response:
    limit = "one snapshot at a time" if is_snapshot else f"{IN_FLIGHT_MAX} bytes"
    response = text_response(503, f"too many large request bodies in flight (limit: {limit}): retry later")
    response.headers["Retry-After"] = "1"
    return response
