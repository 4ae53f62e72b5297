"""Runs one simulation from a seed and a profile, and minimizes the faults of a failing one."""

import asyncio
import gc
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import lru_cache

from raftreg import versions
from raftreg.checkers.linearizability import Undecided
from raftreg.checkers.randomness import RandomStreams
from raftreg.checks import prober
from raftreg.consensus import member_calls
from raftreg.consensus.core import snapshot_transfer
from raftreg.consensus.storage import raft_log, segments
from raftreg.consensus.storage.wal import Wal
from raftreg.duties import supervisor
from raftreg.registry import leader_rpc
from raftreg.sim import final_checks
from raftreg.sim.cluster import Cluster
from raftreg.sim.faults import FaultInjector, SimulatedFault, schedule
from raftreg.sim.invariants import Violation
from raftreg.sim.member_checks import watching_members
from raftreg.sim.member_faults import MemberFaultInjector
from raftreg.sim.mutants import MUTANTS
from raftreg.sim.patches import Patches
from raftreg.sim.probe import watching
from raftreg.sim.profiles import Profile
from raftreg.state import machine
from raftreg.state.wire import decode_request

HEALING_S = 4.0  # recovery time after the faults end; scaled by the profile's timing
SETTLING_S = 6.0
ORDER_S = 15.0  # further time for the operator to repair the membership; scaled likewise
SEGMENT_BYTES = 4 << 10
ALLOCATE_BYTES = 2 << 10
CHUNK_BYTES = 2 << 10
WINDOW_BYTES = 8 << 10
SLICE_ENTRIES = 6
SLICE_BYTES = 512
DECODED = 1024  # how many decoded requests are cached


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """The outcome of a run. `failure` is the violation, or None."""

    seed: int
    profile: str
    seconds: float
    faults: tuple[SimulatedFault, ...]
    failure: str | None
    rule: str | None
    acknowledged: int
    reads: int
    elections: int
    snapshots_loaded: int
    events: int
    digest: int
    asked_s: float = 0.0
    at_s: float = 0.0
    changes: int = 0  # committed configurations after the first
    disks: int = 0  # how many disks were replaced
    told: tuple[tuple[str, int], ...] = ()  # each response that the operator got, with its count
    story: tuple[str, ...] = field(default=(), repr=False)


def run(
    seed: int,
    profile: Profile,
    seconds: float,
    *,
    mutant: str | None = None,
    faults: Sequence[SimulatedFault] | None = None,
    rules: frozenset[str] | None = None,
) -> RunOutcome:
    """Run a cluster with faults for `seconds`, end the faults, and run the final checks.

    `faults` overrides the seed's schedule. `rules` limits checking to the named invariants.
    """
    chosen = schedule(profile, RandomStreams(seed).stream("faults"), seconds) if faults is None else faults
    cluster = Cluster(seed, profile, rules)
    patches = small_sizes()
    if not profile.fleet:
        # Without the duties the feature level stays low, and the nodes would never compare their histories.
        patches.put(versions, "HISTORIES", versions.LEVEL_MIN)
    _fail_on_logged_exceptions(cluster, patches)
    if mutant is not None:
        MUTANTS[mutant].apply(patches)
    with quietly(), patches, watching(cluster.checks, cluster.monotonic), ExitStack() as stack:
        if profile.membership is not None:
            stack.enter_context(watching_members(cluster.member_checks))
        failure = _simulate(cluster, list(chosen), seconds)
        cluster.loop.drop_everything()
    return RunOutcome(
        seed,
        profile.name,
        cluster.loop.now,
        tuple(chosen),
        None if failure is None else f"{type(failure).__name__}: {failure}",
        None if failure is None else getattr(failure, "rule", type(failure).__name__),
        cluster.acknowledged,
        cluster.reads,
        cluster.checks.elections,
        cluster.checks.loads,
        cluster.loop.events,
        hash((cluster.network.trace, cluster.loop.events, cluster.acknowledged, cluster.reads)),
        seconds,
        cluster.loop.now,
        max(0, len(cluster.member_checks.committed) - 1),
        sum(len(host.removed_disks) for host in cluster.hosts.values()),
        tuple(sorted(cluster.operator.told.items())),
        tuple(cluster.story),
    )


@contextmanager
def quietly() -> Iterator[None]:
    """Within the context, turn off logging and the garbage collector."""
    gc_was_enabled = gc.isenabled()
    level = logging.root.manager.disable
    gc.disable()
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(level)
        if gc_was_enabled:
            gc.enable()


