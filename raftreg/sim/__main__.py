"""`python -m raftreg.sim`: simulate clusters, and print the violations."""

import os
import sys

import click

from raftreg.clock import SystemClock
from raftreg.sim.disasters import DISASTERS
from raftreg.sim.faults import SimulatedFault
from raftreg.sim.invariants import Violation
from raftreg.sim.mutants import MUTANTS
from raftreg.sim.profiles import GROUPS, PROFILES, of
from raftreg.sim.run import RunOutcome, run, shrink
from raftreg.sim.schedules import SCHEDULES
from raftreg.sim.sweep import ALL, Sum, SweepPlan, sweep

TRACE_LINES = 60
PROGRESS_S = 60.0


def _reexecute_with_fixed_hashes() -> None:
    """Re-exec with PYTHONHASHSEED=0, because runs depend on the iteration order of sets of strings."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "raftreg.sim", *sys.argv[1:]])


def _cpu_s() -> float:
    """Return the CPU time used by this process and its children."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def _print_failure(outcome: RunOutcome, mutant: str | None, shrinking: bool) -> None:
    """Print a failure, its fault schedule and trace, and the command that reproduces it."""
    click.echo(f"seed {outcome.seed}, profile {outcome.profile}: {outcome.failure}")
    best = outcome
    if shrinking and outcome.faults:

        def again(faults: list[SimulatedFault]) -> RunOutcome:
            return run(outcome.seed, of(outcome.profile), outcome.asked_s, mutant=mutant, faults=faults)

        best = shrink(outcome, again)
        click.echo(f"shrunk from {len(outcome.faults)} to {len(best.faults)} faults: {best.failure}")
    click.echo("schedule:")
    for fault in best.faults:
        click.echo(f"  {fault}")
    click.echo("story (its end):")
    for line in best.story[-TRACE_LINES:]:
        click.echo(f"  {line}")
    click.echo(f"again: {_replay_command(outcome, mutant)}")


def _replay_command(outcome: RunOutcome, mutant: str | None) -> str:
    options = f" --mutant {mutant}" if mutant else ""
    place = f"--seed {outcome.seed} --seconds {outcome.asked_s:g} --profile {outcome.profile}"
    return f"python -m raftreg.sim {place}{options}"


# Fatal errors that the node raises deliberately. Any other exception means that the mutant is out of date.
ENDS = frozenset({"Damaged", "Fatal", "Halted", "StartRefused", "SyncFailed"})


def _list_mutants() -> None:
    for mutant in MUTANTS.values():
        click.echo(f"{mutant.name:<28} {mutant.profile:<17} {mutant.what}")


def _is_finding(outcome: RunOutcome) -> bool:
    """Return whether an invariant was violated, or the node itself detected a fault."""
    return outcome.rule in ENDS or (outcome.failure or "").startswith(f"{Violation.__name__}:")


def _find_mutants(seeds: range, seconds: float) -> None:
    """Run seeds against each mutant until one detects it. Exit with 1 if a mutant survives."""
    missed = []
    for name in MUTANTS:
        begun = _cpu_s()
        rule = None
        tried = 0
        for outcome in sweep(SweepPlan(ALL, seconds, name), seeds):
            tried = tried + 1
            rule = outcome.rule
            if rule is not None:
                break
        found = f"{rule} (seed {seeds.start + tried - 1})" if rule is not None else "NOT FOUND"
        if rule is not None and not _is_finding(outcome):
            found = f"BROKEN: the mutant does not fit the code any more, {outcome.failure}"
            rule = None
        click.echo(f"{name:<28} {found}, {_cpu_s() - begun:.1f} s")
        if rule is None:
            missed.append(name)
    click.echo(f"{len(MUTANTS) - len(missed)} of {len(MUTANTS)} mutants found")
    if missed:
        sys.exit(1)


@click.command()
@click.option("--seed", default=0, show_default=True, help="The first seed.")
@click.option("--seeds", default=1, show_default=True, help="Number of seeds.")
@click.option(
    "--seconds", default=30.0, show_default=True, help="Simulated seconds with faults, for each seed."
)
@click.option(
    "--profile",
    type=click.Choice([*GROUPS, *PROFILES, *SCHEDULES, *DISASTERS]),
    default=ALL,
    show_default=True,
    help="Fault profile, group of profiles, scripted schedule, or disaster.",
)
@click.option("--jobs", default=1, show_default=True, help="Number of worker processes.")
@click.option("--keep-going", is_flag=True, help="Continue after a failure.")
@click.option("--within", type=float, default=None, help="Start no new seed after this many seconds.")
@click.option("--mutant", type=click.Choice(list(MUTANTS)), default=None, help="Remove this safeguard.")
@click.option("--every-mutant", is_flag=True, help="Run each mutant until a seed detects it.")
@click.option("--list-mutants", is_flag=True, help="List the safeguards that can be removed.")
@click.option("--no-shrink", is_flag=True, help="Do not look for a shorter schedule.")
def main(
    seed: int,
    seeds: int,
    seconds: float,
    profile: str,
    jobs: int,
    keep_going: bool,
    within: float | None,
    mutant: str | None,
    every_mutant: bool,
    list_mutants: bool,
    no_shrink: bool,
) -> None:
    """Simulate whole clusters. On a violation, print its fault schedule and exit with 1."""
    if list_mutants:
        _list_mutants()
        return
    numbers = range(seed, seed + seeds)
    if every_mutant:
        _find_mutants(numbers, seconds)
        return
    total = _run_all(SweepPlan(profile, seconds, mutant), numbers, jobs, keep_going, within)
    if total.failed:
        _print_failure(total.failed[0], mutant, not no_shrink)
        for outcome in total.failed[1:]:
            click.echo(f"also: {outcome.failure}\n  {_replay_command(outcome, mutant)}")
        sys.exit(1)


def _run_all(plan: SweepPlan, seeds: range, jobs: int, keep_going: bool, within: float | None) -> Sum:
    """Run the seeds, printing progress periodically, and return the totals."""
    clock = SystemClock()
    cpu_begun = _cpu_s()
    total = Sum()
    begun = reported_at = clock.now()
    for outcome in sweep(plan, seeds, jobs):
        total.add(outcome)
        if outcome.failure is not None and not keep_going:
            break
        now = clock.now()
        if now - reported_at > PROGRESS_S:
            reported_at = now
            click.echo(f"so far {total}; {len(total.failed)} violations")
        if within is not None and now - begun > within:
            break
    took = clock.now() - begun
    cpu = _cpu_s() - cpu_begun
    speed = f"{total.simulated_s / took:.0f} simulated seconds per second"
    per_core = f"{total.simulated_s / cpu:.0f} per second of one core" if cpu else "no time at all"
    click.echo(f"{total}; {len(total.failed)} violations")
    click.echo(f"{total.simulated_s:.0f} simulated seconds in {took:.1f} s: {speed}, {per_core}")
    return total


if __name__ == "__main__":
    _reexecute_with_fixed_hashes()
    main(prog_name="python -m raftreg.sim")
