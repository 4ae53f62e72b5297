"""Summaries of a run, shared by the terminal output, the HTML report and the JSON output."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

from raftreg.checkers.history import Operation
from raftreg.verify.history import Verdict, VerdictKind
from raftreg.verify.nemesis import KINDS
from raftreg.verify.options import ALL_WORKLOADS, WORKLOADS, VerifyOptions
from raftreg.verify.run import Run
from raftreg.verify.staleness import Staleness


def verdict_word(verdicts: Sequence[Verdict]) -> VerdictKind:
    """Return FAIL if a check failed, EMPTY if one had no evidence, else PASS."""
    found = {verdict.outcome for verdict in verdicts}
    if VerdictKind.FAIL in found:
        return VerdictKind.FAIL
    return VerdictKind.EMPTY if VerdictKind.EMPTY in found or not found else VerdictKind.PASS


def headline(run: Run, verdicts: Sequence[Verdict]) -> str:
    count = Counter(verdict.outcome for verdict in verdicts)
    match verdict_word(verdicts):
        case VerdictKind.FAIL:
            return f"{count[VerdictKind.FAIL]} of {len(verdicts)} checks failed"
        case VerdictKind.EMPTY:
            return f"No violation, but {count[VerdictKind.EMPTY]} of {len(verdicts)} checks had no evidence"
        case _:
            return f"All {len(verdicts)} checks passed"


def tried(run: Run) -> list[tuple[str, str]]:
    """Return statistics of the run as (value, label) pairs."""
    record = run.record
    done = [fault for fault in record.faults if not fault.problem]
    return [
        (f"{record.ended_s - record.began_s:.0f} s", "of load"),
        (f"{len(record.calls):,}", "operations"),
        (f"{record.count():,}", "completed"),
        (f"{record.unknown:,}", "writes with an unknown outcome"),
        (str(len(done)), "faults"),
        (str(len({fault.kind for fault in done})), f"of {len(KINDS)} fault kinds"),
    ]


def fault_counts(run: Run) -> str:
    """Count the faults by kind, and name requested kinds that did not happen."""
    counts = Counter(fault.kind for fault in run.record.faults if not fault.problem)
    summary = ", ".join(f"{kind} {counts[kind]}" for kind in KINDS if counts[kind]) or "none"
    missing = [kind for kind in run.options.faults if not counts[kind] and kind not in run.left_out]
    if missing:
        summary += f"; no time for {', '.join(missing)}"
    if run.left_out:
        summary += f"; not supported: {', '.join(run.left_out)}"
    return summary


def replay_command(options: VerifyOptions) -> str:
    """Return the command that repeats the same faults."""
    words = ["raftreg verify"]
    if options.urls:
        words.append("--http " + ",".join(f"{node}={address.url}" for node, address in options.urls.items()))
    else:
        words.append(f"--nodes {options.nodes}")
    words.append(f"--seconds {options.seconds:g} --seed {options.seed}")
    if options.workloads != (WORKLOADS if options.urls else ALL_WORKLOADS):
        words.append(f"--workloads {','.join(options.workloads)}")
    if options.faults != tuple(KINDS):
        words.append(f"--faults {','.join(options.faults) or 'none'}")
    return " ".join(words)


def document(run: Run, verdicts: Sequence[Verdict], staleness: Staleness | None) -> dict[str, Any]:
    """Return the result as a JSON-serializable dict. Times are seconds since the start of the load."""
    record = run.record
    began = run.record.began_s
    return {
        "verdict": verdict_word(verdicts),
        "headline": headline(run, verdicts),
        "product": run.product,
        "nodes": list(run.nodes),
        "absent": dict(run.absent),
        "seed": run.options.seed,
        "replay": replay_command(run.options),
        "tried": {
            "seconds": round(record.ended_s - began, 3),
            "calls": len(record.calls),
            "answered": record.count(),
            "unknown_outcomes": record.unknown,
            "faults": dict(Counter(fault.kind for fault in record.faults if not fault.problem)),
            "faults_left_out": list(run.left_out),
        },
        "checks": [
            {
                "check": verdict.check,
                "title": verdict.title,
                "outcome": verdict.outcome,
                "text": verdict.text,
                "proof": [_call(each, began) for each in verdict.proof],
            }
            for verdict in verdicts
        ],
        "faults": [
            {
                "kind": fault.kind,
                "text": fault.text,
                "since": round(fault.since_s - began, 3),
                "until": round((fault.until_s or record.ended_s) - began, 3),
                "problem": fault.problem,
            }
            for fault in record.faults
        ],
        "recovered_seconds": run.recovered_s,
        "staleness_seconds": None if staleness is None else _quantiles(staleness),
    }


def _quantiles(staleness: Staleness) -> dict[str, float]:
    marks = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999, "most": 1.0}
    return {"reads": len(staleness.ages_s)} | {
        name: staleness.quantile(share) for name, share in marks.items()
    }


def _call(operation: Operation, began_s: float) -> dict[str, Any]:
    end = operation.returned_s
    return {
        "client": operation.client,
        "kind": operation.kind,
        "key": operation.key,
        "argument": _plain(operation.argument),
        "result": _plain(operation.result),
        "invoked": round(operation.invoked_s - began_s, 6),
        "returned": None if end is None else round(end - began_s, 6),
        "ok": operation.ok,
    }


def _plain(value: object) -> object:
    return value if isinstance(value, str | int | float | list | tuple | bool | None) else str(value)
