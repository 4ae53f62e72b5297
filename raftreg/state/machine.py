"""The state machine: applies commands, and takes and loads snapshots of the whole state."""

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from typing import Any, Final, cast

from raftreg.errors import NewerFormat, Refused
from raftreg.model.instances import host_of
from raftreg.state import absence, locks, placement, registration, snapshot, transactions
from raftreg.state.changes import EVERYTHING, RESET, Applied, Changes
from raftreg.state.commands import (
    FORGOTTEN,
    OUTDATED,
    OUTDATED_STATUS,
    AbsenceSet,
    CheckUpdate,
    Command,
    Deregister,
    Failed,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    LevelRaise,
    LockDelaysEnd,
    Move,
    Ok,
    Register,
    Rehome,
    RestoreAbandon,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    Result,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
    Transaction,
    WriteRequest,
)
from raftreg.state.compaction import Compact, compact
from raftreg.state.deferred_free import free_some
from raftreg.state.feature import COMMAND_CHECKS, CROSS_TABLE_HANDLERS, FEATURES, HANDLERS
from raftreg.state.preconditions import holds
from raftreg.state.restore import RESERVE, PendingRestore, check_current, staged_again
from raftreg.state.results import RESULTS_MAX
from raftreg.state.scale_down import SilenceAccept, accept_silence
from raftreg.state.sections import LAYOUT
from raftreg.state.sidecars import retain_declaration, stored_sidecar
from raftreg.state.tables import Core, Limits, StateTables, bound_tombstones, empty
from raftreg.state.tombstones import TOMBSTONES_MAX
from raftreg.state.wire import decode_entry, decode_request
from raftreg.structs import FrozenStruct
from raftreg.versions import (
    HOST_CHECKS,
    HOSTS,
    INSTANCES,
    MEMBER_GRACE,
    OUTAGE_EVIDENCE,
    REMOVAL_HOLDS,
    SIDECAR_DECLARATIONS,
    level_required_text,
)

REFUSAL_MAX = 2048  # characters of an error message, which quotes the request and is stored with the results
# These describe the cluster rather than its data.
_PRESERVED_ON_RESTORE: Final = ("results", "level", "times", "departures")

# The time of a log entry, 0 if it has none, and its requests. An error stands for one that cannot be decoded.
Entry = tuple[int, list[WriteRequest | ValueError]]


def read_entry(data: bytes | memoryview) -> Entry:
    """Decode a Raft log entry. Raises ValueError if it is not a batch, and NewerFormat."""
    time_ms, batch = decode_entry(data)
    requests: list[WriteRequest | ValueError] = []
    for encoded in batch:
        try:
            requests.append(decode_request(encoded))
        except ValueError as malformed:
            requests.append(malformed)
    return time_ms, requests


