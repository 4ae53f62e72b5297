"""Transactions: each operation sees the effects of the previous ones, and either all are applied or none.

The tables have no undo. So a transaction that writes first runs on a small copy of the records that it can reach (see
`copy_of`), and on the real tables only if nothing failed there. Both runs use the same code. A transaction that cannot
fail needs no dry run.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from raftreg.errors import Refused
from raftreg.model import SERF_HEALTH, Check, KVEntry, Node, Service
from raftreg.state import codec, locks, registration
from raftreg.state.catalog import NODE_LEVEL, Catalog, Counters, Host
from raftreg.state.changes import Changes, fold
from raftreg.state.commands import (
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVOperand,
    KVSet,
    KVUnlock,
    OperationError,
    Record,
    Transaction,
    TxnOperation,
    TxnOutcome,
)
from raftreg.state.features.prepared_queries import PreparedTable
from raftreg.state.kv import KVTable
from raftreg.state.ordered_table import ChunkedSequence
from raftreg.state.sessions import SessionTable
from raftreg.state.sizes import entry_size, record_size
from raftreg.state.tables import Core
from raftreg.state.tombstones import Tombstones, as_name
from raftreg.state.wire import encode_outcome, encode_record

OUTCOME_BYTES_MAX: Final = 1024 * 1024
# A read-only transaction may return every record once, and this much more.
REPEATED_BYTES_MAX: Final = 16 * 1024 * 1024
REWRITTEN_CHECKS_MAX: Final = 1000  # that a transaction updates repeatedly, by setting their service again
KV_WRITES: Final = frozenset({"set", "cas", "lock", "unlock", "delete", "delete-cas", "delete-tree"})

Records = Sequence[Record]
_COPIED_MAX: Final = 1000  # results; more of them stay in the lists in which they were found
_ENTRY_BYTES_MIN: Final = 10  # of an encoded entry, besides its key and value
_ENTRY_BYTES_MAX: Final = 128  # of an encoded entry without a value, besides its key
_UNCONDITIONAL: Final = frozenset({"set", "delete", "delete-tree"})  # verbs on keys that never fail
_VERSION: Final = bytes((codec.VERSION,))
_encode: Final = msgspec.msgpack.Encoder().encode
Row = TypeVar("Row", Node, Service, Check)


def writes(operation: TxnOperation) -> bool:
    """Return whether an operation may change something. An unknown verb counts as a write, except on keys."""
    return operation.verb in KV_WRITES if operation.kv is not None else operation.verb != "get"


def check_work(catalog: Catalog, command: Transaction) -> None:
    """Raise Refused if a transaction sets a service with many checks over and over. Call it before the proposal."""
    seen: set[tuple[str, str]] = set()
    rewritten = 0
    for step in command.operations:
        if step.service is None or step.verb not in ("set", "cas"):
            continue
        host = catalog.host(step.service.node)
        place = (fold(step.service.node), step.service.id)
        if host is not None and place in seen:
            rewritten += len(host.checks_of(step.service.id))
        seen.add(place)
    if rewritten > REWRITTEN_CHECKS_MAX:
        text = f"Transaction updates the same checks too often ({rewritten} > {REWRITTEN_CHECKS_MAX})"
        raise Refused(413, f"{text}. Set each service only once.")


def transact(core: Core, changes: Changes, command: Transaction) -> bytes:
    """Apply a transaction and return its encoded outcome. Raises Refused if that is too large."""
    operations = command.operations
    if _cannot_fail(operations):
        outcome = run(core, changes, operations)
        assert not outcome.errors, "unconditional operations never fail"
        return _encode_outcome_fast(outcome)

    # The tables have no undo, so every reason to reject the transaction must be found before they change.
    expected, encoded = _dry_run(core, changes.index, operations)
    if not expected.errors:
        outcome = run(core, changes, operations)
        assert not outcome.errors, "what succeeds on the copy succeeds on the tables"
        assert list(expected.results) == list(outcome.results), "the copy gives the same results"
    return encoded


def _dry_run(core: Core, index: int, operations: Sequence[TxnOperation]) -> tuple[TxnOutcome, bytes]:
    """Run the operations on a copy. Return the outcome and its encoding, or raise Refused if that is too large."""
    # A lower bound for the encoded results, so that a huge outcome is rejected without the work of encoding it.
    bytes_min = 0

    def is_full(_: TxnOperation, found: Records) -> bool:
        nonlocal bytes_min
        bytes_min += _min_encoded_size(found, OUTCOME_BYTES_MAX - bytes_min)
        return bytes_min > OUTCOME_BYTES_MAX

    outcome = run(copy_of(core, operations), Changes(index), operations, is_full)
    # A failed transaction returns only its errors, so the size of its results does not matter.
    if bytes_min > OUTCOME_BYTES_MAX and not outcome.errors:
        raise _outcome_too_large(bytes_min)
    encoded = _encode_outcome_fast(outcome)
    if len(encoded) > OUTCOME_BYTES_MAX:
        raise _outcome_too_large(len(encoded))
    return outcome, encoded


def _outcome_too_large(size: int) -> Refused:
    text = f"Transaction result({size} bytes) too large, max size: {OUTCOME_BYTES_MAX} bytes"
    return Refused(413, f"{text}. Read what it should return in a transaction of its own.")


def _cannot_fail(operations: Sequence[TxnOperation]) -> bool:
    """Return whether all operations are unconditional writes of keys, whose results are within the size limit."""
    size = 0
    for step in operations:
        if step.kv is None or step.verb not in _UNCONDITIONAL:
            return False
        # A character takes up to four bytes.
        size += _ENTRY_BYTES_MAX + 4 * len(step.kv.key)
    return size < OUTCOME_BYTES_MAX


def read(core: Core, index: int, operations: Sequence[TxnOperation]) -> TxnOutcome:
    """Run a read-only transaction. Raises Refused if it repeats records so often that the result outgrows the state."""
    size = 0
    size_max = core.kv.entries.size_bytes + core.catalog.size_bytes + REPEATED_BYTES_MAX

    def is_full(operation: TxnOperation, found: Records) -> bool:
        nonlocal size
        if operation.kv is not None and operation.verb == "get-tree":
            size += core.kv.under(operation.kv.key).size(entry_size)
        else:
            size += sum(map(record_size, found))
        return size > size_max

    outcome = run(core, Changes(index), operations, is_full)
    if size > size_max and not outcome.errors:
        text = f"Transaction result too large: it repeats more than {REPEATED_BYTES_MAX} bytes"
        raise Refused(413, f"{text}. Remove operations that read the same records.")
    return outcome


def _min_encoded_size(found: Records, room: int) -> int:
    """Return a lower bound for the encoded size of the records. Stops counting once it exceeds `room`."""
    size = _ENTRY_BYTES_MIN * len(found)
    for record in found:
        if size > room:
            break
        if type(record) is KVEntry:
            size += len(record.key) + len(record.value)
        else:
            size += len(encode_record(record)) - len(_VERSION) - _ENTRY_BYTES_MIN
    return size


def _encode_outcome_fast(outcome: TxnOutcome) -> bytes:
    """Return what `encode_outcome` returns, several times faster for keys."""
    if not outcome.errors:
        rows = [(0, one) if type(one) is KVEntry else _raw(one) for one in outcome.results]
        # msgspec rejects keys that are not UTF-8.
        with suppress(UnicodeEncodeError):
            return _VERSION + _encode((rows, ()))
    return encode_outcome(outcome)


def _raw(record: Record) -> msgspec.Raw:
    return msgspec.Raw(encode_record(record).removeprefix(_VERSION))


def run(
    core: Core,
    changes: Changes,
    operations: Sequence[TxnOperation],
    is_full: Callable[[TxnOperation, Records], bool] = lambda operation, found: False,
) -> TxnOutcome:
    """Carry out the operations. If any of them fail, return only their errors.

    `is_full` gets each result. Once it returns True, no further results are collected. The remaining operations still
    run if they can fail, because their errors take precedence over the size limit.
    """
    delayed = _lock_delay_errors(core, operations)
    if delayed:
        return TxnOutcome(errors=delayed)
    results: list[Sequence[Record]] = []
    errors: list[OperationError] = []
    collects = True
    for number, operation in enumerate(operations):
        if not collects and operation.kv is not None and operation.verb == "get-tree":
            continue
        try:
            found = _apply_operation(core, changes, operation)
        except Refused as refused:
            errors.append(OperationError(number, refused.text))
            collects = False
        else:
            if collects:
                results.append(found)
                collects = not is_full(operation, found)
        if changes.lost:
            locks.invalidate_sessions(core, changes)
    if errors:
        return TxnOutcome((), tuple(errors))
    is_large = sum(map(len, results)) > _COPIED_MAX
    return TxnOutcome(ChunkedSequence(results) if is_large else tuple(chain.from_iterable(results)))


def _lock_delay_errors(core: Core, operations: Sequence[TxnOperation]) -> tuple[OperationError, ...]:
    """Return an error for each lock with a lock delay. Nothing else runs then, as in Consul."""
    if not core.sessions.delays:
        return ()
    return tuple(
        OperationError(number, _lock_delay_error(operation.kv).text)
        for number, operation in enumerate(operations)
        if operation.kv is not None
        and operation.verb == "lock"
        and as_name(operation.kv.key) in core.sessions.delays
    )


def _lock_delay_error(operand: KVOperand) -> Refused:
    return _conflict(f"failed to lock key {_quoted(operand.key)} due to lock delay")


def _apply_operation(core: Core, changes: Changes, operation: TxnOperation) -> Records:
    verb = operation.verb
    if operation.kv is not None:
        if verb in KV_WRITES:
            return _write_key(core, changes, verb, operation.kv)
        return _read_key(core, verb, operation.kv)
    if operation.node is not None:
        return _node(core, changes, verb, operation.node)
    if operation.service is not None:
        return _service(core, changes, verb, operation.service)
    if operation.check is not None:
        return _check(core, changes, verb, operation.check)
    return ()


def _write_key(core: Core, changes: Changes, verb: str, operand: KVOperand) -> Records:
    key = operand.key
    kv = core.kv
    match verb:
        case "set":
            kv.set(changes, KVSet(key, operand.value, operand.flags))
        case "cas":
            if not kv.set(changes, KVSet(key, operand.value, operand.flags, operand.index)):
                raise _conflict(f"failed to set key {_quoted(key)}, index is stale")
        case "lock":
            _lock(core, changes, operand)
        case "unlock":
            _check_session_given(operand)
            if not kv.unlock(changes, KVUnlock(key, operand.value, operand.flags, operand.session)):
                why = "lock isn't held, or is held by another session"
                raise _conflict(f"failed to unlock key {_quoted(key)}, {why}")
        case "delete":
            kv.delete(changes, KVDelete(key))
            return ()
        case "delete-cas":
            if not kv.delete(changes, KVDelete(key, operand.index)):
                raise _conflict(f"failed to delete key {_quoted(key)}, index is stale")
            return ()
        case "delete-tree":
            kv.delete_tree(changes, KVDeleteTree(key))
            return ()
    return _without_value(kv.get(key))


def _lock(core: Core, changes: Changes, operand: KVOperand) -> None:
    if as_name(operand.key) in core.sessions.delays:
        raise _lock_delay_error(operand)
    _check_session_given(operand)
    error = locks.lookup_error(operand.session)
    if error is not None:
        raise _conflict(error)
    if not locks.lock(core, changes, KVLock(operand.key, operand.value, operand.flags, operand.session)):
        raise _conflict(f"failed to lock key {_quoted(operand.key)}, lock is already held")


def _check_session_given(operand: KVOperand) -> None:
    if not operand.session:
        raise _conflict("missing session")


def _read_key(core: Core, verb: str, operand: KVOperand) -> Records:
    key = operand.key
    entry = core.kv.get(key)
    match verb:
        case "get":
            if entry is None:
                raise _conflict(f"key {_quoted(key)} doesn't exist")
            return (entry,)
        case "get-or-empty":
            return (entry or KVEntry(key, b"", 0, 0, None, 0, 0),)
        case "get-tree":
            return core.kv.under(key).rows
        case "check-index":
            if entry is None:
                raise _conflict(f"failed to check index, key {_quoted(key)} doesn't exist")
            if entry.modify_index != operand.index:
                at = f"current modify index {entry.modify_index} != {operand.index}"
                raise _conflict(f"failed index check for key {_quoted(key)}, {at}")
            return _without_value(entry)
        case "check-session":
            if entry is None:
                raise _conflict(f"failed to check session, key {_quoted(key)} doesn't exist")
            if (entry.session or "") != operand.session:
                what = f"current session {_quoted(entry.session or '')} != {_quoted(operand.session)}"
                raise _conflict(f"failed session check for key {_quoted(key)}, {what}")
            return _without_value(entry)
        case "check-not-exists":
            if entry is not None:
                raise _conflict(f"key {_quoted(key)} exists")
            return ()
    raise _conflict(f"unknown KV verb {_quoted(verb)}")


def _node(core: Core, changes: Changes, verb: str, node: Node) -> Records:
    catalog = core.catalog
    host = catalog.host(node.name)
    old = None if host is None else host.node
    what = f"node {_quoted(node.name)}"
    match verb:
        case "get":
            if node.id:
                named = catalog.hosts.get(catalog.name_of_id.get(node.id, ""))
                old = None if named is None else named.node
            return (_require_found(old, what),)
        case "set" | "cas":
            _refuse_stale(verb, node, old, f"failed to set {what}")
            registration.refuse_taken_name(catalog, host, node, node.name)
            return (registration.put_node(catalog, changes, host, node).node,)
        case "delete" | "delete-cas":
            _refuse_stale(verb, node, old, f"failed to delete {what}")
            if host is not None:
                catalog.drop_node(changes, host)
            return ()
    raise _conflict(f"unknown Node verb {_quoted(verb)}")


def _service(core: Core, changes: Changes, verb: str, service: Service) -> Records:
    host = core.catalog.host(service.node)
    old = None if host is None else host.services.get(service.id)
    what = f"service {_quoted(service.id)} on node {_quoted(service.node)}"
    match verb:
        case "get":
            return (_require_found(old, what),)
        case "set" | "cas":
            place = _host(host)
            _refuse_stale(verb, service, old, f"failed to set {what}")
            if not service.id:
                raise _conflict("failed inserting service: object missing primary index")
            registration.put_service(core.catalog, changes, place, service)
            return (place.services[service.id],)
        case "delete" | "delete-cas":
            _refuse_stale(verb, service, old, f"failed to delete {what}")
            if host is not None and old is not None:
                core.catalog.drop_service(changes, host, old)
            return ()
    raise _conflict(f"unknown Service verb {_quoted(verb)}")


def _check(core: Core, changes: Changes, verb: str, check: Check) -> Records:
    host = core.catalog.host(check.node)
    old = None if host is None else host.checks.get(check.id)
    what = f"check {_quoted(check.id)} on node {_quoted(check.node)}"
    match verb:
        case "get":
            return (_require_found(old, what),)
        case "set" | "cas":
            place = _host(host)
            _refuse_stale(verb, check, old, f"failed to set {what}")
            if check.service_id != NODE_LEVEL and check.service_id not in place.services:
                raise _conflict("Missing service registration")
            if not check.id:
                raise _conflict("failed inserting check: object missing primary index")
            registration.put_check(core.catalog, changes, place, check, keep_status=False)
            return (place.checks[check.id],)
        case "delete" | "delete-cas":
            _refuse_stale(verb, check, old, f"failed to delete {what}")
            if host is not None and old is not None:
                core.catalog.drop_check(changes, host, old)
            return ()
    raise _conflict(f"unknown Check verb {_quoted(verb)}")


def _require_found(found: Row | None, what: str) -> Row:
    if found is None:
        raise _conflict(f"{what} doesn't exist")
    return found


def _refuse_stale(verb: str, given: Row, old: Row | None, failure: str) -> None:
    """Raise Refused if the index of a cas verb does not match. A missing record has index 0."""
    if verb == "delete-cas" and old is None:
        raise _conflict(f"{failure}, index is stale")
    if verb.endswith("cas") and given.modify_index != (0 if old is None else old.modify_index):
        raise _conflict(f"{failure}, index is stale")


def _host(host: Host | None) -> Host:
    if host is None:
        raise _conflict("Missing node registration")
    return host


def _without_value(entry: KVEntry | None) -> Records:
    """Return the entry as writes and checks report it: without its value."""
    return () if entry is None else (replace(entry, value=b""),)


def _conflict(what: str) -> Refused:
    return Refused(409, what)


def _quoted(text: str) -> str:
    """Quote a string as Go does in error messages."""
    return json.dumps(text, ensure_ascii=False)


def copy_of(core: Core, operations: Sequence[TxnOperation]) -> Core:
    """Copy the part of the tables that the outcome depends on, for a dry run. Records are shared.

    The copy contains
        * the keys that the operations name, or all keys if they list a prefix
        * the named services with their checks, and the named checks with their services
        * the named nodes with their serfHealth check
        * the named sessions, and those that hold any of these keys and may be invalidated

    The operations may change other records too, but no result or error shows that. So a transaction that is rolled back
    is cheap even if it deletes a large node or tree. The copy does not keep the indexes for blocking queries.
    """
    names = sorted({as_name(step.kv.key) for step in operations if step.kv is not None})
    entries = [entry for entry in map(core.kv.entries.get, names) if entry is not None]
    gone = Tombstones(0)
    lists_keys = any(step.kv is not None and step.verb == "get-tree" for step in operations)
    kv = core.kv.copy(gone) if lists_keys else KVTable(gone, entries=entries)
    named = _records_by_node(core, operations)
    if not named:
        # Operations on keys change no other table.
        return Core(kv=kv, catalog=core.catalog, sessions=core.sessions, prepared=core.prepared)
    catalog = Catalog(gone, gone, Counters())
    for place in sorted(named.keys() & core.catalog.hosts.keys()):
        host = core.catalog.hosts[place]
        followers = [host.checks[one] for ids in host.session_checks.values() for one in sorted(ids)]
        catalog.restore([host.node], *_part(host, named[place] + followers))
    ids = {step.kv.session for step in operations if step.kv is not None}
    ids.update(entry.session for entry in entries if entry.session is not None)
    # Through a check of type `session`, the end of one session can end another.
    written = {step.check.session_name for step in operations if step.check is not None} - {""}
    for place, host in catalog.hosts.items():
        if session_names := written | host.session_checks.keys():
            ids.update(one.id for one in core.sessions.on_node(place) if one.name in session_names)
    if lists_keys:
        ids.update(
            one.id for place in catalog.hosts for one in core.sessions.on_node(place) if one.id in kv.held
        )
    delays = core.sessions.delays
    sessions = SessionTable(
        sessions=[session for session in map(core.sessions.get, sorted(ids)) if session is not None],
        delays=[(name, delays[name]) for name in names if name in delays],
    )
    return Core(kv=kv, catalog=catalog, sessions=sessions, prepared=PreparedTable())


def _records_by_node(core: Core, operations: Sequence[TxnOperation]) -> dict[str, list[Service | Check]]:
    """Return the records that are named on each node, by its folded name. A node may also be named by its id."""
    named: dict[str, list[Service | Check]] = {}
    for step in operations:
        if step.node is not None:
            for place in (fold(step.node.name), core.catalog.name_of_id.get(step.node.id, "")):
                named.setdefault(place, []).append(Check(place, SERF_HEALTH, ""))
        for record in (step.service, step.check):
            if record is not None:
                named.setdefault(fold(record.node), []).append(record)
    return named


def _part(host: Host, named: Iterable[Service | Check]) -> tuple[list[Service], list[Check]]:
    """Return the named services with their checks, and the named checks with their services."""
    service_ids: set[str] = set()
    owners: set[str] = set()
    checks: dict[str, Check] = {}
    for record in named:
        if isinstance(record, Service):
            service_ids.add(record.id)
            continue
        owners.add(record.service_id)
        old = host.checks.get(record.id)
        if old is not None:
            checks[old.id] = old
            owners.add(old.service_id)
    services = [host.services[one] for one in sorted(service_ids | owners) if one in host.services]
    checks.update(
        (check.id, check) for one in services if one.id in service_ids for check in host.checks_of(one.id)
    )
    return services, list(checks.values())
