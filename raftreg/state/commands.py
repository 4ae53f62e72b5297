"""The commands on keys, sessions, the catalog and the cluster. `wire` encodes them for the Raft log.

There is one frozen record for each kind of write; reads are never in the log. Other features declare their commands in
`raftreg.state.features`. Commands read no clock: times, random values and new IDs are fixed before the proposal.

A `WriteRequest` is a command with the ID of the client's request. The state machine keeps recent results by that ID,
so it applies a request once even if a node proposed it twice. `after` is the index that the receiving node had applied
when it accepted the request. If the state machine has dropped newer results than that, it cannot know whether it has
applied the request before, and rejects it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple, TypeVar

from raftreg import versions
from raftreg.errors import NewerFormat, Refused
from raftreg.model import Check, KVEntry, Node, Service, Session
from raftreg.model.instances import host_of
from raftreg.state import codec
from raftreg.state.codec import (
    Shape,
    free,
    risen,
    shape_of,
    unsigned,
)
from raftreg.structs import LATER, FrozenStruct

Record = KVEntry | Node | Service | Check | Session


OUTDATED: Final = (
    "the permissions of this request changed before it was applied: nothing was changed, send it again"
)
OUTDATED_STATUS: Final = 409
RULES_CHANGED: Final = (
    "the rules for keys changed before this request was applied: nothing was changed, send it again"
)
FORGOTTEN: Final = (
    "rpc error: outcome unknown: this retry came too late to be matched with the original request, and "
    "was not applied. Read the data to see whether the original was."
)


class Outdated(Refused):
    """The request was checked against a state that changed before it was applied. Check it again, and retry."""


class PermissionsChanged(Outdated):
    """The request's `Precondition` does not hold."""

    def __init__(self, status: int = OUTDATED_STATUS, text: str = OUTDATED) -> None:
        super().__init__(status, text)


class KeyRulesChanged(Outdated):
    """The values were validated by other key rules than the current ones."""


class ResultForgotten(Refused):
    """The request was delayed for so long that it may be a repetition, so the outcome of the write is unknown."""


_ERROR_TYPES: Final = {
    OUTDATED: PermissionsChanged,
    RULES_CHANGED: KeyRulesChanged,
    FORGOTTEN: ResultForgotten,
}


def refusal_of(status: int, text: str) -> Refused:
    """Return the error for a rejection that was stored or came from another node, where only its text identifies it."""
    return _ERROR_TYPES.get(text, Refused)(status, text)


# A record that the write would replace or remove, and who owned it: kind, node, ID, owner ("" if it did not exist).
Ownership = tuple[str, str, str, str]


class Precondition(NamedTuple):
    """The token of a write, the version of its permissions (`AclTable.version_of`), and the records it may replace.

    A node authorizes a write against its local state, which may lag behind the Raft log. So the request names what the
    decision depended on, and the state machine rejects it with OUTDATED if any of that differs at its position in the
    log. The node then authorizes the write again. The state machine never evaluates ACL rules itself, so a later
    release may parse or enforce them differently and still replay an old log to the same state.
    """

    accessor: str
    version: int
    owners: tuple[Ownership, ...] = ()


ACLS_OFF: Final = Precondition("", 0)  # for writes that were accepted because ACLs were disabled


class Command(FrozenStruct, frozen=True):
    """The base class of all commands. Declare each with `command_type`."""

    may_read = False  # whether its result can hold records, and so be much larger than the request

    def check_depth(self) -> None:
        """Raise ValueError for JSON that is nested too deeply to be decoded again. Override it for such fields."""

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        """Name the contents that need a higher feature level than the command itself, each with that level."""
        return ()


def levels_of_extra(extra: Mapping[str, object] | None) -> Iterable[tuple[str, int]]:
    """Return the feature level that the optional fields in a record's `extra` need, as for `needed_levels`."""
    return [(" with ".join(sorted(extra)), versions.INSTANCES)] if extra else ()


