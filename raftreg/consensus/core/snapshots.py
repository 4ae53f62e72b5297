"""Decides when to take a snapshot and writes it in a worker thread. Replaces pysyncobj's serializer."""

import logging
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from pysyncobj.config import SERIALIZER_STATE

from raftreg.consensus import StateMachine
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.progress import Progress
from raftreg.consensus.members import Members
from raftreg.consensus.storage.raft_log import Entry, LogEntry
from raftreg.consensus.storage.snapshot_files import Snapshot, SnapshotStore
from raftreg.errors import Fatal, StartRefused

_log = logging.getLogger(__name__)
RETRY_S = 5.0
# Log size that triggers a snapshot regardless of the entry count, because the log is held in memory.
LOG_BYTES = 256 << 20
# While a member catches up, the log may exceed its entry and byte limits by these factors.
LONGEST_LOG = 8
LARGEST_LOG = 2
# A member that is behind on applying takes a snapshot only after this multiple of the usual entry count.
LAGGING = 2
# Copying the state uses most of the time budget of an event loop iteration. So a snapshot waits, for at most POSTPONED
# ticks, for one that spent at most LITTLE_S applying entries.
POSTPONED = 8
LITTLE_S = 0.001


@lru_cache(maxsize=16)
def _shift(last: int, interval: int, phase: float) -> int:
    """Return the offset, at most `interval` / 2 either way, that staggers this member's next snapshot.

    The first member snapshots at multiples of `interval`, and the others are spread evenly in between.
    """
    offset = round(phase * interval - last) % interval
    return offset if 2 * offset <= interval else offset - interval


class _Finished(NamedTuple):
    """The outcome of a snapshot, as pysyncobj expects it."""

    state: Any  # SERIALIZER_STATE.SUCCESS or FAILED
    first_retained: int  # the index up to which pysyncobj then compacts its log


