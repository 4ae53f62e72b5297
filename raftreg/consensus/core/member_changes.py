"""Single-server membership changes (Ongaro 2014, sections 4.1 to 4.4), validated by the leader.

The leader validates a change and appends its entry in one event loop iteration, so that no second change can pass
validation in between. A change takes effect when it is appended; the caller is notified when it is committed. The
rules:

    * The leader has committed an entry in its own term, and no other change is pending. Without the first condition,
      two successive leaders could commit with disjoint majorities (https://groups.google.com/g/raft-dev/c/t4xj6dJTP6E,
      the flaw that Ongaro found in 2015).
    * A learner becomes a voter only after it has caught up (see `progress`).
    * A leader never removes itself: it transfers leadership, and the next leader makes the change.
    * A majority of the new voters responded recently. Otherwise the change, and all later entries, might never commit.
    * A node joins only if its release supports the cluster's feature level.
    * The last voter cannot be removed (`Members.step`).
"""

import logging
from collections.abc import Callable

from raftreg import versions
from raftreg.consensus import MemberChange, StateMachine
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.progress import Progress
from raftreg.consensus.members import Members, name_of
from raftreg.errors import HandingOver, NotLeader, Refused

_log = logging.getLogger(__name__)
_CONFLICT = 409

Committed = Callable[[object, bool], None]
"""Called once for each proposal: (what apply returned, True), or (None, False) when the outcome is unknown."""


class MemberChanges:
    """Validates membership changes on the leader. `append` appends a validated configuration to the log."""

    def __init__(
        self,
        member: Member,
        progress: Progress,
        election: Election,
        machine: StateMachine,
        append: Callable[[Members, Committed], int],
    ) -> None:
        self.member = member
        self.progress = progress
        self.election = election
        self.machine = machine
        self.append = append

    def begin(self, change: MemberChange, committed: Committed) -> int:
        """Append one change and return its index.

        `committed` gets (None, True), or (None, False) for an unknown outcome.

        Raises NotLeader, HandingOver or Refused without appending anything.
        """
        member = self.member
        self._check_can_change()
        if change.standby and (level := self.machine.level()) < versions.STANDBYS:
            raise Refused(_CONFLICT, versions.level_required_text("a standby", versions.STANDBYS, level))
        if change.kind != "remove":
            self._check_level(change.member)
        previous_voter_count = len(member.members.voters)
        members = member.members.step(change)
        if member.id not in members.voters:
            raise self._transfer_leadership()
        if change.kind == "promote":
            self._check_caught_up(change.member)
        self._check_alive(members)
        members = members.with_addresses(member.callbacks.addresses())
        index = self.append(members, committed)
        _log.info("%s, entry %d: %s", _describe(change), index, described(members))
        if len(members.voters) != previous_voter_count:
            _warn_if_even(member.id, len(members.voters))
        return index

    def _check_can_change(self) -> None:
        """Allow one change at a time, so that old and new majorities always overlap (thesis, section 4.1)."""
        member = self.member
        if not member.leading:
            raise NotLeader("this node is not the leader")
        if self.election.transfer is not None:
            raise HandingOver("leadership is being handed over: retry with the next leader")
        if not member.settled:
            why = "this leader has not committed an entry of its own term yet: try again in a moment"
            raise Refused(_CONFLICT, why)
        latest = member.log.latest.index
        if latest > member.commit_index:
            why = f"another change of members (entry {latest}) is not committed yet: try again when it is"
            raise Refused(_CONFLICT, why)

    def _check_level(self, joining: str) -> None:
        """Reject a node that does not support the cluster's feature level.

        A disconnected node is checked when it connects.
        """
        level = self.machine.level()
        supported = self.member.callbacks.levels_of(joining)
        why = None if supported is None else versions.level_mismatch_text(name_of(joining), supported, level)
        if why is not None:
            raise Refused(_CONFLICT, why)

    def _transfer_leadership(self) -> HandingOver | Refused:
        """Begin to hand over, and return the error for the request to remove this leader (thesis, section 4.2.2)."""
        transferee = self.election.transfer_leadership()
        if transferee is None:
            why = "it is the leader and must transfer leadership first, but no other voter can take over"
            return Refused(
                _CONFLICT, f"{self.member.id} cannot be removed: {why}; {self.election.no_transferee()}"
            )
        _log.info("this node is being removed: handing leadership over to %s", name_of(transferee))
        return HandingOver(f"this leader is being removed and hands over to {transferee}: retry there")

    def _check_caught_up(self, learner: str) -> None:
        progress = self.progress
        if not progress.caught_up(learner):
            acked = progress.acked_index(learner)
            last = self.member.log.last
            detail = f"it acknowledged entry {acked} of {last}" if acked else "it acknowledged nothing yet"
            where = "" if progress.is_connected(learner) else ", and it is not connected: start it first"
            raise Refused(_CONFLICT, f"{learner} has not caught up: {detail}{where}; try again when it has")

    def _check_alive(self, members: Members) -> None:
        """Reject a configuration whose majority is not alive, since it could never be committed or undone."""
        within_s = self.member.timing.election_max_s
        others = members.voters - {self.member.id}
        silent = {voter for voter in others if not self.progress.heard_within(voter, within_s)}
        if not members.majority(members.voters - silent):
            names = ", ".join(sorted(silent))
            why = (
                f"too few of the {len(members.voters)} voters would be alive, because these are down: {names}"
            )
            raise Refused(_CONFLICT, f"{why}. Bring them back, or remove one of these first")


def described(members: Members) -> str:
    """Format a configuration for log messages."""
    names = [f"voters {_names(members.voters)}"]
    learners = members.learners - members.standbys
    if learners:
        names.append(f"learners {_names(learners)}")
    if members.standbys:
        names.append(f"standbys {_names(members.standbys)}")
    return "; ".join(names)


def _names(ids: frozenset[str]) -> str:
    return ", ".join(sorted(name_of(member) for member in ids))


def _describe(change: MemberChange) -> str:
    role = "a standby" if change.standby else "a learner"
    if change.kind == "replace":
        return f"replacing {change.old} by {change.member} as {role}"
    if change.kind == "add":
        return f"adding {change.member} as {role}"
    return f"{'promoting' if change.kind == 'promote' else 'removing'} {change.member}"


def _warn_if_even(leader: str, voters: int) -> None:
    if voters == 2:
        text = "with 2 voters both are needed for every write: promote a third soon (leader: %s)"
        _log.warning(text, name_of(leader))
    elif voters % 2 == 0:
        tolerance = voters // 2 - 1
        message = "%d voters tolerate the loss of %d, the same as %d voters"
        _log.warning(message, voters, tolerance, voters - 1)
