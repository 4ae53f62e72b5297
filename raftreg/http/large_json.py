"""Encodes large JSON responses in chunks, one per event loop iteration.

Encoding 15,000 keys takes 200 ms. A leader that did so in one step would miss its heartbeats and lose leadership. So
`begin` encodes the first rows, which completes most responses, and the rest is interleaved with other work. Identical
requests share the body.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, cast

from raftreg.clock import cpu_stopwatch, stopwatch
from raftreg.errors import Overloaded
from raftreg.formats.json_text import json_bytes
from raftreg.http.encoded_rows import EncodedRows, gzip_rows
from raftreg.runtime.event_loop import JobScheduler
from raftreg.runtime.memory import FreedInSteps
from raftreg.structs import FrozenStruct

ROWS_MAX: Final = 32  # per chunk; they take 0.5 ms to encode
BYTES_MAX: Final = 32 * 1024  # a chunk ends once it reaches this size
LARGE_ROW_BYTES: Final = 256 * 1024  # one such row makes a body large
AT_ONCE: Final = 2  # chunks to encode before yielding
_JOINED_BYTES: Final = 256 * 1024  # chunks are joined up to this size, to save writes
_STEP_BUDGET_S: Final = 0.001
_AT_ONCE_BUDGET_S: Final = 0.004  # CPU time for `encode_if_cheap`; enough for 1,000 rows that are cached
_AT_ONCE_BYTES: Final = 512 * 1024  # about 700 instances, which take 3 ms to compress
_GZIP_LEVEL: Final = 1
_GZIP_WINDOW: Final = 31  # selects the gzip container

Row = object  # a value, a (name, value) pair of an object, EncodedRows, or LEFT_OUT
# Placeholder for a row that the filter excludes. It counts towards ROWS_MAX, because filtering takes time too.
LEFT_OUT: Final = object()


class Frame(FrozenStruct, frozen=True):
    """The JSON array or object that encloses the rows.

    If `before` is given, it is nested in an outer object: as the field `name`, after the fields in `before`.
    """

    brackets: str = "[]"
    before: Mapping[str, object] | None = None
    name: str = ""

    def ends(self, pretty: bool, *, is_empty: bool) -> tuple[bytes, bytes]:
        """Return the bytes before the first row and after the last."""
        first = self.brackets.encode()[:1]
        last = self.brackets.encode()[1:]
        line = b"\n" if pretty and not is_empty else b""
        if self.before is None:
            return first + line, line + last
        field = json_bytes({**self.before, self.name: None}, pretty)
        begin = field[: field.rindex(b"null")] + first + line
        return begin, line + (b"    " if line else b"") + last + field[field.rindex(b"null") + len(b"null") :]

    @property
    def indent(self) -> bytes:
        """The indentation of a row in pretty-printed JSON."""
        return b"    " if self.before is None else b"        "


LIST: Final = Frame()
OBJECT: Final = Frame("{}")


class LargeBody:
    """A JSON body that is encoded incrementally. `begin` encodes the first rows, `complete` the rest."""

    def __init__(self, rows: Iterable[Row], frame: Frame, *, pretty: bool) -> None:
        self._rows: Iterator[Row] = iter(rows)
        self._frame = frame
        self._pretty = pretty
        self._separator = b",\n" if pretty else b","
        self._encoded_rows: list[bytes] = []  # encoded rows that are not joined into a chunk yet
        self._shared_rows: list[EncodedRows] = []  # A body has either only such rows or none.
        self._pending_bytes = 0
        self._is_empty = True
        self._chunks = FreedInSteps()
        self._encoding: asyncio.Future[None] | None = None
        self._compressing: asyncio.Future[FreedInSteps] | None = None
        self._compressed: FreedInSteps | None = None
        self._waiting = 0
        self.is_complete = False  # whether all rows are encoded
        self.size = 0  # bytes encoded so far
        self.on_complete: Callable[[int], None] | None = None  # called once with the size

    @property
    def has_begun(self) -> bool:
        """Whether another request is encoding the rest, or has done so."""
        return self._encoding is not None or self.is_complete

    def begin(self) -> bytes | None:
        """Return the whole body if it is small, else None."""
        for _ in range(AT_ONCE):
            if not self._advance():
                return b"".join(self._chunks)
            if self.size >= LARGE_ROW_BYTES:
                break
        return None

    def encode_if_cheap(self) -> None:
        """Encode the rest now, or as much as a few milliseconds allow.

        Call it after `begin`, and before other requests can get the body, because an error leaves it incomplete.
        """
        deadline = cpu_stopwatch() + _AT_ONCE_BUDGET_S
        while self.size < _AT_ONCE_BYTES and cpu_stopwatch() < deadline:
            if not self._advance():
                self.is_complete = True
                return

    def chunks_now(self, *, compressed: bool) -> Sequence[bytes] | None:
        """Return what `complete` would, or None if that requires waiting."""
        if not self.is_complete:
            return None
        if not compressed:
            return self._chunks
        if self._compressed is None and self._compressing is None and self.size <= _AT_ONCE_BYTES:
            self._compressed = _compress(self._chunks)
        return self._compressed

    async def complete(
        self,
        turns: JobScheduler,
        *,
        compressed: bool,
        run: Callable[[Callable[[], bool]], Awaitable[None]] | None = None,
    ) -> Sequence[bytes]:
        """Return the whole body in chunks, gzipped if `compressed`. `run` replaces `turns.run`."""
        self._waiting += 1
        try:
            if not self.is_complete:
                if self._encoding is None:
                    self._encoding = asyncio.ensure_future((run or turns.run)(self._advance))
                await asyncio.shield(self._encoding)
                self.is_complete = True
            if self.on_complete is not None:
                callback = self.on_complete
                self.on_complete = None
                callback(sum(map(len, self._chunks)))
            if not compressed:
                return self._chunks
            if self._compressed is None:
                if self._compressing is None:
                    self._compressing = asyncio.ensure_future(asyncio.to_thread(self._compress_in_thread))
                self._compressed = await asyncio.shield(self._compressing)
            return self._compressed
        finally:
            self._waiting -= 1
            if not self._waiting and self._encoding is not None and _is_unfinished(self._encoding):
                self._encoding.cancel()
                self._encoding = None
                self.on_complete = None

    def _compress_in_thread(self) -> FreedInSteps:
        # Rows that are compressed separately take more bytes, which pays only for a very large body.
        if not self._shared_rows or self.size <= _AT_ONCE_BYTES:
            return _compress(self._chunks)
        begin, end = self._frame.ends(pretty=False, is_empty=False)
        return FreedInSteps(gzip_rows(self._chunks, begin, self._shared_rows, end))

    def _advance(self) -> bool:
        """Encode the next batch of rows. Return whether more may follow."""
        size = 0
        for _ in range(ROWS_MAX):
            try:
                row = next(self._rows)
            except StopIteration:
                self._end()
                return False
            if row is LEFT_OUT:
                continue
            if isinstance(row, EncodedRows):
                self._shared_rows.append(row)
            made = row if isinstance(row, EncodedRows) else self._row(row)
            self._encoded_rows.append(made)
            size += len(made)
            if size >= BYTES_MAX:
                break
        self.size += size
        self._pending_bytes += size
        if self._pending_bytes >= _JOINED_BYTES:
            self._join(b"")
        return True

    def _row(self, row: Row) -> bytes:
        """Encode one row, indented for its frame."""
        if self._frame.brackets == "[]":
            made = json_bytes(row, self._pretty)
            line = b"\n"
        else:
            name, value = cast("tuple[str, object]", row)
            made = json_bytes({name: value}, self._pretty)[1:-1].strip(b"\n ")
            line = b"\n    "
        indent = self._frame.indent
        return indent + made.replace(line, b"\n" + indent) if self._pretty else made

    def _join(self, end: bytes) -> None:
        """Join the pending rows into one chunk."""
        begin = b""
        if self._encoded_rows:
            begin = self._frame.ends(self._pretty, is_empty=False)[0] if self._is_empty else self._separator
            self._is_empty = False
        self._chunks.append(begin + self._separator.join(self._encoded_rows) + end)
        self._encoded_rows = []
        self._pending_bytes = 0

    def _end(self) -> None:
        is_empty = self._is_empty and not self._encoded_rows
        begin, end = self._frame.ends(self._pretty, is_empty=is_empty)
        self._join(begin + end if is_empty else end)


class ConcatenatedBody(LargeBody):
    """A body in any format, made of byte strings. An empty one is only an opportunity to yield to the event loop.

    Steps are limited by time, because a part that is cached costs a hundredth of one that must be encoded.
    """

    def __init__(self, parts: Iterator[bytes]) -> None:
        super().__init__((), LIST, pretty=False)
        self._parts = parts
        self.whole = b""  # the body, once it is complete and if it fits into one chunk

    def _advance(self) -> bool:
        deadline = stopwatch() + _STEP_BUDGET_S
        chunk = bytearray()
        has_more = False
        for part in self._parts:
            chunk += part
            if len(chunk) >= _JOINED_BYTES or stopwatch() > deadline:
                has_more = True
                break
        if chunk:
            self._chunks.append(bytes(chunk))
            self.size += len(chunk)
        if not has_more and self.size <= _JOINED_BYTES:
            self.whole = b"".join(self._chunks)
        return has_more


def _is_unfinished(making: asyncio.Future[None]) -> bool:
    """Return whether a later request has to continue the encoding."""
    return not making.done() or (not making.cancelled() and isinstance(making.exception(), Overloaded))


def _compress(chunks: Sequence[bytes]) -> FreedInSteps:
    """Compress the chunks into one chunked gzip stream. Above `_AT_ONCE_BYTES`, call it in a worker thread."""
    packer = zlib.compressobj(_GZIP_LEVEL, zlib.DEFLATED, _GZIP_WINDOW)
    packed = [packer.compress(chunk) for chunk in chunks]
    return FreedInSteps([*filter(None, packed), packer.flush()])
