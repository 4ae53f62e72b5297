"""Rejects commands that are small themselves, but would block the event loop because of the records they refer to."""

from collections.abc import Iterable
from typing import Final

from raftreg.errors import Refused
from raftreg.model import SERF_HEALTH, Check
from raftreg.model.acl import AclRole, AclToken, identity_rules
from raftreg.model.instances import host_of
from raftreg.state import State
from raftreg.state.cascades import cascaded_records
from raftreg.state.catalog import Catalog
from raftreg.state.commands import Command, Register, Transaction
from raftreg.state.features.acl import AclTable, Login, RolePut, TokenPut
from raftreg.state.host import NODE_LEVEL
from raftreg.state.transactions import check_work

CASCADE_MAX: Final = 2048  # services and checks, at about 25 µs each
SERVICE_CHECKS_MAX: Final = 1024
NODE_CHECKS_MAX: Final = 10_000  # node-level checks only
HOST_CHECKS_MAX: Final = 256  # lookups repeat them for each of the host's instances
RULES_BYTES_MAX: Final = 128 * 1024  # of one token or role; they are merged in one event loop iteration
MAINTENANCE: Final = ("_node_maintenance", "_service_maintenance:")  # prefixes of check IDs


def check_limits(state: State, command: Command) -> None:
    """Raise Refused (413) if the command exceeds a limit that depends on the state."""
    match command:
        case Register():
            if command.node is not None and command.node.id:
                _check_cascade(state.catalog, command)
            if command.checks and not command.replace_checks:
                _check_counts(state.catalog, ((command.node_name, check) for check in command.checks))
        case Transaction():
            if all(step.kv is not None for step in command.operations):
                return
            check_work(state.catalog, command)
            _check_cascade(state.catalog, command)
            checks = (step.check for step in command.operations if step.verb in ("set", "cas"))
            _check_counts(state.catalog, ((check.node, check) for check in checks if check is not None))
        case TokenPut() | Login():
            token = command.token
            roles = [state.acl.roles[role] for role in token.roles if role in state.acl.roles]
            _check_rules(state.acl, "token", [token, *roles])
        case RolePut():
            _check_rules(state.acl, "role", [command.role])


def _check_cascade(catalog: Catalog, command: Register | Transaction) -> None:
    count = cascaded_records(catalog, command)
    if count > CASCADE_MAX:
        raise Refused(
            413,
            f"Request too large: it would remove or rewrite {count} services and checks at once (limit: "
            f"{CASCADE_MAX}). Split it, or remove the node with /v1/catalog/deregister first.",
        )


def _check_counts(catalog: Catalog, checks: Iterable[tuple[str, Check]]) -> None:
    """Limit the checks that a service or node accumulates across requests. `checks` are (node name, check)."""
    added: dict[tuple[str, str], int] = {}
    for node, check in checks:
        host = catalog.host(node)
        if host is None or check.id == SERF_HEALTH or check.id.startswith(MAINTENANCE):
            continue
        old = host.checks.get(check.id)
        if old is not None and old.service_id == check.service_id:
            continue
        if len(catalog.host_index.checks.get(host_of(check), ())) >= HOST_CHECKS_MAX:
            raise Refused(
                413, f"Too many checks for one host (limit: {HOST_CHECKS_MAX}). Deregister some first."
            )
        count = added[node, check.service_id] = added.get((node, check.service_id), 0) + 1
        is_node_check = check.service_id == NODE_LEVEL
        limit = NODE_CHECKS_MAX if is_node_check else SERVICE_CHECKS_MAX
        if len(host.checks_of(check.service_id)) + count > limit:
            owner = "node" if is_node_check else "service"
            raise Refused(413, f"Too many checks for one {owner} (limit: {limit}). Deregister some first.")


def _check_rules(acl: AclTable, kind: str, holders: list[AclToken | AclRole]) -> None:
    policies = {policy for holder in holders for policy in holder.policies}
    size = sum(len(acl.policies[policy].rules) for policy in policies if policy in acl.policies)
    for holder in holders:
        size += sum(len(identity_rules(identity)) for identity in holder.identities)
        if size > RULES_BYTES_MAX:
            raise Refused(
                413,
                f"The policies and identities of this {kind} have too many rules in total (limit: "
                f"{RULES_BYTES_MAX} bytes). Use prefix rules, or several tokens.",
            )
