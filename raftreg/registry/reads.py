"""The read path, including blocking queries.

A read waits until the local state is fresh enough, then runs the query. A blocking query then waits for one of its
topics and runs again.

Being the leader is not enough for a linearizable read, because a partitioned leader may have been deposed without
knowing it. So every node first gets a read index that a majority vouches for (`Consensus.read_index`), and applies the
Raft log up to that index (thesis, section 6.4). A deposed leader gets none, so its read waits or fails.

A woken query is served from the local state, which has applied the change that woke it. A query that times out repeats
the freshness check, so that a partitioned node never reports "no change". Unless it is stale, it fails once the node
has had no leader for the read timeout, which is how a lock holder learns that it may have lost its lock.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from msgspec import field

from raftreg.clock import Clock
from raftreg.consensus import Consensus, QuickStatus
from raftreg.errors import NoLeader, Refused, Removed, copy_error
from raftreg.registry.leader_rpc import LeaderChanges
from raftreg.registry.member_advice import NOT_CAUGHT_UP, REMOVAL_POLL_S, LeaderContact, check_not_removed
from raftreg.registry.pacing import Pacer, Pause, WatcherGroup
from raftreg.registry.read_cache import CachedRead, Encodings, ReadMode, ReadOptions, ReadResult, ResultCache
from raftreg.registry.replica import EVERY_COMMAND, Replica
from raftreg.registry.watch import BESIDE, Waiter
from raftreg.runtime.event_loop import Wake, spread
from raftreg.state import EVERYTHING, QueryResult, StateQuery, Topic
from raftreg.state.queries import KVKeys, KVList, Nothing
from raftreg.structs import MutableStruct

T = TypeVar("T")

# --- Batched ReadIndex: concurrent readers share one request, which is retried until it succeeds or times out

CUT_OFF_WAIT_S = 1.0  # timeout on a node that has had no leader for the whole read timeout
GATHER_S = 0.005  # the longest that readers wait for the previous round before their own starts
CALLBACKS_AT_ONCE = 32  # cached responses sent per event loop iteration, in under 1 ms


class _Round(MutableStruct):
    """The readers that share one ReadIndex request, and their deadline in loop time."""

    deadline: float
    readers: list[Wake] = field(default_factory=list)
    callbacks: list[Callable[[bool], None]] = field(default_factory=list)  # see `ReadRounds.when_fresh`
    timer: asyncio.TimerHandle | None = None

    def end(self, error: BaseException | None) -> None:
        """Wake the readers, spread over several event loop iterations."""
        if self.timer is not None:
            self.timer.cancel()
        readers = self.readers
        self.readers = []
        spread(map(partial(_wake_reader, error), readers))
        self.run_callbacks(is_fresh=error is None)

    def run_callbacks(self, *, is_fresh: bool) -> None:
        """Run the callbacks that were registered with `ReadRounds.when_fresh`."""
        callbacks = self.callbacks
        self.callbacks = []
        spread((callback(is_fresh) for callback in callbacks), CALLBACKS_AT_ONCE)


def _wake_reader(error: BaseException | None, reader: Wake) -> None:
    reader.end(None if error is None else copy_error(error))


class ReadRounds:
    """Runs ReadIndex rounds for default reads or, with `confirm`, for consistent reads."""

    def __init__(
        self,
        consensus: Consensus,
        changes: LeaderChanges,
        confirm: bool,
        timeout_s: float,
        standing: LeaderContact | None = None,
    ) -> None:
        self._consensus = consensus
        self._changes = changes
        self._contact_tracker = standing
        self._confirm = confirm
        self._timeout_s = timeout_s
        self._shortcuts = consensus if isinstance(consensus, QuickStatus) else None
        self._next_round: _Round | None = None
        self._round_timer: asyncio.Handle | None = None  # starts `_next_round` if the previous round is slow
        self._failed: list[_Round] = []  # a single task retries all of these after a pause
        self._tasks: set[asyncio.Task[None]] = set()

    async def catch_up(self) -> None:
        """Wait until the local state includes every write that was acknowledged before the call.

        Raises NoLeader on timeout. All calls in one event loop iteration, or while the previous round is in flight,
        share a ReadIndex request, which is sent after the last of them has joined.
        """
        reader = Wake()
        self._next().readers.append(reader)
        try:
            await reader
        finally:
            # A request without a task does not cancel it when its client disconnects.
            reader.cancel()

    def when_fresh(self, go_on: Callable[[bool], None]) -> None:
        """Join a ReadIndex round. Calls back with True once caught up, or with False if the first attempt fails."""
        self._next().callbacks.append(go_on)

    # Their released names.
    make_sure = catch_up
    ride_along = when_fresh

    def _next(self) -> _Round:
        """Return the round whose request has not been sent yet. An earlier request might miss a recent write."""
        if self._next_round is None:
            loop = asyncio.get_running_loop()
            self._next_round = _Round(loop.time() + self._wait_s())
            if self._tasks and not self._failed:
                self._round_timer = loop.call_later(GATHER_S, self._begin)
            else:
                loop.call_soon(self._begin)
        return self._next_round

    def _wait_s(self) -> float:
        """Return a new round's timeout. It counts from the loss of the leader, so that lock holders notice in time."""
        if self._contact_tracker is None or not self._contact_tracker.has_caught_up:
            return self._timeout_s
        remaining_s = self._timeout_s - self._contact_tracker.leaderless_s()
        return max(remaining_s, min(self._timeout_s, CUT_OFF_WAIT_S))

    def _begin(self) -> None:
        joined = self._next_round
        self._next_round = None
        self._round_timer = None
        assert joined is not None
        task = asyncio.get_running_loop().create_task(self._run([joined]))
        self._tasks.add(task)
        task.add_done_callback(self._on_round_done)

    def _on_round_done(self, task: asyncio.Task[None]) -> None:
        """Start the round that was waiting for this one."""
        self._tasks.discard(task)
        if self._round_timer is not None and not task.cancelled():
            self._round_timer.cancel()
            self._begin()

    async def _run(self, rounds: list[_Round]) -> None:
        """Request one read index for these rounds, and wake their readers. Retry while there is no leader."""
        while rounds:
            error: Exception | None = None
            try:
                check_not_removed(self._consensus)
                async with asyncio.timeout_at(rounds[-1].deadline):
                    await self._wait_applied(await self._consensus.read_index(confirm=self._confirm))
            except Removed as removed:
                error = removed
            except NoLeader as failed:
                failed.__traceback__ = None  # break the reference cycle through the future
                rounds = await self._fail(rounds)
                continue
            except TimeoutError:
                error = self._timeout_error()
            except Exception as unexpected:  # every reader needs an outcome, whatever the error
                error = unexpected
            if error is None and self._contact_tracker is not None:
                self._contact_tracker.note_caught_up()
            for each in rounds:
                each.end(error)
            return

    async def _wait_applied(self, index: int) -> None:
        """Return once this node applied the entry. Raises Removed if the node was removed, since it then never will."""
        # Usually the entry is applied already, and asking saves a timer.
        while self._shortcuts is None or not self._shortcuts.has_applied(index):
            try:
                async with asyncio.timeout(REMOVAL_POLL_S):
                    await self._consensus.wait_applied(index)
                return
            except TimeoutError:
                check_not_removed(self._consensus)

    async def _fail(self, rounds: list[_Round]) -> list[_Round]:
        """Pause, then return the rounds to retry. Returns none if another task is already retrying."""
        loop = asyncio.get_running_loop()
        for each in rounds:
            each.run_callbacks(is_fresh=False)
            if each.timer is None:
                each.timer = loop.call_at(each.deadline, self._expire, each)
        is_first = not self._failed
        self._failed += rounds
        if not is_first:
            return []
        await self._changes.pause()
        again = self._failed
        self._failed = []
        return sorted((each for each in again if each.readers), key=lambda each: each.deadline)

    def _expire(self, late: _Round) -> None:
        late.end(self._timeout_error())

    def _timeout_error(self) -> NoLeader:
        return NoLeader(f"no leader within {self._timeout_s:g} s")


