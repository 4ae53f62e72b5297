"""Mutants that break durability, or the handling of slow disks."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftreg.consensus.cluster import identity
from raftreg.consensus.cluster.cluster_peers import ClusterPeers
from raftreg.consensus.core.disk_health import DiskComparison
from raftreg.consensus.core.election import Election
from raftreg.consensus.core.member import Member
from raftreg.consensus.core.raft import Raft
from raftreg.consensus.core.replication import Replication
from raftreg.consensus.core.snapshots import Snapshotter
from raftreg.consensus.storage import snapshot_files
from raftreg.consensus.storage.disk import Disk
from raftreg.consensus.storage.raft_log import LogEntry, RaftLog
from raftreg.consensus.storage.segment_format import SegmentReader
from raftreg.sim.disk import SimDisk
from raftreg.sim.mutants.mutant import mutant
from raftreg.sim.patches import Patches


@mutant("no-alignment", "crash")
def _no_alignment(patches: Patches) -> None:
    """The Raft log is not aligned with the snapshot on restart, so pysyncobj drops all of it."""
    patches.put(RaftLog, "align", lambda journal, previous, newest: None)


@mutant("leader-counts-undurable", "slow-disk")
def _leader_counts_undurable(patches: Patches) -> None:
    """The leader counts acks for entries that are not on its own disk yet."""
    original = Replication.count_acks

    def count_acks(replication: Replication, only: str | None = None) -> None:
        log = replication.member.log
        durable = log.durable
        log.durable = log.last
        original(replication, only)
        log.durable = durable

    patches.put(Replication, "count_acks", count_acks)


@mutant("single-voter-undurable", "single")
def _single_voter(patches: Patches) -> None:
    """A single-node cluster commits entries that are not on disk yet."""
    original = Raft.advance

    def advance(raft: Raft, *, is_due: bool = False) -> None:
        journal = raft.member.log
        durable = journal.durable
        journal.durable = journal.last
        original(raft, is_due=is_due)
        journal.durable = durable

    patches.put(Raft, "advance", advance)


@mutant("single-voter-votes-early", "single")
def _single_voter_votes_early(patches: Patches) -> None:
    """A single-node cluster elects itself before its vote is on disk."""
    original = Member.send_when_durable

    def send(own: Member, member: str | None, message: Any) -> bool:
        if member is None:
            own.callbacks.jobs(lambda: None, lambda _: own.vote_of_own_disk(message))
            return True
        return original(own, member, message)

    patches.put(Member, "send_when_durable", send)


@mutant("nothing-synced", "power")
def _nothing_synced(patches: Patches) -> None:
    """Files are written and never synced."""
    patches.put(SimDisk, "fdatasync", _count_sync)


@mutant("names-not-synced", "power")
def _dirs_not_synced(patches: Patches) -> None:
    """Directories are changed and never synced."""
    patches.put(SimDisk, "sync_directory", _count_sync)


def _count_sync(disk: SimDisk, _: object) -> None:
    disk.syncs += 1


@mutant("failed-sync-trusted", "single")
def _failed_sync_trusted(patches: Patches) -> None:
    """After a failed fsync, the next process assumes that whatever it can read is durable."""
    patches.put(SegmentReader, "unproved", lambda reader: b"")


@mutant("snapshot-not-synced", "snapshots")
def _snapshot_not_synced(patches: Patches) -> None:
    """A snapshot is renamed into place before its content is synced."""

    def write(path: Path, chunks: Iterable[bytes], *, disk: Disk) -> int:
        fresh = path.with_name(path.name + ".new")
        handle = disk.open(fresh, create=True)
        data = b"".join(chunks)
        disk.write(handle, 0, data)
        disk.close(handle)
        disk.rename(fresh, path)
        disk.sync_directory(path.parent)
        return len(data)

    patches.put(snapshot_files, "write_atomically", write)


@mutant("log-cut-before-snapshot", "snapshots")
def _log_cut_before_snapshot(patches: Patches) -> None:
    """Log segments are deleted when a snapshot starts, not when it is durable."""
    original = Snapshotter.serialize

    def serialize(snapshotter: Snapshotter, data: Any, id_: int) -> None:
        original(snapshotter, data, id_)
        snapshotter.member.log.release(data[1][1])

    patches.put(Snapshotter, "serialize", serialize)


@mutant("log-cut-under-members", "never-the-end")
def _log_cut_under_members(patches: Patches) -> None:
    """The log is compacted during a snapshot transfer, dropping the entries that the follower needs next."""
    patches.put(Snapshotter, "_must_wait", lambda snapshotter: False)


@mutant("segments-without-preamble", "power")
def _segments_without_preamble(patches: Patches) -> None:
    """New segments do not start with the term and vote, so these are lost with the old segments."""
    patches.put(RaftLog, "preamble", lambda journal: [])


@mutant("one-entry-slices", "tails")
def _one_entry_slices(patches: Patches) -> None:
    """A log slice may hold a single large entry, so pysyncobj does not truncate a conflicting tail."""

    def bounded(journal: RaftLog, start: int, stop: int, size_max: int) -> list[LogEntry]:
        entries = journal.entries[start:stop]
        size = 0
        for position, entry in enumerate(entries):
            size += len(entry[0])
            if size > size_max and position:
                return entries[:position]
        return entries

    patches.put(RaftLog, "_bounded_slice", bounded)


@mutant("lost-disk-readmitted", "wipe")
def _lost_disk_readmitted(patches: Patches) -> None:
    """A node that lost its disk rejoins under its old member id."""
    original = identity._read_or_make

    def read_or_make(*place: Any) -> Any:
        return replace(original(*place), incarnation="0")

    patches.put(identity, "_read_or_make", read_or_make)
    patches.put(ClusterPeers, "_lost_entries_error", lambda *_: None)
    patches.put(identity.DataDir, "judge_starts", lambda *_: None)


@mutant("disks-not-compared", "all-disks-slow")
def _disks_not_compared(patches: Patches) -> None:
    """A leader with a slow disk assumes that the other disks are fast."""
    patches.put(DiskComparison, "latency_s", lambda disks, voter: 0.0)


@mutant("one-faster-disk-suffices", "one-fast-disk")
def _one_faster_disk_suffices(patches: Patches) -> None:
    """A leader with a slow disk transfers leadership although no quorum is faster."""
    original = DiskComparison.latency_s

    def latency_s(disks: DiskComparison, voter: str) -> float:
        return min(original(disks, one) for one in disks._member.members.voters)

    patches.put(DiskComparison, "latency_s", latency_s)


@mutant("transfers-without-backoff", "slow-disk-follows-leader")
def _transfers_without_backoff(patches: Patches) -> None:
    """A new leader does not know that its predecessor gave up for a slow disk."""
    original = DiskComparison.begin_term
    patches.put(DiskComparison, "begin_term", lambda disks, transfers: original(disks, 0))


@mutant("hung-disk-votes", "dead-among-slow-disks")
def _hung_disk_votes(patches: Patches) -> None:
    """A member whose disk hangs campaigns and grants pre-votes."""
    patches.put(Election, "abstains", Election.vote_waits)
