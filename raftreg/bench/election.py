"""Fails the leader, and measures detection, election and the write outage that clients see."""

import asyncio
import math
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

from raftreg.bench.cluster import BenchCluster
from raftreg.bench.load import LoadResult, NotMeasured, open_loop
from raftreg.clock import stopwatch
from raftreg.errors import RaftregError
from raftreg.verify.client import NodeConnection
from raftreg.verify.target import CUT, KILL, PAUSE, STOP, UNDONE_BY

# Each fault with the ability that it needs from the target.
FAULTS = {"kill": KILL, "stop": STOP, "pause": PAUSE, "partition": CUT}
WRITES_PER_S = 300
POLL_S = 0.002
BEFORE_FAULT_S = 0.25
AFTER_RECOVERY_S = 0.15
TIMEOUT_S = 20.0


@dataclass(frozen=True, slots=True)
class Failover:
    """One round. Times count from the fault; `writes` has the start and end of each acknowledged write."""

    fault: str
    # The first survivor stopped naming the old leader.
    detect_s: float
    # A majority of the nodes named a new leader.
    elect_s: float
    # The longest interval without an acknowledged write.
    gap: tuple[float, float]
    writes: list[tuple[float, float]]
    failed_writes: int

    @property
    def outage_s(self) -> float:
        return self.gap[1] - self.gap[0]


@dataclass(slots=True)
class _Survivor:
    """When a node stopped naming the old leader, and when it named a new one."""

    old: str
    detected: float = math.inf
    elected: float = math.inf


@dataclass(slots=True)
class _Round:
    cluster: BenchCluster
    loads: list[LoadResult] = field(default_factory=list)
    survivors: dict[str, _Survivor] = field(default_factory=dict)

    async def write(self, node: str, offset_s: float) -> None:
        """Write to one node in an open loop, so that a write that hangs delays no other."""

        async def send(connection: NodeConnection, number: int) -> None:
            await self.cluster.put(connection, f"election/{node}", b"%064d" % number)

        self.loads.append(load := LoadResult(stopwatch() + offset_s))
        rate = WRITES_PER_S / len(self.cluster.nodes)
        await open_loop(partial(self.cluster.connect, node), send, rate=rate, seconds=math.inf, result=load)

    async def watch(self, node: str) -> None:
        """Poll a survivor until it names a new leader."""
        survivor = self.survivors[node]
        with closing(self.cluster.connect(node)) as connection:
            while math.isinf(survivor.elected):
                # A failed poll shows nothing. If all fail, the round times out and says so.
                with suppress(RaftregError):
                    if (seen := await self.cluster.leader_seen(connection)) != survivor.old:
                        survivor.detected = min(survivor.detected, stopwatch())
                        survivor.elected = stopwatch() if seen else math.inf
                await asyncio.sleep(POLL_S)

    async def current_leader(self) -> str:
        """Return the leader, and record how each other node names it.

        This runs immediately before the fault: a busy machine can elect another leader at any time, and a fault that
        hits a follower causes no election.
        """
        cluster = self.cluster
        while True:
            views = [await cluster.on(node, cluster.leader_seen) for node in cluster.nodes]
            leaders = await cluster.leaders()
            again = await asyncio.gather(*(cluster.on(node, cluster.leader_seen) for node in cluster.nodes))
            if len(leaders) == 1 and all(views) and views == again:
                self.survivors = {n: _Survivor(view) for n, view in zip(cluster.nodes, views, strict=True)}
                del self.survivors[leaders[0]]
                return leaders[0]
            await asyncio.sleep(BEFORE_FAULT_S)

    def elected(self) -> float:
        """Return when a majority named a new leader, or infinity."""
        return sorted(each.elected for each in self.survivors.values())[len(self.cluster.nodes) // 2]

    def recovered(self) -> float:
        """Return when the first write that started after the election was acknowledged, or infinity."""
        elected = self.elected()
        ends = (end for load in self.loads for start, end in load.requests if start > elected)
        return min(ends, default=math.inf)

    def result(self, fault: str, at: float) -> Failover:
        """Return the measurements of a round that recovered from a fault at time `at`."""
        writes = sorted((start - at, end - at) for load in self.loads for start, end in load.requests)
        ends = sorted(end for _, end in writes)
        recovered = self.recovered() - at
        if ends[0] > 0:
            raise NotMeasured("no write was acknowledged before the fault")
        gaps = [(before, after) for before, after in pairwise(ends) if 0 < after <= recovered]
        detected = min(each.detected for each in self.survivors.values())
        gap = max(gaps, key=lambda each: each[1] - each[0])
        errors = sum(len(load.errors) for load in self.loads)
        return Failover(fault, detected - at, self.elected() - at, gap, writes, errors)


async def failover(cluster: BenchCluster, fault: str, timeout_s: float = TIMEOUT_S) -> Failover:
    """Run one round of a fault in FAULTS. The fault is always undone. Raises a RaftregError if the round fails."""
    if len(cluster.nodes) < 3:
        raise NotMeasured("a failover needs at least three nodes: list all of them in --http")
    await cluster.settle()
    round_ = _Round(cluster)
    writers = [round_.write(node, number / WRITES_PER_S) for number, node in enumerate(cluster.nodes)]
    missing = "the nodes did not agree on a leader"
    try:
        async with asyncio.timeout(timeout_s) as limit, running(*writers) as tasks:
            await asyncio.sleep(BEFORE_FAULT_S)
            leader = await round_.current_leader()
            at = stopwatch()
            async with (
                running(*map(round_.watch, round_.survivors)),
                failed(cluster, fault, leader) as fault_task,
            ):
                while math.isinf(round_.recovered()):
                    has_leader = math.isfinite(round_.elected())
                    missing = "writes did not resume" if has_leader else f"no majority replaced {leader}"
                    await asyncio.sleep(0.02)
                    for task in (fault_task, *tasks):
                        if task.done():
                            task.result()
                limit.reschedule(None)
                await asyncio.sleep(AFTER_RECOVERY_S)
                for task in tasks:
                    task.cancel()
    except TimeoutError:
        raise NotMeasured(f"{missing} within {timeout_s:g} s") from None
    return round_.result(fault, at)


@asynccontextmanager
async def running(*coroutines: Coroutine[Any, Any, None]) -> AsyncIterator[list["asyncio.Task[None]"]]:
    """Run coroutines in the background until the block ends."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@asynccontextmanager
async def failed(cluster: BenchCluster, fault: str, node: str) -> AsyncIterator["asyncio.Task[None]"]:
    """Inject a fault in the background, and undo it when the block ends, also after Ctrl-C."""
    target = cluster.target
    pairs = [pair for other in cluster.nodes if other != node for pair in ((node, other), (other, node))]
    is_cut = FAULTS[fault] == CUT
    fault_task = asyncio.create_task(target.cut(pairs, silently=True) if is_cut else target.act(fault, node))
    try:
        yield fault_task
    finally:
        try:
            await fault_task
        finally:
            await (target.heal() if is_cut else target.act(UNDONE_BY[fault], node))
