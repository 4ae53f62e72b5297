"""The state machine: one method applies a command, the others copy and restore the whole state."""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import assert_never, cast

from msgspec.structs import replace

from raftreg.commands import (
    CheckUpdate,
    Command,
    Deregister,
    Failed,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    LockDelaysEnd,
    Ok,
    Register,
    Rehome,
    Result,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
    WriteRequest,
    decode_entry,
    decode_request,
)
from raftreg.commands.acl import (
    AclBootstrap,
    AclModeSet,
    PolicyDelete,
    PolicyPut,
    RoleDelete,
    RolePut,
    TokenDelete,
    TokenPut,
)
from raftreg.commands.acl_logins import (
    AuthMethodDelete,
    AuthMethodPut,
    BindingRuleDelete,
    BindingRulePut,
    Login,
)
from raftreg.commands.cluster import (
    AutopilotSet,
    ConfigDelete,
    ConfigSet,
    CoordinatesUpdate,
    FireEvent,
    LevelRaise,
    RestoreAbandon,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
)
from raftreg.commands.preconditions import OUTDATED, OUTDATED_STATUS
from raftreg.commands.prepared_queries import QueryDelete, QueryPut
from raftreg.commands.transactions import Transaction
from raftreg.errors import NewerFormat, Refused
from raftreg.state import acl, homes, loading, locks, registration, snapshot, transactions
from raftreg.state.changes import EVERYTHING, RESET, Applied, Changes
from raftreg.state.debris import free_some
from raftreg.state.events import Events
from raftreg.state.preconditions import holds
from raftreg.state.restore import RESERVE, Staged, check_current, staged_again
from raftreg.state.results import RESULTS_MAX, Results
from raftreg.state.tables import Core, Limits, Tables, empty
from raftreg.state.times import Times
from raftreg.state.tombstones import TOMBSTONES_MAX
from raftreg.structs import FrozenStruct
from raftreg.versions import INSTANCES, LOGINS, REMOVAL_HOLDS, TOKENS, closed_text

SessionCommand = (
    KVLock | KVUnlock | SessionCreate | SessionDestroy | SessionsKeep | SessionExpire | LockDelaysEnd
)
REFUSAL_MAX = 2048  # characters of a refusal, which quotes the request and is kept with the results
FORGOTTEN = (
    "rpc error: outcome unknown: the request is older than the memory of results, "
    "so it cannot be told whether it was applied before; nothing was applied now"
)

# The time of a log entry, 0 if it has none, and its requests. An error stands for one that cannot be decoded.
Entry = tuple[int, list[WriteRequest | ValueError]]


def read_entry(data: bytes | memoryview) -> Entry:
    """Decode a log entry (see `raftreg.commands`). Raises ValueError if it is no batch, and NewerFormat."""
    time_ms, batch = decode_entry(data)
    requests: list[WriteRequest | ValueError] = []
    for encoded in batch:
        try:
            requests.append(decode_request(encoded))
        except ValueError as malformed:
            requests.append(malformed)
    return time_ms, requests


