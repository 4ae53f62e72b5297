"""Parses simple requests, and reduces their headers to those that can affect the response.

Simple means: HTTP/1.1, printable ASCII, no folded lines, no repeated relevant header, and a Content-Length or no body.
One regular expression validates the head, and another picks the relevant headers. Clients repeat those, so they are
parsed once and cached. Anything else is left to aiohttp, which also reports all errors.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote_from_bytes

from multidict import CIMultiDict, CIMultiDictProxy

from raftreg.http.aiohttp_server import RawRequestMessage
from raftreg.http.message import ID_PATTERN, NO_QUERY, ClientConnection, QueryString, Request, decode_percent
from raftreg.http.shared_waits import SharedWait
from raftreg.structs import FrozenStruct

HEAD_BYTES_MAX = 2048  # of the relevant headers
TARGET_BYTES_MAX = 4096
HEADS_MAX = 2048  # cache entries; each token and body size needs one
_WHOLE_HEAD_MAX = 16 * 1024

# Headers that change the framing or the protocol. A request with one of them is not simple.
_COMPLEX_HEADERS: Final = (
    "expect",
    "proxy-connection",
    "sec-websocket-key1",
    "trailer",
    "transfer-encoding",
    "upgrade",
)
# Patterns for all headers that a response may depend on. Others are not part of the cache key, and are parsed only
# for tracing, the audit log and forwarding. A test checks this list against the handlers.
RELEVANT: Final = (
    *("host", "accept", "accept-encoding", "authorization", "cache-control", "connection", "content-length"),
    *("idempotency-key", "origin", "sec-fetch-site", "x-consul-[^:]*", "x-raftreg-[^:]*"),
)
# Go and aiohttp read such a target in the same way: it has no fragment and no character that needs an escape.
_HEAD = re.compile(
    rb"((GET|PUT|DELETE|POST) (/[-A-Za-z0-9._~!$&'()*+,;=:@%%/?]{0,%d}) HTTP/1\.1)" % TARGET_BYTES_MAX
    + rb"(?:\r\n[-!#$%&'*+.^_`|~0-9A-Za-z]+:[\t\x20-\x7e]*){1,64}\r\n\r\n"
)
# The value of X-Request-Id is left out, because it never repeats.
_RELEVANT_HEADER = re.compile(
    rb"\r\n(?i:(?:%b):[^\r]*|x-request-id:)" % "|".join(RELEVANT + _COMPLEX_HEADERS).encode()
)
_ID = re.compile(rb"\r\n(?i:x-request-id):[ \t]*(%b)[ \t]*\r" % ID_PATTERN.encode())
_FIELD = re.compile(r"\n([^:\r]+):([^\r]*)")
_LENGTH = re.compile(r"0|[1-9][0-9]{0,9}")
_BEYOND_ASCII = re.compile(rb"[\x80-\xff]+")
_REQUEST_LINE = re.compile(rb"[A-Z]+ [^ ]+ HTTP/1\.[01]")


class RawRequest(FrozenStruct, frozen=True):
    """A complete simple request. The target is ASCII and not decoded. `headers` has only the relevant ones."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes
    whole: bytes
    is_usual: bool  # whether the headers allow the listener's shortcut
    shared: SharedWait | None = None  # set for blocking queries
    has_waited: bool = False  # it already blocked in a shared wait, and must not block again
    # The error of a write that failed on the fast path. The handler reports it instead of writing again.
    failure: BaseException | None = None
    key: bytes = b""  # equal for reads that get the same response; empty unless it is a GET without a body
    closes: bool = False  # whether the client sent `Connection: close`
    id: bytes = b""  # a valid X-Request-Id

    def parse(self, connection: ClientConnection | None) -> Request:
        raw_path, _, raw_query = self.target.partition("?")
        query = QueryString.parse(raw_query) if raw_query else NO_QUERY
        path = decode_percent(raw_path) if "%" in raw_path else raw_path
        return Request(self.method, path, raw_path, query, self.headers, self.body, "", connection)

    def all_headers(self) -> Mapping[str, str]:
        whole = self.whole
        return _parse_fields(whole[whole.find(b"\r") : len(whole) - len(self.body)])