_CONTACT_AGE_S = 0.005  # how long stale reads cache the time of the last leader contact
_CONTACT_MS_MAX = 2**31 - 1
_CATCH_UP_WAIT_S = 1.0  # how long `try_catch_up` waits


class _Contact(NamedTuple):
    """The cached age of the leader's last message."""

    checked_at: float
    has_leader: bool
    age_s: float


class Reader:
    """Runs queries on the local state at the requested consistency."""

    def __init__(
        self, consensus: Consensus, replica: Replica, changes: LeaderChanges, clock: Clock, timeout_s: float
    ) -> None:
        self._consensus = consensus
        self._state = replica.state
        self._watch = replica.watch
        self._clock = clock
        self._timeout_s = timeout_s
        self._results = ResultCache(replica.state)
        self._pacer = Pacer(replica.watch, self._results)
        self.standing = LeaderContact(consensus, clock, timeout_s)
        self._rounds = {
            confirm: ReadRounds(consensus, changes, confirm, timeout_s, self.standing)
            for confirm in (False, True)
        }
        self._is_unreachable = False  # whether the last `try_catch_up` failed
        self._contact = _Contact(checked_at=float("-inf"), has_leader=False, age_s=0.0)
        self._leased = False  # whether the last read was a lease read; the next likely is too
        self._has_removal_timer = False  # whether a timer runs for `_check_removal`
        self.stopping = False
        replica.on_topics(self._on_topics, keys=False)

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        if EVERYTHING in topics:  # A snapshot or a restore has replaced the state.
            self._results.forget()

    def find(self, query: "StateQuery[T]") -> QueryResult[T]:
        """Run the query on the local state, without a freshness check."""
        result, _ = self._results.find(query)
        return result

    async def read(self, query: "StateQuery[T]", options: ReadOptions) -> ReadResult[T]:
        """See `Registry.read`."""
        if options.min_index > self._state.index:
            await self._wait_for_index(options.min_index)
        stale = options.mode == "stale" and self._fresh_enough(options.max_stale_s)
        confirm = options.mode == "consistent"
        # A paused watcher gets a later result, so until then it only needs the state to be fresh.
        is_paused = options.index > 0 and self._pause_for(query, options) is not None
        first_query: StateQuery[Any] = Nothing() if is_paused else query
        if stale:
            if not self.standing.has_caught_up and not await self.try_catch_up():
                check_not_removed(self._consensus)
                raise NoLeader(NOT_CAUGHT_UP)
            found, encodings = self._results.find(first_query)
        else:
            leased = None if confirm else self._find_leased(first_query)
            found, encodings = leased if leased is not None else await self._find_fresh(first_query, confirm)
        if options.index > 0 and (
            is_paused or found.index <= options.index or self._pause_for(query, options)
        ):
            del found, encodings  # do not pin a result in memory while blocking
            found, encodings = await self._block(query, options)
            if found.index <= options.index and not stale and not self.stopping:
                # The wait timed out. On a partitioned node, that does not mean that nothing changed.
                await self._catch_up(confirm)
                found, encodings = self._results.find(query)
        has_leader, contact_ms = self.contact("stale") if stale else (True, 0)
        repeat = None  # lets the response cache serve the same request again
        if not options.min_index and options.max_stale_s is None:
            repeat = CachedRead(self._state, self, query, options.mode, found.index, lasts=not options.index)
        return ReadResult(found.index, found.value, has_leader, contact_ms, encodings, repeat=repeat)

    async def try_catch_up(self) -> bool:
        """See `Registry.try_catch_up`."""
        if self._consensus.read_index_now() is not None:
            self.standing.note_caught_up()
            self._is_unreachable = False
            return True
        if self._consensus.is_removed() or (self._is_unreachable and not self._consensus.has_leader()):
            return False
        # Not `asyncio.timeout`: the caller may be running outside of a task.
        attempt = asyncio.ensure_future(self._succeeds_in_catching_up())
        try:
            done, _ = await asyncio.wait((attempt,), timeout=_CATCH_UP_WAIT_S)
        finally:
            attempt.cancel()
        self._is_unreachable = not (done and attempt.result())
        return not self._is_unreachable

    async def _succeeds_in_catching_up(self) -> bool:
        try:
            await self._catch_up(confirm=False)
        except NoLeader:
            return False
        return True

    def recheck(self) -> None:
        """Make every blocking query recheck its permissions and the state."""
        self._watch.notify_all()

    def _find_leased(self, query: "StateQuery[T]") -> tuple[QueryResult[T], Encodings] | None:
        """Run the query if this node holds the leader lease, otherwise return None.

        The lease is checked after the query, because the process could be paused in between.
        """
        if not self._leased:
            return None
        result = self._results.find(query)
        return result if self._consensus.read_index_now() is not None else None

    async def _find_fresh(self, query: "StateQuery[T]", confirm: bool) -> tuple[QueryResult[T], Encodings]:
        """Catch up with all writes that were acknowledged before the call, then run the query."""
        while True:
            leased = await self._catch_up(confirm)
            result = self._results.find(query)
            # Recheck the lease: the process may have been paused.
            if not leased or self._consensus.read_index_now() is not None:
                self._leased = leased
                return result

    def stop_waiting(self) -> None:
        """Make all current and future blocking queries return immediately."""
        self.stopping = True
        self._watch.notify_all()

    # The `Freshness` protocol, used by the response cache.

    def is_fresh(self, mode: ReadMode) -> bool:
        return mode == "stale" or (mode == "default" and self._consensus.read_index_now() is not None)

    def when_fresh(self, mode: ReadMode, go_on: Callable[[bool], None]) -> None:
        self._rounds[mode == "consistent"].when_fresh(go_on)

    def contact(self, mode: ReadMode) -> tuple[bool, int]:
        """Return whether a leader is known, and the milliseconds since its last message, for the response's headers."""
        if mode != "stale":
            return True, 0
        has_leader, contact_s = self._leader_contact()
        return has_leader, int(min(contact_s * 1000, _CONTACT_MS_MAX))

    async def _block(self, query: "StateQuery[T]", options: ReadOptions) -> tuple[QueryResult[T], Encodings]:
        """Wait until the query's index exceeds `options.index`, `options.wait_s` elapses or the permissions change.

        Unless the read is stale, raises NoLeader if this node is removed or partitioned meanwhile.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + options.wait_s
        permit = options.permit
        permit_topics = () if permit is None or permit.topic is None else (permit.topic,)
        # Identical requests may join this wait, unless it has conditions on freshness that they would have to repeat.
        sharing = options.sharing if not options.min_index and options.max_stale_s is None else None
        if sharing is not None:
            sharing.begin(self, options.mode, deadline)
        group: WatcherGroup | None = None  # the one that this query has waited with
        try:
            while True:
                if self.stopping or (permit is not None and not permit.is_current()):
                    return self._results.find(query)
                if group is not None and group.result is not None and group.result[0].index > options.index:
                    return group.result
                group = pause = self._pause_for(query, options)
                if pause is None:
                    found, encodings = self._results.find(query)
                    if found.index > options.index:
                        if options.may_be_paced:
                            self._pacer.note_sent(query, found, encodings)
                        return found, encodings
                    if options.may_be_paced:
                        group = self._pacer.group_for_first_change(query, found)
                    topics = query.topics() + self._sibling_topic(query, found)
                    del found, encodings  # as in `read`
                else:
                    topics = (pause.topic,)
                if options.mode != "stale":
                    check_not_removed(self._consensus)
                    self.standing.check_not_cut_off()
                    self._schedule_removal_check()
                waiter = self._watch.register(topics + permit_topics)
                if group is not None:
                    group.watchers[waiter] = options.index, sharing
                try:
                    if not await self._await_change(waiter, deadline):
                        return self._results.find(query)
                finally:
                    self._watch.remove(waiter)
                    if group is not None:
                        del group.watchers[waiter]
        finally:
            if sharing is not None:
                sharing.end()

    def _pause_for(self, query: "StateQuery[T]", options: ReadOptions) -> Pause | None:
        return self._pacer.pause_for(query, options.index) if options.may_be_paced else None

    def _sibling_topic(self, query: "StateQuery[T]", found: QueryResult[T]) -> tuple[Topic, ...]:
        """Return the further topic of a query for a prefix without keys: a write beside it ends the wait, as in Consul.

        Spring Cloud depends on that. It waits on its folders in turn, and most of them do not exist.
        """
        if isinstance(query, (KVList, KVKeys)) and not found.value:
            return ((BESIDE, self._state.kv.folder_around(query.prefix)),)
        return ()

    def _schedule_removal_check(self) -> None:
        if not self._has_removal_timer:
            self._has_removal_timer = True
            asyncio.get_running_loop().call_later(REMOVAL_POLL_S, self._check_removal)

    def _check_removal(self) -> None:
        """Wake the blocking queries if this node is removed or partitioned, since no new entry will wake them."""
        self._has_removal_timer = False
        if self._consensus.is_removed() or self.standing.is_cut_off():
            self._watch.notify_all()
        elif len(self._watch):
            self._schedule_removal_check()

    async def _await_change(self, waiter: Waiter, deadline: float) -> bool:
        """Return whether the waiter was woken before the deadline (in loop time)."""
        timer = asyncio.get_running_loop().call_at(deadline, _expire, waiter.future)
        try:
            await waiter.future
        except TimeoutError as expired:
            expired.__traceback__ = None  # break the reference cycle through the waiter
            return False
        finally:
            timer.cancel()
        return True

    async def _wait_for_index(self, index: int) -> None:
        """Return once the state has applied that many commands. Raises Refused (500) after the read timeout."""
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        while self._state.index < index:
            waiter = self._watch.register((EVERY_COMMAND,))
            try:
                if self.stopping or not await self._await_change(waiter, deadline):
                    at = self._state.index
                    raise Refused(500, f"min-index {index} was not reached in time: this node is at {at}")
            finally:
                self._watch.remove(waiter)

    def _fresh_enough(self, max_stale_s: float | None) -> bool:
        """Return whether the last contact with the leader is recent enough for a stale read with this bound."""
        if max_stale_s is None:
            return True
        has_leader, contact_s = self._leader_contact()
        return has_leader and contact_s <= max_stale_s

    def _leader_contact(self) -> tuple[bool, float]:
        """Return whether a leader is known, and the seconds since its last message.

        The values may be _CONTACT_AGE_S old.
        """
        now = self._clock.now()
        if now - self._contact.checked_at > _CONTACT_AGE_S:
            status = self._consensus.status()
            self._contact = _Contact(
                now, has_leader=status.leader_name is not None, age_s=status.leader_contact_s
            )
        return self._contact.has_leader, self._contact.age_s

    async def _catch_up(self, confirm: bool) -> bool:
        """Wait until the local state includes every write that was acknowledged before the call.

        Returns True if the leader lease proved that. Raises NoLeader on timeout, and Removed immediately.
        """
        if not confirm and self._consensus.read_index_now() is not None:
            self.standing.note_caught_up()
            return True
        check_not_removed(self._consensus)
        await self._rounds[confirm].catch_up()
        return False


def _expire(wake: Wake) -> None:
    wake.end(TimeoutError())
