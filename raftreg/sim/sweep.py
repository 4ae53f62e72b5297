"""Runs many seeds, in this process or in several, and adds up their outcomes."""

import gc
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field, replace

from raftreg.sim.disasters import DISASTERS, run_disaster
from raftreg.sim.mutants import MUTANTS
from raftreg.sim.profiles import GROUPS, of
from raftreg.sim.run import RunOutcome, run
from raftreg.sim.schedules import SCHEDULES, run_schedule

ALL = "all"  # the group of all profiles
AHEAD = 4  # how many runs are queued for each process


@dataclass(frozen=True, slots=True)
class SweepPlan:
    """The parameters of a sweep. `profile` names a profile, a schedule, a disaster, or a group of profiles.

    With ALL, a mutant runs with its own profile.
    """

    profile: str
    seconds: float
    mutant: str | None = None

    def profile_of(self, seed: int) -> str:
        """Return the name of the profile or schedule for a seed."""
        if self.mutant is not None and self.profile == ALL:
            return MUTANTS[self.mutant].profile
        group = GROUPS.get(self.profile, (self.profile,))
        return group[seed % len(group)]

    def run(self, seed: int) -> RunOutcome:
        name = self.profile_of(seed)
        if name in SCHEDULES:
            outcome = run_schedule(name, self.mutant, seed)
        elif name in DISASTERS:
            outcome = run_disaster(name, self.mutant, seed)
        else:
            outcome = run(seed, of(name), self.seconds, mutant=self.mutant)
        gc.collect()
        return outcome


@dataclass(slots=True)
class Sum:
    """The totals of the runs so far."""

    seeds: int = 0
    simulated_s: float = 0.0
    acknowledged: int = 0
    reads: int = 0
    elections: int = 0
    changes: int = 0
    disks: int = 0
    failed: list[RunOutcome] = field(default_factory=list)

    def add(self, outcome: RunOutcome) -> None:
        self.seeds += 1
        self.simulated_s += outcome.seconds
        self.acknowledged += outcome.acknowledged
        self.reads += outcome.reads
        self.elections += outcome.elections
        self.changes += outcome.changes
        self.disks += outcome.disks
        if outcome.failure is not None:
            self.failed.append(outcome)

    def __str__(self) -> str:
        counts = f"{self.acknowledged} acknowledged operations, {self.reads} checked reads, {self.elections} elections"
        if self.changes:
            counts += f", {self.changes} changes of members, {self.disks} other disks"
        return f"{self.seeds} seeds, {self.simulated_s / 3600:.2f} simulated hours; {counts}"


def sweep(plan: SweepPlan, seeds: range, jobs: int = 1) -> Iterator[RunOutcome]:
    """Yield the outcomes as they come, from `jobs` processes. One job runs in this process."""
    gc.collect()
    gc.freeze()  # Objects from before the first run are not garbage, so collections can skip them.
    if jobs == 1:
        yield from map(plan.run, seeds)
        return
    pool = ProcessPoolExecutor(jobs)
    pending = set[Future[RunOutcome]]()
    try:
        for seed in seeds:
            pending.add(pool.submit(_run_seed, plan, seed))
            if len(pending) >= AHEAD * jobs:
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                yield from (future.result() for future in done)
        yield from (future.result() for future in pending)
    finally:
        pool.shutdown(cancel_futures=True)


def _run_seed(plan: SweepPlan, seed: int) -> RunOutcome:
    """Run one seed in a worker process. Omit the faults and the trace if it passed."""
    outcome = plan.run(seed)
    return outcome if outcome.failure is not None else replace(outcome, faults=(), story=())
