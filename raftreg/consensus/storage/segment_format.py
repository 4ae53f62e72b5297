"""The format of one segment of the write-ahead log. This module does no I/O.

    segment = header, batch*, mark?, zeros*
    header  = magic "RAFTRWAL" (8), format version (4), length (4), CRC32C (4), msgpack body:
              [cluster id, member id, segment number, number of its first batch, first entry index or 0]
    batch   = magic (4), length of payload (4), batch number (8), highest entry index or 0 (8),
              record count (4), CRC32C of payload (4), CRC32C of this header (4),
              payload: as many lengths (4 each), the records
    mark    = a batch header with no records

All numbers are little endian. The checksum of a batch header covers the cluster, member, segment number and offset, so
a batch that was copied from another place does not validate.

The writer writes and syncs one batch at a time. It writes batch k+1 only after batch k is durable. Batch numbers go up
by one, through all segments.

They distinguish a torn tail from damage. The bytes after the last good batch k belong to batch k+1. That one was
never acknowledged, unless a later batch header proves that it was durable. So recovery drops a torn batch as a whole.
Some of its records may be readable, but no node ever acted on them.

A mark proves that the newest batch k is durable. When idle, the writer puts a header with number k+1 and no records
after it. The mark has no sync of its own: a killed process leaves it in the page cache, and the kernel writes it
within seconds. The next batch overwrites it.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import cast

import msgpack

from raftreg.consensus.storage.checksum import crc32c
from raftreg.runtime.memory import LARGE_BYTES, short_joined
from raftreg.structs import FrozenStruct

SEGMENT_MAGIC = b"RAFTRWAL"
FORMAT_VERSION = 1
BATCH_MAGIC = b"\xf3WB\xa6"
MAX_RECORD_BYTES = 64 << 20
MAX_BATCH_BYTES = MAX_RECORD_BYTES + (16 << 20)

_HEADER = struct.Struct("<8sIII")
_BATCH = struct.Struct("<4sIQQIII")
_CHECKSUM_OFFSET = 32  # bytes of a batch header before its own checksum
_OFFSET = struct.Struct("<Q")
_LENGTH = struct.Struct("<I")
BATCH_HEADER_BYTES = _BATCH.size
RECORD_OVERHEAD_BYTES = _LENGTH.size


class BadSegment(Exception):
    """A segment fails its checks; `what` is wrong at `offset`."""

    def __init__(self, offset: int, what: str) -> None:
        super().__init__(what)
        self.offset = offset
        self.what = what


class NewerSegment(Exception):
    """A newer release wrote the segment."""


class SegmentHeader(FrozenStruct, frozen=True):
    """The cluster and member that own a segment, and its place in the log."""

    cluster_id: str
    member_id: str
    number: int
    first_batch: int
    first_entry_index: int  # 0 if its first batch has no entry

    def encode(self) -> bytes:
        body: bytes = msgpack.packb(
            [self.cluster_id, self.member_id, self.number, self.first_batch, self.first_entry_index]
        )
        fields = _HEADER.pack(SEGMENT_MAGIC, FORMAT_VERSION, len(body), 0)
        return fields[:16] + _LENGTH.pack(crc32c(fields + body)) + body

    def seed(self) -> int:
        """Return the initial CRC value for the segment's batch headers."""
        return crc32c(f"{self.cluster_id}\0{self.member_id}\0{self.number}".encode())


def decode_header(data: bytes) -> tuple[SegmentHeader, int]:
    """Return the header and the offset of the first batch. Raises BadSegment or NewerSegment."""
    if len(data) < _HEADER.size:
        raise BadSegment(len(data), f"segment ends after {len(data)} bytes")
    magic, version, length, checksum = _HEADER.unpack_from(data)
    if magic != SEGMENT_MAGIC:
        raise BadSegment(0, "not a segment of a raftreg log")
    body = data[_HEADER.size : _HEADER.size + min(length, 4096)]
    if crc32c(data[:16] + b"\0\0\0\0" + body) != checksum:
        raise BadSegment(0, "checksum of the segment header does not match")
    if version > FORMAT_VERSION:
        raise NewerSegment(f"format version {version} is newer than this raftreg knows ({FORMAT_VERSION})")
    return SegmentHeader(*msgpack.unpackb(body)), _HEADER.size + length


class LargeRecord:
    """A record of at least LARGE_BYTES, stored as chunks to avoid a copy."""

    __slots__ = ("_size", "pieces")

    def __init__(self, pieces: list[bytes]) -> None:
        self.pieces = pieces
        self._size = sum(map(len, pieces))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces)


def encode_batch(
    seed: int, offset: int, batch: int, top: int, records: Sequence[bytes | LargeRecord]
) -> bytes:
    return b"".join(batch_chunks(seed, offset, batch, top, records))


