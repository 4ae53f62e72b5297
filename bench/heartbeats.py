"""Measures the CPU time of a TTL heartbeat on three nodes, and heartbeats during a flood of lookups.

    bench/run.sh heartbeats cpu --against DIR    alternates with another checkout; the result is the ratio
    bench/run.sh heartbeats overload             lookups at three times the capacity of one node; also with --kill

`overload` exits with 1 if a TTL expired, if there was an unexpected election, or if a served lookup took too long.
"""

import asyncio
import gc
import itertools
import json
import resource
import tempfile
import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from statistics import median

import uvloop

from bench.harness.apis import put_json
from bench.harness.cli import new_parser, number, run_main, table
from bench.harness.client import Address, BlockingClient, Connection, Request
from bench.harness.clusters import ROOT, address_of, newest_term, pid_of
from bench.harness.load import closed_loop, fill, percentile
from bench.harness.machine import cpu_s
from tests.e2e.cluster import Cluster

INSTANCES = 300  # each with its own connection
RATE = 500  # heartbeats per second
TTL_S = 5
CONNECTIONS_MAX = 8000  # of the flood
SERVED_S_MAX = 5.0
# Each lookup differs from the others, so that none is a cache hit. Responses for 300 instances are built in chunks.
LOOKUPS = {
    "small": "/v1/health/service/api?filter=Service.Port!%3D{}",
    "regex": "/v1/health/service/api?filter=Service.ID+not+matches+%22{}x%22",
    "large": "/v1/health/service/web?filter=Service.Port%3D%3D{}",
}


class OpenLoop:
    """Sends requests at a fixed rate, whether or not earlier ones have completed. Status 0 is a broken connection."""

    def __init__(self, addresses: Sequence[Address], requests: Iterator[bytes], connections_max: int) -> None:
        self._addresses, self._requests = itertools.cycle(addresses), requests
        self._unopened, self._stack = connections_max, AsyncExitStack()
        self._idle: deque[Connection] = deque()
        self.served_s: list[float] = []
        self.statuses: Counter[int] = Counter()
        self.unsent = 0  # because all connections were busy

    async def run(self, rate: float, seconds: float, opened: int = 0) -> None:
        """Open `opened` connections first, which are used in turn."""
        async with self._stack, asyncio.TaskGroup() as group:
            self._idle.extend([await self._connect() for _ in range(opened)])
            began = time.monotonic()
            for count in range(round(rate * seconds)):
                due = began + count / rate
                await asyncio.sleep(max(0.0, due - time.monotonic()))
                group.create_task(self._send(due))

    async def _connect(self) -> Connection:
        self._unopened -= 1
        return await self._stack.enter_async_context(Connection(next(self._addresses)))

    async def _send(self, due: float) -> None:
        if not self._idle and not self._unopened:
            self.unsent += 1
            return
        try:
            connection = self._idle.popleft() if self._idle else await self._connect()
            status, _ = await connection.send(next(self._requests))
            if b"\r\nConnection: close" not in connection.head:
                self._idle.append(connection)
        except (OSError, EOFError):
            status = 0
        self.statuses[status] += 1
        if status == 200:
            self.served_s.append(time.monotonic() - due)

    def cells(self) -> list[str]:
        served, shed = self.statuses[200], self.statuses[503]
        counts = served, shed, self.statuses.total() - served - shed, self.unsent
        times_s = [percentile(self.served_s or [0.0], share) for share in (0.5, 0.99, 1.0)]
        return [*map(str, counts), *(number(1000 * one) for one in times_s)]


@contextmanager
def running(checkout: Path) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder, Cluster(Path(folder)) as cluster:
        for node in cluster.nodes.values():
            node.environ |= {"PYTHONPATH": str(checkout.resolve()), "PYTHONSAFEPATH": "1"}
        cluster.start()
        yield cluster


def register(address: Address, ttl_s: int) -> None:
    check = {"TTL": f"{ttl_s}s", "Status": "passing"}
    bodies = ({"ID": f"i{n}", "Name": "web", "Port": n, "Check": check} for n in range(INSTANCES))
    fill(address, (put_json("/v1/agent/service/register", body) for body in bodies))


def heartbeats(addresses: Sequence[Address], headers: str = "") -> OpenLoop:
    requests = [
        Request("PUT", f"/v1/agent/check/pass/service:i{n}", "", headers).encode() for n in range(INSTANCES)
    ]
    return OpenLoop(addresses, itertools.cycle(requests), 2 * INSTANCES)


def cpu_per_heartbeat_us(cluster: Cluster, seconds: float) -> float:
    """Return the CPU time of all nodes, including their idle work."""
    load, pids = heartbeats(list(map(address_of, cluster.running()))), list(map(pid_of, cluster.running()))
    before_s = cpu_s(*pids)
    uvloop.run(load.run(RATE, seconds, INSTANCES))
    if load.statuses.keys() != {200}:
        raise OSError(f"heartbeats failed: {dict(load.statuses)}")
    return 1e6 * (cpu_s(*pids) - before_s) / load.statuses[200]


