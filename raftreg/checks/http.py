"""HTTP and HTTPS checks: the status of the response decides the status of the check."""

import asyncio
import base64
import json
import re
from collections.abc import Mapping
from typing import Final, cast
from urllib.parse import SplitResult, quote, unquote, urljoin, urlsplit

from msgspec.structs import replace

from raftreg.checks.dial import (
    NOT_TLS,
    Connector,
    DialTimedOut,
    HandshakeTimedOut,
    ProbeFailed,
    TargetUnreachable,
    TLSContexts,
    TLSFailed,
    system_text,
)
from raftreg.checks.host_names import HostResolver
from raftreg.checks.localhost import is_localhost, was_localhost
from raftreg.checks.result import CheckOutcome, Tail, output_max
from raftreg.formats.addresses import Address
from raftreg.formats.lazy_regex import lazy_pattern
from raftreg.formats.url_passwords import hide_password
from raftreg.model import Probe, Status
from raftreg.structs import FrozenStruct

# --- A minimal HTTP/1.1 client: one request per connection (RFC 9112)
#
# Responses are limited to 256 KiB of headers and 1 MiB of body, of which only the tail is stored.

HEAD_MAX: Final = 256 * 1024  # bytes
BODY_MAX: Final = 1024 * 1024  # bytes; the rest is not read
_LINE_MAX: Final = 16 * 1024
_BROKEN_ERROR: Final = "net/http: HTTP/1.x transport connection broken: "
_HEAD_END: Final = re.compile(rb"\r?\n\r?\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[0-9] ([0-9]{3})(?: ([^\r\n]*))?")
_CHUNK_SIZE: Final = re.compile(rb"([0-9a-fA-F]{1,15})[ \t]*(?:;.*)?")


class ResponseReader:
    """Parses a response as its bytes arrive. The fields are valid once `has_head` is set."""

    def __init__(self, *, head_only: bool, output_max: int) -> None:
        """`head_only`: the request was a HEAD, whose response has no body, whatever its headers say."""
        self.status = 0
        self.reason = ""
        self.location: str | None = None
        self.is_from_this_machine = False
        self.body = Tail(output_max)
        self._head_only = head_only
        self._pending = bytearray()
        self.has_head = False
        self._bytes_left: int | None = None  # remaining bytes of the body or the current chunk
        self._chunked = False

    def feed(self, data: bytes) -> bool:
        """Parse more bytes and return whether the response is complete. Raises ProbeFailed if it is not HTTP."""
        self._pending += data
        if not self.has_head and not self._read_head():
            if len(self._pending) > HEAD_MAX:
                raise ProbeFailed(f"net/http: server response headers exceeded {HEAD_MAX} bytes; aborted")
            return False
        complete = self._read_chunks() if self._chunked else self._read_plain()
        return complete or self.body.total >= BODY_MAX

    def end(self) -> None:
        """Handle EOF. Raises ProbeFailed if the headers are incomplete; a truncated body is not an error."""
        if not self.has_head:
            raise ProbeFailed("unexpected EOF" if self._pending else "EOF")

    def _read_head(self) -> bool:
        while not self.has_head:
            end = _HEAD_END.search(self._pending)
            if end is None:
                self._check_prefix()
                return False
            lines = bytes(self._pending[: end.start()]).split(b"\n")
            del self._pending[: end.end()]
            self._read_lines([line.rstrip(b"\r") for line in lines])
        return True

    def _check_prefix(self) -> None:
        """Raise ProbeFailed at once for data that does not begin like a response."""
        beginning = bytes(self._pending[:7])
        if not b"HTTP/1.".startswith(beginning) and beginning != b"HTTP/1.":
            self._refuse(bytes(self._pending).partition(b"\n")[0])

    def _refuse(self, line: bytes) -> None:
        excerpt = line[:200].rstrip(b"\r").decode("ascii", "backslashreplace")
        raise ProbeFailed(f'{_BROKEN_ERROR}malformed HTTP response "{excerpt}"')

    def _read_lines(self, lines: list[bytes]) -> None:
        found = _STATUS_LINE.fullmatch(lines[0])
        if found is None:
            self._refuse(lines[0])
        assert found is not None
        self.status = int(found[1])
        if 100 <= self.status < 200 and self.status != 101:
            return  # The final response is still to come.
        self.reason = (found[2] or b"").decode("latin-1").strip()
        headers = {}
        for line in lines[1:]:
            name, _, value = line.partition(b":")
            headers[name.strip().lower()] = value.strip()
        location = headers.get(b"location")
        self.location = None if location is None else location.decode("utf-8", "replace")
        self._choose_framing(headers)
        self.has_head = True

    def _choose_framing(self, headers: dict[bytes, bytes]) -> None:
        """Determine the body's framing: none, chunked, Content-Length, or until EOF."""
        if self._head_only or self.status in (101, 204, 304):
            self._bytes_left = 0
        elif b"chunked" in headers.get(b"transfer-encoding", b"").lower():
            self._chunked = True
        elif b"content-length" in headers:
            length = headers[b"content-length"]
            if not length.isdigit() or len(length) > 18:
                raise ProbeFailed(f'{_BROKEN_ERROR}bad Content-Length "{length[:50].decode("latin-1")}"')
            self._bytes_left = int(length)

    def _read_plain(self) -> bool:
        if self._bytes_left is None:
            self.body.add(bytes(self._pending))
        else:
            self.body.add(bytes(self._pending[: self._bytes_left]))
            self._bytes_left -= min(self._bytes_left, len(self._pending))
        self._pending.clear()
        return self._bytes_left == 0

    def _read_chunks(self) -> bool:
        while True:
            if self._bytes_left is None:
                line, newline, rest = self._pending.partition(b"\n")
                if not newline:
                    if len(line) > _LINE_MAX:
                        raise ProbeFailed("http chunk length too long")
                    return False
                self._pending = rest
                line = line.rstrip(b"\r")
                size = _CHUNK_SIZE.fullmatch(line)
                if size is None:
                    raise ProbeFailed("invalid byte in chunk length")
                self._bytes_left = int(size[1], 16)
                if self._bytes_left == 0:
                    return True  # A probe ignores trailers.
            taken = bytes(self._pending[: self._bytes_left])
            self.body.add(taken)
            del self._pending[: len(taken)]
            self._bytes_left -= len(taken)
            if self._bytes_left or b"\n" not in self._pending[:2]:
                return False  # Wait for the rest of the chunk or its line ending.
            del self._pending[: self._pending.index(b"\n") + 1]
            self._bytes_left = None


