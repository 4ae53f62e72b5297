"""Runs a verification from options to verdict, for the command line and for tests."""

import asyncio
import json
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from raftreg.checkers import monotonic
from raftreg.checkers.history import ObservedRead, Operation
from raftreg.checkers.randomness import RandomStreams, Stream
from raftreg.clock import Clock, SystemClock
from raftreg.verify.client import REFUSED, NodeConnection, NoResponse, NotSent, RecordingClient, SharedRun
from raftreg.verify.history import RunRecord, Verdict, empty, failed, passed
from raftreg.verify.local_cluster import LocalCluster
from raftreg.verify.nemesis import FaultStage, Monitor, Nemesis
from raftreg.verify.options import CannotVerify, VerifyOptions
from raftreg.verify.staleness import Staleness
from raftreg.verify.target import VerifyTarget
from raftreg.verify.workloads import BY_NAME, Workload
from raftreg.verify.workloads.registers import Registers

# --- Convergence of the replicas at the end

CHECK = "cluster: all nodes hold the same"
POLL_S = 0.2


async def compare(world: SharedRun, caller: RecordingClient, copies: Sequence[str], timeout_s: float) -> None:
    """Poll each node's local state until all agree or the timeout expires, and record the result.

    `copies` are API paths to compare in addition to the run's keys.
    """
    paths = [f"/v1/kv/{world.prefix}/?recurse&stale", *copies]
    give_up = world.clock.now() + timeout_s
    record = world.record
    while True:
        dumps = await _dumps(world, caller, paths)
        missing = sorted(set(world.nodes) - set(dumps))
        record.dumps = dumps
        record.dumps_problem = f"{', '.join(missing)} did not respond" if missing else ""
        equal = all(dump == next(iter(dumps.values())) for dump in dumps.values())
        if (equal and not missing) or world.clock.now() > give_up:
            return
        await asyncio.sleep(POLL_S)


async def _dumps(
    world: SharedRun, caller: RecordingClient, paths: Sequence[str]
) -> dict[str, dict[str, str]]:
    """Return the local state of each node that responded to every request."""
    dumps: dict[str, dict[str, str]] = {}
    for node in world.nodes:
        dump: dict[str, str] = {}
        for path in paths:
            reply = await caller.read(path, node)
            if reply.answer is None:
                break
            if reply.answer.status == 200:
                dump |= _rows_by_name(json.loads(reply.answer.body))
        else:
            dumps[node] = dump
    return dumps


def _rows_by_name(document: Any) -> dict[str, str]:
    """Return the rows of a response, serialized and keyed by a unique name."""
    if isinstance(document, dict):
        return {"state": f"{document.get('StateIndex')} {document.get('StateDigest')}"}
    names = (row.get("Key") or f"check {row.get('CheckID')} of {row.get('Node')}" for row in document)
    return {name: json.dumps(row, sort_keys=True) for name, row in zip(names, document, strict=True)}


def convergence_verdict(record: RunRecord) -> Verdict:
    """Pass if all replicas are equal; otherwise report the first differing key with each node's value."""
    dumps = record.dumps
    if record.dumps_problem or not dumps:
        return empty(CHECK, record.dumps_problem or "no node was queried")
    names = set().union(*dumps.values())
    different = sorted(name for name in names if len({dump.get(name) for dump in dumps.values()}) > 1)
    if not different:
        return passed(CHECK, f"{len(names):,} keys and checks are equal on {len(dumps)} nodes")
    name = different[0]
    proof = [
        Operation(number, f"held by {node}", name, None, dump.get(name), record.ended_s, record.ended_s, True)
        for number, (node, dump) in enumerate(dumps.items())
    ]
    return failed(CHECK, f"{len(different)} of {len(names):,} differ, first: {name}", proof)


# --- Readiness before the run

START_TIMEOUT_S = 60.0
ABSENT_S = 3.0  # a node of an existing cluster counts as down after this long without a connection
PATIENT_S = 15.0  # longer than a node's own timeout for a read
READY_POLL_S = 0.1
NOBODY = "nothing listens at"
UNREACHED = "cannot connect to"
TOKEN_NEEDED = "set RAFTREG_HTTP_TOKEN, or pass --token-file FILE"
POLICY_NEEDED = "give the token the policy that docs/acl.md lists for verify and bench"
PROBE = "/v1/kv/raftreg-verify?consistent"


