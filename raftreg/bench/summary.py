"""The results as sentences, tables and JSON. The terminal and the HTML report share them."""

from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Any

from raftreg.bench import impact
from raftreg.bench.election import FAULTS, Failover
from raftreg.bench.replication import SMALL, case_name
from raftreg.bench.run import BenchResults
from raftreg.bench.stats import Samples
from raftreg.verify import summary as verification
from raftreg.verify.history import VerdictKind
from raftreg.verify.report.svg import seconds
from raftreg.verify.run import staleness

FAULT_NAMES = {"kill": "kill -9", "stop": "graceful stop", "pause": "pause", "partition": "partition"}
FAULT_NAMES |= {"none": "no fault", "rolling_restart": "rolling restart", "lost_route": "lost route"}
TIMES: dict[str, Callable[[Failover], float]] = {
    "detect": lambda each: each.detect_s,
    "elect": lambda each: each.elect_s,
    "outage": lambda each: each.outage_s,
}


@dataclass(frozen=True, slots=True)
class ResultTable:
    """Plain text cells. All columns but the first are numbers. `note` explains numbers that look contradictory."""

    title: str
    heads: tuple[str, ...]
    rows: list[tuple[str, ...]]
    note: str = ""


def ms(value_s: float) -> str:
    """Format seconds as a number of milliseconds, with no more digits than are meaningful."""
    return f"{value_s * 1000:.1f}" if value_s < 0.00995 else f"{value_s * 1000:,.0f}"


def _cells(samples: Samples, *names: str) -> list[str]:
    found = samples.json()
    return [ms(found[name]) if name in found else "-" for name in names]


def by_fault(results: BenchResults, time: str = "outage") -> dict[str, Samples]:
    """Return one of the TIMES for each fault that has results."""
    found = {fault: [TIMES[time](f) for f in results.failovers if f.fault == fault] for fault in FAULTS}
    return {fault: Samples(values) for fault, values in found.items() if values}


def sustained_rate(results: BenchResults) -> int:
    """Return the highest open-loop rate that the cluster kept up with, or 0."""
    return max((step.rate for step in results.rates if step.is_sustained), default=0)


def setup(results: BenchResults) -> str:
    """Return what was measured, in one line."""
    options = results.options
    if options.remote:
        return (
            f"{results.product} at {', '.join(map(str, options.remote.nodes.values()))}, seed {options.seed}"
        )
    delay = f", {seconds(options.delay_s)} link delay in the replication part" if options.delay_s else ""
    where = f"{options.nodes} nodes on one machine with {results.machine['cpu'].partition(',')[0]}"
    if options.instances:
        where += f", {_count(options.instances, 'instance')}"
    return f"{results.product}, {where}, {options.timing} timing{delay}, seed {options.seed}"


def caveats(results: BenchResults) -> list[str]:
    """Return one line for each thing that limits the results."""
    interrupted = ["the run was interrupted, so the results are incomplete"] * results.is_interrupted
    return interrupted + results.warnings + results.problems


def sentences(results: BenchResults) -> dict[str, str]:
    """Return the verdict on each requested part. A violation comes first."""
    writers = {
        "election": _election,
        "replication": _replication,
        "consistency": _consistency,
        "impact": _impact,
    }
    parts = sorted(
        results.options.parts, key=lambda part: not (results.has_violation and part == "consistency")
    )
    return {part: "Not measured." if part in results.missing else writers[part](results) for part in parts}


def _election(results: BenchResults) -> str:
    medians = (f"{seconds(each.at(0.5))} ({FAULT_NAMES[fault]})" for fault, each in by_fault(results).items())
    worst = seconds(max(each.outage_s for each in results.failovers))
    rounds = _count(len(results.failovers), "round")
    return f"When the leader fails, the median write outage is {', '.join(medians)}; the worst in {rounds} was {worst}."


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _replication(results: BenchResults) -> str:
    first = results.writes[0]
    text = f"A write commits in {seconds(first.load.latency.at(0.5))}"
    if first.everywhere:
        text += f" and is readable on a follower after {seconds(first.everywhere.at(0.5))}"
    text += f" (median; {case_name(first.clients, first.size)})"
    if rate := sustained_rate(results):
        text += f", and the cluster kept up with {rate:,} writes/s for {seconds(results.options.step_s)}"
    return f"{text}."


