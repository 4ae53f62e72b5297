"""The write-ahead log: batches, segments, full and failing disks."""

import asyncio
import errno
from pathlib import Path

import pytest

from raftreg.consensus.storage.disk import RealDisk, SyncFailed
from raftreg.consensus.storage.segments import Segments, segment_name
from raftreg.consensus.storage.wal import BATCH_BYTES, Wal
from tests.asynchronous import until
from tests.consensus.disks import FaultyDisk
from tests.consensus.loops import on_loop

LARGE = b"x" * (5 << 20)  # More than is allocated ahead.


class Journal:
    """Records the WAL's callbacks and lets a test wait for them."""

    def __init__(self, directory: Path, disk: FaultyDisk | None = None, **settings: int) -> None:
        self.disk = disk or FaultyDisk()
        self.wal = Wal(directory, "c0ffee", "n1.0123", disk=self.disk, **settings)  # type: ignore[arg-type]
        self.recovered = list(self.wal.recover())
        self.disk.done.clear()
        self.synced: list[int] = []
        self.failures: list[BaseException] = []
        self.full: list[bool] = []
        loop = asyncio.get_running_loop()
        self.wal.start(
            loop,
            self.synced.append,
            lambda: [b"preamble"],
            self.failures.append,
            lambda error: self.full.append(error is not None),
        )

    async def write(self, *records: bytes, index: int | None = None) -> None:
        """Append, kick, and wait until it is durable."""
        for record in records:
            self.wal.append(record, index)
        self.wal.kick()
        await until(lambda: self.wal.synced == self.wal.seq)


@on_loop
async def test_durable_count_advances_only_after_sync(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    assert 1 == journal.wal.append(b"a")
    assert 2 == journal.wal.append(b"b")
    assert (2, 0) == (journal.wal.seq, journal.wal.synced)
    assert journal.wal.backlog_bytes > 0
    journal.wal.kick()
    await until(lambda: bool(journal.synced))
    assert ([2], 2, 0) == (journal.synced, journal.wal.synced, journal.wal.backlog_bytes)
    await journal.write(b"c")
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"a", b"b", b"c"] == later.recovered
    assert (3, 3) == (later.wal.seq, later.wal.synced)
    assert 4 == later.wal.append(b"d")
    await later.wal.close()