def _levels_of_checks(checks: Iterable[Check | None]) -> Iterable[tuple[str, int]]:
    levels = []
    for check in filter(None, checks):
        if check.session_name:
            levels.append(("a check of type session", versions.SESSION_CHECKS))
        if host_of(check):
            levels.append(("a host check", versions.HOST_CHECKS))
    return levels


AnyCommand = TypeVar("AnyCommand", bound=type[Command])

COMMAND_TYPES: Final[dict[int, Shape[Any]]] = {}  # by number
# The feature level (`raftreg.versions`) that a cluster needs before a node may write the command, if above 1.
LEVEL_OF: Final[dict[type, int]] = {}
COMMAND_NUMBERS: Final[dict[type, int]] = {}
_NUMBER_MAX: Final = 127  # `wire` reads the number as a single byte.


def command_type(number: int, level: int = 1) -> Callable[[AnyCommand], AnyCommand]:
    """Declare a command with its number in the Raft log, and the feature level from which nodes may write it.

    Logs on disk contain the number, so never change or reuse one. A new command takes the next number and a new level.
    """

    def declare(kind: AnyCommand) -> AnyCommand:
        if number in COMMAND_TYPES or not 0 <= number <= _NUMBER_MAX:
            free_number = max(COMMAND_TYPES) + 1
            raise ValueError(f"command number {number} is taken or out of range; use {free_number}")
        COMMAND_TYPES[number] = shape_of(kind)
        COMMAND_NUMBERS[kind] = number
        if level > 1:
            LEVEL_OF[kind] = level
        return kind

    return declare


@command_type(0)
class KVSet(Command, frozen=True):
    """Store a value; with `cas`, only if the key's modify_index is still that (0: only if it does not exist).

    Result: bool, whether it was stored. A set that changes nothing returns True and leaves the indexes alone.
    """

    key: str
    value: bytes
    flags: int = 0
    cas: int | None = None


@command_type(1)
class KVDelete(Command, frozen=True):
    """Delete a key; with `cas`, only if its modify_index is still that. Result: bool."""

    key: str
    cas: int | None = None


@command_type(2)
class KVDeleteTree(Command, frozen=True):
    """Delete every key that begins with the prefix. Result: True."""

    prefix: str


@command_type(16)
class KVLock(Command, frozen=True):
    """Store a value and acquire the key's lock for a session.

    Result: bool, False if another session holds it or a lock delay is in effect. Rejected if the session does not
    exist.
    """

    key: str
    value: bytes
    flags: int
    session: str


@command_type(17)
class KVUnlock(Command, frozen=True):
    """Store a value and release the key's lock. Result: bool, False if the session does not hold it."""

    key: str
    value: bytes
    flags: int
    session: str


@command_type(18)
class SessionCreate(Command, frozen=True):
    """Create a session, whose ID the sender generated. Result: the ID.

    Rejected if the node does not exist, or if one of the checks is missing or critical.
    """

    session: Session


@command_type(19)
class SessionDestroy(Command, frozen=True):
    """Destroy a session and release or delete its keys. Result: True, even if it does not exist."""

    session: str


@command_type(20)
class SessionsKeep(Command, frozen=True):
    """Make the sender responsible for session TTLs, and void the pending expiries of earlier leaders.

    Renewals are not in the Raft log, so a deposed leader does not know of those that its successor accepted. The
    successor writes this command before it accepts the first renewal. Result: the index of this command, for
    SessionExpire.
    """


@command_type(21)
class SessionExpire(Command, frozen=True):
    """Invalidate a session whose TTL expired. `keeper` is the index of the sender's SessionsKeep. Result: bool."""

    session: str
    keeper: int


@command_type(22)
class LockDelaysEnd(Command, frozen=True):
    """End lock delays, each given as its key and the index at which it began. Result: int, how many ended."""

    delays: tuple[tuple[str, int], ...]


