"""Measures a whole fleet under an open-loop load, with TLS and access control enabled.

    bench/run.sh fleet --versus consul,etcd
    bench/run.sh fleet --capacity

At scale 1 there are 10,000 instances with a heartbeat every 10 s, 2,000 watchers of 100 services, and 20 registrations
and 1,000 lookups per second. The clients are spread over all nodes. The second measurement begins with `kill -9` of the
leader. etcd is used through its JSON gateway, with leases for heartbeats and a role instead of an ACL policy.

With --capacity, the fleet grows until a p99 exceeds 100 ms in two measurements in a row: first on three nodes, then
with two standbys added. --update-docs writes to docs/performance.md, or with --capacity to docs/production.md.
"""

import argparse
import asyncio
import gc
import json
import os
import resource
import ssl
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, contextmanager
from functools import partial
from pathlib import Path

import uvloop

from bench.harness.apis import ETCD, b64, put_json
from bench.harness.cli import describe_error, new_parser, number, run_main, table
from bench.harness.client import Request, fetch, succeeds
from bench.harness.clusters import ROOT, Consul, Raftreg, Target, find_program, new_target, pid_of
from bench.harness.fleet_clients import CHANGES, KINDS, Fleet, Rejected, Size, definition
from bench.harness.load import percentile
from bench.harness.machine import cpu_s, steal_meter
from bench.harness.tables import PRODUCTS, write_blocks
from raftreg.bench import machine
from tests.certificates import Authority
from tests.e2e.cluster import Node, free_ports, wait_until

PEERS = ("consul", "etcd")
TOKEN = "cccccccc-2222-4333-8444-555555555555"
RULES = 'service_prefix "service-" { policy = "write" }\nnode_prefix "" { policy = "read" }'
WARM_UP_S, PROGRESS_S = 2.0, 10.0
P99_MAX_MS, GROWTH = 100.0, 1.4
P99 = {kind: f"p99 of {kind}, ms" for kind in KINDS} | {CHANGES: "p99 from a change to its last watcher, ms"}
UNFINISHED = "Unfinished requests and changes"
BUSIEST, MEMORY = "CPU of the busiest node, % of a core", "Memory of the largest node, MiB"
Results = dict[str, float]


def _enable_tls(target: Target, authority: Authority) -> list[int]:
    """Add an HTTPS port to each node, and encrypt the traffic between nodes. The harness keeps using plain HTTP."""
    certificate, key = map(str, authority.issue("node"))
    ports = free_ports(len(target.nodes))
    for node, port in zip(target.nodes, ports, strict=True):
        if isinstance(target, Raftreg):
            node.arguments += [
                "--https",
                f"127.0.0.1:{port}",
                "--tls-cert-file",
                certificate,
                "--tls-key-file",
                key,
            ]
        elif target.api is ETCD:
            for peer in target.nodes:
                url = f"://127.0.0.1:{peer.raft}"
                node.arguments[:] = [one.replace(f"http{url}", f"https{url}") for one in node.arguments]
            node.arguments[node.arguments.index("--listen-client-urls") + 1] += f",https://127.0.0.1:{port}"
            node.arguments += ["--cert-file", certificate, "--key-file", key, "--peer-auto-tls"]
        else:
            files = (
                f'cert_file = "{certificate}" key_file = "{key}" ca_file = "{authority.files.certificate}"'
            )
            node.arguments += ["-hcl", f"ports {{ https = {port} }} {files} verify_outgoing = true"]
            _definitions_of(node).write_text("{}", "utf-8")
            node.arguments.append(f"-config-file={_definitions_of(node)}")
    return ports


def _load_definitions(target: Consul, instances: int, limit_s: float) -> None:
    """Give each agent its instances in a file. Through its API, each costs more than the one before."""
    for first, node in enumerate(target.nodes):
        services = [definition(n) | {"Token": TOKEN} for n in range(first, instances, len(target.nodes))]
        _definitions_of(node).write_text(json.dumps({"services": services}), "utf-8")
    reload = Request("PUT", "/v1/agent/reload").with_token(target.token)
    with ThreadPoolExecutor() as pool:
        list(pool.map(partial(fetch, request=reload, timeout_s=limit_s), target.addresses))


def _definitions_of(node: Node) -> Path:
    return node.data.with_suffix(".json")


