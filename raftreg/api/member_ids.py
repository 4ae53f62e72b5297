"""Maps Raft members to the node UUIDs and role names that the API reports."""

from raftreg.api.context import ApiContext
from raftreg.model import SERVER_SERVICE, node_id_of
from raftreg.registry import PeerStatus, PendingNodeStatus
from raftreg.state.queries import ServiceNodes


def node_ids(context: ApiContext) -> dict[str, str]:
    """Return the UUIDs of the members that are in the catalog, by lowercase name."""
    rows = context.registry.whole.local(ServiceNodes(SERVER_SERVICE)).value
    return {node.name.lower(): node.id for node, _ in rows if node.id} | {
        context.node_name.lower(): context.node_id
    }


def member_uuid(context: ApiContext, member: PeerStatus | PendingNodeStatus) -> str:
    """Return a member's UUID, or its ID if it has none. The UUID is the incarnation, so wiping a node changes it."""
    if member.id == context.registry.consensus.status().id:
        return context.node_id
    return node_id_of(member.id) or member.id


def role_of(peer: PeerStatus) -> str:
    """Return voter, learner (becomes a voter once it has caught up) or standby (stays a learner)."""
    if peer.voter:
        return "voter"
    return "standby" if peer.standby else "learner"


def rounded(seconds: float | None) -> float | None:
    """Round seconds to three decimals."""
    return None if seconds is None else round(seconds, 3)