@command_type(3)
class Register(Command, frozen=True):
    """Atomically register a node, and optionally one service and any number of checks on it.

    If `node` is None (SkipNodeUpdate, or an agent registration), the node's record is unchanged and `node_name` must
    exist. With `replace_checks`, the service's checks that are not in `checks` are removed.

    With `moves`, the same instance and its checks are removed from any other node. It is the same if ID (ignoring a
    suffix from a move), name, non-empty address and port match. From the level `versions.INSTANCES` on, name and port
    are ignored, and `raftreg.state.placement` decides which node gets the record.

    A check with a service_id gets that service's name and tags. An unchanged record keeps its indexes. An existing
    check keeps its status and output if its ID is in `keep_status`.

    Result: True. Rejected if the node or the service of a check is missing.
    """

    node_name: str
    node: Node | None = None
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    replace_checks: bool = False
    moves: bool = False
    keep_status: tuple[str, ...] = ()

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return *_levels_of_checks(self.checks), *levels_of_extra(self.node.extra if self.node else None)

    def check_depth(self) -> None:
        _check_depth(self.service, *self.checks)


@command_type(4)
class Deregister(Command, frozen=True):
    """Remove a service with its checks if one is named, else a check, else the whole node.

    Timers set `expected_modify_index`: nothing is removed and the result is False unless the check `cause` on that node
    still has this index. Without a `cause`, the index is that of the service (from the level `versions.HOSTS` on).
    Otherwise the result is True, even if nothing matched.
    """

    node: str
    service_id: str | None = None
    check_id: str | None = None
    cause: str = ""
    expected_modify_index: int | None = None


@command_type(5)
class CheckUpdate(Command, frozen=True):
    """Set the status and output of a check. Result: bool, False if the check does not exist.

    Timers set `expected_modify_index`, so that the update is dropped (False) if the check has changed since.
    """

    node: str
    check_id: str
    status: str
    output: str
    expected_modify_index: int | None = None


@command_type(6)
class Rehome(Command, frozen=True):
    """Move the services of `node` that have their own address, with their checks, to `to`. Result: how many moved.

    An ID that is taken there gets the old node's name as a suffix (`raftreg.model.moved_from`).

    From the level `versions.INSTANCES` on, one command moves a limited number, and the sender repeats it until none is
    left. The suffix is then the service's address, and sessions that depend on the checks move too.
    """

    node: str
    to: str


@command_type(48, level=versions.MEMBER_GRACE)
class AbsenceSet(Command, frozen=True):
    """Add or remove the checks that show a member as absent (`raftreg.state.absence`). Result: how many.

    One command changes a limited number, and the sender repeats it until none is left.
    """

    node: str
    is_absent: bool


@command_type(49, level=versions.MEMBER_GRACE)
class Move(Command, frozen=True):
    """Like Rehome, for the named services, sessions and host checks of `node`. Those that cannot move are skipped.

    With `returns`, a service moves only if it was registered through `to`, and if that ends no session.
    Result: how many of them moved.
    """

    node: str
    to: str
    services: tuple[str, ...] = ()
    sessions: tuple[str, ...] = ()
    returns: bool = False
    host_checks: Annotated[tuple[str, ...] | None, LATER] = None

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        return () if self.host_checks is None else (("a host check", versions.HOST_CHECKS),)


class KVOperand(FrozenStruct, frozen=True, array_like=True):
    """The arguments of an operation on a key. The verb determines which of them are used."""

    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class TxnOperation(FrozenStruct, frozen=True):
    """A verb and exactly one of the four operands. cas and delete-cas compare the record's `modify_index`.

    Verbs for keys: set, cas, lock, unlock, get, get-or-empty (returns an empty entry for a missing key), get-tree,
    check-index, check-session, check-not-exists, delete, delete-cas, delete-tree. Verbs for the others: get, set, cas,
    delete, delete-cas. Older releases do not support get-or-empty.
    """

    verb: str
    kv: KVOperand | None = None
    node: Node | None = None
    service: Service | None = None
    check: Check | None = None