def _log_in(target: Target) -> str:
    """Create the clients' identity, and return the header line that they send."""
    if target.api is ETCD:
        user = {"name": "fleet", "password": "fleet"}
        services = {"permType": "READWRITE", "key": b64("service/"), "range_end": b64("service0")}
        steps = [
            ("role/add", {"name": "fleet"}),
            ("role/grant", {"name": "fleet", "perm": services}),
            *(("user/add", user | {"name": name}) for name in ("root", "fleet")),
            *(("user/grant", {"user": name, "role": name}) for name in ("root", "fleet")),
            ("enable", {}),
            ("authenticate", user),
        ]
        address = target.address()
        bodies = [
            fetch(address, Request("POST", f"/v3/auth/{path}", json.dumps(body))) for path, body in steps
        ]
        header = f"Authorization: {json.loads(bodies[-1])['token']}\r\n"
    else:
        policy, token = (
            {"Name": "fleet", "Rules": RULES},
            {"SecretID": TOKEN, "Policies": [{"Name": "fleet"}]},
        )
        for kind, body in (("policy", policy), ("token", token)):
            # Consul rejects these until its ACL system has started.
            request = put_json(f"/v1/acl/{kind}", body).with_token(target.token)
            wait_until(f"a {kind} is created", partial(succeeds, target.address(), request, 30.0))
        header = f"X-Consul-Token: {TOKEN}\r\n"
    lookup = target.api.lookup("service-0")._replace(headers=header)
    wait_until("all nodes accept the token", lambda: all(succeeds(at, lookup) for at in target.addresses))
    return header


@contextmanager
def _cluster(product: str, standbys: int = 0) -> Iterator[tuple[Target, Fleet]]:
    with tempfile.TemporaryDirectory(prefix="raftreg-bench-") as name:
        folder, programs = Path(name), {peer: find_program(peer) for peer in PEERS}
        target = new_target(
            product.replace("raftreg", "raftreg-key"), folder, programs, acl=product != "etcd"
        )
        added = target.add_standbys(standbys) if isinstance(target, Raftreg) else []
        authority = Authority(folder)
        ports = _enable_tls(target, authority)
        try:
            for node in target.nodes:
                node.start()
            for node in added:
                body = json.dumps({"Member": node.name, "Standby": True})
                request = Request("POST", "/v1/raftreg/members/add", body).with_token(target.token)
                wait_until(f"{node.name} is added", partial(succeeds, target.addresses[0], request, 10.0))
            target.wait_until_ready()
            tls = ssl.create_default_context(cafile=authority.files.certificate)
            # The preferred curve depends on the system, and a handshake with P-384 takes four times as long.
            tls.set_ecdh_curve("prime256v1")
            yield target, Fleet(target.api, [("127.0.0.1", port) for port in ports], tls, _log_in(target))
        finally:
            target.stop()


async def _start_clients(target: Target, fleet: Fleet, size: Size, limit_s: float) -> None:
    if isinstance(target, Consul):
        await asyncio.to_thread(_load_definitions, target, size.instances, limit_s)
        await fleet.adopt(size.instances)
    await fleet.grow(size)


async def _prepare(target: Target, fleet: Fleet, size: Size, limit_s: float) -> None:
    began, growing = time.monotonic(), asyncio.create_task(_start_clients(target, fleet, size, limit_s))
    try:
        while not growing.done():
            await asyncio.wait([growing], timeout=min(PROGRESS_S, limit_s))
            elapsed = time.monotonic() - began
            print(f"fleet: {fleet.progress()} after {elapsed:.0f} s", file=sys.stderr)
            if elapsed >= limit_s and not growing.done():
                raise TimeoutError(
                    f"only {fleet.progress()} had started after {elapsed:.0f} s (--start-timeout)"
                )
        growing.result()
    finally:
        growing.cancel()
    # A full collection with thousands of connections would stall the clients, and count as latency.
    gc.collect()
    gc.freeze()
    await fleet.run(WARM_UP_S)


async def _measure(target: Target, fleet: Fleet, seconds: float) -> Results:
    nodes = [node for node in target.nodes if node.process is not None]
    pids = [*map(pid_of, nodes), os.getpid()]
    began, before, stolen = time.monotonic(), [cpu_s(pid) for pid in pids], steal_meter()
    timings = await fleet.run(seconds)
    elapsed = time.monotonic() - began
    *cpu, own = (100 * (cpu_s(pid) - used) / elapsed for pid, used in zip(pids, before, strict=True))
    return {
        BUSIEST: max(cpu),
        "CPU per node, % of a core": sum(cpu) / len(cpu),
        MEMORY: max(node.resident_mib() for node in nodes),
        **{
            title: 1e3 * percentile([one.seconds() for one in timings[kind]], 0.99)
            for kind, title in P99.items()
        },
        UNFINISHED: sum(one.waiting > 0 for some in timings.values() for one in some),
        "CPU of the clients, % of a core": own,
        "CPU steal time, % of all cores": stolen(),
    }


async def _with_failure(target: Target, fleet: Fleet, options: argparse.Namespace) -> tuple[Results, Results]:
    async with aclosing(fleet):
        await _prepare(target, fleet, Size().scaled(options.scale), options.start_timeout)
        steady = await _measure(target, fleet, options.seconds)
        target.nodes[await asyncio.to_thread(target.number_of, "leader")].kill()
        return steady, await _measure(target, fleet, options.seconds)


def _setup(options: argparse.Namespace) -> str:
    cpu, load = machine.describe()["cpu"], os.getloadavg()[0]
    return f"Setup: cpu {cpu}; load average before the run {load:.1f}; {options.seconds:g} s per measurement."