async def wait_until_served(world: SharedRun, target: VerifyTarget, *, may_be_absent: bool) -> dict[str, str]:
    """Wait until every node serves a consistent read. Return the nodes that are down, with the reason.

    With `may_be_absent`, some nodes may be down. Raises CannotVerify if all are, or if a reachable node never becomes
    ready.
    """
    tasks = [asyncio.create_task(_why_absent(world, target, node, may_be_absent)) for node in world.nodes]
    try:
        found = await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    absent = {node: why for node, why in zip(world.nodes, found, strict=True) if why}
    if len(absent) == len(found):
        if all("certificate" in why for why in found):
            raise CannotVerify(found[0])
        raise CannotVerify(
            f"{'; '.join(absent.values())}: is a node running there? Omit --http to start a temporary cluster"
        )
    return absent


async def _why_absent(world: SharedRun, target: VerifyTarget, node: str, may_be_absent: bool) -> str:
    """Return why the node is down, or "" once it is ready."""
    address = world.nodes[node]
    clock = world.clock
    began = clock.now()
    connection = world.connect(node, PATIENT_S)
    is_present = not may_be_absent
    message = ""
    try:
        while clock.now() < began + START_TIMEOUT_S:
            try:
                response = await connection.request("GET", PROBE)
            except NotSent as error:
                message = error.why
                if not is_present and clock.now() > began + ABSENT_S:
                    return f"{NOBODY if message == REFUSED else UNREACHED} {address.url} ({message})"
            except NoResponse as error:
                is_present = True
                message = str(error)
            else:
                if response.status in (200, 404):
                    return ""
                if response.status == 403:
                    raise CannotVerify(
                        f"{address.url} rejected the request: {response.text[:200]}; {TOKEN_NEEDED}"
                    )
                is_present = True
                message = f"it returns {response.status}: {response.text[:200]}"
            if dead := target.deaths():
                raise CannotVerify(dead[0])
            await asyncio.sleep(READY_POLL_S)
    finally:
        connection.close()
    raise CannotVerify(f"{node} at {address.url} does not serve within {START_TIMEOUT_S:g} s: {message}")


async def serves(connection: NodeConnection) -> bool:
    try:
        response = await connection.request("GET", PROBE)
    except (NotSent, NoResponse):
        return False
    return response.status in (200, 404)


async def require_write_access(world: SharedRun) -> None:
    """Raise CannotVerify if the token may not write keys, which would look like a cluster that never recovers."""
    connection = world.connect(next(iter(world.nodes)), PATIENT_S)
    # Only a denial matters here: the checks report a cluster that does not respond.
    with closing(connection), suppress(NotSent, NoResponse):
        if (await connection.request("DELETE", f"/v1/kv/{NAME_OF_RUNS}/unused")).status == 403:
            raise CannotVerify(f"the token may not write keys under {NAME_OF_RUNS}/: {POLICY_NEEDED}")


async def product_of(world: SharedRun) -> str:
    """Return the cluster's product name and version, and set `is_raftreg`.

    Raises CannotVerify if it does not speak Consul's API.
    """
    node, address = next(iter(world.nodes.items()))
    connection = world.connect(node, PATIENT_S)
    try:
        response = await connection.request("GET", "/v1/raftreg/status")
        world.is_raftreg = response.status == 200
        if world.is_raftreg:
            return f"raftreg {json.loads(response.body).get('Version', '')}".strip()
        response = await connection.request("GET", "/v1/agent/self")
        agent = json.loads(response.body) if response.status == 200 else {}
        version = agent.get("Config", {}).get("Version")
        leader = await connection.request("GET", "/v1/status/leader")
    except (NotSent, NoResponse) as error:
        raise CannotVerify(f"{error}: the node stopped responding") from None
    except ValueError:
        raise CannotVerify(f"{node} at {address.url} does not speak Consul's API") from None
    finally:
        connection.close()
    if leader.status == 404:
        raise CannotVerify(f"{node} at {address.url} does not speak Consul's API")
    return f"Consul {version}" if version else "a cluster that speaks Consul's API"


# --- The run: startup, load and faults, recovery, final reads, replica comparison

RECOVERY_TIMEOUT_S = 60.0
PROGRESS_S = 0.5
DIGEST = "/v1/raftreg/status?digest"
NAME_OF_RUNS = "raftreg-verify"


