"""The costs from which users size a cluster: `bench.fleet --capacity` and `--memory`. Each returns Markdown."""

import argparse
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import AsyncExitStack, aclosing
from statistics import median
from typing import NamedTuple

import uvloop

from bench.harness.apis import CONSUL
from bench.harness.cli import number, table
from bench.harness.client import Connection
from bench.harness.clusters import Target, pid_of
from bench.harness.doc_tables import cell
from bench.harness.fleet_clients import (
    DNS,
    HEARTBEATS,
    LINEARIZABLE,
    REGISTRATIONS,
    STALE_LOOKUPS,
    UNWATCHED_REGISTRATIONS,
    WATCHERS_PER_SERVICE,
    Fleet,
    Rejected,
    Size,
)
from bench.harness.fleet_cluster import fleet_cluster, start_fleet
from bench.harness.machine import cpu_meter
from bench.harness.watchers import watchers
from raftreg.bench.catalog import INSTANCE_BYTES
from raftreg.runtime.memory import budget_for

PROBES, WOKEN_WATCHERS = "probes", "woken watchers"
TITLES = {
    PROBES: "HTTP probe",
    HEARTBEATS: "Heartbeat",
    LINEARIZABLE: "Linearizable lookup",
    STALE_LOOKUPS: "Stale lookup",
    DNS: "DNS lookup",
    UNWATCHED_REGISTRATIONS: "Registration",
    WOKEN_WATCHERS: "Each watcher that a change wakes",
}
# Requests per second and instance: several times the fleet's, so that they stand out from the probes.
RATES = {
    **dict.fromkeys((HEARTBEATS, LINEARIZABLE, STALE_LOOKUPS, DNS), 0.25),
    **dict.fromkeys((UNWATCHED_REGISTRATIONS, REGISTRATIONS), 0.01),
}
# The share of a core up to which two nodes can absorb the failure of the third.
LEADER_SHARE_MAX = 0.5
EXAMPLE_INTERVAL_S = 10
# Memory is measured with this many times the fleet's instances, so that a node's fixed costs hardly count.
MEMORY_FACTOR = 15
NODE_MEMORY_MIB = {"512 MiB": 512, "1 GiB": 1024, "2 GiB": 2048, "4 GiB": 4096}
SETTLE_S = 1.0


class Cost(NamedTuple):
    all_nodes_ms: float
    leader_ms: float


def cpu_costs(size: Size, options: argparse.Namespace) -> str:
    """Measure the CPU time of each kind of operation on three nodes, which it does not saturate."""
    with fleet_cluster("raftreg", size) as (target, fleet):
        costs = uvloop.run(_cpu_rounds(target, fleet, options))
    rows = [
        [
            title,
            cell([cost.all_nodes_ms for cost in costs[kind]], "ms"),
            cell([cost.leader_ms for cost in costs[kind]], "ms"),
        ]
        for kind, title in TITLES.items()
    ]
    instance_ms = sum(median(cost.leader_ms for cost in costs[kind]) for kind in (HEARTBEATS, LINEARIZABLE))
    instances = LEADER_SHARE_MAX * EXAMPLE_INTERVAL_S * 1e3 / instance_ms
    example = (
        f"For example, if each instance sends a heartbeat and a linearizable lookup every {EXAMPLE_INTERVAL_S} s,\n"
        f"the leader reaches half a core at about {number(float(f'{instances:.2g}'))} instances."
    )
    return f"{table(['CPU time of one', 'All three nodes', 'Leader'], rows, align=False)}\n\n{example}"


async def _cpu_rounds(target: Target, fleet: Fleet, options: argparse.Namespace) -> dict[str, list[Cost]]:
    """Each cost is the CPU use with an operation, minus the use without it, divided by its rate."""
    leader = target.number_of("leader")
    pids = [*map(pid_of, target.nodes)]
    size = fleet.size

    async def cpu_percents(rates: Mapping[str, float], seconds: float = options.seconds) -> list[float]:
        cpu = cpu_meter(pids)
        timings = await fleet.run(seconds, rates)
        if fleet.incomplete or any(one.waiting for some in timings.values() for one in some):
            raise Rejected("a request did not finish, or a lookup lacked an instance")
        return cpu()

    def cost(percents: list[float], base: list[float], rate: float) -> Cost:
        # One percent of a core is 10 ms per second.
        ms = [10 * (now - before) / rate for now, before in zip(percents, base, strict=True)]
        return Cost(all_nodes_ms=sum(ms), leader_ms=ms[leader])

    rates = {kind: max(1.0, rate * size.instances) for kind, rate in RATES.items()}
    probes_per_s = (size.instances - len(fleet.with_ttl)) / size.interval_s
    woken_per_s = rates[REGISTRATIONS] * min(WATCHERS_PER_SERVICE, size.watchers)
    costs = defaultdict(list)
    async with aclosing(fleet):
        # The nodes are still busy with their start.
        await fleet.run(SETTLE_S, {})
        idle = await cpu_percents({}, 2 * options.seconds)
        await start_fleet(target, fleet, options.start_timeout)
        await fleet.run(3 * options.seconds, fleet.rates())
        # Stale lookups may have missed the last registrations.
        fleet.incomplete = 0
        for _ in range(options.rounds):
            probing = await cpu_percents({})
            used = {kind: await cpu_percents({kind: rate}) for kind, rate in rates.items()}
            costs[PROBES].append(cost(probing, idle, probes_per_s))
            costs[WOKEN_WATCHERS].append(
                cost(used[REGISTRATIONS], used[UNWATCHED_REGISTRATIONS], woken_per_s)
            )
            for kind, rate in rates.items():
                costs[kind].append(cost(used[kind], probing, rate))
    return costs


