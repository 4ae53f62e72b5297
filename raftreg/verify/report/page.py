"""Renders the HTML report: verdict, summary, violations, timeline and tables."""

import html
import platform
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from importlib import resources

from raftreg import __version__
from raftreg.verify.history import Verdict, VerdictKind
from raftreg.verify.report.histories import history
from raftreg.verify.report.svg import Axis, cdf_series, chart, seconds
from raftreg.verify.report.timeline import Timeline, quantile
from raftreg.verify.run import Run
from raftreg.verify.staleness import Staleness
from raftreg.verify.summary import headline, replay_command, tried, verdict_word

LIMITS = (
    "A PASS means that this run showed no violation. It is not a proof.",
    "The seed repeats the faults, their targets and their durations, but not the timing of responses.",
    "Power loss, disk corruption and clock jumps are not tested.",
    "Latencies include the Python clients, which share the machine with any nodes that this run started.",
)


def page(run: Run, verdicts: Sequence[Verdict], staleness: Staleness | None) -> str:
    word = verdict_word(verdicts)
    parts = [
        f'<header class="{word}"><div class="word">{word}</div><div><h1>{_escape(headline(run, verdicts))}</h1>'
        f'<div class="soft">{_escape(_run_details(run))}</div></div></header>',
        _cards(run),
        "<h2>Checks</h2>",
        checks_table(verdicts),
        *violations(run, verdicts),
        "<h2>Timeline</h2>",
        Timeline(run).draw(),
        *_faults(run),
        "<h2>Latency of completed operations</h2>",
        _latencies(run),
        *_staleness(staleness),
        "<h2>Limitations</h2>",
        "<ul>" + "".join(f"<li>{_escape(limit)}</li>" for limit in LIMITS) + "</ul>",
        f"<p>Repeat these faults with <code>{_escape(replay_command(run.options))}</code></p>",
    ]
    return html_document(f"{word}: raftreg verify", parts)


def html_document(title: str, parts: Iterable[str]) -> str:
    """Return a self-contained document with the shared style sheet. The parts are HTML already."""
    style = resources.files("raftreg.verify.report").joinpath("style.css").read_text("utf-8")
    head = f'<meta charset="utf-8"><title>{title}</title><style>{style}</style>'
    view = '<meta name="viewport" content="width=device-width, initial-scale=1">'
    body = "\n".join(parts)
    return f'<!doctype html><html lang="en"><head>{head}{view}</head><body>{body}</body></html>\n'


def _escape(words: object) -> str:
    return html.escape(str(words))


def _run_details(run: Run) -> str:
    where = ", ".join(map(str, run.options.urls.values())) or "started for this run"
    machine = f"Python {platform.python_version()} on {platform.system()} {platform.machine()}"
    return f"{run.product}, {len(run.nodes)} nodes, {where}; raftreg verify {__version__}, {machine}"


def _cards(run: Run) -> str:
    cards = "".join(
        f'<div class="card"><b>{_escape(value)}</b><span>{_escape(meaning)}</span></div>'
        for value, meaning in tried(run)
    )
    return f'<div class="cards">{cards}</div>'


def html_table(
    heads: Sequence[str], rows: Iterable[Sequence[str]], numbers: frozenset[int] = frozenset()
) -> str:
    """Return an HTML table. Cells are not escaped; `numbers` are the indexes of numeric columns."""

    def cells(name: str, row: Sequence[str]) -> str:
        kinds = [' class="number"' if column in numbers else "" for column in range(len(row))]
        return "".join(f"<{name}{kind}>{cell}</{name}>" for kind, cell in zip(kinds, row, strict=True))

    body = "".join(f"<tr>{cells('td', row)}</tr>" for row in rows)
    return f"<table><thead><tr>{cells('th', heads)}</tr></thead><tbody>{body}</tbody></table>"


def checks_table(verdicts: Sequence[Verdict]) -> str:
    rows = [
        (f'<span class="badge {each.outcome}">{each.outcome}</span>', _escape(each.title), _escape(each.text))
        for each in verdicts
    ]
    return html_table(("Result", "Check", "Evidence"), rows)


def violations(run: Run, verdicts: Sequence[Verdict]) -> list[str]:
    """Return a section with the history behind each failed check, or nothing."""
    broken = [verdict for verdict in verdicts if verdict.outcome is VerdictKind.FAIL]
    if not broken:
        return []
    parts = ["<h2>Violations</h2>"]
    for verdict in broken:
        parts.append(f"<h3>{_escape(verdict.title)}</h3><p>{_escape(verdict.text)}</p>")
        if verdict.proof:
            parts.append(history(verdict.proof, run.record.began_s))
    return parts


def _faults(run: Run) -> list[str]:
    if not run.record.faults:
        return ["<h2>Faults</h2><p>None were injected.</p>"]
    began = run.record.began_s
    rows = [
        (
            str(number),
            f"{fault.since_s - began:.1f}",
            f"{(fault.until_s or run.record.ended_s) - fault.since_s:.1f}",
            _escape(fault.kind),
            _escape(fault.text)
            + (f' <span class="soft">({_escape(fault.problem)})</span>' if fault.problem else ""),
        )
        for number, fault in enumerate(run.record.faults, 1)
    ]
    heads = ("No.", "Start (s)", "Duration (s)", "Kind", "Description")
    return ["<h2>Faults</h2>", html_table(heads, rows, frozenset({0, 1, 2}))]


def _latencies(run: Run) -> str:
    spans: defaultdict[tuple[str, bool], list[float]] = defaultdict(list)
    unanswered: Counter[tuple[str, bool]] = Counter()
    for call in run.record.calls:
        key = (call.workload, call.is_write)
        if call.ok:
            spans[key].append(call.returned_s - call.invoked_s)
        else:
            unanswered[key] += 1
    rows = []
    for key in sorted({*spans, *unanswered}):
        found = sorted(spans[key])
        marks = [seconds(quantile(found, share)) if found else "-" for share in (0.5, 0.9, 0.99, 1.0)]
        kind = "write" if key[1] else "read"
        rows.append((_escape(key[0]), kind, f"{len(found):,}", *marks, f"{unanswered[key]:,}"))
    heads = ("Workload", "Kind", "Completed", "p50", "p90", "p99", "Max", "Failed")
    return html_table(heads, rows, frozenset({2, 3, 4, 5, 6, 7}))


def _staleness(staleness: Staleness | None) -> list[str]:
    if staleness is None or not staleness.ages_s:
        return []
    message = f"The time since a newer write had been acknowledged when the read was sent: {staleness}."
    plot = age_chart(staleness)
    return ["<h2>Age of ?stale reads</h2>", f"<p>{_escape(message)}</p>", f'<div class="pair">{plot}</div>']


def age_chart(staleness: Staleness) -> str:
    """Draw the cumulative distribution of the ages of stale reads, or return "" if there were none."""
    ages = staleness.ages_s
    if not ages:
        return ""
    cdf = [(age, rank / len(ages)) for rank, age in enumerate(ages, 1) if age or rank == len(ages)]
    curve = cdf_series("?stale reads", [(0.0, ages.count(0) / len(ages)), *cdf])
    return chart(Axis("Age (ms)", is_log=True), Axis("Reads at or below (%)"), [curve])
