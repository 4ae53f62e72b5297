"""Minimal HTTP clients, blocking and asyncio, that take as little CPU as possible from the servers."""

import asyncio
import re
import socket
import ssl
from collections.abc import AsyncIterator
from typing import NamedTuple, Self

Address = tuple[str, int]
CONTENT_LENGTH = re.compile(rb"(?i)\ncontent-length: *(\d+)")


class Request(NamedTuple):
    """`headers` are extra header lines, each ending in CRLF."""

    method: str
    path: str
    body: str = ""
    headers: str = ""

    def with_header(self, name: str, value: str) -> "Request":
        return self._replace(headers=f"{self.headers}{name}: {value}\r\n")

    def with_token(self, token: str) -> "Request":
        return self.with_header("X-Consul-Token", token) if token else self

    def encode(self) -> bytes:
        body = self.body.encode()
        length = f"Content-Length: {len(body)}\r\n" if self.method != "GET" else ""
        head = f"{self.method} {self.path} HTTP/1.1\r\nHost: localhost\r\n{length}{self.headers}\r\n"
        return head.encode() + body

    def check(self, status: int, body: bytes) -> bytes:
        """Return the body of the response. Raises OSError unless the status is 200."""
        if status != 200:
            raise OSError(f"{self.method} {self.path}: {status} {body[:200]!r}")
        return body


class BlockingClient:
    """A keep-alive connection."""

    def __init__(self, address: Address, timeout_s: float = 30.0) -> None:
        self._socket = socket.create_connection(address, timeout=timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._reader.close()
        self._socket.close()

    def send(self, request: Request) -> bytes:
        """Return the response body. Raises OSError unless the status is 200."""
        self._socket.sendall(request.encode())
        head, body = b"".join(iter(self._line, b"\r\n")), b""
        if length := CONTENT_LENGTH.search(head):
            body = self._reader.read(int(length[1]))
        elif b"chunked" in head:
            while chunk := self._reader.read(int(self._line(), 16) + 2)[:-2]:
                body += chunk
        return request.check(int(head[9:12]), body)

    def _line(self) -> bytes:
        if line := self._reader.readline():
            return line
        raise ConnectionError("the server closed the connection")


def fetch(address: Address, request: Request, timeout_s: float = 3.0) -> bytes:
    """Send one request on a new connection."""
    with BlockingClient(address, timeout_s) as client:
        return client.send(request)


def succeeds(address: Address, request: Request, timeout_s: float = 1.0) -> bool:
    try:
        fetch(address, request, timeout_s)
    except OSError:
        return False
    return True


class Connection:
    """A keep-alive connection for asyncio."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None = None) -> None:
        self._address, self._tls = address, tls
        # Of the latest response.
        self.head = b""

    async def __aenter__(self) -> Self:
        self._reader, self._writer = await asyncio.open_connection(
            *self._address, ssl=self._tls, server_hostname="localhost" if self._tls else None
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        # A graceful TLS shutdown would outlast the event loop.
        self._writer.transport.abort()

    async def send(self, request: bytes) -> tuple[int, bytes]:
        """Return the status and the body. Raises EOFError or OSError if the connection breaks."""
        self._writer.write(request)
        head = self.head = await self._reader.readuntil(b"\r\n\r\n")
        body = b""
        if length := CONTENT_LENGTH.search(head):
            body = await self._reader.readexactly(int(length[1]))
        elif b"chunked" in head:
            while chunk := await self._chunk():
                body += chunk
        return int(head[9:12]), body

    async def lines(self, request: bytes) -> AsyncIterator[bytes]:
        """Yield the lines of a streamed response as they arrive. Raises OSError unless the status is 200."""
        self._writer.write(request)
        self.head, rest = await self._reader.readuntil(b"\r\n\r\n"), b""
        if self.head[9:12] != b"200":
            raise OSError(f"a stream failed: {self.head[:40]!r}")
        while chunk := await self._chunk():
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                yield line

    async def _chunk(self) -> bytes:
        return (await self._reader.readexactly(int(await self._reader.readuntil(), 16) + 2))[:-2]
