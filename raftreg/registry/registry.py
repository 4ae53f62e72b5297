"""`Registry`, the interface through which the HTTP API, DNS, checks and duties read and write."""

import asyncio
import logging
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import TypeVar, cast

from raftreg.clock import Clock
from raftreg.consensus import Consensus, QuickStatus
from raftreg.consensus.cluster_clock import ClusterClock
from raftreg.errors import NoLeader, NotLeader, Refused
from raftreg.registry.interfaces import RegistryReader
from raftreg.registry.leader_rpc import MESSAGES, LeaderCall, LeaderChanges, LeaderRpc
from raftreg.registry.member_advice import NOT_CAUGHT_UP, check_not_removed, non_member_reason
from raftreg.registry.membership import Membership
from raftreg.registry.quota import Quota
from raftreg.registry.read_cache import Freshness, ReadOptions, ReadResult
from raftreg.registry.reads import Reader
from raftreg.registry.replica import Replica
from raftreg.registry.rollout_fetches import FetchReporter
from raftreg.registry.validation import (
    RuledWriter,
    ValueValidator,
)
from raftreg.registry.write_timing import WriteTiming
from raftreg.registry.writes import (
    FORWARDED_WRITES,
    REQUEST_ID_BYTES,
    PendingWrite,
    WriteListener,
    Writer,
    attempt_id,
    check_feature_level,
)
from raftreg.state import QueryResult, StateQuery, Topic
from raftreg.state.cascades import cascade_effort, command_effort
from raftreg.state.changes import Change
from raftreg.state.commands import (
    ACLS_OFF,
    Command,
    Ok,
    PermissionsChanged,
    Precondition,
    Result,
    Transaction,
    WriteRequest,
)
from raftreg.state.configuration.history import HistoryEvict
from raftreg.state.configuration.rules import NOBODY, Author
from raftreg.state.preconditions import holds
from raftreg.state.queries import Nothing
from raftreg.state.transactions import writes
from raftreg.state.wire import precondition_of, request_chunks
from raftreg.tracing import Span, Tracer
from raftreg.tracing.spans import TRACED, unpack_traced
from raftreg.versions import PRECONDITIONS, TIMES

log = logging.getLogger(__name__)

T = TypeVar("T")

READY_TIMEOUT_S = 1.0
# Well below the size limit of a frame between nodes; larger commands would hold up all nodes.
COMMAND_BYTES_MAX = 4 * 1024 * 1024
_DEFAULT_READ = ReadOptions()
_CONDITIONAL_CALL = "if"  # a message to the leader that wraps another: [precondition, kind, payload]


class _EvictionListener:
    def end(self, error: BaseException | None = None) -> None:
        if error is not None:
            log.debug("histories were not evicted, so the next write tries again: %s", error)


