"""Measures commit latency, the time until followers have applied a write, and latency against throughput."""

import asyncio
import itertools
import math
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial

from raftreg.bench.cluster import TIMEOUT_S, BenchCluster
from raftreg.bench.load import LoadResult, NotMeasured, Send, closed_loop, open_loop
from raftreg.bench.stats import Samples
from raftreg.clock import stopwatch
from raftreg.verify.client import NodeConnection

SMALL = 64
LARGE = 64 << 10
CASES = [(clients, size) for size in (SMALL, LARGE) for clients in (1, 8, 64)]
RATES = (100, 250, 500, 1000, 2000, 3000, 4000, 6000, 8000, 12000, 16000, 24000, 32000)
KEYS = 100
# The time for the blocking queries to reach the followers before the write that they wait for.
REARM_S = 0.003


@dataclass(frozen=True, slots=True)
class WriteLatency:
    """One closed-loop case. `applied` has, for each follower, the times from sending a write to reading it there."""

    clients: int
    size: int
    load: LoadResult
    applied: dict[str, Samples]
    # The commit latency of the writes in `applied`. Unlike those in `load`, each follows a pause and has watchers.
    watched_commit: Samples = field(default_factory=Samples)

    @property
    def everywhere(self) -> Samples:
        """The times of all followers together."""
        return Samples(value for samples in self.applied.values() for value in samples.values)


@dataclass(frozen=True, slots=True)
class RateStep:
    """One open-loop run at a fixed rate of small writes per second."""

    rate: int
    load: LoadResult

    @property
    def throughput(self) -> float:
        """Successful writes per second. The latency of the fastest write is not a backlog, and is left out."""
        load = self.load
        seconds = load.ended - load.began - min((end - start for start, end in load.requests), default=0.0)
        return min(self.rate, len(load.requests) / seconds)

    @property
    def is_sustained(self) -> bool:
        """Whether the cluster kept up with the rate."""
        return not self.load.errors and self.throughput >= 0.95 * self.rate


def case_name(clients: int, size: int) -> str:
    """Return a name such as "8 clients, 64 KiB"."""
    return f"{clients} client{'s' * (clients > 1)}, " + (f"{size} B" if size < 1024 else f"{size >> 10} KiB")


def is_saturated(steps: list[RateStep], rate: int) -> bool:
    """Return whether to stop after `rate`. It takes two steps that fell behind, because one stall can cause one."""
    if not steps or steps[-1].rate != rate:
        return True
    return len(steps) > 1 and not any(step.is_sustained for step in steps[-2:])


def _writer(cluster: BenchCluster, size: int) -> Send:
    padding = b"x" * (size - 16)
    return lambda connection, n: cluster.put(connection, f"{size}/{n % KEYS}", b"%016d%b" % (n, padding))


async def write_latency(cluster: BenchCluster, clients: int, size: int, seconds: float) -> WriteLatency:
    """Measure commits at the leader for `seconds`, then the followers for as long. Raises a RaftregError on failure.

    The phases are separate because the blocking queries on the followers would slow the commits down.
    """
    leader = await cluster.settle()
    connect = partial(cluster.connect_blocking if clients == 1 else cluster.connect, leader)
    run = partial(closed_loop, connect, _writer(cluster, size))
    load = await run(clients=clients, seconds=seconds)
    if not load.requests:
        raise NotMeasured(f"no write succeeded: {load.errors[0]}")
    others = asyncio.create_task(run(clients=clients - 1, seconds=math.inf))
    try:
        async with asyncio.timeout(seconds + TIMEOUT_S):
            applied, watched_commit = await _measure_apply_lag(cluster, leader, size, seconds)
    except TimeoutError:
        raise NotMeasured(f"a follower did not apply a write within {TIMEOUT_S:g} s") from None
    finally:
        others.cancel()
        await asyncio.gather(others, return_exceptions=True)
    return WriteLatency(clients, size, load, applied, watched_commit)


async def _measure_apply_lag(
    cluster: BenchCluster, leader: str, size: int, seconds: float
) -> tuple[dict[str, Samples], Samples]:
    """Write one key repeatedly while a blocking query on each follower waits for it.

    Returns the times until each follower's response, and those until the leader's.
    """
    key = f"applied/{stopwatch():.3f}"
    followers = [node for node in cluster.nodes if node != leader]
    times: dict[str, list[float]] = {node: [] for node in followers}
    commit_times: list[float] = []
    indexes = dict.fromkeys(followers, 0)

    async def wait(node: str, connection: NodeConnection) -> float:
        indexes[node] = await cluster.wait_applied(connection, key, indexes[node])
        return stopwatch()

    with ExitStack() as stack:
        connections = {node: stack.enter_context(closing(cluster.connect(node))) for node in cluster.nodes}
        until = stopwatch() + seconds
        for number in itertools.count():
            waiting = [asyncio.create_task(wait(node, connections[node])) for node in followers]
            try:
                await asyncio.sleep(REARM_S)
                start = stopwatch()
                await cluster.put(connections[leader], key, (b"%d" % number).ljust(size, b"x"))
                committed = stopwatch()
                seen = await asyncio.gather(*waiting)
            finally:
                for task in waiting:
                    task.cancel()
                await asyncio.gather(*waiting, return_exceptions=True)
            # The first write creates the key and opens the connections.
            if number:
                commit_times.append(committed - start)
                for node, end in zip(followers, seen, strict=True):
                    times[node].append(end - start)
                if start > until:
                    break
    return {node: Samples(values) for node, values in times.items()}, Samples(commit_times)


async def rate_step(cluster: BenchCluster, rate: int, seconds: float) -> RateStep:
    """Send small writes to the leader in an open loop. Raises a RaftregError if none succeeds."""
    connect = partial(cluster.connect, await cluster.settle())
    load = await open_loop(connect, _writer(cluster, SMALL), rate=rate, seconds=seconds)
    if not load.requests:
        raise NotMeasured(f"no write succeeded: {load.errors[0] if load.errors else 'timeout'}")
    return RateStep(rate, load)