class Snapshotter:
    """Implements pysyncobj's serializer interface, which it calls on ticks and when a member needs a snapshot."""

    def __init__(
        self, member: Member, progress: Progress, machine: StateMachine, store: SnapshotStore
    ) -> None:
        self.member = member
        self.progress = progress
        self.machine = machine
        self.store = store
        self.send_snapshot: Callable[[str], None] = lambda peer: None  # set by `snapshot_transfer`
        self.log_bytes: int | None = None  # a lower limit than LOG_BYTES, for a node with little memory
        self.durable_index = 0  # of the newest snapshot that is on disk
        # The state machine's effort counter and the state's size at that snapshot.
        self._snapshot_effort = self.machine.effort()
        self._size_bytes = 0
        # Newest and previous entry of the snapshot being loaded.
        self.loading: tuple[Entry, Entry] | None = None
        self.failure = ""  # why the last snapshot was not written
        self._running: int | None = None  # `first_retained` of the snapshot that is being written
        self._finished: _Finished | None = None
        self._retry_at = 0.0
        self._postponed_ticks = 0
        self._member_count = 1
        self._slot_offset = 0.0  # this member's rank among them, in [0, 1)

    @property
    def under_way(self) -> bool:
        """Whether a snapshot is being written, or is written but not yet reported to pysyncobj."""
        return self._running is not None or self._finished is not None

    @property
    def is_writing(self) -> bool:
        return self._running is not None

    def record_loaded(self, size_bytes: int) -> None:
        """Record that the state machine was loaded from a snapshot of this size."""
        self._snapshot_effort = self.machine.effort()
        self._size_bytes = size_bytes

    stands_for = record_loaded  # its released name

    @property
    def has_ended(self) -> bool:
        """Whether a finished snapshot has yet to be reported to pysyncobj."""
        return self._finished is not None

    def use(self, members: Members) -> None:
        """Recompute this member's slot in the staggered snapshot schedule for a new configuration."""
        self._member_count = len(members.all)
        self._slot_offset = sum(other < self.member.id for other in members.all) / self._member_count

    def begins(self) -> bool:
        """Return whether to start a snapshot now: one is due, and this tick is short or it cannot wait longer."""
        if not self.is_due():
            return False
        if self.member.applying_s <= LITTLE_S or self._postponed_ticks == POSTPONED:
            return True
        self._postponed_ticks += 1
        self.member.want_tick()
        return False

    def is_due(self) -> bool:
        """Return whether a restart would have too many entries or commands to replay.

        Replaying a command is several times slower than loading its result from a snapshot. To limit write
        amplification, the command count triggers a snapshot only if the log has grown to half the size of the state.
        Snapshots are deferred while the log is being replayed, and staggered so that members are not all busy at once.
        """
        member = self.member
        interval = self.member.snapshot_entries
        applied = member.applied_index - self.durable_index
        if applied <= 0 or self.under_way:
            return False
        if self.log_is_large:
            return True
        if member.applied_index != member.commit_index and applied <= interval * LAGGING:
            return False
        if applied > interval + _shift(self.durable_index, interval, self._slot_offset):
            return True
        effort = self.machine.effort()
        commands_since = effort - self._snapshot_effort
        if commands_since <= interval + _shift(self._snapshot_effort, interval, self._slot_offset):
            return False
        is_worth_writing = 2 * member.log.size_bytes >= self._size_bytes
        return is_worth_writing and self._is_in_own_slot(effort, interval)

    def _is_in_own_slot(self, effort: int, interval: int) -> bool:
        """Return whether `effort` is in this member's share of the current `interval` of commands."""
        slot_start = round(self._slot_offset * interval)
        position = (effort - slot_start) % interval
        return position < interval / self._member_count

    @property
    def _log_max(self) -> int:
        return min(LOG_BYTES, self.log_bytes or LOG_BYTES)

    @property
    def log_is_large(self) -> bool:
        """Whether the log's memory use alone calls for a snapshot. The threshold is staggered across members."""
        return bool(self.member.log.size_bytes > self._log_max * (1.0 - self._slot_offset / 2))

    def checkSerializing(self) -> tuple[Any, int | None]:  # pysyncobj's name
        """Report the snapshot's progress. pysyncobj polls this and compacts its log after SUCCESS."""
        failed = self._finished is not None and self._finished.state == SERIALIZER_STATE.FAILED
        if self._running is not None or (self._must_wait() and not failed):
            return SERIALIZER_STATE.SERIALIZING, self._running
        if self._finished is not None:
            finished = self._finished
            self._finished = None
            return finished
        if self.member.now() < self._retry_at:
            return SERIALIZER_STATE.SERIALIZING, None
        return SERIALIZER_STATE.NOT_SERIALIZING, None

    def _must_wait(self) -> bool:
        """Return whether to delay compaction, within limits, because a lagging member still needs the log."""
        log = self.member.log
        if (
            len(log) >= self.member.snapshot_entries * LONGEST_LOG
            or log.size_bytes > self._log_max * LARGEST_LOG
        ):
            return False
        return self.progress.needs_log

    def serialize(self, data: tuple[Any, Entry, Entry, Any], id_: int) -> None:
        """Freeze the state now, then encode and write it in the worker thread.

        The thread pauses after each chunk, so that it does not keep the GIL from the event loop or the CPU from other
        processes.
        """
        _, newest_fields, previous_fields, _ = data
        newest = LogEntry(*newest_fields)
        previous = LogEntry(*previous_fields)
        state = self.machine.freeze()
        level = self.machine.level()
        members_entry = self.member.log.members_at(newest.index)
        history = self.member.history.summary_at(newest.index, newest.term)
        self._running = id_
        self._postponed_ticks = 0
        effort = self.machine.effort()

        def chunks() -> Iterator[bytes]:
            for chunk in state():
                yield chunk
                if not self.log_is_large:
                    self.member.callbacks.rest()

        def write() -> object:
            return effort, self.store.save(
                Snapshot(newest, previous, members_entry, chunks(), level, history)
            )

        self.member.callbacks.jobs(write, self._on_written)

    def write_now(self) -> None:
        """Take a snapshot now, even if none is due, unless one is being written."""
        journal = self.member.log
        position = self.member.applied_index - journal.first
        if self._running is None and position > 0:
            previous, newest = journal.entries[position - 1 : position + 1]
            self.serialize((None, newest, previous, None), previous.index)

    def _on_written(self, outcome: object) -> None:
        """Handle the worker thread's outcome: the state's effort counter and size, or an exception."""
        running = self._running
        self._running = None
        self.failure = ""
        if isinstance(outcome, (OSError, StartRefused)):
            _log.error("snapshot not written, retrying in %.0f s: %s", RETRY_S, outcome)
            self.failure = str(outcome)
            self._retry_at = self.member.now() + RETRY_S
            self._finished = _Finished(SERIALIZER_STATE.FAILED, running or 0)
        elif isinstance(outcome, BaseException):
            raise outcome
        else:
            assert isinstance(outcome, tuple)
            self._snapshot_effort, self._size_bytes = outcome
            self._finished = _Finished(SERIALIZER_STATE.SUCCESS, running or 0)
            self.became_durable()
        self.member.want_tick()

    def became_durable(self) -> None:
        """After a snapshot was written or received, release the log below the oldest retained snapshot."""
        try:
            indexes = self.store.indexes()  # newest first
        except OSError as error:
            _log.error("cannot list the snapshots, so the log is kept until the next one: %s", error)
            return
        self.durable_index = indexes[0]
        self.member.log.release(indexes[-1])

    def deserialize(self) -> tuple[None, Entry, Entry, list[Any]]:
        """Return the snapshot's metadata to pysyncobj. The state machine has already been restored."""
        if self.loading is None:
            raise Fatal("pysyncobj tried to load a snapshot, but none is pending")
        newest, previous = self.loading
        return None, newest, previous, []

    def getTransmissionData(self, node: Any) -> tuple[bytes, bool, bool] | None:
        """Start our own transfer to the member, and report to pysyncobj that the snapshot was sent."""
        self.send_snapshot(node.id)
        return b"", False, True  # data, is the first chunk, is the last chunk

    def setTransmissionData(self, data: Any) -> bool:  # pysyncobj's name
        """Unused: `replication` never passes snapshot messages to pysyncobj."""
        return False

    def cancelTransmisstion(self, id_: Any) -> None:  # pysyncobj's spelling
        """Do nothing: pysyncobj calls this on every broadcast for disconnected members, but transfers resume."""