class Registry:
    """Reads and writes the replicated state, on leader and followers alike. Not thread-safe.

    A new public member is closed to tokens until `raftreg.access.guard` overrides it or lists it as safe.
    """

    def __init__(
        self,
        consensus: Consensus,
        replica: Replica,
        clock: Clock,
        *,
        node_name: str,
        datacenter: str,
        write_timeout_s: float = 10.0,
        read_timeout_s: float = 10.0,
        tracer: Tracer | None = None,
    ) -> None:
        self.consensus = consensus
        self.is_leader = (
            consensus.is_leader if isinstance(consensus, QuickStatus) else self._has_role_of_leader
        )
        self.state = replica.state  # read-only
        self.clock = ClusterClock(clock, consensus, lambda: replica.state.times.now / 1000)
        self.node_name = node_name
        self.datacenter = datacenter
        self.write_timeout_s = write_timeout_s
        self.recent = replica.recent
        self.quota = Quota(self.state, consensus, node_name, clock.now)
        self.quota.evict_histories = self._evict_histories
        self.validator = ValueValidator()
        # Views for a token share this object, so it writes without their permissions.
        self.fetches = FetchReporter(self.state, self.write)
        replica.now = clock.now
        self._replica = replica
        self._changes = LeaderChanges(consensus)
        self._tracer = tracer
        self._writer = Writer(
            consensus,
            self._changes,
            write_timeout_s,
            self._time_ms,
            clock.now,
            result_of=replica.state.result_of,
            cascade_effort=lambda data: cascade_effort(replica.state.catalog, data),
        )
        replica.on_applied = self._writer.note_applied
        replica.watch.is_writing = lambda: self._writer.in_flight > 0
        self._leader_rpc = LeaderRpc(self._changes, write_timeout_s)
        self.membership = Membership(consensus, self._leader_rpc, write_timeout_s)
        self._reader = Reader(consensus, replica, self._changes, clock, read_timeout_s)
        self._ruled_writer = RuledWriter(self.state, self.validator, self._reader)
        self.standing = self._reader.standing
        self._leader_rpc.on_call(_CONDITIONAL_CALL, self._on_conditional_call, barrier=self._catch_up)
        consensus.on_change(self.recent.notify)
        consensus.serve_calls(self._serve)

    async def write(
        self,
        command: Command,
        *,
        request_id: bytes | None = None,
        as_leader: bool = False,
        timing: WriteTiming | None = None,
        precondition: Precondition | None = None,
        author: Author = NOBODY,
    ) -> Ok:
        """Replicate a command, and return its result once it is committed and applied on this node.

        The cluster remembers the last 65,536 request IDs; repeating one returns the first result and changes nothing.

        Raises Refused if the state machine rejects the command, or if it is too large, cannot be encoded or needs a
        higher feature level. Overloaded and NoLeader mean that nothing was applied; Removed, a kind of NoLeader, is
        raised immediately. OutcomeUnknown means that the write may have been, or may still be, applied. Cancelling the
        caller does not abort the write.

        With `as_leader` there is one attempt, which raises NotLeader on a follower: a decision based on one leader's
        local knowledge must not be executed by its successor.

        `timing` receives the duration of each phase. A `precondition` needs feature level PRECONDITIONS.

        Values of keys with a rule are validated, which raises InvalidValues, and their versions get the `author`.
        """

        async def replicate(validated: Command, attempt: bytes | None) -> Result:
            chunks = self._encode(validated, attempt, precondition)
            if len(chunks) > 1:
                await asyncio.sleep(0)  # Encoding and joining a large command each take milliseconds.
            cascade = command_effort(self.state.catalog, validated)
            return await self._writer.submit(
                b"".join(chunks), once=as_leader, reads=_reads(command), timing=timing, cascade=cascade
            )

        return await self._ruled_writer.write(command, request_id, author, replicate)

    def first_result(self, request_id: bytes | None) -> Result | None:
        """Return the stored result if this node has applied a write with that request ID."""
        return None if request_id is None else self.state.result_of(attempt_id(self.state, request_id))

    def begin_write(
        self,
        command: Command,
        ended: WriteListener,
        timing: WriteTiming,
        precondition: Precondition | None = None,
    ) -> PendingWrite:
        """Start a client's write without waiting. Errors before the proposal are raised; later ones go to `ended`.

        With ACLS_OFF or no `precondition`, the write fails with OUTDATED if ACLs are enabled before it is applied.
        That needs feature level PRECONDITIONS, so a client's write must not take this path at a lower one.
        It fails with RULES_CHANGED if its key has a rule.
        """
        precondition = (precondition or ACLS_OFF) if self.state.level >= PRECONDITIONS else None
        data = b"".join(self._encode(command, None, precondition))
        return self._writer.begin(
            data, ended, timing=timing, cascade=command_effort(self.state.catalog, command)
        )

    def _encode(
        self, command: Command, request_id: bytes | None, precondition: Precondition | None
    ) -> list[bytes]:
        """Return the chunks of a write request. Raises Refused or Removed if it must not be proposed."""
        check_not_removed(self.consensus)
        check_feature_level(command, self.state.level)
        identity = request_id if request_id is not None else self.clock.token(REQUEST_ID_BYTES)
        try:
            chunks = request_chunks(WriteRequest(identity, self.state.index, command, precondition))
        except ValueError as error:
            raise Refused(400, str(error)) from None
        size = sum(map(len, chunks))
        if size > COMMAND_BYTES_MAX:
            text = f"Request too large: {size} bytes in the log, max size: {COMMAND_BYTES_MAX} bytes"
            raise Refused(413, text)
        # The quota may replace the command, which must then be encoded again.
        admitted = self.quota.admit(command, identity, size)
        return chunks if admitted is command else self._encode(admitted, identity, precondition)

    def _evict_histories(self, bytes_max: int) -> None:
        """Start a write that shrinks the keys' histories to this size, without waiting for it."""
        self._writer.begin(b"".join(self._encode(HistoryEvict(bytes_max), None, None)), _EvictionListener())

    def _has_role_of_leader(self) -> bool:
        return self.consensus.status().role == "leader"

    def commit_times(self) -> list[float]:
        """Return the commit latencies, in seconds, of the entries that this node proposed since the last call."""
        taken = list(self._writer.commit_s)
        self._writer.commit_s.clear()
        return taken

    def _time_ms(self) -> int | None:
        """Return the timestamp for a log entry, or None if the time is unconfirmed or the feature level too low."""
        return (
            int(self.clock.wall() * 1000) if self.state.level >= TIMES and self.clock.is_confirmed else None
        )

    async def read(self, query: "StateQuery[T]", options: ReadOptions = _DEFAULT_READ) -> ReadResult[T]:
        """Run a query at the consistency of `options.mode`.

        With `options.index` it blocks until the query's index exceeds that, for at most `options.wait_s` seconds.

        Default and consistent reads raise NoLeader if no leader confirms the local state within the read timeout, and
        Removed immediately on a removed node. Stale reads raise NoLeader until this node has caught up once since it
        started. Raises Refused if `options.min_index` is not reached within the read timeout.
        """
        return await self._reader.read(query, options)

    async def try_catch_up(self) -> bool:
        """Wait up to a second for all writes that were acknowledged before the call. Return whether they are applied.

        It is for requests that must also work without a leader. After one failure it returns False without waiting,
        until a leader is known again.
        """
        return await self._reader.try_catch_up()

    async def check_complete(self) -> None:
        """Raise Refused (503) unless this node is a member and has caught up once since it started.

        It is for clients that act on what is missing from a result, such as proxies and Prometheus.
        """
        if not self.standing.has_caught_up:
            await self.try_catch_up()
        if self.consensus.is_removed() or not self.standing.has_caught_up:
            raise Refused(503, non_member_reason(self.consensus.status()) or NOT_CAUGHT_UP)

    def recheck_blocking_queries(self) -> None:
        """End the blocking queries whose permit is outdated."""
        self._reader.recheck()

    def local(self, query: "StateQuery[T]") -> QueryResult[T]:
        """Run a query on the local state without waiting. The result may be stale."""
        return self._reader.find(query)

    async def tell_leader(self, kind: str, payload: object, delay_s: float = 0.0) -> object:
        """Send a message to the leader and return the result of its handler for `kind`.

        Payload and result must be msgpack values. The call is retried after a failover, so the handler may run more
        than once. Raises NoLeader or OutcomeUnknown after the write timeout, Removed immediately, and Refused or
        Overloaded if the handler raised it. The message may wait up to `delay_s` to share a round trip with others.
        """
        check_not_removed(self.consensus)
        return await self._leader_rpc.tell(kind, payload, delay_s)

    async def tell_leader_if(
        self, precondition: Precondition, kind: str, payload: object, delay_s: float = 0.0
    ) -> object:
        """Like `tell_leader`, but raise PermissionsChanged unless the precondition holds at the leader."""
        return await self.tell_leader(_CONDITIONAL_CALL, (precondition, kind, payload), delay_s)

    def flush_messages(self) -> None:
        """Send the delayed messages to the leader now, so that a write does not overtake them."""
        self._leader_rpc.flush()

    async def _on_conditional_call(self, caller: str, message: object) -> object:
        """On the leader: handle a message of `tell_leader_if`, once the local state is known to be current."""
        row, kind, payload = cast("tuple[object, str, object]", message)
        state = self.state
        if not holds(precondition_of(row), state.acl, state.core, state.times.now):
            raise PermissionsChanged
        return await self._leader_rpc.handle(caller, kind, payload)

    async def _catch_up(self) -> None:
        if self.consensus.read_index_now() is None:
            await self._reader.read(Nothing(), _DEFAULT_READ)

    def on_leader_call(self, kind: str, handler: LeaderCall, *, linearizable: bool = False) -> None:
        """Register the leader's handler for a message kind: (calling node's name, payload) -> result.

        With `linearizable`, the handler finds every write that was acknowledged before its message arrived. A whole
        batch shares one ReadIndex round for that, which matters because a busy leader rarely holds its lease.
        """
        self._leader_rpc.on_call(kind, handler, barrier=self._catch_up if linearizable else None)

    def on_topics(self, callback: Callable[[Sequence[Topic]], None], *, keys: bool = True) -> None:
        """Call back with the topics that each entry changed, or with (EVERYTHING,) when the state is replaced.

        The callback must not raise. With `keys=False` it is not called for entries that changed only keys.
        """
        self._replica.on_topics(callback, keys=keys)

    async def check_ready(self) -> None:
        """Raise NoLeader with the reason unless this node has applied all entries that the leader has committed."""
        status = self.consensus.status()
        outside = status.too_old or non_member_reason(status)
        if outside:
            raise NoLeader(outside)
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                index = await self.consensus.read_index()
                await self.consensus.wait_applied(index)
            self.standing.note_caught_up()
        except TimeoutError:
            status = self.consensus.status()
            if status.leader_name is None:
                raise NoLeader("no leader") from None
            raise NoLeader(f"catching up, at {status.applied_index} of {status.commit_index}") from None

    # Authorization hooks, overridden in `raftreg.access`. The base class allows everything.

    @property
    def whole(self) -> "Registry":
        """The registry without ACL checks, for internal reads whose results are not returned to the client."""
        return self

    @property
    def is_guarded(self) -> bool:
        return False

    @property
    def accessor(self) -> str:
        """The token's accessor ID, or "" if ACLs are disabled."""
        return ""

    @property
    def expires(self) -> bool:
        """Whether the token has an expiration time."""
        return False

    def require(self, resource: str, access: str, name: str = "") -> None:
        """Raise Denied unless the token has the permission."""

    @property
    def writes_in_flight(self) -> int:
        return self._writer.in_flight

    @property
    def writes_refused(self) -> int:
        """The number of writes rejected because too many were in flight."""
        return self._writer.refused

    def may(self, resource: str, access: str, name: str = "") -> bool:
        return True

    def has_permission(self, resource: str, access: str, name: str = "", datacenter: str = "") -> bool:
        """Like `may`, but a permission that the token lacks is not reported as missing.

        With `datacenter`, return whether the token has the permission for lookups in the copy of that one.
        """
        return True

    @property
    def rights(self) -> Hashable:
        """A cache key that is equal for tokens with the same permissions."""
        return None

    @property
    def rights_changes(self) -> int:
        """How often `rights` have changed. Work during which this stays the same has used only one set of rights."""
        return 0

    def visible(self, changes: Sequence[Change]) -> tuple[Sequence[Change], Collection[object]]:
        """Return the changes that the token may see, and the permissions that it lacks for the rest."""
        return changes, ()

    def note_missing(self, lacks: Collection[object]) -> None:
        """Record permissions that the token lacked."""

    async def authorize(self, command: Command) -> None:
        """Raise Denied unless the token may write the command."""

    def on_behalf(self, secret: str) -> "Registry":
        """Return a view of the registry with the permissions of that token."""
        return self

    def over(self, other: RegistryReader) -> RegistryReader:
        """Return a view of another datacenter's registry with the permissions of this one."""
        return other

    @property
    def freshness(self) -> Freshness:
        return self._reader

    @property
    def stopping(self) -> bool:
        """Whether the node is stopping. Blocking queries then return immediately, so do not loop on them."""
        return self._reader.stopping

    async def stop(self) -> None:
        """End all blocking queries, and drain the writes in flight, or abandon them if there is no leader."""
        self._reader.stop_waiting()
        self.fetches.stop()
        try:
            await self._writer.drain()
        except asyncio.CancelledError:
            self._writer.abandon()
            raise

    async def _serve(self, caller: str, data: bytes) -> bytes:
        """On the leader: handle a call from another node."""
        spans: dict[int, Span] = {}
        if data[:1] == TRACED:
            data, traceparents = unpack_traced(data)
            if self._tracer is not None:
                spans = {place: Span(self._tracer, text) for place, text in traceparents.items()}
        if data[:1] == FORWARDED_WRITES:
            if caller == self.node_name:
                # A leader that rejects proposals would forward to itself and count its writes twice.
                raise NotLeader("this node hands leadership over")
            try:
                return await self._writer.serve(data[1:], spans)
            finally:
                for span in spans.values():
                    span.end()
        if data[:1] == MESSAGES:
            return await self._leader_rpc.serve(caller, data[1:])
        raise Refused(500, "a call to the leader of an unknown form")


def _reads(command: Command) -> bool:
    """Return whether the command is a transaction with reads, whose result may be larger than the request."""
    return isinstance(command, Transaction) and not all(map(writes, command.operations))
