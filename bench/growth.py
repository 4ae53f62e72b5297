"""Do time and memory grow no faster than the data? The same measurements with one, three and ten times as much.

    python -m bench.growth                    up to 1,000,000 keys, 100,000 instances and 10,000 watchers
    python -m bench.growth --scale 0.1        a tenth of that
    python -m bench.growth --cycles 1000000   instead: does memory stay flat while instances come and go?

Three nodes get keys of 64 bytes, services of ten instances, and clients that wait for one change. The table, and
`growth.svg`, tell how long it takes to fill them, the memory and the disk of a node, the restart of a node, and the
time until the last watcher has its answer. What a node takes without data is not counted.

The exit code is 1 if one of them grew more than the data did, by a quarter or more, or if the nodes would take more
memory together than `--memory` allows.

With `--cycles`, 128 clients register and deregister instances with distinct names, half through the catalog and half
through the agent API. The exit code is 1 if a node's memory grows by 10 % or more after the first tenth of the cycles.
It takes about 70,000 cycles to fill the tables that have a fixed size, so fewer than 700,000 in all will fail.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.harness.load import fill
from bench.harness.machine import disk_mib
from bench.harness.plots import PROPERTIES
from bench.harness.table import number, print_columns
from bench.harness.watchers import watching
from bench.stopping import stoppable
from bench.turns.contents import Body, set_key, transactions
from bench.turns.rows import settle
from tests.e2e.cluster import Cluster, Node

STEPS = (1, 3, 10)
KEYS, INSTANCES, WATCHERS = 100_000, 10_000, 1_000  # of the first step
PER_SERVICE, PER_NODE = 10, 100
VALUE = "x" * 64
MOST = 1.25  # times the growth of the data
WATCHED = "/v1/kv/watched"
CYCLE_CLIENTS, CYCLE_STEPS, CYCLE_GROWTH_MAX = 128, 10, 0.1
Row = dict[str, float]


class TooLarge(Exception):
    """The nodes take more memory than they may."""


def keys(begin: int, end: int) -> Iterator[Body]:
    """Keys from one number to another."""
    return (set_key(f"grown/{number:08d}", VALUE) for number in range(begin, end))


def hosts(begin: int, end: int) -> Iterator[Body]:
    """The nodes of these instances."""
    for host in range(begin // PER_NODE, (end - 1) // PER_NODE + 1):
        yield {"Node": {"Verb": "set", "Node": {"Node": f"host-{host}", "Address": "10.0.0.1"}}}


def instances(begin: int, end: int) -> Iterator[Body]:
    """Instances of services, on nodes that are there."""
    for place in range(begin, end):
        service = {"ID": f"i{place}", "Service": f"grown-{place // PER_SERVICE}", "Port": 80}
        yield {"Service": {"Verb": "set", "Node": f"host-{place // PER_NODE}", "Service": service}}


def measure(cluster: Cluster, times: int, before: int, scale: float, base: Row) -> Row:
    """Fill the cluster from `before` times the first step to `times`, and look at it."""
    leader = cluster.leader()
    sizes = [round(size * scale) for size in (KEYS, INSTANCES, INSTANCES)]
    began = time.monotonic()
    for contents, size in zip((keys, hosts, instances), sizes, strict=True):
        fill(("127.0.0.1", leader.http), transactions(contents(size * before, size * times)))
    filled = (time.monotonic() - began) * times / (times - before)
    settle(cluster)
    memory = max(node.resident_mib() for node in cluster.running())
    disk = max(disk_mib(node.data) for node in cluster.running())
    seen = _wake(leader, round(WATCHERS * scale * times))
    restart = _restart(next(node for node in cluster.running() if node is not leader))
    found = {
        "fill, s": filled,
        "memory, MiB": memory,
        "disk, MiB": disk,
        "restart, s": restart,
        "seen, s": seen,
    }
    return {name: value - base.get(name, 0.0) for name, value in found.items()}


def _wake(leader: Node, watchers: int) -> float:
    """Seconds from a change until the last watcher has its answer."""
    leader.put(WATCHED, b"before")
    with watching(leader.http, watchers, WATCHED) as waiting:
        began = time.monotonic()
        assert leader.put(WATCHED, b"after").status == 200
        answered = waiting.answered()
    assert len(answered) == watchers, f"{watchers - len(answered)} watchers had no answer"
    return max(answered) - began


def _restart(node: Node) -> float:
    """Seconds from the start of a killed node until it serves."""
    node.kill()
    began = time.monotonic()
    node.start()
    while not node.is_ready():
        time.sleep(0.01)
    return time.monotonic() - began


def series(scale: float, memory_mib: float) -> list[Row]:
    """A row for each step. TooLarge if the next step would take more memory than the nodes may."""
    rows: list[Row] = []
    with (
        tempfile.TemporaryDirectory(prefix="growth-") as folder,
        # All watchers have one address.
        Cluster(Path(folder), http_max_conns_per_client="off") as cluster,
    ):
        cluster.start()
        empty = cluster.running()[-1]
        base = {"memory, MiB": empty.resident_mib(), "restart, s": _restart(empty)}
        for before, times in zip((0, *STEPS), STEPS, strict=False):
            if rows and (expected := rows[-1]["memory, MiB"] * times / before * 3) > memory_mib:
                raise TooLarge(f"{times} times as much would take {expected:,.0f} MiB of {memory_mib:,.0f}")
            rows.append({"data": times} | measure(cluster, times, before, scale, base))
            print(", ".join(f"{name} {number(value)}" for name, value in rows[-1].items()), flush=True)
    return rows


def _cycle(number: int) -> list[tuple[str, object]]:
    """Return the paths and bodies of one registration and its removal."""
    name = f"cycle-{number}"
    if number % 2:
        service = {"Name": name, "Address": "192.0.2.1", "Check": {"TTL": "1m"}}
        return [("agent/service/register", service), (f"agent/service/deregister/{name}", {})]
    host = {"Node": name, "Address": "192.0.2.1", "Service": {"Service": name}}
    return [("catalog/register", host), ("catalog/deregister", {"Node": name})]


async def _run_cycles(ports: list[int], numbers: Iterator[int]) -> None:
    async def client(port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for cycle in numbers:
            for path, body in _cycle(cycle):
                data = json.dumps(body)
                head = f"PUT /v1/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(data)}"
                writer.write(f"{head}\r\n\r\n{data}".encode())
                async with asyncio.timeout(60):
                    response = await reader.readuntil(b"\r\n\r\n")
                    length = response.partition(b"Content-Length: ")[2].partition(b"\r")[0]
                    text = await reader.readexactly(int(length or 0))
                assert response.startswith(b"HTTP/1.1 200"), f"{path}: {response[:12]!r} {text!r}"
        writer.close()

    await asyncio.gather(*(client(ports[place % len(ports)]) for place in range(CYCLE_CLIENTS)))


def cycles(count: int, nodes: int) -> int:
    """Print each node's memory after each tenth of the cycles, and return the exit code."""
    rows: list[list[float]] = []
    with tempfile.TemporaryDirectory(prefix="growth-") as folder, Cluster(Path(folder), nodes) as cluster:
        cluster.start()
        for step in range(CYCLE_STEPS):
            begin, end = count * step // CYCLE_STEPS, count * (step + 1) // CYCLE_STEPS
            asyncio.run(_run_cycles([node.http for node in cluster.running()], iter(range(begin, end))))
            rows.append([node.resident_mib() for node in cluster.running()])
            print(f"{end:,} cycles: {', '.join(f'{mib:.0f}' for mib in rows[-1])} MiB", flush=True)
    growth = max(last / first - 1 for first, last in zip(rows[0], rows[-1], strict=True))
    print(f"memory grew by {growth:.1%} after the first {count // CYCLE_STEPS:,} cycles")
    return int(growth >= CYCLE_GROWTH_MAX)


