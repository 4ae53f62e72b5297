"""Measures how long each route and each large operation blocks a node's event loop, and so delays its heartbeats.

    bench/run.sh event_loop --only recurse,/v1/snapshot     the cases whose names contain one of these
    bench/run.sh event_loop --scale 0.1                     a tenth of the data

Three nodes are filled with data. A probe in each records the longest event loop iteration, by three clocks:

    CPU      CPU time of the loop's thread: TOO LONG above --most-ms
    wall     wall-clock time, which includes other load on the machine and is not checked
    blocked  time spent waiting while other threads of the node ran, usually for the GIL: BLOCKED above --most-ms

The exit code is 1 if a case exceeds a limit, causes an election, or fails.
"""

import argparse
import json
import mmap
import statistics
import tempfile
import time
from collections.abc import Iterator
from dataclasses import asdict, fields
from itertools import chain
from pathlib import Path

from bench.event_loop import reads, writes
from bench.event_loop.measurement import Bench, Case, Row, measure, probed, settle
from bench.harness import datasets
from bench.harness.cli import new_parser, run_main, table_head, table_row
from bench.harness.clusters import address_of
from bench.harness.datasets import Sizes
from bench.harness.load import fill

HEAD = (
    "Case".ljust(60),
    "Status".ljust(10),
    "Bytes".ljust(9),
    "Seconds",
    "Leader CPU ms",
    "Wall  ",
    "Blocked",
)
HEAD_FOLLOWERS = ("Followers CPU ms", "Wall  ", "Blocked", "Result")


def format_row(row: Row, most_ms: float) -> str:
    stalls = [round(ms, 1) for one in (row.leader, row.followers) for ms in (one.cpu, one.wall, one.blocked)]
    cells = [row.name, row.status, row.bytes, round(row.seconds, 3), *stalls, row.verdict(most_ms) or "ok"]
    return table_row(cells, HEAD + HEAD_FOLLOWERS)


def new_memory_ms() -> float:
    """Return the CPU time to fault in 4 MiB of new memory, which is a lower bound for a large write."""
    size, taken, mappings = 4 << 20, [], []
    for _ in range(25):
        mappings.append(mmap.mmap(-1, size, mmap.MAP_PRIVATE))
        began = time.thread_time()
        for page in range(0, size, mmap.PAGESIZE):
            mappings[-1][page] = 1
        taken.append((time.thread_time() - began) * 1e3)
    return statistics.median(taken)


def fill_all(bench: Bench) -> None:
    sizes, leader = bench.sizes, address_of(bench.cluster.leader())
    nodes = bench.cluster.running()
    for n, node in enumerate(nodes):
        share = len(range(n, sizes.instances, len(nodes)))
        fill(address_of(node), datasets.instances(share, node.name))
    parts = (
        datasets.nodes(sizes.nodes),
        datasets.sessions(sizes.sessions),
        datasets.directories(datasets.SMALL, sizes.small_keys),
        datasets.tree(datasets.BIG, sizes.keys, sizes.value_bytes),
    )
    fill(leader, chain(*parts))
    enabled = bench.cluster.leader().request("PUT", "/v1/connect/ca/configuration", b'{"Provider": "consul"}')
    assert enabled.status == 200, enabled.text


def cases(only: list[str]) -> Iterator[tuple[str, Case]]:
    for name, case in chain(reads.cases(), writes.cases()):
        if not only or any(text in name for text in only):
            yield name, case


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = new_parser(__doc__)
    parser.add_argument(
        "--only", default="", metavar="TEXT,...", help="cases whose names contain one of these"
    )
    parser.add_argument("--list", action="store_true", help="print the names of the cases")
    parser.add_argument("--most-ms", type=float, default=10.0, help="limit for one iteration (default 10)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies all sizes except --value-bytes")
    for size in fields(Sizes):
        name = size.name.replace("_", "-")
        parser.add_argument(
            f"--{name}", type=int, default=size.default, metavar="N", help=f"({size.default:,})"
        )
    return parser.parse_args(arguments)


def sizes_of(options: argparse.Namespace) -> Sizes:
    given = {size.name: getattr(options, size.name) for size in fields(Sizes)}
    scaled = {name: max(1, round(value * options.scale)) for name, value in given.items()}
    return Sizes(**scaled | {"value_bytes": options.value_bytes})


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    wanted = list(cases([text for text in options.only.split(",") if text]))
    if options.list or not wanted:
        print("\n".join(name for name, _ in wanted) or "no case has such a name: --list shows them")
        return 0 if wanted else 2
    settings = {"dns": "127.0.0.1:0", "snapshot_entries": str(writes.SNAPSHOT_ENTRIES)}
    rows: list[Row] = []
    with (
        tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder,
        probed(Path(folder), settings) as cluster,
    ):
        cluster.start()
        bench = Bench(cluster, sizes_of(options))
        began = time.monotonic()
        fill_all(bench)
        settle(cluster)
        print(f"filled in {time.monotonic() - began:.0f} s: {asdict(bench.sizes)}")
        print(
            f"page faults for 4 MiB of new memory take {new_memory_ms():.1f} ms\n{table_head(HEAD + HEAD_FOLLOWERS)}"
        )
        for name, case in wanted:
            rows.append(measure(bench, name, case))
            print(format_row(rows[-1], options.most_ms))
    if options.json is not None:
        options.json.write_text(json.dumps([asdict(row) for row in rows], indent=1) + "\n", "utf-8")
    failed = [row for row in rows if row.verdict(options.most_ms)]
    print(f"{len(failed)} of {len(rows)} cases failed" if failed else "no iteration was too long")
    return 1 if failed else 0


if __name__ == "__main__":
    run_main(main)
