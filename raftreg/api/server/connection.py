"""One connection of the HTTP listener: aiohttp's, with limits on a request's head (see `head_limit`).

aiohttp limits the time between requests and the size of each header. A client that sent a head byte by byte, or header
after header, could still keep a connection and its memory without end. Non-ASCII bytes in the request line, as curl
sends them, are escaped, because the parser would refuse them.

A request whose head is known by its bytes (`heads`), and whose route allows it, bypasses aiohttp. Its parser, request
object and two tasks cost twice as much as the answer to a read. This happens only while aiohttp is idle on the
connection, at the beginning of a message. Bytes that come before the answer is sent must wait for it.

A request that is equal to an earlier one may get the same answer again (`known_answers`). One rule is about the
connection: see `KnownAnswers.admits`. Where it may refuse a request, this begins after the first answer that was made
for the connection.

An address may have a limited number of connections. A further one gets an answer to its first request, which says so,
and is closed then.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from raftreg.api.server.aiohttp_server import KNOWN_RELEASES, LACKING, RequestHandler, Server, StreamReader
from raftreg.api.server.eager import Pending, later
from raftreg.api.server.go_compat import Activity, RepeatedHeaders, close_when_answered, is_blocking
from raftreg.api.server.head_limit import HeadLimit
from raftreg.api.server.known_answers import USUAL, KnownAnswers
from raftreg.api.server.known_heads import Heads, Plain, escaped
from raftreg.api.server.shared_waits import SharedWait
from raftreg.runtime.once import SaidOnce
from raftreg.runtime.turns import TurnAdmission, Turns

log = logging.getLogger(__name__)

SURPLUS_S = 5.0  # time for the first request of a connection beyond the limit of its address
_TLS = b"\x16"  # the first byte of a TLS handshake
_GET = b"G"  # that of requests which may be known
_AT_BEGINNING = 0
_UNKNOWN = -1
_HELD_MAX = 16  # pieces to accept from a client that does not wait for its answer
_HELD_BYTES_MAX = 64 * 1024  # bytes of a piece after which reading pauses

Answer = bytes | Sequence[bytes]
Shortcut = Callable[[Plain, asyncio.Transport], Answer | Pending[Answer]]


class HttpConnections(Server):
    """aiohttp's low-level server, with the connections of this module."""

    def __init__(
        self,
        handler: Any,
        heads: Heads,
        shortcut: Shortcut,
        prefixes: tuple[str, ...],
        turns_for: Callable[[Sequence[bytes]], Turns],
        per_address_max: int | None,
        known: KnownAnswers,
        **options: Any,
    ) -> None:
        """`shortcut` returns the whole answer to a request whose target begins with one of `prefixes`.

        It is bytes, or pieces that are sent in the turns that `turns_for` returns for them. `per_address_max` limits
        the connections of one client address. `known` has the answers for equal requests.
        """
        super().__init__(handler, **options)
        self.turns_for = turns_for
        self.per_address_max = per_address_max
        self.known = known
        self.of_addresses: Counter[str] = Counter()
        self.heads, self.shortcut, self.prefixes = heads, shortcut, prefixes
        self._options = options
        self.admission = TurnAdmission()
        self.said = SaidOnce()  # by address of the client
        if LACKING:
            log.warning(
                "the fast path is off, and requests cost twice as much: this release of aiohttp has no %s; install %s",
                *(LACKING, KNOWN_RELEASES),
            )

    def __call__(self) -> RequestHandler:
        """Return the protocol of the next connection."""
        passed = {key: value for key, value in self._options.items() if key != "handler_cancellation"}
        return HttpConnection(self, loop=asyncio.get_running_loop(), **passed)


