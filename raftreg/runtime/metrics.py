"""A node's Prometheus metrics: requests, health check probes and the state of the Raft log.

Events are counted in plain integers, at a tenth of the cost of prometheus_client's locked counters. Other values are
read at scrape time. `exposition` renders them; it is imported lazily to speed up start-up.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping

from raftreg.runtime.metric_values import BOUNDS, Count, Durations, MetricValues, Source


class Metrics(MetricValues):
    """The counters, histograms and scrape-time callbacks of one node."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting = 0  # blocking queries
        # blocking queries that share the wait of an identical one
        self.shared_waits: Callable[[], int] = lambda: 0
        self.add_gauge(
            "http_blocking_queries", "Blocking queries that wait.", lambda: self.waiting + self.shared_waits()
        )

    def count_request(self, method: str, family: str, status: int, seconds: float | None) -> None:
        """Count one request; `seconds` is None for blocking queries.

        `method` and `family` must have low cardinality: each combination is a permanent time series.
        """
        self.request_counter(method, family, status, is_timed=seconds is not None)(seconds or 0.0)

    def request_counter(
        self, method: str, family: str, status: int, *, is_timed: bool
    ) -> Callable[[float], None]:
        """Return a function that does what `count_request` does for these labels, given the latency."""
        key = (method, family, status)
        requests = self.requests
        requests.setdefault(key, 0)
        times = self.request_times.setdefault(family, Durations()) if is_timed else None

        def count(seconds: float) -> None:
            requests[key] += 1
            if times is not None:
                times.buckets[bisect_left(BOUNDS, seconds)] += 1
                times.seconds += seconds

        return count

    def observe(self, what: str, seconds: float) -> None:
        """Record the duration of a `commit` or an `fsync`."""
        self.durations[what].add(seconds)

    def count_probe(self, kind: str, status: str, lateness_s: float) -> None:
        self._count(self.probes, (kind, status))
        self.lateness.add(lateness_s)

    def count_question(self, rcode: str, protocol: str) -> None:
        """Count one DNS query by response code and protocol (udp or tcp)."""
        self._count(self.questions, (rcode, protocol))

    def _count(self, counts: dict[tuple[str, str], Count], labels: tuple[str, str]) -> None:
        count = counts.get(labels)
        if count is None:
            count = counts[labels] = Count(self._wall())
        count.value += 1

    def note_backup(self, at: float) -> None:
        """Record when this node last produced a backup snapshot."""
        self.backup_at = at

    def add_gauge(self, name: str, text: str, read: Callable[[], float]) -> None:
        """Add a gauge `raftreg_NAME` that calls `read` during each scrape."""
        self.sources.append(Source("gauge", f"raftreg_{name}", text, read))

    def add_gauges(self, name: str, text: str, label: str, read: Callable[[], Mapping[str, float]]) -> None:
        """Add a gauge `raftreg_NAME` whose values by label are returned by `read` during each scrape.

        The label must have low cardinality.
        """
        self.sources.append(Source("gauge", f"raftreg_{name}", text, read, label))

    def add_counter(self, name: str, text: str, read: Callable[[], float]) -> None:
        """Add a counter `raftreg_NAME_total` that calls `read` during each scrape."""
        self.sources.append(Source("counter", f"raftreg_{name}", text, read))

    async def refresh(self) -> None:
        """Update the values that are too slow to read during a scrape."""
        for update in self.before_scrape:
            await update()

    def render(self) -> bytes:
        """Return all metrics in the text exposition format, version 0.0.4."""
        from raftreg.runtime.exposition import render

        return render(self)

    def summarize(self) -> dict[str, list[dict[str, object]]]:
        """Return all metrics as the lists of /v1/agent/metrics."""
        from raftreg.runtime.exposition import summarize

        return summarize(self)