class State(StateTables):
    """The whole replicated state, changed only by commands. The package docstring lists the guarantees.

    `index` is that of the last applied command, and the highest that any query reports. The empty state has index 1, so
    a client that waits on a reported index never misses the first command. The limits are part of the format: all
    replicas must use the same.
    """

    def __init__(self, *, results_max: int = RESULTS_MAX, tombstones_max: int = TOMBSTONES_MAX) -> None:
        self._limits = Limits(results_max, tombstones_max)
        # Removed records, which the caller frees, see `raftreg.state.deferred_free`.
        self.garbage: list[object] = []
        self._begin(Decoded(empty(self._limits), None))

    @property
    def debris(self) -> list[object]:
        """The released name of `garbage`."""
        return self.garbage

    @debris.setter
    def debris(self, garbage: list[object]) -> None:
        self.garbage = garbage

    def _begin(self, decoded: "Decoded") -> None:
        self.staged = decoded.staged
        self._use_tables(decoded.tables)

    def _use_tables(self, tables: StateTables, keep: Container[str] = ()) -> None:
        """Replace all tables except those named in `keep`, and update everything that refers to them."""
        self.take(tables, keep)
        self.core = Core(self.kv, self.catalog, self.sessions, self.prepared)
        self._after_command = [(one.after_command, one.table(self)) for one in FEATURES if one.after_command]
        bound_tombstones(self.core, self.level)

    def apply(self, request: WriteRequest) -> Applied:
        """Apply one command at the next index. A command that cannot be applied returns a Failed result.

        A repeated request returns its first result and changes nothing. A retry after a failover can put a request into
        the Raft log twice, so this is what applies it exactly once (thesis, section 6.3). The results are part of the
        replicated state and of its snapshots, so every node decides the same.
        """
        self.index += 1
        index = self.index
        results = self.results
        first_result = results.get(request.id)
        if first_result is not None:
            return Applied(first_result)
        changes = Changes(index, self.times.now)
        result: Result
        if results.floor > request.after:
            # Results that are newer than this request were evicted, and its own may have been among them.
            result = Failed(index, 500, FORGOTTEN)
        elif request.precondition and not holds(request.precondition, self.acl, self.core, changes.time):
            result = Failed(index, OUTDATED_STATUS, OUTDATED)
        else:
            try:
                value = self._execute(changes, request.command)
                result = Ok(self.index, value)  # not `index`, because a restore raises the state's index
            except Refused as refused:
                assert not changes.topics, "a command that is refused changes nothing"
                result = Failed(index, refused.status, refused.text[:REFUSAL_MAX])
        results.remember(request.id, result)
        return Applied(result, tuple(changes.topics), tuple(changes.records))

    def _execute(self, changes: Changes, command: Command) -> object:
        """Run a command's handler, and then what follows from its changes. Return the handler's result."""
        if check := COMMAND_CHECKS.get(type(command)):
            check(self, command)
        handler = _CORE_COMMANDS.get(type(command), _apply_to_feature)
        value = handler(self, changes, command)
        if changes.lost:
            locks.invalidate_sessions(self.core, changes)
        for after_command, table in self._after_command:
            after_command(table, changes, self)
        if removed := self.catalog.sources.removed:
            # Remember which hosts lost instances. An instance that only moved has not departed.
            if self.level >= HOSTS and type(command) not in (Rehome, Move, AbsenceSet):
                self.departures.record(removed, with_hosts=self.level >= HOST_CHECKS)
            removed.clear()
        if changes.debris:
            self.garbage.extend(changes.debris)
        return value

    def remembers(self, request_id: bytes) -> bool:
        """Return whether a request with this ID was applied and its result is still stored."""
        return self.results.get(request_id) is not None

    def result_of(self, request_id: bytes) -> Result | None:
        """Return the stored result of a request, or None if it was not applied or has been evicted."""
        return self.results.get(request_id)

    # An old Raft log must replay to the same state, so each change of behaviour applies from its feature level on.

    def _register(self, changes: Changes, command: Register) -> bool:
        match command:
            case Register(node=None, service=None, checks=[check]) if host_of(check):
                if host := self.catalog.host(command.node_name):
                    placement.settle_host_check(self.core, changes, host, check)
        settle = partial(
            placement.settle,
            self.core,
            changes,
            by_source=self.level >= HOSTS,
            any_node=self.level >= MEMBER_GRACE,
            level=self.level,
        )
        return registration.register(
            self.catalog, changes, command, settle if self.level >= INSTANCES else None
        )

    def _deregister(self, changes: Changes, command: Deregister) -> bool:
        sidecar = stored_sidecar(self.catalog, command.node, command.service_id or "")
        result = registration.deregister(
            self.catalog, changes, command, with_sidecars=self.level >= INSTANCES
        )
        if sidecar is not None and self.level >= SIDECAR_DECLARATIONS:
            retain_declaration(self.catalog, changes, sidecar)
        return result

    def _transact(self, changes: Changes, command: Transaction) -> bytes:
        services = (step.service for step in command.operations if step.service is not None)
        sidecars = [stored_sidecar(self.catalog, service.node, service.id) for service in services]
        result = transactions.transact(self.core, changes, command)
        if self.level >= SIDECAR_DECLARATIONS:
            for sidecar in filter(None, sidecars):
                retain_declaration(self.catalog, changes, sidecar)
        return result

    def _update_check(self, changes: Changes, command: CheckUpdate) -> bool:
        return registration.update_check(
            self.catalog,
            changes,
            command,
            marks=self.level >= REMOVAL_HOLDS,
            hides_marks=self.level >= MEMBER_GRACE,
            marks_any_pass=self.level >= OUTAGE_EVIDENCE,
        )

    def _rehome(self, changes: Changes, command: Rehome) -> int:
        if self.level < INSTANCES:
            return registration.rehome(self.catalog, changes, command)
        return placement.rehome(self.core, changes, command, marks=self.level >= REMOVAL_HOLDS)

    def _raise_level(self, changes: Changes, command: LevelRaise) -> int:
        self.level = max(self.level, command.level)
        bound_tombstones(self.core, self.level)
        return self.level

    def _begin_restore(self, changes: Changes, command: RestoreBegin) -> bool:
        """Start collecting a backup. Its records get an index above all that clients of either state have seen."""
        self.staged = PendingRestore(command.id, max(self.index, command.index) + RESERVE, self._limits)
        return True

    def _abandon_restore(self, changes: Changes, command: RestoreAbandon) -> bool:
        if self.staged is None or self.staged.id != command.id:
            return False
        self.staged = None
        return True

    def _add_restore_chunk(self, changes: Changes, command: RestoreChunk) -> bool:
        staged = check_current(self.staged, command.id)
        if command.number != len(staged.chunks):
            raise Refused(
                500,
                f"chunk {command.number} of the restore arrived out of order. Restore the snapshot again.",
            )
        try:
            staged.add(command)
        except ValueError as error:
            self.staged = None
            raise Refused(500, f"the restore failed: {error}") from None
        return True

    def _commit_restore(self, changes: Changes, command: RestoreCommit) -> bool:
        """Replace the tables by those of the collected backup, and wake all blocking queries."""
        staged = check_current(self.staged, command.id)
        self.staged = None
        restored = staged.finish(command, self.index)
        for counter in LAYOUT.counters.values():
            # Older releases do not know such a counter, so it keeps its default unless either state has used it.
            if counter.on_restore == "raise if used":
                counter.set(restored, max(counter.get(self), counter.get(restored)), restored.index)
        for feature in FEATURES:
            if feature.on_restore is not None:
                table = feature.on_restore(feature.table(self), feature.table(restored), command)
                setattr(restored, feature.name, table)
        self.garbage += [self.tables(), staged]
        not_in_backup = (one.name for one in FEATURES if not one.in_backup)
        self._use_tables(restored, {*_PRESERVED_ON_RESTORE, *not_in_backup})
        for feature in FEATURES:
            if feature.after_restore is not None:
                feature.after_restore(feature.table(self), self, staged.backup_index, self.index)
        changes.index = self.index
        changes.touch(EVERYTHING)
        changes.records.append(RESET)
        return True

    def apply_entry(self, data: bytes | memoryview | Entry) -> list[Applied]:
        """Apply the requests of one Raft log entry in order. `data` is the input or the output of `read_entry`.

        Undecodable bytes take an index and return a Failed result, like any other rejection. If a newer release wrote
        anything in the entry, this raises NewerFormat and applies nothing.
        """
        try:
            time_ms, requests = data if isinstance(data, tuple) else read_entry(data)
        except ValueError as error:
            return [self._undecodable(error)]
        if time_ms:
            self.times.note(self.index + 1, time_ms, self.level)
        return [
            self.apply(request) if type(request) is WriteRequest else self._undecodable(request)
            for request in requests
        ]

    def _undecodable(self, error: object) -> Applied:
        self.index += 1
        return Applied(Failed(self.index, 500, f"malformed command: {error}"))

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        """Copy references to all records, and return a function that encodes them as a snapshot in small chunks.

        That function may run in another thread while this state changes.
        """
        return snapshot.freeze(self.tables())

    def freeze_archive(self) -> Callable[[], Iterator[bytes]]:
        """Like `freeze`, for a backup. It omits what a restore ignores, such as results, events, level and times.

        Without the level, any cluster that can read the records can restore it (see `check_archive`).
        """
        return snapshot.freeze(self.tables(), backup=True)

    def check_archive(
        self, pieces: Iterable[bytes] | bytes = b"", size_max: int | None = None, *, data: bytes = b""
    ) -> int:
        """Return the index of a backup that this cluster could restore. Raises ValueError for any other bytes.

        This changes nothing, so it may run in any thread. Release 0.1.0 took one string of bytes, named `data`.
        """
        try:
            tables = snapshot.load(
                [pieces or data] if isinstance(pieces, bytes) else pieces, self._limits, size_max
            )
        except NewerFormat as newer:
            raise ValueError(str(newer)) from None
        for what, level in _needed_levels(tables):
            if self.level < level:
                raise ValueError(level_required_text(f"what it has of {what}", level, self.level))
        index = tables.index
        garbage = [cast("object", tables)]
        # Free the records in batches, because freeing all at once would hold the GIL for too long.
        del tables
        while garbage:
            free_some(garbage)
        return index

    def dump(self) -> bytes:
        """Return a snapshot. Equal states have equal bytes, whatever their history."""
        return b"".join(self.freeze()())

    def decode(self, pieces: Iterable[bytes]) -> "Decoded":
        """Decode a snapshot for `become`. This changes nothing, so it may run in any thread.

        Raises ValueError for malformed bytes, and NewerFormat for a snapshot of a newer release.
        """
        tables = snapshot.load(pieces, self._limits)
        collected = tables.collected
        return Decoded(tables, None if collected is None else staged_again(collected, self._limits))

    def become(self, decoded: "Decoded") -> None:
        """Replace the whole state with a decoded snapshot."""
        self.garbage += [self.tables(), self.staged]
        self._begin(decoded)

    def load(self, data: bytes) -> None:
        """Replace the state with a snapshot. If `decode` raises, nothing changes."""
        self.become(self.decode([data]))

    def digest(self) -> str:
        """Return a hash of the state. It is equal on replicas of one release that applied the same commands."""
        return digest_of(self.freeze()())

    def tables(self) -> StateTables:
        """Return all tables. They are not copied, so they keep changing."""
        tables = StateTables()
        tables.take(self)
        tables.collected = None if self.staged is None else self.staged.collected()
        return tables


