"""The interface of a cluster under test: its nodes and the faults that it supports."""

from collections.abc import Iterable, Mapping
from typing import Protocol

from raftreg.formats.addresses import Address
from raftreg.verify.proxies import Pair

# A target that supports an action also supports its inverse in UNDONE_BY. `heal` reverts cut and slow.
KILL = "kill"
STOP = "stop"
PAUSE = "pause"
CUT = "cut"
SLOW = "slow"
FILL = "fill"
WIPE = "wipe"
REMOVE = "remove"
ADD = "add"
REPLACE = "replace"
REPAIR = "mend"
MEMBERS = "members"  # the ability to wipe, remove, add and replace
UNDONE_BY = {KILL: "start", STOP: "start", PAUSE: "resume", FILL: "room"} | dict.fromkeys(
    (WIPE, REMOVE, ADD, REPLACE), REPAIR
)


class VerifyTarget(Protocol):
    """A cluster under test. Every method may raise CannotAct; the properties do not."""

    @property
    def nodes(self) -> Mapping[str, Address]:
        """The HTTP address of each node."""

    @property
    def abilities(self) -> frozenset[str]:
        """The supported subset of kill, stop, pause, cut, slow, fill and members."""

    async def open(self) -> None:
        """Start the nodes if needed. Raises CannotVerify if that fails."""

    async def act(self, action: str, node: str) -> None:
        """Apply an action to a node, and return once it has taken effect.

        The actions are the keys and values of UNDONE_BY. These affect the membership:

            wipe      kill the node and delete its data
            remove    remove it from the cluster, then wipe it
            replace   the same, after a spare node has become a voter
            add       make a spare node a voter
            mend      remove the spare node, and restore the original nodes as voters

        A membership change that the cluster cannot make at that moment is skipped.
        """

    async def cut(self, pairs: Iterable[Pair], *, silently: bool) -> None:
        """Block traffic from the first to the second node of each pair. With `silently`, connections stay open."""

    async def slow(self, pairs: Iterable[Pair], delay_s: float) -> None:
        """Delay data from the first to the second node of each pair."""

    async def heal(self) -> None:
        """Undo all cuts and delays."""

    def deaths(self) -> list[str]:
        """Describe each node that has exited unexpectedly since the last call."""

    async def close(self) -> None:
        """Stop and delete whatever `open` started."""