class State:
    """The whole state of the registry, changed by commands only. The package docstring says what is guaranteed.

    `index` is the number of the last applied command, and the greatest index that any query reports. The empty state
    counts as 1, so a client that waits on a reported index never misses the first command. The limits are part of the
    format: all replicas must have the same.
    """

    def __init__(self, *, results_max: int = RESULTS_MAX, tombstones_max: int = TOMBSTONES_MAX) -> None:
        self._limits = Limits(results_max, tombstones_max)
        # Removed records, which the caller frees, see `raftreg.state.debris`.
        self.debris: list[object] = []
        self._begin(Decoded(empty(self._limits), None))

    def _begin(self, decoded: "Decoded") -> None:
        tables = decoded.tables
        self.staged = decoded.staged
        self.level = tables.level
        self._results = tables.results
        self.events = tables.events
        self.times = tables.times
        self._take_restored(tables)

    def _take_restored(self, tables: Tables) -> None:
        """Take the tables of a restore: all but the kept results, the events and the times."""
        self.index = tables.index
        self.kv = tables.kv
        self.catalog = tables.catalog
        self.sessions = tables.sessions
        self.core = Core(tables.kv, tables.catalog, tables.sessions, tables.prepared)
        self.config = tables.config
        self.coordinates = tables.coordinates
        self.autopilot = tables.autopilot
        self.prepared = tables.prepared
        self.acl = tables.acl

    def apply(self, request: WriteRequest) -> Applied:
        """Apply one command under the next number. Total: a command that cannot be applied gives a Failed result.

        A request that was applied before gets its first result again and changes nothing.
        """
        index = self.index = self.index + 1
        results = self._results
        found = results.find(request.id)
        if found is not None:
            return Applied(found)
        changes = Changes(index, self.times.now)
        result: Result
        if results.floor > request.after:
            result = Failed(index, 500, FORGOTTEN)
        elif request.precondition and not holds(request.precondition, self.acl, self.core, changes.time):
            result = Failed(index, OUTDATED_STATUS, OUTDATED)
        else:
            try:
                value = self._carry_out(changes, request.command)
                if changes.lost:
                    locks.end_bereft(self.core, changes)
                for name in changes.gone:
                    if name not in self.catalog.hosts:
                        self.coordinates.forget(changes, name)
                if changes.debris:
                    self.debris.extend(changes.debris)
                result = Ok(self.index, value)  # A restore has raised it.
            except Refused as refused:
                assert not changes.topics, "a command that is refused changes nothing"
                result = Failed(index, refused.status, refused.text[:REFUSAL_MAX])
        results.remember(request.id, result)
        return Applied(result, tuple(changes.topics), tuple(changes.records))

    def remembers(self, request_id: bytes) -> bool:
        """Return whether a request with that id was applied, and its result is still kept."""
        return self._results.find(request_id) is not None

    def result_of(self, request_id: bytes) -> Result | None:
        """Return the result of the request with that id, None if it was not applied or is forgotten."""
        return self._results.find(request_id)

    def _carry_out(self, changes: Changes, command: Command) -> object:
        match command:
            case KVSet():
                return self.kv.set(changes, command)
            case KVDelete():
                return self.kv.delete(changes, command)
            case KVDeleteTree():
                return self.kv.delete_tree(changes, command)
            case Register():
                settle = partial(homes.settle, self.core, changes) if self.level >= INSTANCES else None
                return registration.register(self.catalog, changes, command, settle)
            case Deregister():
                return registration.deregister(
                    self.catalog, changes, command, with_sidecars=self.level >= INSTANCES
                )
            case CheckUpdate():
                return registration.update_check(
                    self.catalog, changes, command, marks=self.level >= REMOVAL_HOLDS
                )
            case Rehome() if self.level >= INSTANCES:
                return homes.rehome(self.core, changes, command, marks=self.level >= REMOVAL_HOLDS)
            case Rehome():
                return registration.rehome(self.catalog, changes, command)
            case FireEvent():
                return self.events.fire(changes, command)
            case ConfigSet():
                return self.config.set(changes, command)
            case ConfigDelete():
                return self.config.delete(changes, command)
            case CoordinatesUpdate():
                return self.coordinates.update(changes, command, self.catalog.hosts)
            case AutopilotSet():
                return self.autopilot.set(changes, command)
            case LevelRaise():
                self.level = max(self.level, command.level)
                return self.level
            case QueryPut():
                return self.prepared.put(changes, command, self.sessions.sessions.keys())
            case QueryDelete():
                return self.prepared.delete(changes, command)
            case RestoreBegin() | RestoreChunk() | RestoreCommit() | RestoreAbandon():
                return self._restore(changes, command)
            case Transaction():
                return transactions.transact(self.core, changes, command)
            case TokenPut() | TokenDelete() | PolicyPut() | PolicyDelete() | RolePut() | RoleDelete():
                return self.acl.apply(changes, command)
            case AclModeSet() | AclBootstrap() | Login():
                return self.acl.apply(changes, command)
            case AuthMethodPut() | AuthMethodDelete() | BindingRulePut() | BindingRuleDelete():
                return self.acl.apply(changes, command)
            case _:
                return self._carry_out_session(changes, command)

    def _carry_out_session(self, changes: Changes, command: SessionCommand) -> object:
        match command:
            case KVLock():
                return locks.lock(self.core, changes, command)
            case KVUnlock():
                return locks.unlock(self.core, changes, command)
            case SessionCreate():
                return locks.create(self.core, changes, command)
            case SessionDestroy():
                return locks.destroy(self.core, changes, command)
            case SessionsKeep():
                return locks.keep(self.core, changes)
            case SessionExpire():
                return locks.expire(self.core, changes, command)
            case LockDelaysEnd():
                return locks.end_delays(self.core, changes, command)
            case _:
                assert_never(command)

    def _restore(
        self, changes: Changes, command: RestoreBegin | RestoreChunk | RestoreCommit | RestoreAbandon
    ) -> bool:
        """Apply one step of a restore."""
        if isinstance(command, RestoreBegin):
            self.staged = Staged(command.id, max(self.index, command.index) + RESERVE, self._limits)
            return True
        if isinstance(command, RestoreAbandon):
            if self.staged is None or self.staged.id != command.id:
                return False
            self.staged = None
            return True
        staged = check_current(self.staged, command.id)
        if isinstance(command, RestoreChunk):
            if command.number != len(staged.chunks):
                raise Refused(500, f"part {command.number} of the restore is not the one that is to follow")
            try:
                staged.add(command)
            except ValueError as error:
                self.staged = None
                raise Refused(500, f"the restore failed: {error}") from None
            return True
        self.staged = None
        restored = staged.finish(command, self.index)
        restored = replace(restored, acl=acl.restored(self.acl, restored.acl, command.keeps))
        self.debris += [self.tables(), staged]
        self._take_restored(restored)
        changes.index = self.index
        changes.touch(EVERYTHING)
        changes.records.append(RESET)
        return True

    def apply_entry(self, data: bytes | memoryview | Entry) -> list[Applied]:
        """Apply one log entry: a batch of requests, in order. `data` is what `read_entry` takes, or what it returned.

        Bytes that cannot be decoded take a number and give a Failed result, like any other refusal. If a newer release
        wrote anything in the entry, this raises NewerFormat and applies nothing.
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
        """Copy the tables (references only) and return the function that encodes the copy, in small pieces.

        That function may run in another thread while this state changes.
        """
        return snapshot.freeze(self.tables())

    def freeze_archive(self) -> Callable[[], Iterator[bytes]]:
        """Like `freeze`, without the parts that a restore ignores: results, events, unfinished restore, level, times.

        Without the level, a cluster of any level that can read the records can restore it (see `check_archive`).
        """
        kept = replace(
            self.tables(),
            results=Results(self._limits.results_max),
            events=Events(),
            collected=None,
            level=1,
            times=Times(),
        )
        return snapshot.freeze(kept)

    def check_archive(self, pieces: Iterable[bytes]) -> int:
        """Return the index of a dump that this cluster could restore. Raises ValueError for other bytes.

        Changes nothing, so it may run in any thread.
        """
        try:
            tables = loading.load(pieces, self._limits)
        except NewerFormat as newer:
            raise ValueError(str(newer)) from None
        if self.level < INSTANCES and _has_later_fields(tables):
            raise ValueError(closed_text("what it has of nodes and prepared queries", INSTANCES, self.level))
        if self.level < TOKENS and tables.acl.is_used:
            raise ValueError(closed_text("what it has of tokens", TOKENS, self.level))
        if self.level < LOGINS and tables.acl.logins.changed:
            raise ValueError(closed_text("what it has of auth methods", LOGINS, self.level))
        index, debris = tables.index, [cast("object", tables)]
        del tables
        while debris:
            free_some(debris)
        return index

    def dump(self) -> bytes:
        """Return the whole state as bytes. Equal states have equal bytes, whatever their history."""
        return b"".join(self.freeze()())

    def decode(self, pieces: Iterable[bytes]) -> "Decoded":
        """Decode a dump for `become`. Changes nothing, so it may run in any thread.

        Raises ValueError for other bytes, NewerFormat for the dump of a newer release.
        """
        tables = loading.load(pieces, self._limits)
        collected = tables.collected
        return Decoded(tables, None if collected is None else staged_again(collected, self._limits))

    def become(self, decoded: "Decoded") -> None:
        """Replace the whole state by a decoded one."""
        self.debris += [self.tables(), self.staged]
        self._begin(decoded)

    def load(self, data: bytes) -> None:
        """Replace the state by a dump. Raises as `decode`, and then changes nothing."""
        self.become(self.decode([data]))

    def digest(self) -> str:
        """Return a fingerprint of the whole state.

        It is equal on replicas of one release that applied the same commands.
        """
        return digest_of(self.freeze()())

    def tables(self) -> Tables:
        """Return all tables. They are not copied, so they go on changing."""
        return Tables(
            index=self.index,
            kv=self.kv,
            catalog=self.catalog,
            sessions=self.sessions,
            results=self._results,
            events=self.events,
            config=self.config,
            coordinates=self.coordinates,
            autopilot=self.autopilot,
            prepared=self.prepared,
            acl=self.acl,
            collected=None if self.staged is None else self.staged.collected(),
            level=self.level,
            times=self.times,
        )


def _has_later_fields(tables: Tables) -> bool:
    """Return whether a record needs the feature level INSTANCES before all members can read it."""
    return any(host.node.extra for host in tables.catalog.hosts.values()) or any(
        query.service.extra for query in tables.prepared.queries.values()
    )


class Decoded(FrozenStruct, frozen=True):
    """A whole dumped state, and the restore that was under way in it."""

    tables: Tables
    staged: Staged | None


def digest_of(pieces: Iterable[bytes]) -> str:
    """Return the fingerprint of a state whose dump comes in pieces."""
    fingerprint = hashlib.blake2b(digest_size=16)
    for piece in pieces:
        fingerprint.update(piece)
    return fingerprint.hexdigest()