_CORE_COMMANDS: Final[dict[type, Callable[[State, Changes, Any], object]]] = {
    KVSet: lambda state, changes, command: state.kv.set(changes, command),
    KVDelete: lambda state, changes, command: state.kv.delete(changes, command),
    KVDeleteTree: lambda state, changes, command: state.kv.delete_tree(changes, command),
    KVLock: lambda state, changes, command: locks.lock(state.core, changes, command),
    KVUnlock: lambda state, changes, command: locks.unlock(state.core, changes, command),
    SessionCreate: lambda state, changes, command: locks.create(state.core, changes, command),
    SessionDestroy: lambda state, changes, command: locks.destroy(state.core, changes, command),
    SessionsKeep: lambda state, changes, command: locks.keep(state.core, changes),
    SessionExpire: lambda state, changes, command: locks.expire(state.core, changes, command),
    LockDelaysEnd: lambda state, changes, command: locks.end_delays(state.core, changes, command),
    Transaction: State._transact,
    Register: State._register,
    Deregister: State._deregister,
    CheckUpdate: State._update_check,
    Rehome: State._rehome,
    Move: lambda state, changes, command: placement.move(state.core, changes, command, state.level),
    AbsenceSet: lambda state, changes, command: absence.set_absence(
        state.catalog, changes, command, state.level
    ),
    LevelRaise: State._raise_level,
    RestoreBegin: State._begin_restore,
    RestoreChunk: State._add_restore_chunk,
    RestoreCommit: State._commit_restore,
    RestoreAbandon: State._abandon_restore,
    SilenceAccept: lambda state, changes, command: accept_silence(state.catalog, changes, command),
    Compact: lambda state, changes, command: compact(state.results, changes, command),
}