class HttpExchange(asyncio.Protocol):
    """Sends one request on a new connection, reads the response, and closes. `done` then has the result."""

    def __init__(self, request: bytes, reader: ResponseReader, done: "asyncio.Future[None]") -> None:
        self._request = request
        self._reader = reader
        self._done = done
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._reader.is_from_this_machine = _is_within_machine(transport)
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        if self._done.done():
            return
        try:
            complete = self._reader.feed(data)
        except ProbeFailed as error:
            # As in Consul, the status code decides the result even if the body is malformed.
            self._finish(None if self._reader.has_head else error)
        else:
            if complete:
                self._finish(None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Finish, with an error if the response has no complete head."""
        if self._done.done():
            return
        try:
            self._reader.end()
        except ProbeFailed as error:
            failure = error
            if isinstance(exc, OSError) and exc.errno is not None:
                failure = ProbeFailed(f"read: {system_text(exc)}")
            self._finish(failure)
        else:
            self._finish(None)

    def _finish(self, error: ProbeFailed | None) -> None:
        if error is None:
            self._done.set_result(None)
        else:
            self._done.set_exception(error)
        if self._transport is not None:
            self._transport.abort()


def _is_within_machine(transport: asyncio.BaseTransport) -> bool:
    """A connection to one of this machine's addresses also has that address as its source."""
    source = transport.get_extra_info("sockname")
    peer = transport.get_extra_info("peername")
    return bool(source and peer and source[0] == peer[0])


TIMEOUT_S: Final = 10.0
REDIRECTS_MAX: Final = 10
USER_AGENT: Final = "Consul Health Check"  # applications recognise health checks by it
ACCEPT: Final = "text/plain, text/*, */*"
_PORTS: Final = {"http": 80, "https": 443}
_TIMEOUT_ERROR: Final = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
_NO_HTTPS: Final = "http: server gave HTTP response to HTTPS client"
_CONTROL_CHAR: Final = lazy_pattern(r"[\x00-\x08\x0a-\x1f\x7f]")
_TOKEN: Final = lazy_pattern(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_BAD_ESCAPE: Final = lazy_pattern(r"%(?![0-9A-Fa-f]{2}).{0,2}")
_SCHEME: Final = lazy_pattern(r"[A-Za-z][A-Za-z0-9+.-]*:")
_URI_SAFE: Final = "/%:=&?~#+!$,;'@()*[]"
# Headers that the probe manages itself instead of copying them from the definition.
_OWN_HEADERS: Final = frozenset({"host", "content-length", "transfer-encoding", "trailer", "connection"})
_CREDENTIALS: Final = frozenset({"authorization", "cookie", "cookie2", "www-authenticate"})


class HttpTarget(FrozenStruct, frozen=True):
    """The parts of a URL for a connection and a request."""

    url: str
    is_tls: bool
    address: Address
    host: str  # the value of the Host header
    uri: str
    credentials: str  # for an Authorization header, if the URL names a user
    host_name: str = ""  # the URL's host, if `address` has another one


def parse_target(url: str) -> HttpTarget:
    """Parse an absolute URL. Raises ProbeFailed."""
    try:
        _check_url(url)
        parts = urlsplit(url)
        port = _port(parts.netloc, parts)
    except ValueError as error:
        public_url = hide_password(url)
        # The error may quote a part of the password.
        reason = (
            error if public_url == url else "invalid URL; check the port, and percent-encode the password"
        )
        raise BadDefinition(f"parse {quoted(public_url)}: {reason}") from None
    if parts.scheme not in _PORTS:
        raise ProbeFailed(f'unsupported protocol scheme "{parts.scheme}"')
    if not parts.hostname:
        raise ProbeFailed("http: no Host in request URL")
    credentials = ""
    if parts.username is not None:
        pair = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        credentials = "Basic " + base64.b64encode(pair.encode()).decode()
    uri = quote(parts.path or "/", safe=_URI_SAFE) + (
        f"?{quote(parts.query, safe=_URI_SAFE)}" if parts.query else ""
    )
    return HttpTarget(
        url=url,
        is_tls=parts.scheme == "https",
        address=Address(parts.hostname, port or _PORTS[parts.scheme]),
        host=parts.netloc.rpartition("@")[2],
        uri=uri,
        credentials=credentials,
    )


def _redirect_target(current: HttpTarget, location: str) -> HttpTarget:
    try:
        return parse_target(urljoin(current.url, location))
    except ValueError:
        raise ProbeFailed(f"failed to parse Location header {quoted(hide_password(location))}") from None


def _check_url(url: str) -> None:
    """Raise ValueError, with the text of Go's net/url, for a URL that Go rejects."""
    if any(character < " " or character == "\x7f" for character in url):
        raise ValueError("net/url: invalid control character in URL")
    escape = _BAD_ESCAPE.search(url)
    if escape is not None:
        raise ValueError(f'invalid URL escape "{escape[0]}"')
    if _SCHEME.match(url) is None and ":" in url.partition("/")[0]:
        raise ValueError("first path segment in URL cannot contain colon")


def _port(netloc: str, parts: SplitResult) -> int | None:
    try:
        return parts.port
    except ValueError:
        host = netloc.rpartition("@")[2]
        raise ValueError(f'invalid port ":{host.rpartition(":")[2]}" after host') from None


def quoted(text: str) -> str:
    """Quote a string, approximating Go's %q."""
    return json.dumps(text, ensure_ascii=False)


class BadDefinition(ProbeFailed):
    """The definition does not produce a valid request. The message is the check's complete output."""


class TooManyRedirects(ProbeFailed):
    """The server redirected too often. `location` is the next target."""

    def __init__(self, location: str) -> None:
        super().__init__(f"stopped after {REDIRECTS_MAX} redirects")
        self.location = location


class HTTPProbe:
    """Sends one request, follows redirects, and reads the response, all within the timeout."""

    def __init__(self, probe: Probe, resolver: HostResolver, contexts: TLSContexts) -> None:
        options = probe.options or {}
        self._url = str(options.get("HTTP", ""))
        self._public_url = hide_password(self._url)
        self._method = str(options.get("Method", "")) or "GET"
        self._headers = _headers(options.get("Header"))
        self._was_localhost = was_localhost(self._headers)
        self._body = str(options.get("Body", "")).encode("utf-8", "surrogateescape")
        self._follow_redirects = not options.get("DisableRedirects")
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._output_max = output_max(options.get("OutputMaxSize"))
        self._connector = Connector(probe, resolver, contexts)
        self._deadline = 0.0  # on the loop's clock

    async def __call__(self) -> CheckOutcome:
        """Return passing for 2xx, warning for 429, critical for all else, with the response as output."""
        self._deadline = asyncio.get_running_loop().time() + self._timeout_s
        try:
            result = await self._fetch()
        except BadDefinition:
            raise
        except TooManyRedirects as error:
            raise ProbeFailed(f"Get {quoted(hide_password(error.location))}: {error}") from None
        except ProbeFailed as error:
            raise error.reworded(f"{self._method.capitalize()} {quoted(self._public_url)}: {error}") from None
        reason = f"{result.status} {result.reason}".rstrip()
        output = f"HTTP {self._method} {self._public_url}: {reason} Output: {result.body.text}"
        return CheckOutcome(_status_of(result.status), output)

    async def _fetch(self) -> ResponseReader:
        """Send the request, follow redirects, and return the final response."""
        target = parse_target(self._url)
        method = self._method
        body = self._body
        headers = self._headers
        for _ in range(REDIRECTS_MAX):
            result = await self._exchange(target, method, headers, body)
            is_redirect = result.status in (301, 302, 303, 307, 308)
            if not self._follow_redirects or result.location is None or not is_redirect:
                return result
            before = target
            target = _redirect_target(target, result.location)
            if is_localhost(target.address.host) and (self._was_localhost or not result.is_from_this_machine):
                # A server that says `localhost` means its own machine.
                address = Address(before.address.host, target.address.port)
                target = replace(target, address=address, host_name=target.address.host)
            if result.status in (301, 302, 303):
                method = "HEAD" if method == "HEAD" else "GET"
                body = b""
            if target.address.host != before.address.host:
                headers = {name: value for name, value in headers.items() if name.lower() not in _CREDENTIALS}
            if target.host != before.host:
                headers = {name: value for name, value in headers.items() if name.lower() != "host"}
        raise TooManyRedirects(result.location or "")

    async def _exchange(
        self, target: HttpTarget, method: str, headers: Mapping[str, list[str]], body: bytes
    ) -> ResponseReader:
        """Send one request on a new connection. A pooled one would prove less, and might be about to close."""
        loop = asyncio.get_running_loop()
        request = _request(target, method, headers, body)
        reader = ResponseReader(head_only=method == "HEAD", output_max=self._output_max)
        done: asyncio.Future[None] = loop.create_future()
        transport = None
        try:
            transport = await self._connector.connect(
                lambda: HttpExchange(request, reader, done),
                target.address,
                self._deadline,
                tls=target.is_tls,
                host_name=target.host_name,
            )
            async with asyncio.timeout_at(self._deadline):
                await done
        except (TimeoutError, HandshakeTimedOut):
            if not reader.has_head:
                raise self._connector.timed_out(_TIMEOUT_ERROR) from None
        except DialTimedOut:
            raise TargetUnreachable(_TIMEOUT_ERROR) from None
        except TLSFailed as error:
            raise ProbeFailed(_NO_HTTPS if str(error) == NOT_TLS else str(error)) from None
        finally:
            if transport is not None:
                transport.abort()
        return reader


def _headers(given: object) -> dict[str, list[str]]:
    if not isinstance(given, Mapping):
        return {}
    return {str(name): [str(value) for value in values] for name, values in given.items() if values}


def _request(target: HttpTarget, method: str, headers: Mapping[str, list[str]], body: bytes) -> bytes:
    """Encode a request. Raises ProbeFailed if the definition has a name or value that HTTP forbids."""
    if not _TOKEN.fullmatch(method):
        raise BadDefinition(f"net/http: invalid method {quoted(method)}")
    given = {name.lower(): values for name, values in headers.items()}
    lines = [
        f"{method} {target.uri} HTTP/1.1",
        f"Host: {_valid_header('Host', given.get('host', [target.host])[0])}",
    ]
    if "user-agent" not in given:
        lines.append(f"User-Agent: {USER_AGENT}")
    if "accept" not in given:
        lines.append(f"Accept: {ACCEPT}")
    if target.credentials and "authorization" not in given:
        lines.append(f"Authorization: {target.credentials}")
    for name, values in headers.items():
        if not _TOKEN.fullmatch(name):
            raise ProbeFailed(f"net/http: invalid header field name {quoted(name)}")
        if name.lower() not in _OWN_HEADERS:
            lines.extend(f"{name}: {_valid_header(name, value)}" for value in values)
    if body or method in ("POST", "PUT", "PATCH"):
        lines.append(f"Content-Length: {len(body)}")
    lines.append("Connection: close")
    return "\r\n".join([*lines, "", ""]).encode("utf-8", "surrogateescape") + body


def _valid_header(name: str, value: str) -> str:
    if _CONTROL_CHAR.search(value):
        raise ProbeFailed(f"net/http: invalid header field value {quoted(value)} for key {name}")
    return value.strip()


def _status_of(code: int) -> Status:
    if 200 <= code <= 299:
        return "passing"
    return "warning" if code == 429 else "critical"
