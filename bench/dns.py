"""Measures DNS queries per second: of the resolver alone in this process, and of a node over UDP.

bench/run.sh dns --seconds 5 --clients 8
"""

import time
from collections.abc import Iterator

from bench.harness.apis import put_json
from bench.harness.cli import new_parser, run_main, table
from bench.harness.clusters import address_of, temporary_cluster
from bench.harness.load import dns_loop, fill
from raftreg.clock import SystemClock
from raftreg.dns import Responder, ZoneSettings
from raftreg.model import Check, Node, Service
from raftreg.state import QueryResult, State, StateQuery
from raftreg.state.commands import Register, WriteRequest
from tests.dns.messages import make_query
from tests.e2e.cluster import free_ports

# Large enough for all instances.
EDNS_SIZE = 4096
COUNTS = (3, 50)


def cases() -> Iterator[tuple[str, bytes]]:
    """Yield the title and the message of each query."""
    for count in COUNTS:
        for kind in ("A", "SRV"):
            yield f"{kind}, {count} instances", make_query(f"web{count}.service.consul", kind, edns=EDNS_SIZE)
    yield "A, 50 instances, without EDNS (3 records)", make_query("web50.service.consul", "A")
    yield "NXDOMAIN", make_query("none.service.consul", "A", edns=EDNS_SIZE)


def measure_in_process(seconds: float) -> Iterator[tuple[str, float]]:
    state = State()
    for count in COUNTS:
        for number in range(count):
            name = f"node-{count}-{number}"
            command = Register(
                name,
                Node(name, "", f"10.{count}.0.{number}"),
                Service(name, f"web{count}", f"web{count}", port=8000 + number),
                (Check(name, "c", "c", "passing", service_id=f"web{count}"),),
            )
            state.apply(WriteRequest(name.encode(), 0, command))

    def lookup(query: StateQuery[object]) -> QueryResult[object]:
        return query.run(state)

    responder = Responder(lookup, ZoneSettings(), SystemClock())  # type: ignore[arg-type]
    for title, query in cases():
        count, began = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - began) < seconds:
            for _ in range(100):
                responder.answer(query)
            count += 100
        yield title, count / elapsed


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each case (default 2)")
    parser.add_argument("--clients", type=int, default=4, help="each adds 16 queries in flight (default 4)")
    options = parser.parse_args()
    in_process, (port,) = dict(measure_in_process(options.seconds)), free_ports(1)
    rows = []
    with temporary_cluster(1, dns=f"127.0.0.1:{port}") as cluster:
        bodies = (
            {"Node": f"node-{count}-{n}", "Address": f"10.{count}.0.{n}"}
            | {"Service": {"Service": f"web{count}", "Port": 8000 + n}}
            for count in COUNTS
            for n in range(count)
        )
        fill(address_of(cluster["n1"]), (put_json("/v1/catalog/register", body) for body in bodies))
        for title, query in cases():
            load = dns_loop(("127.0.0.1", port), [query], options.seconds, 16 * options.clients)
            rows.append([title, f"{in_process[title]:,.0f}", f"{load.rate:,.0f}"])
    print(table(["Queries per second", "In process", "Over UDP"], rows))
    return 0


if __name__ == "__main__":
    run_main(main)
