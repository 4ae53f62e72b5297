"""Encodes HTTP/2 frames by hand, so that tests can send what a well-behaved gRPC client would not."""

from collections.abc import Iterable
from typing import Final

from hpack import Encoder

DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 8, 9
END_STREAM, END_HEADERS = 1, 4
FRAME_MAX: Final = 16_384


def frame(kind: int, stream: int, payload: bytes = b"", flags: int = 0) -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


# It acknowledges the server's settings in advance, which opens the window of each stream to 4 MiB.
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0) + frame(SETTINGS, 0, flags=1) * 2


def call(stream: int, path: str, headers: Iterable[tuple[str, str | bytes]] = ()) -> bytes:
    """Return the HEADERS frame that begins a call."""
    usual = [(":method", "POST"), (":path", path), ("content-type", "application/grpc"), ("te", "trailers")]
    return frame(HEADERS, stream, Encoder().encode([*usual, *headers], huffman=False), END_HEADERS)


def data(stream: int, payload: bytes, frame_size: int = FRAME_MAX) -> bytes:
    return b"".join(
        frame(DATA, stream, payload[at : at + frame_size]) for at in range(0, len(payload), frame_size)
    )


def prefix(size: int) -> bytes:
    """Return the bytes before a gRPC message of this size."""
    return b"\0" + size.to_bytes(4)


def field(number: int, value: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    head, size = [number << 3 | 2], len(value)
    while size > 127:
        head.append(size & 127 | 128)
        size >>= 7
    return bytes((*head, size)) + value
