"""The write path: batches concurrent commands into log entries, and proposes or forwards them.

While commands are in flight, new ones are queued until there are as many (group commit). So a single client never waits
for another entry, and with many clients each entry holds about half of their commands, which share its two fsyncs and
its messages.

Only the node that received a write from the client retries it, with the same request ID. The leader tries a forwarded
write once. Whether any attempt may have reached the Raft log decides which error the client gets on timeout.
"""

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import starmap
from types import MappingProxyType
from typing import Final, Protocol, cast

from raftreg.consensus import Consensus
from raftreg.errors import (
    NewerFormat,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftregError,
    Refused,
    copy_error,
)
from raftreg.registry.leader_rpc import LeaderChanges
from raftreg.registry.member_advice import REMOVAL_POLL_S
from raftreg.registry.write_timing import BatchTiming, TimedResults, WriteTiming
from raftreg.runtime.event_loop import WRITTEN, Wake, spread
from raftreg.runtime.memory import LARGE_BYTES
from raftreg.state import State
from raftreg.state.commands import LEVEL_OF, Command, Failed, Outdated, Result
from raftreg.state.wire import (
    decode_batch,
    decode_results,
    effort,
    encode_batch,
    encode_results,
    id_of,
    kind_of,
)
from raftreg.tracing import Span
from raftreg.tracing.spans import pack_traced
from raftreg.versions import LEVEL_MAX, level_required_text

log = logging.getLogger(__name__)

# --- Pending writes, and the retry state of each batch

# Estimated cost of a transaction that may read: its result can reach 1 MiB however small the request is.
_TXN_READ_EFFORT = 4096

Outcome = tuple[int, Result]  # the raft index of the entry, the result from the state machine


class WriteListener(Protocol):
    """Is notified when a write completes. `Wake` is one implementation."""

    def end(self, error: BaseException | None = None) -> None:
        """Called on completion, with the error if the write failed."""


class PendingWrite:
    """An encoded write request. `ended` is notified when `outcome` is set or the write fails.

    With `once` it is proposed once, as the leader, and retries are left to the sender. `effort` is its estimated cost,
    which counts toward BATCH_EFFORT_MAX.
    """

    __slots__ = ("data", "effort", "ended", "once", "outcome", "taken_at", "timing")

    def __init__(
        self,
        data: bytes,
        effort: int,
        once: bool,
        ended: WriteListener,
        taken_at: float = 0.0,
        timing: WriteTiming | None = None,
    ) -> None:
        self.data = data
        self.effort = effort
        self.once = once
        self.ended = ended
        self.outcome: Outcome | None = None
        self.taken_at = taken_at
        self.timing = timing

    def succeed(self, outcome: Outcome) -> None:
        self.outcome = outcome
        self.ended.end()

    def fail(self, error: BaseException) -> None:
        self.ended.end(copy_error(error))


class ForwardedBatch:
    """Collects the outcomes of a batch that a follower forwarded. `done` is set once all writes complete."""

    __slots__ = ("done", "errors", "outcomes", "remaining")

    def __init__(self, count: int, done: Wake) -> None:
        self.done = done
        self.remaining = count
        self.errors: list[BaseException] = []
        self.outcomes: list[Outcome | None] = [None] * count

    @property
    def lacking(self) -> int:
        """The released name of `remaining`."""
        return self.remaining

    @lacking.setter
    def lacking(self, remaining: int) -> None:
        self.remaining = remaining


