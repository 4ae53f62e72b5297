"""Exports a node's metrics in the Prometheus text format and in Consul's JSON format."""

import math
from collections.abc import Iterator, Mapping
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from raftreg import __version__
from raftreg.runtime.metric_values import BOUNDS, Count, Durations, MetricValues, Source

_BOUNDS = (*map(floatToGoString, BOUNDS), "+Inf")
_process = ProcessCollector(registry=None)


def render(metrics: MetricValues) -> bytes:
    """Return all metrics in the text exposition format, version 0.0.4."""
    return generate_latest(_AllMetrics(metrics))


def summarize(metrics: MetricValues) -> dict[str, list[dict[str, object]]]:
    """Return all metrics as Gauges, Counters and Samples. The last two are totals since the node started."""
    gauges: list[dict[str, object]] = []
    counters: list[dict[str, object]] = []
    samples: list[dict[str, object]] = []
    for family in _AllMetrics(metrics).collect():
        count = 0
        for name, labels, value, *_ in family.samples:
            if not math.isfinite(value):
                continue
            if family.type == "gauge":
                gauges.append({"Name": name, "Value": float(value), "Labels": labels})
            elif name == f"{family.name}_total":
                counters.append({"Name": name, "Count": int(value), "Sum": value, "Labels": labels})
            elif name == f"{family.name}_count":
                count = int(value)
            # The library puts the sum of each histogram after its count.
            elif name == f"{family.name}_sum":
                mean = value / count if count else 0.0
                samples.append(
                    {"Name": family.name, "Count": count, "Sum": value, "Mean": mean, "Labels": labels}
                )
    return {"Gauges": gauges, "Counters": counters, "Samples": samples}


class _AllMetrics(Collector):
    def __init__(self, metrics: MetricValues) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        metrics = self._metrics
        yield from _process.collect()
        yield _gauge(
            "raftreg_build_info", "Always 1; the label has the version.", {__version__: 1}, "version"
        )
        requests = CounterMetricFamily(
            "raftreg_http_requests",
            "HTTP requests by method, family of the path (kv, catalog, ...) and status.",
            labels=("method", "family", "status"),
        )
        for (method, family, status), count in metrics.requests.items():
            requests.add_metric((method, family, str(status)), count)
        yield requests
        text = "HTTP request latency in seconds, excluding blocking queries."
        yield _histogram("raftreg_http_request_seconds", text, metrics.request_times, "family")
        text = "Seconds that HTTP requests waited for the event loop, by queue (heartbeat, read, ...)."
        yield _histogram("raftreg_http_queue_seconds", text, metrics.queue_times, "queue")
        text = "Probes of health checks by kind (http, tcp, ...) and status found."
        yield _counter("raftreg_check_probes", text, metrics.probes, ("kind", "status"))
        text = "Seconds from when a probe was due to its start."
        yield _histogram("raftreg_check_lateness_seconds", text, {"": metrics.lateness})
        text = "DNS queries answered, by response code and protocol."
        yield _counter("raftreg_dns_questions", text, metrics.questions, ("rcode", "protocol"))
        text = "Seconds from a proposal to its commit; on the leader."
        yield _histogram("raftreg_raft_commit_seconds", text, {"": metrics.durations["commit"]})
        text = "Seconds to sync a batch of the Raft log to disk."
        yield _histogram("raftreg_raft_fsync_seconds", text, {"": metrics.durations["fsync"]})
        text = "Unix time of this node's last backup snapshot; 0 if none since it started."
        yield _gauge("raftreg_backup_timestamp_seconds", text, metrics.backup_at)
        yield from map(_read, metrics.sources)


def _read(source: Source) -> Metric:
    value = source.read()
    if source.kind == "counter" and not isinstance(value, Mapping):
        return CounterMetricFamily(source.name, source.text, value=value)
    return _gauge(source.name, source.text, value, source.label)


def _gauge(name: str, text: str, value: float | Mapping[str, float], label: str | None = None) -> Metric:
    if not isinstance(value, Mapping):
        return GaugeMetricFamily(name, text, value=value)
    family = GaugeMetricFamily(name, text, labels=(label or "",))
    for each, number in value.items():
        family.add_metric((each,), number)
    return family


def _counter(
    name: str, text: str, counts: Mapping[tuple[str, str], Count], labels: tuple[str, str]
) -> Metric:
    family = CounterMetricFamily(name, text, labels=labels)
    for values, count in counts.items():
        family.add_metric(values, count.value, created=count.since)
    return family


def _histogram(name: str, text: str, times: Mapping[str, Durations], label: str | None = None) -> Metric:
    """Build a histogram with one series per label value. Without a label, `times` has the single key ""."""
    family = HistogramMetricFamily(name, text, labels=() if label is None else (label,))
    for value, taken in times.items():
        labels = () if label is None else (value,)
        cumulated = zip(_BOUNDS, accumulate(taken.buckets), strict=True)
        family.add_metric(labels, list(cumulated), taken.seconds)
        if taken.since is not None:
            family.add_sample(f"{name}_created", {}, taken.since)
    return family
