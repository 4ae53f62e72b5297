"""The write-ahead log: opaque records that become durable in append order.

    append -> buffer -> kick -> writer thread: one write and one fdatasync per batch -> on_synced on the loop

* A record is durable once `synced` has reached its sequence number.
* Recovery yields a prefix of the appended records that includes every durable one.
* Recovery truncates a torn tail. Any other fault raises Damaged with file and offset (see `segment_format`).
* A failed sync is never retried: `on_failure` is called once, and nothing more is written. The kernel may have
  dropped the data, so a second sync could succeed without storing it.
* Running out of disk space or file descriptors is not a failure: records stay in memory and the write is retried.
* On a copy-on-write file system, startup needs some free space, because the last batch is rewritten in place.

If the newest segment is deleted, or truncated at a batch boundary, that is not detected: it looks like a shorter log.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from raftreg.consensus.storage.disk import FULL_ERRNOS, NO_HANDLE_ERRNOS, Disk, RealDisk, SyncFailed
from raftreg.consensus.storage.disk_thread import DiskThread, RealDiskThread
from raftreg.consensus.storage.segment_format import (
    BATCH_HEADER_BYTES,
    MAX_RECORD_BYTES,
    RECORD_OVERHEAD_BYTES,
    LargeRecord,
)
from raftreg.consensus.storage.segments import Segments
from raftreg.structs import MutableStruct

logger = logging.getLogger(__name__)

BATCH_BYTES = 8 << 20
FULL_RETRY_S = 0.2
_RETRY_ERRNOS = FULL_ERRNOS | NO_HANDLE_ERRNOS


class _Batch(MutableStruct):
    """The records of one write and one sync. `seq` is the number of the last one."""

    records: list[bytes | LargeRecord]
    seq: int
    size: int  # in bytes
    # Of the Raft entries among the records; 0 if there are none.
    first_entry_index: int
    highest_entry_index: int
    preamble: list[bytes] | None  # if set, start a new segment with these records


class Wal:
    """A segmented log in one directory. Use it only from the event loop thread."""

    def __init__(
        self,
        directory: Path,
        cluster_id: str,
        member_id: str,
        *,
        segment_bytes: int = 64 << 20,
        disk: Disk | None = None,
        writer: DiskThread | None = None,
    ) -> None:
        """`directory` is created if missing. `writer` runs the blocking work and defaults to a new thread."""
        self.seq = 0  # the number of the last record that was appended
        self.synced = 0  # the number of the last durable record; never above `seq`
        self.backlog_bytes = 0  # of the records in between
        self._segments = Segments(directory, cluster_id, member_id, segment_bytes, disk or RealDisk())
        self._writer: DiskThread = writer or RealDiskThread("raftreg-wal")
        self._buffer: list[tuple[bytes | LargeRecord, int]] = []
        # called with the duration of each write and sync
        self.measured: Callable[[float], object] | None = None
        self._in_flight: _Batch | None = None
        self._in_flight_since = 0.0
        self._drop_to = -1
        self._ends_segment = False
        self._full = False
        self._failed = False
        self._closed: asyncio.Future[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_synced: Callable[[int], None]
        self._preamble: Callable[[], list[bytes]]
        self._on_failure: Callable[[BaseException], None]
        self._on_full: Callable[[OSError | None], None]

    @property
    def directory(self) -> Path:
        return self._segments.directory

    def closed_segment(self, path: Path) -> int | None:
        """Return the number of a segment by its path. None for the newest one, and for other files."""
        return self._segments.closed_segment(path)

    def put_aside_through(self, number: int) -> None:
        """Rename the segments up to `number`, which `recover` skipped, so that startup ignores them. Blocks."""
        self._segments.put_aside_through(number)

    def recover(self, after: int = 0) -> Iterator[bytes]:
        """Yield every record of the segments above number `after`, in order. Exhaust it before `start`.

        Truncates and logs a torn tail, creates the first segment if there is none, and syncs what it found. Raises
        Damaged or StartRefused, possibly after yielding some records.
        """
        for records in self._segments.recover(after):
            self.seq += len(records)
            yield from records
        self.synced = self.seq

    def start(
        self,
        loop: asyncio.AbstractEventLoop,
        on_synced: Callable[[int], None],
        preamble: Callable[[], list[bytes]],
        on_failure: Callable[[BaseException], None],
        on_full: Callable[[OSError | None], None],
    ) -> None:
        """Start writing. All callbacks run on the event loop and must not raise.

            on_synced(seq)      records up to `seq` are durable
            on_failure(error)   the disk failed, and nothing more is written
            on_full(error)      out of disk space or file descriptors; called with None on recovery

        `preamble()` returns the records that start each new segment, so that older segments can be deleted. They do not
        count toward `seq`, and may be newer than the records that follow them.
        """
        self._loop = loop
        self._on_synced = on_synced
        self._preamble = preamble
        self._on_failure = on_failure
        self._on_full = on_full
        self._writer.start(loop)

    def append(self, record: bytes | LargeRecord, entry_index: int | None = None) -> int:
        """Buffer a record and return its sequence number. `entry_index` is the index of its Raft entry, if any."""
        if len(record) > MAX_RECORD_BYTES:
            raise ValueError(f"record of {len(record)} bytes, at most {MAX_RECORD_BYTES} fit")
        self._buffer.append((record, entry_index or 0))
        self.backlog_bytes += len(record) + RECORD_OVERHEAD_BYTES
        self.seq += 1
        return self.seq

    def kick(self) -> None:
        """Start writing the buffered records. If a write is in flight, they follow it automatically."""
        if self._in_flight is None and self._buffer and self._loop is not None and not self._failed:
            self._in_flight = self._take()
            self._in_flight_since = self._loop.time()
            self._submit()

    def drop_through(self, entry_index: int) -> None:
        """Delete closed segments, oldest first, while no entry in them is above `entry_index`."""
        if entry_index > self._drop_to and not self._failed and self._closed is None:
            self._drop_to = entry_index
            self._writer.submit(self._drop)

    def end_segment(self) -> int:
        """Start a new segment with the next batch. Return the number of the last one with durable records."""
        self._ends_segment = True
        return self._segments.last_written

    async def drop_again(self) -> int:
        """Repeat the last `drop_through` and wait for it. Return the number of the oldest segment that is left."""
        loop = asyncio.get_running_loop()
        done = asyncio.Event()
        oldest = 0

        def job() -> None:
            nonlocal oldest
            self._drop()
            oldest = self._segments.oldest
            loop.call_soon_threadsafe(done.set)

        if not self._failed and self._closed is None:
            self._writer.submit(job)
            await done.wait()
        return oldest

    async def close(self) -> None:
        """Flush the buffered records and stop. On a full disk they are dropped; they were never acknowledged."""
        if self._loop is None or self._closed is not None:
            self._segments.abandon()
            return
        self._closed = self._loop.create_future()
        if self._in_flight is None or self._failed:
            self._close_if_idle()
        await self._closed
        await self._writer.stop()

    # On the loop.

    def _take(self) -> _Batch:
        """Take the next batch: all buffered records up to BATCH_BYTES, but at least one."""
        records: list[bytes | LargeRecord] = []
        size = 0
        first_index = 0
        highest_index = 0
        for record, index in self._buffer:
            new_size = size + len(record) + RECORD_OVERHEAD_BYTES
            if new_size > BATCH_BYTES and records:
                break
            records.append(record)
            size = new_size
            first_index = first_index or index
            highest_index = max(highest_index, index)
        del self._buffer[: len(records)]
        begins_segment = self._ends_segment or self._segments.is_full(size + BATCH_HEADER_BYTES)
        self._ends_segment = False
        return _Batch(
            records=records,
            seq=self.seq - len(self._buffer),
            size=size,
            first_entry_index=first_index,
            highest_entry_index=highest_index,
            preamble=self._preamble() if begins_segment else None,
        )

    def _submit(self) -> None:
        self._writer.submit(self._write)

    def _on_batch_done(self, error: BaseException | None) -> None:
        """Handle the end of the batch in flight, on the loop."""
        batch = self._in_flight
        assert batch is not None
        assert self._loop is not None
        if self._failed:
            return
        if isinstance(error, OSError) and error.errno in _RETRY_ERRNOS:
            self._wait_for_room(error)
            return
        if error is not None:
            self._fail(error)
            return
        if self.measured is not None:
            self.measured(self._loop.time() - self._in_flight_since)
        self._in_flight = None
        self.synced = batch.seq
        self.backlog_bytes -= batch.size
        if self._full:
            self._full = False
            self._on_full(None)
        self._on_synced(batch.seq)
        self.kick()
        if self._in_flight is None:
            self._close_if_idle()

    def _wait_for_room(self, error: OSError) -> None:
        assert self._loop is not None
        if not self._full:
            self._full = True
            self._on_full(error)
        if self._closed is not None:
            self._submit_close()
            return
        self._loop.call_later(FULL_RETRY_S, self._retry)

    def _retry(self) -> None:
        if self._closed is not None:
            self._submit_close()
        elif not self._failed:
            self._submit()

    def _fail(self, error: BaseException) -> None:
        if self._failed:
            return
        self._failed = True
        logger.critical("%s: the log cannot be written: %s", self._segments.directory, error)
        self._on_failure(error)
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        """Carry out a `close` that waited for the batch in flight."""
        if self._closed is not None and not self._closed.done():
            if self._buffer and not self._failed:
                self.kick()
            else:
                self._submit_close()

    def _submit_close(self) -> None:
        self._writer.submit(self._close_files)

    def _on_files_closed(self) -> None:
        if self._closed is not None and not self._closed.done():
            self._closed.set_result(None)

    # In the writer's thread, one job at a time. After the start only these methods use the segments.

    def _write(self) -> None:
        batch = self._in_flight
        assert batch is not None
        assert self._loop is not None
        segments = self._segments
        try:
            if batch.preamble is not None:
                segments.begin(batch.first_entry_index)
                batch.records[:0] = batch.preamble
                batch.preamble = None  # A retry finds them in `batch.records`.
            segments.write(batch.records, batch.highest_entry_index)
        except BaseException as error:  # Report any error: the process may have to stop.
            failure: BaseException | None = error
            if isinstance(error, OSError) and error.errno in _RETRY_ERRNOS:
                failure = segments.cut_back() or error
            self._loop.call_soon_threadsafe(self._on_batch_done, failure)
            return
        if not self._buffer:
            # Only recovery uses the mark. The next batch will detect a full or failing disk.
            with suppress(OSError):
                segments.mark()
        # Do this last, so that the loop does not compete with this thread for the GIL when it wakes.
        self._loop.call_soon_threadsafe(self._on_batch_done, None)

    def _drop(self) -> None:
        assert self._loop is not None
        try:
            self._segments.drop_through(self._drop_to)
        except OSError as error:
            logger.warning("cannot delete an old segment of the log: %s", error)
        except BaseException as error:  # A failed sync, or a bug.
            self._loop.call_soon_threadsafe(self._fail, error)

    def _close_files(self) -> None:
        assert self._loop is not None
        try:
            self._segments.close(trim=not self._failed)
        except (OSError, SyncFailed) as error:
            logger.warning("%s: closing the log: %s", self._segments.directory, error)
        self._loop.call_soon_threadsafe(self._on_files_closed)
