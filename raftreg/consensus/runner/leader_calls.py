"""RPCs to the leader over the Raft connections: ReadIndex, and opaque calls (forwarded writes, heartbeats).

Pending requests fail when the connection to the leader breaks or the leader changes. A read can simply be retried. A
call may already have been executed, so it fails with OutcomeUnknown, and the registry retries with the same request id.

A reply may reach a member after it restarted. Request numbers therefore start at a random value in each process, so
that replies to a previous process are ignored.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.member import Message
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import name_of
from raftreg.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded, RaftregError, Refused

_log = logging.getLogger(__name__)
_BUFFER_POLL_S = 0.01
_NUMBER_BYTES = 7  # size of the random first request number; msgpack allows 8
Handler = Callable[[str, bytes], Awaitable[bytes]]


def _error_from(kind: str, detail: Any) -> RaftregError:
    """Reconstruct the error that the leader's handler raised."""
    if kind == "Refused":
        return Refused(int(detail[0]), str(detail[1]))
    if kind == "Overloaded":
        return Overloaded(str(detail[1]), float(detail[0]))
    if kind in ("NotLeader", "NoLeader", "HandingOver"):
        return NoLeader(str(detail[1]))
    return OutcomeUnknown(str(detail[1]))


def _detail_of(error: RaftregError) -> tuple[str, list[object]]:
    if isinstance(error, Refused):
        return "Refused", [error.status, error.text]
    if isinstance(error, Overloaded):
        return "Overloaded", [error.retry_after_s, str(error)]
    return type(error).__name__, [0, str(error)]


class LeaderCalls:
    """Tracks this node's pending requests, and serves those of other members while it is the leader."""

    def __init__(self, loop: asyncio.AbstractEventLoop, raft: Raft) -> None:
        self.loop = loop
        self.raft = raft
        self.handler: Handler | None = None
        self._number = int.from_bytes(raft.callbacks.clock.token(_NUMBER_BYTES))
        self._reads: dict[int, tuple[str, asyncio.Future[int]]] = {}
        self._calls: dict[int, tuple[str, asyncio.Future[bytes]]] = {}
        self._serving: set[asyncio.Task[None]] = set()
        raft.is_called = lambda: bool(self._serving)
        self.handlers = {
            m.REQUEST_READ_INDEX: self._serve_read_index,
            m.READ_INDEX: self._on_read_index,
            m.CALL: self._serve,
            m.RESPONSE: self._on_response,
        }

    # Sending requests.
    async def read_index(self, confirm: bool, timeout_s: float) -> int:
        """Return the leader's read index. Raises NoLeader on timeout."""
        raft = self.raft
        future: asyncio.Future[int] = self.loop.create_future()
        number = self._next()
        if raft.member.leading:
            raft.read_index.ask(lambda index: _settle(future, index), confirm)
            leader = raft.member.id
        else:
            leader = self._leader()
            if not raft.member.send(leader, m.RequestReadIndex(number, confirm).to_wire()):
                raise NoLeader("not connected to the leader")
        self._reads[number] = (leader, future)
        timer = self.loop.call_later(timeout_s, _time_out, future)
        try:
            return await future
        finally:
            timer.cancel()
            self._reads.pop(number, None)

    async def call(self, data: bytes) -> bytes:
        """Return the result of the leader's handler. Raises the handler's error, NoLeader or OutcomeUnknown."""
        raft = self.raft
        if raft.member.leading:
            return await self._handle(name_of(raft.member.id), data)
        leader = self._leader()
        number = self._next()
        if not raft.member.send(leader, m.LeaderCall(number, data).to_wire()):
            raise NoLeader("not connected to the leader")
        future: asyncio.Future[bytes] = self.loop.create_future()
        self._calls[number] = (leader, future)
        try:
            return await future
        finally:
            self._calls.pop(number, None)

    def _leader(self) -> str:
        leader = self.raft.member.leader
        if leader is None or leader == self.raft.member.id:
            raise NoLeader("no leader is known")
        return leader

    def _next(self) -> int:
        self._number += 1
        return self._number

    def leader_moved(self, leader: str | None) -> None:
        """Fail pending requests to a previous leader."""
        self._fail(lambda callee: callee != leader, "the leader changed")

    def peer_down(self, member: str) -> None:
        """Fail the requests to a member whose connection broke."""
        self._fail(lambda callee: callee == member, "the connection to the leader broke")

    def _fail(self, is_affected: Callable[[str], bool], why: str) -> None:
        for callee, read in list(self._reads.values()):
            if is_affected(callee) and not read.done():
                read.set_exception(NoLeader(why))
        for callee, call in list(self._calls.values()):
            if is_affected(callee) and not call.done():
                call.set_exception(OutcomeUnknown(why))

    # Handling messages.
    def _on_read_index(self, member: str, message: Message) -> None:
        response = m.ReadIndexResponse.from_wire(message)
        if response.number not in self._reads:
            return
        leader, future = self._reads[response.number]
        if leader == member:
            _settle(future, response.index)

    def _serve_read_index(self, member: str, message: Message) -> None:
        request = m.RequestReadIndex.from_wire(message)

        def respond(index: int | None) -> None:
            # If this cannot be sent, the member retries.
            self.raft.member.send(member, m.ReadIndexResponse(request.number, index).to_wire())

        self.raft.read_index.ask(respond, request.confirm)

    def _on_response(self, member: str, message: Message) -> None:
        response = m.LeaderResponse.from_wire(message)
        if response.number not in self._calls:
            return
        leader, future = self._calls[response.number]
        if leader != member or future.done():
            return
        if response.error_class is None:
            future.set_result(response.body)
        else:
            future.set_exception(_error_from(response.error_class, response.body))

    def _serve(self, member: str, message: Message) -> None:
        call = m.LeaderCall.from_wire(message)
        task = self.loop.create_task(self._serve_call(member, call.number, call.data))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve_call(self, member: str, number: int, data: bytes) -> None:
        try:
            result = await self._handle(name_of(member), data)
            # The send buffer may be full of other large replies. A disconnected caller fails the call on its own side.
            while not self.raft.member.send(member, m.LeaderResponse(number, None, result).to_wire()):
                if not self.raft.progress.is_connected(member):
                    return
                await asyncio.sleep(_BUFFER_POLL_S)
        except RaftregError as error:
            self.raft.member.send(member, m.LeaderResponse(number, *_detail_of(error)).to_wire())
        except Exception:  # For example, a reply too large for a frame. The caller must still get a response.
            _log.exception("failed to handle a call from %s", member)
            why = "the leader failed at it, see its log"
            self.raft.member.send(member, m.LeaderResponse(number, "OutcomeUnknown", [0, why]).to_wire())

    async def _handle(self, caller: str, data: bytes) -> bytes:
        if not self.raft.member.leading or self.handler is None:
            raise NotLeader("this node is not the leader")
        return await self.handler(caller, data)

    async def stop(self) -> None:
        """Fail all pending requests and cancel running handlers."""
        self._fail(lambda callee: True, "this node is stopping")
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)


def _settle(future: "asyncio.Future[int]", index: int | None) -> None:
    if future.done():
        return
    if index is None:
        future.set_exception(NoLeader("the queried node is not the leader, or is not ready yet"))
    else:
        future.set_result(index)


def _time_out(future: "asyncio.Future[int]") -> None:
    if not future.done():
        future.set_exception(NoLeader("the leader did not confirm its leadership in time"))
