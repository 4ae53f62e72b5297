"""Exports spans to a collector with OTLP over HTTP."""

import gzip
import http.client
import logging
import struct
import threading
import urllib.error
import urllib.request
from collections.abc import Iterable
from email.utils import mktime_tz, parsedate_tz
from functools import lru_cache
from typing import Final

from raftreg import __version__
from raftreg.clock import Clock, rest
from raftreg.tracing.settings import Collector
from raftreg.tracing.spans import Attributes, EndedSpan, Tracer

log = logging.getLogger(__name__)

# --- A minimal OTLP protobuf encoder
#
# The messages are those of `opentelemetry/proto/collector/trace/v1/trace_service.proto`. The official library is ten
# times slower, and the `xds-protos` package overwrites its modules with older versions.

_INTERNAL: Final = b"\x30\x01"  # Span.kind
_SERVER: Final = b"\x30\x02"
_FAILED: Final = b"\x7a\x02\x18\x02"  # Span.status, with the code ERROR
_TIMES: Final = struct.Struct("<BQBQ")  # Span.start_time_unix_nano and end_time_unix_nano, with their tags
_SMALL_VARINTS: Final = tuple(bytes((number,)) for number in range(0x80))
_START = 7 << 3 | 1
_END = 8 << 3 | 1


def encode_export(
    resource: Attributes, scope: tuple[str, str], spans: Iterable[EndedSpan], offset: float
) -> bytes:
    """Encode an ExportTraceServiceRequest, or return b"" if there are no spans.

    `scope` is the instrumentation's name and version. `offset` converts the spans' monotonic times to Unix time.
    """
    parts = [_bytes(2, _span(span, offset)) for span in spans]
    if not parts:
        return b""
    name, version = scope
    scope_spans = _bytes(1, _text(1, name) + _text(2, version)) + b"".join(parts)
    return _bytes(1, _bytes(1, _attributes(1, resource)) + _bytes(2, scope_spans))


def _span(span: EndedSpan, offset: float) -> bytes:
    name, trace, identifier, parent, began, ended, attributes = span
    parent_field = "2208" + parent if parent else ""
    identifiers = bytes.fromhex(f"0a10{trace}1208{identifier}{parent_field}")
    times = _TIMES.pack(_START, int((began + offset) * 1e9), _END, int((ended + offset) * 1e9))
    return identifiers + _encode_description(name, attributes) + times


@lru_cache(maxsize=1024)
def _encode_description(name: str, attributes: Attributes) -> bytes:
    """Encode the name, kind, attributes and status. Cached, because many spans share them."""
    status = _FAILED if any(key == "error.type" for key, _ in attributes) else b""
    return _text(5, name) + (_SERVER if attributes else _INTERNAL) + _attributes(9, attributes) + status


def _attributes(number: int, attributes: Attributes) -> bytes:
    return b"".join(_bytes(number, _text(1, key) + _bytes(2, _value(value))) for key, value in attributes)


def _value(value: str | int) -> bytes:
    return _text(1, value) if isinstance(value, str) else b"\x18" + _varint(value)


def _text(number: int, text: str) -> bytes:
    return _bytes(number, text.encode("utf-8", "replace"))


def _bytes(number: int, body: bytes) -> bytes:
    return _varint(number << 3 | 2) + _varint(len(body)) + body


def _varint(number: int) -> bytes:
    """Encode a non-negative integer."""
    if number < len(_SMALL_VARINTS):
        return _SMALL_VARINTS[number]
    return bytes((number & 0x7F | 0x80,)) + _varint(number >> 7)


_SEND_INTERVAL_S: Final = 1.0  # polling interval for finished spans
_RETRY_S: Final = 5.0  # after a failure, unless the collector sends Retry-After
_RETRY_S_MAX: Final = 3600.0
_AT_ONCE: Final = 64  # requests encoded between two pauses; takes under 2 ms
_PARTS_MAX: Final = 16  # batches of _AT_ONCE per export request
_STOP_TIMEOUT_S: Final = 1.0  # time allowed for the final export at shutdown
_SCOPE: Final = ("raftreg", __version__)
_RETRYABLE: Final = frozenset({429, 502, 503, 504})  # retryable status codes


class SpanSender:
    """Exports a tracer's finished spans from a background thread."""

    def __init__(self, clock: Clock, tracer: Tracer, collector: Collector, resource: Attributes) -> None:
        self._clock = clock
        self._tracer = tracer
        self._collector = collector
        self._resource = resource
        self._headers = {"Content-Type": "application/x-protobuf", **collector.headers}
        if collector.is_gzip:
            self._headers["Content-Encoding"] = "gzip"
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traces", daemon=True)
        self._is_failing = False
        self._retry_after_s: float | None = None  # Retry-After of the last response

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Flush the remaining spans, waiting at most _STOP_TIMEOUT_S."""
        self._stopping.set()
        self._thread.join(_STOP_TIMEOUT_S)

    def _run(self) -> None:
        is_last = False
        body = b""
        while not is_last:
            is_last = self._stopping.wait((self._retry_after_s or _RETRY_S) if body else _SEND_INTERVAL_S)
            if is_last and body and self._retry_after_s:
                return
            while body or self._tracer.ended:
                body = body or self._next()
                if body and not self._try_send(body):
                    break  # Retry this body later. Meanwhile the tracer's queue drops its oldest spans.
                body = b""

    def _next(self) -> bytes:
        offset = self._clock.wall() - self._clock.now()
        body = b""
        for _ in range(_PARTS_MAX):
            # Concatenated protobuf messages parse as one, with their repeated fields merged.
            body += encode_export(self._resource, _SCOPE, self._tracer.take(_AT_ONCE), offset)
            if not self._tracer.ended:
                break
            rest()
        return gzip.compress(body) if body and self._collector.is_gzip else body

    def _try_send(self, body: bytes) -> bool:
        """Send spans. Return False if the request should be retried."""
        why, is_done = self._post(body)
        if why and not self._is_failing:
            log.warning(
                "the collector %s %s: traces are lost until it accepts them", self._collector.url, why
            )
        elif self._is_failing and not why:
            log.info("the collector accepts traces again")
        self._is_failing = bool(why)
        return is_done

    def _post(self, body: bytes) -> tuple[str, bool]:
        """Return an error description, or "" on success, and whether the outcome is final."""
        to = self._collector
        self._retry_after_s = None
        request = urllib.request.Request(to.url, body, self._headers)
        try:
            with urllib.request.urlopen(request, timeout=to.timeout_s, context=to.tls) as response:
                response.read()
        except urllib.error.HTTPError as error:
            error.close()
            self._retry_after_s = _delay_s(error.headers.get("Retry-After", ""), self._clock.wall())
            return f"returned {error.code} {error.reason}", error.code not in _RETRYABLE
        except (OSError, http.client.HTTPException) as error:
            reason = getattr(error, "reason", error)
            return f"does not respond ({reason})", False
        return "", True


def _delay_s(retry_after: str, now_s: float) -> float | None:
    """Return the delay in a Retry-After header, which has seconds or a date, or None if it has neither."""
    try:
        date = parsedate_tz(retry_after)
        delay_s = float(int(retry_after)) if date is None else mktime_tz(date) - now_s
    except (ValueError, OverflowError):
        return None
    return min(max(delay_s, _SEND_INTERVAL_S), _RETRY_S_MAX)
