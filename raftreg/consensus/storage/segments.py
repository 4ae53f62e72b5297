"""The segment files of a write-ahead log: recovery, writing, rollover and deletion. Every method may block.

A segment is created under a temporary name and renamed once its header is durable, so every `*.wal` file has a complete
header. Segments are numbered consecutively and deleted oldest first, with a sync after each, so a gap means damage.

Space is preallocated and zero-filled. Writing into it changes no file metadata, which makes syncs cheaper and safer,
and a full disk is detected before anything is written.
"""

import itertools
import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from raftreg.consensus.storage.atomic_files import NEW_DISK, RESTORE_FILES_HINT, explained
from raftreg.consensus.storage.disk import FULL_ERRNOS, Disk, SyncFailed
from raftreg.consensus.storage.segment_format import (
    BadSegment,
    LargeRecord,
    NewerSegment,
    SegmentHeader,
    SegmentReader,
    batch_chunks,
    decode_header,
    encode_batch,
)
from raftreg.errors import Damaged, StartRefused
from raftreg.structs import MutableStruct

logger = logging.getLogger(__name__)

ALLOCATE_BYTES = 512 << 10
ASIDE = "damaged-"
REMEDY = f"Do not truncate the file: acknowledged writes are in it. {RESTORE_FILES_HINT}"


class _ClosedSegment(MutableStruct):
    """A segment that is complete. `top` is the highest entry index in it."""

    number: int
    top: int


def segment_name(number: int) -> str:
    return f"{number:020}.wal"


