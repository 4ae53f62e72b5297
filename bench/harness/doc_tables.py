"""The tables of README.md and docs/performance.md that compare raftreg with Consul and etcd."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.harness.cli import number, table
from bench.harness.pages import PERFORMANCE, PRODUCTS, caption, read_block, write_block
from bench.harness.results import CPU_PER_REQUEST, RATE, Key, Results

INDENT = "&emsp;"
VERDICT = "raftreg against the best peer"
DEFAULT_PEERS = ("consul", "etcd")
# Two medians are level if the larger is at most this multiple of the smaller.
LEVEL_RATIO = 1.1


class Row(NamedTuple):
    """`peers` names the target in each peer's column."""

    title: str
    key: Key
    peers: tuple[str, ...] = DEFAULT_PEERS


class Table(NamedTuple):
    title: str
    rows: list[Row]

    def workloads(self) -> list[str]:
        return list(dict.fromkeys(row.key[0] for row in self.rows))


def _rate(title: str, case: str, workload: str = "traffic") -> list[Row]:
    peers = ("consul",) if workload == "traffic-acl" else DEFAULT_PEERS
    return [
        Row(f"{title} per second", (workload, case, "rate"), peers),
        Row(f"{INDENT}CPU per request", (workload, case, CPU_PER_REQUEST), peers),
    ]


def _storm(title: str, workload: str) -> list[Row]:
    metrics = {
        f"{title}: delay to the last watcher": "delay to the last watcher",
        f"{INDENT}CPU per replacement": "CPU per replacement",
        f"{INDENT}Peak memory": "peak memory",
    }
    return [Row(text, (workload, "deployment", metric), ("consul",)) for text, metric in metrics.items()]


def _sidecars(title: str, case: str) -> list[Row]:
    return [
        Row(f"{title}: delay to the last sidecar", ("sidecars", case, "delay to the last sidecar"), ()),
        Row(f"{INDENT}CPU of the registration", ("sidecars", case, "CPU"), ()),
    ]


_KEY_READS = _rate("Key reads", "key reads, leader")
_LOOKUPS = _rate("Cached lookups", "traced lookups, leader")
_KEY_WRITES = _rate("Key writes", "traced writes, leader")
_REGISTRATIONS = _rate("Registrations", "registrations, leader")
_P50, _P99 = (("writes", "1 client, leader", metric) for metric in ("p50", "p99"))
_OUTAGE = ("failover", "kill -9", "outage p50")
_OVER_GRPC = ("consul", "etcd-grpc")
_TUNED = ("consul-fast", "etcd-fast")

# By the name in the page's marker.
PERFORMANCE_TABLES = {
    "traffic": Table(
        "Three nodes",
        [
            *_KEY_READS,
            *_rate("Key reads at a follower", "key reads, follower"),
            *_LOOKUPS,
            *_rate("Cached DNS lookups", "DNS, leader"),
            *_KEY_WRITES,
            *_rate("Key writes at a follower", "traced writes, follower"),
            *_rate("Transactions", "transactions, leader"),
            *_REGISTRATIONS,
            *_rate("Heartbeats", "heartbeats, leader"),
        ],
    ),
    "traffic-acl": Table(
        "Three nodes with ACLs",
        [
            *_rate("Key reads", "key reads, leader", "traffic-acl"),
            *_rate("Cached lookups", "traced lookups, leader", "traffic-acl"),
            *_rate("Key writes", "traced writes, leader", "traffic-acl"),
        ],
    ),
    "latency": Table(
        "Latency of one write",
        [Row("p50, etcd over gRPC", _P50, _OVER_GRPC), Row("p99, etcd over gRPC", _P99, _OVER_GRPC)],
    ),
    "failover": Table(
        "Write outage",
        [Row("Peers tuned for failover", _OUTAGE, _TUNED), Row("Peers with default settings", _OUTAGE)],
    ),
    "storm": Table(
        "One node, 500 watchers",
        [
            *_storm("Without ACLs", "storm"),
            *_storm("A token each", "storm-tokens"),
            *_storm("A policy each", "storm-policies"),
        ],
    ),
    "sidecars": Table(
        "One node, 100 sidecars",
        [*_sidecars("One token", "one token"), *_sidecars("A token each", "a token each")],
    ),
}
README_TABLE = Table(
    "Three nodes",
    [
        # The rates, without their rows of CPU time.
        *(rate for rate, _ in (_KEY_READS, _LOOKUPS, _KEY_WRITES)),
        Row("One write (etcd over gRPC)", _P50, _OVER_GRPC),
        Row("Write outage after a leader kill (peers tuned)", _OUTAGE, _TUNED),
    ],
)
# The heads of the README's columns, with a place for each version.
README_PEERS = {"consul": "Consul {}", "etcd": "etcd {}, JSON gateway"}


def workloads() -> list[str]:
    """Return the workloads that the tables need."""
    return [workload for one in PERFORMANCE_TABLES.values() for workload in one.workloads()]


