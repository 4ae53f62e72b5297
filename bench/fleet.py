"""Measures what a whole fleet costs, and what its clients notice of `kill -9` of the leader. TLS and ACLs are enabled.

    bench/run.sh fleet --versus consul,etcd    2,000 instances, which saturate no product
    bench/run.sh fleet --large                 100,000 instances
    bench/run.sh fleet --capacity              the CPU time of each operation
    bench/run.sh fleet --memory                the memory of an instance, a connection and a watcher

Each instance has its own connection. Every 10 s it sends a heartbeat or gets an HTTP probe (half of them each), and
looks up a service: linearizably, with ?stale, or over DNS (a third each). Per 1,000 instances, there are 200 watchers
and 2 registrations per second. Consul gets a client agent per 100 instances. etcd is used through its JSON gateway.

With --large, the interval is 60 s, a tenth of the instances is probed, and 50 share a client. There are
1,000 watchers, and 300 lookups and 10 registrations per second.

The rounds begin once the latency has settled, and give a median and a range. The leader is killed once, at the end.
The exit code is 1 if a product could not be measured, or if a lookup lacked an instance before the leader was killed.
"""

import argparse
import asyncio
import math
import os
import sys
import time
from collections.abc import Sequence
from contextlib import aclosing
from statistics import mean, median

import uvloop

from bench.harness import sizing
from bench.harness.cli import describe_error, new_parser, number, run_main, table
from bench.harness.clusters import ROOT, Target, pid_of
from bench.harness.fleet_clients import CHANGES, HEARTBEATS, LOOKUPS, Fleet, Rejected, Size, Timing
from bench.harness.fleet_cluster import fleet_cluster, start_fleet
from bench.harness.load import percentile
from bench.harness.machine import cpu_meter, steal_meter
from bench.harness.pages import PERFORMANCE, PRODUCTS, caption, write_block
from raftreg.bench import machine
from tests.e2e.cluster import Node

PEERS = ("consul", "etcd")
LARGE = Size(100_000, 1_000, 10, 300, interval_s=60, instances_per_probe=10, instances_per_client=50)
IDLE_S, WARM_UP_S, FAILURE_S = 3.0, 5.0, 10.0
WARM_UPS_MAX = 8
CPU = "CPU of all servers per 1,000 instances, %"
AGENT_CPU, AGENT_MEMORY = "&emsp;plus CPU of the agents, %", "&emsp;plus memory of all agents, MiB"
IDLE_CPU, IDLE_MEMORY = "CPU of all idle servers, %", "Memory of an idle server, MiB"
BUSIEST, LARGEST = "CPU of the busiest server, %", "Memory of the largest server, MiB"
TOTAL, START = "CPU of servers, agents and clients, %", "Time to register all, s"
P99 = {
    "p99 of heartbeats, ms": (HEARTBEATS,),
    "p99 of lookups, ms": LOOKUPS,
    "p99 until all watchers see a change, ms": (CHANGES,),
}
FAULTS = "Unfinished requests and incomplete lookups"
AFTER_KILL = "&emsp;after a leader kill"
# A row of the second measurement has its title in the first, followed by AFTER_KILL.
Results = dict[str, float]
Rounds = dict[str, list[float]]  # the results of all rounds, by title
_HEARTBEATS, _LOOKUPS, _ = P99
_LATENCY = [title + suffix for title in (_HEARTBEATS, _LOOKUPS, FAULTS) for suffix in ("", AFTER_KILL)]
DOC_ROWS = {
    "fleet": [CPU, AGENT_CPU, LARGEST, AGENT_MEMORY, IDLE_CPU, IDLE_MEMORY, TOTAL, *_LATENCY],
    "large": [START, BUSIEST, TOTAL, LARGEST, *_LATENCY],
}


def _p99_ms(timings: dict[str, list[Timing]], kinds: Sequence[str]) -> float:
    return 1e3 * percentile([one.seconds() for kind in kinds for one in timings[kind]], 0.99)


def _unfinished(timings: dict[str, list[Timing]]) -> int:
    return sum(one.waiting > 0 for some in timings.values() for one in some)


