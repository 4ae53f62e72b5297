"""Hooks that report a node's elections and log truncations to the invariant checks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raftreg.consensus.core import syncobj
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.storage.raft_log import RaftLog
from raftreg.sim.invariants import Checks
from raftreg.sim.patches import Patches

# pysyncobj's numbers for the role.
_CANDIDATE = 1
_LEADER = 2


@contextmanager
def watching(checks: Checks, monotonic: Callable[[], float]) -> Iterator[None]:
    """Report elections and truncations to the checks, and make pysyncobj use the running host's clock."""
    original: Any = Raft._role_changed
    truncate: Any = RaftLog.deleteEntriesFrom

    def delete_from(journal: RaftLog, position: int) -> None:
        if position < len(journal.entries):
            checks.truncates(journal, journal.entries[position][1])
        truncate(journal, position)

    def role_changed(raft: Raft, old: int, new: int) -> None:
        if new == _LEADER:
            checks.elected(raft)
        elif new == _CANDIDATE:
            checks.campaigns(raft)
        original(raft, old, new)

    previous = syncobj.use_clock(monotonic)
    patches = Patches()
    patches.put(Raft, "_role_changed", role_changed)
    patches.put(RaftLog, "deleteEntriesFrom", delete_from)
    try:
        with patches:
            yield
    finally:
        syncobj.use_clock(previous)
