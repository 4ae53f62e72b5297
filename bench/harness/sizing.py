"""The measurements of `bench.fleet --capacity`. Each returns a table whose first row is its head."""

import argparse
import random
from collections.abc import Callable, Iterable
from contextlib import aclosing
from functools import partial

import uvloop

from bench.harness import load
from bench.harness.apis import CONSUL, put_json
from bench.harness.cli import number
from bench.harness.client import Request
from bench.harness.clusters import Target, pid_of
from bench.harness.fleet_clients import (
    HEARTBEATS,
    INSTANCES_PER_SERVICE,
    LOOKUPS,
    REGISTRATIONS,
    Fleet,
    Rejected,
    Size,
    heartbeat,
)
from bench.harness.fleet_cluster import fleet_cluster, start_fleet
from bench.harness.machine import cpu_meter, cpu_s
from tests.dns.messages import make_query

Table = list[list[str]]
# Requests per second and instance: several times the fleet's, so that they stand out from the probes.
RATES = dict.fromkeys((HEARTBEATS, *LOOKUPS), 0.25) | {REGISTRATIONS: 0.01}
REQUESTS, CONNECTIONS = 20_000, 64


def costs(size: Size, options: argparse.Namespace) -> Table:
    """Measure the CPU time of each kind of operation on three nodes, which it does not saturate."""
    with fleet_cluster("raftreg", size) as (target, fleet):
        return uvloop.run(_costs(target, fleet, options))


async def _costs(target: Target, fleet: Fleet, options: argparse.Namespace) -> Table:
    leader, seconds = target.number_of("leader"), options.seconds
    pids = [*map(pid_of, target.nodes)]
    rows = [["CPU per operation, ms", "All three nodes", "Leader"]]

    async def shares(rates: dict[str, float], duration_s: float) -> list[float]:
        cpu = cpu_meter(pids)
        timings = await fleet.run(duration_s, rates)
        if fleet.incomplete or any(one.waiting for some in timings.values() for one in some):
            raise Rejected("a request did not finish, or a lookup lacked an instance")
        return cpu()

    def add(title: str, percents: list[float], base: list[float], rate: float) -> None:
        ms = [10 * (now - before) / rate for now, before in zip(percents, base, strict=True)]
        rows.append([title, f"{sum(ms):.2f}", f"{ms[leader]:.2f}"])

    async with aclosing(fleet):
        idle = await shares({}, seconds)
        await start_fleet(target, fleet, options.start_timeout)
        await fleet.run(seconds, fleet.rates())
        fleet.incomplete = 0
        probing = await shares({}, 2 * seconds)
        add(
            "HTTP probes", probing, idle, (fleet.size.instances - len(fleet.with_ttl)) / fleet.size.interval_s
        )
        for kind, rate in RATES.items():
            total = max(1.0, rate * fleet.size.instances)
            add(kind[0].upper() + kind[1:], await shares({kind: total}, seconds), probing, total)
    return rows


def limit(size: Size, options: argparse.Namespace) -> Table:
    """Saturate a single node with wrk. Its CPU use shows whether the node or the load generator was the limit."""
    # Nothing is probed or watched, because the fleet's clients stop once they have registered.
    size = size._replace(
        watchers=0, instances_per_probe=size.instances + 1, instances_per_client=size.instances // 10
    )
    with fleet_cluster("raftreg", size, nodes=1) as (target, fleet):
        uvloop.run(_register(target, fleet, options.start_timeout))
        rows = [["One saturated node", "Per second", "CPU, %"]]
        for title, run in _loads(target, fleet, options.seconds).items():
            rate, cpu = max(_saturate(target, run, CONNECTIONS << step) for step in range(options.steps))
            rows.append([title, number(float(f"{rate:.2g}")), f"{cpu:.0f}"])
    return rows


async def _register(target: Target, fleet: Fleet, limit_s: float) -> None:
    async with aclosing(fleet):
        await start_fleet(target, fleet, limit_s)


def _saturate(target: Target, run: Callable[[int], load.Load], clients: int) -> tuple[float, float]:
    pid = pid_of(target.nodes[0])
    before, result = cpu_s(pid), run(clients)
    return result.rate, 100 * (cpu_s(pid) - before) / result.seconds


def _loads(target: Target, fleet: Fleet, seconds: float) -> dict[str, Callable[[int], load.Load]]:
    # Without TLS, because wrk's handshakes would take a tenth of such a short run.
    http, (dns,), headers = target.address(), fleet.endpoints.dns, fleet.endpoints.headers
    instances = random.Random(1).choices(range(fleet.size.instances), k=REQUESTS)
    services = [f"service-{one // INSTANCES_PER_SERVICE}" for one in instances]

    def over_http(requests: Iterable[Request]) -> Callable[[int], load.Load]:
        encoded = [request._replace(headers=headers).encode() for request in requests]
        return partial(load.closed_loop, http, encoded, seconds)

    beats, lookups = [*map(heartbeat, instances)], [*map(CONSUL.lookup, services)]
    changes = (fleet.definition(one, version) for version, one in enumerate(instances))
    return {
        "Heartbeats": over_http(beats),
        "Lookups": over_http(lookups),
        "Both in turn": over_http(one for pair in zip(beats, lookups, strict=True) for one in pair),
        "DNS lookups": partial(
            load.dns_loop, dns, [make_query(f"{one}.service.consul") for one in services], seconds
        ),
        "Registrations": over_http(put_json("/v1/agent/service/register", body) for body in changes),
    }