@on_loop
async def test_one_write_and_one_sync_for_a_batch(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    await journal.write(*[b"record"] * 100)
    await journal.wal.close()
    assert ["write", "sync"] == journal.disk.done[:2]
    assert 1 == len(journal.synced)


@on_loop
async def test_appends_during_a_sync_form_the_next_batch(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    journal.wal.append(b"a")
    journal.wal.kick()
    journal.wal.append(b"b")
    journal.wal.append(b"c")
    await until(lambda: journal.wal.synced == 3)
    assert [1, 3] == journal.synced
    await journal.wal.close()


@on_loop
async def test_batches_are_bounded(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    for size in (BATCH_BYTES // 2, BATCH_BYTES // 2 - 100, 1, BATCH_BYTES + 1, 1):
        journal.wal.append(b"x" * size)
    journal.wal.kick()
    await until(lambda: journal.wal.synced == 5)
    assert [3, 4, 5] == journal.synced
    await journal.wal.close()


@on_loop
async def test_close_writes_what_is_buffered(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    journal.wal.append(b"a")
    journal.wal.kick()
    journal.wal.append(b"b")
    await journal.wal.close()
    assert 2 == journal.wal.synced
    later = Journal(tmp_path)
    assert [b"a", b"b"] == later.recovered
    await later.wal.close()


@on_loop
async def test_oversized_record_is_rejected(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    with pytest.raises(ValueError, match="at most"):
        journal.wal.append(bytes((64 << 20) + 1))
    await journal.wal.close()


@on_loop
async def test_new_segment_begins_with_the_preamble(tmp_path: Path) -> None:
    journal = Journal(tmp_path, segment_bytes=300)
    await journal.write(b"a" * 200, index=1)
    journal.disk.done.clear()
    await journal.write(b"b" * 200, index=2)
    expected = ["write", "sync", f"rename {segment_name(2)}", f"sync {tmp_path.name}/", "write", "sync"]
    done = journal.disk.done
    begun = done.index("sync") - 1  # The mark of the first batch may come late, before all this.
    assert expected == done[begun : begun + 6]
    assert 2 == journal.wal.seq
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"a" * 200, b"preamble", b"b" * 200] == later.recovered
    await later.wal.close()


@pytest.mark.parametrize("restart", [False, True], ids=["running", "restarted"])
@on_loop
async def test_covered_segments_are_deleted_oldest_first(tmp_path: Path, restart: bool) -> None:
    journal = Journal(tmp_path, segment_bytes=300)
    for index in (5, 9, 7, 8):
        await journal.write(b"x" * 200, index=index)
    if restart:
        await journal.wal.close()
        journal = Journal(tmp_path, segment_bytes=300)
    journal.disk.done.clear()
    journal.wal.drop_through(8)
    await journal.write(b"y")
    # The mark of the last batch may come late.
    done = [what for what in journal.disk.done if what != "write"]
    assert [f"unlink {segment_name(1)}", f"sync {tmp_path.name}/"] == done[:2]
    assert f"unlink {segment_name(2)}" not in journal.disk.done
    journal.wal.drop_through(100)
    await journal.wal.close()
    assert [segment_name(5)] == journal.disk.listdir(tmp_path)
    later = Journal(tmp_path)
    assert [b"preamble", b"y"] == later.recovered
    await later.wal.close()


@on_loop
async def test_writes_resume_when_a_full_disk_has_space(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    await journal.write(b"before")
    journal.disk.room = 10
    journal.wal.append(LARGE)
    journal.wal.kick()
    await until(lambda: bool(journal.full))
    journal.wal.append(b"waits too")
    journal.wal.kick()
    assert ([True], [], 1) == (journal.full, journal.failures, journal.wal.synced)
    journal.disk.room = None
    await until(lambda: journal.wal.synced == 3)
    assert [True, False] == journal.full
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"before", LARGE, b"waits too"] == later.recovered
    await later.wal.close()


@on_loop
async def test_segment_rollover_waits_for_disk_space(tmp_path: Path) -> None:
    journal = Journal(tmp_path, segment_bytes=300)
    await journal.write(b"a" * 200)
    journal.disk.room = 10
    journal.wal.append(b"b" * 200)
    journal.wal.kick()
    await until(lambda: bool(journal.full))
    journal.disk.room = 100  # Enough for the header of a segment, not for the batch.
    await until(lambda: f"rename {segment_name(2)}" in journal.disk.done)
    journal.disk.room = None
    await until(lambda: journal.wal.synced == 2)
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"a" * 200, b"preamble", b"b" * 200] == later.recovered
    await later.wal.close()


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE])
@pytest.mark.parametrize("late", [False, True], ids=["file", "directory"])
@on_loop
async def test_segment_rollover_waits_for_file_descriptors(tmp_path: Path, number: int, late: bool) -> None:
    journal = Journal(tmp_path, segment_bytes=300)
    await journal.write(b"a" * 200)

    def run_out() -> None:
        if journal.disk.done[-1:] == [f"rename {segment_name(2)}"]:
            journal.disk.open_error = number

    if late:
        listener, journal.disk.listener = journal.disk.listener, run_out
    else:
        journal.disk.open_error = number
    journal.wal.append(b"b" * 200)
    journal.wal.kick()
    await until(lambda: bool(journal.full))
    assert ([True], [], 1) == (journal.full, journal.failures, journal.wal.synced)
    if late:
        journal.disk.listener = listener
    journal.disk.open_error = None
    await until(lambda: journal.wal.synced == 2)
    assert ([True, False], []) == (journal.full, journal.failures)
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"a" * 200, b"preamble", b"b" * 200] == later.recovered
    await later.wal.close()


@on_loop
async def test_close_does_not_hang_on_a_full_disk(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    await journal.write(b"before")
    journal.disk.room = 10
    journal.wal.append(LARGE)
    journal.wal.kick()
    await until(lambda: bool(journal.full))
    await journal.wal.close()
    assert 1 == journal.wal.synced
    later = Journal(tmp_path)
    assert [b"before"] == later.recovered
    await later.wal.close()


@pytest.mark.parametrize("fault", ["sync", "write"])
@on_loop
async def test_failed_write_or_sync_is_fatal_and_never_retried(tmp_path: Path, fault: str) -> None:
    journal = Journal(tmp_path)
    await journal.write(b"before")
    if fault == "sync":
        journal.disk.sync_error = True
    else:
        journal.disk.write_error = errno.EIO
    journal.wal.append(b"lost")
    journal.wal.kick()
    await until(lambda: bool(journal.failures))
    journal.disk.sync_error, journal.disk.write_error = False, None
    syncs = journal.disk.done.count("sync")
    journal.wal.append(b"too late")
    journal.wal.kick()
    await journal.wal.close()
    (failure,) = journal.failures
    assert (SyncFailed if fault == "sync" else OSError) is type(failure)
    assert ([1], syncs) == (journal.synced, journal.disk.done.count("sync"))


@on_loop
async def test_bug_in_the_writer_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    journal = Journal(tmp_path)

    def broken(*_: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(journal.wal._segments, "write", broken)
    journal.wal.append(b"a")
    journal.wal.kick()
    await until(lambda: bool(journal.failures))
    assert "a bug" == str(journal.failures[0])
    await journal.wal.close()


@on_loop
async def test_preamble_is_rewritten_into_a_segment_left_empty_by_a_crash(tmp_path: Path) -> None:
    journal = Journal(tmp_path, segment_bytes=300)
    await journal.write(b"a" * 200, index=1)
    await journal.wal.close()
    segments = Segments(tmp_path, "c0ffee", "n1.0123", 300, RealDisk())
    assert [[b"a" * 200]] == list(segments.recover())
    segments.begin(2)
    segments.abandon()
    journal = Journal(tmp_path, segment_bytes=300)
    await journal.write(b"b", index=2)
    journal.wal.drop_through(1)
    await journal.wal.close()
    later = Journal(tmp_path)
    assert [b"preamble", b"b"] == later.recovered
    await later.wal.close()