def memory(size: Size, options: argparse.Namespace) -> str:
    """Measure how the resident memory of one node grows with instances, TLS connections and watchers."""
    instances = MEMORY_FACTOR * size.instances
    clients = size.instances
    # Each part has a new node, because it would otherwise reuse memory that the previous part has freed.
    with fleet_cluster("raftreg", _with_ttl_checks(instances), nodes=1) as (target, fleet):
        idle_mib = _settled_mib(target)
        uvloop.run(_register(target, fleet, options.start_timeout))
        instance_mib = (_settled_mib(target) - idle_mib) / instances
    with fleet_cluster("raftreg", _with_ttl_checks(10), nodes=1) as (target, fleet):
        uvloop.run(_register(target, fleet, options.start_timeout))
        connection_mib = uvloop.run(_connections_mib(target, fleet, clients)) / clients
    with fleet_cluster("raftreg", _with_ttl_checks(10), nodes=1) as (target, fleet):
        uvloop.run(_register(target, fleet, options.start_timeout))
        before_mib = _settled_mib(target)
        watch = CONSUL.watch("service-0")._replace(headers=fleet.endpoints.headers)
        with watchers([(target.address(), watch)] * clients, "load"):
            watcher_mib = (_settled_mib(target) - before_mib) / clients
    rows = [
        ["An idle node", f"{idle_mib:.0f} MiB"],
        [f"Each instance, measured with {instances:,}", f"{instance_mib * 1024:.1f} KiB"],
        [f"Each open TLS connection, measured with {clients:,}", f"{connection_mib * 1024:.1f} KiB"],
        [f"Each watcher, measured with {clients:,}", f"{watcher_mib * 1024:.1f} KiB"],
    ]
    costs = table(["Memory of", "Resident memory"], rows, align=False)
    return f"{capacity_table(idle_mib, instance_mib, connection_mib)}\n\n{costs}"


def capacity_table(idle_mib: float, instance_mib: float, connection_mib: float) -> str:
    """Format how many instances fit in half of a node's memory, and in half of its default storage quota."""
    rows = []
    for title, memory_mib in NODE_MEMORY_MIB.items():
        quota = budget_for(memory_mib << 20).state
        free_mib = memory_mib / 2 - idle_mib
        row = [title, f"{quota >> 20} MiB"]
        for each_mib in (instance_mib, instance_mib + connection_mib):
            instances = quota / 2 / INSTANCE_BYTES
            if instances * each_mib > free_mib:
                instances = free_mib / each_mib
            row.append(number(float(f"{instances:.2g}")))
        rows.append(row)
    head = [
        "Memory of a node",
        "Default quota",
        "Instances with few connections",
        "Instances with a TLS connection each",
    ]
    return table(head, rows, align=False)


def _with_ttl_checks(instances: int) -> Size:
    """A fleet that only registers: nothing is probed or watched, and it has few connections."""
    return Size(
        instances, watchers=0, instances_per_probe=instances + 1, instances_per_client=-(-instances // 50)
    )


def _settled_mib(target: Target) -> float:
    time.sleep(SETTLE_S)
    return target.nodes[0].resident_mib()


async def _register(target: Target, fleet: Fleet, limit_s: float) -> None:
    async with aclosing(fleet):
        await start_fleet(target, fleet, limit_s)


async def _connections_mib(target: Target, fleet: Fleet, count: int) -> float:
    """Return the memory of this many idle TLS connections, each of which has sent one lookup."""
    endpoints = fleet.endpoints
    lookup = CONSUL.lookup("service-0")._replace(headers=endpoints.headers)
    before_mib = _settled_mib(target)
    async with AsyncExitStack() as stack:
        for _ in range(count):
            connection = await stack.enter_async_context(Connection(endpoints.http[0], endpoints.tls))
            lookup.check(*await connection.send(lookup.encode()))
        return _settled_mib(target) - before_mib
