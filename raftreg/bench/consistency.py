"""Runs the checks of `raftreg verify` under node failures, and measures stale reads during its failovers."""

from dataclasses import dataclass

from raftreg.bench.stats import Samples
from raftreg.clock import SystemClock
from raftreg.verify.history import RunRecord, Verdict
from raftreg.verify.options import VerifyOptions
from raftreg.verify.run import ProgressCallback, Run, drive, run_checks
from raftreg.verify.staleness import measure
from raftreg.verify.target import VerifyTarget
from raftreg.verify.workloads.registers import Registers

# Terms are polled, so a new one can show shortly after its fault was undone.
POLL_LAG_S = 0.5
# On each node.
STALE_READS_PER_S = 25.0


@dataclass(frozen=True, slots=True)
class ConsistencyResult:
    """`stale` has the ages of the ?stale reads that started during the `failovers` faults that replaced the leader."""

    run: Run
    verdicts: list[Verdict]
    failovers: int
    stale: Samples


async def check(options: VerifyOptions, target: VerifyTarget, tell: ProgressCallback) -> ConsistencyResult:
    """Run a verification. Raises CannotVerify if the cluster does not serve."""
    run = await drive(options, target, SystemClock(), tell)
    windows = failover_windows(run.record)
    (registers,) = (each for each in run.workloads if isinstance(each, Registers))
    stale = registers.reads["stale"]
    failover_reads = [read for read in stale if any(start <= read.invoked_s <= end for start, end in windows)]
    # The other stale reads still help to order the writes.
    ages = measure(registers.changes, registers.reads | {"other": stale, "stale": failover_reads})
    return ConsistencyResult(run, run_checks(run, lambda _: None), len(windows), Samples(ages.ages_s))


def failover_windows(record: RunRecord) -> list[tuple[float, float]]:
    """Return the start and end of each fault during which a leader was elected in a new term."""

    def term(at_s: float) -> int:
        return max((s.term for s in record.samples if s.at_s <= at_s and s.role == "leader"), default=0)

    spans = [(f.since_s, f.until_s or record.ended_s) for f in record.faults if not f.problem]
    return [(start, end) for start, end in spans if term(end + POLL_LAG_S) > term(start)]
