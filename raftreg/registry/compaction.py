"""Decides when this node compacts its data directory, and compacts all members on an operator's request.

A request is a replicated command. Each member that applies it compacts, and reports the outcome to the leader.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

from raftreg.consensus import Compactable, PeerStatus
from raftreg.errors import RaftregError, Refused
from raftreg.registry.registry import Registry
from raftreg.state import Topic
from raftreg.state.commands import LevelRaise
from raftreg.state.compaction import COMPACT, Compact
from raftreg.state.queries import Nothing
from raftreg.structs import FrozenStruct
from raftreg.versions import COMPACTION, level_required_text

log = logging.getLogger(__name__)

# A message to the leader: a report or None. The reply has those of all members.
_REPORTS_CALL: Final = "compactions"
_RECHECK_S: Final = 1.0
_PAUSE_S: Final = 10.0  # between automatic compactions
_POLL_S: Final = 0.1
_WAIT_S: Final = 300.0
_SILENT_S: Final = 5.0
_LOW_USAGE: Final = 0.8  # see `Quota.disk_usage`
_SHRUNK_BYTES_MIN: Final = 8 << 20
_RECLAIM_BYTES_MIN: Final = 1 << 20
_LEFTOVERS: Final = ("former-*", "damaged-*", "log/damaged-*", "receiving")


class CompactionResult(FrozenStruct, frozen=True):
    """The outcome at one member. `error` is "" if its disk holds no deleted data any more."""

    node: str
    error: str = ""
    bytes_before: int | None = None
    bytes_after: int | None = None


class Compaction:
    """Compacts when the state has shrunk by a third, when the disk is low, and on request."""

    def __init__(self, registry: Registry, data_dir: Path | None) -> None:
        """Create it before the log is replayed, so that a member that was down sees the requests that it missed."""
        self._registry = registry
        self._data_dir = data_dir
        consensus = registry.consensus
        self._storage = consensus if isinstance(consensus, Compactable) else None
        self._requested = asyncio.Event()
        self._stored = 0  # bytes on disk after the last compaction
        self._paused_until = 0.0
        # On the leader, by member: the index that it compacted through, then the fields of its result.
        self._reports: dict[str, list[Any]] = {}
        self._task: asyncio.Task[None] | None = None
        registry.on_topics(self._on_topics, keys=False)
        registry.on_leader_call(_REPORTS_CALL, self._on_report)

    async def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="compaction")

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def compact_all(self) -> list[CompactionResult]:
        """Compact every member, and wait until each has reported or is unreachable. Raises as `Registry.write`."""
        registry = self._registry
        await registry.read(Nothing())
        if registry.state.level < COMPACTION:
            raise Refused(409, level_required_text("compaction", COMPACTION, registry.state.level))
        through = registry.state.index
        written = await registry.write(Compact(0, through))
        while written.value:
            written = await registry.write(Compact(cast("int", written.value), through))
        end = registry.clock.now() + _WAIT_S
        while True:
            await asyncio.sleep(_POLL_S)
            reports = cast("dict[str, list[Any]]", await registry.tell_leader(_REPORTS_CALL, None))
            done = {name: row[1:] for name, row in reports.items() if row[0] >= written.index}
            members = (await registry.membership.view()).status
            pending = [peer for peer in members.peers if peer.name not in done]
            awaited = [peer.name for peer in pending if peer.id == members.id or _responds(peer)]
            if not awaited or registry.stopping or registry.clock.now() > end:
                break
        late = ["it did not report in time"]
        down = ["it is unreachable"]
        return [
            CompactionResult(peer.name, *done.get(peer.name, late if peer.name in awaited else down))
            for peer in members.peers
        ]

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        if COMPACT in topics:
            self._registry.recent.compacted = self._registry.state.index
            self._requested.set()

    async def _on_report(self, caller: str, report: object) -> object:
        if isinstance(report, list):
            self._reports[caller] = report
        return self._reports

    async def _run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_S):
                    await self._requested.wait()
            try:
                await self._step()
            except RaftregError as error:
                log.warning("the compaction was not reported to the leader: %s", error)
            except Exception:
                log.exception("the compaction failed unexpectedly")

    async def _step(self) -> None:
        registry = self._registry
        if self._requested.is_set():
            self._requested.clear()
            index = registry.state.index
            result = await self._compact("on request")
            error = result.error or await asyncio.to_thread(self._old_files_warning)
            await registry.tell_leader(_REPORTS_CALL, [index, error, result.bytes_before, result.bytes_after])
        elif reason := self._reason():
            await self._compact(reason)

    def _reason(self) -> str:
        """Return why an automatic compaction is due, or ""."""
        registry = self._registry
        quota = self._registry.quota
        if quota.disk is None or registry.clock.now() < self._paused_until:
            return ""
        used = quota.used
        shrunk = quota.peak - used
        if shrunk >= max(_SHRUNK_BYTES_MIN, quota.peak // 3) and registry.consensus.has_leader():
            return "because the state has shrunk"
        reclaimable = shrunk + quota.disk.stored - self._stored
        if self._is_disk_low and reclaimable >= max(_RECLAIM_BYTES_MIN, used // 10):
            return "because the disk is low"
        return ""

    @property
    def _is_disk_low(self) -> bool:
        return (self._registry.quota.disk_usage() or 0.0) >= _LOW_USAGE

    async def _compact(self, reason: str) -> CompactionResult:
        registry = self._registry
        storage = self._storage
        if storage is None:
            return CompactionResult(registry.node_name, "", 0, 0)
        before = await self._measure()
        used = registry.quota.used
        try:
            if self._is_disk_low:
                await self._make_room(storage)
            # Raising the feature level to its current value changes nothing, and every release knows the command.
            await storage.compact(lambda: registry.write(LevelRaise(registry.state.level)))
        except RaftregError as error:
            log.warning("the data directory was not compacted (%s): %s", reason, error)
            return CompactionResult(registry.node_name, str(error), before, await self._measure())
        finally:
            self._paused_until = registry.clock.now() + _PAUSE_S
        after = await self._measure()
        registry.quota.peak = max(used, registry.quota.used)
        self._stored = after or 0
        log.info("compacted the data directory from %s to %s bytes, %s", before, after, reason)
        return CompactionResult(registry.node_name, "", before, after)

    async def _make_room(self, storage: Compactable) -> None:
        """Raise Refused unless a new snapshot fits. One that fills the disk would stall the Raft log."""
        quota = self._registry.quota
        await storage.drop_fallback()
        await quota.measure()
        disk = quota.disk
        if disk is not None and disk.total and disk.free < (needed := min(quota.used, disk.stored)):
            raise Refused(507, f"a snapshot needs about {needed} bytes, and {disk.free} are free")

    async def _measure(self) -> int | None:
        quota = self._registry.quota
        await quota.measure()
        return None if quota.disk is None else quota.disk.stored

    def _old_files_warning(self) -> str:
        """Describe the old files that only an operator may delete, or return "". Blocks."""
        if self._data_dir is None:
            return ""
        found = sorted(str(path) for pattern in _LEFTOVERS for path in self._data_dir.glob(pattern))
        return f"old data remains until you delete {', '.join(found)}" if found else ""


def _responds(peer: PeerStatus) -> bool:
    return peer.connected and peer.last_contact_s is not None and peer.last_contact_s < _SILENT_S
