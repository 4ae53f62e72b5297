"""Health checks over HTTP/2: gRPC (the standard grpc.health.v1.Health/Check method) and H2PING.

A gRPC check is one unary call whose messages have one field each, so it needs only h2, not a gRPC or protobuf library.
Spec: https://github.com/grpc/grpc/blob/master/doc/health-checking.md and PROTOCOL-HTTP2.md.
"""

import asyncio
import importlib
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from raftreg.checks.dial import (
    Connector,
    DialTimedOut,
    HandshakeTimedOut,
    ProbeFailed,
    TargetUnreachable,
    TLSContexts,
    TLSFailed,
    split_target,
)
from raftreg.checks.host_names import HostResolver
from raftreg.checks.result import CheckOutcome
from raftreg.formats.addresses import Address
from raftreg.formats.durations import format_duration
from raftreg.model import Probe

if TYPE_CHECKING:
    from raftreg.checks.http2 import Receiver


# --- One HTTP/2 request or PING on a new connection

_HTTP2: Final = "raftreg.checks.http2"
_loaded: dict[str, ModuleType] = {}


async def exchange(
    connector: Connector,
    target: Address,
    timeout_s: float,
    receiver: "Receiver",
    request: tuple[list[tuple[str, str]], bytes] | None,
    *,
    tls: bool,
) -> None:
    """Send `request` (headers, body), or a PING if it is None, and wait for the complete response.

    Raises TimeoutError, and the errors of `Connector.connect`.
    """
    if _HTTP2 not in _loaded:
        # Importing h2 is slow, so do it in a thread.
        _loaded[_HTTP2] = await asyncio.to_thread(importlib.import_module, _HTTP2)
    make = _loaded[_HTTP2].Http2Connection
    deadline = asyncio.get_running_loop().time() + timeout_s
    transport = await connector.connect(lambda: make(request, receiver), target, deadline, tls=tls)
    try:
        async with asyncio.timeout_at(deadline):
            await receiver.done
    finally:
        transport.abort()


MISSING: Final = "gRPC and H2PING checks need the package h2: reinstall raftreg with its dependencies"
TIMEOUT_S: Final = 10.0
MESSAGE_MAX: Final = 64 * 1024  # response size limit; a normal message has 2 bytes
_SERVING: Final = 1
_CODES: Final = (
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists",
    "PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented",
    "Internal", "Unavailable", "DataLoss", "Unauthenticated",
)  # fmt: skip
# The gRPC code of a call without a grpc-status, by the HTTP status: doc/http-grpc-status-mapping.md.
_CODES_OF_HTTP: Final = {400: 13, 401: 16, 403: 7, 404: 12, 429: 14, 502: 14, 503: 14, 504: 14}


def is_available() -> bool:
    """Return whether the library for HTTP/2 is installed."""
    return find_spec("h2") is not None


class GRPCProbe:
    """Requests the health of a server, or of one service on it (`host:port/service`)."""

    def __init__(self, probe: Probe, resolver: HostResolver, contexts: TLSContexts) -> None:
        options = probe.options or {}
        self._text = str(options.get("GRPC", ""))
        self._uses_tls = bool(options.get("GRPCUseTLS"))
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._connector = Connector(probe, resolver, contexts, speaks_http2=True)

    async def __call__(self) -> CheckOutcome:
        """Return passing if the server reports SERVING."""
        if not is_available():
            raise ProbeFailed(MISSING)
        place, _, service = self._text.partition("/")
        target = split_target("tcp", place)
        call = GrpcCall(asyncio.get_running_loop().create_future())
        request = _headers("https" if self._uses_tls else "http", place), _request(service)
        try:
            await exchange(self._connector, target, self._timeout_s, call, request, tls=self._uses_tls)
        except (TimeoutError, HandshakeTimedOut):
            raise self._connector.timed_out(str(_rpc_error(4, "context deadline exceeded"))) from None
        except DialTimedOut:
            raise TargetUnreachable(str(_rpc_error(4, "context deadline exceeded"))) from None
        except TLSFailed as error:
            raise _unavailable(f"authentication handshake failed: {error}") from None
        except ProbeFailed as error:
            raise error.reworded(str(_unavailable(f"Error while dialing {error}"))) from None
        if call.code:
            raise _rpc_error(call.code, call.message)
        if _status_in(bytes(call.data)) != _SERVING:
            raise ProbeFailed("gRPC application didn't report service healthy")
        return CheckOutcome("passing", f"gRPC check {self._text}: success")