@dataclass(slots=True)
class Run:
    """The results of a run.

    `recovered_s` is the time from the end of the load until every node served requests, or None on a timeout. `absent`
    maps the nodes that were unreachable at the start, and took no part, to the reason.
    """

    options: VerifyOptions
    record: RunRecord
    workloads: list[Workload]
    nodes: tuple[str, ...]
    product: str = ""
    recovered_s: float | None = None
    left_out: tuple[str, ...] = field(default=())  # requested fault kinds that the target does not support
    absent: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RunProgress:
    """A progress report. `share` runs from 0 to 1 during the load, and is None in other stages."""

    stage: str
    share: float | None = None
    calls: int = 0
    unknown: int = 0
    leader: str | None = None
    fault: str = ""


ProgressCallback = Callable[[RunProgress], None]


async def drive(options: VerifyOptions, target: VerifyTarget, clock: Clock, tell: ProgressCallback) -> Run:
    """Run the whole verification, and always close the target.

    Raises CannotVerify if the cluster cannot be verified.
    """
    try:
        tell(RunProgress("starting" if not options.urls else "connecting to the cluster"))
        await target.open()
        record = RunRecord()
        prefix = f"{NAME_OF_RUNS}/{clock.uuid()[:8]}"
        world = SharedRun(target.nodes, clock, record, options.timeout_s, prefix, options.token, options.tls)
        world.is_own = not options.urls
        absent = await wait_until_served(world, target, may_be_absent=bool(options.urls))
        world.nodes = {node: address for node, address in world.nodes.items() if node not in absent}
        product = await product_of(world)
        if options.urls:
            await require_write_access(world)
        workloads = [BY_NAME[name](world) for name in options.workloads]
        run = Run(options, record, workloads, tuple(world.nodes), product, absent=absent)
        await _Driver(run, target, world, tell).run()
        return run
    finally:
        await target.close()


