"""Mutation tests: the simulation detects every mutant, and every invariant catches one by itself."""

import inspect
import os
import subprocess
import sys

import pytest

from raftreg.duties.node_health import LivenessDuty
from raftreg.sim.mutants import MUTANTS
from raftreg.sim.patches import Patches
from raftreg.sim.profiles import of
from raftreg.sim.run import run
from raftreg.sim.schedules import SCHEDULES, run_schedule

SEEDS = 60
SECONDS = 20.0
# For each rule: a mutant, and a profile or schedule, that violate it when all other rules are disabled.
RULES = {
    "applied once": ("requests-applied-twice", "crash"),
    "blocking query": ("woken-for-nothing", "calm"),
    "commit durability": ("acks-not-held", "power"),
    "dead holder": ("expiry-postponed-again", "stalling"),
    "dead instance": ("return-revives-instances", "absences"),
    "digests": ("request-ids-forgotten", "crash"),
    "durability": ("single-voter-undurable", "single"),
    "election safety": ("double-votes", "duplicates"),
    "healthy instances": ("cut-off-probes-trusted", "absences"),
    "histories": ("histories-not-in-snapshots", "configuration"),
    "indexes": ("restore-without-bump", "restores"),
    "kept on disk": ("segments-without-preamble", "power"),
    "lag": ("rejection-filter", "long-tail"),
    "elected by a majority": ("learner-votes-counted", "members-three"),
    "leader completeness": ("single-voter-undurable", "single"),
    "linearizability": ("reads-without-quorum", "partition"),
    "mutual exclusion": ("lock-for-everybody", "locks"),
    "needless campaign": ("no-pre-vote", "lasting"),
    "one at a time": ("voters-swapped", "members-three"),
    "one cluster": ("cluster-made-again", "members-one"),
    "overlapping majorities": ("voters-swapped", "swapped-at-once"),
    "overdue": ("waits-without-end", "calm"),
    "own writes": ("minimum-ignored", "partition"),
    "own machine": ("own-machine-stays-healthy", "losses"),
    "probes": ("probes-not-taken-over", "losses"),
    "renewed session": ("pauses-count", "losses"),
    "shares": ("instances-stay-away", "losses"),
    "short absence": ("no-grace-period", "absences"),
    "warned holder": ("holder-not-warned", "losses"),
    "progress": ("hung-disk-leads-on", "hung"),
    "removed node commits": ("leader-writes-itself-out", "members-few"),
    "revocation": ("preconditions-ignored", "tokens"),
    "rollout timer": ("deposed-leader-promotes", "configuration"),
    "set of the log": ("set-not-taken-back", "members-three"),
    "stale blocking read": ("waits-without-making-sure", "partition"),
    "stale read": ("follower-answers-early", "narrow"),
    "state-machine safety": ("commit-cap", "tails"),
    "steps back": ("follower-answers-early", "crash"),
    "truncation": ("matching-tail-truncated", "narrow"),
    "validation": ("rules-index-ignored", "configuration"),
}


@pytest.mark.quick
@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_fits_the_functions_that_it_replaces(name):
    """After a rename or a new parameter, it would change nothing, or raise instead of removing a safeguard."""
    patches = Patches()
    MUTANTS[name].apply(patches)
    assert patches._replacements
    for owner, attribute, replacement in patches._replacements:
        if inspect.isfunction(replacement) and inspect.isfunction(original := getattr(owner, attribute)):
            parameters = inspect.signature(original).parameters.values()
            keywords = {one.name: None for one in parameters if one.kind == one.KEYWORD_ONLY}
            positional = [None for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD]
            inspect.signature(replacement).bind(*positional, **keywords)


@pytest.mark.timeout(900)  # a minute or two of computing, on a machine that others may use too
def test_every_mutant_is_detected() -> None:
    bounds = ["--seeds", str(SEEDS), "--seconds", f"{SECONDS:g}"]
    told = subprocess.run(
        [sys.executable, "-m", "raftreg.sim", "--every-mutant", *bounds],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONHASHSEED": "0"},
    )
    assert (0, "") == (told.returncode, told.stderr), told.stdout
    assert set(MUTANTS) == {line.split()[0] for line in told.stdout.splitlines()[:-1]}


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_catches_a_mutant_on_its_own(rule: str) -> None:
    mutant, profile = RULES[rule]
    only = frozenset({rule})
    if profile in SCHEDULES:
        found = iter([run_schedule(profile, mutant, rules=only).rule])
    else:
        # A dead holder may keep its lock for about as long as a short run lasts.
        seconds = SECONDS if rule == "dead holder" else 12.0
        found = (run(seed, of(profile), seconds, mutant=mutant, rules=only).rule for seed in range(SEEDS))
    assert rule in found


def test_exception_in_a_duty_fails_the_run(monkeypatch) -> None:
    async def step(duty):
        raise KeyError("a bug")

    monkeypatch.setattr(LivenessDuty, "step", step)
    assert "KeyError" == run(1, of("absences"), 1.0).rule
