"""Recognizes the writes with which a Kubernetes sync resumes its work. Without them, it could not remove dead pods."""

from typing import Final

from raftreg.model.kubernetes import CLUSTER_META, LOCK_PREFIX, node_name
from raftreg.registry.quota.growth import growth_of
from raftreg.runtime import SYNC_SERVICE
from raftreg.state import State
from raftreg.state.commands import Command, Register, SessionCreate, Transaction
from raftreg.state.configuration.ruled_writes import unwrapped

_GROWTH_MAX: Final = 8192  # bytes; more than any of the sync's own records takes


def resumes_sync(state: State, command: Command) -> bool:
    """Return whether the command creates the session, the lock or the check of a sync whose catalog node exists."""
    host = state.catalog.host(_sync_node(unwrapped(command)))
    if host is None or CLUSTER_META not in (host.node.meta or {}):
        return False
    return growth_of(state, command) <= _GROWTH_MAX


def _sync_node(command: Command) -> str:
    """Return the catalog node of the sync that would send this command, or ""."""
    match command:
        case SessionCreate(session=session) if session.ttl_s:
            # A lock names its session after its key.
            return _node_of_lock(session.name)
        case Transaction(operations=(check, lock)) if check.verb.startswith("check-") and lock.verb == "lock":
            return "" if lock.kv is None else _node_of_lock(lock.kv.key)
        case Register(service=service) if service is not None and service.name == SYNC_SERVICE:
            return service.id.removeprefix(f"{SYNC_SERVICE}-")
    return ""


def _node_of_lock(key: str) -> str:
    if not key.startswith(LOCK_PREFIX):
        return ""
    cluster, _, namespace = key.removeprefix(LOCK_PREFIX).partition("/")
    return node_name(cluster, namespace)
