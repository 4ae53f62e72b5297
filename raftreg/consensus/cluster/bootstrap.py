"""Decides how a cluster is bootstrapped and which peers a node accepts, from their hellos and without IO.

A node accepts every process that holds the cluster key and belongs to no other cluster: it is a member or may become
one. A process that is in no configuration is a pending node. It receives the genesis and the member list, and waits for
an operator to add it. So a member that lost its disk is accepted too: it has its old name, but a new ID that has never
voted or acknowledged an entry.

A node without a cluster ID does not run Raft. The node whose name sorts first in `--peers` creates the genesis, the
initial configuration, from the IDs of the listed peers. It does so only while all of them are connected and report that
they have no cluster either. So two wiped nodes out of three cannot form a second cluster, because the third is not
empty. All other nodes receive the genesis and store it.
"""

import asyncio
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from raftreg.clock import Clock
from raftreg.consensus.cluster.identity import is_unused, open_data_dir, waits_for_a_cluster
from raftreg.consensus.members import Members, name_of, same_name
from raftreg.consensus.storage.disk import Disk, RealDisk
from raftreg.consensus.storage.ownership import return_to_owner
from raftreg.errors import StartRefused

NOT_ADMITTED = "not admitted: "
"""The beginning of every refusal that waiting does not end: an operator must mend its cause."""

FORGETFUL = NOT_ADMITTED + "forgetful: "
"""The beginning of a refusal that ends the process at once: it runs on a copy of a data directory."""

PENDING_NODES_MAX = 16  # pending nodes that may be connected to one node


class PeerIdentity(Protocol):
    """The fields of a hello that matter here."""

    @property
    def cluster_id(self) -> str | None:
        """The peer's cluster ID, or None if it has none yet."""

    @property
    def name(self) -> str: ...

    @property
    def member_id(self) -> str:
        """The id, name.incarnation."""


class Bootstrap:
    """Tracks the peers without a cluster at the first start, and creates the genesis if this node sorts first."""

    def __init__(self, name: str, member_id: str, peers: Iterable[str]) -> None:
        self.name = name
        self.member_id = member_id
        names = {peer.lower(): peer for peer in peers}
        self.named = names.pop(name.lower(), None) is not None  # otherwise this node only waits for a genesis
        self.others = names  # lower-case name -> name as configured
        # Connected peers without a cluster: lower-case name -> member ID.
        self._empty_peers: dict[str, str] = {}
        self._cluster_exists = False

    def met(self, hello: PeerIdentity) -> None:
        """Record a peer that has just connected."""
        if hello.cluster_id is not None:
            self._cluster_exists = True
        else:
            self._empty_peers[hello.name.lower()] = hello.member_id

    def lost(self, member_id: str) -> None:
        """Forget a peer whose connection is gone. It has to say hello again."""
        self._empty_peers = {name: peer for name, peer in self._empty_peers.items() if peer != member_id}

    @property
    def missing(self) -> list[str]:
        """The names of the peers that this node waits for."""
        return sorted(peer for name, peer in self.others.items() if name not in self._empty_peers)

    def genesis(self) -> bytes | None:
        """Return the genesis entry if this node should create it now, else None."""
        own = self.name.lower()
        first = self.named and own == min([own, *self.others])
        if not first or self._cluster_exists or self.missing:
            return None
        ids = [self._empty_peers[name] for name in self.others]
        return Members.genesis([self.member_id, *ids]).encode()


def refusal_without_cluster(own_name: str, peers: Iterable[str], hello: PeerIdentity) -> str | None:
    """Return why a node without a cluster rejects a peer, or None if it accepts the peer.

    `peers` names the nodes that it would form a cluster with. It is empty if the node only waits for a genesis.
    """
    names = list(peers)
    if names and not any(same_name(hello.name, name) for name in names):
        if hello.cluster_id is not None:  # The peer belongs to a cluster, so it must not exit over this.
            return (
                f"{own_name} has an empty data directory, and {hello.name} is not in its `--peers`. Start "
                f"{own_name} with `--join HOST:PORT` instead."
            )
        return (
            f"{NOT_ADMITTED}{hello.name} is not in the `--peers` of {own_name}, and neither has a cluster "
            "yet. Add it to that list, correct its `--node`, or join a cluster member instead."
        )
    if not names and hello.cluster_id is None:
        return (
            f"Neither {own_name} nor {hello.name} has a cluster yet. Pass the address of a cluster member to "
            "`--join`."
        )
    return None


def refusal(cluster_id: str, own_name: str, hello: PeerIdentity) -> str | None:
    """Return why a cluster member rejects a peer, or None if it accepts the peer. The peer logs the message too."""
    if hello.cluster_id is not None and hello.cluster_id != cluster_id:
        return (
            f"{NOT_ADMITTED}{hello.name} has the data of cluster {hello.cluster_id}, but {own_name} is in "
            f"cluster {cluster_id}. Check `--data-dir`, `--peers` and `--join` on both nodes. If one "
            "cluster was created by `raftreg recover`, keep its data, and start the other node with an "
            "empty directory."
        )
    return None


def pending_node_rejection(
    hello: PeerIdentity, connected: Collection[str], known: Collection[str]
) -> str | None:
    """Return why a cluster member rejects a pending node, or None if it accepts the node.

    A rejected node keeps retrying. `connected` has the IDs of the connected processes and of this node, `known` the IDs
    in the configurations.
    """
    others = [member for member in connected if member != hello.member_id]
    same = [member for member in others if same_name(name_of(member), hello.name)]
    if same:
        return (
            f"{same[0]} is still running, and {hello.member_id} has the same name. Stop the old process, "
            "or choose another `--node`."
        )
    if sum(member not in known for member in others) >= PENDING_NODES_MAX:
        return (
            f"{PENDING_NODES_MAX} nodes are already waiting to be added to the cluster. Add or stop some of "
            "them."
        )
    return None


def what_to_run(name: str, member_id: str, members: Collection[str]) -> str:
    """Return the command that adds a pending node to these members."""
    is_member = any(same_name(name_of(member), name) for member in members if member != member_id)
    return f"raftreg operator raft {'replace' if is_member else 'add'} {name}"


def check_unused(path: Path, disk: Disk) -> None:
    """Raise StartRefused unless a new cluster may be created in this directory."""
    if not is_unused(path, disk) and not waits_for_a_cluster(path, disk):
        raise StartRefused(
            f"{path} is not empty, and a new cluster needs an empty directory. If a node has run there, "
            "start that node instead."
        )


def found_cluster(path: Path, name: str, address: str, clock: Clock) -> str:
    """Initialize an empty directory so that node `name` at `address` is the only voter of a new cluster. Blocks.

    This is a command rather than a setting because a setting persists: a first node that lost its disk would create a
    second cluster. The directory may belong to a node that never had a cluster, since that node has never voted.
    Returns the cluster ID. Raises StartRefused with a one-line remedy.
    """
    check_unused(path, RealDisk())
    data_dir = open_data_dir(path, name, clock)
    data_dir.identity = replace(data_dir.identity, starts=0)  # No process has been active yet.
    members = Members.genesis([data_dir.identity.member_id])
    members = members.with_addresses({data_dir.identity.member_id: address})
    try:
        data_dir.save_genesis(members.encode(), members.cluster_id)
    finally:
        asyncio.run(data_dir.close())
        return_to_owner(path)
    return members.cluster_id
