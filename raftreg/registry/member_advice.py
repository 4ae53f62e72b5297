"""Derives a node's standing in its cluster from its status, with warnings and advice for operators."""

from collections.abc import Callable, Mapping

from raftreg import versions
from raftreg.clock import Clock
from raftreg.consensus import Consensus, PeerStatus, PendingNodeStatus, Status
from raftreg.consensus.cluster.bootstrap import what_to_run
from raftreg.consensus.members import same_name
from raftreg.errors import NoLeader, Removed
from raftreg.registry.member_selection import is_namesake, is_silent, second_process
from raftreg.runtime.pauses import PauseDetector
from raftreg.structs import FrozenStruct

# --- Whether this node is a member and in contact with a leader

REMOVAL_POLL_S = 0.2  # how often pending reads and writes check for this node's removal


NOT_CAUGHT_UP = "this node has not caught up with a leader since it started, so its data is incomplete"
# Time for a leader to step down, or for a connection that works in one direction to time out.
_DETECTION_MARGIN_S = 3.0

Epoch = tuple[int, float]  # a term, and the end of the last pause


class LeaderContact:
    """Tracks whether the local state is usable.

    A starting node has applied at most its last snapshot, which may be far older than what it served before the
    restart. So it serves nothing until `has_caught_up`.
    """

    def __init__(self, consensus: Consensus, clock: Clock, timeout_s: float) -> None:
        self._consensus = consensus
        self._clock = clock
        self._timeout_s = timeout_s
        self.has_caught_up = False  # at least once since the start
        self.on_caught_up: list[Callable[[], None]] = []  # called when that happens
        self._is_leader = False
        self._last_leader_at = float("-inf")
        self.pauses = PauseDetector(clock)
        # By this time after losing contact, a node has failed its blocking queries, and so warned its lock holders.
        self.detection_s = timeout_s + _DETECTION_MARGIN_S
        consensus.on_change(self._on_change)

    def epoch(self) -> Epoch:
        """Return a value that changes with each election and each pause of this process.

        Clients could not be heard during either, so timers that count against them start again.
        """
        return self._consensus.status().term, self.pauses.resumed_at()

    def note_caught_up(self) -> None:
        """Record that a read barrier has completed."""
        if not self.has_caught_up:
            self.has_caught_up = True
            for callback in self.on_caught_up:
                callback()

    def _on_change(self) -> None:
        if self._is_leader:
            self._last_leader_at = self._clock.now()
        self._is_leader = self._consensus.status().role == "leader"

    def leaderless_s(self) -> float:
        """Return the seconds since this node was, or heard from, a leader; 0 while there is one."""
        if self._consensus.has_leader() or self._is_leader:
            return 0.0
        return min(self._consensus.status().leader_contact_s, self._clock.now() - self._last_leader_at)

    def is_cut_off(self) -> bool:
        """Return whether this node has had no leader for the read timeout."""
        return self.leaderless_s() >= self._timeout_s

    def check_not_cut_off(self) -> None:
        """Raise NoLeader if this node has had no leader for the read timeout."""
        if self.is_cut_off():
            raise NoLeader(f"this node has had no leader for {self._timeout_s:g} s")


def non_member_reason(status: Status) -> str | None:
    """Explain why this node is not a member and which command adds it. Returns None for a member."""
    member_ids = {peer.id for peer in status.peers}
    is_member = status.role == "starting" or status.id in member_ids
    if (is_member or not member_ids) and not status.removed:
        return None
    command = what_to_run(status.name, status.id, member_ids)
    if status.removed:
        return (
            f"This node was removed from cluster {status.cluster_id}. Stop it, or add it again with "
            f"`{command}`."
        )
    return f"This node is not a member of cluster {status.cluster_id}. To add it, run `{command}`."


def check_not_removed(consensus: Consensus) -> None:
    """Raise Removed if this node was removed from its cluster.

    The leader may still respond to it, but it applies no more entries and its data is about to be discarded. Writes
    that it accepted earlier still complete.
    """
    if consensus.is_removed():
        raise Removed(non_member_reason(consensus.status()) or "This node was removed from its cluster.")


class Note(FrozenStruct, frozen=True):
    """A message for operators. The web UI translates it using `id` and `values`."""

    id: str
    text: str
    values: Mapping[str, object] = {}

    def json(self) -> dict[str, object]:
        return {"ID": self.id, "Text": self.text, "Values": self.values}


def warnings_about(voters: int) -> list[str]:
    """Return warnings about the number of voters. There are none for an odd number of at least three."""
    return [note.text for note in _voter_count_notes(voters)]


def _voter_count_notes(voters: int) -> list[Note]:
    if voters == 1:
        return [Note("one-voter", "The cluster has one voter, and stops if that node fails.")]
    if voters == 2:
        text = "The cluster has 2 voters, and stops if either fails. Add a third."
        return [Note("two-voters", text)]
    if voters % 2 == 0:
        tolerated = (voters - 1) // 2
        text = (
            f"The cluster has {voters} voters, which tolerate no more failures than {voters - 1}. Add or "
            "remove one."
        )
        return [Note("even-voters", text, {"Voters": voters, "Tolerated": tolerated})]
    return []


def warnings_on(status: Status) -> list[str]:
    """Return the messages of `voter_notes`."""
    return [note.text for note in voter_notes(status)]


def voter_notes(status: Status) -> list[Note]:
    """Return warnings about the number of voters. Empty for non-members, starting nodes and in-memory clusters."""
    voters = sum(peer.voter for peer in status.peers)
    if not voters or not status.cluster_id or status.role == "starting" or non_member_reason(status):
        return []
    return _voter_count_notes(voters)