def apply_to_core(state: State, changes: Changes, command: Command) -> object:
    """Apply a core command that a feature's command wraps."""
    return _CORE_COMMANDS[type(command)](state, changes, command)


def _apply_to_feature(state: State, changes: Changes, command: Command) -> object:
    """Call a feature's handler with its table, which is the attribute that is named after the feature."""
    if apply := CROSS_TABLE_HANDLERS.get(type(command)):
        return apply(state, changes, command)
    name, handler = HANDLERS[type(command)]
    if handler.reads is None:
        return handler.apply(getattr(state, name), changes, command)
    return handler.apply(getattr(state, name), changes, command, handler.reads(state))


def _needed_levels(tables: StateTables) -> Iterator[tuple[str, int]]:
    """Yield the contents of a backup that not every release can read, each with its feature level."""
    if any(host.node.extra for host in tables.catalog.hosts.values()):
        yield "nodes and prepared queries", INSTANCES
    if tables.catalog.host_index.checks:
        yield "host checks", HOST_CHECKS
    for feature in FEATURES:
        yield from feature.needed_levels(feature.table(tables))


class Decoded(FrozenStruct, frozen=True):
    """A decoded snapshot, and the restore that was in progress when it was taken."""

    tables: StateTables
    staged: PendingRestore | None


def digest_of(pieces: Iterable[bytes]) -> str:
    """Return the hash of a state from the chunks of its snapshot."""
    fingerprint = hashlib.blake2b(digest_size=16)
    for chunk in pieces:
        fingerprint.update(chunk)
    return fingerprint.hexdigest()
