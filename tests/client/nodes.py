"""Fake registry nodes that respond, fail or hang as a test requires."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from raftreg.client.core.transport import Requests
from raftreg.clock import SystemClock

Answer = Callable[["Seen"], Awaitable[bytes]]


@dataclass(frozen=True)
class Seen:
    """A request as the node got it."""

    line: str
    headers: dict[str, str] = field(default_factory=dict)


def answering(status: int, body: str = "", **headers: str) -> Answer:
    """A node that gives this response to every request."""
    named = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())

    async def answer(seen: Seen) -> bytes:
        return f"HTTP/1.1 {status} OK\r\nServer: raftreg\r\nContent-Length: {len(body)}\r\n{named}\r\n{body}".encode()

    return answer


async def silent(seen: Seen) -> bytes:
    """A paused node, which accepts connections and never responds."""
    await asyncio.sleep(3600)  # The timer keeps this task from being collected after the client has left.
    return b""


async def hangs_up(seen: Seen) -> bytes:
    """A node that dies while it works on the request."""
    return b""


class Nodes:
    """Some nodes, what they got, and a client of them."""

    def __init__(self) -> None:
        self.urls: list[str] = []
        self.seen: list[tuple[int, Seen]] = []

    def requests(self) -> Requests:
        """Return a client that tries the nodes in order."""
        made = Requests(self.urls, SystemClock(), str)
        made.nodes._nodes.sort(key=lambda node: self.urls.index(node.url))
        return made

    def asked(self) -> list[int]:
        """The numbers of the nodes that got a request, in order."""
        return [number for number, _ in self.seen]


@asynccontextmanager
async def nodes(*answers: Answer, tls: ssl.SSLContext | None = None):
    """Start a node for each behaviour. With `tls` they serve HTTPS."""
    found = Nodes()
    async with AsyncExitStack() as stack:
        for number, answer in enumerate(answers):
            server = await asyncio.start_server(_handler(found, number, answer), "127.0.0.1", 0, ssl=tls)
            stack.callback(server.close)
            found.urls.append(
                f"{'https' if tls else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            )
        yield found


def _handler(found: Nodes, number: int, answer: Answer):
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                line, *rest = head.decode().strip().split("\r\n")
                headers = dict(one.split(": ", 1) for one in rest)
                await reader.readexactly(int(headers.get("Content-Length", 0)))
                seen = Seen(line, headers)
                found.seen.append((number, seen))
                body = await answer(seen)
                writer.write(body)
                if not body or b"Connection: close" in body[:200]:
                    return
        except (asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            return
        finally:
            writer.close()

    return handle
