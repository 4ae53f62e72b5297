"""The names by which the nodes recognize what `raftreg kubernetes sync` writes."""

from typing import Final

# Keys in the metadata of a pod's instance.
CLUSTER_META: Final = "kubernetes-cluster"
NAMESPACE_META: Final = "kubernetes-namespace"
SERVICE_META: Final = "kubernetes-service"

LOCK_PREFIX: Final = "raftreg/kubernetes/"
# Begins the output of a critical sync whose passing pods can still be trusted. Nodes compare it, so never reword it.
WITHDRAWALS_WORK: Final = "Failed pods are still removed from lookups."


def node_name(cluster: str, namespace: str) -> str:
    """Return the catalog node of the pods."""
    return f"{cluster}-{namespace}"


def lock_key(cluster: str, namespace: str) -> str:
    """Return the lock that the active replica holds."""
    return f"{LOCK_PREFIX}{cluster}/{namespace}"
