"""Frees a member's disk of everything that its current state no longer needs.

Usually a member keeps two snapshots and the log since the older one, in segments of 64 MiB. Compaction leaves one
snapshot and a new segment. It uses only the steps of an ordinary snapshot, so a crash at any point loses nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftreg.consensus.core.raft import Raft
from raftreg.consensus.storage.wal import Wal
from raftreg.errors import Refused, StartRefused

_POLL_S: Final = 0.02
_WRITE_S_MAX: Final = 10.0


class LogCompaction:
    """The steps raise Refused (500) with the reason if they fail. Run one at a time."""

    def __init__(self, raft: Raft, wal: Wal) -> None:
        self._member = raft.member
        self._snapshotter = raft.snapshotter
        self._wal = wal

    async def drop_fallback(self) -> int:
        """Delete the older snapshot and the segments that only it needs. This takes no free space and no quorum.

        Returns the number of the oldest segment that is left.
        """
        snapshotter = self._snapshotter
        outcomes: asyncio.Queue[object] = asyncio.Queue()
        self._member.callbacks.jobs(snapshotter.store.keep_only_newest, outcomes.put_nowait)
        outcome = await outcomes.get()
        if isinstance(outcome, (OSError, StartRefused)):
            raise Refused(500, f"the older snapshot was not deleted: {outcome}")
        if isinstance(outcome, BaseException):
            raise outcome
        if snapshotter.durable_index:
            snapshotter.became_durable()
        return await self._wal.drop_again()

    async def compact(self, append: Callable[[], Awaitable[object]]) -> None:
        """Return once no file holds an entry that was applied before the call, or an earlier state.

        `append` commits an entry without effect. Two are needed, because a snapshot includes its last two entries and
        the log keeps them too.
        """
        member = self._member
        wal = self._wal
        seq = wal.seq
        await _wait_durable(lambda: wal.synced >= seq)
        last_segment = wal.end_segment()
        index = member.log.last + 2
        while member.applied_index < index:
            await append()
        await _wait_durable(lambda: member.log.durable >= index)
        await self._snapshot_at(index)
        if await self.drop_fallback() <= last_segment:
            raise Refused(500, "an old segment of the Raft log was not deleted")

    async def _snapshot_at(self, index: int) -> None:
        """Return once a snapshot that includes this entry is durable."""
        snapshotter = self._snapshotter
        while snapshotter.durable_index < index:
            snapshotter.write_now()
            await asyncio.sleep(_POLL_S)
            await _wait_until(lambda: not snapshotter.is_writing)
            if snapshotter.failure:
                raise Refused(500, f"the snapshot was not written: {snapshotter.failure}")


async def _wait_durable(is_durable: Callable[[], bool]) -> None:
    try:
        async with asyncio.timeout(_WRITE_S_MAX):
            await _wait_until(is_durable)
    except TimeoutError:
        raise Refused(500, f"the Raft log was not written within {_WRITE_S_MAX:g} s") from None


async def _wait_until(is_done: Callable[[], bool]) -> None:
    while True:
        if is_done():
            return
        await asyncio.sleep(_POLL_S)
