"""Caches encoded responses by `RawRequest.key`, so that a repeated read needs no handler and no encoding.

Only reads that set `Response.repeat` are cached. An entry is served while its result is unchanged and the local state
is fresh enough for its consistency mode. Middleware that must see every request clears `repeat`. `clear` empties the
cache after a restore, when ACLs change, and when the HTTPS certificate loses a name.

The key consists of the target, the relevant headers, and whether the connection is on loopback.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from raftreg.http.aiohttp_server import rfc822_formatted_time
from raftreg.http.buffered_response import head
from raftreg.http.message import ClientConnection, Response
from raftreg.http.shared_waits import SharedWaits
from raftreg.registry.read_cache import CachedRead
from raftreg.runtime.event_loop import spread
from raftreg.runtime.memory import untrack

RESPONSES_MAX: Final = 50_000  # each takes about 500 bytes beside its key and response
BYTES_MAX: Final = 32 * 1024 * 1024  # total size of cached keys, responses and their queries
RESPONSE_BYTES_MAX: Final = 256 * 1024
_FREED_AT_ONCE: Final = 512  # entries per event loop iteration


def contact_headers(known_leader: bool, last_contact_ms: int) -> dict[str, str]:
    """Return the headers that report how stale a result may be."""
    return {
        "X-Consul-KnownLeader": "true" if known_leader else "false",
        "X-Consul-LastContact": str(last_contact_ms),
    }


@lru_cache(maxsize=1024)
def _date_line(date: str) -> bytes:
    return f"\r\nDate: {date}".encode()


class CachedResponse:
    """A cached response. Its Date and leader contact headers are updated each time it is sent."""

    __slots__ = ("_contact", "_date", "count", "encoded", "read", "size")

    def __init__(
        self,
        response: Response,
        read: CachedRead,
        count: Callable[[float], object],
        body: bytes,
        lines: str,
    ) -> None:
        """`count` records the latency of each cache hit.

        `body` is already encoded; `lines` is as in `head`.
        """
        self.read = read
        self.count = count
        self._date = rfc822_formatted_time()
        self._contact: tuple[bool, int] | None = None  # in `encoded`, once it was updated
        self.encoded = head(response.status, response.headers, len(body), lines=lines, date=self._date) + body
        self.size = 0  # bytes, including the key
        # A full cache would slow down garbage collections. `Listener.stop` breaks the cycle through the registry.
        untrack(self)

    def current(self, connection: ClientConnection | None = None) -> bytes | None:
        """Return the encoded response, or None if it is outdated or does not apply to this client."""
        read = self.read
        if not read.is_current() or (read.is_for is not None and not read.is_for(connection)):
            return None
        date = rfc822_formatted_time()
        if date is not self._date:
            self.encoded = self.encoded.replace(_date_line(self._date), _date_line(date), 1)
            self._date = date
        if read.mode == "stale" and (contact := read.contact()) != self._contact:
            self._contact = contact
            for name, value in contact_headers(*contact).items():
                self._replace(name, value)
        return self.encoded

    def _replace(self, name: str, value: str) -> None:
        """Change a header's value, if the response has that header."""
        encoded = self.encoded
        field = f"\r\n{name}: ".encode()
        begin = encoded.find(field, 0, encoded.find(b"\r\n\r\n"))
        if begin >= 0:
            begin += len(field)
            self.encoded = encoded[:begin] + value.encode() + encoded[encoded.find(b"\r", begin) :]


class ResponseCache:
    """The response cache of one listener. When it is full, the least recently used entries are evicted."""

    def __init__(self, is_writing: Callable[[], bool] = bool) -> None:
        """`is_writing` returns whether this node has writes in flight."""
        self.generation = 0  # incremented by `clear`
        self.waits = SharedWaits(is_writing)
        self._reset()

    def _reset(self) -> None:
        self._entries: OrderedDict[bytes, CachedResponse] = OrderedDict()
        self._bytes = 0
        self.find = self._entries.get
        self.touch = self._entries.move_to_end  # marks an entry as used

    def admits(self, connection: ClientConnection) -> bool:
        """Return True: any connection may use the cache, because keys include what the Host check depends on."""
        return True

    def keep(self, request: bytes, answer: CachedResponse, size: int, generation: int) -> None:
        """Cache a response of `size` bytes under the key `request`, unless `clear` was called since `generation`."""
        if size > RESPONSE_BYTES_MAX or generation != self.generation:
            return
        entries = self._entries
        previous = entries.pop(request, None)
        answer.size = len(request) + size
        self._bytes += answer.size - (0 if previous is None else previous.size)
        entries[request] = answer
        while len(entries) > RESPONSES_MAX or self._bytes > BYTES_MAX:
            self._bytes -= entries.popitem(last=False)[1].size

    def forget_hosts(self) -> None:
        """Make all further requests pass the Host check again, including those that could join a blocking query."""
        self.waits.open.clear()
        self.clear()

    def clear(self) -> None:
        """Empty the cache, and prevent responses in progress from being added."""
        self.generation += 1
        entries = self._entries
        self._reset()
        spread((entries.popitem() for _ in range(len(entries))), _FREED_AT_ONCE)