class HttpConnection(RequestHandler):
    """One connection, with the limits and the bypass that the module describes."""

    __slots__ = (
        "_address", "_answering", "_asked", "_body", "_head", "_held", "_is_late", "_joined", "_owned", "_position",
        "_renamer", "_repeats", "_server", "is_surplus",
    )  # fmt: skip

    def __init__(self, manager: HttpConnections, *, loop: asyncio.AbstractEventLoop, **options: Any) -> None:
        super().__init__(manager, loop=loop, **options)
        self._server = manager
        self._body: StreamReader | None = None  # the body of the latest request
        self._head, self._renamer = HeadLimit(), RepeatedHeaders()
        # Of aiohttp's parser: how many bytes of a body it still expects, or _UNKNOWN.
        self._position = _UNKNOWN if LACKING else _AT_BEGINNING
        # A request that bypasses aiohttp and has to wait: for a change, or in a task.
        self._answering: Pending[Answer] | asyncio.Task[None] | None = None
        self._held: list[bytes] = []  # bytes that came meanwhile
        self._is_late = False  # it waits for a later turn of the loop, because this one has enough requests
        self._repeats = False  # whether equal requests count, see `known_answers`
        self._joined: SharedWait | None = None  # that of another client, with which a request waits
        self._owned: SharedWait | None = None  # that others may join
        # A request that waits for a fresh copy or with an equal request, and since when.
        self._asked: tuple[bytes, float] | None = None
        self._address: str | None = None  # of the client, if its connections are counted
        self.is_surplus = False  # its address has too many connections, so that it gets a refusal only

    def data_received(self, data: bytes) -> None:
        """Handle more bytes of a head or of a body, now or in a later turn."""
        if self._answering is not None or self._is_late or self._asked is not None:
            self._hold(data)
        elif self._position == _AT_BEGINNING and self._waiter is None and not self._is_busy():
            # aiohttp begins, or has just answered. Two turns later it waits for a request, which may then bypass it.
            self._is_late = True
            self._hold(data)
            self._loop.call_soon(self._loop.call_soon, self._admit_held)
        elif self._is_admitted(data):
            self._take(data)
        else:
            self._is_late = True
            self._hold(data)

    def _is_admitted(self, data: bytes) -> bool:
        """Return whether this turn of the loop has room for a request. If not, it is handled in a later one."""
        known = self._server.known
        is_known = (
            self._repeats and data[:1] == _GET and (known.find(data) is not None or data in known.waits.open)
        )
        return (known if is_known else self._server).admission.admits(self._go_on)

    def _admit_held(self) -> None:
        if self._held and self._is_admitted(self._held[0]):
            self._go_on()

    def _go_on(self) -> None:
        """Handle the first held piece, because its turn has come."""
        self._is_late = False
        if self._held:
            self._take(self._held.pop(0))
            self._take_held()

    def _take(self, data: bytes) -> None:
        """Answer a request here, or pass its bytes to aiohttp."""
        is_first = self._position == _AT_BEGINNING and self._is_idle()
        if not (
            is_first
            and ((self._repeats and data[:1] == _GET and self._repeat(data)) or self._take_shortcut(data))
        ):
            self._parse(data)

    def _parse(self, data: bytes) -> None:
        """Pass bytes to aiohttp's parser."""
        if data[:1] == _TLS and not self._request_count and not self._head.size:
            self._refuse_tls()
            return
        if not data.isascii() and not self._head.size and self._body_is_complete():
            data = escaped(data)
        requests = self._request_count
        in_body = not self._body_is_complete()
        data = self._renamer.rename(data, may_begin=not (in_body or self._head.size or self._messages))
        super().data_received(data)
        if self._position != _UNKNOWN:
            self._note_position(data, self._request_count - requests)
        if self._request_count > requests:
            if self._messages:
                self._body = self._messages[-1][1]
            if self._head.size:
                self._head.complete()
        elif data and not in_body:
            self._head.goes_on(len(data), self._cut_off)

    # Equal requests.

    def _repeat(self, data: bytes) -> bool:
        """Give a request what an equal one got or waits for, if the local copy is fresh, or when it is.

        Return False if there is no such request.
        """
        transport = self.transport
        if transport is None or transport.get_write_buffer_size():
            return False
        known, now = self._server.known, self._loop.time()
        answer = known.find(data)
        whole = None if answer is None else answer.current(transport)
        if answer is not None and whole is not None:
            if answer.read.is_fresh():
                self._send(whole)
                answer.count(0.0)
                return True
            when_fresh = answer.read.when_fresh
        else:
            wait = known.waits.open.get(data)
            if wait is None or not wait.admits(now):
                return False
            if wait.is_fresh():
                self._join(wait, data, now)
                return True
            when_fresh = wait.when_fresh
        self._asked = data, now
        when_fresh(self._repeat_fresh)
        return True

    def _repeat_fresh(self, is_fresh: bool) -> None:
        """Go on after `_repeat`, now that the local copy is fresh. If it is not, handle the request like a new one."""
        if self._asked is None:
            return
        (data, since), self._asked = self._asked, None
        known = self._server.known
        answer, wait = known.find(data), known.waits.open.get(data)
        whole = None if answer is None or not is_fresh else answer.current(self.transport)
        if answer is not None and whole is not None:
            self._send(whole)
            answer.count(self._loop.time() - since)
        elif is_fresh and wait is not None and wait.admits(since):
            self._join(wait, data, since)
            return
        else:
            self._repeats = False
            self._held.insert(0, data)
        if self._held:
            self._take_held()

    def _join(self, wait: SharedWait, data: bytes, since: float) -> None:
        """Wait with an equal request."""
        self._asked, self._joined = (data, since), wait
        wait.join(self._wait_over)

    def _wait_over(self, wait: SharedWait) -> None:
        """Send the answer to the request that waited with an equal one, or have another one made."""
        if self._joined is not wait or self._asked is None:
            return
        (data, _), self._asked, self._joined = self._asked, None, None
        is_for_client = wait.is_for is None or wait.is_for(self.transport)
        if wait.answer is not None and wait.count is not None and is_for_client:
            self._send(wait.answer)
            wait.count(0.0)
        elif not self._take_shortcut(data, has_waited=True):
            self._parse(data)
        if self._held:
            self._take_held()

    # The bypass.

    def _is_idle(self) -> bool:
        """Return whether aiohttp waits for a request, and would answer it."""
        waiter = self._waiter
        return waiter is not None and not waiter.done() and not self._close and not self._force_close

    def _note_position(self, data: bytes, messages: int) -> None:
        """Note the position of the parser after `data`. Once it is in doubt, it stays unknown."""
        position = _UNKNOWN
        if self._position > 0:
            if not messages:
                position = max(self._position - len(data), _UNKNOWN)
        elif not data:
            position = self._position
        elif messages == 1:
            missing = self._server.heads.learn(data, self._messages[-1][0])
            position = _UNKNOWN if missing is None else missing
        self._position = position

    def _take_shortcut(self, data: bytes, *, has_waited: bool = False) -> bool:
        """Answer one whole request that is known and may be answered eagerly. Return False for any other bytes."""
        transport, server = self.transport, self._server
        request = server.heads.recognize(data)
        if (
            request is None
            or not request.target.startswith(server.prefixes)
            or transport is None
            or transport.get_write_buffer_size()  # aiohttp handles slow clients
        ):
            return False
        if has_waited:
            request = replace(request, has_waited=True)
        elif "index=" in request.target:
            request = replace(request, shared=SharedWait(server.known.waits, data))
        try:
            answer = server.shortcut(request, transport)
        except Exception as error:
            self._fail(error)
            return True
        if isinstance(answer, bytes):
            self._send(answer)
        else:
            self._owned = request.shared
            self._wait(answer if isinstance(answer, Pending) else later(answer))
        return True

    def _wait(self, pending: Pending[Answer]) -> None:
        """Answer when the request has waited: in the turn of the change that it waits for, else from a task."""
        if pending.when_woken(partial(self._woken, pending)):
            self._answering = pending
        else:
            self._begin_task(pending)

    def _begin_task(self, pending: Pending[Answer]) -> None:
        self._answering = self._loop.create_task(self._answer_later(pending), context=pending.context)
        self._answering.add_done_callback(pending.close)

    def _woken(self, pending: Pending[Answer]) -> None:
        """Go on with a request that waited for a change. Raises nothing: its caller applies a command."""
        if self._answering is not pending:
            return
        try:
            answer = pending.go_on()
            # It may wait again, or come in pieces, which are sent one by one.
            if not isinstance(answer, bytes):
                self._wait(answer if isinstance(answer, Pending) else later(answer))
                return
            self._send(answer)
            self._waited()
            if self._held:
                self._take_held()
        except Exception as error:
            self._waited()
            self._fail(error)

    def _waited(self) -> None:
        """Note that no request is being answered, and give others the answer that they share with the last one."""
        shared, self._answering, self._owned = self._owned, None, None
        if shared is not None:
            shared.finish()

    def _give_up(self) -> None:
        """Cancel the request that is being answered."""
        if (answering := self._answering) is not None:
            if isinstance(answering, Pending):
                self._waited()
            answering.cancel()

    async def _answer_later(self, pending: Pending[Answer]) -> None:
        try:
            answer = await pending.result()
            if not isinstance(answer, bytes):
                await self._send_pieces(answer)
                answer = b""
        except ConnectionError:
            return
        except Exception as error:
            self._fail(error)
            return
        finally:
            self._waited()
        self._send(answer)
        if self._held:
            self._take_held()

    def _hold(self, data: bytes) -> None:
        """Keep bytes that come before the answer is sent, and pause reading at a limit."""
        self._held.append(data)
        if self.transport is not None and (len(self._held) >= _HELD_MAX or len(data) >= _HELD_BYTES_MAX):
            self.transport.pause_reading()

    def _take_held(self) -> None:
        """Handle held pieces until one has to wait again."""
        while self._held and self._answering is None and self._asked is None:
            self._take(self._held.pop(0))
        if self.transport is not None and not (self._held or self._buffer_paused or self._reading_paused):
            self.transport.resume_reading()

    def _send(self, answer: bytes) -> None:
        """Write the answer, and wait for the next request as long as aiohttp would."""
        if self.transport is None or self.transport.is_closing():
            return
        self._repeats = answer[9:12] in USUAL
        self.transport.write(answer)
        self._next_keepalive_close_time = when = self._loop.time() + self._keepalive_timeout
        if self._keepalive_handle is None:
            self._keepalive_handle = self._loop.call_at(when, self._process_keepalive)

    async def _send_pieces(self, pieces: Sequence[bytes]) -> None:
        """Write a large answer as fast as the client accepts it and other work allows."""
        turns = self._server.turns_for(pieces)
        for piece in pieces:
            await turns.run(partial(self._write, piece))
            await self._drain_helper()

    def _write(self, piece: bytes) -> bool:
        if self.transport is not None:
            self.transport.write(piece)
        return False

    def _fail(self, error: Exception) -> None:
        """Log a bug and close the connection, because the shortcut should not raise."""
        log.error("a request failed unexpectedly", exc_info=error)
        self.force_close()

    def _process_keepalive(self) -> None:
        """Keep a connection open while its request waits. For aiohttp it is idle."""
        if self._answering is not None or self._asked is not None:
            self._next_keepalive_close_time = self._loop.time() + self._keepalive_timeout
        super()._process_keepalive()

    async def shutdown(self, timeout: float | None = 15.0) -> None:
        """Give the current request as much time as aiohttp would, then close."""
        if self._joined is not None:
            self._joined.leave(self._wait_over)
            self._wait_over(self._joined)
        self._repeat_fresh(False)
        if isinstance(self._answering, Pending):
            self._answering.when_woken(None)
            self._begin_task(self._answering)
        if isinstance(self._answering, asyncio.Task):
            await asyncio.wait([self._answering], timeout=timeout)
        await super().shutdown(timeout)

    # The life of the connection.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count the connections of the client's address."""
        super().connection_made(transport)
        self._repeats = self._server.known.admits(cast(asyncio.Transport, transport))
        limit, peer = self._server.per_address_max, transport.get_extra_info("peername")
        if limit is None or not isinstance(peer, tuple):
            return
        self._address = address = str(peer[0])
        self._server.of_addresses[address] += 1
        surplus = self._server.of_addresses[address] - limit
        if surplus > 0:
            self.is_surplus = True
            self._position = _UNKNOWN  # aiohttp handles its request
            if surplus > limit // 8 + 8:  # They hold files too, so that not all can wait for a request.
                self._refuse(b"429 Too Many Requests")
            else:
                self._loop.call_later(SURPLUS_S, self.force_close)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Clean up after either side closed the connection."""
        if self._address is not None:
            self._server.of_addresses[self._address] -= 1
            if not self._server.of_addresses[self._address]:
                del self._server.of_addresses[self._address]
            self._address = None
        self._head.complete()
        self._held.clear()
        if self._joined is not None:
            self._joined.leave(self._wait_over)
        self._asked = self._joined = None
        if self._owned is None or not self._owned.outlives(self._give_up):
            self._give_up()
        super().connection_lost(exc)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open until the requests of a client that closed its sending side are answered."""
        return self.transport is not None and close_when_answered(self.transport, self._activity)

    def _activity(self) -> Activity:
        current = self._current_request
        if self._joined or self._owned or (current is not None and is_blocking(current.raw_path)):
            return "blocking"
        if self._held or self._answering is not None or self._asked is not None:
            return "handling"
        is_cut_short = not self._body_is_complete() and not self._reading_paused
        return "idle" if is_cut_short or (self._waiter is not None and not self._messages) else "handling"

    def _body_is_complete(self) -> bool:
        """Return whether the next bytes belong to a head."""
        return self._body is None or self._body.is_eof()

    def _is_busy(self) -> bool:
        """Return whether requests wait or are being answered. Bytes after them may have to wait too."""
        return bool(self._messages) or self._current_request is not None

    def _cut_off(self, status: bytes) -> None:
        """Refuse a head, unless requests before it must be answered first."""
        if not self._is_busy():
            self._refuse(status)

    def _refuse_tls(self) -> None:
        """Close the connection of a client that speaks TLS. Go's clients name the reason if HTTP answers them."""
        peer = None if self.transport is None else self.transport.get_extra_info("peername")
        client = str(peer[0]) if isinstance(peer, tuple) else "an unknown address"
        if self._server.said.is_new(client):
            log.warning("a client at %s speaks HTTPS on the port for plain HTTP: correct its address", client)
        self._refuse(b"400 Bad Request", b"Client sent an HTTPS request to an HTTP server.\n")

    def _refuse(self, status: bytes, text: bytes = b"") -> None:
        """Send a status with a text, and close."""
        self._head.complete()
        if self.transport is not None:
            head = b"HTTP/1.1 %b\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % (status, len(text))
            self.transport.write(head + text)
        self.force_close()
