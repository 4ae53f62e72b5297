"""Compares this node's committed entries with those of its peers, when they connect and then every second.

Each side reports its latest checkpoints. The one that is further ahead can check them, and reports a difference back.
The first report precedes `JOIN`, so nodes that differ exchange no Raft message, and neither can overwrite the other.

A node halts once so many voters differ from it that the rest are no majority. So a single node with another history
stops only itself, unless the quorum depended on it anyway.

An ordinary cluster never finds a difference. Only committed entries are reported, and Raft guarantees that all members
commit the same entry at an index (paper, section 5.4.3). That holds for a delayed report too, and for a lagging or
removed member. An entry that the receiver does not know is no evidence. `storage.history` explains why upgrades,
restores and snapshots do not affect the checksum.
"""

import logging
from collections.abc import Callable
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.core.member import ROLLED_BACK_HINT
from raftreg.consensus.members import Members, name_of
from raftreg.consensus.runner.runner import RaftRunner
from raftreg.consensus.storage.history import Checkpoint
from raftreg.errors import Diverged

_log = logging.getLogger(__name__)


class PeerHistories:
    def __init__(
        self, runner: RaftRunner, send: Callable[[str, list[Any]], bool], members: Callable[[], Members]
    ) -> None:
        """`members` returns the newest known configuration."""
        self._runner = runner
        self._member = runner.raft.member
        self._send = send
        self._members = members
        self._differs: dict[str, bool] = {}  # for each connected peer

    def met(self, peer: str) -> None:
        self._differs[peer] = False
        self._report(peer)

    def lost(self, peer: str) -> None:
        self._differs.pop(peer, None)

    def admit(self, peer: str) -> None:
        """Let Raft use the connection to an active peer, unless the peer's history differs."""
        if not self._differs.get(peer):
            self._runner.peer_up(peer)

    def report_to_all(self) -> None:
        for peer in self._differs:
            self._report(peer)

    def _report(self, peer: str) -> None:
        # There are no checkpoints until the feature level guarantees that all members know this message.
        if checkpoints := self._member.history.latest():
            self._send(peer, m.HistoryReport(checkpoints, self._differs[peer]).to_wire())

    def received(self, peer: str, message: list[Any]) -> None:
        """Check a peer's report. Raises Diverged."""
        if peer not in self._differs:
            return  # The peer connected before it had a cluster, and is about to connect again.
        report = m.HistoryReport.from_wire(message)
        checkpoints = map(Checkpoint._make, report.checkpoints)
        if report.differs or any(map(self._is_contradicted, checkpoints)):
            self._exclude(peer)
            self._halt_if_outvoted()

    def _is_contradicted(self, point: Checkpoint) -> bool:
        return self._member.history.contradicts(point) or self._is_beyond_leader(point)

    def _is_beyond_leader(self, point: Checkpoint) -> bool:
        """Return whether this node leads the entry's term, but did not create it. A term has only one leader."""
        member = self._member
        return member.leading and point.term == member.term and point.log_index > member.log.last

    def _exclude(self, peer: str) -> None:
        if self._differs[peer]:
            return
        self._differs[peer] = True
        self._runner.peer_down(peer)
        _log.error("The committed entries of %s differ from this node's. %s", name_of(peer), ROLLED_BACK_HINT)
        self._report(peer)
        self._member.callbacks.flush()  # This process may be about to exit.

    def _halt_if_outvoted(self) -> None:
        members = self._members()
        differing = {voter for voter in members.voters if self._differs.get(voter)}
        if not members.majority(members.voters - differing):
            names = ", ".join(sorted(map(name_of, differing)))
            raise Diverged(f"Its committed entries differ from those of {names}. {ROLLED_BACK_HINT}")
