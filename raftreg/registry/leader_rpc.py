"""Batched RPCs to the leader, outside the Raft log.

Nodes forward thousands of heartbeats, so the messages of one event loop iteration share a call, together with earlier
ones that may wait. The request is a list of [kind, payload], the response a list of [outcome, ...] in the same order.
The leader responds when all handlers have finished, so a message with a slow handler is sent on its own.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import msgpack

from raftreg.consensus import Consensus
from raftreg.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded, RaftregError, Refused, copy_error
from raftreg.runtime.event_loop import Wake
from raftreg.state.commands import refusal_of

log = logging.getLogger(__name__)

# --- Waiting for leader changes, between retries and while a call is pending

RETRY_S = 0.02  # retry interval while the leader is unchanged


class LeaderChanges:
    """Wakes the writes, reads and messages that wait for a new leader."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus
        self._waiters: dict[asyncio.Future[None], None] = {}  # in arrival order
        self._timer: asyncio.TimerHandle | None = None
        self._scopes: set[asyncio.Timeout] = set()
        consensus.on_change(self._on_raft_change)

    async def pause(self) -> None:
        """Wait until the role or the leader changes, or for RETRY_S if a leader is known.

        Retries cannot succeed without a leader, so all waiters share one timer and leave the CPU to the election.
        """
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter] = None
        if self._timer is None:
            self._timer = loop.call_later(RETRY_S, self._poll_for_leader)
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)  # The caller's timeout may have cancelled the wait.

    def _poll_for_leader(self) -> None:
        self._timer = None
        if self._consensus.has_leader() or self._consensus.is_removed():
            self._wake()
        elif self._waiters:
            self._timer = asyncio.get_running_loop().call_later(RETRY_S, self._poll_for_leader)

    def _wake(self) -> None:
        waiters = self._waiters
        self._waiters = {}
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def call_leader(self, data: bytes) -> bytes:
        """Call the leader. Raises OutcomeUnknown if the leader changes before it responds.

        A paused or partitioned leader keeps its connections open, so waiting for it would take the whole timeout.
        """
        try:
            async with asyncio.timeout(None) as scope:
                self._scopes.add(scope)
                try:
                    return await self._consensus.call_leader(data)
                finally:
                    self._scopes.discard(scope)
        except TimeoutError:
            raise OutcomeUnknown("the leader changed before it responded") from None

    def _on_raft_change(self) -> None:
        self._wake()
        now = asyncio.get_running_loop().time() if self._scopes else 0.0
        for scope in self._scopes:
            if not scope.expired():
                scope.reschedule(now)


BATCH_MESSAGES_MAX = 256
BATCH_BYTES_MAX = 1024 * 1024
MESSAGES = b"\x02"  # first byte of a leader call that carries messages
# Outcome codes. The sender retries after the last two.
_DONE, _REFUSED, _OVERLOADED, _NOT_APPLIED, _UNKNOWN = range(5)

# `msgpack.packb` allocates a large buffer for each call. Only the event loop's thread uses this one.
_PACKER = msgpack.Packer(unicode_errors="surrogateescape")

LeaderCall = Callable[[str, object], Awaitable[object]]
Barrier = Callable[[], Awaitable[None]]


class Message:
    """An encoded message. `future` ends once `result` is set. `failure` is the error to raise if it times out."""

    __slots__ = ("data", "failure", "future", "result")

    def __init__(self, data: bytes, future: Wake) -> None:
        self.data = data
        self.result: object = None
        self.future = future
        self.failure: RaftregError = NoLeader("no leader in time")

    def note(self, error: RaftregError) -> None:
        """Record the error of an attempt. OutcomeUnknown is never overwritten, since the handler may have run."""
        if not isinstance(self.failure, OutcomeUnknown):
            self.failure = NoLeader(str(error)) if isinstance(error, NotLeader) else error

    def settle(self, outcome: list[Any]) -> bool:
        """Pass the outcome to the sender. Return False if the message must be retried."""
        code, *details = outcome
        if code in (_NOT_APPLIED, _UNKNOWN):
            self.note((NoLeader if code == _NOT_APPLIED else OutcomeUnknown)(str(details[0])))
            return False
        if code == _DONE:
            self.result = details[0]
            self.future.end()
        elif code == _REFUSED:
            self.fail(refusal_of(int(details[0]), str(details[1])))
        elif code == _OVERLOADED:
            self.fail(Overloaded(str(details[1]), float(details[0])))
        return True

    def fail(self, error: BaseException) -> None:
        self.future.end(copy_error(error))