class ForwardedWrite(PendingWrite):
    """A write in a forwarded batch. It reports to the batch rather than to a caller."""

    __slots__ = ("batch", "place")

    def __init__(
        self, data: bytes, batch: ForwardedBatch, place: int, taken_at: float, timing: WriteTiming | None
    ) -> None:
        work = effort(data)
        command_type = kind_of(data)
        # Every verb that returns values contains "get". This avoids decoding, and a false match only shrinks the batch.
        if command_type is not None and command_type.may_read and b"get" in data:
            work += _TXN_READ_EFFORT
        super().__init__(data, work, once=True, ended=batch.done, taken_at=taken_at, timing=timing)
        self.batch = batch
        self.place = place  # its position in the batch

    def succeed(self, outcome: Outcome) -> None:
        self.batch.outcomes[self.place] = outcome
        self._end()

    def fail(self, error: BaseException) -> None:
        self.batch.errors.append(error)
        self._end()

    def _end(self) -> None:
        self.batch.remaining -= 1
        if not self.batch.remaining:
            self.batch.done.end()


class Attempts:
    """The retry state of a batch. `open` holds the writes that have not completed."""

    __slots__ = ("maybe_applied", "open", "pending")

    def __init__(self, batch: list[PendingWrite]) -> None:
        self.open = batch
        self.maybe_applied = False  # an attempt may have reached the log
        self.pending = False  # an attempt is running, or its outcome is unknown

    def encode(self, time_ms: int | None = None) -> bytes:
        """Encode the pending writes as a log entry. Forwarded batches have no time; the leader adds it."""
        return encode_batch([write.data for write in self.open], time_ms)

    def traceparents(self, now: float) -> dict[int, str]:
        """Return the `traceparent` of each traced write, by its position in the batch."""
        texts = {
            place: write.timing.forward(now)
            for place, write in enumerate(self.open)
            if write.timing is not None and write.timing.span is not None
        }
        return {place: text for place, text in texts.items() if text}

    def note_times(self, proposed: float, committed: float, applied: float, *, by_leader: bool) -> None:
        """Record the phase timestamps for the writes that are timed."""
        batch = BatchTiming(proposed, committed, applied, by_leader=by_leader)
        for write in self.open:
            if write.timing is not None:
                write.timing.note(write.taken_at, batch)

    def succeed(self, index: int, results: Sequence[Result]) -> None:
        """Complete all pending writes, spread over several event loop iterations."""
        applied = self.open
        self.open = []
        assert len(applied) == len(results), "each write has a result"
        # A forwarded write only stores its outcome. A local one sends a response, which takes much longer.
        local = []
        for write, result in zip(applied, results, strict=True):
            if type(write) is ForwardedWrite:
                write.succeed((index, result))
            else:
                local.append((write, (index, result)))
        spread(starmap(PendingWrite.succeed, local), WRITTEN)

    def fail(self, error: BaseException) -> None:
        for write in self.open:
            write.fail(error)
        self.open = []

    def fail_once(self, error: RaftregError) -> None:
        """Fail the writes that must not be retried."""
        for write in self.open:
            if write.once:
                write.fail(error)
        self.open = [write for write in self.open if not write.once]

    def refuse(self, error: Overloaded) -> None:
        """Fail the pending writes with Overloaded, unless an earlier attempt may have been applied."""
        if not self.maybe_applied:
            self.fail(error)
        else:
            self.fail_once(error)

    @property
    def may_have_happened(self) -> bool:
        return self.maybe_applied or self.pending

    def give_up(self, why: str) -> None:
        """Fail all pending writes: with OutcomeUnknown if they may have been applied, otherwise with NoLeader."""
        self.fail(OutcomeUnknown(why) if self.may_have_happened else NoLeader(why))


# --- Request IDs

REQUEST_ID_BYTES = 16


def attempt_id(state: State, request_id: bytes, retry_on: type[Outdated] = Outdated) -> bytes:
    """Return the ID under which to propose a client's request.

    An `Outdated` rejection is stored under its ID like any result, so the next attempt needs another ID. That is a hash
    of the previous one, so that a client's retry at any node finds the same attempts.
    """
    while True:
        result = state.result_of(request_id)
        if not isinstance(result, Failed) or not isinstance(result.error(), retry_on):
            return request_id
        request_id = hashlib.sha256(request_id).digest()[:REQUEST_ID_BYTES]


# --- The feature level gate


