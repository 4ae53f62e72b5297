"""`Request` and `Response`, independent of any server library.

Paths and query strings are parsed like Go's net/url, as Consul's clients expect: `%2F` decodes to a slash, `+` is a
space only in the query, and a malformed parameter is dropped. Invalid UTF-8 is preserved with surrogateescape, so a key
may contain any bytes.
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Protocol
from urllib.parse import quote, quote_plus, unquote_to_bytes

from msgspec import field
from multidict import istr

from raftreg.structs import MutableStruct

if TYPE_CHECKING:
    from raftreg.http.large_json import LargeBody
    from raftreg.http.shared_waits import SharedWait
    from raftreg.registry.read_cache import CachedRead
    from raftreg.registry.write_timing import WriteTiming
    from raftreg.tracing import Span

TEXT_TYPE = "text/plain; charset=utf-8"
_PATH_SAFE = "$&+,/:;=@"  # Go escapes neither these nor letters, digits and -_.~ in a path
# Pre-folded header names make lookups six times as fast.
_TOKEN = istr("X-Consul-Token")
_AUTHORIZATION = istr("Authorization")
REQUEST_ID = istr("X-Request-Id")
_SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
DISCOVERY = "/v3/discovery:"  # path prefix of Envoy's long-polling REST xDS requests
NACOS_LISTENER = "/nacos/v1/cs/configs/listener"
LONG_POLLS = DISCOVERY, NACOS_LISTENER  # reads that use POST and may wait
_READS_WITH_POST = (*LONG_POLLS, "/v1/agent/connect/authorize")
ID_PATTERN = r"[A-Za-z0-9._:/+=@-]{1,128}"  # request IDs that are safe in logs and headers
_ID = re.compile(ID_PATTERN)
_BAD_ESCAPE = re.compile(r"%(?![0-9a-fA-F]{2})")
_LONG_TEXT_BYTES = 256  # bytes of a path or a parameter
PARAMETERS_MAX = 256  # per query string


def decode_percent(text: str) -> str:
    """Percent-decode `text`. Invalid UTF-8 becomes surrogates."""
    if "%" not in text:
        return text
    raw = text.encode("utf-8", "surrogateescape")
    if len(raw) > _LONG_TEXT_BYTES and escapes_are_valid(
        text
    ):  # The codec is ten times as fast for many escapes.
        raw = raw.replace(b"\\", b"\\\\").replace(b"%", b"\\x").decode("unicode_escape").encode("latin-1")
    else:
        raw = unquote_to_bytes(raw)
    return raw.decode("utf-8", "surrogateescape")


def encode_path(path: str) -> str:
    """Encode a decoded path for a Location header."""
    return quote(path, safe=_PATH_SAFE, errors="surrogateescape")


def escapes_are_valid(text: str) -> bool:
    """Return whether two hexadecimal digits follow each %."""
    return "%" not in text or _BAD_ESCAPE.search(text) is None


class QueryString(frozenset[str]):
    """The parameters of a query string, in order. Names may repeat, and an empty value differs from a missing one.

    As a set it holds the names, so that the many `in` tests of a request need no Python call. It compares by identity.
    """

    __slots__ = ("_first", "_pairs", "text")
    _first: dict[str, str]
    _pairs: tuple[tuple[str, str], ...]
    text: str
    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__

    def __new__(cls, pairs: Iterable[tuple[str, str]] = (), text: str = "") -> "QueryString":
        """`text` is the query string as the client sent it."""
        pairs = tuple(pairs)
        first = dict(reversed(pairs))
        self = super().__new__(cls, first)
        self._pairs = pairs
        self._first = first
        self.text = text
        return self

    @classmethod
    def parse(cls, text: str) -> "QueryString":
        """Parse `text` (without the question mark). Results for short strings are cached."""
        if not text:
            return NO_QUERY
        return _parsed(text) if len(text) <= _CACHED_QUERY_MAX else cls._parse(text)

    @classmethod
    def _parse(cls, text: str) -> "QueryString":
        pairs = []
        for part in text.replace(";", "&").split("&", PARAMETERS_MAX)[:PARAMETERS_MAX]:
            if not part:
                continue
            name, _, value = part.partition("=")
            if escapes_are_valid(name) and escapes_are_valid(value):
                pairs.append((_decode_parameter(name), _decode_parameter(value)))
        return cls(pairs, text)

    @property
    def is_truncated(self) -> bool:
        """Whether there are more than PARAMETERS_MAX parameters. The excess is not parsed."""
        text = self.text
        return len(text) >= PARAMETERS_MAX and text.count("&") + text.count(";") >= PARAMETERS_MAX

    def get(self, name: str, default: str = "") -> str:
        """Return the first value of the parameter, or `default`."""
        return self._first.get(name, default)

    def get_all(self, name: str) -> list[str]:
        """Return every value of the parameter, in order."""
        return [value for given, value in self._pairs if name == given] if name in self._first else []

    def without(self, *names: str) -> "QueryString":
        """Return a copy without the named parameters."""
        return QueryString((pair for pair in self._pairs if pair[0] not in names), self.text)

    def encode(self, *, without: str | None = None) -> str:
        """Return a query string sorted by name, omitting the parameter `without`."""
        ordered = sorted((pair for pair in self._pairs if pair[0] != without), key=lambda pair: pair[0])
        return "&".join(f"{_encode_parameter(name)}={_encode_parameter(value)}" for name, value in ordered)


def _decode_parameter(text: str) -> str:
    return decode_percent(text.replace("+", " "))


def _encode_parameter(text: str) -> str:
    return quote_plus(text, errors="surrogateescape")


NO_QUERY = QueryString()
_CACHED_QUERY_MAX = 64
_parsed = lru_cache(maxsize=512)(QueryString._parse)


class ClientConnection(Protocol):
    """The connection on which a request arrived."""

    def get_extra_info(self, name: str, default: object = None) -> object:
        """Return `peername` or `sockname`, as asyncio's transports do."""

    def abort(self) -> None:
        """Close the connection immediately, discarding buffered data."""