class LeaderRpc:
    """Sends messages to the leader and, on the leader, dispatches them to handlers."""

    def __init__(self, changes: LeaderChanges, timeout_s: float) -> None:
        self._changes = changes
        self._timeout_s = timeout_s
        self._handlers: dict[str, LeaderCall] = {}
        self._slow_kinds: set[str] = set()  # kinds whose handlers may take long
        self._barriers: dict[str, Barrier] = {}  # by kind
        self._queue: list[Message] = []
        self._flush_handle: asyncio.Handle | None = None
        self._flush_at = math.inf  # in loop time
        self._tasks: set[asyncio.Task[None]] = set()

    def on_call(
        self, kind: str, handler: LeaderCall, *, slow: bool = False, barrier: Barrier | None = None
    ) -> None:
        """Register the handler for a message kind. `slow` kinds are not batched, so they delay no others.

        `barrier` is awaited once for a batch with such messages, before any handler. If it fails, the sender retries.
        """
        self._handlers[kind] = handler
        if barrier is not None:
            self._barriers[kind] = barrier
        if slow:
            self._slow_kinds.add(kind)

    async def tell(self, kind: str, payload: object, delay_s: float = 0.0) -> object:
        message = Message(_pack([kind, payload]), Wake())
        if kind in self._slow_kinds:
            self._spawn([message])
        else:
            self._queue.append(message)
            self._flush_within(delay_s if len(self._queue) < BATCH_MESSAGES_MAX else 0.0)
        try:
            await message.future
        finally:
            # A request without a task does not cancel it when its client disconnects.
            message.future.cancel()
        return message.result

    def _flush_within(self, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        at = loop.time() + delay_s if delay_s else -math.inf
        if at < self._flush_at:
            if self._flush_handle is not None:
                self._flush_handle.cancel()
            self._flush_at = at
            self._flush_handle = (
                loop.call_later(delay_s, self.flush) if delay_s else loop.call_soon(self.flush)
            )

    def flush(self) -> None:
        """Send the queued messages now."""
        if self._flush_handle is None:
            return
        self._flush_handle.cancel()
        queue = self._queue
        self._queue = []
        self._flush_handle = None
        self._flush_at = math.inf
        batch: list[Message] = []
        size = 0
        for message in queue:
            if len(batch) == BATCH_MESSAGES_MAX or (batch and size + len(message.data) > BATCH_BYTES_MAX):
                self._spawn(batch)
                batch = []
                size = 0
            batch.append(message)
            size += len(message.data)
        self._spawn(batch)

    def _spawn(self, batch: list[Message]) -> None:
        task = asyncio.get_running_loop().create_task(self._run(batch))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self, batch: list[Message]) -> None:
        """Retry until every message has completed or the timeout expires."""
        try:
            async with asyncio.timeout(self._timeout_s):
                while batch := await self._attempt(batch):
                    await self._changes.pause()
        except TimeoutError:
            for message in batch:
                message.fail(message.failure)
        except Exception as error:  # every sender needs an outcome, whatever the error
            for message in batch:
                message.fail(error)

    async def _attempt(self, batch: list[Message]) -> list[Message]:
        """Make one call and return the messages to retry. Cancelled messages are dropped."""
        batch = [message for message in batch if not message.future.done()]
        if not batch:
            return []
        try:
            reply = await self._changes.call_leader(MESSAGES + _array([one.data for one in batch]))
        except (NoLeader, NotLeader, OutcomeUnknown) as error:
            for message in batch:
                message.note(error)
            return batch
        except asyncio.CancelledError:  # by the timeout
            for message in batch:
                message.note(OutcomeUnknown("the leader did not respond in time"))
            raise
        outcomes = _lists(reply)
        if len(outcomes) != len(batch):
            raise Refused(500, "the leader's response is malformed")
        return [one for one, outcome in zip(batch, outcomes, strict=True) if not one.settle(outcome)]

    async def serve(self, caller: str, data: bytes) -> bytes:
        """On the leader: run the handlers for a batch of messages concurrently."""
        messages = _lists(data)
        if not all(len(message) == 2 and isinstance(message[0], str) for message in messages):
            raise Refused(500, "a message to the leader is malformed")
        try:
            for barrier in dict.fromkeys(
                self._barriers[kind] for kind, _ in messages if kind in self._barriers
            ):
                await barrier()
        except RaftregError as error:
            return _pack([[_NOT_APPLIED, str(error)]] * len(messages))
        outcomes: list[object] = [None] * len(messages)
        remaining = enumerate(messages)

        async def run(some: Iterable[tuple[int, list[Any]]]) -> None:
            for place, (kind, payload) in some:
                outcomes[place] = await self._outcome(caller, kind, payload)

        async def run_rest() -> None:
            await asyncio.gather(*(run([one]) for one in remaining))

        # Most handlers never wait, so they share a task. Once one waits, each of the rest gets its own.
        await (asyncio.gather(run(remaining), run_rest()) if len(messages) > 1 else run(remaining))
        return _pack(outcomes)

    async def handle(self, caller: str, kind: str, payload: object) -> object:
        """On the leader: return the result of the handler for one message."""
        handler = self._handlers.get(kind)
        if handler is None:
            raise Refused(500, f"the leader knows no messages of kind {kind!r}")
        return await handler(caller, payload)

    async def _outcome(self, caller: str, kind: str, payload: object) -> list[object]:
        """Run the handler of one message and return the outcome in wire format."""
        try:
            return [_DONE, await self.handle(caller, kind, payload)]
        except Refused as error:
            return [_REFUSED, error.status, error.text]
        except Overloaded as error:
            return [_OVERLOADED, error.retry_after_s, str(error)]
        except (NoLeader, NotLeader) as error:
            return [_NOT_APPLIED, str(error)]
        except RaftregError as error:
            return [_UNKNOWN, str(error)]
        except Exception as error:  # a handler bug fails only this message; a retry would not help
            log.exception("a message of kind %r from %s failed unexpectedly", kind, caller)
            return [_REFUSED, 500, f"internal error: {type(error).__name__}"]


def _array(packed: list[bytes]) -> bytes:
    """Return the msgpack array of values that are packed already."""
    return b"".join((_PACKER.pack_array_header(len(packed)), *packed))


def _pack(value: object) -> bytes:
    packed: bytes = _PACKER.pack(value)
    return packed


def _lists(data: bytes) -> list[list[Any]]:
    """Unpack a msgpack array of lists. Raises Refused for other bytes."""
    try:
        unpacked = msgpack.unpackb(data, unicode_errors="surrogateescape")
    except (ValueError, msgpack.UnpackException) as error:
        raise Refused(500, f"a message between nodes is malformed: {error}") from None
    if not isinstance(unpacked, list) or not all(isinstance(part, list) and part for part in unpacked):
        raise Refused(500, "a message between nodes is malformed")
    return unpacked
