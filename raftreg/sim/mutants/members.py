"""Mutants that break membership changes. Where two safeguards overlap, both are removed.

Those that need a specific order of events, or only hurt liveness temporarily, name a schedule instead of a profile.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from raftreg.consensus import MemberChange
from raftreg.consensus.cluster import cluster_peers as cluster_peers
from raftreg.consensus.cluster import identity, peers
from raftreg.consensus.cluster.admission import Admission
from raftreg.consensus.cluster.bootstrap import NOT_ADMITTED, PeerIdentity, refusal_without_cluster
from raftreg.consensus.cluster.cluster_peers import ClusterPeers
from raftreg.consensus.cluster.seen_starts import SeenStarts
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.member_changes import Committed, MemberChanges
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.core.replication import Replication
from raftreg.consensus.core.syncobj import SyncObjCore
from raftreg.consensus.members import Members
from raftreg.consensus.node import RaftSettings
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.errors import NotLeader, Refused
from raftreg.sim.host import SimulatedHost
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches


@mutant("set-forgotten-at-restart", "members-three")
def _config_not_replayed(patches: Patches) -> None:
    """On restart, a node ignores configuration changes in its log and uses the snapshot's or the initial one."""
    original = RaftLog._replay

    def replay(journal: RaftLog, *records: Any) -> None:
        original(journal, *records)
        del journal._members[0 if journal.base is not None else 1 :]

    patches.put(RaftLog, "_replay", replay)


@mutant("set-not-in-snapshot", "members-few")
def _config_not_in_snapshot(patches: Patches) -> None:
    """A node that installs a snapshot keeps its old configuration."""
    original = Raft._load

    def load(raft: Raft, snapshot: Any, *what: Any, clear: bool) -> None:
        original(raft, replace(snapshot, members_entry=raft.member.log.latest), *what, clear=clear)

    patches.put(Raft, "_load", load)


@mutant("set-not-taken-back", "members-three")
def _config_not_reverted(patches: Patches) -> None:
    """A configuration stays in use after its log entry is truncated."""
    original = RaftLog.deleteEntriesFrom

    def delete_from(journal: RaftLog, position: int) -> None:
        members = list(journal._members)
        original(journal, position)
        journal._members = members
        journal._members_changed()

    patches.put(RaftLog, "deleteEntriesFrom", delete_from)


@mutant("learners-counted", "members-three")
def _learners_counted(patches: Patches) -> None:
    """Acks from learners count towards commits."""
    original = SyncObjCore.use_voters

    def use_voters(core: SyncObjCore, voters: frozenset[str], learners: frozenset[str]) -> None:
        original(core, voters | learners, learners)

    patches.put(SyncObjCore, "use_voters", use_voters)


@mutant("learner-votes-counted", "members-three")
def _learner_votes_counted(patches: Patches) -> None:
    """Learners are sent vote requests, and their votes count."""
    original = Replication.send

    def send(replication: Replication, peer: str, message: dict[str, Any]) -> bool:
        member = replication.member
        if message["type"] == "request_vote":
            for learner in sorted(member.members.learners - {member.id}):
                original(replication, learner, message)
        return original(replication, peer, message)

    def on_vote_granted(replication: Replication, peer: str, message: list[Any]) -> None:
        term = message[1]
        vote = (message[1], peer)
        if term == replication.member.term and vote not in replication.votes:
            replication.votes = {ballot for ballot in replication.votes if ballot[0] == term} | {vote}
            replication.member.deliver(peer, {"type": "response_vote", "term": term})

    patches.put(Replication, "send", send)
    patches.put(Replication, "on_vote_granted", on_vote_granted)


@mutant("learners-campaign", "members-three")
def _learners_campaign(patches: Patches) -> None:
    """A learner that hears no leader campaigns."""
    original = Election.tick

    def tick(election: Election) -> None:
        member = election.member
        real = member.members
        me = {member.id}
        if me <= real.learners:
            member.members = replace(
                real, voters=real.voters | me, learners=real.learners - me, standbys=real.standbys - me
            )
        original(election)
        member.members = real

    patches.put(Election, "tick", tick)