def remote_address(connection: ClientConnection | None) -> str | None:
    """Return the IP address at the other end of a connection, or None if it is unknown."""
    name = None if connection is None else connection.get_extra_info("peername")
    return str(name[0]) if isinstance(name, tuple) and name else None


class Request(MutableStruct):
    """An HTTP request.

    Attributes:
        path, raw_path: Percent-decoded, and as sent. Neither includes the query string.
        headers: Case-insensitive.
        rest: The decoded text matched by the route's wildcard (`{key...}`), or "". Set by the dispatcher.
        connection: May be None in tests.
        parts: The chunks of a body that is too large to join; `body` is then empty.
        timing: The timing of the request's last write.
        span: None unless the request is traced.
        shared: Lets identical requests join this blocking query. Middleware that must see every request clears it.
        failure: The error of a write that was attempted on the fast path, before the handler was called.
        credential: The token in the form of another protocol, such as the password of Basic authentication.
        forwarded_to: The datacenter that handles the request, if it is not this one.
        upload: The unread rest of a large body that is forwarded. `parts` has its beginning.
        is_proxied: Whether the connection comes from a trusted proxy. Such a request never counts as local.
        forwarded_for: The client's address according to that proxy, or "" if it names none.
        advice: A sentence that is appended to the error text if the request fails.
        subject: The key or service that the parameters name. The audit log appends it to the path.
        checks_cas: Whether the write depends on `?cas`. The response confirms it, because release 0.3.0 ignores it.
    """

    method: str
    path: str
    raw_path: str
    query: QueryString = NO_QUERY
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""
    rest: str = ""
    connection: ClientConnection | None = None
    parts: list[bytes] = field(default_factory=list)
    timing: "WriteTiming | None" = None
    span: "Span | None" = None
    shared: "SharedWait | None" = None
    failure: BaseException | None = None
    credential: str = ""
    forwarded_to: str = ""
    upload: AsyncIterator[bytes] | None = None
    is_proxied: bool = False
    forwarded_for: str = ""
    advice: str = ""
    subject: str = ""
    checks_cas: bool = False

    @property
    def is_read(self) -> bool:
        """Whether the request is read-only. Some reads use POST, such as the long polls of Envoy and Nacos."""
        return self.method in _SAFE_METHODS or self.path.startswith(_READS_WITH_POST)

    @property
    def secret(self) -> str:
        """The first non-empty token in `?token`, X-Consul-Token, Authorization or `credential`, or ""."""
        if self.query:
            given = self.query.get("token")
            if given:
                return given
        headers = self.headers
        given = headers.get(_TOKEN, "")
        if not given and _AUTHORIZATION in headers:
            scheme, _, rest = headers[_AUTHORIZATION].strip().partition(" ")
            given = rest.strip() if scheme.lower() == "bearer" else ""
        return given or self.credential

    @property
    def id(self) -> str:
        """The client's X-Request-Id, or "" if it is missing, too long or unsafe."""
        given = self.headers.get(REQUEST_ID, "")
        return given if _ID.fullmatch(given) else ""

    @property
    def peer(self) -> str | None:
        """The client's IP address, or that of a proxy that does not name its client. None if it is unknown."""
        return self.forwarded_for or remote_address(self.connection)


class Response(MutableStruct):
    """An HTTP response. The listener adds Content-Length, Content-Encoding and Date.

    Attributes:
        stream: A body that is sent until it ends or the client disconnects.
        large: A partly encoded body, which the listener completes.
        pieces: A complete body in chunks, which is sent unchanged.
        repeat: Decides how long the response may be reused for identical requests. None disables caching.
        count: Called with the latency in seconds each time the response is reused.
    """

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    stream: AsyncGenerator[bytes] | None = None
    large: "LargeBody | None" = None
    pieces: Sequence[bytes] | None = None
    repeat: "CachedRead | None" = None
    count: Callable[[float], object] | None = None


def text_response(status: int, text: str) -> Response:
    """Return a plain text response, as used for all errors."""
    return Response(status, {"Content-Type": TEXT_TYPE}, text.encode("utf-8", "surrogateescape"))