def measure_cpu(checkouts: Sequence[Path], seconds: float, rounds: int) -> int:
    with ExitStack() as stack:
        clusters = [stack.enter_context(running(checkout)) for checkout in checkouts]
        for cluster in clusters:
            register(address_of(cluster.leader()), 600)
        results = [[cpu_per_heartbeat_us(cluster, seconds) for cluster in clusters] for _ in range(rounds)]
    rows = [[*map(number, one), f"{one[0] / one[-1]:.2f}"] for one in results]
    print(table([*(f"CPU per heartbeat of {checkout}, us" for checkout in checkouts), "Ratio"], rows))
    print(f"\nmedian ratio: {median(one[0] / one[-1] for one in results):.2f}")
    return 0


def check_indexes(client: BlockingClient) -> dict[str, int]:
    # A blocking query is never shed.
    checks = json.loads(client.send(Request("GET", "/v1/health/checks/web?index=1")))
    return {check["CheckID"]: check["ModifyIndex"] for check in checks}


def keep_alive(address: Address, seconds: float) -> tuple[list[list[str]], int]:
    """Send heartbeats. Return their rows, and how many checks have changed meanwhile."""
    pooled, single = heartbeats([address]), heartbeats([address], "Connection: close\r\n")

    async def run() -> None:
        await asyncio.gather(pooled.run(INSTANCES / 2, seconds, INSTANCES), single.run(5, seconds))

    with BlockingClient(address) as client:
        indexes = check_indexes(client)
        uvloop.run(run())
        expired = len(check_indexes(client).items() - indexes.items())
    return [["heartbeats", *pooled.cells()], ["heartbeats, new connections", *single.cells()]], expired


def measure_overload(checkout: Path, seconds: float, role: str, lookup: str, *, kills: bool) -> int:
    with running(checkout) as cluster, ProcessPoolExecutor(1) as pool:
        address = address_of(cluster.leader() if role == "leader" else cluster.followers()[0])
        register(address, 600)
        bodies = ({"ID": f"a{n}", "Name": "api", "Port": n} for n in range(50))
        fill(address, (put_json("/v1/agent/service/register", body) for body in bodies))
        sample = [Request("GET", lookup.format(n)).encode() for n in range(-100_000, 0)]
        capacity = closed_loop(address, sample, 2.0, clients=16).rate
        register(address, TTL_S)
        leader, term = cluster.leader(), newest_term(cluster)
        beating = pool.submit(keep_alive, address, seconds + 2)
        lookups = (Request("GET", lookup.format(n)).encode() for n in itertools.count())
        flood = OpenLoop([address], lookups, CONNECTIONS_MAX)

        async def run() -> int:
            await asyncio.sleep(1.0)
            if kills:
                asyncio.get_running_loop().call_later(max(0.0, seconds - 10), leader.kill)
            flooding = asyncio.create_task(flood.run(3 * capacity, seconds))
            await asyncio.sleep(seconds)
            last_term = await asyncio.to_thread(newest_term, cluster)
            await flooding
            return last_term

        elections = uvloop.run(run()) - term
        (rows, expired), later = beating.result(), newest_term(cluster) - term - elections
    print(f"capacity of the {role}: {capacity:,.0f} lookups per second; offered: three times that\n")
    head = ["Requests", "Served", "Shed", "Failed", "Not sent", "p50, ms", "p99, ms", "Worst, ms"]
    print(table(head, [*rows, ["lookups", *flood.cells()]]))
    print(
        f"\nexpired TTLs: {expired}, elections: {elections}, and {later} when all clients disconnected at once"
    )
    is_bounded = max(flood.served_s, default=SERVED_S_MAX) < SERVED_S_MAX
    return 0 if is_bounded and not expired and (kills or not elections) else 1


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("what", choices=("cpu", "overload"), nargs="?", default="cpu")
    parser.add_argument("--against", type=Path, metavar="DIR", help="another checkout, to measure in turn")
    parser.add_argument(
        "--seconds", type=float, help="of a round (default 10), or of the overload (default 60)"
    )
    parser.add_argument("--rounds", type=int, default=5, help="of `cpu` (default 5)")
    parser.add_argument(
        "--role", choices=("leader", "follower"), default="leader", help="of the flooded node"
    )
    parser.add_argument(
        "--kill", action="store_true", help="flood a follower, and kill the leader 10 s before the end"
    )
    parser.add_argument(
        "--lookups", choices=LOOKUPS, default="small", help="large ones filter 300 instances, the others 50"
    )
    options = parser.parse_args()
    if options.against is not None and not (options.against / "raftreg/__main__.py").is_file():
        parser.error(f"{options.against} is not a checkout of raftreg")
    checkouts = [ROOT] if options.against is None else [ROOT, options.against]
    if options.what == "cpu":
        return measure_cpu(checkouts, options.seconds or 10.0, options.rounds)
    gc.disable()  # A collection would pause the load.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    role, codes = "follower" if options.kill else options.role, []
    for checkout in checkouts:
        print(f"\n{checkout}")
        codes.append(
            measure_overload(
                checkout, options.seconds or 60.0, role, LOOKUPS[options.lookups], kills=options.kill
            )
        )
    return codes[0]


if __name__ == "__main__":
    run_main(main)
