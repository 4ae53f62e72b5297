"""Estimates by how much a command would grow the state, before it is proposed."""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from raftreg.commands import (
    CheckUpdate,
    Command,
    Deregister,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    LockDelaysEnd,
    Register,
    Rehome,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
)
from raftreg.commands import acl as acl_commands
from raftreg.commands import acl_logins as login_commands
from raftreg.commands import cluster as cluster_commands
from raftreg.commands.prepared_queries import QueryDelete, QueryPut
from raftreg.commands.transactions import KVOperand, Transaction, TxnOperation
from raftreg.model import Check, KVEntry, Node, Service
from raftreg.state.changes import fold
from raftreg.state.host import Host
from raftreg.state.machine import State
from raftreg.state.sizes import (
    HEALTH_BYTES,
    check_size,
    entry_size,
    label_size,
    node_size,
    record_size,
    service_size,
    text_size,
)

_STORING_VERBS: Final = frozenset({"set", "cas", "lock", "unlock"})


def growth_of(state: State, command: Command) -> int:
    """Return the bytes that the command would add; 0 or less if it adds nothing. Conditions are assumed to hold."""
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
        told = old if keep_status else check
        label = {"service_name": old.service_name, "service_tags": old.service_tags}
        return check_size(replace(check, node=old.node, output=told.output, **label)) - check_size(old)
    if host is not None and (service is None or service.id != check.service_id):
        service = host.services.get(check.service_id)
    return check_size(check) + (0 if service is None else label_size(service.name, service.tags))


def _register(state: State, command: Register) -> int:
    host, service, kept = state.catalog.host(command.node_name), command.service, set(command.keep_status)
    growth = sum(_check(host, one, service, keep_status=one.id in kept) for one in command.checks)
    growth += 0 if command.node is None else _node(host, command.node)
    return growth + (0 if service is None else _service(host, service))


def _check_update(state: State, command: CheckUpdate) -> int:
    host = state.catalog.host(command.node)
    old = None if host is None else host.checks.get(command.check_id)
    if old is None:
        return 0
    before = max(HEALTH_BYTES, text_size(old.status) + text_size(old.output))
    return text_size(command.status) + text_size(command.output) - before


def _transaction(state: State, command: Transaction) -> int:
    """Count only operations that add something: the same record may be named many times."""
    services = [step.service for step in command.operations if step.service is not None]
    # A check may get the tags of any service that the transaction sets.
    widest = max(services, key=lambda one: label_size(one.name, one.tags), default=None)
    storing = (step for step in command.operations if step.verb in _STORING_VERBS)
    return sum(max(0, _operation(state, step, widest)) for step in storing)


def _operation(state: State, step: TxnOperation, widest: Service | None) -> int:
    if step.kv is not None:
        return _key(state, step.kv)
    if step.node is not None:
        return _node(state.catalog.host(step.node.name), step.node)
    if step.service is not None:
        return _service(state.catalog.host(step.service.node), step.service)
    if step.check is not None:
        return _check(state.catalog.host(step.check.node), step.check, widest)
    return 0


def _replacing(new: object, old: object) -> int:
    return record_size(new) - (0 if old is None else record_size(old))


def _coordinates(state: State, command: cluster_commands.CoordinatesUpdate) -> int:
    places = state.coordinates.places
    return sum(_replacing(row, places.get((fold(row.node), row.segment))) for row in command.coordinates)


_GROWTH: Final[dict[type, Callable[[State, Any], int]]] = {
    KVSet: _key,
    KVLock: _key,
    KVUnlock: _key,
    Register: _register,
    CheckUpdate: _check_update,
    Transaction: _transaction,
    SessionCreate: lambda state, put: record_size(put.session),
    QueryPut: lambda state, put: _replacing(put.query, state.prepared.queries.get(put.query.id)),
    cluster_commands.CoordinatesUpdate: _coordinates,
    cluster_commands.ConfigSet: lambda state, put: _replacing(
        put.entry, state.config.get(put.entry.kind, put.entry.name)
    ),
    acl_commands.TokenPut: lambda state, put: _replacing(put.token, state.acl.tokens.get(put.token.accessor)),
    acl_commands.PolicyPut: lambda state, put: _replacing(put.policy, state.acl.policies.get(put.policy.id)),
    acl_commands.RolePut: lambda state, put: _replacing(put.role, state.acl.roles.get(put.role.id)),
    login_commands.Login: lambda state, put: record_size(put.token),
    login_commands.AuthMethodPut: lambda state, put: _replacing(
        put.method, state.acl.logins.methods.get(put.method.name)
    ),
    login_commands.BindingRulePut: lambda state, put: _replacing(
        put.rule, state.acl.logins.rules.get(put.rule.id)
    ),
}
# Commands that remove or move records, or change something of a fixed size. A restore replaces the state; its size is
# checked before it begins.
NEVER_GROW: Final = frozenset(
    {KVDelete, KVDeleteTree, Deregister, Rehome, QueryDelete}
    | {SessionDestroy, SessionsKeep, SessionExpire, LockDelaysEnd}
    | {acl_commands.TokenDelete, acl_commands.PolicyDelete, acl_commands.RoleDelete}
    | {acl_commands.AclModeSet, acl_commands.AclBootstrap}
    | {login_commands.AuthMethodDelete, login_commands.BindingRuleDelete}
    | {cluster_commands.FireEvent, cluster_commands.ConfigDelete}
    | {cluster_commands.AutopilotSet, cluster_commands.LevelRaise}
    | {cluster_commands.RestoreBegin, cluster_commands.RestoreChunk}
    | {cluster_commands.RestoreCommit, cluster_commands.RestoreAbandon}
)
MAY_GROW: Final = frozenset(_GROWTH)
