"""Estimates by how much a command would grow the state, before it is proposed."""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from raftreg.model import Check, KVEntry, Node, Service
from raftreg.state.commands import (
    AbsenceSet,
    CheckUpdate,
    Command,
    Deregister,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVOperand,
    KVSet,
    KVUnlock,
    LevelRaise,
    LockDelaysEnd,
    Move,
    Register,
    Rehome,
    RestoreAbandon,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
    Transaction,
    TxnOperation,
)
from raftreg.state.compaction import Compact
from raftreg.state.configuration.history import VERSION_BYTES, KeyVersion
from raftreg.state.configuration.rollouts import RolloutEnd, RolloutStart
from raftreg.state.configuration.ruled_writes import KVRollback, RuledWrite
from raftreg.state.configuration.rules import RuleDelete, RuleSet
from raftreg.state.feature import HANDLERS
from raftreg.state.host import Host
from raftreg.state.machine import State
from raftreg.state.scale_down import SilenceAccept
from raftreg.state.sizes import (
    HEALTH_BYTES,
    KEY_BYTES,
    check_size,
    entry_size,
    label_size,
    node_size,
    record_size,
    replacement_growth,
    service_size,
    text_size,
)
from raftreg.state.tombstones import as_name

_STORING_VERBS: Final = frozenset({"set", "cas", "lock", "unlock"})


def growth_of(state: State, command: Command) -> int:
    """Return the bytes that the command would add; 0 or less if it adds nothing. Conditions are assumed to hold."""
    if type(command) in HANDLERS:
        feature, handler = HANDLERS[type(command)]
        return 0 if handler.growth is None else handler.growth(getattr(state, feature), command)
    estimate = _GROWTH.get(type(command))
    return 0 if estimate is None else estimate(state, command)


def _key(state: State, command: KVSet | KVLock | KVUnlock | KVOperand) -> int:
    old = state.kv.get(command.key)
    new = KVEntry(command.key, command.value, 0, 0, None, 0, 0)
    return entry_size(new) - (0 if old is None else entry_size(old))


def _node(host: Host | None, node: Node) -> int:
    if host is None:
        return node_size(node)
    # A node keeps its id if none is given.
    return node_size(node if node.id else replace(node, id=host.node.id)) - node_size(host.node)


def _service(host: Host | None, service: Service) -> int:
    old = None if host is None else host.services.get(service.id)
    if host is None or old is None:
        return service_size(service)
    labels = label_size(service.name, service.tags) - label_size(old.name, old.tags)
    own = service_size(replace(service, node=old.node)) - service_size(old)
    return own + labels * len(host.checks_of(service.id))


def _check(host: Host | None, check: Check, service: Service | None, *, keep_status: bool = False) -> int:
    old = None if host is None else host.checks.get(check.id)
    if old is not None and old.service_id == check.service_id:
        output = old.output if keep_status else check.output
        label = {"service_name": old.service_name, "service_tags": old.service_tags}
        return check_size(replace(check, node=old.node, output=output, **label)) - check_size(old)
    if host is not None and (service is None or service.id != check.service_id):
        service = host.services.get(check.service_id)
    return check_size(check) + (0 if service is None else label_size(service.name, service.tags))


def _register(state: State, command: Register) -> int:
    host = state.catalog.host(command.node_name)
    service = command.service
    existing = set(command.keep_status)
    growth = sum(_check(host, one, service, keep_status=one.id in existing) for one in command.checks)
    growth += 0 if command.node is None else _node(host, command.node)
    return growth + (0 if service is None else _service(host, service))


def _check_update_growth(state: State, command: CheckUpdate) -> int:
    host = state.catalog.host(command.node)
    old = None if host is None else host.checks.get(command.check_id)
    if old is None:
        return 0
    before = max(HEALTH_BYTES, text_size(old.status) + text_size(old.output))
    return text_size(command.status) + text_size(command.output) - before


