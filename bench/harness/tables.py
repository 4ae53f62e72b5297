"""Formats results as Markdown: all measurements, the goals, and the tables of README.md and docs/performance.md."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.harness.cli import number, table
from bench.harness.clusters import ROLES
from bench.harness.goals import evaluate
from bench.harness.results import RATE, Key, Results

PRODUCTS = {"raftreg": "raftreg", "consul": "Consul", "etcd": "etcd"}


class Row(NamedTuple):
    """`case` has `{}` in place of the role. `etcd` is the target that fills etcd's column."""

    title: str
    case: str
    etcd: str = "etcd"

    def key(self, role: str = "leader") -> Key:
        workload, case, metric = self.case.format(role).split(" / ")
        return workload, case, metric


def _rate(title: str, case: str, workload: str = "traffic") -> Row:
    return Row(title, f"{workload} / {case}, {{}} / rate")


_WRITE_LATENCY = Row("Write latency, one client, p50", "writes / 1 client, {} / p50")
_OUTAGE = Row("Write outage after `kill -9` of the leader, p50", "failover / kill -9 / outage p50")
_README = [
    _rate("Reads spread over 30,000 keys, per second", "key reads"),
    _rate("Lookups of 1,000 services, per second (cache hits in raftreg)", "traced lookups"),
    _rate("Key writes per second", "traced writes"),
    _rate("Catalog registrations per second", "registrations"),
    _WRITE_LATENCY,
    _OUTAGE,
]
_TRAFFIC = [
    _rate("Reads of one key", "one key"),
    _rate("Reads of 30,000 keys", "key reads"),
    _rate("&emsp;with ACLs", "key reads", "traffic-acl"),
    _rate("Lookups (cache hits)", "traced lookups"),
    _rate("&emsp;with ACLs", "traced lookups", "traffic-acl"),
    _rate("&emsp;a connection each", "lookups, new connections"),
    _rate("Nine reads per write", "mixed"),
    _rate("Key writes", "traced writes"),
    _rate("&emsp;with ACLs", "traced writes", "traffic-acl"),
    _rate("Transactions of three writes", "transactions"),
    _rate("Heartbeats", "heartbeats"),
    _rate("DNS lookups (cache hits)", "DNS"),
    _rate("Catalog registrations", "registrations"),
]
_LATENCY = [
    _WRITE_LATENCY,
    Row("&emsp;p99", "writes / 1 client, {} / p99"),
    _OUTAGE,
    _OUTAGE._replace(title="&emsp;with tuned etcd", etcd="etcd-fast"),
]
_DOC_FACTS = ("cpu", "memory", "python", "disk", "CPU steal time during the run")
# By the name in the page's marker: the page, the title of the first column, and the rows.
DOC_TABLES = {
    "summary": ("README.md", "Three nodes", _README),
    "traffic": ("docs/performance.md", "Requests per second", _TRAFFIC),
    "latency": ("docs/performance.md", "Time", _LATENCY),
}


def spread(values: Sequence[float], text: Callable[[float], str] = number) -> str:
    """Format the median, followed by the range if there are several values."""
    if len(values) < 2:
        return "".join(map(text, values))
    return f"{text(median(values))} ({text(min(values))} to {text(max(values))})"


def _rounded(value: float, unit: str) -> str:
    """Two significant digits, since rounds differ by more than that."""
    if unit == "ms" and value >= 1000:
        value, unit = value / 1000, "s"
    return number(float(f"{value:.2g}")) + ("" if unit == RATE else f" {unit}")


def _doc_row(results: Results, row: Row, *, detailed: bool) -> list[str]:
    key, cells = row.key(), [row.title]
    unit = results.units().get(key, "")
    for target in ("raftreg", "consul", row.etcd):
        values = results.values(key, target) if row.etcd == "etcd" or target != "consul" else []
        cells.append(_rounded(median(values), unit) if values else "n/a")
    if over_grpc := results.values(key, f"{row.etcd}-grpc"):
        cells[-1] += f"; gRPC {_rounded(median(over_grpc), unit)}"
    if not detailed:
        return cells
    if key[0] == "failover":
        return [*cells, _ratio(results.ratios(key, row.etcd)), "n/a"]
    return [*cells, *(_ratio(results.ratios(one, results.best_peer(one))) for one in map(row.key, ROLES))]


def _ratio(rounds: Sequence[float]) -> str:
    """Format the median, and the largest deviation of a round from it."""
    if not rounds:
        return "n/a"
    middle = median(rounds)
    return f"{middle:.2f}±{max(abs(one - middle) for one in rounds):.2f}"


def doc_tables(results: Results) -> dict[str, str]:
    """Return the generated blocks of the docs, by the name in their marker."""
    products = [f"{title} {results.machine.get(name, '')}".strip() for name, title in PRODUCTS.items()]
    blocks = {}
    for name, (page, title, rows) in DOC_TABLES.items():
        detailed = page != "README.md"
        head = [title, *products, *(["Ratio", "At a follower"] if detailed else [])]
        blocks[name] = table(head, [_doc_row(results, row, detailed=detailed) for row in rows], align=False)
    return blocks | {"machine": _machine(results, _DOC_FACTS)}


def update_docs(results: Results, root: Path) -> None:
    for page in {page for page, _, _ in DOC_TABLES.values()}:
        write_blocks(root / page, doc_tables(results))


def write_blocks(page: Path, blocks: dict[str, str]) -> None:
    """Replace what stands between `<!-- bench: NAME -->` and `<!-- /bench -->` for these names."""
    pattern = rf"(?s)(<!-- bench: ({'|'.join(blocks)}) -->\n).*?(?=<!-- /bench -->)"
    text = re.sub(pattern, lambda found: f"{found[1]}\n{blocks[found[2]]}\n\n", page.read_text("utf-8"))
    page.write_text(text, "utf-8")


def _machine(results: Results, only: Sequence[str] = ()) -> str:
    facts = "; ".join(f"{name} {text}" for name, text in results.machine.items() if name in only or not only)
    return f"Setup: {facts}." if facts else "Not measured yet."


def report(results: Results) -> str:
    targets = results.targets()
    rows = [
        [" / ".join(key), *(spread(results.values(key, target)) for target in targets), unit]
        for key, unit in results.units().items()
    ]
    parts = [_machine(results)]
    if rows:
        parts.append(table(["Median of the rounds (range)", *targets, "Unit"], rows))
    goals = [
        [" / ".join(key), peer or "absolute", spread(ratios), goal, "met" if is_met else "MISSED"]
        for key, peer, ratios, goal, is_met in evaluate(results)
    ]
    if goals:
        parts.append(table(["Goal", "Peer", "raftreg / peer", "Bound", "Result"], goals))
    notes = [f"- not measured: {line}" for line in dict.fromkeys(results.missing)]
    notes += [f"- FAILED: {line}" for line in results.failures]
    return "\n\n".join([*parts, "\n".join(notes)]).strip() + "\n"
