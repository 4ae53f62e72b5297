"""Recognizes the writes with which a Kubernetes sync resumes its work. Without them, it could not remove dead pods.

Other clients can send the same writes, so each sync gets only one key, one instance and a few sessions.
"""

from typing import Final

from raftreg.model.kubernetes import CLUSTER_META, LOCK_PREFIX, NAMESPACE_META, lock_key, node_name
from raftreg.registry.quota.growth import growth_of
from raftreg.runtime import SYNC_SERVICE
from raftreg.state import State
from raftreg.state.commands import Command, Register, SessionCreate, Transaction
from raftreg.state.configuration.ruled_writes import unwrapped
from raftreg.state.instance_lookup import services_called

_GROWTH_MAX: Final = 8192  # bytes; more than any of the sync's own records takes
_SESSIONS_MAX: Final = 16  # one per replica, and those of killed replicas until they expire


def resumes_sync(state: State, command: Command) -> bool:
    """Return whether the command creates the session, the lock or the check of a sync whose catalog node exists."""
    return _is_needed_by_sync(state, unwrapped(command)) and growth_of(state, command) <= _GROWTH_MAX


def _is_needed_by_sync(state: State, command: Command) -> bool:
    match command:
        # A lock names its session after its key.
        case SessionCreate(session=session) if session.ttl_s and _is_sync_lock(state, session.name):
            existing = sum(one.name == session.name for one in state.sessions.sessions.values())
            return existing < _SESSIONS_MAX
        case Transaction(operations=(check, lock)) if check.verb.startswith("check-") and lock.verb == "lock":
            return lock.kv is not None and _is_sync_lock(state, lock.kv.key)
        case Register(service=service) if service is not None and service.name == SYNC_SERVICE:
            scope = _scope_of(state, service.id.removeprefix(f"{SYNC_SERVICE}-"))
            if scope is None or service.id != f"{SYNC_SERVICE}-{node_name(*scope)}":
                return False
            return not services_called(state.catalog, service.id)
    return False


def _is_sync_lock(state: State, key: str) -> bool:
    cluster, _, namespace = key.removeprefix(LOCK_PREFIX).partition("/")
    scope = _scope_of(state, node_name(cluster, namespace))
    return scope is not None and key == lock_key(*scope)


def _scope_of(state: State, node: str) -> tuple[str, str] | None:
    """Return the cluster and namespace of the sync that created this catalog node, if any."""
    host = state.catalog.host(node)
    meta = None if host is None else host.node.meta
    if not meta or CLUSTER_META not in meta or NAMESPACE_META not in meta:
        return None
    return meta[CLUSTER_META], meta[NAMESPACE_META]
