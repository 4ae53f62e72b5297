"""Invariants that are checked throughout a run. A violation ends the run."""

from collections.abc import Callable, Iterator, Sequence
from itertools import combinations
from typing import Protocol

from raftreg.checkers.history import Change
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.members import Members, name_of
from raftreg.consensus.node import RaftNode
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.errors import RaftregError
from raftreg.model import KVEntry
from raftreg.registry import EVERYTHING, Replica
from raftreg.sim.environment import SimEnvironment
from raftreg.sim.loop import SimProcess
from raftreg.state import State, Topic
from raftreg.state.commands import Result
from raftreg.state.machine import Decoded

DIGEST_EVERY = 64  # entries
CAMPAIGN_S = 0.6  # maximum age of the pre-votes behind a campaign; scaled by the profile's timing
WATCHED_KEYS = ("r0", "r1")


class Violation(RaftregError):
    """An invariant was violated. `rule` is its name."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule


class Checks:
    """The invariant checks of one run, and the history that they need."""

    def __init__(self, cluster: SimEnvironment, rules: frozenset[str] | None = None) -> None:
        """`rules` limits checking to the named invariants; None uses the profile's."""
        self.cluster = cluster
        self.rules = rules
        self.entries: dict[int, bytes] = {}  # index -> data, from the first node that applied it
        self.leaders: dict[int, Raft] = {}
        self.digests: dict[int, tuple[str, str]] = {}  # index -> (host, digest)
        self.committed: list[tuple[int, int, int]] = []  # (term of the commit, index, term of the entry)
        self.acked_index = 0  # newest index of an acknowledged write
        self.changes: list[Change] = []
        self.held: set[str] = set()  # sessions that got the lock, and did not release it
        self._newest: dict[tuple[str, str], int] = {}
        self.committed_at_s = 0.0  # when a node first applied the newest entry
        self.elected_at_s = 0.0
        self.terms_began_s: dict[int, float] = {}  # when the leader of each term was elected
        self.newest = 0  # the Raft index of the newest applied entry
        self.elections = self.loads = self.sums = 0

    def violated(self, rule: str, text: str) -> None:
        """Fail the run, even if the code under test catches the exception. Does nothing for a disabled rule."""
        is_enabled = rule not in self.cluster.profile.without if self.rules is None else rule in self.rules
        if is_enabled:
            violation = Violation(rule, text)
            self.cluster.loop.fail(violation)
            raise violation

    # -- state machines --
    def applied(self, replica: "WatchedReplica", index: int, data: bytes, before: int) -> None:
        name = replica.host.name
        state = replica.state
        existing = self.entries.get(index)
        if existing is None:
            self.entries[index] = data
            self.committed_at_s = self.cluster.loop.now
            self.newest = max(self.newest, index)
            self._note_commit(replica, index)
        elif existing != data:
            self.violated("state-machine safety", f"{name} applies a different entry at index {index}")
        if state.index <= before:
            self.violated("indexes", f"{name} went from {before} to {state.index}")
        if index % DIGEST_EVERY == 0:
            self.compare_digest(replica, index)

    def compare_digest(self, replica: "WatchedReplica", index: int) -> None:
        """Check that states which applied the same entries are equal."""
        self.sums += 1
        name = replica.host.name
        digest = replica.state.digest()
        who, first_digest = self.digests.setdefault(index, (name, digest))
        if first_digest != digest:
            self.violated("digests", f"{name} and {who} differ after entry {index}")

    def _note_commit(self, replica: "WatchedReplica", index: int) -> None:
        runner = replica.node.runner if replica.node is not None else None
        if runner is not None:
            self.note_commit(runner.raft, index)

    def note_commit(self, raft: Raft, index: int) -> None:
        """Record a commit when the first node applies an entry or a configuration."""
        term = raft.member.log.term_at(index)
        if term is not None:
            self.committed.append((raft.member.term, index, term))
            if self.cluster.profile.membership is None:
                self.check_durable(raft.member.members, index, term)

    def truncates(self, journal: RaftLog, index: int) -> None:
        """Check that a node truncates no committed entry."""
        for commit_term, committed, term in reversed(self.committed):
            if committed < index:
                return
            if commit_term > journal.getCurrentTerm():
                # This node was not in the majority that committed the entry, so an old leader may replace its copy.
                continue
            if journal.term_at(committed) == term:
                self.violated(
                    "truncation", f"entry {committed} of term {term}, committed, is dropped from {index} on"
                )

    def check_durable(self, members: Members, index: int, term: int) -> None:
        """Check that a committed entry is on the disks of a majority.

        A host that is down counts with its durable entries.
        """
        holders = [voter for voter in sorted(members.voters) if self._has_entry(voter, index, term)]
        if not members.majority(holders):
            who = ", ".join(map(name_of, holders)) or "nobody"
            text = f"entry {index} of term {term} is committed, but on the disks of {who} only"
            self.violated("commit durability", text)

    def _has_entry(self, member: str, index: int, term: int) -> bool:
        journal = self.cluster.journal_of(member)
        if journal is None or not journal.entries:
            return False
        covered = journal.first > index  # by a snapshot
        return covered or (journal.term_at(index) == term and journal.durable >= index)

    def loaded(self, replica: "WatchedReplica", before: int) -> None:
        """Check a node that loaded a snapshot, at its start or from the leader."""
        self.loads += 1
        if replica.state.index < before:
            self.violated(
                "indexes", f"{replica.host.name}: a snapshot took it from {before} to {replica.state.index}"
            )

    def holds(self, session: str) -> None:
        """Record that a session acquired the lock, and check mutual exclusion."""
        if self.held:
            self.violated(
                "mutual exclusion", f"{session} acquired the lock held by {', '.join(sorted(self.held))}"
            )
        self.held.add(session)

    def changed(self, replica: "WatchedReplica", topics: Sequence[Topic]) -> None:
        """Record when a watched key changed on a node, for the blocking query checker."""
        everything = EVERYTHING in topics
        for key in WATCHED_KEYS:
            if not everything and ("kv", key) not in topics:
                continue
            entry: KVEntry | None = replica.state.kv.get(key)
            process = f"{replica.host.name}/{replica.life.number}"
            if entry is not None and self._newest.get((process, key)) != entry.modify_index:
                self._newest[process, key] = entry.modify_index
                now = self.cluster.loop.now
                self.changes.append(Change(process, key, entry.modify_index, entry.value, now))

    # -- elections --
    def elected(self, raft: Raft) -> None:
        """Check a node that becomes leader."""
        self.elections += 1
        self.elected_at_s = self.cluster.loop.now
        term = int(raft.member.term)
        name = name_of(raft.member.id)
        self.terms_began_s[term] = self.elected_at_s
        self.cluster.log(name, f"leads term {term}")
        existing = self.leaders.setdefault(term, raft)
        if existing is not raft:
            self.violated(
                "election safety", f"{name_of(existing.member.id)} and {name} (of now) both lead term {term}"
            )
        self.cluster.elected(name)
        self._check_complete(raft, term, name)
        self.check_logs()

    def campaigns(self, raft: Raft) -> None:
        """Check that a node campaigns only if it could have won a pre-vote from a majority."""
        if raft.member.overrides_leader:
            return  # A leadership transfer skips the pre-vote.
        name = name_of(raft.member.id)
        network = self.cluster.network
        voters = raft.member.members.voters
        reached = network.within_reach(name, CAMPAIGN_S * self.cluster.profile.timing)
        reach = sum(name_of(voter) in reached for voter in voters)
        if not 2 * reach > len(voters):
            self.violated("needless campaign", f"{name} raises its term, though it reaches only {reach}")

    def _check_complete(self, raft: Raft, term: int, name: str) -> None:
        """Check that a new leader has all entries committed in earlier terms.

        A late vote may elect a leader for an old term, which is harmless.
        """
        for commit_term, index, entry_term in reversed(self.committed):
            if commit_term >= term:
                continue
            journal = raft.member.log
            if index >= journal.first and journal.term_at(index) != entry_term:
                found = journal.term_at(index)
                text = (
                    f"{name}, leader of term {term}, has term {found} at {index}; {entry_term} was committed"
                )
                self.violated("leader completeness", text)
            if index < journal.first:
                return
            break

    def check_logs(self) -> None:
        """Check log matching: two entries with equal index and term mean equal logs up to there."""
        logs = self.cluster.running_logs()
        for (one, first), (other, second) in combinations(logs, 2):
            at = differ_at(first, second)
            if at is not None:
                text = f"{one} and {other} differ at {at}, though they agree later"
                self.violated("log matching", text)


