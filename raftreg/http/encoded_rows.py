"""Rows that several versions of a large JSON response share, both encoded and compressed.

Compressing takes longer than all other work on a response whose rows are already encoded. But deflate streams can be
concatenated if each ends on a byte boundary and only the last is marked as final (RFC 1951), so rows are compressed
only once too.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

_LEVEL: Final = 1
_RAW_WINDOW: Final = -15  # selects deflate without a container
_GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"  # deflate, no flags, no time (RFC 1952)
_PARTS_PER_CHUNK: Final = 256  # joined to save writes


class EncodedRows(bytes):
    """One or more rows as compact JSON, separated by commas."""

    @cached_property
    def deflated(self) -> bytes:
        return _deflate(self)


def gzip_rows(
    body: Sequence[bytes], begin: bytes, rows: Sequence[EncodedRows], end: bytes
) -> Iterator[bytes]:
    """Yield the gzipped chunks of `body`, which consists of `begin`, the rows with commas between them, and `end`."""
    comma = _deflate(b",")
    parts = [_GZIP_HEADER, _deflate(begin)]
    for number, some in enumerate(rows):
        if number:
            parts.append(comma)
        parts.append(some.deflated)
        if len(parts) >= _PARTS_PER_CHUNK:
            yield b"".join(parts)
            parts.clear()
    checksum = 0
    for chunk in body:
        checksum = zlib.crc32(chunk, checksum)
    parts.append(_deflate(end, zlib.Z_FINISH))
    parts.append(struct.pack("<II", checksum, sum(map(len, body)) % 2**32))
    yield b"".join(parts)


def _deflate(data: bytes, flush_mode: int = zlib.Z_SYNC_FLUSH) -> bytes:
    compressor = zlib.compressobj(_LEVEL, zlib.DEFLATED, _RAW_WINDOW)
    return compressor.compress(data) + compressor.flush(flush_mode)