@command_type(25)
class Transaction(Command, frozen=True):
    """Apply operations in order and atomically. Result: bytes, see `decode_outcome`.

    If one fails, nothing changes. All writes share the command's index. Rejected if the outcome would be too large for
    a message between nodes.
    """

    operations: tuple[TxnOperation, ...]
    may_read = True

    def needed_levels(self) -> Iterable[tuple[str, int]]:
        yield from _levels_of_checks(step.check for step in self.operations)
        for step in self.operations:
            if step.kv is not None and step.verb == "get-or-empty":
                yield "the verb get-or-empty", versions.INSTANCES
            if step.node is not None:
                yield from levels_of_extra(step.node.extra)

    def check_depth(self) -> None:
        for step in self.operations:
            if step.service is not None or step.check is not None:
                _check_depth(step.service, step.check)


class OperationError(FrozenStruct, frozen=True):
    """Why an operation failed. `index` is its position in the transaction."""

    index: int
    what: str


class TxnOutcome(FrozenStruct, frozen=True):
    """The records that operations returned, in order, or their errors. Only entries from a get have a value."""

    results: Sequence[Record] = ()
    errors: tuple[OperationError, ...] = ()


@command_type(12)
class RestoreBegin(Command, frozen=True):
    """Start a restore and discard any unfinished one. `index` is the index of the snapshot. Result: True.

    Numbered chunks and a RestoreCommit follow. Each fits into the Raft log like any other command, and only the commit
    changes the state.
    """

    id: str
    index: Annotated[int, risen]


@command_type(13)
class RestoreChunk(Command, frozen=True):
    """The next chunk of the snapshot, as whole msgpack objects. `number` counts from 0. Result: True.

    Rejected if this restore is not the current one, or if the chunk does not continue the snapshot.
    """

    id: str
    number: int
    data: bytes


@command_type(14)
class RestoreCommit(Command, frozen=True):
    """Replace the state with the collected snapshot if that is complete and has this SHA-256 (hex). Result: True.

    The results by request ID and the events are kept. Every index rises above all that clients have seen.

    The token with the accessor `keeps` survives with its permissions. Older releases do not know that field.
    """

    id: str
    digest: str
    keeps: Annotated[str | None, LATER] = None


@command_type(15)
class RestoreAbandon(Command, frozen=True):
    """Discard the chunks of this restore. Result: bool, whether it was the current one."""

    id: str


def _supported_level(value: object) -> int:
    """Raise NewerFormat for an unknown feature level, because the entries that follow may be unreadable."""
    level = unsigned(value)
    if level > versions.LEVEL_MAX:
        raise NewerFormat(
            f"the cluster was raised to feature level {level}; this release knows levels {versions.LEVEL_MIN} to "
            f"{versions.LEVEL_MAX}"
        )
    return level


@command_type(26)
class LevelRaise(Command, frozen=True):
    """Raise the feature level (`raftreg.versions`), unless it is already higher. Result: int, the level."""

    level: Annotated[int, _supported_level]


class WriteRequest(FrozenStruct, frozen=True):
    """A command as it is proposed to the Raft log."""

    id: bytes  # 16 random bytes, or a digest of the client's Idempotency-Key
    after: int  # the index that the receiving node had applied when it accepted the request
    command: Command
    precondition: Precondition | None = None  # from the level `versions.PRECONDITIONS` on


def _value(value: object) -> object:
    """Validate a decoded result, which is either bytes or JSON data. Raises ValueError otherwise."""
    return value if type(value) is bytes else free(value)


class Ok(FrozenStruct, frozen=True, gc=False):
    """The command was applied at `index`, now or earlier under the same request ID."""

    index: int
    # bool, int, str, None, or a list or map of these; bytes for a transaction
    value: Annotated[object, _value]


class Failed(FrozenStruct, frozen=True, gc=False):
    """A deterministic rejection that changed nothing. `status` is an HTTP status, `text` the response body."""

    index: int
    status: int
    text: str

    def error(self) -> Refused:
        return refusal_of(self.status, self.text)


Result = Ok | Failed


def _check_depth(*records: Service | Check | None) -> None:
    """Raise ValueError if a free-form field is nested too deeply to be decoded again."""
    for record in records:
        if isinstance(record, Service):
            free(record.extra, codec.DEPTH_MAX + 1)
        elif record is not None:
            free(record.definition, codec.DEPTH_MAX + 1)
            if record.probe is not None:
                free(record.probe.options, codec.DEPTH_MAX + 1)
