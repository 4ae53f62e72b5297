"""Compares raftreg with Consul and etcd, in one run on one machine.

    bench/run.sh headline                            the tables of README.md and docs/performance.md
    bench/run.sh headline --only failover --update-docs    measure one of them, and write it there
    bench/run.sh traffic --versus consul,etcd        one workload
    bench/run.sh --only traffic,traffic-acl --unique-header    what a unique header on each request costs
    bench/run.sh --quick --only reads,watch          several, with less data
    bench/run.sh writes --url http://127.0.0.1:8500  a running cluster, which gets test data

Each workload gets new clusters. In each round, each of its cases runs against all of them in turn, so that noise
affects all alike. Every second round has the opposite order.
consul-fast and etcd-fast are tuned for fast failover; raftreg-key encrypts the traffic between its nodes.
The exit code is 1 if a case failed or a cluster returned wrong data. A missed goal does not change it.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from bench.__main__ import BUILT_IN
from bench.harness import doc_tables, load, tables
from bench.harness.cli import describe_error, new_parser, run_main
from bench.harness.clusters import ROOT, External, Target, find_program, new_target
from bench.harness.machine import steal_meter
from bench.harness.results import Measurement, Results
from bench.workloads import WORKLOADS, Workload
from raftreg.bench import machine

NAMES = [*WORKLOADS, *BUILT_IN]
HEADLINE = doc_tables.workloads()
PEERS = ["consul", "consul-fast", "etcd", "etcd-fast", "raftreg-key"]


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = new_parser(__doc__)
    parser.add_argument("--only", action="append", default=[], metavar="NAMES", help=", ".join(NAMES))
    parser.add_argument("--versus", default="", metavar="PEERS", help=", ".join(PEERS))
    parser.add_argument("--url", default="", metavar="URLS", help="all nodes of a running cluster; no faults")
    parser.add_argument("--quick", action="store_true", help="less data, and shorter cases")
    parser.add_argument("--headline", action="store_true", help="measure and print the tables of the docs")
    parser.add_argument(
        "--update-docs", action="store_true", help="with --headline: write them into the docs"
    )
    parser.add_argument(
        "--unique-header",
        action="store_true",
        help="repeat raftreg's traffic with a unique header on each request",
    )
    parser.add_argument("--rounds", type=int, help="default 5; --quick 2, and 1 for slow workloads")
    parser.add_argument(
        "--seconds", type=int, help="of each throughput case (default 3; --headline and --quick 1)"
    )
    parser.add_argument("--seed", type=int, default=1, help="for the order of requests (default 1)")
    parser.add_argument("--out", type=Path, default=Path("bench-results"), help="default bench-results")
    for name in ("consul", "etcd"):
        parser.add_argument(
            f"--{name}", default=find_program(name), metavar="PATH", help=f"the {name} program"
        )
    options = parser.parse_args(arguments)
    existing = next(path for path in (options.out, *options.out.absolute().parents) if path.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK):
        parser.error(f"--out: cannot create the directory {options.out}")
    if any(count is not None and count < 1 for count in (options.rounds, options.seconds)):
        parser.error("--rounds and --seconds must be at least 1")
    if options.url and (options.versus or options.headline):
        parser.error("--url measures one running cluster: leave out --versus and --headline")
    if options.update_docs and (options.quick or options.versus or not options.headline):
        parser.error("--update-docs needs the documented setup: use --headline without --quick and --versus")
    options.only = _split(",".join(options.only)) or (HEADLINE if options.headline else NAMES)
    options.versus = _split(options.versus)
    for flag, given, valid in (("--only", options.only, NAMES), ("--versus", options.versus, PEERS)):
        if unknown := [name for name in given if name not in valid]:
            parser.error(f"{flag}: unknown name {unknown[0]!r}: choose from {', '.join(valid)}")
    options.url = _split(options.url)
    if any(urlsplit(url).scheme != "http" or not urlsplit(url).hostname for url in options.url):
        parser.error("--url: write http://HOST:PORT, separated by commas")
    return options


def _split(text: str) -> list[str]:
    return list(dict.fromkeys(filter(None, text.split(","))))


@contextmanager
def _recording_failure(results: Results, what: str) -> Iterator[None]:
    """An error fails the run, but the other cases are still measured."""
    try:
        yield
    except Exception as error:
        results.failures.append(f"{what}: {describe_error(error)}")
        print(f"FAILED: {results.failures[-1]}", file=sys.stderr)


def _targets(
    workload: Workload, options: argparse.Namespace, folder: Path, results: Results
) -> Iterator[Target]:
    if options.url and workload.needs_own_cluster:
        results.missing.append(f"{workload.name}: it must start its own cluster")
    elif options.url:
        yield External(options.url)
    else:
        peers = options.versus or (workload.headline_peers if options.headline else ())
        tuned = [
            f"{name}-fast" for name in ("consul", "etcd") if workload.name == "failover" and name in peers
        ]
        programs = {"consul": options.consul, "etcd": options.etcd}
        for name in dict.fromkeys(["raftreg", *peers, *tuned]):
            try:
                if obstacle := workload.why_not(name):
                    raise LookupError(obstacle)
                yield new_target(name, folder / name, programs, acl=workload.acl, size=workload.nodes)
            except LookupError as reason:
                results.missing.append(f"{workload.name} on {name}: {reason}")


def _run_round(workload: Workload, targets: list[Target], number: int, results: Results) -> None:
    # A cluster may still be busy after its turn. Reversing the order spreads that over the others.
    in_order = targets[::-1] if number % 2 else targets
    taking_part = [target for target in in_order if number < workload.rounds_of(target)]
    for title, case in workload.cases().items():
        for target in taking_part:
            with _recording_failure(results, f"{workload.name} / {title} on {target.name}"):
                for metric, value, unit, is_grpc in case(target):
                    name = target.name + ("-grpc" if is_grpc else "")
                    results.measurements.append(
                        Measurement(workload.name, title, metric, name, number, value, unit)
                    )


def run_workload(workload: Workload, options: argparse.Namespace, results: Results) -> None:
    with tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder, ExitStack() as stack:
        targets, ready = list(_targets(workload, options, Path(folder), results)), []
        for target in targets:
            stack.callback(target.stop)
            workload.configure(target)
            for node in target.nodes:
                node.start()
        stack.enter_context(workload.clients)
        for target in targets:
            with _recording_failure(results, f"{workload.name} on {target.name}"):
                target.wait_until_ready()
                results.machine[target.name] = target.version()
                workload.prepare(target)
                ready.append(target)
        for number in range(workload.rounds):
            progress = f"{workload.name}: round {number + 1} of {workload.rounds}"
            print(time.strftime("%X"), progress, file=sys.stderr)
            _run_round(workload, ready, number, results)
        for target in ready:
            with _recording_failure(results, f"{workload.name} on {target.name}"):
                workload.verify(target)
    results.missing += workload.skipped


def run_built_in(name: str, options: argparse.Namespace, results: Results) -> None:
    """Run a part of `raftreg bench`, which prints its own summary and writes its own HTML report."""
    if options.versus or options.url:
        results.missing.append(f"{name} on other clusters: use failover or watch, or `raftreg bench --http`")
    if options.url:
        return
    options.out.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "raftreg", "bench", name, "--seed", str(options.seed)]
    with subprocess.Popen([*command, "--out", str(options.out / f"{name}.html")]) as process:
        try:
            if process.wait():
                results.failures.append(f"raftreg bench {name}: exit code {process.returncode}")
        finally:
            # After an interruption it has its own cluster to stop.
            process.terminate()
            process.wait()


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    results = Results(machine.describe(), {name: str(value) for name, value in vars(options).items()})
    results.machine |= {
        "disk": machine.file_system(Path(tempfile.gettempdir())),
        "load from": load.generator(),
    }
    results.machine["load average before the run"] = f"{os.getloadavg()[0]:.1f}"
    if os.getloadavg()[0] > (os.cpu_count() or 1) / 2:
        print(
            "warning: other processes are using this machine, so the results will be noisy", file=sys.stderr
        )
    stolen = steal_meter()
    for name in options.only:
        if name in BUILT_IN:
            run_built_in(name, options, results)
        else:
            run_workload(WORKLOADS[name](options, name), options, results)
        results.machine["CPU steal time during the run"] = f"{stolen():.0f} %"
        # After each workload, so that an interruption loses only the current one.
        if options.update_docs:
            doc_tables.update_docs(results, ROOT, name)
    if results.failures and not results.measurements:
        return 1
    text = tables.report(results)
    if options.headline:
        text += "".join(
            f"\n<!-- bench: {name} -->\n\n{block}\n" for name, block in doc_tables.blocks(results).items()
        )
    options.out.mkdir(parents=True, exist_ok=True)
    results.write(options.out)
    (options.out / "tables.md").write_text(text, "utf-8")
    print(f"{text}\nwrote results.json, results.csv and tables.md to {options.out}")
    return 1 if results.failures else 0


if __name__ == "__main__":
    run_main(main)
