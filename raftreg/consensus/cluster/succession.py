"""Keeps a cluster and its successor, which `raftreg recover` created, from serving side by side.

An old member halts if it dials the address of a member, and the node there proves that it is the successor.

    * An ordinary cluster never does, because only `recover` names a cluster as a predecessor. The rejection that says
      so is authenticated with the cluster key, for this one connection.
    * A drill on a copy has another address. It may dial the members, but incoming connections are no evidence.
    * If `recover` finds a majority of the old voters running, it spares their cluster and names no predecessor.

The recovered node itself halts if it is still the only voter, and a member of the spared cluster dials it while that
cluster has a leader. The node is then at a member's address, where clients expect the old cluster.
Nobody dials a drill.
"""

import asyncio
from collections.abc import Mapping

from raftreg.consensus.cluster.bootstrap import NOT_ADMITTED
from raftreg.consensus.cluster.identity import Identity
from raftreg.consensus.members import Members
from raftreg.consensus.network.handshake import Hello, accepts_plaintext
from raftreg.errors import Diverged

SUPERSEDED = NOT_ADMITTED + "superseded: "
"""The beginning of the rejection that a successor sends to the members of its predecessor."""

# Keys in `Hello.advertise`. Through the first, nodes that join a successor learn its predecessors.
PREDECESSORS = "predecessors"
HAS_LEADER = "has-leader"
PREDECESSORS_MAX = 8  # Their IDs must fit into one value of a hello.
_PROBE_TIMEOUT_S = 3.0


def predecessor_rejection(identity: Identity, hello: Hello) -> str | None:
    """Return a rejection if the peer belongs to a cluster that this node's cluster has replaced."""
    if hello.cluster_id not in identity.predecessors:
        return None
    return (
        f"{SUPERSEDED}{hello.name} has the data of cluster {hello.cluster_id}, which `raftreg recover` has "
        f"replaced with cluster {identity.cluster_id} on {identity.name}."
    )


def retirement(rejection: str) -> Diverged:
    """Return the error with which an old member halts."""
    return Diverged(
        f"{rejection.removeprefix(SUPERSEDED)} To join the new cluster, move this node's data directory away, and "
        "start the node with `--join`."
    )


def check_spared_cluster(identity: Identity, members: Members, hello: Hello) -> None:
    """Raise Diverged if the peer shows that this node was recovered from a cluster that still works."""
    is_alone = members.voters == {identity.member_id}
    is_from_spared = identity.spared is not None and hello.cluster_id == identity.spared
    if is_alone and is_from_spared and HAS_LEADER in hello.advertise:
        raise Diverged(
            f"`raftreg recover` was run on this node, but {hello.name} reports that the old cluster {identity.spared} "
            "still has a leader. To return to that cluster, move this node's data directory away, start the node "
            f"with `--join`, and run `raftreg operator raft replace {identity.name}`."
        )


async def running_members(addresses: Mapping[str, tuple[str, int]]) -> list[str]:
    """Return the members at whose Raft address a process responds.

    Without the cluster key, which `recover` does not have, nothing more can be learned about that process.
    """
    responses = await asyncio.gather(*map(_responds, addresses.values()))
    return [member for member, responds in zip(addresses, responses, strict=True) if responds]


async def _responds(address: tuple[str, int]) -> bool:
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S):
            # A node replies to the probe or closes the connection. A hung process does neither.
            await accepts_plaintext(address)
    except OSError:
        return False
    return True