def _memory(nodes: Sequence[Node]) -> list[float]:
    return [node.resident_mib() for node in nodes]


async def _measure(target: Target, fleet: Fleet, seconds: float, idle: Results) -> Results:
    """The cost per 1,000 instances leaves out what idle servers use. Agents exist only for the instances."""
    servers = [node for node in target.nodes if node.process is not None]
    cpu, stolen = cpu_meter([*map(pid_of, (*servers, *target.agents)), os.getpid()]), steal_meter()
    began, probes, incomplete = time.monotonic(), fleet.probe_target.probes, fleet.incomplete
    timings = await fleet.run(seconds, fleet.rates())
    shares, memory, thousands = cpu(), _memory(servers), fleet.size.instances / 1000
    results = {
        CPU: (sum(shares[: len(servers)]) - idle[IDLE_CPU]) / thousands,
        BUSIEST: max(shares[: len(servers)]),
        LARGEST: max(memory),
        TOTAL: sum(shares),
        "CPU of the clients, %": shares[-1],
        "CPU steal time, % of all cores": stolen(),
        "Probes per second": (fleet.probe_target.probes - probes) / (time.monotonic() - began),
        **{title: _p99_ms(timings, kinds) for title, kinds in P99.items()},
        FAULTS: fleet.incomplete - incomplete + _unfinished(timings),
    }
    if target.agents:
        results[AGENT_CPU] = sum(shares[len(servers) : -1]) / thousands
        results[AGENT_MEMORY] = sum(_memory(target.agents))
    return results


async def settle(fleet: Fleet, seconds: float) -> None:
    """Run the load until two periods in a row have finished all requests, with a p99 within a factor of two."""
    if fleet.size.instances_per_client > 1:
        # Such clients are busy. One slow response would make them all connect again, which slows further responses.
        await fleet.open_all_connections()
    previous_ms = math.inf
    for _ in range(WARM_UPS_MAX):
        timings = await fleet.run(seconds, fleet.rates())
        p99_ms = _p99_ms(timings, (HEARTBEATS, *LOOKUPS))
        if _unfinished(timings):
            previous_ms = math.inf
        elif previous_ms / 2 <= p99_ms <= previous_ms * 2:
            return
        else:
            previous_ms = p99_ms
    print("fleet: the latency has not settled. Stop other programs, or lower --scale.", file=sys.stderr)


async def _run(target: Target, fleet: Fleet, options: argparse.Namespace) -> Rounds:
    cpu = cpu_meter([*map(pid_of, target.nodes)])
    await asyncio.sleep(min(IDLE_S, options.seconds))
    idle = {IDLE_CPU: sum(cpu()), IDLE_MEMORY: mean(_memory(target.nodes))}
    async with aclosing(fleet):
        start_s = await start_fleet(target, fleet, options.start_timeout)
        await settle(fleet, min(WARM_UP_S, options.seconds))
        # Stale lookups may have missed the last registrations.
        fleet.incomplete = 0
        rounds = [await _measure(target, fleet, options.seconds, idle) for _ in range(options.rounds)]
        if fleet.incomplete:
            raise Rejected(f"{fleet.incomplete} lookups lacked an instance")
        target.nodes[await asyncio.to_thread(target.number_of, "leader")].kill()
        failure = await _measure(target, fleet, min(FAILURE_S, options.seconds), idle)
    after = {title + AFTER_KILL: failure[title] for title in (BUSIEST, TOTAL, *P99, FAULTS)}
    steady = {title: [results[title] for results in rounds] for title in rounds[0]}
    once = after | idle | {START: start_s, FAULTS: sum(steady[FAULTS])}
    return steady | {title: [value] for title, value in once.items()}


def _median_and_range(values: Sequence[float]) -> str:
    lowest, highest = number(min(values)), number(max(values))
    return lowest if lowest == highest else f"{number(median(values))} ({lowest} to {highest})"


