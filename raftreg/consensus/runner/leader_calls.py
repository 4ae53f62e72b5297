"""Requests to the leader over the Raft connections: read indexes, and opaque calls (forwarded writes, heartbeats).

Each request has a number. Open requests fail when the connection to the leader breaks, or when another node leads. A
read can simply be asked again. A call that was sent may have been carried out, so its failure is OutcomeUnknown. The
registry then asks again under the same request id.

The leader sends each answer to the member, perhaps to a process that was started since. So the numbers of each process
begin at random, and a process ignores the answers to another one.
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
_ROOM_LOOK_S = 0.01
_NUMBER_BYTES = 7  # of the random one with which a process begins; msgpack takes eight
Handler = Callable[[str, bytes], Awaitable[bytes]]


def _error_from(kind: str, detail: Any) -> RaftregError:
    """Make the error again that the leader's handler raised."""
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
    """Tracks the open requests of this node, and answers those of others while it leads."""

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
            m.REQUEST_READ_INDEX: self._answer_read,
            m.READ_INDEX: self._on_read_index,
            m.CALL: self._serve,
            m.ANSWER: self._on_answer,
        }

    # -- asking ----------------------------------------------------------------------------------------------------
    async def read_index(self, confirm: bool, timeout_s: float) -> int:
        """Return the leader's read index. Raises NoLeader if it does not answer in time."""
        raft = self.raft
        future: asyncio.Future[int] = self.loop.create_future()
        number = self._next()
        if raft.member.leading:
            raft.read_index.ask(lambda index: _settle(future, index), confirm)
            leader = raft.member.id
        else:
            leader = self._leader()
            if not raft.member.send(leader, [m.REQUEST_READ_INDEX, number, confirm]):
                raise NoLeader("not connected to the leader")
        self._reads[number] = (leader, future)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except TimeoutError:
            raise NoLeader("the leader did not confirm itself in time") from None
        finally:
            self._reads.pop(number, None)

    async def call(self, data: bytes) -> bytes:
        """Return the answer of the leader's handler. Raises what that raised, NoLeader, or OutcomeUnknown."""
        raft = self.raft
        if raft.member.leading:
            return await self._handle(name_of(raft.member.id), data)
        leader, number = self._leader(), self._next()
        if not raft.member.send(leader, [m.CALL, number, data]):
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
        """Fail the requests to a node that does not lead any more."""
        self._fail(lambda asked: asked != leader, "the leader changed")

    def peer_down(self, member: str) -> None:
        """Fail the requests to a member whose connection broke."""
        self._fail(lambda asked: asked == member, "the connection to the leader broke")

    def _fail(self, concerned: Callable[[str], bool], why: str) -> None:
        for asked, read in list(self._reads.values()):
            if concerned(asked) and not read.done():
                read.set_exception(NoLeader(why))
        for asked, call in list(self._calls.values()):
            if concerned(asked) and not call.done():
                call.set_exception(OutcomeUnknown(why))

    # -- answering -------------------------------------------------------------------------------------------------
    def _on_read_index(self, member: str, message: Message) -> None:
        asked = self._reads.get(message[1])
        if asked is not None and asked[0] == member:
            _settle(asked[1], message[2])

    def _answer_read(self, member: str, message: Message) -> None:
        _, number, confirm = message
        raft = self.raft
        raft.read_index.ask(
            lambda index: _ignore(raft.member.send(member, [m.READ_INDEX, number, index])), confirm
        )

    def _on_answer(self, member: str, message: Message) -> None:
        _, number, kind, body = message
        asked = self._calls.get(number)
        if asked is None or asked[0] != member or asked[1].done():
            return
        if kind is None:
            asked[1].set_result(body)
        else:
            asked[1].set_exception(_error_from(kind, body))

    def _serve(self, member: str, message: Message) -> None:
        _, number, data = message
        task = self.loop.create_task(self._answer_call(member, number, data))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _answer_call(self, member: str, number: int, data: bytes) -> None:
        try:
            answer = await self._handle(name_of(member), data)
            # Behind other large answers there may be no room for a while. Who is gone was told so by its own end.
            while not self.raft.member.send(member, [m.ANSWER, number, None, answer]):
                if not self.raft.progress.is_connected(member):
                    return
                await asyncio.sleep(_ROOM_LOOK_S)
        except RaftregError as error:
            self.raft.member.send(member, [m.ANSWER, number, *_detail_of(error)])
        except (
            Exception
        ):  # An answer that is too long for a frame among others: the caller must hear something.
            _log.exception("answering a call of %s failed", member)
            why = "the leader failed at it, see its log"
            self.raft.member.send(member, [m.ANSWER, number, "OutcomeUnknown", [0, why]])

    async def _handle(self, caller: str, data: bytes) -> bytes:
        if not self.raft.member.leading or self.handler is None:
            raise NotLeader("this node does not lead")
        return await self.handler(caller, data)

    async def stop(self) -> None:
        """Fail all open requests, and cancel the handlers that run."""
        self._fail(lambda asked: True, "this node is stopping")
        for task in self._serving:
            task.cancel()
        await asyncio.gather(*self._serving, return_exceptions=True)


def _settle(future: "asyncio.Future[int]", index: int | None) -> None:
    if future.done():
        return
    if index is None:
        future.set_exception(NoLeader("the node asked does not lead, or not yet"))
    else:
        future.set_result(index)


def _ignore(sent: bool) -> None:
    """Do nothing: a member that gets no answer asks again."""
