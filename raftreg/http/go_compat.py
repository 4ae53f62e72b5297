"""Accepts what Go's HTTP server accepts and aiohttp does not: repeated headers and half-closed connections."""

import asyncio
import operator
import re
from collections.abc import Callable
from functools import partial
from typing import Final, Literal

from raftreg.http.message import NACOS_LISTENER
from raftreg.runtime.event_loop import LoopAdmission

# aiohttp's parser rejects a second one of these. It still rejects a second Content-Length, Transfer-Encoding or Host.
_SINGLETON_HEADER: Final = re.compile(
    rb"\n(content-(?:type|location|range)|etag|max-forwards|server|user-agent):", re.IGNORECASE
)
_REQUEST_LINE: Final = re.compile(rb"(?:\r\n)*[A-Z]+(?: |\Z)")
_HEAD_END: Final = b"\r\n\r\n"
_OVERLAP_BYTES: Final = 20  # bytes of the previous chunk, in which a header's name may begin
_SUFFIX: Final = b"-Repeated"

# Grace period after EOF. A closed connection looks the same as a half-closed one, so both get it.
RESPONSE_S = 5.0
BLOCKING_GRACE_S = 2.0  # for blocking queries, which clients often abandon
STREAMING_PATHS: Final = (
    "/v1/agent/monitor",
    "/v1/raftreg/catalog",
    "/v1/raftreg/events",
    "/v3/",
    NACOS_LISTENER,
)
_POLL_S_MIN: Final = 0.001
_POLL_S_MAX: Final = 0.25

Activity = Literal["idle", "handling", "blocking"]
_Run = Callable[[Callable[[], None]], None]


class RepeatedHeaders:
    """Renames repeated headers before the parser sees them. The first one counts, as in Go."""

    __slots__ = ("_previous_tail", "_seen")

    def __init__(self) -> None:
        self._previous_tail = b""  # the end of the previous chunk, while a head is incomplete
        self._seen: tuple[bytes, ...] = ()

    def rename(self, data: bytes, *, may_start_head: bool) -> bytes:
        """Return `data` with repeated headers renamed. `may_start_head` means that `data` cannot be part of a body."""
        previous = self._previous_tail
        if not previous:
            if not may_start_head or _REQUEST_LINE.match(data) is None:
                return data
            self._seen = ()
        text = previous + data
        end = text.find(_HEAD_END)
        self._previous_tail = text[-_OVERLAP_BYTES:] if end < 0 else b""
        parts = []
        start = len(previous)
        for found in _SINGLETON_HEADER.finditer(text, 0, len(text) if end < 0 else end):
            colon = found.end() - 1
            name = found[1].lower()
            if colon < len(previous):
                continue
            if name in self._seen:
                parts.append(text[start:colon])
                start = colon
            else:
                self._seen += (name,)
        return _SUFFIX.join((*parts, text[start:])) if parts else data


def is_blocking(target: str) -> bool:
    """Return whether a request with this target may wait for minutes."""
    return "index=" in target or "hash=" in target or target.startswith(STREAMING_PATHS)


def close_after_response(
    transport: asyncio.Transport, activity: Callable[[], Activity], pacing: LoopAdmission | None = None
) -> bool:
    """Handle the end of a client's input. Return whether the connection stays open, for `pacing` or a response."""
    # asyncio's TLS transport does not support half-closed connections.
    if transport.get_extra_info("sslcontext") is not None:
        return False
    run = operator.call if pacing is None else pacing.run
    run(partial(_poll, transport, activity, run, asyncio.get_running_loop().time(), _POLL_S_MIN))
    return True


def _poll(
    transport: asyncio.Transport, activity: Callable[[], Activity], run: _Run, since: float, pause_s: float
) -> None:
    if transport.is_closing():
        return
    loop = asyncio.get_running_loop()
    found = activity()
    if transport.get_write_buffer_size():  # The client is still there, or it would have reset the connection.
        since = loop.time()
    if found == "idle" or loop.time() - since > (BLOCKING_GRACE_S if found == "blocking" else RESPONSE_S):
        transport.close()
    else:
        pause_s = _POLL_S_MAX if found == "blocking" else min(2 * pause_s, _POLL_S_MAX)
        loop.call_later(pause_s, run, partial(_poll, transport, activity, run, since, pause_s))