def batch_chunks(
    seed: int, offset: int, batch: int, top: int, records: Sequence[bytes | LargeRecord]
) -> list[bytes]:
    """Encode the batch to write at `offset` as chunks, without copying large records.

    `top` is its highest entry index, or 0. A batch without records is a mark (see the module docstring).
    """
    sizes = list(map(len, records))
    lengths = struct.pack(f"<{len(records)}I", *sizes)
    if max(sizes, default=0) < LARGE_BYTES:
        first = b"".join((lengths, *cast("Sequence[bytes]", records)))
        others = []
    else:
        parts = (record.pieces if type(record) is LargeRecord else (record,) for record in records)
        first, *others = short_joined(chain((lengths,), *cast("Iterable[Sequence[bytes]]", parts)))
    size = len(first)
    checksum = crc32c(first)
    for chunk in others:
        size = size + len(chunk)
        checksum = crc32c(chunk, checksum)
    fields = _BATCH.pack(BATCH_MAGIC, size, batch, top, len(records), checksum, 0)[:_CHECKSUM_OFFSET]
    return [fields + _LENGTH.pack(crc32c(_OFFSET.pack(offset) + fields, seed)) + first, *others]


class SegmentReader:
    """Reads the batches of an in-memory segment.

    After `batches()` is exhausted, `last` and `end` are the start and end offsets of the last valid batch, `next_batch`
    is the next batch number, and `top` is the highest entry index seen.
    """

    def __init__(self, data: bytes, offset: int, seed: int, first_batch: int) -> None:
        self._data = data
        self._seed = seed
        self.last = self.end = offset
        self.next_batch = first_batch
        self.top = 0

    def batches(self) -> Iterator[list[bytes]]:
        """Yield the records of each batch, up to the first batch that does not validate."""
        data = self._data
        seed = self._seed
        size = len(self._data)
        unpack = _BATCH.unpack_from
        pack_offset = _OFFSET.pack
        header = BATCH_HEADER_BYTES
        offset = self.end
        while size - offset >= header:
            magic, length, batch, top, count, payload_sum, header_sum = unpack(data, offset)
            if magic != BATCH_MAGIC or batch != self.next_batch or not count:
                return
            if crc32c(pack_offset(offset) + data[offset : offset + _CHECKSUM_OFFSET], seed) != header_sum:
                return
            start = offset + header
            payload = data[start : start + length] if length <= MAX_BATCH_BYTES else b""
            if len(payload) != length or crc32c(payload) != payload_sum:
                return
            records = [payload[4:]] if count == 1 else _split(payload, count)
            self.last = offset
            offset = start + length
            self.end = offset
            self.next_batch = batch + 1
            if top > self.top:
                self.top = top
            yield records

    def later_proof(self) -> int | None:
        """Return the offset of a later valid header, which proves that `next_batch` was durable, or None."""
        data = self._data
        offset = data.find(BATCH_MAGIC, self.end)
        while offset >= 0:
            number = self._header_at(offset)
            if number is not None and number > self.next_batch:
                return offset
            offset = data.find(BATCH_MAGIC, offset + 1)
        return None

    def unproved(self) -> bytes:
        """Return the last valid batch, or b"" if a mark after it proves that it is durable."""
        return b"" if self._is_mark_at(self.end) else self._data[self.last : self.end]

    def torn_bytes(self) -> int:
        """Return the size of a torn write after `end`, excluding a mark and trailing zeros."""
        begin = self.end
        if self._is_mark_at(begin):
            begin += BATCH_HEADER_BYTES
        tail = self._data[begin:]
        # Comparing is much faster than stripping, and the tail is nearly always zeros.
        return 0 if tail == bytes(len(tail)) else len(tail.rstrip(b"\0"))

    def _header_at(self, offset: int) -> int | None:
        """Return the batch number of a valid batch header at `offset`, or None."""
        data = self._data
        if len(data) - offset < BATCH_HEADER_BYTES:
            return None
        fields = data[offset : offset + _CHECKSUM_OFFSET]
        (checksum,) = _LENGTH.unpack_from(data, offset + _CHECKSUM_OFFSET)
        if crc32c(_OFFSET.pack(offset) + fields, self._seed) != checksum:
            return None
        number: int = _BATCH.unpack_from(data, offset)[2]
        return number

    def _is_mark_at(self, offset: int) -> bool:
        number = self._header_at(offset)
        return number == self.next_batch and _BATCH.unpack_from(self._data, offset)[4] == 0


def _split(payload: bytes, count: int) -> list[bytes]:
    """Split a payload with a valid checksum into its records. A wrong sum of lengths is a bug of the writer."""
    records = []
    offset = 4 * count
    for length in struct.unpack_from(f"<{count}I", payload):
        records.append(payload[offset : offset + length])
        offset += length
    if offset != len(payload):
        raise BadSegment(0, "a batch has a valid checksum but inconsistent record lengths")
    return records