def _rounded(value: float) -> float:
    """Two significant digits, since rounds differ by more than that."""
    return float(f"{value:.2g}")


def cell(values: Sequence[float], unit: str, *, with_range: bool = True) -> str:
    """Format the median of the rounds, and their range."""
    if not values:
        return "n/a"
    if unit == "ms" and median(values) >= 1000:
        return cell([value / 1000 for value in values], "s", with_range=with_range)
    low, middle, high = (number(_rounded(pick(values))) for pick in (min, median, max))
    text = middle if unit == RATE else f"{middle} {unit}"
    if not with_range:
        return text
    return f"{text} ({low} to {high})" if len(values) > 1 else f"{text} (one round)"


def _product(target: str) -> str:
    return target.partition("-")[0]


def verdict(results: Results, row: Row) -> str:
    """Compare raftreg with the peer that has the best median. Noise is named, but does not hide a difference."""
    ours = results.values(row.key, "raftreg")
    peers = {name: values for name in row.peers if (values := results.values(row.key, name))}
    if not ours or not peers:
        return "n/a"
    more_is_better = results.units()[row.key] == RATE
    best = (max if more_is_better else min)(peers, key=lambda name: median(peers[name]))
    theirs = peers[best]
    peer = PRODUCTS[_product(best)]
    ratio = median(ours) / median(theirs)
    if 1 / LEVEL_RATIO <= ratio <= LEVEL_RATIO:
        return f"level with {peer}"
    is_better = ratio > 1 if more_is_better else ratio < 1
    text = f"{'better' if is_better else 'worse'}: {number(_rounded(ratio))} times {peer}'s"
    # The rounded values decide, so that a reader can check this against the table.
    is_above = _rounded(min(ours)) > _rounded(max(theirs))
    is_below = _rounded(max(ours)) < _rounded(min(theirs))
    return text if is_above or is_below else f"{text} (rounds overlap)"


def _cells(results: Results, row: Row, *, with_range: bool = True) -> list[str]:
    unit = results.units()[row.key]
    values = [
        cell(results.values(row.key, target), unit, with_range=with_range)
        for target in ("raftreg", *row.peers)
    ]
    return [row.title, *values, *([verdict(results, row)] if row.peers else [])]


def _head(layout: Table) -> list[str]:
    peers = [PRODUCTS[_product(target)] for target in layout.rows[0].peers]
    return [layout.title, "raftreg", *peers, *([VERDICT] if peers else [])]


def _is_measured(results: Results, row: Row) -> bool:
    return bool(results.values(row.key, "raftreg"))


def _peer_versions(results: Results, layout: Table) -> dict[str, str]:
    """Return the version of each peer that has a result in the table."""
    targets = {target for row in layout.rows for target in row.peers if results.values(row.key, target)}
    return {_product(target): results.machine[target.removesuffix("-grpc")] for target in sorted(targets)}


def _block(results: Results, layout: Table) -> str:
    """Format a table with its caption, and with what is missing from it and why."""
    versions = _peer_versions(results, layout)
    rounds = len(results.values(layout.rows[0].key, "raftreg"))
    method = f"{rounds} rounds; fsync on {results.machine['disk']}"
    notes = [
        f"- Not measured: {note}"
        for note in dict.fromkeys((*results.missing, *results.failures))
        if note.split()[0] in layout.workloads()
    ]
    parts = [
        table(_head(layout), [_cells(results, row) for row in layout.rows], align=False),
        caption(method, results.machine["CPU steal time during the run"], versions),
        "\n".join(notes),
    ]
    return "\n\n".join(parts).strip()


def blocks(results: Results) -> dict[str, str]:
    """Return each table of docs/performance.md for which all of raftreg's rows were measured."""
    return {
        name: _block(results, layout)
        for name, layout in PERFORMANCE_TABLES.items()
        if all(_is_measured(results, row) for row in layout.rows)
    }


def update_docs(results: Results, root: Path, workload: str) -> None:
    """Write the results of a workload. Other tables, and the other rows of the README's, stay as they are."""
    for name, text in blocks(results).items():
        if workload in PERFORMANCE_TABLES[name].workloads():
            write_block(root / PERFORMANCE, name, text)
    if workload in README_TABLE.workloads():
        _update_readme(results, root / "README.md")


def _update_readme(results: Results, page: Path) -> None:
    lines = read_block(page, "summary").splitlines()
    head, _separator, *old_rows = (line.strip("| ").split(" | ") for line in lines)
    if len(old_rows) != len(README_TABLE.rows):
        raise LookupError(
            f"the table in {page} needs {len(README_TABLE.rows)} rows, one for each of README_TABLE"
        )
    for peer, version in _peer_versions(results, README_TABLE).items():
        column = _head(README_TABLE).index(PRODUCTS[peer])
        head[column] = README_PEERS[peer].format(version)
    rows = [
        _cells(results, row, with_range=False) if _is_measured(results, row) else old_row
        for row, old_row in zip(README_TABLE.rows, old_rows, strict=True)
    ]
    write_block(page, "summary", table(head, rows, align=False))
