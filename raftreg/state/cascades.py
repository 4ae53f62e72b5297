"""Estimates the work that a small catalog command causes on records that it does not name.

All commands of a log entry are applied in one event loop iteration. Counting this work keeps hundreds of expensive
commands, such as changes to a node with thousands of services, from sharing one entry.
"""

from collections.abc import Iterator
from typing import Final

from raftreg.errors import NewerFormat
from raftreg.model import Check, Node, Service
from raftreg.model.instances import host_of
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.commands import CheckUpdate, Command, Deregister, Register, Transaction, TxnOperation
from raftreg.state.configuration.history import DELETED_MAX, HistoryTrim
from raftreg.state.configuration.rollouts import RolloutEnd
from raftreg.state.configuration.ruled_writes import RuledWrite, targets_of
from raftreg.state.configuration.rules import RuleDelete
from raftreg.state.host import NODE_LEVEL, Host
from raftreg.state.wire import decode_request, kind_of

_KINDS: Final = frozenset(
    {Register, Deregister, CheckUpdate, Transaction, RuledWrite, RolloutEnd, RuleDelete, HistoryTrim}
)
_EXAMINED_BYTES_MAX: Final = 4096  # Only a few larger commands fit into one entry anyway.
# In the unit of `commands.effort`: for changing a record, and for raising the index of a service.
_RECORD_EFFORT = 128
_INDEX_EFFORT = 4
_INHERITING_EFFORT = 32  # for passing a host check on to an instance
_BATCH_RECORDS: Final = 32  # that one step of a large node's removal takes


def cascade_effort(catalog: Catalog, data: bytes) -> int:
    """Return the effort of an encoded request, beyond what its size shows."""
    if len(data) > _EXAMINED_BYTES_MAX or kind_of(data) not in _KINDS:
        return 0
    try:
        command = decode_request(data).command
    except (ValueError, NewerFormat):
        return 0  # The error is reported when the request is applied.
    return command_effort(catalog, command)


def command_effort(catalog: Catalog, command: Command) -> int:
    """Like `cascade_effort`, for a decoded command."""
    if type(command) not in _KINDS:
        return 0
    if address := _changed_host(catalog, command):
        return _INHERITING_EFFORT * len(catalog.host_index.instances(address))
    match command:
        case Register():
            host = catalog.host(command.node_name)
            effort = 0 if command.node is None else _set_node_effort(catalog, host, command.node)
            if host is not None and command.service is not None:
                effort += _set_service_effort(host, command.service)
            return effort + max((_set_check_effort(host, check) for check in command.checks), default=0)
        case Deregister():
            return _removal_effort(catalog.host(command.node), command.service_id, command.check_id)
        case CheckUpdate():
            return _removal_effort(catalog.host(command.node), None, command.check_id)
        case Transaction():
            return sum(_operation_effort(catalog, step) for step in command.operations if step.kv is None)
        case RuledWrite(set=None):
            names, prefixes = targets_of(command.command)
            versions = len(names) + (DELETED_MAX if prefixes else 0)
            return _RECORD_EFFORT * versions + command_effort(catalog, command.command)
        case HistoryTrim():
            return _RECORD_EFFORT * len(command.keys)
        case RolloutEnd() | RuleDelete():
            return _RECORD_EFFORT * DELETED_MAX
    return 0


def _changed_host(catalog: Catalog, command: Command) -> str:
    """Return the address of the host whose host check the command changes, or ""."""
    match command:
        case Register(checks=[check]):
            return host_of(check)
        case CheckUpdate() | Deregister(service_id=None):
            host = catalog.host(command.node)
            if host is not None and command.check_id in host.host_checks:
                return host_of(host.host_checks[command.check_id])
    return ""


