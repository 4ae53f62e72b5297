"""The self-contained HTML report: verdict, one section for each part, method and raw data."""

import itertools
import json
from collections.abc import Iterator, Mapping
from html import escape
from urllib.parse import quote

from raftreg.bench import catalog, election, impact, summary
from raftreg.bench.election import FAULTS, WRITES_PER_S
from raftreg.bench.load import CONNECTIONS_MAX
from raftreg.bench.replication import SMALL, WriteLatency, case_name
from raftreg.bench.run import BenchResults
from raftreg.bench.summary import FAULT_NAMES, by_fault, sustained_rate
from raftreg.verify.report.page import checks_table, html_document, html_table, violations
from raftreg.verify.report.svg import Annotations, Axis, Series, cdf_series, chart, seconds
from raftreg.verify.report.timeline import Timeline

# --- Plots. Each function returns the SVG, which is empty without data, and its caption.

# The line pattern tells the faults apart on paper.
FAULT_STYLES = dict(zip(FAULTS, ("c0", "c1 dashed", "c2 dotted", "c3"), strict=True))
CLIENT_COLOURS = {1: "c0", 8: "c1", 64: "c2"}
WRITES = Axis("Writes at or below (%)")


def failover(results: BenchResults) -> tuple[str, str]:
    """Draw every write of the median round of the first fault."""
    fault = next(iter(by_fault(results)))
    rounds = sorted((each for each in results.failovers if each.fault == fault), key=lambda r: r.outage_s)
    median = rounds[(len(rounds) - 1) // 2]
    points = [(end * 1000, (end - start) * 1000) for start, end in median.writes]
    events = (("detected", median.detect_s), ("elected", median.elect_s))
    notes = Annotations(
        {FAULT_NAMES[fault]: 0.0, **{f"{name}, {seconds(at)}": at * 1000 for name, at in events}},
        {f"write outage, {seconds(median.outage_s)}": (median.gap[0] * 1000, median.gap[1] * 1000)},
    )
    series = Series("acknowledged write", points, has_line=False, has_dots=True)
    svg = chart(Axis("Time since the fault (ms)"), Axis("Write latency (ms)", is_log=True), [series], notes)
    return svg, (
        f"One failover as clients see it: the median {FAULT_NAMES[fault]} round, at {WRITES_PER_S} writes/s. "
        "No write is acknowledged in the shaded interval; writes that waited for the new leader complete together "
        f"at its end. {median.failed_writes} writes failed, including all that were sent to a dead node."
    )


def outages(results: BenchResults) -> tuple[str, str]:
    """Draw the CDF of the write outage for each fault."""
    series = [cdf_series(FAULT_NAMES[f], s.cdf(), FAULT_STYLES[f]) for f, s in by_fault(results).items()]
    return chart(Axis("Write outage (ms)"), Axis("Rounds at or below (%)"), series), (
        "Write outage by fault. Further left is faster, and steeper is more predictable. A stopping leader hands "
        "over and a killed one closes its connections; a paused or partitioned one is detected only by a timeout."
    )


def _case(case: WriteLatency, cdf: list[tuple[float, float]]) -> Series:
    style = CLIENT_COLOURS[case.clients] + ("" if case.size == SMALL else " dashed")
    return cdf_series(case_name(case.clients, case.size), cdf, style)


def commits(results: BenchResults) -> tuple[str, str]:
    """Draw the CDF of the commit latency for each case."""
    series = [_case(each, each.load.latency.cdf()) for each in results.writes]
    return chart(Axis("Commit latency (ms)", is_log=True), WRITES, series), (
        "Commit latency: from sending a write to the leader until its response, when a majority has it on disk. "
        "Read the median at 50%; a long flat top is tail latency."
    )


def applies(results: BenchResults) -> tuple[str, str]:
    """Draw the CDF of the time until a follower has applied a write, for each case."""
    series = [_case(each, each.everywhere.cdf()) for each in results.writes]
    return chart(Axis("Time until applied on a follower (ms)", is_log=True), WRITES, series), (
        "Apply latency: from sending a write until a blocking query on a follower returns it. This is "
        "how long a stale read can miss a write in a healthy cluster. Large steps mean few samples."
    )


def throughput(results: BenchResults) -> tuple[str, str]:
    """Draw the latency of the open loop against its throughput."""
    steps = [(step.throughput, step.load.latency) for step in results.rates]
    series = [
        Series(name, [(rate, latency.at(share) * 1000) for rate, latency in steps], style, has_dots=True)
        for name, share, style in (("p50", 0.5, "c0"), ("p99", 0.99, "c1 dashed"))
    ]
    rate = sustained_rate(results)
    return chart(Axis("Achieved throughput (writes/s)"), Axis("Commit latency (ms)", is_log=True), series), (
        "Latency against throughput in an open loop. The curve turns upward at saturation, where requests queue. "
        + (f"The highest sustained rate was {rate:,} writes/s." if rate else "No rate was sustained.")
        + (" With fewer than 100 writes, p99 is the maximum." if any(len(s) < 100 for _, s in steps) else "")
    )


METHOD = {
    "election": (
        f"Clients start {election.WRITES_PER_S} writes/s on a fixed schedule, spread over all nodes, without "
        "retries. The leader then gets SIGKILL, SIGTERM or SIGSTOP, or its traffic to the other nodes is held while "
        "clients can still reach it. Detected: the first survivor stops naming the old leader. Elected: a majority "
        "names a new one. Write outage: the longest interval without an acknowledged write. Nodes are polled and "
        "writes are sent about every 3 ms, which is the resolution on an idle machine."
    ),
    "replication": (
        "Clients write to the leader over keep-alive connections; a single client uses a blocking socket. "
        "In the closed loop each client waits for its "
        "response, and apply latency is measured in a second phase under the same load. The open loop sends 64-byte "
        f"values on a fixed schedule over at most {CONNECTIONS_MAX} connections and counts latency from the scheduled "
        "time, so there is no coordinated omission. A rate is sustained if at least 95 % of it is achieved."
    ),
    "consistency": (
        "The workloads of raftreg verify run while nodes fail, and their histories are checked afterwards. A pass "
        "means that this run showed no violation; it is not a proof. The age of a ?stale read is the time since a "
        "newer write was acknowledged. Every node is read, including a partitioned one, which can lag for as long as "
        "the partition lasts."
    ),
    "impact": (
        "Each node has its own clients: instances with HTTP and TTL checks, a blocking query on each healthy service, "
        "and the holder of a lock whose session has the default checks. After an error or a timeout of "
        f"{impact.TIMEOUT_S:g} s, a client tries the next node. A wake-up is a blocking query that returns a new "
        "index, and a changed lookup is one that returns other instances. As soon as a node is down, the instances of "
        "two more services really fail. The node stays down until their checks are critical, for "
        f"{impact.DOWN_S:g} to {impact.NOTICE_S:g} s. The rolling restart then stops each other node for "
        f"{impact.DOWN_S:g} s. With a lost route, the leader stays up, but its probes cannot connect. "
        "Each fault runs once."
    ),
}
LOCAL = (
    "Each part starts a new cluster with fsync and encrypted Raft traffic. The nodes and the Python load generator "
    "share this machine's CPUs and disk, so dedicated machines reach a higher throughput, and a real network adds its "
    "round-trip time. Raft traffic passes through a proxy, except in the replication part without --delay."
)
INSTANCES = (
    f"Before each part, the instances are registered evenly through all nodes, {catalog.INSTANCES_PER_SERVICE} per "
    "service. Each has a passing TTL check that outlasts the run. They send no heartbeats or lookups."
)
REMOTE = "The hardware below is that of the load generator. Times after a fault include the fault driver's command."


def page(results: BenchResults) -> str:
    """Return the whole HTML document."""
    checked = results.checked
    data = summary.document(results)
    numbers = itertools.count(1)
    verdict = "".join(
        f"<dt>{part.title()}</dt><dd>{escape(text)}</dd>" for part, text in data["verdict"].items()
    )
    is_fine = not results.missing and all(each.is_harmless for each in results.impacts)
    word = "FAIL" if results.has_violation else "PASS" if is_fine else "EMPTY"
    parts = [
        f'<h1>raftreg bench</h1><p class="soft">{escape(data["setup"])}, {data["started"][:10]}</p>',
        f'<dl class="verdict {word}">{verdict}</dl>',
        *(violations(checked.run, checked.verdicts) if checked else ()),
        _table(summary.overview_table(results)),
        *(f'<p class="warning"><b>Warning:</b> {escape(note)}</p>' for note in summary.caveats(results)),
    ]
    if results.failovers:
        plots = _captioned_plot(numbers, *failover(results)), _captioned_plot(numbers, *outages(results))
        parts += ["<h2>Election</h2>", _pair(*plots), _table(summary.election_table(results))]
    if results.writes:
        plots = _captioned_plot(numbers, *commits(results)), _captioned_plot(numbers, *applies(results))
        table = _table(summary.replication_table(results, by_follower=True))
        parts += ["<h2>Replication</h2>", _pair(*plots), table]
    if results.rates:
        plot = _captioned_plot(numbers, *throughput(results))
        parts.append(_pair(plot, _table(summary.rate_table(results))))
    if checked:
        caption = (
            "The consistency run. Shaded intervals are faults. Throughput drops while clients wait for a failed "
            "node, and the bottom rows show where leadership moves."
        )
        parts += ["<h2>Consistency</h2>", _captioned_plot(numbers, Timeline(checked.run).draw(), caption)]
        parts += [_definitions(summary.consistency_facts(results)), checks_table(checked.verdicts)]
    if results.impacts:
        parts += ["<h2>Impact</h2>", *map(_table, summary.impact_tables(results))]
    method = {part.title(): METHOD[part] for part in results.options.parts} | {
        "Percentiles": "Nearest rank. A dash stands for a p99 of fewer than 100 samples.",
        "Setup": REMOTE if results.options.remote else LOCAL,
        "Hardware": "; ".join(f"{name}: {text}" for name, text in results.machine.items()),
    }
    if results.options.instances:
        method["Instances"] = INSTANCES
    raw = json.dumps(data, indent=1)
    parts += [
        f"<h2>Method</h2>{_definitions(method)}<h2>Raw data</h2>",
        f"<p>This run took {results.seconds:.0f} s. Repeat it with <code>{escape(data['command'])}</code></p>",
        f'<details><summary>JSON, with durations in seconds (<a download="raftreg-bench.json" '
        f'href="data:application/json,{quote(raw)}">download</a>)</summary><pre>{escape(raw)}</pre></details>',
    ]
    return html_document("FAIL: raftreg bench" if results.has_violation else "raftreg bench", parts)


def _table(table: summary.ResultTable) -> str:
    rows = [[escape(cell) for cell in row] for row in table.rows]
    title = f"<h3>{table.title}</h3>" if table.title else ""
    numbers = frozenset(range(1, len(table.heads)))
    note = f'<p class="note">{escape(table.note)}</p>' if table.note else ""
    return f'<div class="results">{title}{html_table(table.heads, rows, numbers)}{note}</div>' if rows else ""


def _definitions(texts: Mapping[str, str]) -> str:
    return (
        "<dl>" + "".join(f"<dt>{name}</dt><dd>{escape(text)}</dd>" for name, text in texts.items()) + "</dl>"
    )


def _captioned_plot(numbers: Iterator[int], svg: str, caption: str) -> str:
    return (
        svg
        and f"<figure>{svg}<figcaption><b>Figure {next(numbers)}.</b> {escape(caption)}</figcaption></figure>"
    )


def _pair(left: str, right: str) -> str:
    return f'<div class="pair">{left}{right}</div>'