def differ_at(first: RaftLog, second: RaftLog) -> int | None:
    """Return the index of the first difference below an entry with the same term in both logs, or None."""
    begin = max(first.first, second.first)
    end = min(first.last, second.last)
    while end >= begin and first.term_at(end) != second.term_at(end):
        end -= 1
    if end < begin:
        return None
    mine = first.entries[begin - first.first : end + 1 - first.first]
    theirs = second.entries[begin - second.first : end + 1 - second.first]
    if mine == theirs:
        return None
    return next((entry[1] for entry, other in zip(mine, theirs, strict=True) if entry != other), None)


class _Host(Protocol):
    name: str
    process: SimProcess


class WatchedReplica(Replica):
    """A replica that reports applied entries and loaded snapshots to the checks."""

    def __init__(self, state: State, checks: Checks, host: _Host) -> None:
        super().__init__(state)
        self.checks = checks
        self.host = host
        self.node: RaftNode | None = None
        self.life = host.process
        self.on_topics(self._changed)

    def apply(self, index: int, data: bytes | memoryview) -> list[Result]:
        before = self.state.index
        results = super().apply(index, data)
        self.checks.applied(self, index, bytes(data), before)
        return results

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        self.checks.cluster.copied(self.host.name)
        return super().freeze()

    def become(self, decoded: Decoded) -> None:
        before = self.state.index
        super().become(decoded)
        self.checks.loaded(self, before)

    def _changed(self, topics: Sequence[Topic]) -> None:
        self.checks.changed(self, topics)