def _consistency(results: BenchResults) -> str:
    assert results.checked is not None
    record = results.checked.run.record
    verdicts = results.checked.verdicts
    count = Counter(verdict.outcome for verdict in verdicts)
    faults = sum(not fault.problem for fault in record.faults)
    under = f"under {_count(faults, 'fault')}" if faults else "without faults"
    tried = f"{len(record.calls):,} operations {under}"
    if failed := [f'"{verdict.title}"' for verdict in verdicts if verdict.outcome is VerdictKind.FAIL]:
        return f"VIOLATED in {tried}; {len(failed)} of {len(verdicts)} checks failed: {', '.join(failed)}."
    if empty := count[VerdictKind.EMPTY]:
        return f"No violation in {tried}, but {empty} of {len(verdicts)} checks had no evidence."
    return f"No violation in {tried}: all {len(verdicts)} checks passed."


def _impact(results: BenchResults) -> str:
    found = results.impacts
    counts = {
        "wake-up": sum(each.wakeups for each in found),
        "changed lookup": sum(each.changed_lookups for each in found),
        "lost lock": sum(each.lost_locks for each in found),
        "failed request": sum(each.failed_requests for each in found),
    }
    faults = _count(sum(each.fault != "none" for each in found), "fault")
    text = f"Under {faults}, healthy clients saw {', '.join(_count(n, noun) for noun, n in counts.items())}."
    if missed := [FAULT_NAMES[each.fault] for each in found if None in each.noticed_s.values()]:
        return (
            f"{text} A real failure was NOT noticed within {seconds(impact.NOTICE_S)} ({', '.join(missed)})."
        )
    probe, heartbeat = (seconds(max(each.noticed_s[kind] or 0 for each in found)) for kind in impact.KINDS)
    return f"{text} Real failures were noticed within {probe} by probes, and {heartbeat} by heartbeats."


def overview_table(results: BenchResults) -> ResultTable:
    """Return the most important measurements of all parts."""
    found = {
        f"Write outage after {FAULT_NAMES[name]} of the leader": s for name, s in by_fault(results).items()
    }
    for each in results.writes:
        if (each.clients, each.size) in ((1, SMALL), (64, SMALL)):
            found[f"Commit latency, {case_name(each.clients, each.size)}"] = each.load.latency
            found[f"Applied on a follower, {case_name(each.clients, each.size)}"] = each.everywhere
    if results.checked:
        found["Age of ?stale reads during a failover"] = results.checked.stale
    rows = [(name, *_cells(s, "p50", "p99", "max"), f"{len(s):,}") for name, s in found.items() if s]
    return ResultTable("", ("Measurement", "p50 (ms)", "p99 (ms)", "Max (ms)", "Samples"), rows)


def election_table(results: BenchResults) -> ResultTable:
    """Return the times of each fault."""
    times = [by_fault(results, time) for time in TIMES]
    rows = []
    for fault in FAULTS:
        samples = [each.get(fault, Samples()) for each in times]
        failed = results.failed_rounds[fault]
        if samples[0] or failed:
            rounds = str(len(samples[0])) + (f" (+{failed} failed)" if failed else "")
            rows.append((FAULT_NAMES[fault], rounds, *(" / ".join(_cells(s, "p50", "max")) for s in samples)))
    heads = ("Leader fault", "Rounds", "Detected", "Elected", "Write outage")
    note = (
        "Detected and Elected count from the fault, and are polled from the nodes. The write outage can be shorter: "
        "it begins with the last acknowledged write, a stopping leader serves until it hands over, and writes can "
        "resume before a poll shows the new leader."
    )
    return ResultTable("Election (ms, p50 / max)", heads, rows, note)


def replication_table(results: BenchResults, *, by_follower: bool = False) -> ResultTable:
    """Return the closed-loop cases, optionally with the median of each follower."""

    def cells(samples: Samples) -> tuple[str, str]:
        p50, p99, maximum = _cells(samples, "p50", "p99", "max")
        return f"{p50} / {p99 if p99 != '-' or not samples else maximum + '*'}", f"{len(samples):,}"

    heads = ("Load", "Writes/s", "Commit", "Samples", "On follower", "Samples", "p50 by follower")
    rows = []
    for each in results.writes:
        followers = ", ".join(f"{node}: {ms(samples.at(0.5))}" for node, samples in each.applied.items())
        name = case_name(each.clients, each.size)
        rate = f"{each.load.throughput:,.0f}"
        rows.append((name, rate, *cells(each.load.latency), *cells(each.everywhere), followers))
    note = "; * max, too few samples for p99" if any("*" in row[2] + row[4] for row in rows) else ""
    end = None if by_follower else -1
    phases = (
        "On follower counts from sending the write. One of the clients measures it in a second phase, with fewer "
        "samples, so it can be lower than Commit."
    )
    return ResultTable(f"Replication (ms, p50 / p99{note})", heads[:end], [row[:end] for row in rows], phases)


