"""Measures the CPU time that Eureka clients cost a follower, while one instance changes per second.

Each client has its own connection, and fetches the delta as gzipped JSON every 30 s. The run takes five minutes,
because the delta lists every instance for three minutes after the registrations.

bench/run.sh eureka --instances 10000 --clients 2000
"""

import asyncio
import gzip
import json
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import count

from bench.harness.cli import new_parser, run_main, table_head, table_row
from bench.harness.client import Address, Connection, Request
from bench.harness.clusters import address_of, pid_of, temporary_cluster
from bench.harness.machine import cpu_s
from raftreg.config.client_limits import raise_open_files
from raftreg.eureka.mirror import DELTA_RETENTION_S
from raftreg.eureka.registration import OWN_DATA_CENTER

INTERVAL_S = 30
PER_APP = 10
DELTA = Request("GET", "/eureka/apps/delta", headers="Accept: application/json\r\nAccept-Encoding: gzip\r\n")
HEAD = (
    "Load, in addition to the changes      ",
    "Requests per second",
    "Instances in the delta",
    "% of a core",
)


def registration(number: int, status: str = "UP") -> Request:
    """Return a registration with the fields that Spring sends. Its lease outlasts the run."""
    app, host = f"app-{number // PER_APP}", f"10.0.{number // 250}.{number % 250}"
    url = f"http://{host}:6001/"
    body = {
        "app": app,
        "instanceId": f"i-{number}",
        "hostName": host,
        "ipAddr": host,
        "vipAddress": app,
        "port": {"$": 6001, "@enabled": "true"},
        "dataCenterInfo": OWN_DATA_CENTER,
        "status": status,
        "leaseInfo": {"durationInSecs": 3600},
        "metadata": {"zone": "a", "management.port": "6001"},
        "secureVipAddress": app,
        "homePageUrl": url,
        "statusPageUrl": url + "actuator/info",
        "healthCheckUrl": url + "actuator/health",
        "lastDirtyTimestamp": time.time_ns() // 1_000_000,
    }
    return Request("POST", f"/eureka/apps/{app}", json.dumps({"instance": body}))


def heartbeat(number: int) -> Request:
    return Request("PUT", f"/eureka/apps/app-{number // PER_APP}/i-{number}?status=UP")


async def send(connection: Connection, request: Request) -> bytes:
    status, body = await connection.send(request.encode())
    return request.check(200 if status == 204 else status, body)


async def register(address: Address, numbers: range) -> None:
    async with Connection(address) as connection:
        for number in numbers:
            await send(connection, registration(number))


async def keep_changing(address: Address, instances: int) -> None:
    began = time.monotonic()
    async with Connection(address) as connection:
        for second in count():
            await asyncio.sleep(began + second - time.monotonic())
            await send(connection, registration(second * 37 % instances, "DOWN"))


async def measure(
    title: str, address: Address, pid: int, clients: int, requests_of: Callable[[int], list[Request]]
) -> None:
    """Send each client's requests once, spread evenly over the interval, and print the node's CPU use."""

    async def client(number: int, connection: Connection) -> int:
        await asyncio.sleep(INTERVAL_S * number / clients)
        return len([await send(connection, request) for request in requests_of(number)])

    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(Connection(address)) for _ in range(clients)]
        began, used = time.monotonic(), cpu_s(pid)
        sent = sum(await asyncio.gather(*map(client, range(clients), connections)))
        elapsed, used = time.monotonic() - began, cpu_s(pid) - used
    listed = await delta_size(address)
    print(table_row([title, sent / elapsed, listed, 100 * used / elapsed], HEAD))


async def delta_size(address: Address) -> int:
    async with Connection(address) as connection:
        apps = json.loads(gzip.decompress(await send(connection, DELTA)))["applications"]["application"]
    return sum(len(app["instance"]) for app in apps)


async def run(address: Address, pid: int, instances: int, clients: int) -> None:
    await asyncio.gather(*(register(address, range(first, instances, 32)) for first in range(32)))
    settled = time.monotonic() + DELTA_RETENTION_S + 10
    load = partial(measure, address=address, pid=pid, clients=clients)
    async with asyncio.TaskGroup() as tasks:
        changing = tasks.create_task(keep_changing(address, instances))
        print(table_head(HEAD))
        await load("Deltas, right after the registrations", requests_of=lambda number: [DELTA])
        await load("None", requests_of=lambda number: [])
        await asyncio.sleep(settled - time.monotonic())
        await load("Deltas", requests_of=lambda number: [DELTA])
        await load("Deltas and heartbeats", requests_of=lambda number: [DELTA, heartbeat(number % instances)])
        changing.cancel()


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--instances", type=int, default=10_000, help="default 10000")
    parser.add_argument("--clients", type=int, default=2000, help="default 2000")
    options = parser.parse_args()
    raise_open_files()
    with temporary_cluster() as cluster:
        node = cluster.followers()[0]
        asyncio.run(run(address_of(node), pid_of(node), options.instances, options.clients))
    return 0


if __name__ == "__main__":
    run_main(main)