class Segments:
    """The segment files of one log. `_end` is the end offset of the newest segment's last durable batch."""

    def __init__(
        self, directory: Path, cluster_id: str, member_id: str, segment_bytes: int, disk: Disk
    ) -> None:
        self.directory = directory
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._segment_bytes = segment_bytes
        self._disk = disk
        self._older_segments: list[_ClosedSegment] = []
        self._handle: int | None = None
        self._number = 0
        self._seed = 0
        self._next_batch = 1
        self._batches = 0  # in the newest segment
        self._max_index = 0  # the highest entry index in the newest segment
        self._end = 0
        self._allocated = 0
        self._preallocates = True
        self._marked = False
        self._unconfirmed_batch = b""  # the last batch that was recovered, unless a mark proves it durable

    # Recovery.

    def recover(self, after: int = 0) -> Iterator[list[bytes]]:
        """Yield the records of each batch, in order. See `Wal.recover`."""
        with explained(self.directory, "read the log"):
            self._disk.make_directory(self.directory)
            numbers = self._list(after)
        for position, number in enumerate(numbers):
            yield from self._recover_segment(number, position == len(numbers) - 1)
        try:
            with explained(self.directory, "write the log"):
                if numbers:
                    self._reopen()
                else:
                    self._disk.sync_directory(self.directory.parent)
                    self._create(1, 0)
                self._disk.sync_directory(self.directory)
        except SyncFailed as failed:
            raise StartRefused(f"{self.directory}: {failed}. {NEW_DISK}.") from failed

    def closed_segment(self, path: Path) -> int | None:
        if path.parent != self.directory or path.suffix != ".wal" or not path.stem.isdigit():
            return None
        number = int(path.stem)
        return number if number < max(self._numbers(), default=0) else None

    def put_aside_through(self, number: int) -> None:
        """Set aside segments up to `number`, oldest first, so that a crash leaves no gap."""
        with explained(self.directory, "rename a segment of the log"):
            for old in sorted(self._numbers()):
                if old <= number:
                    path = self.directory / segment_name(old)
                    self._disk.rename(path, path.with_name(f"{ASIDE}{path.name}"))
                    self._disk.sync_directory(self.directory)

    def _numbers(self) -> list[int]:
        stems = (
            name.removesuffix(".wal") for name in self._disk.listdir(self.directory) if name.endswith(".wal")
        )
        return [int(stem) for stem in stems if stem.isdigit()]

    def _list(self, after: int) -> list[int]:
        """Return the numbers of the segments above `after`. Remove a segment that a crash left unfinished."""
        for name in self._disk.listdir(self.directory):
            if name.endswith(".new"):
                self._disk.unlink(self.directory / name)
        numbers = sorted(number for number in self._numbers() if number > after)
        for number, follower in itertools.pairwise(numbers):
            if follower != number + 1:
                missing = str(self.directory / segment_name(number + 1))
                raise Damaged(missing, 0, "segment is missing", REMEDY)
        return numbers

    def _recover_segment(self, number: int, newest: bool) -> Iterator[list[bytes]]:
        path = self.directory / segment_name(number)
        with explained(path, "read"):
            data = self._disk.read_file(path)
        try:
            header, offset = decode_header(data)
            self._check_header(path, header, number)
            reader = SegmentReader(data, offset, header.seed(), header.first_batch)
            yield from reader.batches()
        except BadSegment as bad:
            raise Damaged(str(path), bad.offset, bad.what, REMEDY) from None
        except NewerSegment as newer:
            raise StartRefused(f"{path}: {newer}. Start it with the newer raftreg that wrote it.") from None
        proof = reader.later_proof()
        if proof is not None:
            what = f"batch {reader.next_batch} is damaged (it was durable, as offset {proof} shows), first bad byte"
            raise Damaged(str(path), reader.end, what, REMEDY)
        self._adopt(number, header, reader)
        if newest and (torn := reader.torn_bytes()):
            what = "a write that a crash interrupted, never acknowledged"
            logger.warning("%s: cut a torn tail of %d bytes at offset %d: %s", path, torn, reader.end, what)

    def _check_header(self, path: Path, header: SegmentHeader, number: int) -> None:
        mine = (self._cluster_id, self._member_id)
        if (header.cluster_id, header.member_id) != mine:
            raise StartRefused(
                f"{path}: belongs to member {header.member_id} of cluster {header.cluster_id}, but this is member "
                f"{self._member_id} of cluster {self._cluster_id}. Put every node's data directory back in its place."
            )
        if header.number != number:
            raise Damaged(str(path), 0, f"holds segment {header.number}", REMEDY)
        if self._number and header.first_batch != self._next_batch:
            previous = self.directory / segment_name(number - 1)
            what = f"ends with batch {self._next_batch - 1} where {header.first_batch - 1} was durable,"
            raise Damaged(str(previous), self._end, what, REMEDY)

    def _adopt(self, number: int, header: SegmentHeader, reader: SegmentReader) -> None:
        """Make the recovered segment the active one."""
        if self._number:
            self._older_segments.append(_ClosedSegment(self._number, self._max_index))
        self._number = number
        self._seed = header.seed()
        self._batches = reader.next_batch - header.first_batch
        self._next_batch = reader.next_batch
        self._max_index = reader.top
        self._end = self._allocated = reader.end
        self._unconfirmed_batch = reader.unproved()

    def _reopen(self) -> None:
        """Truncate the newest segment after its last valid batch, and sync what a killed process left unsynced.

        Only then may a mark declare that batch durable. The batch is rewritten in place first: after a failed sync,
        Linux keeps the pages readable but clean, so another sync alone would not write them.
        """
        self._handle = self._disk.open(self.directory / segment_name(self._number))
        self._disk.truncate(self._handle, self._end)
        if self._unconfirmed_batch:
            self._disk.write(self._handle, self._end - len(self._unconfirmed_batch), self._unconfirmed_batch)
            self._unconfirmed_batch = b""
        self._disk.fdatasync(self._handle)
        self._mark_durably(self._handle)

    def _mark_durably(self, handle: int) -> None:
        """Write and sync a mark, unless the disk is full."""
        try:
            self._marked = False
            self.mark()
        except OSError as error:
            if error.errno not in FULL_ERRNOS:
                raise
        self._disk.fdatasync(handle)

    # Writing.

    def is_full(self, size: int) -> bool:
        """Return whether a batch of `size` bytes should start a new segment.

        Also true if a crash left a new segment empty, because it still needs its preamble.
        """
        return self._end + size > self._segment_bytes if self._batches else bool(self._older_segments)

    @property
    def last_written(self) -> int:
        """The number of the newest segment that holds a batch."""
        return self._number if self._batches else self._number - 1

    @property
    def oldest(self) -> int:
        return self._older_segments[0].number if self._older_segments else self._number

    def begin(self, first_entry_index: int) -> bool:
        """Start a new segment. Return False, and reuse the newest one, if that is still empty."""
        if not self._batches:
            return False
        old = self._handle
        old_end = self._end
        self._create(self._number + 1, first_entry_index)
        if old is not None:
            with suppress(OSError):  # This only releases preallocated space.
                self._disk.truncate(old, old_end)
            self._disk.close(old)
        return True

    def _create(self, number: int, first_entry_index: int) -> None:
        header = SegmentHeader(self._cluster_id, self._member_id, number, self._next_batch, first_entry_index)
        encoded = header.encode()
        path = self.directory / segment_name(number)
        fresh = path.with_suffix(".new")
        handle = self._disk.open(fresh, create=True)
        try:
            self._disk.write(handle, 0, encoded)
            self._disk.fdatasync(handle)
            self._disk.rename(fresh, path)
            self._disk.sync_directory(self.directory)
        except BaseException:
            self._disk.close(handle)
            raise
        if self._number:
            self._older_segments.append(_ClosedSegment(self._number, self._max_index))
        self._handle = handle
        self._number = number
        self._seed = header.seed()
        self._batches = self._max_index = 0
        self._end = self._allocated = len(encoded)
        self._marked = False

    def write(self, records: Sequence[bytes | LargeRecord], top: int) -> None:
        """Write and sync one batch. After an OSError call `cut_back`; after SyncFailed stop."""
        assert self._handle is not None
        chunks = batch_chunks(self._seed, self._end, self._next_batch, top, records)
        self._allocate(self._end + sum(map(len, chunks)))
        self._marked = False
        end = self._end
        for chunk in chunks:
            self._disk.write(self._handle, end, chunk)
            end += len(chunk)
        self._disk.fdatasync(self._handle)
        self._end = end
        self._next_batch += 1
        self._batches += 1
        if top > self._max_index:
            self._max_index = top

    def _allocate(self, end: int) -> None:
        """Allocate up to `end`, and further ahead if the disk has space."""
        if end <= self._allocated or not self._preallocates:
            return
        assert self._handle is not None
        need = end - self._allocated
        try:
            self._preallocates = self._disk.allocate(self._handle, self._allocated, max(need, ALLOCATE_BYTES))
        except OSError as error:
            if error.errno not in FULL_ERRNOS:
                raise
            self._disk.truncate(self._handle, self._allocated)
            self._disk.allocate(self._handle, self._allocated, need)
            self._allocated = end
            return
        self._allocated += max(need, ALLOCATE_BYTES)

    def mark(self) -> None:
        """Write a mark, which proves to recovery that the last batch was durable. Does not sync."""
        assert self._handle is not None
        if self._batches and not self._marked:
            mark = encode_batch(self._seed, self._end, self._next_batch, 0, [])
            self._disk.write(self._handle, self._end, mark)
            self._marked = True

    def cut_back(self) -> BaseException | None:
        """Truncate what a failed write left after the last durable batch. Return the error if that fails."""
        try:
            if self._handle is not None:
                self._disk.truncate(self._handle, self._end)
            self._allocated = self._end
            self._marked = False
        except OSError as error:
            return SyncFailed(f"cannot truncate the log: {error.strerror}")
        return None

    def drop_through(self, entry_index: int) -> None:
        """Delete segments up to `entry_index`. The last closed one stays until the active one has a durable batch."""
        while self._older_segments and self._older_segments[0].top <= entry_index:
            if len(self._older_segments) == 1 and not self._batches:
                return
            self._disk.unlink(self.directory / segment_name(self._older_segments[0].number))
            del self._older_segments[0]
            self._disk.sync_directory(self.directory)

    def close(self, *, trim: bool) -> None:
        """Close the active segment. With `trim`, release preallocated space and write a durable mark."""
        if self._handle is None:
            return
        handle = self._handle
        try:
            if trim:
                self._disk.truncate(handle, self._end)
                self._mark_durably(handle)
        finally:
            self._handle = None
            self._disk.close(handle)

    def abandon(self) -> None:
        """Close without writing."""
        if self._handle is not None:
            self._disk.close(self._handle)
            self._handle = None
