"""Runs thousands of HTTP checks on one node, and measures their CPU use and how late they start.

    bench/run.sh health_checks                      2,000 checks every 10 s, 50 of them to a black hole
    bench/run.sh health_checks --checks 5000 --seconds 120

A black hole accepts connections and never responds. Lateness is measured twice: by the node's own histogram, and at the
target, relative to each check's most punctual probe. The machine's scheduling delay is shown for comparison.
The exit code is 1 if a check that should pass does not.
"""

import argparse
import asyncio
import json
import re
import socket
import time
from collections import defaultdict
from contextlib import closing, suppress

from bench.harness.cli import new_parser, number, run_main, table
from bench.harness.clusters import pid_of, temporary_cluster
from bench.harness.load import percentile
from bench.harness.machine import cpu_s, scheduling_delays
from bench.harness.worker import Pipe, worker
from tests.e2e.cluster import Node, wait_until

_BUCKET = re.compile(r'raftreg_check_lateness_seconds_bucket\{le="([^"]+)"\} (\S+)')
BLACK_HOLE_TIMEOUT = "10s"


def serve_targets(pipe: Pipe) -> None:
    """Send the port, respond with 200 until the parent sends anything, then send the arrival times by path."""
    arrivals: defaultdict[bytes, list[float]] = defaultdict(list)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # A node that is killed abandons its probes.
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            arrivals[(await reader.readuntil(b"\r\n\r\n")).split()[1]].append(time.monotonic())
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")

    async def serve() -> None:
        server = await asyncio.start_server(respond, "127.0.0.1", 0, backlog=1024)
        pipe.send(server.sockets[0].getsockname()[1])
        await asyncio.to_thread(pipe.recv)
        pipe.send(arrivals)
        await server.serve_forever()

    asyncio.run(serve())


def register(node: Node, n: int, url: str, interval: str) -> None:
    check = {"HTTP": url, "Interval": interval, "Timeout": BLACK_HOLE_TIMEOUT}
    document = {"Name": f"bench-{n}", "Address": "10.0.0.9", "Port": 80, "Check": check}
    reply = node.put("/v1/agent/service/register", json.dumps(document).encode())
    assert reply.status == 200, reply.text


def buckets(node: Node) -> dict[float, float]:
    """Return the node's cumulative histogram of probe lateness."""
    text = node.get("/v1/agent/metrics?format=prometheus").text
    return {float(bound): float(count) for bound, count in _BUCKET.findall(text)}


def bound_of(share: float, before: dict[float, float], after: dict[float, float]) -> float:
    """Return the smallest bucket bound that covers this share of the probes between two readings."""
    counts = {bound: after[bound] - before[bound] for bound in after}
    return min(bound for bound, count in counts.items() if count >= share * counts[float("inf")])


def relative_lateness(arrivals: dict[bytes, list[float]], interval_s: float, since: float) -> list[float]:
    """Return how late each probe arrived, relative to the most punctual probe of its check."""
    late: list[float] = []
    for times in arrivals.values():
        counted = [at for at in times if at >= since]
        offsets = [at - round((at - counted[0]) / interval_s) * interval_s for at in counted]
        late.extend(offset - min(offsets) for offset in offsets)
    return late


def run(options: argparse.Namespace, node: Node, targets: Pipe) -> bool:
    """Return whether all checks that should pass do."""
    pid, port, expected = pid_of(node), targets.recv(), options.checks - options.black_holes
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as black_hole:
        idle = cpu_s(pid)
        time.sleep(options.settle)
        idle = (cpu_s(pid) - idle) / options.settle
        for n in range(options.checks):
            target = black_hole.getsockname()[1] if n < options.black_holes else port
            register(node, n, f"http://127.0.0.1:{target}/{n}", f"{options.interval}s")
        wait_until("all checks pass", lambda: passing(node) == expected, 6.0 * options.interval)
        # Let the checks spread out over the interval.
        time.sleep(2 * options.interval)
        before, cpu, since = buckets(node), cpu_s(pid), time.monotonic()
        with scheduling_delays() as delays:
            time.sleep(options.seconds)
        after, used, passed = buckets(node), (cpu_s(pid) - cpu) / (time.monotonic() - since), passing(node)
    targets.send(None)
    late, shares = relative_lateness(targets.recv(), options.interval, since), (0.5, 0.99, 1.0)
    rows = [
        ["node histogram (upper bound)", *(number(bound_of(share, before, after) * 1e3) for share in shares)],
        ["at the target", *(number(percentile(late, share) * 1e3) for share in shares)],
        ["scheduling delay", *(number(percentile(delays, share) * 1e3) for share in shares)],
    ]
    print(table(["Lateness, ms", "p50", "p99", "Max"], rows))
    probes = (after[float("inf")] - before[float("inf")]) / options.seconds
    print(f"\n{passed} of {expected} checks pass; {probes:.0f} probes per second")
    print(f"{used:.1%} of a core (idle {idle:.1%}), {node.resident_mib():.0f} MiB")
    return bool(passed == expected)


def passing(node: Node) -> int:
    return sum(check["Status"] == "passing" for check in node.get("/v1/agent/checks").json().values())


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--checks", type=int, default=2000)
    parser.add_argument("--black-holes", type=int, default=50)
    parser.add_argument("--interval", type=float, default=10.0, help="seconds")
    parser.add_argument("--seconds", type=float, default=60.0, help="to measure")
    parser.add_argument("--settle", type=float, default=5.0, help="idle seconds to measure first")
    options = parser.parse_args()
    with temporary_cluster(1) as cluster, worker(serve_targets) as targets:
        return 0 if run(options, cluster["n1"], targets) else 1


if __name__ == "__main__":
    run_main(main)
