"""A restore in progress: the chunks of a snapshot that have come through the Raft log so far.

Each chunk is decoded on arrival, so little work is left for the commit, which must run between two heartbeats. All
restored indexes get the restore index. It is reserved when the restore begins, so far ahead that ordinary writes do not
reach it in the meantime.
"""

import hashlib
from typing import Final

from raftreg.errors import Refused
from raftreg.state.commands import RestoreChunk, RestoreCommit
from raftreg.state.snapshot import Loader
from raftreg.state.tables import CollectedParts, Limits, StateTables

RESERVE: Final = 1_000_000  # commands that may be applied while a restore is in progress
_ABANDONED_ERROR: Final = "the restore was given up: another one began, or it took too long"
_INDEX_EPOCH_S: Final = 1_735_689_600  # 2025-01-01
_INDEXES_PER_S: Final = 1_000_000
# Even a very wrong clock must leave room below 2^53, from where JSON numbers lose precision.
_FIRST_INDEX_MAX: Final = 1 << 52


def first_index_at(wall_s: float) -> int:
    """Return the lowest index for a cluster that takes over another cluster's data at this Unix time.

    Indexes are fencing tokens, and the data does not say how far the lost cluster got. That cluster may even have been
    recovered or restored itself. No cluster uses indexes as fast as this value grows, so it exceeds all of them.
    """
    return min(max(0, int((wall_s - _INDEX_EPOCH_S) * _INDEXES_PER_S)), _FIRST_INDEX_MAX)


class PendingRestore:
    def __init__(self, restore_id: str, index: int, limits: Limits) -> None:
        """`index` is the restore index."""
        self.id = restore_id
        self.index = index
        self.chunks: list[bytes] = []
        self._loader = Loader(limits, lift=index)
        self._digest = hashlib.sha256()

    @property
    def backup_index(self) -> int:
        return self._loader.index

    def add(self, command: RestoreChunk) -> None:
        """Load the next chunk. Raises ValueError if it is malformed, which makes the restore unusable."""
        self._loader.feed(command.data)
        self._digest.update(command.data)
        self.chunks.append(command.data)

    def collected(self) -> CollectedParts:
        """Return the raw chunks, from which another replica can resume."""
        return CollectedParts(self.id, self.index, tuple(self.chunks))

    def finish(self, command: RestoreCommit, index: int) -> StateTables:
        """Return the restored tables.

        Raises Refused if the snapshot is incomplete or the current `index` is too high.
        """
        if self._digest.hexdigest() != command.digest:
            raise Refused(500, "the restore failed: what arrived is not what was sent")
        if index >= self.index:
            raise Refused(500, "the restore failed: too many writes came meanwhile; try again")
        try:
            return self._loader.finish()
        except ValueError as error:
            raise Refused(500, f"the restore failed: {error}") from None


def check_current(staged: PendingRestore | None, restore_id: str) -> PendingRestore:
    """Return the restore with this ID. Raises Refused if it is not the current one."""
    if staged is None or staged.id != restore_id:
        raise Refused(500, _ABANDONED_ERROR)
    return staged


def staged_again(collected: CollectedParts, limits: Limits) -> PendingRestore:
    """Resume a restore from `PendingRestore.collected`. Raises ValueError for malformed chunks."""
    staged = PendingRestore(collected.id, collected.index, limits)
    for number, chunk in enumerate(collected.chunks):
        staged.add(RestoreChunk(collected.id, number, chunk))
    return staged
