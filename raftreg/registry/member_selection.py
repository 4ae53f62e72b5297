"""Resolves an operator's request to a membership change, using the leader's status.

A node can be identified by name (case-insensitive), ID (name.incarnation), Raft address, or the UUID in Consul's API.
"""

from collections.abc import Iterable, Sequence
from typing import TypeVar

from raftreg.consensus import ChangeKind, MemberChange, PeerStatus, PendingNodeStatus, Status
from raftreg.consensus.members import goes_by, same_name
from raftreg.errors import Refused
from raftreg.structs import FrozenStruct

SILENT_S = 1.0  # a member that is silent for this long counts as failed
_JOIN_HINT = "Start the node with an empty data directory and `--join ADDRESS-OF-A-MEMBER`."


class NoPendingNode(Refused):
    """The node to add is not connected (yet). Maps to 404."""

    def __init__(self, text: str) -> None:
        super().__init__(404, text)


NodeStatus = PeerStatus | PendingNodeStatus
K = TypeVar("K", PeerStatus, PendingNodeStatus)


class MemberChangeRequest(FrozenStruct, frozen=True):
    """A membership change as the operator requested it. `which` and `by` are names, IDs or addresses.

    For `replace`, `by` is the new node and defaults to the pending node with the same name. `standby` keeps the node a
    learner; if it is None, an added node becomes a voter and a replacement inherits the old member's role. `force`
    allows the change even if one more failure would then lose the quorum.
    """

    kind: ChangeKind
    which: str
    by: str = ""
    standby: bool | None = None
    force: bool = False


def is_called(node: NodeStatus, which: str) -> bool:
    """Return whether `which` is the name, id, UUID or address of the node."""
    return goes_by(which, node.id, node.name, node.address)


def is_silent(peer: PeerStatus, status: Status) -> bool:
    """Return whether a member has been silent for more than SILENT_S, and so counts as failed."""
    if peer.id == status.id:
        return False
    return peer.last_contact_s is None or peer.last_contact_s > SILENT_S


def is_standby(peer: PeerStatus) -> bool:
    """Return whether a member is a permanent learner."""
    return peer.standby and not peer.voter


def is_namesake(status: Status, peer: PeerStatus, stranger: PendingNodeStatus) -> bool:
    """Return whether a pending node has the name of a live member, and so is a duplicate, not a replacement."""
    return peer.connected and not is_silent(peer, status) and same_name(peer.name, stranger.name)


def second_process(stranger: PendingNodeStatus) -> str:
    """Return advice on a pending node that has the name of a live member."""
    where = f" at {stranger.address}" if stranger.address else ""
    return (
        f"{stranger.id}{where} is a second process with the same name. Stop it, or start it with another "
        "`--node`."
    )


def resolve(status: Status, wish: MemberChangeRequest) -> MemberChange:
    """Resolve the request to member IDs. Raises Refused (400, 404, 409) with a suggested fix.

    The change may already be in effect; the leader detects that when it applies it. Adding an existing member does not
    change its role.
    """
    if not wish.which:
        raise Refused(400, "No node was specified. Pass its name, ID or Raft address.")
    members = [peer for peer in status.peers if is_called(peer, wish.which)]
    pending = [node for node in status.strangers if is_called(node, wish.which)]
    match wish.kind:
        case "add":
            return _add(status, wish, members, pending)
        case "promote":
            _reject_pending_nodes(wish, members, pending, "it is not a member yet. Add it first.")
            return MemberChange("promote", _single_match(status, wish.which, members).id)
        case "remove":
            _reject_pending_nodes(wish, members, pending, "it is not a member. Stop its process instead.")
            peer = _single_match(status, wish.which, members)
            if not wish.force:
                _check_removal(status, peer)
            return MemberChange("remove", peer.id)
        case "replace":
            old = _single_match(status, wish.which, members)
            if not wish.force:
                _check_removal(status, old)
            standby = is_standby(old) if wish.standby is None else wish.standby
            return MemberChange("replace", _find_replacement(status, old, wish.by).id, old.id, standby)


def voter_called(status: Status, which: str) -> str:
    """Return the id of the voter with this name, id or address. Raises Refused if no voter has it."""
    peer = _single_match(status, which, [peer for peer in status.peers if is_called(peer, which)])
    if not peer.voter:
        raise Refused(
            409,
            f"{peer.name} is a learner and cannot become the leader. First run `raftreg operator raft promote "
            f"{peer.name}`.",
        )
    return peer.id


