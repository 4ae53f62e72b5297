"""Mutants that break elections, leases and linearizable reads."""

from collections.abc import Callable
from typing import Any

from raftreg.consensus.cluster.bootstrap import Bootstrap
from raftreg.consensus.core import syncobj
from raftreg.consensus.core.disk_health import DiskHealth
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.progress import Progress
from raftreg.consensus.core.read_index import ReadIndex
from raftreg.consensus.core.replication import Replication
from raftreg.consensus.core.syncobj import SyncObjCore
from raftreg.consensus.members import Members
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches


@mutant("reads-without-quorum", "partition")
def _reads_without_quorum(patches: Patches) -> None:
    """A leader serves reads without confirming its leadership."""

    def ask(reads: ReadIndex, callback: Callable[[int | None], None], confirm: bool) -> None:
        callback(reads.member.commit_index if reads.member.leading else None)

    patches.put(ReadIndex, "ask", ask)
    patches.put(ReadIndex, "lease_holds", lambda reads: reads.member.settled)


@mutant("reads-before-first-commit", "unsaid")
def _reads_before_first_commit(patches: Patches) -> None:
    """A new leader serves reads before it has committed an entry in its term."""
    patches.put(Member, "settled", property(lambda member: member.leading))


@mutant("lease-through-pause", "pause")
def _lease_through_pause(patches: Patches) -> None:
    """The lease is measured on a clock that stops while the machine is suspended."""

    def lease_holds(reads: ReadIndex) -> bool:
        member = reads.member
        progress = reads.progress
        if progress.lease_distrusted or not member.settled:
            return False
        ahead = member.now() - syncobj.monotonic()
        behind = ahead - reads.__dict__.setdefault("_ahead", ahead)
        return bool(member.now() - behind < progress.quorum_stamp() / 1e6 + member.timing.lease_s * 0.8)

    patches.put(ReadIndex, "lease_holds", lease_holds)


@mutant("lease-ignored", "deaf")
def _lease_ignored(patches: Patches) -> None:
    """A follower that loses its connection to the leader votes at once, ignoring the leader's lease."""
    original = Election.peer_down

    def peer_down(election: Election, member: str) -> None:
        original(election, member)
        if election.leader_lost:
            election.deadline = min(election.deadline, election.member.now() + 0.001)

    def sticky(election: Election) -> bool:
        waited = election.member.now() - election.leader_contact
        return not election.leader_lost and waited < election.member.timing.election_min_s

    patches.put(Election, "peer_down", peer_down)
    patches.put(Election, "sticky", sticky)


@mutant("double-votes", "duplicates")
def _double_votes(patches: Patches) -> None:
    """A vote that arrives twice counts twice."""
    original = Replication.on_vote_granted

    def on_vote_granted(replication: Replication, peer: str, message: list[Any]) -> None:
        replication.votes.clear()
        original(replication, peer, message)

    patches.put(Replication, "on_vote_granted", on_vote_granted)


@mutant("no-stickiness", "flap")
def _no_stickiness(patches: Patches) -> None:
    """Members vote despite recent contact with their leader, which invalidates its lease."""
    patches.put(Election, "sticky", lambda election: False)
    patches.put(Election, "heard_leader", _heard_without_timer_reset)


def _heard_without_timer_reset(election: Election) -> None:
    election.leader_contact = election.member.now()
    election.leader_lost = False


@mutant("lease-after-hand-over", "deaf")
def _lease_after_hand_over(patches: Patches) -> None:
    """A leader keeps trusting its lease during a leadership transfer, whose election ignores the lease."""
    patches.put(Progress, "lease_distrusted", property(lambda progress: False, lambda progress, _: None))


@mutant("no-check-quorum", "deaf-leader")
def _no_check_quorum(patches: Patches) -> None:
    """A leader that has lost contact with a quorum does not step down."""
    original = SyncObjCore.__init__

    def init(core: SyncObjCore, *what: Any, **settings: Any) -> None:
        original(core, *what, **{**settings, "quorum_timeout_s": 30.0})

    patches.put(SyncObjCore, "__init__", init)


@mutant("hung-disk-leads-on", "hung")
def _hung_disk_leads_on(patches: Patches) -> None:
    """A leader whose disk hangs does not transfer leadership."""
    patches.put(DiskHealth, "hangs", False)


@mutant("full-disk-leads-on", "full-disk")
def _full_disk_leads_on(patches: Patches) -> None:
    """A leader whose disk is full does not transfer leadership."""
    patches.put(RaftRunner, "_disk_filled", lambda runner, full: setattr(runner, "disk_full", full))


@mutant("promise-not-repeated", "started-within-lease")
def _lease_lost_on_restart(patches: Patches) -> None:
    """A restarted member votes at once, ignoring the lease that it granted before the restart."""
    original = Election.__init__

    def init(election: Election, *parts: Any) -> None:
        original(election, *parts)
        election.leader_contact = float("-inf")

    patches.put(Election, "__init__", init)


@mutant("no-pre-vote", "lasting")
def _no_pre_vote(patches: Patches) -> None:
    """A member that hears no leader campaigns without a pre-vote."""

    def count(election: Election) -> None:
        election.granted = None
        election.member.start_election()
        election.member.want_tick()

    patches.put(Election, "_count_prevotes", count)


@mutant("vote-not-waited-for", "slower-than-elections")
def _vote_not_waited_for(patches: Patches) -> None:
    """A member whose vote is still being synced campaigns again in a new term, which voids that vote."""
    patches.put(Election, "voted", lambda election: None)


@mutant("slow-disks-keep-quiet", "slower-than-heartbeats")
def _slow_disks_keep_quiet(patches: Patches) -> None:
    """A follower with a slow disk sends nothing to its leader, which considers it down."""
    patches.put(DiskHealth, "is_slow", False)


@mutant("campaign-goes-on", "crossing")
def _campaign_goes_on(patches: Patches) -> None:
    """A pre-vote is not cancelled when the leader is heard from."""

    def heard_leader(election: Election) -> None:
        election.leader_contact = election.member.now()
        election.leader_lost = False
        election._tries = 0
        election._reset_timer()

    patches.put(Election, "heard_leader", heard_leader)


@mutant("vote-in-memory", "power")
def _vote_in_memory(patches: Patches) -> None:
    """The term and vote are not persisted."""

    def set_current_term(journal: RaftLog, term: int, vote: str | None) -> None:
        journal._term = term
        journal._vote = vote

    patches.put(RaftLog, "setCurrentTerm", set_current_term)


@mutant("cluster-without-all", "bootstrap")
def _cluster_without_all(patches: Patches) -> None:
    """The cluster bootstraps with only a majority of its initial members present."""

    def genesis(bootstrap: Bootstrap) -> bytes | None:
        first = bootstrap.name == min([bootstrap.name, *bootstrap.others.values()])
        ids = sorted(bootstrap._empty_peers.values())
        if not first or bootstrap._cluster_exists or 2 * len(ids) < len(bootstrap.others):
            return None
        return Members.genesis([bootstrap.member_id, *ids]).encode()

    patches.put(Bootstrap, "genesis", genesis)