class _Head(FrozenStruct, frozen=True):
    """The relevant headers of a simple request. `key` is their part of `RawRequest.key`."""

    headers: Mapping[str, str]
    key: bytes
    body_size: int
    is_usual: bool
    closes: bool
    has_id: bool


class HeadCache:
    """The parser for simple requests of one listener."""

    def __init__(self, body_max: int, is_usual: Callable[[Mapping[str, str]], bool]) -> None:
        """Bodies above `body_max` are left to aiohttp. `is_usual` computes `RawRequest.is_usual` from the headers."""
        self._body_max = body_max
        self._allows_fast_path = is_usual
        self._cached: dict[bytes, _Head] = {}

    def recognize(self, data: bytes, scope: bytes = b"") -> RawRequest | None:
        """Return the request if `data` is exactly one simple request, else None. `scope` is appended to its key."""
        found = _HEAD.match(data, 0, _WHOLE_HEAD_MAX)
        if found is None:
            return None
        (line, method, target) = found.groups()
        end = found.end()
        head = self._head(data, len(line), end)
        if head is None or end + head.body_size != len(data) or head.body_size > self._body_max:
            return None
        key = line + head.key + scope if method == b"GET" and not head.body_size else b""
        return RawRequest(
            method.decode(), target.decode(), head.headers, data[end:], data, head.is_usual, None, False, None,
            key, head.closes, _request_id(data, end) if head.has_id else b"",
        )  # fmt: skip

    def learn(self, data: bytes, message: object) -> int | None:
        """Return how many body bytes follow `data`, from which aiohttp parsed `message`.

        Returns None if that is unknown, as when the head is not simple or more bytes follow the request.
        """
        found = _HEAD.match(data, 0, _WHOLE_HEAD_MAX)
        if found is None or not isinstance(message, RawRequestMessage):
            return None
        head = self._head(data, found.end(1), found.end())
        if head is None or head.closes:
            return None
        missing = found.end() + head.body_size - len(data)
        return None if missing < 0 else missing

    def _head(self, data: bytes, begin: int, end: int) -> _Head | None:
        lines = b"".join(_RELEVANT_HEADER.findall(data, begin, end))
        return self._cached.get(lines) or self._parse(lines)

    def _parse(self, lines: bytes) -> _Head | None:
        """Parse and cache the relevant headers. Returns None if the request is not simple."""
        fields = _parse_fields(lines)
        headers = {name.lower(): value for name, value in fields.items()}
        length = headers.get("content-length", "0")
        if (
            len(lines) > HEAD_BYTES_MAX
            or len(headers) != len(fields)
            or "host" not in headers
            or not headers.keys().isdisjoint(_COMPLEX_HEADERS)
            or _LENGTH.fullmatch(length) is None
            or (connection := headers.pop("connection", "keep-alive").lower()) not in ("keep-alive", "close")
        ):
            return None
        has_id = headers.pop("x-request-id", None) is not None
        relevant = CIMultiDictProxy(CIMultiDict(headers))
        key = (
            "".join(f"\r\n{name}: {value}" for name, value in fields.items() if name in relevant) + "\r\n\r\n"
        )
        head = _Head(
            relevant,
            key.encode(),
            int(length),
            self._allows_fast_path(relevant),
            connection == "close",
            has_id,
        )
        if len(self._cached) >= HEADS_MAX:
            del self._cached[next(iter(self._cached))]
        self._cached[lines] = head
        return head


def _parse_fields(lines: bytes) -> Mapping[str, str]:
    fields = _FIELD.findall(lines.decode())
    return CIMultiDictProxy(CIMultiDict([(name, value.strip()) for name, value in fields]))


def _request_id(data: bytes, end: int) -> bytes:
    found = _ID.search(data, 0, end)
    return b"" if found is None else found[1]


def escaped(data: bytes) -> bytes:
    """Percent-encode the non-ASCII bytes in the request line."""
    line, end, rest = data.partition(b"\r\n")
    if not end or line.isascii() or _REQUEST_LINE.fullmatch(line) is None:
        return data
    ascii_line = _BEYOND_ASCII.sub(lambda found: quote_from_bytes(found[0]).encode("ascii"), line)
    return ascii_line + end + rest
