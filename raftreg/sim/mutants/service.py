"""Mutants that break the guarantees given to clients."""

from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from dataclasses import replace
from itertools import count
from typing import Any

from raftreg.access import GuardedRegistry
from raftreg.access.preconditions import ConditionalRegistry
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import APP
from raftreg.consensus.node import RaftNode
from raftreg.registry.reads import Reader
from raftreg.registry.replica import Replica
from raftreg.registry.watch import Waiter, Watches
from raftreg.registry.writes import Attempts
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches
from raftreg.state import EVERYTHING, State, machine, restore, snapshot
from raftreg.state.changes import Changes
from raftreg.state.commands import KVLock, Result
from raftreg.state.kv import KVTable
from raftreg.state.machine import Decoded
from raftreg.state.results import RESULTS_MAX, Results
from raftreg.state.wire import decode_request, encode_batch, encode_request
from raftreg.versions import PRECONDITIONS, TOKENS


@mutant("request-ids-forgotten", "crash")
def _request_ids_forgotten(patches: Patches) -> None:
    """Snapshots omit the results that deduplicate requests by id."""
    original = State.become

    def become(state: State, decoded: Decoded) -> None:
        original(state, decoded)
        state.results = Results(RESULTS_MAX, state.results.floor)

    patches.put(State, "become", become)


@mutant("follower-answers-early", "narrow")
def _follower_responds_early(patches: Patches) -> None:
    """A follower responds before it has applied up to the index that the leader returned."""

    async def at_once(node: RaftNode, index: int) -> None:
        return None

    patches.put(RaftNode, "wait_applied", at_once)


@mutant("pending-by-index-alone", "tails")
def _pending_by_index(patches: Patches) -> None:
    """A proposal succeeds when its index is applied, even if another entry has replaced it."""

    def give_up(raft: Raft) -> None:
        return None

    succeed = Attempts.succeed

    def succeed_with_any(attempts: Attempts, index: int, results: Sequence[Result]) -> None:
        succeed(attempts, index, [results[position % len(results)] for position in range(len(attempts.open))])

    patches.put(Attempts, "succeed", succeed_with_any)
    patches.put(Raft, "_give_up_pending", give_up)
    patches.put(Raft, "_apply", _apply_by_index)


def _apply_by_index(raft: Raft, command: bytes) -> None:
    index = raft.member.applied_index + 1
    result = raft.machine.apply(index, command[2:]) if command[:2] == APP else None
    waiting = raft.pending.pop(index, None)
    if waiting is not None and result is not None:
        raft.pending_bytes -= waiting.size
        waiting.committed(result, True)


@mutant("requests-applied-twice", "crash")
def _requests_applied_twice(patches: Patches) -> None:
    """A request that was applied before is applied again."""
    original = Results.__init__

    def init(results: Results, *what: Any, **more: Any) -> None:
        original(results, *what, **more)
        results.get = lambda request_id: None

    patches.put(Results, "__init__", init)


@mutant("new-id-for-each-attempt", "crash")
def _new_id_for_each_attempt(patches: Patches) -> None:
    """A retried write gets a new request id."""
    attempt = count()

    def encode(attempts: Attempts, time_ms: int | None = None) -> bytes:
        requests = [decode_request(write.data) for write in attempts.open]
        fresh = [replace(request, id=next(attempt).to_bytes(16)) for request in requests]
        return encode_batch([encode_request(request) for request in fresh], time_ms)

    patches.put(Attempts, "encode", encode)


@mutant("woken-for-nothing", "calm")
def _spurious_wakeups(patches: Patches) -> None:
    """Any change ends every blocking query."""

    async def woken(reader: Reader, waiter: Waiter, deadline: float) -> bool:
        await original_woken(reader, waiter, deadline)
        return False

    original_woken = Reader._await_change
    patches.put(Reader, "_await_change", woken)
    patches.put(Watches, "notify", lambda watch, topics: watch.notify_all())


@mutant("waits-without-end", "calm")
def _waits_without_end(patches: Patches) -> None:
    """Blocking queries never time out."""

    async def woken(reader: Reader, waiter: Waiter, deadline: float) -> bool:
        await waiter.future
        return True

    patches.put(Reader, "_await_change", woken)


@mutant("snapshot-wakes-nobody", "tails")
def _snapshot_wakes_nobody(patches: Patches) -> None:
    """Installing a snapshot from the leader does not wake blocking queries."""

    def become(replica: Replica, decoded: Decoded) -> None:
        replica.state.become(decoded)
        replica._notify((EVERYTHING,))

    patches.put(Replica, "become", become)


@mutant("waits-without-making-sure", "partition")
def _timeout_without_barrier(patches: Patches) -> None:
    """A blocking query that times out returns without checking that the local state is still fresh."""
    blocked: ContextVar[bool] = ContextVar("blocked", default=False)
    original_block = Reader._block
    original_catch_up = Reader._catch_up

    async def block(reader: Reader, *query: Any) -> Any:
        blocked.set(True)
        return await original_block(reader, *query)

    async def catch_up(reader: Reader, confirm: bool) -> bool:
        if blocked.get():
            blocked.set(False)
            return False
        return await original_catch_up(reader, confirm)

    patches.put(Reader, "_block", block)
    patches.put(Reader, "_catch_up", catch_up)


@mutant("deletions-forgotten", "crash")
def _deletions_forgotten(patches: Patches) -> None:
    """Snapshots omit tombstones, so the index of a deleted key goes backwards."""
    original = snapshot.load

    def load(chunks: Iterable[bytes], limits: Any, size_max: int | None = None) -> Any:
        tables = original(chunks, limits, size_max)
        for name, _ in tables.kv.tombstones.rows():
            tables.kv.tombstones.forget(name)
        return tables

    patches.put(snapshot, "load", load)


@mutant("minimum-ignored", "partition")
def _min_index_ignored(patches: Patches) -> None:
    """A stale read does not wait for the client's `min_index`."""

    async def at_once(reader: Reader, index: int) -> None:
        return None

    patches.put(Reader, "_wait_for_index", at_once)


@mutant("restore-without-bump", "restores")
def _restore_without_bump(patches: Patches) -> None:
    """A restore keeps the snapshot's original indexes instead of raising them."""
    patches.put(restore, "Loader", lambda limits, lift: snapshot.Loader(limits))


@mutant("preconditions-ignored", "tokens")
def _preconditions_ignored(patches: Patches) -> None:
    """A write is applied although its token was deleted earlier in the Raft log."""
    patches.put(machine, "holds", lambda *_: True)


@mutant("authorized-before-the-barrier", "tokens")
def _authorized_before_the_barrier(patches: Patches) -> None:
    """A read is authorized with the permissions from before the read barrier."""
    patches.put(GuardedRegistry, "refresh", lambda guard: None)


@mutant("starting-level-trusted", "tokens-restarts")
def _starting_level_trusted(patches: Patches) -> None:
    """A restarted node skips the read barrier of a write, because its state is still at a level without ACLs."""
    patches.put(
        ConditionalRegistry, "_needs_barrier", lambda view: TOKENS <= view.state.level < PRECONDITIONS
    )


@mutant("lock-for-everybody", "locks")
def _lock_for_everybody(patches: Patches) -> None:
    """Acquiring a lock succeeds although another session holds it."""
    original = KVTable.lock

    def lock(table: KVTable, changes: Changes, command: KVLock) -> bool:
        return original(table, changes, command) or True

    patches.put(KVTable, "lock", lock)