def grown(rows: list[Row]) -> dict[str, float]:
    """By how much more than the data each of them grew from the first row to the last."""
    first, last = rows[0], rows[-1]
    data = last["data"] / first["data"]
    return {name: last[name] / max(first[name], 1e-9) / data for name in first if name != "data"}


def plot(path: Path, rows: list[Row]) -> None:
    """A panel for each figure, with the line that it must not leave upwards."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    names = [name for name in rows[0] if name != "data"]
    with rc_context(PROPERTIES):
        drawing = Figure(figsize=(3 * len(names), 3), layout="constrained")
        for axis, name in zip(drawing.subplots(1, len(names)), names, strict=True):
            data = [row["data"] for row in rows]
            axis.plot(data, [row[name] for row in rows], marker="o", label="measured")
            axis.plot(data, [rows[0][name] * times for times in data], color="0.7", label="as the data")
            axis.set_title(name, loc="left", fontsize="medium")
            axis.set_xlabel("times the data")
            axis.set_ylim(bottom=0)
        axis.legend(fontsize="small")
        drawing.savefig(path)


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if something grew faster than the data."""
    parser = argparse.ArgumentParser(
        prog="python -m bench.growth",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--scale", type=float, default=1.0, help="of all sizes (1)")
    parser.add_argument("--memory", type=float, default=8192.0, metavar="MIB", help="of all nodes (8192)")
    parser.add_argument("--out", type=Path, default=Path("growth.svg"), metavar="FILE", help="(growth.svg)")
    parser.add_argument("--cycles", type=int, metavar="COUNT", help="run register/deregister cycles instead")
    parser.add_argument("--nodes", type=int, default=3, help="for --cycles (3)")
    options = parser.parse_args(arguments)
    if options.cycles:
        return cycles(options.cycles, options.nodes)
    try:
        rows = series(options.scale, options.memory)
    except TooLarge as error:
        print(f"stopped: {error}", file=sys.stderr)
        return 1
    plot(options.out, rows)
    factors = grown(rows)
    print_columns(
        [["", *(f"{row['data']:.0f}x" for row in rows), "growth / data"]]
        + [[name, *(number(row[name]) for row in rows), number(factors[name])] for name in factors]
    )
    wrong = [name for name, factor in factors.items() if factor > MOST]
    print(
        f"grows faster than the data: {'; '.join(wrong)}" if wrong else "nothing grows faster than the data"
    )
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(stoppable(main))