def _fail_on_logged_exceptions(cluster: Cluster, patches: Patches) -> None:
    """A real node logs a bug in a duty, a probe or a message handler, and carries on. Here it ends the run."""

    def fail(*message: object) -> None:
        cluster.loop.call_exception_handler({"exception": sys.exception()})

    for log in (supervisor.log, prober.log, leader_rpc.log, member_calls.log):
        patches.put(log, "exception", fail)


def small_sizes() -> Patches:
    """Return patches that shrink size limits, so that a short run rolls segments and chunks snapshots."""
    patches = Patches()
    defaults = {**(Wal.__init__.__kwdefaults__ or {}), "segment_bytes": SEGMENT_BYTES}
    patches.put(Wal.__init__, "__kwdefaults__", defaults)
    patches.put(segments, "ALLOCATE_BYTES", ALLOCATE_BYTES)
    patches.put(snapshot_transfer, "CHUNK_BYTES", CHUNK_BYTES)
    patches.put(raft_log, "SLICE_ENTRIES", SLICE_ENTRIES)
    patches.put(raft_log, "SLICE_BYTES", SLICE_BYTES)
    patches.put(snapshot_transfer, "WINDOW_BYTES", WINDOW_BYTES)
    # For speed: all hosts decode the same bytes, and no code lists the tasks of asyncio.
    patches.put(machine, "decode_request", lru_cache(DECODED)(decode_request))
    if registry := getattr(asyncio.tasks, "_all_tasks", None):  # asyncio's own, up to Python 3.11
        patches.put(registry, "add", bool)
    return patches


def _simulate(cluster: Cluster, faults: list[SimulatedFault], seconds: float) -> BaseException | None:
    loop = cluster.loop
    injector = MemberFaultInjector(cluster)
    cluster.begin()
    for fault in faults:
        loop.at(fault.at_s, loop.world, _inject, cluster, injector, fault)
    loop.run_until(seconds)
    try:
        if loop.failure is None:
            _heal(cluster, injector)
            loop.run_until(loop.now + HEALING_S * cluster.profile.timing)
        if loop.failure is None:
            _repair_membership(cluster)
            final_checks.check_led(cluster)
            loop.run_until(loop.now + 2.0)
            cluster.busy = False
            loop.run_until(loop.now + SETTLING_S)
        if loop.failure is None:
            final_checks.check_end(cluster)
    except (Violation, Undecided) as failure:
        loop.fail(failure)
    return loop.failure


def _repair_membership(cluster: Cluster) -> None:
    """Give the operator the time to repair the configuration, if the members change."""
    end = cluster.loop.now + ORDER_S * cluster.profile.timing
    while cluster.profile.membership is not None and not cluster.operator.done():
        if cluster.loop.now > end or cluster.loop.failure is not None:
            break
        cluster.loop.run_until(cluster.loop.now + 0.5)


def _inject(cluster: Cluster, injector: FaultInjector, fault: SimulatedFault) -> None:
    cluster.log("", f"fault: {fault}")
    injector.do(fault)


def _heal(cluster: Cluster, injector: FaultInjector) -> None:
    cluster.log("", "healing")
    injector.heal()
    cluster.network.mend_all()
    now = cluster.loop.now
    for host in cluster.hosts.values():
        host.mend_disk()
        host.disk_latency.slow_until = 0.0
        cluster.loop.at(max(now, host.process.paused_until) + 0.01, cluster.loop.world, host.start)
    if cluster.profile.membership is not None:
        cluster.operator.heal()
    longest = max(host.process.paused_until for host in cluster.hosts.values())
    if longest > now:
        cluster.loop.run_until(longest)


# --- Minimization: removes faults while the run still violates the same invariant
#
# This is delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002). Each
# component has its own random stream, so the remaining faults happen as before unless they depended on a removed one.

RUNS_MAX = 60


def shrink(
    failed: RunOutcome, again: Callable[[list[SimulatedFault]], RunOutcome], runs_max: int = RUNS_MAX
) -> RunOutcome:
    """Return the failing outcome with the fewest faults that was found. `again` runs the seed with other faults."""
    best = failed
    left = runs_max
    happened = [fault for fault in failed.faults if fault.at_s <= failed.at_s]
    chunks = 1
    while happened and left > 0:
        size = max(1, len(happened) // chunks)
        for start in range(0, len(happened), size):
            candidate = happened[:start] + happened[start + size :]
            left -= 1
            outcome = again(candidate)
            if outcome.rule == failed.rule:
                best = outcome
                happened = [fault for fault in candidate if fault.at_s <= outcome.at_s]
                chunks = max(1, chunks - 1)
                break
            if left <= 0:
                break
        else:
            if size == 1:
                break
            chunks = min(len(happened), chunks * 2)
    return best