def _operation_effort(catalog: Catalog, step: TxnOperation) -> int:
    if step.node is not None:
        host = catalog.host(step.node.name)
        if step.verb.startswith("delete"):
            return _removal_effort(host)
        return _set_node_effort(catalog, host, step.node)
    if step.service is not None:
        return _removal_effort(catalog.host(step.service.node), step.service.id)
    return 0 if step.check is None else _set_check_effort(catalog.host(step.check.node), step.check)


def _removal_effort(host: Host | None, service_id: str | None = None, check_id: str | None = None) -> int:
    """Return the effort of removing a service, else a check, else the node."""
    if host is None:
        return 0
    if service_id:
        return _RECORD_EFFORT * len(host.checks_of(service_id))
    if check_id:
        check = host.checks.get(check_id)
        is_node_check = check is not None and check.service_id == NODE_LEVEL
        return _INDEX_EFFORT * len(host.services) if is_node_check else 0
    return _RECORD_EFFORT * _records(host)


def _set_node_effort(catalog: Catalog, host: Host | None, node: Node) -> int:
    rename_effort = _removal_effort(_renamed_node(catalog, node))
    if host is None:
        return rename_effort
    old = host.node
    is_same = (node.id or old.id, node.address, node.tagged_addresses, node.meta, node.extra) == (
        old.id, old.address, old.tagged_addresses, old.meta, old.extra,
    )  # fmt: skip
    return rename_effort + (0 if is_same else _INDEX_EFFORT * len(host.services))


def _set_service_effort(host: Host, service: Service) -> int:
    old = host.services.get(service.id)
    if old is None or (old.name, old.tags) == (service.name, service.tags):
        return 0
    return _RECORD_EFFORT * len(host.checks_of(service.id))


def _set_check_effort(host: Host | None, check: Check) -> int:
    return _INDEX_EFFORT * len(host.services) if host is not None and check.service_id == NODE_LEVEL else 0


def cascaded_records(catalog: Catalog, command: Register | Transaction) -> int:
    """Return how many services and checks the command would remove or rewrite without naming them."""
    if isinstance(command, Register):
        return 0 if command.node is None else _records(_renamed_node(catalog, command.node))
    counts: dict[tuple[str, str | None], int] = {}  # by node and service
    for step in command.operations:
        if step.verb == "get" or step.kv is not None:
            continue
        deletes = step.verb.startswith("delete")
        if step.node is not None:
            host = catalog.host(step.node.name) if deletes else _renamed_node(catalog, step.node)
            if host is not None:
                counts[host.node.name, None] = _records(host)
        elif step.service is not None:
            host = catalog.host(step.service.node)
            if host is not None and step.service.id and (deletes or _set_service_effort(host, step.service)):
                counts[host.node.name, step.service.id] = len(host.checks_of(step.service.id))
    return sum(counts.values())


def removal_batches(host: Host) -> Iterator[Transaction]:
    """Yield transactions that shrink a large node until one command can remove the rest.

    Node checks go last, so that no instance looks healthier than it is.
    """
    steps: list[TxnOperation] = []
    records = 0
    services = host.hold()[1]
    checks = (*host.node_checks, *host.host_checks.values())
    everything: list[Service | Check] = [*services, *checks]
    for record in everything:
        if records >= _BATCH_RECORDS:
            yield Transaction(tuple(steps))
            steps = []
            records = 0
        if isinstance(record, Service):
            steps.append(TxnOperation("delete", service=Service(record.node, record.id, "")))
            records += 1 + len(host.checks_of(record.id))
        else:
            steps.append(TxnOperation("delete", check=Check(record.node, record.id, "")))
            records += 1


def _records(host: Host | None) -> int:
    return 0 if host is None else len(host.services) + len(host.checks)


def _renamed_node(catalog: Catalog, node: Node) -> Host | None:
    """Return the node that has the same ID and another name. Setting `node` removes it."""
    previous = catalog.name_of_id.get(node.id)
    return None if previous is None or previous == fold(node.name) else catalog.hosts.get(previous)
