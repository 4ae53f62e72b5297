"""Mutants that let a cluster keep two histories, or that halt the wrong nodes."""

from raftreg.consensus.cluster import succession
from raftreg.consensus.cluster.cluster_peers import ClusterPeers
from raftreg.consensus.cluster.identity import DataDir
from raftreg.consensus.cluster.peer_histories import PeerHistories
from raftreg.consensus.core.commit_records import CommitRecords
from raftreg.consensus.core.member import Member
from raftreg.consensus.storage import history
from raftreg.errors import Diverged
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches


@mutant("successor-ignored", "old-members-return")
def _successor_ignored(patches: Patches) -> None:
    """A recovered node rejects the old members like those of any other cluster."""
    patches.put(succession, "predecessor_rejection", lambda identity, hello: None)


@mutant("halt-forgotten", "old-members-return")
def _halt_forgotten(patches: Patches) -> None:
    """A node that has halted serves again after a restart."""
    patches.put(DataDir, "halt", lambda data_dir, reason: None)


@mutant("predecessors-not-shared", "successor-moves")
def _predecessors_not_shared(patches: Patches) -> None:
    """Only the recovered node knows which cluster it has replaced."""
    patches.put(ClusterPeers, "_learn_predecessors", lambda peers, hello: None)


@mutant("successor-at-any-address", "drill")
def _successor_at_any_address(patches: Patches) -> None:
    """A member retires for a recovered copy that is at no member's address."""
    patches.put(ClusterPeers, "is_member_address", lambda peers, address: True)


@mutant("spared-cluster-ignored", "mistaken-recovery")
def _spared_cluster_ignored(patches: Patches) -> None:
    """A node that was recovered by mistake serves beside its old cluster."""
    patches.put(succession, "check_spared_cluster", lambda identity, members, hello: None)


@mutant("commit-not-recorded", "majority-rolled-back")
def _commit_not_recorded(patches: Patches) -> None:
    """A restarted node does not know which of its entries are committed."""
    patches.put(CommitRecords, "write", lambda records: None)


@mutant("leader-always-trusted", "majority-rolled-back")
def _leader_always_trusted(patches: Patches) -> None:
    """A node does not halt when its leader's log conflicts with committed entries."""
    patches.put(Member, "check_leader_entry", lambda member, index, term: None)


@mutant("only-terms-compared", "majority-rolled-back")
def _only_terms_compared(patches: Patches) -> None:
    """Entries with equal index and term count as equal."""
    patches.put(history, "crc32c", lambda data, checksum: 0)


@mutant("history-not-in-snapshots", "snapshots")
def _history_not_in_snapshots(patches: Patches) -> None:
    """The running checksum begins again after a snapshot is loaded."""
    patches.put(history.History, "summary_at", lambda self, index, term: None)


@mutant("histories-compared-once", "term-used-twice")
def _compared_once(patches: Patches) -> None:
    """Nodes compare their histories only when they connect."""
    patches.put(PeerHistories, "report_to_all", lambda histories: None)


@mutant("histories-compared-late", "majority-rolled-back")
def _compared_late(patches: Patches) -> None:
    """Nodes exchange Raft messages before they have compared their histories."""

    def met(histories: PeerHistories, peer: str) -> None:
        histories._differs[peer] = False

    patches.put(PeerHistories, "met", met)


@mutant("follower-ahead-of-leader", "majority-rolled-back")
def _follower_ahead_of_leader(patches: Patches) -> None:
    """A leader accepts a follower that has committed more entries of its term than it has created."""
    patches.put(PeerHistories, "_is_beyond_leader", lambda histories, point: False)


@mutant("minority-halts-majority", "majority-rolled-back")
def _minority_halts_majority(patches: Patches) -> None:
    """A node halts as soon as one peer differs."""

    def halt(histories: PeerHistories) -> None:
        raise Diverged("A peer differs.")

    patches.put(PeerHistories, "_halt_if_outvoted", halt)
