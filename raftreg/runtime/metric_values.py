"""The values behind a node's metrics. `metrics` updates them, and `exposition` renders them."""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raftreg.clock import SystemClock
from raftreg.structs import FrozenStruct, MutableStruct

BOUNDS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Count(MutableStruct):
    """A counter, with the Unix time of its first event."""

    since: float
    value: int = 0


class Durations:
    """A histogram of durations. Not thread-safe."""

    def __init__(self, since: float | None = None) -> None:
        """`since` is the time exported as `_created`, or None to omit it."""
        self.since = since
        self.buckets = [0] * (len(BOUNDS) + 1)  # the last bucket is +Inf
        self.seconds = 0.0

    def add(self, seconds: float) -> None:
        self.buckets[bisect_left(BOUNDS, seconds)] += 1
        self.seconds += seconds


class Source(FrozenStruct, frozen=True):
    """A metric that is read at scrape time. If `label` is set, `read` returns a mapping by label value."""

    kind: str  # gauge or counter
    name: str
    text: str
    read: Callable[[], float | Mapping[str, float]]
    label: str | None = None


class MetricValues:
    def __init__(self) -> None:
        self._wall = SystemClock().wall
        began = self._wall()
        # By method, path family (kv, catalog, ...) and status.
        self.requests: dict[tuple[str, str, int], int] = {}
        self.request_times: dict[str, Durations] = {}  # by path family; excludes blocking queries
        self.queue_times: dict[str, Durations] = {}  # by kind of request
        self.probes: dict[tuple[str, str], Count] = {}  # by check kind and resulting status
        self.lateness = Durations(began)  # delay from a probe's scheduled time to its start
        self.questions: dict[tuple[str, str], Count] = {}  # DNS queries by response code and protocol
        self.durations = {"commit": Durations(began), "fsync": Durations(began)}
        self.backup_at = 0.0
        self.sources: list[Source] = []
        self.before_scrape: list[Callable[[], Awaitable[object]]] = []