def check_feature_level(command: Command, level: int) -> None:
    """Raise Refused (409) if the command needs a feature level above `level`."""
    if level >= LEVEL_MAX:
        return
    own_requirement = (type(command).__name__, LEVEL_OF.get(type(command), 1))
    for what, needed in (own_requirement, *command.needed_levels()):
        if needed > level:
            raise Refused(409, level_required_text(what, needed, level))


BATCH_COMMANDS_MAX = 256
BATCH_BYTES_MAX = 1024 * 1024
# A batch is applied in one event loop iteration: 256 small writes, or two transactions of 64, take 5 ms.
BATCH_EFFORT_MAX = 32 * 1024
# Estimated cost of a write that also reads: the results of a batch must fit into one frame between nodes.
READING_EFFORT = BATCH_EFFORT_MAX // 8
IN_FLIGHT_COMMANDS_MAX = 4096
IN_FLIGHT_BYTES_MAX = 64 * 1024 * 1024
FORWARDED_WRITES = b"\x01"  # the first byte of a call to the leader that carries a batch
BATCHES_MAX = 2  # batches in flight before new commands are queued
GATHERED_BYTES_MAX = 64 * 1024  # flush at this size, since batching saves little beyond it
GATHER_S = 0.05  # maximum queueing delay, e.g. while the leader is unresponsive
DRAIN_WITHOUT_LEADER_S = 1.0  # how long a stopping node waits for a leader
STOPPING = "this node is stopping"
COMMIT_TIMES_MAX = 4096  # latency samples per second
NO_SPANS: Final[Mapping[int, Span]] = MappingProxyType({})
_DRAIN_POLL_S = 0.1
_TIMER_SLACK_S = 0.001  # a timer may fire this much too early
_INDEX_BYTES = 8
_UNTRACED_S: Final = 60.0


