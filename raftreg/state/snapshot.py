"""Writes and loads snapshots of the whole state, in small chunks. `sections` describes what they contain.

The format: the version byte of `raftreg.state.codec`, then a stream of msgpack arrays. The first is the header with the
counters. Each of the next is [section number, rows], with at most a few hundred rows and the sections in order. The
last is [-1, total number of rows].

Equal states have equal bytes. Later releases append counters and sections, and treat missing ones as empty.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import msgpack

from raftreg.errors import NewerFormat, Refused
from raftreg.state import codec
from raftreg.state.codec import MALFORMED, unsigned
from raftreg.state.deferred_free import free_some
from raftreg.state.sections import LAYOUT, SnapshotSection
from raftreg.state.tables import Limits, SnapshotSource, StateTables, empty, finish_loading, size_of

ROWS_PER_SLICE = 256
BYTES_PER_SLICE = 1 << 18  # A thread that packs more at once delays the event loop.
END = -1
_COUNTERS_READ_MIN = 9  # the header of the first release
_COUNTERS_WRITTEN_MIN = 17  # the header of the last release without feature levels


class LaterRelease(ValueError):
    """A newer release wrote the snapshot. A restore treats it as malformed, so that all nodes get the same result."""


def freeze(tables: StateTables, *, backup: bool = False) -> Callable[[], Iterator[bytes]]:
    """Copy references to all records, and return a function that encodes them in chunks.

    Call that function once. It releases the records as it goes, because a restore may have made it their only owner.
    """
    header = _header(tables, backup)
    source = SnapshotSource(tables)
    hosts = source.hosts
    sections = [
        (number, section.copy(section.table(source)))
        for number, section in sorted(LAYOUT.sections.items())
        if section.in_backup or not backup
    ]

    def encode() -> Iterator[bytes]:
        yield from _parts(header, sections)
        # Freeing all nodes at once, or all services of one node, would block the event loop.
        while hosts:
            garbage: list[object] = list(hosts.pop())
            while garbage:
                free_some(garbage)

    return encode


def _header(tables: StateTables, backup: bool) -> list[int]:
    """Omit trailing counters that have their defaults, so that releases without them can read the snapshot."""
    values = []
    length = _COUNTERS_WRITTEN_MIN
    for number, counter in sorted(LAYOUT.counters.items()):
        values.append(counter.get(tables) if counter.in_backup or not backup else counter.default)
        if values[number] != counter.default:
            length = max(length, number + 1, counter.through + 1)
    return values[:length]


def _parts(header: Sequence[int], sections: Iterable[tuple[int, Iterable[Any]]]) -> Iterator[bytes]:
    pack = codec.new_packer()  # a packer of this thread's own
    array_of = msgpack.Packer().pack_array_header
    yield bytes((codec.VERSION,))
    yield pack(header)
    count = 0
    for number, rows in sections:
        for chunk in _slices(map(pack, rows)):
            count += len(chunk)
            yield b"".join([array_of(2), pack(number), array_of(len(chunk)), *chunk])
    yield pack((END, count))


def _slices(rows: Iterator[bytes]) -> Iterator[list[bytes]]:
    """Group encoded rows into chunks of at most ROWS_PER_SLICE and BYTES_PER_SLICE, or of one row."""
    chunk: list[bytes] = []
    size = 0
    for row in rows:
        size += len(row)
        if chunk and (size > BYTES_PER_SLICE or len(chunk) == ROWS_PER_SLICE):
            yield chunk
            chunk = []
            size = len(row)
        chunk.append(row)
    if chunk:
        yield chunk


def load(pieces: Iterable[bytes], limits: Limits, size_max: int | None = None) -> StateTables:
    """Decode a snapshot.

    Raises ValueError if it is malformed or incomplete, NewerFormat if a newer release wrote it, and Refused as soon as
    the records take more than `size_max` bytes.
    """
    loader = Loader(limits)
    try:
        for part in objects(pieces):
            loader.feed(part)
            if size_max is not None and loader.size_bytes > size_max:
                raise over_quota(size_max)
        return loader.finish()
    except LaterRelease as error:
        raise NewerFormat(f"state: {error}") from None
    except ValueError as error:
        raise ValueError(f"state: {error}") from None


def over_quota(size_max: int) -> Refused:
    """Return the error for a snapshot that is too large to be restored."""
    what = f"storage quota exceeded: the snapshot needs more than {size_max} bytes"
    fix = "Raise max-state-bytes or the memory limit of the nodes. To see the size, run `raftreg snapshot check`"
    return Refused(507, f"{what}. {fix}.")


class Loader:
    """Loads a snapshot chunk by chunk, without its version byte. `lift` is the restore index, if this is a restore.

    The tables grow with each chunk, so that little work is left at the end, however large the snapshot is.
    """

    def __init__(self, limits: Limits, lift: int | None = None) -> None:
        self._restore_index = lift
        self._tables = empty(limits)
        self._header: list[int] | None = None
        self._counts = dict.fromkeys(LAYOUT.sections, 0)
        # The first contradiction between records. `finish` raises it, so a restore fails at its commit on all releases.
        self._load_error: ValueError | None = None
        self._last = 0
        self._ended = False

    @property
    def size_bytes(self) -> int:
        """The estimated size of the records so far."""
        return size_of(self._tables)

    @property
    def index(self) -> int:
        """The index at which the snapshot was taken, or 0 before its first chunk."""
        return self._header[0] if self._header else 0

    def feed(self, data: bytes) -> None:
        """Load the next chunk of whole msgpack objects. Raises ValueError if it does not continue the snapshot."""
        unpacker = msgpack.Unpacker(unicode_errors="surrogateescape", max_buffer_size=max(1, len(data)))
        unpacker.feed(data)
        while unpacker.tell() < len(data):
            self._take(_next(unpacker))

    def _take(self, row: object) -> None:
        if self._header is None:
            self._header = _header_from(row)
            return
        if type(row) is not list or len(row) != 2:
            raise ValueError("not an array of 2 fields")
        number, rows = row
        if self._ended:
            raise ValueError("something follows the end")
        if number == END:
            if rows != sum(self._counts.values()):
                raise ValueError("rows are missing")
            self._ended = True
            return
        if (
            type(number) is not int
            or number < self._last
            or number not in self._counts
            or type(rows) is not list
        ):
            raise ValueError("sections are not in order")
        self._counts[number] += len(rows)
        self._last = number
        section = LAYOUT.sections[number]
        if self._is_loaded(section):
            records = list(section.parse(rows, self._restore_index))
            try:
                if self._load_error is None:
                    section.load(section.table(self._tables), records)
            except ValueError as error:
                self._load_error = error

    def _is_loaded(self, section: SnapshotSection) -> bool:
        return self._restore_index is None or (section.in_backup and section.is_restored)

    def finish(self) -> StateTables:
        """Return the tables after the last chunk. Raises ValueError if the snapshot is incomplete or inconsistent."""
        if self._header is None or not self._ended:
            raise ValueError("the end is missing")
        if self._load_error is not None:
            raise self._load_error
        tables = self._tables
        for number, counter in LAYOUT.counters.items():
            value = self._header[number] if number < len(self._header) else counter.default
            counter.set(tables, value, self._restore_index)
        finish_loading(tables)
        for number, section in LAYOUT.sections.items():
            count = section.count if self._is_loaded(section) else None
            if count is not None and count(section.table(tables)) != self._counts[number]:
                raise ValueError("a record is there twice")
        return tables


def _header_from(row: object) -> list[int]:
    if type(row) is not list or len(row) < _COUNTERS_READ_MIN:
        raise ValueError("no header")
    if len(row) > len(LAYOUT.counters):
        raise LaterRelease(f"a header of {len(row)} counters; this release knows {len(LAYOUT.counters)}")
    return [unsigned(value) for value in row]


def _next(unpacker: Any) -> object:
    try:
        return unpacker.unpack()
    except MALFORMED as error:
        raise ValueError(f"malformed: {error or type(error).__name__}") from None


def objects(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield each msgpack object of a snapshot after checking the version byte. An incomplete object comes last.

    The input may be cut anywhere. An object holds at most a few hundred records, so handling one at a time delays no
    other thread. Raises ValueError for bytes of another format.
    """
    waiting: list[bytes] = []
    size = needed = 0
    for chunk in chain(_without_version(pieces), [b""]):
        waiting.append(chunk)
        size += len(chunk)
        if chunk and size < needed:
            continue
        data = b"".join(waiting)
        begin = 0
        for end in _end_offsets(data):
            yield data[begin:end]
            begin = end
        waiting = [data[begin:]]
        size = len(data) - begin
        needed = 2 * size  # so that an object in many pieces is not scanned again for each piece
    if size:
        yield waiting[0]


def _without_version(chunks: Iterable[bytes]) -> Iterator[bytes]:
    version = b""
    for chunk in chunks:
        if version:
            yield chunk
        elif chunk:
            version = chunk[:1]
            _check_version(version)
            yield chunk[1:]
    _check_version(version)


def _check_version(version: bytes) -> None:
    if version > bytes((codec.VERSION,)):
        raise LaterRelease(f"format version {version[0]}; this release knows {codec.VERSION}")
    if version != bytes((codec.VERSION,)):
        raise ValueError("not of a format version that this release knows")


def _end_offsets(data: bytes) -> Iterator[int]:
    """Yield the end of each complete object."""
    unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(data)))
    unpacker.feed(data)
    while unpacker.tell() < len(data):
        try:
            unpacker.skip()
        except msgpack.OutOfData:
            return
        except MALFORMED as error:
            raise ValueError(f"malformed: {error or type(error).__name__}") from None
        yield unpacker.tell()
