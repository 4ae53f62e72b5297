"""Decides when a restarted member may vote and acknowledge entries again.

A data directory may be a restored backup or a copy, whose process has forgotten the member's votes and
acknowledgements. Some peer can detect that, but perhaps not the first one to connect. So a process first connects to
all peers and stays passive: it sends no vote, acknowledgement or request.

It becomes active (`JOIN`) when a majority of the voters, including itself, has admitted it and every other voter has
had time to object. An objection terminates the process.

The voters are those of the newest configuration that the process knows: from its log, or a later committed one that a
peer sent. A peer counts only after it has sent its own newest configuration. So the current members check a stale copy
that dates from an earlier membership, and they can admit a node whose log lists only removed members.

Trusting the peers is safe here, because it decides only which process may send messages, not which votes and entries
count. A pending node, which is in no configuration, is admitted by the same rule, without counting itself. A new
directory has forgotten nothing. A copy taken before it became a member has, and the original's peers detect that.

A configuration may be committed although no running member knows it, because its leader restarted or is gone. So each
peer also sends its active configuration. And the latest configuration in the process's own log may never have been
committed, in which case the previous one is in force.

A majority of any such configuration is also enough, once all peers have had time to object. Otherwise a node that
missed its own promotion, or that is the only one with an uncommitted change, could not cast a vote that an election
needs. Older configurations do not count: if their members were replaced one by one, the removed members have never seen
the process that superseded a stale copy.

A single voter needs no peer, so a stale copy from the time when it was alone could become active before any peer
objects. Unless its directory is new, it therefore waits for other nodes to find it.

A start is counted only when the process becomes active: first on its own disk, then by each peer that receives the
`JOIN`. So a rejected process leaves no trace. Its restarts cannot overtake the start count of the newer directory, nor
use up a number that the legitimate process will need.
"""

from collections.abc import Callable, Iterable
from typing import Any

from raftreg.consensus import messages as m
from raftreg.consensus.members import Members
from raftreg.consensus.network.handshake import Hello
from raftreg.consensus.storage.raft_log import MembersEntry, RaftLog

Send = Callable[[str, list[Any]], bool]


class Admission:
    """Tracks which peers have admitted this process, and activates it once there are enough. Callbacks do all IO."""

    def __init__(
        self,
        member_id: str,
        members: Callable[[], Members],
        send: Send,
        count_start: Callable[[], None],
        up: Callable[[str], None],
        later: Callable[[Callable[[], None]], object],
        *,
        is_new: bool,
        others: Callable[[], Iterable[Members]] = tuple,
    ) -> None:
        """`members` returns the newest known configuration, `others` those that may be in force instead.

        `count_start` makes this start durable. `up(member)` is called when both processes are active, so that they can
        exchange messages. `later(work)` runs `work` when the time for objections is over. `is_new` means that no
        process has been active on this directory before.
        """
        self.member_id = member_id
        self.acts = False
        self.was_admitted = False  # by any peer, since the start
        self._members = members
        self._send = send
        self._count_start = count_start
        self._on_admitted = up
        self._call_later = later
        self._is_new = is_new
        self._others = others
        self._connected: dict[str, Hello] = {}  # connected peers; each side has admitted the other
        self._synced_peers: set[str] = set()  # peers that have sent their newest configuration
        self._active_peers: set[str] = set()  # peers that are active
        self._waiting = False

    def met(self, hello: Hello) -> None:
        """Record a new connection to a peer, and forget what the peer sent on earlier ones."""
        self._connected[hello.member_id] = hello
        self.was_admitted = True
        self._active_peers.discard(hello.member_id)
        self._synced_peers.discard(hello.member_id)
        if self.acts:
            self._send(hello.member_id, [m.JOIN])

    def spoke(self, member_id: str) -> None:
        """Note that the peer has sent the newest configuration that it knows."""
        if member_id in self._connected:
            self._synced_peers.add(member_id)
            self.look()

    def lost(self, member_id: str) -> None:
        """Remove a peer whose connection is gone."""
        self._connected.pop(member_id, None)
        self._synced_peers.discard(member_id)
        self._active_peers.discard(member_id)

    def hello_of(self, member_id: str) -> Hello | None:
        """Return the hello of a connected peer."""
        return self._connected.get(member_id)

    def joins(self, member_id: str) -> None:
        """Record that the peer is now active."""
        self._active_peers.add(member_id)
        if self.acts:
            self._on_admitted(member_id)

    def look(self, *, in_time: bool = True) -> None:
        """Become active if enough peers have admitted this process.

        Also called when there is no peer, and when the configuration changes.
        """
        members = self._members()
        synced_members = {self.member_id, *self._synced_peers}
        if self.acts or not any(each.majority(synced_members) for each in (members, *self._others())):
            return
        is_sole_voter = members.voters == {self.member_id} and not self._is_new
        if not in_time or (members.voters <= synced_members and not is_sole_voter):
            self._start_participating()
        elif not self._waiting:
            self._waiting = True
            self._call_later(self._on_timeout)

    def _on_timeout(self) -> None:
        self._waiting = False
        self.look(in_time=False)

    def _start_participating(self) -> None:
        self._count_start()
        self.acts = True
        for member in list(self._connected):
            self._send(member, [m.JOIN])
        for member in list(self._active_peers):
            self._on_admitted(member)


def others_in_force(
    newest: MembersEntry, journal: RaftLog, commit: int, told: Iterable[MembersEntry]
) -> list[Members]:
    """Return the configurations that may be in force instead of the newest that this node knows.

    These are the later ones that peers use. If the newest is the latest in this node's log, and not known to be
    committed, the one before it may be in force too.
    """
    found = [placed.members for placed in told if placed.place > newest.place]
    if newest.index > commit and newest == journal.latest:
        found.append(journal.members_at(newest.index - 1).members)
    return found
