"""Formats all measurements and goals of a comparison as Markdown."""

from collections.abc import Callable, Sequence
from statistics import median

from bench.harness.cli import number, table
from bench.harness.goals import evaluate
from bench.harness.results import Results


def spread(values: Sequence[float], text: Callable[[float], str] = number) -> str:
    """Format the median, followed by the range if there are several values."""
    if len(values) < 2:
        return "".join(map(text, values))
    return f"{text(median(values))} ({text(min(values))} to {text(max(values))})"


def report(results: Results) -> str:
    targets = results.targets()
    rows = [
        [" / ".join(key), *(spread(results.values(key, target)) for target in targets), unit]
        for key, unit in results.units().items()
    ]
    facts = "; ".join(f"{name} {text}" for name, text in results.machine.items())
    parts = [f"Setup: {facts}."]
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