def comparison(size: Size, columns: dict[str, Rounds], titles: Sequence[str] = ()) -> str:
    """Format these rows for the docs, or else all rows for a terminal."""
    every = dict.fromkeys(title for results in columns.values() for title in results)
    ordered = [title + suffix for title in (*DOC_ROWS["fleet"], *every) for suffix in ("", AFTER_KILL)]
    rows = [
        [
            AFTER_KILL if title.endswith(AFTER_KILL) else title,
            *(
                _median_and_range(results[title]) if title in results else "n/a"
                for results in columns.values()
            ),
        ]
        for title in titles or dict.fromkeys(ordered)
        if title in every
    ]
    return table([f"{size.instances:,} instances", *columns], rows, align=not titles)


def _compare(options: argparse.Namespace, size: Size) -> int:
    columns: dict[str, Rounds] = {}
    versions: dict[str, str] = {}
    failures: list[str] = []
    block = "large" if options.large else "fleet"
    stolen = steal_meter()
    for product in ("raftreg", *options.versus):
        print(f"fleet: measuring {product}", file=sys.stderr)
        try:
            with fleet_cluster(product, size) as (target, fleet):
                versions[product] = target.version()
                columns[PRODUCTS[product]] = uvloop.run(_run(target, fleet, options))
        except (LookupError, OSError, AssertionError, Rejected) as error:
            failures.append(f"- Not measured: {product}: {describe_error(error)}")
        # After each product, because the next one may take minutes.
        if options.update_docs and columns:
            method = f"{options.rounds} rounds of {options.seconds:g} s, and one leader kill"
            source = caption(method, f"{stolen():.0f} %", versions)
            text = "\n\n".join([comparison(size, columns, DOC_ROWS[block]), source, *failures])
            write_block(ROOT / PERFORMANCE, block, text)
    print(comparison(size, columns), *failures, sep="\n")
    return 1 if failures else 0


def _measure_costs(options: argparse.Namespace, size: Size) -> int:
    stolen = steal_meter()
    if options.memory:
        block, method = "memory", "one run"
        text = sizing.memory(size, options)
    else:
        block, method = "costs", f"{options.rounds} rounds"
        text = sizing.cpu_costs(size, options)
    print(text)
    if options.update_docs:
        write_block(ROOT / PERFORMANCE, block, f"{text}\n\n{caption(method, f'{stolen():.0f} %')}")
    return 0


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--versus", default="", help="consul, etcd, or both with a comma")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--large", action="store_true", help="a fleet of 100,000 instances")
    instead.add_argument("--capacity", action="store_true", help="the CPU time of single operations")
    instead.add_argument("--memory", action="store_true", help="the memory of instances and clients")
    parser.add_argument(
        "--scale", type=float, help="1 is 10,000 instances (default 0.2), or all of --large (default 1)"
    )
    parser.add_argument("--seconds", type=float, help="of a round (default 10; --capacity 1)")
    parser.add_argument("--rounds", type=int, default=5, help="how often to measure (default 5)")
    parser.add_argument(
        "--start-timeout", type=float, default=300.0, help="seconds to register the fleet (default 300)"
    )
    parser.add_argument("--update-docs", action="store_true", help=f"write the result into {PERFORMANCE}")
    options = parser.parse_args()
    options.versus = [name for name in options.versus.split(",") if name]
    measures_costs = options.capacity or options.memory
    if not set(options.versus) <= set(PEERS) or (options.versus and (measures_costs or options.large)):
        parser.error("--versus takes consul and etcd, and excludes --capacity, --memory and --large")
    if options.scale is None:
        options.scale = 1.0 if options.large else 0.2
    if options.seconds is None:
        options.seconds = 1.0 if options.capacity else 10.0
    if options.scale < 0.002 or options.seconds < 1 or options.rounds < 1:
        parser.error("--scale must be at least 0.002, and --seconds and --rounds at least 1")
    size = (LARGE if options.large else Size()).scaled(options.scale)
    print(
        f"Setup: cpu {machine.describe()['cpu']}; load average {os.getloadavg()[0]:.1f}. CPU is in % of a core."
    )
    return _measure_costs(options, size) if measures_costs else _compare(options, size)


if __name__ == "__main__":
    run_main(main)
