"""Changes the members of real clusters under load: growth, replacement, lost disks, new addresses, recovery.

    bench/run.sh members                       every scenario
    bench/run.sh members --only life --rounds 3 --seed 7
    bench/run.sh members --list                the scenarios and their goals

A write starts every 5 ms, at the members in turn, and reads run in all modes (`tests/e2e/witness.py`). The exit code
is 1 if an acknowledged write was lost or applied twice, a default or consistent read was stale, a client saw an error,
or a goal was missed. "Retried" counts requests to a killed node. "Stall" is the longest scheduling delay of this
process: if it is high, the machine was too busy for the results to mean much.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from bench.harness.cli import describe_error, new_parser, run_main, table_head, table_row
from bench.harness.machine import scheduling_delays
from tests.e2e import members
from tests.e2e.members import Outcome

KEYS = 100_000
WINDOW_S = 10.0
OUTAGE_MAX_S = 0.6
VOTER_AGAIN_S = 60.0
P99_INCREASE_MAX = 2.0

Play = Callable[[Path, int], Outcome]


@dataclass(frozen=True, slots=True)
class Scenario:
    """`play` takes a directory and a seed. `gap_s` is the longest allowed write outage."""

    play: Play
    rounds: int
    description: str
    gap_s: float = float("inf")


SCENARIOS = {
    "life": Scenario(
        members.life, 10, "1 -> 3 -> 5, every node replaced, back to 3, leaders killed", OUTAGE_MAX_S
    ),
    "wipe": Scenario(
        lambda folder, seed: members.wipe(folder, KEYS, WINDOW_S),
        1,
        f"{KEYS:,} keys; a wiped node votes again within {VOTER_AGAIN_S:g} s, write p99 < {P99_INCREASE_MAX:g} x",
    ),
    "three-wrecks": Scenario(
        lambda folder, seed: members.three_wrecks(folder),
        3,
        "one lags, one was wiped, the third is stopped: no leader until it is back",
    ),
    "moves": Scenario(
        lambda folder, seed: members.moves(folder),
        3,
        "data directories move to other addresses, one by one; then all restart",
        OUTAGE_MAX_S,
    ),
    "recover": Scenario(
        lambda folder, seed: members.recover(folder),
        3,
        "two of three nodes are lost; the third is recovered and grows; the old members cannot rejoin",
    ),
}


@dataclass(slots=True)
class Row:
    name: str
    outcomes: list[Outcome] = field(default_factory=list)
    error: str = ""
    stall_s: float = 0.0

    def verdict(self) -> str:
        """Return what failed, or ""."""
        missed = [f"FAILED: {self.error}"] if self.error else []
        if any(outcome.gap_s > SCENARIOS[self.name].gap_s for outcome in self.outcomes):
            missed.append(f"outage above {SCENARIOS[self.name].gap_s:g} s")
        for outcome in self.outcomes:
            missed += _missed(outcome.figures)
        return ", ".join(missed)


def _missed(figures: dict[str, float]) -> list[str]:
    """Check the goals of the `wipe` scenario."""
    missed = [
        f"{name} above {VOTER_AGAIN_S:g}"
        for name, value in figures.items()
        if name.startswith("voter again") and value > VOTER_AGAIN_S
    ]
    for name, value in figures.items():
        before = figures.get(name.replace("during", "before"), 0.0)
        if name.startswith("p99 ms during") and value >= P99_INCREASE_MAX * before:
            missed.append(f"{name}: {value:.1f} after {before:.1f}")
    return missed


def run_scenario(row: Row, rounds: int, seed: int) -> None:
    """Run each round on a new cluster, and stop at the first error."""
    with scheduling_delays() as delays:
        for n in range(rounds):
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                try:
                    outcome = SCENARIOS[row.name].play(Path(folder), seed + n)
                except Exception as error:
                    row.error = f"seed {seed + n}: {describe_error(error)}"
                    break
            row.outcomes.append(outcome)
            print(f"  {row.name}, seed {seed + n}: {_describe(outcome)}")
    row.stall_s = max(delays)


def _describe(outcome: Outcome) -> str:
    more = "".join(f"; {name} {value:.3g}" for name, value in outcome.figures.items())
    gap = f", longest outage {outcome.gap_s * 1000:.0f} ms" if outcome.gap_s else ""
    return f"{outcome.seconds:.0f} s{gap}{more}"


HEAD = (
    "Scenario".ljust(12),
    "Rounds",
    "Writes ",
    "Reads  ",
    "Retried",
    "Outage ms",
    "Goal ms",
    "Stall ms",
    "Result",
)


def format_row(row: Row) -> str:
    loads = [outcome.traffic for outcome in row.outcomes if outcome.traffic is not None]
    cells: list[object] = [row.name, len(row.outcomes), sum(len(load.acks_at) for load in loads)]
    cells += [sum(load.reads.total() for load in loads), sum(load.failures.total() for load in loads)]
    cells += [
        max((outcome.gap_s for outcome in row.outcomes), default=0.0) * 1e3,
        SCENARIOS[row.name].gap_s * 1e3,
    ]
    return table_row([*cells, row.stall_s * 1e3, row.verdict() or "ok"], HEAD)


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = new_parser(__doc__)
    parser.add_argument("--rounds", type=int, help="per scenario (default: life 10, wipe 1, the others 3)")
    parser.add_argument(
        "--only", action="append", choices=list(SCENARIOS), help="a scenario; may be repeated"
    )
    parser.add_argument(
        "--seed", type=int, default=1, help="of the first round; decides when leaders are killed"
    )
    parser.add_argument("--list", action="store_true", help="print the scenarios and their goals")
    return parser.parse_args(arguments)


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    if options.list:
        for name, scenario in SCENARIOS.items():
            goal = "" if scenario.gap_s == float("inf") else f"; outage <= {scenario.gap_s:g} s"
            print(f"{name:13} {scenario.description}{goal}")
        return 0
    rows: list[Row] = []
    began = time.monotonic()
    for name in options.only or SCENARIOS:
        row = Row(name)
        rows.append(row)
        run_scenario(row, options.rounds or SCENARIOS[name].rounds, options.seed)
    print(table_head(HEAD))
    for row in rows:
        print(format_row(row))
    failed = [row for row in rows if row.verdict()]
    verdict = (
        f"{len(failed)} of {len(rows)} scenarios failed"
        if failed
        else "nothing lost or stale, no error seen, every goal met"
    )
    print(f"{(time.monotonic() - began) / 60:.0f} min: {verdict}")
    return 1 if failed else 0


if __name__ == "__main__":
    run_main(main)