class GrpcCall:
    """Collects a gRPC response: its body, and the status code and message from its trailers."""

    def __init__(self, done: "asyncio.Future[None]") -> None:
        self.done = done
        self.data = bytearray()
        self.code = 0
        self.message = ""

    def add(self, data: bytes) -> None:
        self.data += data
        if len(self.data) > MESSAGE_MAX:
            self.end(8, f"received message larger than max ({len(self.data)} vs. {MESSAGE_MAX})")

    def headers(self, pairs: "list[tuple[bytes, bytes]]") -> None:
        """Handle the response's headers or trailers."""
        found = dict(pairs)
        code = found.get(b"grpc-status", b"")
        if code.isdigit():
            self.code = int(code)
            self.message = unquote(found.get(b"grpc-message", b"").decode("latin-1"))
            if self.code and not self.done.done():
                self.done.set_result(None)
            return
        status = found.get(b":status", b"200")
        if status != b"200":
            code_number = _CODES_OF_HTTP.get(int(status), 2) if status.isdigit() else 2
            self.end(code_number, f"unexpected HTTP status code received from server: {status.decode()}")

    def end(self, code: int = 0, message: str = "") -> None:
        if not self.done.done():
            self.code, self.message = (code, message) if code else (self.code, self.message)
            self.done.set_result(None)


def _headers(scheme: str, authority: str) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", scheme),
        (":path", "/grpc.health.v1.Health/Check"),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("user-agent", "raftreg"),
    ]


def _request(service: str) -> bytes:
    """Encode a length-prefixed HealthCheckRequest for a service."""
    name = service.encode("utf-8", "surrogateescape")
    message = b"\x0a" + _varint(len(name)) + name if name else b""
    return b"\x00" + len(message).to_bytes(4) + message


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def _status_in(data: bytes) -> int:
    """Return the field `status` of the HealthCheckResponse in a gRPC message; 0 (UNKNOWN) without one."""
    message = data[5 : 5 + int.from_bytes(data[1:5])] if len(data) >= 5 and data[0] == 0 else b""
    return message[1] if len(message) >= 2 and message[0] == 0x08 and message[1] < 0x80 else 0


def _rpc_error(code: int, message: str) -> ProbeFailed:
    name = _CODES[code] if code < len(_CODES) else f"Code({code})"
    return ProbeFailed(f"rpc error: code = {name} desc = {message}")


def _unavailable(text: str) -> ProbeFailed:
    return _rpc_error(14, f'connection error: desc = "transport: {text}"')


# --- H2PING: passes if the server acknowledges a PING frame (RFC 9113, 6.7)


class H2PingProbe:
    """Connects, with TLS unless H2PingUseTLS is false, and sends a PING."""

    def __init__(self, probe: Probe, resolver: HostResolver, contexts: TLSContexts) -> None:
        options = probe.options or {}
        self._text = str(options.get("H2PING", ""))
        self._uses_tls = options.get("H2PingUseTLS") is not False
        self._timeout_s = probe.timeout_s or TIMEOUT_S
        self._connector = Connector(probe, resolver, contexts, speaks_http2=True)

    async def __call__(self) -> CheckOutcome:
        if not is_available():
            raise ProbeFailed(MISSING)
        target = split_target("tcp", self._text)
        call = GrpcCall(asyncio.get_running_loop().create_future())
        try:
            await exchange(self._connector, target, self._timeout_s, call, None, tls=self._uses_tls)
        except TimeoutError:
            text = f"{self._text} did not answer a PING within {format_duration(self._timeout_s)}"
            raise self._connector.timed_out(f"HTTP/2 ping failed: {text}") from None
        except ProbeFailed as error:
            raise error.reworded(f"HTTP/2 ping failed: {error}") from None
        if call.code:
            raise ProbeFailed(f"HTTP/2 ping failed: {call.message}")
        return CheckOutcome("passing", f"HTTP/2 ping {self._text}: success")
