"""Runs the parts of the benchmark. A step that fails is recorded as a problem, and the others continue."""

import asyncio
import itertools
import signal
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftreg import __version__
from raftreg.bench import consistency, election, impact, machine, replication
from raftreg.bench.catalog import PopulatedCluster
from raftreg.bench.cluster import BenchCluster
from raftreg.bench.load import expect_ok
from raftreg.checkers.randomness import RandomStreams
from raftreg.clock import SystemClock, stopwatch
from raftreg.errors import RaftregError
from raftreg.tls.client import ClientTls
from raftreg.verify.client import NotSent, SharedRun
from raftreg.verify.history import RunRecord, VerdictKind
from raftreg.verify.local_cluster import FREQUENT_SNAPSHOTS, LocalCluster
from raftreg.verify.options import ALL_WORKLOADS, WORKLOADS, CannotVerify, VerifyOptions
from raftreg.verify.remote_cluster import Remote
from raftreg.verify.run import NAME_OF_RUNS, RunProgress, product_of, require_write_access, wait_until_served
from raftreg.verify.target import VerifyTarget

PARTS = ("election", "replication", "consistency", "impact")
LOAD_PARTS = ("replication", "consistency")
ROUNDS = 10
# In a default run, no round starts later than this plus the load time, so that a slow machine finishes in 3 minutes.
BUDGET_S = 120.0
ROUND_S = 1.3
IMPACT_S = 55.0
FAILURES_IN_A_ROW = 2
BUSY_CORES = 0.5
CLEANUP_S = 15.0
# Two phases for each closed-loop case, and about eight rates.
LOAD_STEPS = 2 * len(replication.CASES) + 8
SHORT_STEP_S = 0.5

ShowProgress = Callable[[float, str, str], None]
"""Gets the finished share of the run, the current part, and the current step."""


@dataclass(frozen=True, slots=True)
class BenchOptions:
    """The options of one run. Without `remote`, each part starts its own cluster; with it, "impact" is left out."""

    parts: tuple[str, ...] = PARTS
    nodes: int = 3
    rounds: int | None = None
    seconds: float = 20.0
    seed: int = 1
    timing: str = "lan"
    delay_s: float = 0.0
    data: Path | None = None
    remote: Remote | None = None
    token: str = field(default="", repr=False)
    tls: ClientTls | None = None
    # Registered in each cluster that the benchmark starts.
    instances: int = 0

    def __post_init__(self) -> None:
        # Remote nodes could not probe the instances, which listen on loopback.
        if self.remote is not None:
            object.__setattr__(self, "parts", tuple(part for part in self.parts if part != "impact"))

    @property
    def step_s(self) -> float:
        """The duration of each replication step. With a delay, the steady state takes many round trips."""
        return max(self.seconds / LOAD_STEPS, 50 * self.delay_s)


@dataclass(slots=True)
class BenchResults:
    """Everything that a run measured. `problems` are steps that failed; `warnings` qualify the numbers."""

    options: BenchOptions
    product: str
    started: float
    machine: dict[str, str]
    seconds: float = 0.0
    failovers: list[election.Failover] = field(default_factory=list)
    failed_rounds: Counter[str] = field(default_factory=Counter)
    writes: list[replication.WriteLatency] = field(default_factory=list)
    rates: list[replication.RateStep] = field(default_factory=list)
    checked: consistency.ConsistencyResult | None = None
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    is_interrupted: bool = False
    impacts: list[impact.FaultImpact] = field(default_factory=list)

    @property
    def has_violation(self) -> bool:
        """Whether a consistency check failed."""
        return self.checked is not None and any(v.outcome is VerdictKind.FAIL for v in self.checked.verdicts)

    @property
    def missing(self) -> list[str]:
        """The requested parts without any result."""
        found = {
            "election": self.failovers,
            "replication": self.writes,
            "consistency": self.checked,
            "impact": self.impacts,
        }
        return [part for part in self.options.parts if not found[part]]


def bench(options: BenchOptions, show: ShowProgress) -> BenchResults:
    """Run the benchmark. After a signal it cleans up and returns the results so far.

    Raises CannotVerify if an existing cluster does not serve.
    """
    try:
        from uvloop import new_event_loop
    except ImportError:
        from asyncio import new_event_loop  # type: ignore[assignment]

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.get_loop().set_exception_handler(_log_loop_error)
        return runner.run(_Runner(options, show).run())


def _log_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error, except uvloop's tracebacks for a TLS handshake that ends after its request was cancelled."""
    message = context["message"]
    error = context.get("exception")
    completed = "SSL" in message and "the handler is closed" in str(error)
    failed = message.startswith("Future exception") and isinstance(error, ConnectionError)
    if not (completed or failed):
        loop.default_exception_handler(context)