@mutant("leader-writes-itself-out", "leader-goes")
def _leader_writes_itself_out(patches: Patches) -> None:
    """A leader appends a configuration that excludes it, and keeps leading."""
    begin = MemberChanges.begin
    use_members = Raft._use_members

    def begin_anyhow(changes: MemberChanges, change: MemberChange, committed: Committed) -> int:
        member = changes.member
        if change.kind == "promote" or member.id not in (change.member, change.old):
            return begin(changes, change, committed)
        changes._check_can_change()
        members = member.members.step(change)
        changes._check_alive(members)
        return changes.append(members, committed)

    def use_anyhow(raft: Raft) -> None:
        leading = raft.member.leading
        raft.member.leading = False
        use_members(raft)
        raft.member.leading = leading

    patches.put(MemberChanges, "begin", begin_anyhow)
    patches.put(Raft, "_use_members", use_anyhow)


@mutant("two-changes-at-once", "two-at-once")
def _two_changes_at_once(patches: Patches) -> None:
    """A membership change starts before the previous one is committed."""

    def check_moment(changes: MemberChanges) -> None:
        if not changes.member.leading or changes.election.transfer is not None:
            raise NotLeader("this node is not the leader")
        if not changes.member.settled:
            raise Refused(409, "not yet")

    patches.put(MemberChanges, "_check_can_change", check_moment)


@mutant("voters-swapped", "swapped-at-once")
def _voters_swapped(patches: Patches) -> None:
    """The replacement for a voter becomes a voter immediately."""
    original = Members.step

    def step(members: Members, change: MemberChange) -> Members:
        after = original(members, change)
        if change.kind == "replace" and change.old in members.voters:
            one = {change.member}
            return replace(after, voters=after.voters | one, learners=after.learners - one)
        return after

    patches.put(Members, "step", step)


@mutant("change-before-first-commit", "flaw-of-2015")
def _change_before_first_commit(patches: Patches) -> None:
    """A leader that has committed nothing in its own term changes the members."""

    def check_moment(changes: MemberChanges) -> None:
        if not changes.member.leading:
            raise NotLeader("this node is not the leader")

    patches.put(MemberChanges, "_check_can_change", check_moment)
    patches.put(MemberChanges, "_check_alive", lambda changes, members: None)
    patches.put(Member, "settled", property(lambda member: member.leading))


@mutant("promoted-without-catching-up", "promoted-in-vain")
def _promoted_without_catching_up(patches: Patches) -> None:
    """A learner is promoted even if it has not caught up."""
    patches.put(MemberChanges, "_check_caught_up", lambda changes, member: None)
    patches.put(MemberChanges, "_check_alive", lambda changes, members: None)


@mutant("dead-majority", "two-dead-of-five")
def _dead_majority(patches: Patches) -> None:
    """A membership change starts although a majority of the new voters is down."""
    patches.put(MemberChanges, "_check_alive", lambda changes, members: None)


@mutant("learners-refuse-votes", "one-to-two")
def _learners_refuse_votes(patches: Patches) -> None:
    """A node that believes it is not a voter ignores vote requests."""
    vote = Replication.on_request_vote
    prevote = Election.on_request_prevote

    def on_request_vote(replication: Replication, peer: str, message: list[Any]) -> None:
        if replication.member.id in replication.member.members.voters:
            vote(replication, peer, message)

    def on_request_prevote(election: Election, peer: str, message: list[Any]) -> None:
        if election.member.id in election.member.members.voters:
            prevote(election, peer, message)

    patches.put(Replication, "on_request_vote", on_request_vote)
    patches.put(Election, "on_request_prevote", on_request_prevote)


