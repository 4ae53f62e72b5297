"""The simulator: fixed seeds, exact replay and the command line."""

import os
import subprocess
import sys

import pytest

from raftreg.sim.cluster import Cluster
from raftreg.sim.directed_faults import DirectedFaultInjector
from raftreg.sim.mutants import MUTANTS
from raftreg.sim.profiles import PROFILES, of
from raftreg.sim.run import RunOutcome, run, shrink

SEEDS = (1,)
SECONDS = 8.0


def command(*arguments: str) -> "subprocess.CompletedProcess[str]":
    """`python -m raftreg.sim` with these arguments."""
    line = [sys.executable, "-m", "raftreg.sim", *arguments]
    return subprocess.run(
        line, capture_output=True, text=True, check=False, env={**os.environ, "PYTHONHASHSEED": "7"}
    )


@pytest.mark.newest
@pytest.mark.parametrize("profile", PROFILES)
def test_fixed_seeds_of_every_profile_violate_nothing(profile: str) -> None:
    outcomes = [run(seed, of(profile), SECONDS) for seed in SEEDS]
    assert [None] * len(SEEDS) == [outcome.failure for outcome in outcomes]
    assert all(outcome.acknowledged > 0 and outcome.reads > 0 for outcome in outcomes)


@pytest.mark.quick
def test_armed_crash_is_disarmed_by_healing() -> None:
    cluster = Cluster(1, of("crash"))
    harm = DirectedFaultInjector(cluster)
    cluster.trapped = "n1"
    harm.heal()
    assert cluster.trapped is None


@pytest.mark.parametrize("profile", ["mixed", "five", "tails"])
def test_a_seed_replays_exactly(profile: str) -> None:
    first, second, other = run(3, of(profile), 8.0), run(3, of(profile), 8.0), run(4, of(profile), 8.0)
    assert first == second
    assert first.digest != other.digest
    assert max(first.elections, other.elections) > 1


def test_long_runs_violate_nothing() -> None:
    """In seed 2047219498, a duty's write is delayed until the cluster has forgotten the results of that time."""
    told = command("--seed", "2047219479", "--seeds", "20", "--no-shrink")
    assert 0 == told.returncode, told.stdout + told.stderr


def test_command_exits_with_0_without_violations() -> None:
    first, second = (command("--profile", "crash", "--seed", "5", "--seconds", "5") for _ in range(2))
    assert (0, "") == (first.returncode, first.stderr)
    assert "acknowledged operations" in first.stdout
    assert first.stdout.splitlines()[0] == second.stdout.splitlines()[0]


def test_parallel_run_matches_a_single_process() -> None:
    several, one = (
        command("--seeds", "4", "--seconds", "3", "--jobs", jobs).stdout.splitlines() for jobs in ("2", "1")
    )
    assert several[0] == one[0]
    assert several[0].startswith("4 seeds, ")


def test_keep_going_lists_every_failing_seed() -> None:
    told = command(
        "--mutant", "nothing-synced", "--seeds", "2", "--seconds", "5", "--keep-going", "--no-shrink"
    )
    assert 1 == told.returncode
    assert "2 seeds, " in told.stdout
    assert "2 violations" in told.stdout
    assert 2 == told.stdout.count("python -m raftreg.sim --seed")


def test_command_exits_with_1_and_a_shrunk_schedule_on_a_violation() -> None:
    told = command("--mutant", "request-ids-forgotten", "--seeds", "5", "--seconds", "10")
    assert 1 == told.returncode
    for part in ("shrunk from", "schedule:", "again: python -m raftreg.sim --seed"):
        assert part in told.stdout


def test_the_command_line_lists_every_mutant() -> None:
    names = [line.split()[0] for line in command("--list-mutants").stdout.splitlines()]
    assert list(MUTANTS) == names


def test_shrunk_schedule_violates_the_same_rule() -> None:
    failed = next(
        outcome
        for seed in range(5)
        if (outcome := run(seed, of("crash"), 12.0, mutant="request-ids-forgotten")).failure is not None
    )

    def again(faults: object) -> RunOutcome:
        return run(failed.seed, of("crash"), 12.0, mutant="request-ids-forgotten", faults=faults)  # type: ignore[arg-type]  # a list of faults

    short = shrink(failed, again, runs_max=20)
    assert failed.rule == short.rule
    assert len(short.faults) < len(failed.faults)