class _Driver:
    """Runs the stages of a verification on a cluster that is ready."""

    def __init__(self, run: Run, target: VerifyTarget, world: SharedRun, tell: ProgressCallback) -> None:
        self._run = run
        self._target = target
        self._world = world
        self._report = tell
        self._options = run.options
        self._clock = world.clock
        self._record = run.record
        self._rng = RandomStreams(run.options.seed)
        self._monitor = Monitor(world, target)
        self._is_over = False
        self._fault = ""

    async def run(self) -> None:
        async with aclosing(_SetupClient(self._world, self._rng.stream("patient"))) as setup_client:
            for workload in self._run.workloads:
                await workload.prepare(setup_client.caller)
            await self._monitor.look()
            monitoring = asyncio.create_task(self._monitor.run())
            try:
                await self._load(monitoring)
                await self._recover()
            except asyncio.CancelledError:
                if self._options.urls and not self._options.keep:
                    cleanup = asyncio.create_task(self._clean_up(setup_client.caller))
                    await asyncio.wait([cleanup], timeout=PATIENT_S)
                raise
            finally:
                monitoring.cancel()
                with suppress(asyncio.CancelledError):
                    await monitoring
            self._report(RunProgress("final reads", calls=len(self._record.calls)))
            for workload in self._ready():
                await workload.finish(setup_client.caller)
            self._report(RunProgress("comparing the nodes", calls=len(self._record.calls)))
            copies = [path for workload in self._ready() for path in workload.copies()]
            if self._world.is_raftreg and not self._options.urls:
                copies.append(DIGEST)  # The digest never settles in a cluster that has other clients.
            await compare(self._world, setup_client.caller, copies, self._options.settle_s)
            if self._options.urls and not self._options.keep:
                await self._clean_up(setup_client.caller)

    def _ready(self) -> list[Workload]:
        return [workload for workload in self._run.workloads if not workload.missing]

    async def _load(self, monitoring: "asyncio.Task[None]") -> None:
        """Run clients and faults for the requested time."""
        stage = FaultStage(self._world, self._target, self._monitor)
        faults = self._options.faults
        seconds = self._options.seconds
        waits = self._options.waits_for_recovery
        nemesis = Nemesis(stage, self._rng, faults, seconds, self._note, waits_for_recovery=waits)
        self._record.began_s = self._clock.now()
        clients = [
            asyncio.create_task(self._client(number, workload))
            for number, workload in enumerate(self._shares())
        ]
        clients += [
            asyncio.create_task(self._stale_reader(workload, node))
            for workload in self._ready()
            if isinstance(workload, Registers) and self._options.stale_rate
            for node in self._world.nodes
        ]
        nemesis_task = asyncio.create_task(nemesis.run())
        try:
            until = self._record.began_s + self._options.seconds
            while (now := self._clock.now()) < until:
                self._progress(1 - (until - now) / self._options.seconds)
                await asyncio.sleep(min(PROGRESS_S, until - now))
                for task in (*clients, nemesis_task, monitoring):
                    if task.done():
                        task.result()  # These tasks only end early with an error.
            nemesis.end()
            await nemesis_task
            self._run.left_out = nemesis.left_out
            self._is_over = True
            # Let requests finish: a checker cannot explain a write that is missing from the history.
            await asyncio.gather(*clients)
            self._record.ended_s = self._clock.now()
        finally:
            for task in (*clients, nemesis_task):
                task.cancel()
            await asyncio.gather(*clients, nemesis_task, return_exceptions=True)
            if self._options.urls and self._fault:
                # After Ctrl-C, no node of an existing cluster may stay paused or partitioned.
                await stage.heal()

    def _shares(self) -> list[Workload]:
        """Return a workload for each client, in proportion to their shares, with at least two clients each."""
        ready = self._ready()
        total = sum(workload.share for workload in ready)
        shares = [(w, max(2, round(self._options.clients * w.share / total))) for w in ready]
        return [workload for workload, count in shares for _ in range(count)]

    async def _client(self, number: int, workload: Workload) -> None:
        rng = self._rng.stream("client", number)
        period_s = max(1, self._options.clients) / self._options.rate if self._options.rate else 0.0
        caller = RecordingClient(self._world, workload.name, rng, period_s)
        try:
            while not self._is_over:
                await workload.step(caller)
        finally:
            caller.close()

    async def _stale_reader(self, registers: Registers, node: str) -> None:
        """Keep reading from one node. The other clients stall on a partitioned node, and would miss how it lags."""
        rng = self._rng.stream("stale", node)
        period_s = 1 / self._options.stale_rate
        with closing(RecordingClient(self._world, registers.name, rng, period_s)) as caller:
            while not self._is_over:
                await registers.read_stale(caller, node)

    async def _recover(self) -> None:
        """Wait until every node serves a write and a consistent read. All faults have been healed by now."""
        self._report(RunProgress("waiting for every node to recover", calls=len(self._record.calls)))
        began = self._clock.now()
        waiting = [self._await_recovery(node) for node in self._world.nodes]
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_TIMEOUT_S):
                await asyncio.gather(*waiting)
                self._run.recovered_s = self._clock.now() - began

    async def _await_recovery(self, node: str) -> None:
        connection = self._world.connect(node, PATIENT_S)
        path = f"/v1/kv/{self._world.prefix}/recovered/{node}"
        try:
            while True:
                with suppress(NotSent, NoResponse):
                    response = await connection.request("PUT", path, b"1")
                    if response.status == 200 and await serves(connection):
                        return
                await asyncio.sleep(READY_POLL_S)
        finally:
            connection.close()

    async def _clean_up(self, caller: RecordingClient) -> None:
        """Delete what the run wrote to an existing cluster."""
        self._report(RunProgress("cleaning up", calls=len(self._record.calls)))
        for workload in self._ready():
            await workload.clean(caller)
        await caller.write("DELETE", f"/v1/kv/{self._world.prefix}/?recurse")

    def _note(self, fault: str) -> None:
        self._fault = fault

    def _progress(self, share: float) -> None:
        record = self._record
        leader = self._monitor.leader
        self._report(RunProgress("running", share, len(record.calls), record.unknown, leader, self._fault))


class _SetupClient:
    """A client with a long timeout, for setup, final reads and cleanup."""

    def __init__(self, world: SharedRun, rng: Stream) -> None:
        setup_world = replace(world, record=RunRecord(), timeout_s=PATIENT_S)
        self.caller = RecordingClient(setup_world, "last reads", rng)

    async def aclose(self) -> None:
        self.caller.close()


# --- The checks, in the order of the report

MONOTONIC = "nodes: no index steps back"
RECOVERY = "cluster: every node serves again"
DEATHS = "nodes: none ended by itself"