@mutant("match-kept", "match-of-old")
def _match_index_not_reset(patches: Patches) -> None:
    """A removed member's old match index still counts when it is added again."""
    enter = SyncObjCore.enter

    def enter_again(core: SyncObjCore, member: str) -> None:
        match = core.acknowledged(member)
        enter(core, member)
        if match:
            core.deliver_ack(member, match + 1, success=True)

    patches.put(SyncObjCore, "enter", enter_again)
    patches.put(SyncObjCore, "leave", lambda core, member: None)
    patches.put(MemberChanges, "_check_caught_up", lambda changes, member: None)


@mutant("old-notice-believed", "late-notice")
def _old_notice_believed(patches: Patches) -> None:
    """A node believes any notice of its removal, however old, and no later message corrects it."""

    def receive_members(member: Member, entry: Any) -> None:
        member._received_config = entry

    patches.put(Member, "receive_members", receive_members)
    patches.put(Member, "received_members", property(lambda member: member._received_config))
    patches.put(Member, "removed", property(_is_left_out))
    _peer_configurations_not_relayed(patches)


def _is_left_out(member: Member) -> bool:
    return member._received_config is not None and member.id not in member._received_config.members.all


@mutant("acts-at-once", "members-copies")
def _acts_at_once(patches: Patches) -> None:
    """A starting process acts as its member without waiting for objections from its peers."""

    def poll(admission: Admission, *, in_time: bool = True) -> None:
        if not admission.acts:
            admission._start_participating()

    patches.put(Admission, "look", poll)


@mutant("starts-not-counted", "members-copies")
def _starts_not_counted(patches: Patches) -> None:
    """Peers do not check a member's start count, so a stale disk copy goes undetected."""
    patches.put(SeenStarts, "judge", lambda address_book, hello: None)


@mutant("cluster-made-again", "members-one")
def _cluster_made_again(patches: Patches) -> None:
    """A node that bootstrapped a cluster alone does so again after losing its disk."""
    original = SimulatedHost._settings

    def settings(host: SimulatedHost) -> RaftSettings:
        disks = host._disks
        host._disks = 1
        reported = original(host)
        host._disks = disks
        return reported

    patches.put(SimulatedHost, "_settings", settings)


@mutant("member-without-memory", "members-slow")
def _wiped_member_rejoins(patches: Patches) -> None:
    """A member that lost its disk rejoins under its old id, and no peer notices the lost state."""
    original = identity._read_or_make

    def read_or_make(*place: Any) -> Any:
        return replace(original(*place), incarnation="0")

    patches.put(identity, "_read_or_make", read_or_make)
    patches.put(ClusterPeers, "_lost_state_rejection", lambda cluster_peers, hello: None)


@mutant("no-hearsay", "way-by-a-stranger")
def _peer_configurations_not_relayed(patches: Patches) -> None:
    """A node passes on only configurations from its own log, not those learned from peers."""
    committed = property(lambda cluster_peers: cluster_peers.runner.raft.member.committed_members)
    patches.put(ClusterPeers, "committed", committed)


@mutant("set-in-use-kept-quiet", "known-to-one")
def _configuration_in_use_not_announced(patches: Patches) -> None:
    """A node passes on only configurations that it knows to be committed."""
    patches.put(ClusterPeers, "_uncommitted_config", None)


@mutant("latest-set-or-none", "came-to-nothing")
def _only_latest_config_admits(patches: Patches) -> None:
    """A starting process can be admitted only by a majority of the latest configuration that it knows."""
    patches.put(cluster_peers, "others_in_force", lambda newest, journal, commit, reported: [])


@mutant("empty-node-ends-members", "expected-by-nobody")
def _empty_node_ends_members(patches: Patches) -> None:
    """A node without a cluster permanently rejects unexpected peers, even members of a cluster."""

    def refusal(own_name: str, names: Iterable[str], hello: PeerIdentity) -> str | None:
        why = refusal_without_cluster(own_name, names, hello)
        return NOT_ADMITTED + why if why is not None and hello.cluster_id is not None else why

    patches.put(peers, "refusal_without_cluster", refusal)
