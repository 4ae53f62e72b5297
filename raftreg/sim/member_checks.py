"""Invariants for membership changes, checked by hooks in each host's `Raft` and by a timer."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import CONFIG, Members, name_of
from raftreg.consensus.storage.raft_log import MembersEntry, RaftLog
from raftreg.sim.host import HostGroup
from raftreg.sim.patches import Patches

POLL_S = 0.5
MEMBERS_WEIGHT = 12  # clients call members this many times more often than other hosts
_LEADER = 2  # pysyncobj's number for the role


class MemberChecks:
    """Tracks and checks the cluster configurations of one run.

    `committed` maps a Raft index to the configuration and the term in which it was first seen committed.
    """

    def __init__(self, cluster: HostGroup) -> None:
        self.cluster = cluster
        self.committed: dict[int, tuple[Members, int]] = {}
        self.moved_at_s = 0.0  # when a node last changed its configuration, or committed one
        self._durable_to = 0  # the last index that was checked on the disks
        if cluster.profile.membership is not None:
            cluster.loop.at(POLL_S, cluster.loop.world, self._check_periodically)

    # -- view --
    @property
    def newest_index(self) -> int:
        """The Raft index of the newest committed configuration, 0 without one."""
        return max(self.committed, default=0)

    @property
    def newest(self) -> Members | None:
        return self.committed[self.newest_index][0] if self.committed else None

    def live(self) -> list[Members]:
        """Return every configuration that is or may become effective.

        These are the newest committed one, and later ones on any disk.
        """
        newest = self.newest_index
        sets = [self.committed[newest][0]] if newest else []
        for member in self.cluster.places:
            journal = self.cluster.journal_of(member)
            if journal is not None:
                sets += [placed.members for placed in _member_entries(journal) if placed.index > newest]
        return sets

    # -- hooks --
    def uses(self, raft: Raft) -> None:
        """Check the cluster id of a node that has just started or changed its configuration."""
        self.moved_at_s = self.cluster.loop.now
        placed = raft.member.log.latest
        if not self.committed and placed.index == 1:
            self.committed[1] = (placed.members, placed.term)
        existing = self.newest
        if existing is not None and existing.cluster_id != placed.members.cluster_id:
            mine = placed.members.cluster_id
            name = name_of(raft.member.id)
            text = f"{name} is in cluster {mine}, others are in {existing.cluster_id}"
            self.cluster.checks.violated("one cluster", text)

    def applied(self, raft: Raft, index: int, members: Members) -> None:
        """Check a configuration that a node sees as committed."""
        checks = self.cluster.checks
        existing = self.committed.get(index)
        if existing is not None:
            if existing[0] != members:
                checks.violated("state-machine safety", f"two member sets are committed at {index}")
            return
        before = self.committed.get(max((at for at in self.committed if at < index), default=0))
        self.committed[index] = (members, int(raft.member.term))
        self.moved_at_s = checks.committed_at_s = self.cluster.loop.now
        checks.newest = max(checks.newest, index)
        checks.note_commit(raft, index)
        if before is not None and len(before[0].voters ^ members.voters) > 1:
            text = f"{format_members(members)} at {index} follow {format_members(before[0])}"
            checks.violated("one at a time", text)
        self.cluster.log(
            name_of(raft.member.id), f"has members committed at {index}: {format_members(members)}"
        )
        member_names = {name_of(member) for member in members.all}
        self.cluster.doors = sorted(member_names) * MEMBERS_WEIGHT + self.cluster.names

    def ticked(self, raft: Raft, before: int) -> None:
        """Check a leader whose commit index may have advanced from `before`."""
        index = int(raft.member.commit_index)
        checks = self.cluster.checks
        if index <= max(before, self._durable_to) or not raft.member.leading:
            return
        self._durable_to = index
        term = raft.member.log.term_at(index)
        if term is not None:
            checks.check_durable(raft.member.members, index, term)
        newest = self.newest
        # This commit may include a newer configuration, which is only reported when it is applied.
        later = raft.member.log.members_at(index).index > self.newest_index
        if newest is not None and not later and raft.member.id not in newest.voters:
            text = f"{name_of(raft.member.id)} commits {index}, but the voters are {format_members(newest)}"
            checks.violated("removed node commits", text)

    def elected(self, raft: Raft) -> None:
        """Check that a new leader won a majority of its configuration, and that this overlaps the committed one."""
        term = int(raft.member.term)
        placed = raft.member.log.latest
        name = name_of(raft.member.id)
        members = placed.members
        votes = {voter for vote_term, voter in raft.replication.votes if vote_term == term} | {raft.member.id}
        if raft.member.id not in members.voters or not members.majority(votes):
            text = f"{name} leads term {term} by {sorted(map(name_of, votes))} of {format_members(members)}"
            self.cluster.checks.violated("elected by a majority", text)
        # A late vote may elect the leader of an old term, which lacks the commits of later ones.
        index = max((at for at, (_, entry_term) in self.committed.items() if entry_term < term), default=0)
        if index and (placed.index < index or len(members.voters ^ self.committed[index][0].voters) > 1):
            text = (
                f"{name} leads term {term} with {format_members(members)} of {placed.index}; committed are "
                f"{format_members(self.committed[index][0])} at {index}"
            )
            self.cluster.checks.violated("overlapping majorities", text)
        self.check_sets()

    # -- by a timer --
    def _check_periodically(self) -> None:
        self.check_sets()
        self.cluster.loop.after(POLL_S, self._check_periodically)

    def check_sets(self) -> None:
        """Check that each node uses the configuration from its snapshot and log.

        At its applied index, that must be the committed configuration.
        """
        for host in self.cluster.hosts.values():
            raft = host.raft if host.up else None
            if raft is None:
                continue
            logged = _members_in_log(raft.member.log)
            if logged is not None and not (logged == raft.member.members == raft.member.log.latest.members):
                text = f"{host.name} uses {format_members(raft.member.members)}, its log says {format_members(logged)}"
                self.cluster.checks.violated("set of the log", text)
            applied = int(raft.member.applied_index)
            index = max((at for at in self.committed if at <= applied), default=0)
            committed = raft.member.log.members_at(applied).members
            if index and self.committed[index][0] != committed:
                text = (
                    f"{host.name} applied {applied} and holds {format_members(committed)} for committed; "
                    f"it is {format_members(self.committed[index][0])} of {index}"
                )
                self.cluster.checks.violated("set of the log", text)


def _member_entries(journal: RaftLog) -> list[MembersEntry]:
    return [*journal._members, *([journal.base] if journal.base is not None else [])]


def _members_in_log(journal: RaftLog) -> Members | None:
    """Return the newest configuration in the log, else that of the snapshot; None without both."""
    floor = journal.base.index if journal.base is not None else 0
    for data, index, _ in reversed(journal.entries):
        if data[:2] == CONFIG and index > floor:
            return Members.decode(data)
    return journal.base.members if journal.base is not None else None


def format_members(members: Members) -> str:
    """Format a configuration for the trace: each name with a prefix of its incarnation."""
    learner_ids = ", ".join(map(_short_id, sorted(members.learners)))
    learners = f" (learners {learner_ids})" if members.learners else ""
    return ", ".join(map(_short_id, sorted(members.voters))) + learners


def _short_id(member: str) -> str:
    return f"{name_of(member)}.{member.rpartition('.')[2][:3]}"


@contextmanager
def watching_members(checks: MemberChecks) -> Iterator[None]:
    """Within the context, report every use of a configuration by a node to the checks."""
    role_changed: Any = Raft._role_changed
    use_members: Any = Raft._use_members
    advance: Any = Raft.advance
    apply: Any = Raft._apply

    def watched_role(raft: Raft, old: int, new: int) -> None:
        role_changed(raft, old, new)
        if new == _LEADER:
            checks.elected(raft)

    def watched_use(raft: Raft) -> None:
        use_members(raft)
        checks.uses(raft)

    def watched_advance(raft: Raft, *, is_due: bool = False) -> None:
        before = int(raft.member.commit_index)
        advance(raft, is_due=is_due)
        checks.ticked(raft, before)

    def watched_apply(raft: Raft, command: bytes) -> None:
        if command[:2] == CONFIG:
            members = Members.decode(command)
            assert members is not None
            checks.applied(raft, raft.member.applied_index + 1, members)
        apply(raft, command)

    patches = Patches()
    patches.put(Raft, "_role_changed", watched_role)
    patches.put(Raft, "_use_members", watched_use)
    patches.put(Raft, "advance", watched_advance)
    patches.put(Raft, "_apply", watched_apply)
    with patches:
        yield