def run_checks(run: Run, tell: Callable[[str], None]) -> list[Verdict]:
    """Return the verdicts of all checks. `tell` is called with each workload's name before it is checked."""
    verdicts: list[Verdict] = []
    for workload in run.workloads:
        tell(workload.name)
        found = workload.verdicts()
        verdicts += (
            [empty(verdict.check, workload.missing) for verdict in found] if workload.missing else found
        )
        if isinstance(workload, Registers):
            verdicts.append(_monotonic_verdict(workload.sightings))
    if len(run.nodes) > 1:
        verdicts.append(convergence_verdict(run.record))
    verdicts.append(_recovery_verdict(run))
    if not run.options.urls:
        verdicts.append(_crash_verdict(run))
    return verdicts


def staleness(run: Run) -> Staleness | None:
    """Return the ages of ?stale reads, or None if the registers workload did not run."""
    for workload in run.workloads:
        if isinstance(workload, Registers):
            return workload.staleness()
    return None


def _monotonic_verdict(sightings: list[ObservedRead]) -> Verdict:
    if not sightings:
        return empty(MONOTONIC, "no read completed")
    faults = monotonic.check(sightings)
    if not faults:
        return passed(MONOTONIC, f"{len(sightings):,} reads; each index has one value on all nodes")
    fault = faults[0]
    proof = [
        _read_operation(0, fault.earlier),
        _read_operation(0 if fault.earlier.node == fault.later.node else 1, fault.later),
    ]
    return failed(MONOTONIC, f"{len(faults)} times, first: {fault.later.key}: {fault.why}", proof)


def _read_operation(client: int, read: ObservedRead) -> Operation:
    result = f"index {read.index}: {read.value}"
    kind = f"read at {read.node}"
    return Operation(client, kind, read.key, None, result, read.invoked_s, read.returned_s, True)


def _recovery_verdict(run: Run) -> Verdict:
    if run.recovered_s is None:
        return failed(
            RECOVERY, "some node served no write or consistent read within a minute of the last fault"
        )
    if run.absent:
        return empty(RECOVERY, f"{', '.join(run.absent)} did not take part: {'; '.join(run.absent.values())}")
    return passed(RECOVERY, f"all {len(run.nodes)} nodes {run.recovered_s:.1f} s after the load ended")


def _crash_verdict(run: Run) -> Verdict:
    deaths = run.record.deaths
    if deaths:
        return failed(DEATHS, f"{len(deaths)} times, first: {deaths[0]}")
    return passed(DEATHS, f"{len(run.nodes)} nodes")


class Interrupted(BaseException):
    """The run was interrupted by Ctrl-C or SIGTERM, and has no verdict."""


@dataclass(frozen=True, slots=True)
class Finished:
    """A run with its verdicts. `kept` is the directory of a temporary cluster that was not deleted."""

    run: Run
    verdicts: Sequence[Verdict]
    staleness: Staleness | None
    kept: Path | None = None


def local_cluster(options: VerifyOptions, clock: Clock) -> LocalCluster:
    """Return a temporary cluster. Its ports are random, so that runs with the same seed do not collide."""
    ports = RandomStreams(options.seed).stream("ports", clock.uuid())
    return LocalCluster(options.nodes, ports, options.data, keep=options.keep)


def verify(options: VerifyOptions, target: VerifyTarget | None, tell: ProgressCallback) -> Finished:
    """Run the verification. Raises CannotVerify if the cluster cannot be verified, and Interrupted on a signal."""
    clock = SystemClock()
    local = local_cluster(options, clock) if target is None else None
    chosen = target or local
    assert chosen is not None
    try:
        run = asyncio.run(_run_until_signal(options, chosen, clock, tell))
    except (KeyboardInterrupt, asyncio.CancelledError):
        raise Interrupted from None
    try:
        verdicts = run_checks(
            run, lambda name: tell(RunProgress(f"checking {name}", calls=len(run.record.calls)))
        )
    except KeyboardInterrupt:
        raise Interrupted from None
    data_folder = local.folder if local is not None and options.keep else None
    return Finished(run, verdicts, staleness(run), data_folder)


async def _run_until_signal(
    options: VerifyOptions, target: VerifyTarget, clock: Clock, tell: ProgressCallback
) -> Run:
    """Run until the end, Ctrl-C or SIGTERM."""
    task = asyncio.current_task()
    assert task is not None
    # Raised outside the main thread, or on a platform without signal handlers.
    with suppress(NotImplementedError, RuntimeError, ValueError):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return await drive(options, target, clock, tell)