def rate_table(results: BenchResults) -> ResultTable:
    """Return the open-loop steps."""
    rows = [
        (
            f"{step.rate:,}" + ("" if step.is_sustained else " (fell behind)"),
            f"{step.throughput:,.0f}",
            *_cells(step.load.latency, "p50", "p99", "max"),
        )
        for step in results.rates
    ]
    title = f"Open loop (ms; {seconds(results.options.step_s)} at each rate)"
    return ResultTable(title, ("Offered writes/s", "Achieved", "p50", "p99", "Max"), rows)


def impact_tables(results: BenchResults) -> tuple[ResultTable, ResultTable]:
    """Return what healthy clients saw of each fault, and how soon real failures were noticed meanwhile."""
    counts = []
    times = []
    for each in results.impacts:
        name = FAULT_NAMES[each.fault]
        seen = (
            each.wakeups,
            each.changed_lookups,
            each.lost_locks,
            each.failed_requests,
            each.retried_requests,
        )
        counts.append((name, *map(str, seen)))
        times.append(
            (name, *("not noticed" if at is None else f"{at:.1f}" for at in each.noticed_s.values()))
        )
    note = (
        f"Of {sum(each.requests for each in results.impacts):,} requests, Retried ones succeeded on another node, "
        "and Failed ones on none. Kill, pause and partition hit the leader."
    )
    heads = ("Fault", "Wake-ups", "Changed lookups", "Lost locks", "Failed", "Retried")
    checks = ("Fault", f"Probe every {impact.INTERVAL_S} s", f"Heartbeat with a TTL of {impact.TTL_S} s")
    return (
        ResultTable("Impact on healthy clients", heads, counts, note),
        ResultTable("Time to notice a real failure during the fault (s)", checks, times),
    )


def consistency_facts(results: BenchResults) -> dict[str, str]:
    """Return the counts of the consistency part, by name."""
    if results.checked is None:
        return {}
    run = results.checked.run
    ages = results.checked.stale
    stale = "not measured: no read during a failover"
    if ages:
        lagging = len(ages) - ages.values.count(0)
        failovers = _count(results.checked.failovers, "failover")
        stale = f"{lagging:,} of {len(ages):,} during {failovers} were behind"
        stale += f", by at most {seconds(ages.at(1))}" if lagging else ""
    return {
        "Operations": f"{len(run.record.calls):,} ({_count(run.record.unknown, 'write')} with an unknown outcome)",
        "Faults": verification.fault_counts(run),
        "Stale reads": stale,
    }


def command(results: BenchResults) -> str:
    """Return the command that repeats the run, without the fault driver of an existing cluster."""
    options = results.options
    words = ["raftreg bench", *(options.parts if len(options.parts) == 1 else ())]
    if options.remote:
        words.append("--http " + ",".join(f"{node}={at.url}" for node, at in options.remote.nodes.items()))
    else:
        words.append(f"--nodes {options.nodes} --timing {options.timing}")
    words += [f"--instances {options.instances}"] if options.instances else []
    words += [f"--rounds {options.rounds}"] if options.rounds else []
    words += [f"--delay {options.delay_s * 1000:g}ms"] if options.delay_s else []
    return " ".join([*words, f"--seconds {options.seconds:g} --seed {options.seed}"])


def document(results: BenchResults) -> dict[str, Any]:
    """Return all results for JSON. Durations are in seconds."""
    checked = results.checked
    return {
        "verdict": sentences(results),
        "setup": setup(results),
        "command": command(results),
        "instances": results.options.instances,
        "started": datetime.fromtimestamp(results.started, UTC).isoformat(timespec="seconds"),
        "seconds": round(results.seconds, 1),
        "machine": results.machine,
        "interrupted": results.is_interrupted,
        "problems": results.problems,
        "warnings": results.warnings,
        "election": {
            fault: {time: by_fault(results, time)[fault].json() for time in TIMES}
            for fault in by_fault(results)
        },
        "election_rounds": [
            {"fault": each.fault, "failed_writes": each.failed_writes}
            | {time: round(get(each), 6) for time, get in TIMES.items()}
            for each in results.failovers
        ],
        "replication": [
            {
                "clients": each.clients,
                "value_bytes": each.size,
                "throughput": round(each.load.throughput, 1),
                "errors": len(each.load.errors),
                "commit": each.load.latency.json(),
                "applied": {node: samples.json() for node, samples in each.applied.items()},
                "watched_commit": each.watched_commit.json(),
            }
            for each in results.writes
        ],
        "open_loop": [
            {
                "rate": step.rate,
                "throughput": round(step.throughput, 1),
                "sustained": step.is_sustained,
                "errors": len(step.load.errors),
                "latency": step.load.latency.json(),
            }
            for step in results.rates
        ],
        "consistency": checked
        and verification.document(checked.run, checked.verdicts, staleness(checked.run))
        | {"failovers": checked.failovers, "stale_during_failover": checked.stale.json()},
        "impact": [asdict(each) for each in results.impacts],
    }
