"""Detects a slow or hung disk under the write-ahead log, and decides whether another leader would do better.

A leader whose fsync hangs blocks all writes. But an election on slow disks takes several fsyncs, during which reads and
heartbeats fail too. So the leader transfers leadership only if a quorum of the other voters has shown that it is
faster: each has acknowledged an entry that the leader is still waiting for, in much less time than the leader's fsync.

If the new leader's disk hangs as well, the transfer did not help. Each such transfer in a row doubles both the fsync
time that the next leader tolerates and the period for which it does so. TimeoutNow carries their number.
"""

from bisect import bisect_right
from collections import deque
from math import inf
from operator import attrgetter
from typing import NamedTuple

from raftreg.consensus.core.member import Member
from raftreg.consensus.core.progress import Progress

HANGS_S = 2.0  # a leader transfers leadership if its fsync takes this much longer than those of a quorum
BACKOFF_RESET_S = 10.0  # a transfer has helped once the new leader has had no hung fsync for this long
BACKOFF_S = 15.0  # duration of the backoff after one transfer
TRANSFERS_MAX = 4  # the backoff stops growing at 32 s per fsync, for 2 minutes
# Latency varies, so a follower's counts twice, up to this much extra.
_MARGIN_MAX_S = 5.0


class DiskHealth:
    """Measures how long the WAL has been waiting for an fsync, on the member's clock."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._progress_at = member.now()  # time of the last fsync, or when nothing was last pending

    @property
    def _is_sync_pending(self) -> bool:
        wal = self._member.log.wal
        return wal.synced < wal.seq

    def record_sync(self) -> None:
        """Record that an fsync completed."""
        self._progress_at = self._member.now()

    def reset_if_idle(self) -> None:
        """Reset the timer if no record is pending. Call before appending to the log."""
        if not self._is_sync_pending:
            self.record_sync()

    # Their released names.
    moved = record_sync
    look = reset_if_idle

    @property
    def waited_s(self) -> float:
        """How long the current fsync has taken so far."""
        return self._member.now() - self._progress_at

    @property
    def hangs(self) -> bool:
        """Whether a record has been waiting for longer than HANGS_S."""
        return self._is_sync_pending and self.waited_s > HANGS_S

    @property
    def is_slow(self) -> bool:
        """Whether a record has been waiting for longer than a heartbeat interval."""
        return self._is_sync_pending and self.waited_s > self._member.timing.heartbeat_s


class _Sample(NamedTuple):
    """The end of the leader's log at one tick."""

    last_index: int
    appended_after: float  # the previous tick, so that a latency is never underestimated


class DiskComparison:
    """Compares the leader's disk with those of its followers. It samples on ticks, so that writes cost nothing more."""

    def __init__(self, member: Member, progress: Progress, disk: DiskHealth) -> None:
        self._member = member
        self._progress = progress
        self._disk = disk
        self.transfers = 0  # consecutive transfers for a slow disk that led to this member's leadership
        self._samples: deque[_Sample] = deque()  # only those that are not durable here, oldest first
        # By voter: the index of its newest acknowledged sample, and the latency.
        self._acks: dict[str, tuple[int, float]] = {}
        self._led_since = self._hung_at = self._sampled_at = member.now()

    def begin_term(self, transfers: int) -> None:
        """Start measuring, because this member became the leader after this many transfers for a slow disk."""
        self.transfers = min(transfers, TRANSFERS_MAX)
        self._samples.clear()
        self._acks.clear()
        self._led_since = self._hung_at = self._sampled_at = self._member.now()

    def sample(self) -> None:
        """Measure how long the voters take to acknowledge entries. Call it on each of the leader's ticks."""
        member = self._member
        samples = self._samples
        log = member.log
        now = member.now()
        while samples and samples[0].last_index <= log.durable:
            samples.popleft()
        if log.last > (samples[-1].last_index if samples else log.durable):
            samples.append(_Sample(log.last, self._sampled_at))
        self._sampled_at = now
        if self._disk.hangs:
            self._hung_at = now
        elif now - self._hung_at > BACKOFF_RESET_S:
            self.transfers = 0
        if samples:
            for voter in member.members.voters:
                self._record_ack(voter, now)

    def _record_ack(self, voter: str, now: float) -> None:
        """Record a voter's latency, if it has acknowledged another sample since the last tick."""
        count = self._count_acked(voter)
        if not count:
            return
        sample = self._samples[count - 1]
        previous_index, _ = self._acks.get(voter, (0, inf))
        if sample.last_index > previous_index:
            self._acks[voter] = (sample.last_index, now - sample.appended_after)

    def _count_acked(self, voter: str) -> int:
        """Return how many of the samples a voter has acknowledged."""
        return bisect_right(self._samples, self._progress.acked_index(voter), key=attrgetter("last_index"))

    def latency_s(self, voter: str) -> float:
        """Return an upper bound for a voter's fsync time. It is infinite unless the voter is ahead of this disk."""
        index, latency_s = self._acks.get(voter, (0, inf))
        if index <= self._member.log.durable or not self._progress.is_connected(voter):
            return inf
        acked = self._count_acked(voter)
        if acked < len(self._samples):  # Its current fsync may already have taken longer.
            return max(latency_s, self._member.now() - self._samples[acked].appended_after)
        return latency_s

    @property
    def tolerated_s(self) -> float:
        """How much longer than a follower's this leader's fsync may take."""
        factor: int = 2**self.transfers
        backs_off = self._member.now() - self._led_since < BACKOFF_S * factor / 2
        return HANGS_S * factor if backs_off else HANGS_S

    def faster_voters(self) -> list[str]:
        """Return the voters with a clearly faster disk, fastest first, or none if they are not a quorum."""
        if not self._disk.hangs:
            return []
        members = self._member.members
        limit_s = self._disk.waited_s - self.tolerated_s
        latencies = {voter: self.latency_s(voter) for voter in sorted(members.voters - {self._member.id})}
        faster = [
            voter for voter, took_s in latencies.items() if took_s + min(took_s, _MARGIN_MAX_S) < limit_s
        ]
        return sorted(faster, key=lambda voter: latencies[voter]) if members.majority(faster) else []