def levels_of(status: Status) -> tuple[int, tuple[str, ...]]:
    """Return the highest feature level that all members support, and the members that hold it back."""
    missing = tuple(f"{peer.name} is not connected" for peer in status.peers if peer.levels is None)
    max_levels = [peer.levels[1] for peer in status.peers if peer.levels is not None]
    if missing or not max_levels:
        return status.level, missing
    common = min(min(max_levels), versions.LEVEL_MAX)
    older = tuple(
        f"{peer.name} supports only level {peer.levels[1]}"
        for peer in status.peers
        if peer.levels is not None and peer.levels[1] < versions.LEVEL_MAX
    )
    return max(common, status.level), older


def _level_delay_note(status: Status) -> Note | None:
    """Return a note on what delays the feature level upgrade, or None."""
    if all(peer.levels is None for peer in status.peers):
        return None
    _, why = levels_of(status)
    if status.level >= versions.LEVEL_MAX or not why:
        return None
    text = (
        f"Feature level {versions.LEVEL_MAX} is not active yet: {', '.join(why)}. Start or upgrade those "
        "nodes."
    )
    waits_for = [
        peer.name for peer in status.peers if peer.levels is None or peer.levels[1] < versions.LEVEL_MAX
    ]
    return Note("level", text, {"Level": versions.LEVEL_MAX, "Names": waits_for})


def advice_on(status: Status) -> list[str]:
    """Return the messages of `advice_notes`."""
    return [note.text for note in advice_notes(status)]


def advice_notes(status: Status) -> list[Note]:
    """Return the actions that an operator should take, with the commands to run.

    A non-member advises only on itself, since its view of the others may be stale. Without a quorum, membership cannot
    change, so no such commands are suggested.
    """
    too_old = [Note("too-old", status.too_old)] if status.too_old else []
    outside = non_member_reason(status)
    if outside:
        command = what_to_run(status.name, status.id, {peer.id for peer in status.peers})
        return [*too_old, Note("outside", outside, {"Command": command})]
    no_majority = _quorum_notes(status)
    level = _level_delay_note(status)
    notes = [*too_old, *no_majority, *([level] if level else [])]
    notes += [
        _pending_node_note(status, pending_node)
        for pending_node in status.strangers
        if not no_majority or _live_with_same_name(status, pending_node)
    ]
    if status.role == "leader":
        back = {pending_node.name.lower() for pending_node in status.strangers}
        for peer in status.peers:
            if peer.voter and is_silent(peer, status) and peer.name.lower() not in back:
                notes.append(down_note(peer.name))
    return notes


def down_note(name: str) -> Note:
    text = (
        f"{name} is down. Restart it. If its log says that it has halted, keep its data and follow that message. "
        f"If its data is lost, start a new node and run `raftreg operator raft replace {name} NEW`."
    )
    return Note("failed", text, {"Name": name})


def is_back(status: Status, stranger: PendingNodeStatus) -> bool:
    """Return whether a pending node has the name of a failed member, which suggests a lost data directory."""
    return any(
        same_name(peer.name, stranger.name) and not is_namesake(status, peer, stranger)
        for peer in status.peers
    )


def advice_on_pending_node(status: Status, stranger: PendingNodeStatus) -> str:
    """Return advice on a pending node: one that is connected but not a member."""
    return _pending_node_note(status, stranger).text


def _pending_node_note(status: Status, node: PendingNodeStatus) -> Note:
    alive = _live_with_same_name(status, node)
    if alive:
        text = f"{alive[0].name} is already running. {second_process(node)}"
        return Note("second-process", text, {"Name": alive[0].name, "ID": node.id})
    command = what_to_run(node.name, node.id, [peer.id for peer in status.peers])
    values = {"Name": node.name, "Command": command}
    if is_back(status, node):
        return Note(
            "back-empty",
            f"{node.name} is back with an empty data directory. To readmit it, run `{command}`.",
            values,
        )
    return Note("waits", f"{node.name} is waiting to be added. Run `{command}`.", values)


def _live_with_same_name(status: Status, pending_node: PendingNodeStatus) -> list[PeerStatus]:
    return [peer for peer in status.peers if is_namesake(status, peer, pending_node)]


def _quorum_notes(status: Status) -> list[Note]:
    """Return advice if too few voters are alive to elect a leader."""
    if status.leader_name is not None or status.role == "starting":
        return []
    voters = [peer for peer in status.peers if peer.voter]
    missing = [peer.name for peer in voters if is_silent(peer, status)]
    needed = len(voters) // 2 + 1
    if len(voters) - len(missing) >= needed:
        return []
    verb = "is" if len(missing) == 1 else "are"
    text = (
        f"There is no leader: {', '.join(missing)} {verb} down, and a quorum needs {needed} of "
        f"{len(voters)} voters. Restart the nodes that are down. If their data is lost, stop a surviving "
        "node and run `raftreg recover --data-dir DIR`."
    )
    notes = [Note("no-majority", text, {"Names": missing, "Voters": len(voters), "Needed": needed})]
    waiting = {pending_node.name.lower() for pending_node in status.strangers}
    back = [name for name in missing if name.lower() in waiting]
    if back:
        text = (
            f"{', '.join(back)} came back with an empty data directory, and cannot vote. Restart with the "
            "original disks. If those are lost, stop a surviving node and run `raftreg recover --data-dir DIR`."
        )
        notes.append(Note("majority-empty", text, {"Names": back}))
    return notes
