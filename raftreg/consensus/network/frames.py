"""The wire format: a 4-byte big-endian length, then one msgpack array. An empty array is a keepalive.

An unauthenticated peer cannot make the decoder allocate memory: an oversized frame is rejected as soon as its length is
read, and the limit is small until the handshake completes. Every fault is a ProtocolError and affects only that
connection.
"""

import mmap
import struct
from collections.abc import Sequence
from typing import Any

import msgpack

from raftreg.errors import RaftregError
from raftreg.runtime.memory import LARGE_BYTES, pack_chunks

HANDSHAKE_LIMIT_BYTES = 4 << 10
MESSAGE_LIMIT_BYTES = 16 << 20

_LENGTH = struct.Struct(">I")
# HTTP on the Raft port. As lengths these are far above any limit.
_HTTP_PREFIXES = (b"HTTP", b"GET ", b"HEAD", b"PUT ", b"POST")
_TLS_PREFIX = b"\x16\x03"
_SHORT_BYTES = 1 << 16


class ProtocolError(RaftregError):
    """The peer violated the wire protocol."""


def encode_frame(message: Sequence[Any]) -> bytes:
    """Encode one frame. Raises as `frame_chunks`."""
    return b"".join(frame_chunks(message))


def frame_chunks(message: Sequence[Any]) -> list[bytes]:
    """Encode one frame as a list of chunks, without copying large byte strings.

    Raises TypeError or ValueError if msgpack cannot encode the message, and ValueError if it is too long.
    """
    if _is_large(message):
        first, *others = pack_chunks(message)
    else:
        first = msgpack.packb(message)
        others = []
        if len(first) <= _SHORT_BYTES:
            return [_LENGTH.pack(len(first)) + first]
    size = len(first) + sum(map(len, others))
    if size > MESSAGE_LIMIT_BYTES:
        raise ValueError(f"message of {size} bytes, at most {MESSAGE_LIMIT_BYTES} fit into a frame")
    return [_LENGTH.pack(size) + first, *others]


def _is_large(message: Sequence[Any]) -> bool:
    """Return whether the message ends with large data, or with log entries of which the last is large."""
    last = message[-1] if message else None
    if type(last) is list and last and type(last[-1]) is tuple:
        last = last[-1][0]
    return type(last) is bytes and len(last) >= LARGE_BYTES


KEEPALIVE_FRAME = encode_frame([])


def _refuse_extension(code: int, data: bytes) -> Any:
    raise ProtocolError(f"extension type {code} in a frame")


def decode_body(body: bytes | memoryview) -> list[Any]:
    """Decode the message in the body of a frame. Raises ProtocolError."""
    try:
        message = msgpack.unpackb(body, ext_hook=_refuse_extension, timestamp=1)
    except ProtocolError:
        raise
    except (ValueError, TypeError, RecursionError, OverflowError, msgpack.UnpackException) as error:
        raise ProtocolError("a frame that is not msgpack") from error
    if type(message) is not list:
        raise ProtocolError("a frame that is not an array")
    return message


class FrameDecoder:
    """Splits a byte stream into messages. `limit`, the maximum body size in bytes, may be raised between calls."""

    def __init__(self, limit: int = HANDSHAKE_LIMIT_BYTES) -> None:
        self.limit = limit
        self._unparsed = bytearray()
        # The body of an incomplete large frame. mmap commits pages as they are filled; allocating 4 MB at once can take
        # 10 ms.
        self._large_buffer: mmap.mmap | None = None
        self._filled = 0

    def whole(self, data: bytes) -> list[Any] | None:
        """Fast path: return the message if `data` is exactly one small frame. On None, call `feed`."""
        length = len(data) - _LENGTH.size
        if self._unparsed or self._large_buffer is not None or not 0 < length <= _SHORT_BYTES:
            return None
        if length > self.limit or _LENGTH.unpack_from(data)[0] != length:
            return None
        return decode_body(data[_LENGTH.size :])

    def feed(self, data: bytes) -> None:
        if self._large_buffer is not None:
            end = min(self._filled + len(data), len(self._large_buffer))
            count = end - self._filled
            self._large_buffer[self._filled : end] = data[:count]
            self._filled = end
            data = data[count:]
        self._unparsed += data

    @property
    def waiting_bytes(self) -> int:
        """The number of buffered bytes that have not been decoded yet."""
        return len(self._unparsed) + self._filled

    def next(self) -> list[Any] | None:
        """Return the next complete message, or None. After a ProtocolError the decoder is unusable."""
        found = self.take(1)
        return found[0] if found else None

    def take(self, count: int = 1 << 30) -> list[list[Any]]:
        """Return at most `count` complete messages. Raises as `next`."""
        messages: list[list[Any]] = []
        if self._large_buffer is not None:
            if self._filled < len(self._large_buffer):
                return []
            large = self._large_buffer
            self._large_buffer = None
            self._filled = 0
            with large, memoryview(large) as body:
                messages.append(decode_body(body))
        rest = self._unparsed
        size = len(rest)
        offset = 0
        with memoryview(rest) as view:
            while len(messages) < count and size - offset >= 4:
                (length,) = _LENGTH.unpack_from(view, offset)
                if length > self.limit or not length:
                    if rest[offset : offset + 4] in _HTTP_PREFIXES:
                        raise ProtocolError("received HTTP: the Raft port (--raft) is not the HTTP port")
                    if rest.startswith(_TLS_PREFIX, offset):
                        raise ProtocolError(
                            "received TLS: the other node has a cluster key and this one has none"
                        )
                    raise ProtocolError(f"a frame of {length} bytes where at most {self.limit} are allowed")
                if size - offset - 4 < length:
                    if length >= LARGE_BYTES:
                        self._large_buffer = mmap.mmap(-1, length, mmap.MAP_PRIVATE)
                        self._filled = size - offset - 4
                        self._large_buffer[: self._filled] = view[offset + 4 :]
                        offset = size
                    break
                with view[offset + 4 : offset + 4 + length] as body:
                    messages.append(decode_body(body))
                offset += 4 + length
        if offset:
            del rest[:offset]
        return messages