def _compare(options: argparse.Namespace) -> int:
    columns: dict[str, tuple[Results, Results]] = {}
    setup, failures = _setup(options), []
    for product in ("raftreg", *options.versus):
        print(f"fleet: measuring {product}", file=sys.stderr)
        try:
            with _cluster(product) as (target, fleet):
                title = f"{PRODUCTS[product]} {target.version()}"
                columns[title] = uvloop.run(_with_failure(target, fleet, options))
        except (LookupError, OSError, AssertionError, Rejected) as error:
            failures.append(f"- not measured: {product}: {describe_error(error)}")
        # After each product, because the next one may take minutes.
        if options.update_docs and columns:
            block = "\n\n".join([setup, _comparison(options, columns, align=False), *failures])
            write_blocks(ROOT / "docs/performance.md", {"fleet": block})
    print(setup, _comparison(options, columns, align=True), *failures, sep="\n")
    return 1 if failures else 0


def _comparison(
    options: argparse.Namespace, columns: dict[str, tuple[Results, Results]], *, align: bool
) -> str:
    rows = [
        [label, *(number(results[phase][title]) for results in columns.values())]
        for title in next(iter(columns.values()), ({},))[0]
        for phase, label in enumerate((title, "&emsp;with a leader failure"))
    ]
    size = Size().scaled(options.scale)
    head = [f"{size.instances:,} instances, {size.watchers:,} watchers", *columns]
    return table(head, rows, align=align)


async def _grow(target: Target, fleet: Fleet, options: argparse.Namespace) -> list[tuple[Size, Results]]:
    """Return the results of each size. The last is the first that exceeds the limit, unless the run ends early."""
    steps = []
    async with aclosing(fleet):
        for step in range(options.steps):
            size = Size().scaled(options.scale * GROWTH**step)
            print(f"fleet: {len(target.nodes)} nodes, {size.instances:,} instances", file=sys.stderr)
            try:
                await _prepare(target, fleet, size, options.start_timeout)
            except TimeoutError as error:
                print(f"fleet: stopped growing: {error}", file=sys.stderr)
                break
            results = await _measure(target, fleet, options.seconds)
            if not _is_within_limit(results):
                results = await _measure(target, fleet, options.seconds)
            steps.append((size, results))
            if not _is_within_limit(results):
                break
    return steps


def _is_within_limit(results: Results) -> bool:
    return not results[UNFINISHED] and max(results[title] for title in P99.values()) <= P99_MAX_MS


def _capacity(options: argparse.Namespace) -> int:
    setup, rows, summary = _setup(options), [], []
    for title, standbys in (("Three nodes", 0), ("With two standbys", 2)):
        with _cluster("raftreg", standbys) as (target, fleet):
            steps = uvloop.run(_grow(target, fleet, options))
        if not steps:
            return 1
        for size, results in steps:
            counts = map(number, (size.instances, size.watchers, size.lookups))
            verdict = "yes" if _is_within_limit(results) else "no"
            rows.append([title, *counts, verdict, *map(number, results.values())])
        summary.append([title, *capacity_cells(steps)])
    head = ["Cluster", "Instances", "Watchers", "Lookups per second", f"p99 within {P99_MAX_MS:g} ms"]
    print(setup, table([*head, *results], rows), sep="\n")
    if options.update_docs:
        head = [
            "Cluster",
            "Most instances within the limit",
            BUSIEST,
            MEMORY,
            "Fewest instances above the limit",
        ]
        block = f"{setup}\n\n{table(head, summary, align=False)}"
        write_blocks(ROOT / "docs/production.md", {"capacity": block})
    return 0


def capacity_cells(steps: list[tuple[Size, Results]]) -> list[str]:
    """Return the largest size within the limit with its CPU and memory, and the first size above it."""
    within, above = ["none", "n/a", "n/a"], "not reached"
    for size, results in steps:
        if _is_within_limit(results):
            within = [number(size.instances), number(results[BUSIEST]), number(results[MEMORY])]
        else:
            above = number(size.instances)
    return [*within, above]


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--versus", default="", help="consul, etcd, or both with a comma")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies all numbers of the fleet (default 1)"
    )
    parser.add_argument("--seconds", type=float, default=15.0, help="of each measurement (default 15)")
    parser.add_argument(
        "--capacity", action="store_true", help=f"grow the fleet from --scale in steps of {GROWTH}x"
    )
    parser.add_argument("--steps", type=int, default=7, help="the most steps of --capacity (default 7)")
    parser.add_argument(
        "--start-timeout", type=float, default=300.0, help="seconds to register the fleet (default 300)"
    )
    parser.add_argument("--update-docs", action="store_true", help="write the result into the docs")
    options = parser.parse_args()
    options.versus = [name for name in options.versus.split(",") if name]
    if not set(options.versus) <= set(PEERS) or (options.versus and options.capacity):
        parser.error("--versus takes consul and etcd, and cannot be combined with --capacity")
    if options.scale < 0.001 or options.seconds < 1 or options.steps < 1:
        parser.error("--scale must be at least 0.001, and --seconds and --steps at least 1")
    # The nodes inherit the limit.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    return _capacity(options) if options.capacity else _compare(options)


if __name__ == "__main__":
    run_main(main)
