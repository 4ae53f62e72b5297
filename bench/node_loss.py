"""Kills one of three nodes for longer than the grace period, and follows its instances and their probes.

    bench/run.sh node_loss                                     10,000 instances with an HTTP check every 10 s
    bench/run.sh node_loss --instances 300 --interval 2 --grace 5

The instances are registered through all nodes. The leader is killed, and restarted once its instances have moved.
The exit code is 1 if the survivors' instances differ by more than 10 %, if a probe is more than one interval late, or
if the restarted node does not run at least 90 % of its share of the probes.
"""

import argparse
import asyncio
import json
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise

from bench.harness.cli import new_parser, run_main
from bench.harness.clusters import newest_term, temporary_cluster
from bench.harness.worker import Pipe, worker
from bench.removals import report
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, Node, wait_until

SERVICES = 100
TOLERANCE = 0.1
POLL_S = 1.0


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


def register(node: Node, n: int, port: int, interval_s: float) -> None:
    check = {"HTTP": f"http://127.0.0.1:{port}/{n}", "Interval": f"{interval_s}s", "Timeout": "10s"}
    address = f"127.1.{n // 250 % 250}.{n % 250 + 1}"
    body = {"Name": f"app-{n % SERVICES}", "ID": f"app-{n}", "Address": address, "Port": 80, "Check": check}
    reply = node.put("/v1/agent/service/register", json.dumps(body).encode())
    assert reply.status == 200, reply.text


def instances(reader: Node, node: Node) -> int:
    """Return how many instances the catalog has on `node`."""
    found = reader.get(f"/v1/catalog/node-services/{node.name}").json() or {}
    return sum(service["Service"] != "consul" for service in found.get("Services") or ())


def probed(node: Node) -> int:
    """Return how many checks the node probes."""
    (count,) = re.findall(r"^raftreg_checks_probed (\S+)", node.get("/metrics").text, re.MULTILINE)
    return int(float(count))


def seconds_until(holds: Callable[[], bool], since: float, limit_s: float) -> float | None:
    """Poll slowly, so as not to load the nodes. Return None if the condition is still false at the limit."""
    while not holds():
        if time.monotonic() - since > limit_s:
            return None
        time.sleep(POLL_S)
    return time.monotonic() - since


def largest_gap(arrivals: Iterable[list[float]], start: float, end: float) -> float:
    """Return the longest time without a probe of one check that overlaps the period. An open gap counts until `end`."""
    gaps = (pairwise([*(at for at in times if at < end), end]) for times in arrivals)
    return max(after - before for pairs in gaps for before, after in pairs if after > start)


def lose(options: argparse.Namespace, cluster: Cluster, lost: Node) -> list[bool]:
    """Kill the node, and wait until its instances have moved."""
    survivors = [node for node in cluster.running() if node is not lost]
    own, limit_s, since = instances(lost, lost), options.grace + options.patience, time.monotonic()
    lost.kill()
    cluster.leader(other_than=lost.name)
    first = seconds_until(lambda: instances(survivors[0], lost) < own, since, limit_s)
    last = seconds_until(lambda: instances(survivors[0], lost) == 0, since, limit_s)
    if first is None or last is None:
        return [report(f"{lost.name} still has instances after {limit_s:g} s", False)]
    print(f"the {own:,} instances of {lost.name} moved from {first:.0f} to {last:.0f} s after it was killed")
    time.sleep(2 * options.interval)
    counts = [instances(node, node) for node in survivors]
    is_even = sum(counts) == options.instances and max(counts) <= (1 + TOLERANCE) * min(counts)
    return [report(f"the survivors have {counts} instances, and probe {[*map(probed, survivors)]}", is_even)]


def restore(options: argparse.Namespace, cluster: Cluster, node: Node) -> bool:
    """Restart the node, and wait until it probes its share."""
    since, least = time.monotonic(), (1 - TOLERANCE) * options.instances / len(cluster.nodes)
    cluster.start(node.name)
    took_s = seconds_until(lambda: probed(node) >= least, since, options.patience)
    time.sleep(2 * options.interval)
    when = f"not within {options.patience:g} s" if took_s is None else f"after {took_s:.0f} s"
    counts = {each.name: probed(each) for each in cluster.running()}
    return report(f"{node.name} probes its share again {when}: {counts}", counts[node.name] >= least)


def run(options: argparse.Namespace, cluster: Cluster, targets: Pipe) -> bool:
    nodes, port = cluster.running(), targets.recv()
    wait_until("the feature level", lambda: all(node.status()["FeatureLevel"] == LEVEL_MAX for node in nodes))
    with ThreadPoolExecutor(8) as pool:
        numbers = range(options.instances)
        list(pool.map(lambda n: register(nodes[n % len(nodes)], n, port, options.interval), numbers))
    time.sleep(2 * options.interval)
    print(f"{options.instances:,} instances; the nodes probe {[*map(probed, nodes)]}")
    lost, term, killed = cluster.leader(), newest_term(cluster), time.monotonic()
    results = lose(options, cluster, lost)
    restarted = time.monotonic()
    results.append(restore(options, cluster, lost))
    ended = time.monotonic()
    failing = len(lost.get("/v1/health/state/critical").json())
    targets.send(None)
    arrivals = targets.recv().values()
    is_healthy = len(arrivals) == options.instances and not failing
    results.append(report(f"{len(arrivals):,} checks were probed, and {failing:,} are critical", is_healthy))
    for phase, start, end in (
        ("while it was down", killed, restarted),
        ("after its restart", restarted, ended),
    ):
        gap_s = largest_gap(arrivals, start, end)
        text = f"the largest gap between two probes of a check was {gap_s:.1f} s {phase}"
        results.append(report(text, gap_s <= 2 * options.interval))
    print(f"elections since the kill: {newest_term(cluster) - term}")
    return all(results)


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--instances", type=int, default=10_000)
    parser.add_argument("--interval", type=float, default=10.0, help="seconds between probes (default 10)")
    parser.add_argument("--grace", type=float, default=60.0, help="member-grace in seconds (default 60)")
    parser.add_argument(
        "--patience", type=float, default=300.0, help="seconds to wait for moves (default 300)"
    )
    parser.add_argument("--timing", choices=("lan", "wan"), default="lan", help="wan suits a busy machine")
    options = parser.parse_args()
    if options.instances < 30 or options.interval < 1:
        parser.error("use at least 30 instances, and an interval of at least 1 s")
    with (
        temporary_cluster(timing=options.timing, member_grace=f"{options.grace}s") as cluster,
        worker(serve_targets) as targets,
    ):
        return 0 if run(options, cluster, targets) else 1


if __name__ == "__main__":
    run_main(main)
