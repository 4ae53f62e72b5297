"""Whether the health of a pod is known. Its check keeps the last status when the Kubernetes sync stops."""

from raftreg.model import Check, Service
from raftreg.model.kubernetes import (
    CLUSTER_META,
    NAMESPACE_META,
    SERVICE_META,
    WITHDRAWALS_WORK,
    lock_key,
    node_name,
)
from raftreg.runtime import SYNC_SERVICE
from raftreg.state.catalog import Catalog
from raftreg.state.changes import fold
from raftreg.state.instance_lookup import services_called
from raftreg.state.tables import StateTables


def has_failed_sync(catalog: Catalog, service: Service) -> bool:
    """Return whether the instance is a pod, and its sync may be unable to report its failure."""
    if _scope_of(service) is None:
        return False
    for _, sync in services_called(catalog, f"{SYNC_SERVICE}-{service.node}"):
        checks = catalog.hosts[fold(sync.node)].checks_of(sync.id)
        # Other checks, such as a member's absence, say nothing about the sync.
        if any(check.probe is not None and _withdraws_pods(check) for check in checks):
            return False
    return True


def _withdraws_pods(check: Check) -> bool:
    # When the TTL expires, the output begins with that fact instead.
    return check.status != "critical" or check.output.startswith(WITHDRAWALS_WORK)


def has_stopped_sync(state: StateTables, service: Service) -> bool:
    """Return whether the instance is a pod, and no replica of its sync holds the lock.

    This shows sooner than the check does, but also during each handover between replicas.
    """
    scope = _scope_of(service)
    if scope is None:
        return False
    lock = state.kv.get(lock_key(*scope))
    return lock is None or lock.session is None


def _scope_of(service: Service) -> tuple[str, str] | None:
    """Return the cluster and namespace of a pod that a sync registered, or None for any other instance."""
    if not service.meta or SERVICE_META not in service.meta:
        return None
    scope = service.meta.get(CLUSTER_META, ""), service.meta.get(NAMESPACE_META, "")
    return scope if service.node == node_name(*scope) else None
