"""Offline recovery from a permanent loss of quorum: turns one data directory into a new cluster.

Guarantees
    * Opening a directory does not modify it.
    * `RecoveryDirectory.make_cluster` is atomic even if the process is killed, and it preserves the old files.
    * The new cluster has a new ID, so that old members cannot rejoin with their old logs.

Limits
    * If this node lagged, writes that other nodes acknowledged are lost.
    * Writes that were in flight count as committed, although no client got an acknowledgement.
"""

from pathlib import Path

from raftreg.clock import Clock
from raftreg.consensus.members import name_of
from raftreg.consensus.offline_recovery import LockedDataDir, Survivor
from raftreg.consensus.storage.disk import Disk
from raftreg.registry.replica import Replica
from raftreg.state import State
from raftreg.state.restore import RESERVE, first_index_at
from raftreg.structs import FrozenStruct


class Contents(FrozenStruct, frozen=True):
    """How many records a state holds."""

    keys: int
    nodes: int
    services: int
    sessions: int


class RecoveryDirectory:
    """The data directory of a lost cluster, locked and loaded. A context manager."""

    def __init__(self, path: Path, clock: Clock, disk: Disk | None = None) -> None:
        """Raises Damaged, or StartRefused if the directory is in use or is not a data directory."""
        self._clock = clock
        self._replica = Replica(State())
        self._data_dir = LockedDataDir(path, disk)
        try:
            self.survivor: Survivor = self._data_dir.load(self._replica, clock)
        except BaseException:
            self._data_dir.close()
            raise

    def __enter__(self) -> "RecoveryDirectory":
        return self

    def __exit__(self, *_: object) -> None:
        self._data_dir.close()

    @property
    def state(self) -> State:
        """The state after all log entries, including those that may not have been committed."""
        return self._replica.state

    @property
    def contents(self) -> Contents:
        """Count the records, with those of log entries that may not have been committed."""
        state = self._replica.state
        hosts = state.catalog.hosts.values()
        return Contents(
            keys=len(state.kv.entries),
            nodes=len(hosts),
            services=sum(len(host.services) for host in hosts),
            sessions=len(state.sessions.sessions),
        )

    def members(self) -> list[str]:
        """Return the names of the members in the survivor's configuration, voters first."""
        members = self.survivor.members
        return [*sorted(map(name_of, members.voters)), *sorted(map(name_of, members.learners))]

    def running_majority(self) -> list[str]:
        """Return the names of the old voters that still run if they are a majority, else nothing. Takes up to 3 s."""
        return self._data_dir.running_majority(self.survivor.members)

    def resume(self) -> None:
        """Let a node that has halted start again. Raises StartRefused if it has not halted."""
        self._data_dir.resume()

    def make_cluster(self, *, supersedes: bool = True) -> tuple[str, Path]:
        """Convert the directory to a new single-member cluster. Return its ID and the location of the old files.

        With `supersedes`, the old members halt when they meet the new cluster.
        """
        # The lost writes had indexes too, and some of those are fencing tokens that other systems remember.
        state = self._replica.state
        state.index = max(state.index + RESERVE, first_index_at(self._clock.wall()))
        members, previous = self._data_dir.make_cluster(
            self.survivor, self._replica, self._clock, supersedes=supersedes
        )
        return members.cluster_id, previous