class Writer:
    """Proposes or forwards encoded requests, and retries until each has completed."""

    def __init__(
        self,
        consensus: Consensus,
        changes: LeaderChanges,
        timeout_s: float,
        time_ms: Callable[[], int | None] = lambda: None,
        now: Callable[[], float] = lambda: 0.0,
        *,
        result_of: Callable[[bytes], Result | None] = lambda request_id: None,
        cascade_effort: Callable[[bytes], int] = lambda data: 0,
    ) -> None:
        """`time_ms` returns the time for a log entry, None while not all members can read it.

        `result_of` returns the result of a request that this node has applied. `cascade_effort` estimates the work of a
        command that depends on the state.
        """
        self._time_ms = time_ms
        self._now = now
        self._untraced_until = 0.0  # no trace context is sent until then, after a leader rejected it
        self.commit_s: deque[float] = deque(maxlen=COMMIT_TIMES_MAX)  # of entries that this node proposed
        self._consensus = consensus
        self._changes = changes
        self._timeout_s = timeout_s
        self._queue: list[PendingWrite] = []
        self._queued_bytes = 0
        self._batches = 0  # in flight
        self._proposed = 0  # commands in these batches
        self._flushing: asyncio.Handle | None = None  # flush at the end of this iteration
        self._flush_timer: asyncio.Handle | None = None  # flush after GATHER_S
        # The task and deadline of each batch, oldest first. They share one timer, which is cheaper.
        self._batches_in_flight: dict[Attempts, tuple[asyncio.Task[None], float]] = {}
        self._timer: asyncio.Handle | None = None
        self._forwarded: dict[Attempts, float] = {}  # forwarded batches and their send times
        self.result_of = result_of
        self.cascade_effort = cascade_effort
        self._commands_in_flight = 0
        self._bytes_in_flight = 0
        self.refused = 0  # writes rejected as overload
        self._abandoned = False

    async def submit(
        self,
        data: bytes,
        *,
        once: bool = False,
        reads: bool = False,
        timing: WriteTiming | None = None,
        cascade: int = 0,
    ) -> Result:
        """Return the result of an encoded request once it is applied locally. Errors are those of `Registry.write`.

        `reads` means that the result may be much larger than the request. For `cascade` see `raftreg.state.cascades`.
        """
        ended = Wake()
        write = self.begin(data, ended, once=once, reads=reads, timing=timing, cascade=cascade)
        await ended
        assert write.outcome is not None
        _, result = write.outcome
        return result

    def begin(
        self,
        data: bytes,
        ended: WriteListener,
        *,
        once: bool = False,
        reads: bool = False,
        timing: WriteTiming | None = None,
        cascade: int = 0,
    ) -> PendingWrite:
        """Like `submit`, but without waiting. `ended` is notified when the write completes or fails."""
        self._admit(1, len(data))
        work = effort(data) + cascade + (READING_EFFORT if reads else 0)
        write = PendingWrite(data, work, once, ended, self._now() if timing else 0.0, timing)
        self._enqueue(write)
        return write

    async def serve(self, batch: bytes, spans: Mapping[int, Span] = NO_SPANS) -> bytes:
        """On the leader: propose a forwarded batch and return the encoded results.

        `spans` maps batch positions to the spans of traced writes. One error covers the whole batch, so it reports "not
        applied" only if that holds for every write.
        """
        try:
            requests = decode_batch(batch)
        except (ValueError, NewerFormat) as error:
            raise Refused(500, f"a forwarded batch cannot be read: {error}") from None
        if not requests:
            raise Refused(500, "a forwarded batch is empty")
        self._admit(len(requests), sum(map(len, requests)))
        timings = {place: WriteTiming(span) for place, span in spans.items()}
        forwarded = ForwardedBatch(len(requests), Wake())
        now = self._now() if timings else 0.0
        for place, data in enumerate(requests):
            write = ForwardedWrite(data, forwarded, place, now, timings.get(place))
            write.effort += self.cascade_effort(data)
            self._enqueue(write)
        await forwarded.done
        outcomes = [outcome for outcome in forwarded.outcomes if outcome is not None]
        if forwarded.errors:
            raise _common_error(forwarded.errors, whole=not outcomes)
        raft_index = max(index for index, _ in outcomes)
        return raft_index.to_bytes(_INDEX_BYTES) + encode_results([result for _, result in outcomes])

    async def drain(self) -> None:
        """Wait for all accepted writes to complete. Abandon them after DRAIN_WITHOUT_LEADER_S without a leader."""
        self._flush()
        waiting = {task for task, _ in self._batches_in_flight.values()}
        leaderless_s = 0.0
        while waiting:
            _, waiting = await asyncio.wait(waiting, timeout=_DRAIN_POLL_S)
            has_leader = self._consensus.has_leader()
            leaderless_s = 0.0 if has_leader else leaderless_s + _DRAIN_POLL_S
            if leaderless_s >= DRAIN_WITHOUT_LEADER_S:
                self.abandon()
                return

    def abandon(self) -> None:
        """Stop accepting and retrying writes. Pending ones fail with NoLeader or OutcomeUnknown."""
        unknown = sum(len(batch.open) for batch in self._batches_in_flight if batch.may_have_happened)
        if unknown:
            log.warning(
                "writes left without an outcome: %d; their clients cannot know whether they happened", unknown
            )
        self._abandoned = True
        self._flush()
        for attempts, (task, _) in list(self._batches_in_flight.items()):
            attempts.give_up(STOPPING)
            task.cancel()

    @property
    def in_flight(self) -> int:
        return self._commands_in_flight

    def _admit(self, commands: int, size: int) -> None:
        """Raise Overloaded if the new commands would exceed the in-flight limits, or NoLeader after `abandon`."""
        if self._abandoned:
            raise NoLeader(STOPPING)
        if (
            self._commands_in_flight + commands > IN_FLIGHT_COMMANDS_MAX
            or self._bytes_in_flight + size > IN_FLIGHT_BYTES_MAX
        ):
            self.refused += 1
            held = f"{self._commands_in_flight} commands with {self._bytes_in_flight} bytes"
            raise Overloaded(f"too many writes are in flight on this node: {held}")

    def _enqueue(self, write: PendingWrite) -> None:
        size = len(write.data)
        self._queue.append(write)
        self._queued_bytes += size
        self._commands_in_flight += 1
        self._bytes_in_flight += size
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        """Schedule a flush: at the end of this event loop iteration, or after GATHER_S to grow the batch."""
        if self._flushing is not None or not self._queue:
            return
        loop = asyncio.get_running_loop()
        # Group commit: wait until as many commands are queued as are in flight.
        should_flush = len(self._queue) >= self._proposed and self._batches < BATCHES_MAX
        if should_flush or self._queued_bytes >= GATHERED_BYTES_MAX:
            self._flushing = loop.call_soon(self._flush)
        elif self._flush_timer is None:
            self._flush_timer = loop.call_later(GATHER_S, self._flush)

    def _flush(self) -> None:
        """Propose the writes in the queue, in as few batches as the limits allow."""
        for handle in (self._flushing, self._flush_timer):
            if handle is not None:
                handle.cancel()
        self._flushing = None
        self._flush_timer = None
        if not self._queue:
            return
        queue = self._queue
        self._queue = []
        self._queued_bytes = 0
        batch: list[PendingWrite] = []
        size = 0
        work = 0
        for write in queue:
            size += len(write.data)
            work += write.effort
            if batch and (
                len(batch) == BATCH_COMMANDS_MAX or size > BATCH_BYTES_MAX or work > BATCH_EFFORT_MAX
            ):
                self._begin(Attempts(batch))
                batch = []
                size = len(write.data)
                work = write.effort
            batch.append(write)
        self._begin(Attempts(batch))

    def _begin(self, attempts: Attempts) -> None:
        """Start the task that proposes and retries one batch."""
        if self._abandoned:
            attempts.give_up(STOPPING)
            return
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._run(attempts))
        # Unlike a `finally` in the task, this runs even if the task is cancelled before it starts.
        task.add_done_callback(partial(self._on_batch_done, attempts, attempts.open))
        self._batches_in_flight[attempts] = task, loop.time() + self._timeout_s
        if self._timer is None:
            self._timer = loop.call_later(self._timeout_s, self._time_out)

    def _time_out(self) -> None:
        """Fail the expired batches, and set the timer for the oldest remaining one."""
        loop = asyncio.get_running_loop()
        self._timer = None
        within = f"within {self._timeout_s:g} s"
        for attempts, (task, due) in list(self._batches_in_flight.items()):
            if due > loop.time() + _TIMER_SLACK_S:
                self._timer = loop.call_at(due, self._time_out)
                return
            attempts.give_up(f"no outcome {within}" if attempts.may_have_happened else f"no leader {within}")
            task.cancel()

    async def _run(self, attempts: Attempts) -> None:
        """Retry a batch until all its writes have completed."""
        try:
            while attempts.open:
                await self._attempt(attempts)
                if attempts.open:
                    await self._changes.pause()
        except Exception as error:  # every client needs an outcome, whatever the error
            attempts.fail(error)
        except BaseException:
            attempts.give_up(STOPPING)
            raise

    def _on_batch_done(self, attempts: Attempts, batch: list[PendingWrite], _: object) -> None:
        del self._batches_in_flight[attempts]
        self._commands_in_flight -= len(batch)
        self._bytes_in_flight -= sum([len(write.data) for write in batch])

    async def _attempt(self, attempts: Attempts) -> None:
        """Propose or forward the pending writes once. Those still pending afterwards need a retry."""
        proposed = len(attempts.open)
        self._proposed += proposed
        self._batches += 1
        try:
            await self._propose(attempts)
        finally:
            self._proposed -= proposed
            self._batches -= 1
            self._schedule_flush()

    async def _propose(self, attempts: Attempts) -> None:
        """Append the batch to the Raft log, or forward it if this node is not the leader."""
        attempts.pending = True
        began = self._now()
        try:
            entry = attempts.encode(self._time_ms())
            if len(entry) >= LARGE_BYTES:  # yield: encoding and replicating each take milliseconds
                await asyncio.sleep(0)
            index, results = await self._consensus.propose(entry)
            if isinstance(results, TimedResults):
                self.commit_s.append(results.began - began)
                attempts.note_times(began, results.began, self._now(), by_leader=True)
            attempts.succeed(index, cast("list[Result]", results))
        except NotLeader as error:
            attempts.pending = False
            attempts.fail_once(error)
            if attempts.open:
                await self._attempt_at_leader(attempts)
        except OutcomeUnknown as error:
            # The next leader may commit this entry. A retry is safe all the same, because it has the same request IDs.
            attempts.maybe_applied = True
            attempts.fail_once(error)
        except Overloaded as error:
            attempts.refuse(error)

    async def _attempt_at_leader(self, attempts: Attempts) -> None:
        attempts.pending = True
        try:
            await self._forward(attempts)
        except (NoLeader, NotLeader):
            attempts.pending = False  # nothing happened; the next attempt may find another leader
        except OutcomeUnknown:
            attempts.maybe_applied = True
        except Overloaded as error:
            attempts.refuse(error)

    async def _forward(self, attempts: Attempts) -> None:
        """Forward a batch to the leader and wait until it is applied locally.

        That usually happens before the leader's response arrives; see `note_applied`.
        """
        began = self._forwarded[attempts] = self._now()
        try:
            reply = await self._call_leader(
                FORWARDED_WRITES + attempts.encode(), attempts.traceparents(began)
            )
            committed = self._now()
            raft_index = int.from_bytes(reply[:_INDEX_BYTES])
            if attempts.open:
                await self._wait_applied(raft_index)
            if attempts.open:  # `note_applied` did not know all results.
                try:
                    results = decode_results(reply[_INDEX_BYTES:])
                except (ValueError, NewerFormat) as error:
                    raise OutcomeUnknown(f"the leader's response cannot be decoded: {error}") from None
                attempts.note_times(began, committed, self._now(), by_leader=False)
                attempts.succeed(raft_index, results)
        finally:
            del self._forwarded[attempts]

    def note_applied(self, raft_index: int, began: float) -> None:
        """Complete the forwarded batches that this node has applied, without waiting for the leader's response.

        Called after each entry; `began` is when applying it began. This is safe because results are deterministic.
        """
        for attempts, sent in self._forwarded.items():
            results = []
            for write in attempts.open:
                result = self.result_of(id_of(write.data))
                if result is None:
                    break
                results.append(result)
            if results and len(results) == len(attempts.open):
                attempts.note_times(sent, began, self._now(), by_leader=False)
                attempts.succeed(raft_index, results)

    async def _call_leader(self, call: bytes, traceparents: Mapping[int, str]) -> bytes:
        """Send a batch to the leader, with the context of its traced writes if the leader supports that."""
        if traceparents and self._now() >= self._untraced_until:
            try:
                return await self._changes.call_leader(pack_traced(traceparents, call))
            except Refused:  # by a leader of an older release, which applied nothing
                self._untraced_until = self._now() + _UNTRACED_S
        return await self._changes.call_leader(call)

    async def _wait_applied(self, raft_index: int) -> None:
        """Wait until this node has applied the entry or was removed."""
        while True:
            try:
                async with asyncio.timeout(REMOVAL_POLL_S):
                    await self._consensus.wait_applied(raft_index)
                return
            except TimeoutError:
                if self._consensus.status().removed:
                    return


def _common_error(errors: Sequence[BaseException], *, whole: bool) -> BaseException:
    """Return a single error for a batch with failed writes. `whole` means that all of them failed."""
    if whole and all(isinstance(error, NotLeader | NoLeader | Overloaded) for error in errors):
        return errors[0]
    return OutcomeUnknown(str(errors[0]))