class _Runner:
    def __init__(self, options: BenchOptions, show: ShowProgress) -> None:
        self._options = options
        self._show = show
        self._clock = SystemClock()
        self._results = BenchResults(
            options, f"raftreg {__version__}", self._clock.wall(), machine.describe()
        )
        self._began = stopwatch()
        expected = dict.fromkeys(LOAD_PARTS, options.seconds + 6) | {"impact": IMPACT_S}
        expected["election"] = (options.rounds or ROUNDS) * len(election.FAULTS) * ROUND_S
        # The election part comes last, because it can use whatever time is left.
        self._expected = {part: seconds for part, seconds in expected.items() if part in options.parts}
        self._part = ""
        self._done_s = 0.0

    async def run(self) -> BenchResults:
        results = self._results
        work = asyncio.create_task(self._parts())

        def interrupt() -> None:
            # A second signal must not abort the cleanup.
            if not results.is_interrupted:
                results.is_interrupted = True
                work.cancel()

        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, interrupt)
        with suppress(asyncio.CancelledError):
            await work
        results.seconds = stopwatch() - self._began
        return results

    async def _parts(self) -> None:
        await self._inspect()
        steps = {
            "election": self._election,
            "replication": self._replication,
            "consistency": self._consistency,
            "impact": self._impact,
        }
        busiest = 0.0
        try:
            for part, expected_s in self._expected.items():
                self._part = part
                self._progress(0.0, "starting")
                busiest = max(busiest, await machine.busy_cores())
                with self._attempt(part):
                    await steps[part]()
                self._done_s += expected_s
        finally:
            if busiest >= BUSY_CORES:
                busy = f"other processes kept {busiest:.1f} CPU cores busy"
                self._results.warnings.append(f"{busy}, which inflates latency")

    async def _inspect(self) -> None:
        """Find out what is measured: the product of an existing cluster, or the disk for a new one."""
        options = self._options
        results = self._results
        if options.remote is None:
            kind = results.machine["file system"] = machine.file_system(
                options.data or Path(tempfile.gettempdir())
            )
            if kind in ("tmpfs", "ramfs"):
                results.warnings.append(
                    f"the data is on {kind}, where fsync is free: pass --data DIR on a disk"
                )
            return
        world = SharedRun(options.remote.nodes, self._clock, RunRecord(), 3.0, "", options.token, options.tls)
        if absent := await wait_until_served(world, options.remote, may_be_absent=True):
            raise CannotVerify(f"{'; '.join(absent.values())}: every node in --http must be up")
        results.product = await product_of(world)
        await require_write_access(world)

    def _progress(self, share: float, step: str) -> None:
        done_s = self._done_s + min(share, 1.0) * self._expected[self._part]
        self._show(done_s / sum(self._expected.values()), self._part, step)

    @contextmanager
    def _attempt(self, step: str) -> Iterator[None]:
        """Record the failure of a step in one line, so that it cannot discard the other results."""
        try:
            yield
        except Exception as error:
            reason = str(error) if isinstance(error, RaftregError) else repr(error)
            # The last log lines of a crashed node can include its traceback.
            self._results.problems.append(f"{step}: {reason.partition(' | Traceback')[0]}")

    def _target(self, *flags: str, proxied: bool = True) -> VerifyTarget:
        options = self._options
        if options.remote is not None:
            return options.remote
        ports = RandomStreams(options.seed).stream(self._clock.uuid())
        flags = ("--timing", options.timing, *flags)
        if options.instances:
            return PopulatedCluster(
                options.nodes,
                ports,
                options.data,
                flags=flags,
                proxied=proxied,
                instances=options.instances,
                show=lambda step: self._progress(0.0, step),
            )
        return LocalCluster(options.nodes, ports, options.data, flags=flags, proxied=proxied)

    @asynccontextmanager
    async def _cluster(self, *, proxied: bool) -> AsyncIterator[BenchCluster]:
        target = self._target(proxied=proxied)
        options = self._options
        prefix = f"{NAME_OF_RUNS}/bench-{self._clock.uuid()[:8]}"
        cluster = BenchCluster(target, prefix, options.token, options.tls)
        try:
            await target.open()
            await cluster.settle()
            yield cluster
        finally:
            if options.remote is not None:
                with self._attempt(f"deleting the keys under {prefix}/"):
                    await _delete_keys(cluster)
            await target.close()

    async def _election(self) -> None:
        options = self._options
        warn = self._results.warnings.append
        rounds = options.rounds or ROUNDS
        order = RandomStreams(options.seed).stream("elections")
        has_deadline = not (options.rounds or options.remote or options.instances)
        deadline = (
            self._began + BUDGET_S + options.seconds * sum(part in LOAD_PARTS for part in options.parts)
        )
        async with self._cluster(proxied=True) as cluster:
            faults = [name for name, needs in election.FAULTS.items() if needs in cluster.target.abilities]
            if unsupported := [name for name in election.FAULTS if name not in faults]:
                warn(f"the fault driver does not support {', '.join(unsupported)}")
            # The faults alternate, so that a change in the machine's load affects all of them alike.
            plan = [(n, fault) for n in range(1, rounds + 1) for fault in order.sample(faults, len(faults))]
            failures = dict.fromkeys(faults, 0)
            for done, (number, fault) in enumerate(plan):
                if has_deadline and number > 1 and stopwatch() > deadline:
                    warn(f"only {done} of {len(plan)} election rounds fit in the time; --rounds runs all")
                    return
                if failures[fault] < FAILURES_IN_A_ROW:
                    self._progress(done / len(plan), f"{fault}, round {number} of {rounds}")
                    failures[fault] = 0 if await self._round(cluster, fault, number) else failures[fault] + 1
                    if failures[fault] == FAILURES_IN_A_ROW and number < rounds:
                        warn(f"skipped the other {fault} rounds after {FAILURES_IN_A_ROW} failures in a row")

    async def _round(self, cluster: BenchCluster, fault: str, number: int) -> bool:
        with self._attempt(f"election, {fault} round {number}"):
            self._results.failovers.append(await election.failover(cluster, fault))
            return True
        self._results.failed_rounds[fault] += 1
        if self._options.remote is None:
            # A node may have crashed. Starting one that runs does nothing.
            for node in cluster.nodes:
                await cluster.target.act("start", node)
        return False

    async def _replication(self) -> None:
        options = self._options
        results = self._results
        seconds = options.step_s
        async with self._cluster(proxied=bool(options.delay_s)) as cluster:
            if options.delay_s:
                await cluster.target.slow(list(itertools.permutations(cluster.nodes, 2)), options.delay_s)
            # Large values come last, because their compaction would disturb the other steps.
            small = [case for case in replication.CASES if case[1] == replication.SMALL]
            await self._closed_loops(cluster, small, seconds)
            for rate in replication.RATES:
                self._progress(
                    (2 * len(small) + min(8, len(results.rates))) / LOAD_STEPS, f"{rate:,} writes/s"
                )
                with self._attempt(f"replication, {rate:,} writes/s"):
                    results.rates.append(await replication.rate_step(cluster, rate, seconds))
                if replication.is_saturated(results.rates, rate):
                    break
            await self._closed_loops(cluster, replication.CASES[len(small) :], seconds)
        if seconds < SHORT_STEP_S:
            results.warnings.append(
                f"each replication step ran for only {seconds:.2g} s, so its numbers are rough: raise --seconds"
            )
        loads = [each.load for each in results.writes] + [each.load for each in results.rates]
        for load in (each for each in loads if each.errors):
            results.problems.append(
                f"replication: {len(load.errors):,} writes failed, first: {load.errors[0]}"
            )

    async def _closed_loops(
        self, cluster: BenchCluster, cases: list[tuple[int, int]], seconds: float
    ) -> None:
        results = self._results
        for clients, size in cases:
            name = replication.case_name(clients, size)
            self._progress((2 * len(results.writes) + min(8, len(results.rates))) / LOAD_STEPS, name)
            with self._attempt(f"replication, {name}"):
                results.writes.append(await replication.write_latency(cluster, clients, size, seconds))

    async def _consistency(self) -> None:
        options = self._options
        target = self._target(*FREQUENT_SNAPSHOTS)
        verify_options = VerifyOptions(
            options.seconds,
            options.seed,
            options.nodes,
            urls=dict(target.nodes) if options.remote else {},
            faults=tuple(election.FAULTS) if target.abilities else (),
            workloads=WORKLOADS if options.remote else ALL_WORKLOADS,
            waits_for_recovery=True,
            stale_rate=consistency.STALE_READS_PER_S,
            token=options.token,
            tls=options.tls,
        )

        def tell(progress: RunProgress) -> None:
            if progress.share is not None:
                self._progress(progress.share, f"{progress.calls:,} operations  {progress.fault}")

        self._results.checked = await consistency.check(verify_options, target, tell)

    async def _impact(self) -> None:
        """A fault from which the cluster does not recover ends the part, because it would distort the next ones."""
        async with self._cluster(proxied=True) as cluster, (fleet := impact.ClientFleet(cluster)).started():
            for done, fault in enumerate(impact.FAULTS):
                self._progress(
                    done / len(impact.FAULTS), "no fault" if fault == "none" else fault.replace("_", " ")
                )
                self._results.impacts.append(await fleet.measure(fault))


async def _delete_keys(cluster: BenchCluster) -> None:
    """Delete the keys of a run from an existing cluster, through every node, because each may have queued writes."""
    path = f"/v1/kv/{cluster.prefix}/?recurse"
    async with asyncio.timeout(CLEANUP_S):
        for node in cluster.nodes:
            while True:
                with suppress(NotSent):
                    expect_ok(await cluster.on(node, lambda connection: connection.request("DELETE", path)))
                    break
                # The node is still restarting after the last fault.
                await asyncio.sleep(0.1)
