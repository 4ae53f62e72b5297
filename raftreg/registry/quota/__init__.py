"""The storage quota: rejects writes that would grow the state beyond the memory or disk space of the cluster.

The node that takes a write from its client decides, before the write is proposed. So the quota never affects what a
committed command does. Every member holds the whole state, so the smallest quota of all members applies. Members
exchange their quotas and free disk space through the leader (`raftreg.duties.cluster_history`).
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from raftreg.config.parsers import AUTO
from raftreg.consensus import Consensus
from raftreg.errors import Refused
from raftreg.model import SERF_HEALTH, SERVER_SERVICE
from raftreg.registry.quota.disk import INODE_RESERVE, DiskSpace, measure_disk
from raftreg.registry.quota.growth import NEVER_GROW, growth_of
from raftreg.registry.quota.member_quotas import MemberQuotas
from raftreg.registry.quota.sync_writes import resumes_sync
from raftreg.registry.quota.usage import SpaceUsage
from raftreg.registry.quota.work import MAINTENANCE, check_limits
from raftreg.runtime.measurement import BlockingMeasurement
from raftreg.runtime.memory import budget_for, memory_limit
from raftreg.runtime.metrics import Metrics
from raftreg.state import State
from raftreg.state.commands import CheckUpdate, Command, KVSet, Register, RestoreBegin, Transaction
from raftreg.state.configuration.ruled_writes import unwrapped
from raftreg.state.features.acl import Login, PolicyPut, RolePut, TokenPut
from raftreg.state.features.config_entries import IntentionSet
from raftreg.state.instance_lookup import services_called
from raftreg.state.sizes import HEALTH_BYTES
from raftreg.state.tables import size_of
from raftreg.versions import HISTORY_GAPS

log = logging.getLogger(__name__)

FULL: Final = 507  # HTTP status: Insufficient Storage
# Writes that keep existing instances and permissions up to date may use this multiple of the quota.
HEADROOM: Final = 1.25
_OVERSHOOT_BYTES: Final = 4 << 20  # Nodes admit concurrent writes without knowing of each other's.
_SMALL_BYTES: Final = 1024  # A smaller command is not examined while the state is well below the quota.
_SAFE_USAGE: Final = 0.9
_TRACKED_BYTES: Final = 4096  # Growth above this counts while its write is in flight.
_IN_FLIGHT_TTL_S: Final = 10.0
_DISK_MARGIN_BYTES: Final = 64 << 20  # one segment of the Raft log
_REFRESH_EVERY_BYTES: Final = 1 << 20
_EVICTED_SHARE: Final = 0.01  # of the quota, which an eviction frees beyond what its write needs
_REPORT_VALID_S: Final = 10.0
_SAVED_AGE_S: Final = 1e9  # of a report from before this node started, so that any other replaces it


def limit_for(setting: int) -> int | None:
    """Return the bytes that a value of `max-state-bytes` stands for, or None for no quota. Blocks."""
    return budget_for(memory_limit()).state if setting == AUTO else setting or None


class Quota:
    """The limits of this node and of its peers. Without `configure` there are none."""

    def __init__(self, state: State, consensus: Consensus, node_name: str, now: Callable[[], float]) -> None:
        self._state = state
        self._consensus = consensus
        self._name = node_name
        self._now = now
        self.limit: int | None = None  # bytes: the smallest quota of all members
        self.limited_by = node_name
        self.rejected = 0
        # Proposes that the histories of deleted keys shrink to this many bytes.
        self.evict_histories: Callable[[int], None] | None = None
        self.peak = 0  # the highest value of `used` since the last compaction
        self.usage = SpaceUsage(state, lambda: self.used, now)
        self._own_limit: int | None = None
        self._data_dir: Path | None = None
        self._file: MemberQuotas | None = None
        # By member: its quota, whether its disk is low, and when that was reported.
        self._members: dict[str, tuple[int | None, bool, float]] = {}
        self._low_disks: list[str] = []  # empty while a quorum has enough space
        self._silent_voters: list[str] = []
        self._disk = BlockingMeasurement(lambda: measure_disk(self._data_dir), None)
        # Bytes admitted since the disk was measured, and how many of them `refresh` has seen.
        self._unmeasured_bytes = self._refreshed_at_bytes = 0
        self._in_flight: OrderedDict[bytes, tuple[int, float]] = OrderedDict()  # by request id: growth, time
        self._in_flight_bytes = 0
        self._warned_at = float("-inf")
        # The size of the state at an index.
        self._used_bytes = 0
        self._used_index = -1

    def configure(self, setting: int, data_dir: Path | None = None) -> None:
        """Apply the setting `max-state-bytes`, and watch the free space of the data directory. Blocks."""
        self._own_limit = limit_for(setting)
        self._data_dir = data_dir
        self._disk.value = measure_disk(data_dir)
        self._unmeasured_bytes = 0
        self._file = None if data_dir is None else MemberQuotas(data_dir)
        for name, limit in self._file.saved.items() if self._file else ():
            self._members.setdefault(name, (limit, False, self._now() - _SAVED_AGE_S))
        self.refresh()

    def use_limit(self, limit: int | None) -> bool:
        """Change this node's quota to a result of `limit_for`. Return whether it differs."""
        is_new = limit != self._own_limit
        self._own_limit = limit
        self.refresh()
        return is_new

    @property
    def used(self) -> int:
        """The estimated bytes of the state."""
        if self._used_index != self._state.index:
            self._used_bytes = size_of(self._state)
            self._used_index = self._state.index
            self.peak = max(self.peak, self._used_bytes)
        return self._used_bytes

    @property
    def restore_limit(self) -> int | None:
        """The largest state that a restore may bring: any that writes can reach, and at least the current one."""
        if self.limit is None:
            return None
        return max(int(self.limit * HEADROOM) + min(self.limit // 4, _OVERSHOOT_BYTES), self.used)

    def admit(self, command: Command, request_id: bytes, size: int) -> Command:
        """Return the command to propose, or raise Refused. `size` is that of its encoding.

        A health update is never rejected. If there is no room for its output, the returned command has a shorter one.
        """
        kind = type(command)
        if kind in NEVER_GROW:
            if kind is RestoreBegin and self._low_disks:
                raise self._rejection(0)
            return command
        is_exempt = kind is KVSet or self._is_own_registration(command)
        if not is_exempt and not self._state.remembers(request_id):
            check_limits(self._state, unwrapped(command))
        self._unmeasured_bytes += size
        if self._unmeasured_bytes - self._refreshed_at_bytes > _REFRESH_EVERY_BYTES:
            self.refresh()
        limit = self.limit
        surely_fits = limit is None or (size < _SMALL_BYTES and self.used < limit * _SAFE_USAGE)
        if surely_fits and not self._low_disks:
            return command
        growth = growth_of(self._state, command)
        is_admitted = self._has_room(command, growth, size) or self._state.remembers(request_id)
        if not is_admitted and not self._make_room(command, growth):
            if isinstance(command, CheckUpdate):
                output = _truncate_output(command.output)
                return command if output == command.output else replace(command, output=output)
            if not self._is_own_registration(command):
                raise self._rejection(growth)
        if growth > _TRACKED_BYTES and request_id not in self._in_flight:
            self._in_flight[request_id] = growth, self._now()
            self._in_flight_bytes += growth
        return command

    def _has_room(self, command: Command, growth: int, size: int) -> bool:
        self._forget_finished()
        is_maintenance = _is_maintenance_write(self._state, command)
        # Overwriting a large value does not grow the state, but it does grow the Raft log on disk.
        if (
            self._low_disks
            and not is_maintenance
            and (growth > 0 or (size > _TRACKED_BYTES and _stores_values(unwrapped(command))))
        ):
            return False
        if growth <= 0 or self.limit is None:
            return True
        return self.used + self._in_flight_bytes + growth <= self.limit * (HEADROOM if is_maintenance else 1)

    def _make_room(self, command: Command, growth: int) -> bool:
        """Evict histories of deleted keys ahead of the command, if that is enough for it. Return whether it is."""
        if self._low_disks or self.limit is None or self.evict_histories is None:
            return False
        limit = int(self.limit * (HEADROOM if _is_maintenance_write(self._state, command) else 1))
        others = self.used - self._state.kv_history.deleted_bytes
        room = limit - others - self._in_flight_bytes - growth
        if room < 0 or self._state.level < HISTORY_GAPS:
            return False
        self.evict_histories(max(0, room - int(limit * _EVICTED_SHARE)))
        return True

    def _forget_finished(self) -> None:
        while self._in_flight:
            request_id, (growth, since) = next(iter(self._in_flight.items()))
            if not self._state.remembers(request_id) and self._now() - since < _IN_FLIGHT_TTL_S:
                return
            del self._in_flight[request_id]
            self._in_flight_bytes -= growth

    def _is_own_registration(self, command: Command) -> bool:
        """Return whether the command is this node's self-registration, which must succeed even over quota."""
        return (
            isinstance(command, Register)
            and command.node_name == self._name
            and command.service is not None
            and command.service.id == SERVER_SERVICE
            and [check.id for check in command.checks] == [SERF_HEALTH]
        )

    def _rejection(self, growth: int) -> Refused:
        if self._low_disks:
            names = ", ".join(self._low_disks)
            text = f"not enough free disk space on {names} (bytes or inodes). Free some space there"
            if self._silent_voters:
                text += f", or restart {', '.join(self._silent_voters)}"
        else:
            text = (
                f"storage quota exceeded: the state takes {self.used} of {self.limit} bytes, and this write adds "
                f"{growth}. Delete data, or raise max-state-bytes or the memory limit of node {self.limited_by}"
            )
        self.rejected += 1
        if self._now() - self._warned_at >= 60.0:
            self._warned_at = self._now()
            log.warning("writes are rejected: %s", text)
        return Refused(FULL, f"{text}.")

    # Disk space, and the other members.

    async def measure(self) -> None:
        """Measure this node's disk in a thread, and `refresh`."""
        if self._data_dir is not None and await self._disk.update():
            self._unmeasured_bytes = 0
        self.refresh()

    @property
    def disk(self) -> DiskSpace | None:
        """The last measurement of this node's disk."""
        return self._disk.value

    def free_bytes(self) -> int | None:
        """Return the free disk space at the last measurement, or None if it is unknown."""
        space = self._disk.value
        return space.free if space is not None and space.total else None

    def free_inodes(self) -> int | None:
        return None if self._disk.value is None else self._disk.value.free_inodes

    def disk_reserve(self, space: DiskSpace) -> int:
        """Return the free bytes below which a disk is low: room for the next snapshot, and for logging deletions."""
        return self.used + min(_DISK_MARGIN_BYTES, space.total // 10)

    def refresh(self) -> None:
        """Derive the limits of the cluster again. Writes since the last `measure` count as used disk space."""
        now = self._now()
        self._refreshed_at_bytes = self._unmeasured_bytes
        self._members[self._name] = self._own_limit, self._is_disk_low(), now
        voters = {peer.name: peer.voter for peer in self._consensus.status().peers} or {self._name: True}
        # Rows of other nodes are kept, because the list of members is incomplete until the Raft log is loaded.
        limits = [
            (limit, name)
            for name, (limit, _, _) in self._members.items()
            if limit is not None and (name in voters or name == self._name)
        ]
        self.limit, self.limited_by = min(limits, default=(None, self._name))
        recent = {
            name: is_disk_low
            for name, (_, is_disk_low, at) in self._members.items()
            if voters.get(name) and now - at < _REPORT_VALID_S
        }
        low = sorted(name for name, is_disk_low in recent.items() if is_disk_low)
        count = sum(voters.values())
        # A node with a full disk only falls behind. Writes go on as long as a quorum is reachable and can store them.
        # If too few voters have reported, this node may be cut off, and its clients should try another one.
        has_enough_reports = 2 * len(recent) > count or 2 * len(low) >= count
        self._silent_voters = sorted(
            name for name, is_voter in voters.items() if is_voter and name not in recent
        )
        self._low_disks = low if has_enough_reports and 2 * (len(recent) - len(low)) <= count else []

    def _is_disk_low(self) -> bool:
        space = self._disk.value
        if space is None:
            return False
        if space.free_inodes is not None and space.free_inodes < INODE_RESERVE:
            return True
        return space.total > 0 and space.free - self._unmeasured_bytes < self.disk_reserve(space)

    def reports(self) -> dict[str, list[Any]]:
        """Return [quota, low disk, age in seconds] for each member, to send to other nodes."""
        now = self._now()
        names = {self._name, *(peer.name for peer in self._consensus.status().peers)}
        return {
            name: [limit, low, now - at] for name, (limit, low, at) in self._members.items() if name in names
        }

    def has_heard_from_all(self) -> bool:
        """Return whether every member has reported recently."""
        ages = [age_s for _, _, age_s in self.reports().values()]
        return sum(age_s < _REPORT_VALID_S for age_s in ages) >= len(self._consensus.status().peers)

    async def save(self) -> None:
        """Store the other members' quotas in the data directory if they have changed."""
        quotas = {name: limit for name, (limit, _, _) in self._members.items() if name != self._name}
        if self._file is not None and quotas != self._file.saved:
            await asyncio.to_thread(self._file.save, quotas)

    def learn(self, reports: Mapping[str, Any]) -> None:
        """Merge the `reports` of another node, keeping the newer entry for each member."""
        now = self._now()
        for name, (limit, is_disk_low, age_s, *_) in reports.items():
            existing = self._members.get(name)
            if existing is None or existing[2] < now - age_s:
                self._members[name] = limit, is_disk_low, now - age_s
        self.refresh()

    def disk_usage(self) -> float | None:
        """Return how much of the space that is available to this node is taken or reserved. At 1 the disk is low."""
        space = self._disk.value
        shares = []
        if space is not None and space.total:
            shares.append((space.stored + self.disk_reserve(space)) / max(1, space.stored + space.free))
        if space is not None and space.free_inodes is not None:
            shares.append(INODE_RESERVE / max(1, space.free_inodes))
        return round(max(shares), 4) if shares else None

    def add_metrics(self, metrics: Metrics) -> None:
        metrics.add_gauge("state_bytes", "Estimated size of the state in memory.", lambda: self.used)
        text = "Storage quota: the smallest max-state-bytes of all members; 0 without a quota."
        metrics.add_gauge("state_quota_bytes", text, lambda: self.limit or 0)
        text = (
            "Share of the available disk space that this node uses or reserves; at 1 the disk counts as full."
        )
        metrics.add_gauge("disk_usage_ratio", text, lambda: self.disk_usage() or 0.0)
        text = "Writes rejected with 507 because of the storage quota or low disk space."
        metrics.add_counter("writes_over_quota", text, lambda: self.rejected)


def _is_maintenance_write(state: State, command: Command) -> bool:
    """Return whether the command keeps known instances or their health current, changes permissions or logs in."""
    if resumes_sync(state, command):
        return True
    match command:
        case CheckUpdate() | Login():
            return True
        case TokenPut() | PolicyPut() | RolePut():
            return not command.is_new
        case IntentionSet():
            return command.source.get("Action") == "deny"
        case Register():
            catalog = state.catalog
            service = command.service
            host = catalog.host(command.node_name)
            if host is None:
                return False
            if service is not None and service.id not in host.services:
                # An instance that re-registers through another node moves to that node.
                return command.moves and _runs_elsewhere(state, service.id, service.address)
            return all(one.id in host.checks or one.id.startswith(MAINTENANCE) for one in command.checks)
    return False


def _runs_elsewhere(state: State, service_id: str, address: str) -> bool:
    return bool(address) and any(
        one.address == address for _, one in services_called(state.catalog, service_id)
    )


def _stores_values(command: Command) -> bool:
    """Return False for a transaction without values, such as one that deletes many keys."""
    if isinstance(command, Transaction):
        return any(step.kv is not None and step.kv.value for step in command.operations)
    return True


def _truncate_output(output: str) -> str:
    """Return the beginning of a check's output, which fits into the space that every check reserves."""
    return output[: HEALTH_BYTES - len("critical")].encode("ascii", "replace").decode()