def _transaction_growth(state: State, command: Transaction) -> int:
    """Count only operations that add something: the same record may be named many times."""
    services = [step.service for step in command.operations if step.service is not None]
    # A check may get the tags of any service that the transaction sets.
    largest_service = max(services, key=lambda one: label_size(one.name, one.tags), default=None)
    storing = (step for step in command.operations if step.verb in _STORING_VERBS)
    return sum(max(0, _operation_growth(state, step, largest_service)) for step in storing)


def _operation_growth(state: State, step: TxnOperation, largest_service: Service | None) -> int:
    if step.kv is not None:
        return _key(state, step.kv)
    if step.node is not None:
        return _node(state.catalog.host(step.node.name), step.node)
    if step.service is not None:
        return _service(state.catalog.host(step.service.node), step.service)
    if step.check is not None:
        return _check(state.catalog.host(step.check.node), step.check, largest_service)
    return 0


def _version(state: State, key: str, value: bytes | None) -> int:
    """Return what a new version adds to the history of a key. A deletion counts as nothing, so it always works."""
    rule = state.kv_rules.index.find(as_name(key))
    history = state.kv_history.get(as_name(key))
    if rule is None or value is None:
        return 0
    if history is None:
        old = state.kv.get(key)
        return KEY_BYTES + VERSION_BYTES + len(value) + (0 if old is None else VERSION_BYTES + len(old.value))
    version = KeyVersion(0, 0, "set", history.versions[-1].author, 0, value)
    return history.with_version(version).trimmed(rule.history).size - history.size


def _ruled_write_growth(state: State, command: RuledWrite) -> int:
    stored: list[KVSet | KVLock | KVUnlock | KVOperand] = [command.set] if command.set else []
    if (locking := command.lock or command.unlock) is not None:
        entry = state.kv.get(locking.key)
        if entry is not None and entry.value != locking.value:
            stored.append(locking)
    if command.transaction is not None:
        stored += [
            step.kv for step in command.transaction.operations if step.kv and step.verb in _STORING_VERBS
        ]
    return growth_of(state, command.command) + sum(_version(state, one.key, one.value) for one in stored)


def _rollback_growth(state: State, command: KVRollback) -> int:
    stored = [KVSet(change.key, change.value) for change in command.changes if change.value is not None]
    return sum(_key(state, one) + _version(state, one.key, one.value) for one in stored)


# Features declare their own estimates (`CommandHandler.growth`).
_GROWTH: Final[dict[type, Callable[[State, Any], int]]] = {
    KVSet: _key,
    KVLock: _key,
    KVUnlock: _key,
    Register: _register,
    CheckUpdate: _check_update_growth,
    Transaction: _transaction_growth,
    RuleSet: lambda state, put: replacement_growth(
        put.rule, state.kv_rules.rules.get(as_name(put.rule.prefix))
    ),
    RuledWrite: _ruled_write_growth,
    KVRollback: _rollback_growth,
    # A promotion stores each value twice: as the entry, and as a version.
    RolloutStart: lambda state, start: 2 * record_size(start.rollout),
    SessionCreate: lambda state, put: record_size(put.session),
}
# Commands that remove or move records, or change something of a fixed size. A restore replaces the state; its size is
# checked before it begins.
NEVER_GROW: Final = frozenset(
    {KVDelete, KVDeleteTree, Deregister, Rehome, Move, AbsenceSet, RuleDelete, RolloutEnd}
    | {SessionDestroy, SessionsKeep, SessionExpire, LockDelaysEnd}
    | {LevelRaise, RestoreBegin, RestoreChunk, RestoreCommit, RestoreAbandon, Compact, SilenceAccept}
    | {kind for kind, (_, handler) in HANDLERS.items() if handler.growth is None}
)
MAY_GROW: Final = frozenset(_GROWTH.keys() | (HANDLERS.keys() - NEVER_GROW))
