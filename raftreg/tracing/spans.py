"""Records requests and builds their spans, with W3C Trace Context identifiers.

The event loop only records timestamps. The exporter thread builds the spans, so that no write waits for a collector.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, Protocol

import msgpack

from raftreg.clock import Clock
from raftreg.errors import Refused
from raftreg.formats.lazy_regex import lazy_pattern

# --- Trace context in calls to the leader
#
# A traced call is a tag byte followed by a msgpack list: the plain call, and a map from each traced write's position in
# it to its traceparent.

TRACED: Final = b"\x03"


def pack_traced(traceparents: Mapping[int, str], call: bytes) -> bytes:
    packed: bytes = msgpack.packb([call, dict(traceparents)])
    return TRACED + packed


def unpack_traced(data: bytes) -> tuple[bytes, dict[int, str]]:
    """Return the plain call and the traceparents by write position. Raises Refused if `data` is malformed."""
    try:
        call, traceparents = msgpack.unpackb(data[1:], strict_map_key=False)
        if isinstance(call, bytes) and all(
            isinstance(place, int) and isinstance(text, str) for place, text in traceparents.items()
        ):
            return call, traceparents
    except (ValueError, TypeError, AttributeError, msgpack.UnpackException) as error:
        raise Refused(500, f"a traced call is malformed: {error}") from None
    raise Refused(500, "a traced call is malformed")


QUEUED_MAX: Final = 8192  # queued requests; beyond this the oldest are dropped
_TRACEPARENT: Final = lazy_pattern(r"(?!ff)[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:-.*)?")
_SAMPLED: Final = 1  # the bit in the flags of a traceparent
_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "CONNECT", "TRACE"})
# Returns whether to record a trace: (trace, parent or "", whether the parent is recorded) -> bool.
Sampler = Callable[[str, str, bool], bool]
Attributes = tuple[tuple[str, str | int], ...]


def follow_caller(trace: str, parent: str, is_recorded: bool) -> bool:
    """The default sampler: follow the parent's decision, and record every root span."""
    return is_recorded or not parent


class EndedSpan(NamedTuple):
    """A finished span. Ids are hexadecimal, `parent` is "" for a root, and only server spans have attributes."""

    name: str
    trace: str
    id: str
    parent: str
    began: float  # on the clock of `Clock.now`
    ended: float
    attributes: Attributes = ()


class Context(NamedTuple):
    """A span's trace id, span id, parent id and sampling decision."""

    trace: str
    id: str
    parent: str
    is_recorded: bool


class TracedWrite(Protocol):
    """A write that records the times of its steps. `span` is its parent span, until that ends."""

    span: "Span | None"

    def spans(self, tracer: "Tracer", above: Context, ended: float) -> Iterable[EndedSpan]:
        """Return one span per step. `ended` is the parent span's end time."""


class Span:
    """A remote parent span, under which this node records the steps of a write."""

    __slots__ = ("_context", "_tracer", "caller", "ended", "writes")

    def __init__(self, tracer: "Tracer", caller: str) -> None:
        """`caller` is a traceparent, or "" for none."""
        self._tracer = tracer
        self.caller = caller
        self._context: Context | None = None
        self.writes: tuple[TracedWrite, ...] = ()
        self.ended = 0.0

    def context(self) -> Context:
        """Return the span's context, which is computed on first use."""
        if self._context is None:
            self._context = self._place()
        return self._context

    def begin_below(self) -> str:
        """Return the traceparent of a new child span, or "" if the trace is not sampled."""
        trace, _, _, is_recorded = self.context()
        return f"00-{trace}-{self._tracer.new_id(8)}-{_SAMPLED:02x}" if is_recorded else ""

    def end(self) -> None:
        """End the span and queue it for export."""
        self.ended = self._tracer.now()
        for write in self.writes:
            write.span = None  # Break the reference cycle.
        self._tracer.ended.append(self)

    def spans(self) -> Iterator[EndedSpan]:
        parent_context = self.context()
        if parent_context.is_recorded:
            for write in self.writes:
                yield from write.spans(self._tracer, parent_context, self.ended)

    def _place(self) -> Context:
        trace, identifier, is_recorded = _parse(self.caller)
        return Context(trace, identifier, "", is_recorded)


class ServerSpan(Span):
    """The span of an HTTP request, following OpenTelemetry's semantic conventions.

    It is named after the method and route. Spans never contain clients' keys, names or values.
    """

    __slots__ = ("began", "is_tls", "method", "route", "status")

    def __init__(self, tracer: "Tracer", caller: str) -> None:
        super().__init__(tracer, caller)
        self.method = self.route = ""
        self.status = 0  # stays 0 if the client disconnects before the response
        self.is_tls = False
        self.began = tracer.now()

    def spans(self) -> Iterator[EndedSpan]:
        trace, identifier, parent, is_recorded = self.context()
        if is_recorded:
            name = self.method if self.method in _METHODS else "HTTP"
            route = self.route.replace("...}", "}")
            attributes = self._attributes(route)
            name = f"{name} {route}" if route else name
            yield EndedSpan(name, trace, identifier, parent, self.began, self.ended, attributes)
        yield from super().spans()

    def _attributes(self, route: str) -> Attributes:
        attributes: dict[str, str | int] = {
            "http.request.method": self.method if self.method in _METHODS else "_OTHER",
            "url.scheme": "https" if self.is_tls else "http",
        }
        if route:
            attributes["http.route"] = route
        if self.status:
            attributes["http.response.status_code"] = self.status
        if self.status >= 500:
            attributes["error.type"] = str(self.status)
        return tuple(attributes.items())

    def _place(self) -> Context:
        trace, parent, is_recorded = _parse(self.caller) if self.caller else ("", "", False)
        trace = trace or self._tracer.new_id(16)
        return Context(
            trace, self._tracer.new_id(8), parent, self._tracer.sampler(trace, parent, is_recorded)
        )


class Tracer:
    """Queues finished spans until they are exported."""

    def __init__(self, clock: Clock, sampler: Sampler = follow_caller) -> None:
        self.now = clock.now
        self._token = clock.token
        self.sampler = sampler
        self.ended: deque[Span] = deque(maxlen=QUEUED_MAX)

    def new_id(self, size: int) -> str:
        """Return a random hexadecimal id of `size` bytes."""
        return self._token(size).hex()

    def take(self, count: int) -> Iterator[EndedSpan]:
        """Dequeue up to `count` of the oldest requests and yield their spans."""
        for _ in range(min(count, len(self.ended))):
            yield from self.ended.popleft().spans()


def _parse(traceparent: str) -> tuple[str, str, bool]:
    """Return (trace id, span id, sampled). The ids are empty if the traceparent is invalid."""
    found = _TRACEPARENT.fullmatch(traceparent)
    if found is None:
        return "", "", False
    trace, span, flags = found.groups()
    if not trace.strip("0") or not span.strip("0"):
        return "", "", False
    return trace, span, bool(int(flags, 16) & _SAMPLED)
