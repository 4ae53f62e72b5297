"""Sends a response with a single write.

aiohttp's response writer supports chunking, compression and backpressure, and accounts for a third of the cost of a
small response. This module is for responses that need none of that.
"""

from collections.abc import Mapping
from http import HTTPStatus

from raftreg.http.aiohttp_server import BaseRequest, StreamResponse, rfc822_formatted_time

WHOLE_MAX = 64 * 1024  # body size that a transport buffers without pausing the writer

_STATUSES = {status.value: f"{status.value} {status.phrase}" for status in HTTPStatus}


def encode_response(
    status: int,
    headers: Mapping[str, str],
    body: bytes,
    *,
    version: int = 1,
    keeps: bool = True,
    lines: str = "",
) -> bytes:
    """Encode a complete HTTP/1.`version` response. Raises ValueError if a header contains a line break."""
    return head(status, headers, len(body), version=version, keeps=keeps, lines=lines) + body


def head(
    status: int,
    headers: Mapping[str, str],
    size: int,
    *,
    version: int = 1,
    keeps: bool = True,
    lines: str = "",
    date: str = "",
) -> bytes:
    """Encode the status line and headers for a body of `size` bytes. `lines` are extra, preformatted headers.

    Raises ValueError if a header contains a line break.
    """
    fields = "\r\n".join(map(": ".join, headers.items())) + "\r\n" if headers else ""
    if not len(headers) == fields.count("\n") == fields.count("\r"):
        raise ValueError(f"a line break in a header: {fields!r}")
    if not (keeps and version):
        lines = f"Connection: {'keep-alive' if keeps else 'close'}\r\n{lines}"
    return (
        f"HTTP/1.{'1' if version else '0'} {_STATUSES.get(status) or f'{status} '}\r\n{lines}{fields}"
        f"Date: {date or rfc822_formatted_time()}\r\nContent-Length: {size}\r\n\r\n"
    ).encode()


class BufferedResponse(StreamResponse):
    """A response that writes status, headers and body at once. Not for HEAD."""

    def __init__(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        super().__init__(status=status)
        self._fields = headers
        self._payload = body

    async def prepare(self, request: BaseRequest) -> None:
        """Write the response. Raises ConnectionError after a disconnect, ValueError for a line break in a header."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client is gone")
        keeps = self._keep_alive = request.keep_alive
        version = request.version.minor
        transport.write(
            encode_response(self.status, self._fields, self._payload, version=version, keeps=bool(keeps))
        )

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing, because `prepare` wrote everything."""
