"""The answer of a run: a sentence, a small table, and the rows of the tables in the manual as Markdown."""

from dataclasses import dataclass

from bench.harness.figures import Figure, Results
from bench.harness.goals import OURS, judge
from bench.harness.stats import median

HEAD = ["", "p50", "p99", "max"]
# What the small table tells: (workload, metric), the words before the case, and the same of another workload, which is
# left out then.
_SHOWN = (
    ("election", "without writes p50", "no writes after: ", ""),
    ("failover", "gap p50", "no writes after: ", "election"),
    ("replication", "commit p50", "a write, ", ""),
    ("writes", "p50", "a write, ", "replication"),
    ("watch", "p50", "a change seen by ", ""),
)
_PEERS = ("consul", "etcd")
Key = tuple[str, str, str]


@dataclass(frozen=True, slots=True)
class ManualRow:
    """A row of a table in the manual: its title, and the figures of which each cell consists."""

    title: str
    keys: tuple[Key, ...]


def _row(title: str, *names: str) -> ManualRow:
    keys = [name.split(" / ") for name in names]
    return ManualRow(title, tuple((workload, case, metric) for workload, case, metric in keys))


README_ROWS = (
    _row("Writes a second, 64 clients", "writes / 64 clients, leader / rate"),
    _row("One write, median", "writes / 1 client, leader / p50"),
    _row("Lookups of a service with 50 instances, a second", "reads / 50 instances, default, leader / rate"),
    _row("Reads of a key a second", "reads / key, default, leader / rate"),
    _row("Without writes after `kill -9` of the leader", "failover / kill -9 / gap p50"),
    _row(
        "Memory of a node with 10,000 services and 100,000 keys",
        "resources / 100,000 keys, 10,000 services / memory of a node",
    ),
)
PERFORMANCE_ROWS = (
    _row("One client, a write at the leader, p99", "writes / 1 client, leader / p99"),
    _row(
        "One client, a write through a follower, p50 / p99",
        "writes / 1 client, follower / p50",
        "writes / 1 client, follower / p99",
    ),
    _row("64 clients, writes through a follower, per second", "writes / 64 clients, follower / rate"),
    _row("64 clients, reads of a key at a follower, per second", "reads / key, default, follower / rate"),
    _row(
        "64 clients, lookups of a service with 50 instances at a follower, per second",
        "reads / 50 instances, default, follower / rate",
    ),
    _row(
        "64 clients, registrations at the leader, catalog / agent, per second",
        "registrations / catalog, leader / rate",
        "registrations / agent, leader / rate",
    ),
    _row(
        "1,000 watchers at the leader, from a change to seen, p50 / p99",
        "watch / 1000 watchers, leader / p50",
        "watch / 1000 watchers, leader / p99",
    ),
    _row(
        "The leader's host vanishes: longest time without a confirmed write",
        "failover / host vanishes / gap p50",
    ),
    _row(
        "Restart of one node / of all, with data",
        "restart / one node / to serving",
        "restart / all at once / to a write",
    ),
    _row(
        "CPU of 10,000 writes / reads, all nodes",
        "resources / KV PUT, 64 clients / CPU per 10,000",
        "resources / KV GET, 64 clients / CPU per 10,000",
    ),
    _row("CPU of 10,000 writes of one client, all nodes", "resources / KV PUT, 1 client / CPU per 10,000"),
    _row("Memory of an idle node", "resources / at rest / memory of a node"),
    _row("CPU of three idle nodes", "resources / at rest / CPU of all nodes"),
)


def sentence(results: Results) -> str:
    """How raftreg came out, against its peers where there are any."""
    verdicts = [verdict for verdict in judge(results) if verdict.reached is not None]
    held = [verdict for verdict in verdicts if verdict.peer]
    ahead = sum(_is_ahead(verdict.ratios, verdict.goal.metric == "rate") for verdict in held)
    said = []
    if held:
        said.append(f"is ahead of the peer in {ahead} of {len(held)} comparisons")
    if verdicts:
        said.append(f"reaches {sum(bool(verdict.reached) for verdict in verdicts)} of {len(verdicts)} goals")
    for title, *times in small_table(results)[:1]:
        said.append(f"has {title}: {times[0]} in the median and {times[2]} at most")
    return f"raftreg {', '.join(said)}." if said else ""


def _is_ahead(ratios: tuple[float, ...], more_is_better: bool) -> bool:
    return median(ratios) > 1 if more_is_better else median(ratios) < 1


def small_table(results: Results) -> list[list[str]]:
    """A row per kind of fault, number of clients and number of watchers that was measured, of raftreg."""
    there = {figure.workload for figure in results.figures}
    rows = []
    for workload, metric, words, other in _SHOWN:
        if other in there:
            continue
        keys = [key for key in results.measured() if key[0] == workload and key[2] == metric]
        for key in keys:
            curves = [figure.curve for figure in results.of(key, OURS) if figure.curve]
            if curves:
                rows.append([words + key[1], *(_time(_at(curves, share)) for share in (0.5, 0.99, 1.0))])
    return rows


def _at(curves: list[tuple[tuple[float, float], ...]], share: float) -> float:
    """The value at a share in ms: the median of the rounds, but for share 1 the greatest of all."""
    values = [next(value for known, value in curve if known >= share) * 1e3 for curve in curves]
    return max(values) if share == 1.0 else median(values)


def manual_tables(results: Results) -> str:
    """Both tables of the manual, with what was measured."""
    return "\n".join(
        [
            "README.md\n",
            *_markdown(results, README_ROWS),
            "\ndocs/performance.md\n",
            *_markdown(results, PERFORMANCE_ROWS),
            "",
        ]
    )


def _markdown(results: Results, rows: tuple[ManualRow, ...]) -> list[str]:
    targets = [name for name in (OURS, *_PEERS) if name in results.targets()]
    lines = [f"| | {' | '.join(targets)} |", "| --- " * (len(targets) + 1) + "|"]
    for row in rows:
        cells = [_cell(results, row.keys, target) for target in targets]
        if any(cells):
            lines.append(f"| {row.title} | {' | '.join(cells)} |")
    return lines


def _cell(results: Results, keys: tuple[Key, ...], target: str) -> str:
    text = " / ".join(filter(None, (_text(results, key, target) for key in keys)))
    over_grpc = " / ".join(filter(None, (_text(results, key, f"{target}-grpc") for key in keys)))
    return f"{text} (gRPC {over_grpc})" if over_grpc else text


def _text(results: Results, key: Key, target: str) -> str:
    value = results.median(key, target)
    if value is None:
        return ""
    example: Figure = results.of(key, target)[0]
    match example.unit:
        case "ms":
            return _time(value)
        case "1/s":
            return f"{float(f'{value:.2g}'):,.0f}"
        case "MiB":
            return f"{value:.0f} MiB"
        case unit:
            return f"{value:.1f} {unit}"


def _time(milliseconds: float) -> str:
    if milliseconds >= 1000:
        return f"{milliseconds / 1000:.1f} s"
    return f"{milliseconds:.0f} ms" if milliseconds >= 10 else f"{milliseconds:.1f} ms"