def _add(
    status: Status,
    request: MemberChangeRequest,
    members: Sequence[PeerStatus],
    pending: Sequence[PendingNodeStatus],
) -> MemberChange:
    if not pending and members:
        peer = _single_match(status, request.which, members)
        if request.standby and not is_standby(peer):
            role = "a voter" if peer.voter else "a learner that will vote"
            raise Refused(409, f"{peer.name} is {role}. Remove it, then add it with `--standby`.")
        return MemberChange("add", peer.id, standby=is_standby(peer))
    if not pending:
        raise NoPendingNode(
            f'No node "{request.which}" is waiting to be added ({_pending_text(status)}). {_JOIN_HINT}'
        )
    node = _require_one(request.which, pending)
    same_name_peers = [peer for peer in status.peers if peer.name.lower() == node.name.lower()]
    if same_name_peers:
        raise Refused(
            409,
            f"{node.name} is already a member, with another data directory ({same_name_peers[0].id}). If "
            f"that directory is lost, run `raftreg operator raft replace {node.name}`.",
        )
    return MemberChange("add", node.id, standby=bool(request.standby))


def _find_replacement(status: Status, old: PeerStatus, by: str) -> NodeStatus:
    """Return the pending node that replaces `old`."""
    named = by or old.name
    pending = [node for node in status.strangers if is_called(node, named)]
    if pending:
        new = _require_one(named, pending)
        if is_namesake(status, old, new):
            raise Refused(
                409, f"{old.name} is still running, so it cannot be replaced. {second_process(new)}"
            )
        others = [peer for peer in status.peers if same_name(peer.name, new.name) and peer.id != old.id]
        if others:
            raise Refused(
                409,
                f"{new.id} has the same name as the member {others[0].id}. Replace that member instead, "
                "or start the new node with another `--node`.",
            )
        return new
    present = [peer for peer in status.peers if is_called(peer, named) and peer.id != old.id]
    if present:
        raise Refused(
            409,
            f"{present[0].name} is already a member. Once it is a voter, run `raftreg operator raft remove "
            f"{old.name}`.",
        )
    hint = (
        "" if by else f" To use a node with another name, run `raftreg operator raft replace {old.name} NEW`."
    )
    raise NoPendingNode(
        f'No node "{named}" is waiting to replace {old.name} ({_pending_text(status)}). {_JOIN_HINT}{hint}'
    )


def _check_removal(status: Status, peer: PeerStatus) -> None:
    """Reject the removal of a live voter while another is down, since one more failure could lose the quorum."""
    if not peer.voter or is_silent(peer, status):
        return
    dead = [other.name for other in status.peers if other.voter and is_silent(other, status)]
    if not dead:
        return
    remaining = sum(other.voter for other in status.peers) - 1
    if remaining - len(dead) > remaining // 2:
        override = "To accept the risk, pass `--force`."
    else:
        # The consensus layer rejects such a configuration in any case, because it could never be committed.
        override = "Otherwise too few voters would be left to commit the change."
    raise Refused(
        409,
        f"Removing {peer.name} would endanger the quorum, because other voters are down "
        f"({', '.join(dead)}). Remove or replace {dead[0]} first. {override}",
    )


def _reject_pending_nodes(
    request: MemberChangeRequest,
    members: Sequence[PeerStatus],
    pending: Sequence[PendingNodeStatus],
    text: str,
) -> None:
    if pending and not members:
        raise Refused(404, f"Cannot {request.kind} {pending[0].name}: {text}")


def _single_match(status: Status, which: str, found: Sequence[PeerStatus]) -> PeerStatus:
    if not found:
        names = ", ".join(_names(status.peers))
        raise Refused(404, f'There is no member "{which}". The members are {names}.')
    return _require_one(which, found)


def _require_one(which: str, found: Sequence[K]) -> K:
    if len(found) > 1:
        ids = ", ".join(node.id for node in found)
        raise Refused(409, f'"{which}" matches several nodes ({ids}). Pass the ID.')
    return found[0]


def _pending_text(status: Status) -> str:
    names = _names(status.strangers)
    return f"pending: {', '.join(names)}" if names else "none is pending"


def _names(nodes: Iterable[NodeStatus]) -> list[str]:
    return sorted({node.name for node in nodes})
