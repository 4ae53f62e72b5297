"""Measures `raftreg kubernetes sync` with three nodes and a real API server.

    tests/interop/install.sh helm etcd kubernetes
    bench/run.sh kubernetes [--pods 5000] [--services 1] [--rate 100] [--controller]

It registers all pods, changes single pods and instances, idles, restarts the sync, and replaces every pod. Writes are
Raft commands. The exit code is 1 if idling or the restart changes an instance, if one changed pod causes more than
one write, or if there is an election.

The sync reads only EndpointSlices, so the benchmark writes those itself. With --controller it creates Pod objects for
the real EndpointSlice controller instead. Use that for a few hundred pods only, because Kubernetes then needs most of
the CPU.
"""

import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from bench.harness.cli import new_parser, run_main
from bench.harness.clusters import newest_term, temporary_cluster
from tests.e2e.cluster import Cluster, wait_until
from tests.interop.kubernetes_cluster import ControlPlane, Namespace

CHANGES = 10
IDLE_S = 10
TIMEOUT_S = 300
SLICE_PODS = 100  # as the controller fills its slices
STEP_PODS = 25  # replaced together
READY = {"ready": True, "serving": True, "terminating": False}
STARTING = {"ready": False, "serving": False, "terminating": False}
TERMINATING = {"ready": False, "serving": True, "terminating": True}


def address_of(generation: int, number: int) -> str:
    return f"10.{generation}.{number // 250}.{number % 250 + 1}"


class SlicePods:
    """Pods that exist only in EndpointSlices."""

    def __init__(self, namespace: Any, count: int, services: int) -> None:
        self.namespace = namespace
        self.count = count
        self.services = services
        # By the numbers of the Service and its slice, then by the name of the pod.
        self.slices: dict[tuple[int, int], dict[str, object]] = {}

    def create(self) -> None:
        for number in range(self.services):
            self.namespace.service(f"app{number}", "register", "import", selector=None)
        self.write(1, range(self.count), READY)

    def fail(self, number: int) -> None:
        self.write(1, [number], STARTING)

    def replace(self, numbers: range) -> None:
        self.write(2, numbers, STARTING)
        self.write(2, numbers, READY)
        self.write(1, numbers, TERMINATING)
        self.write(1, numbers, None)

    def write(self, generation: int, numbers: Iterable[int], conditions: dict[str, bool] | None) -> None:
        """Set the conditions of these pods. None removes them."""
        existing = set(self.slices)
        changed = set()
        for number in numbers:
            key = number * self.services // self.count, number // SLICE_PODS
            changed.add(key)
            endpoints = self.slices.setdefault(key, {})
            pod = f"pod-{generation}-{number}"
            if conditions is None:
                del endpoints[pod]
                continue
            endpoints[pod] = {
                "addresses": [address_of(generation, number)],
                "conditions": conditions,
                "targetRef": {"kind": "Pod", "name": pod},
            }
        for service, part in changed:
            name = f"app{service}-{part}"
            body = {
                "metadata": {"name": name, "labels": {"kubernetes.io/service-name": f"app{service}"}},
                "addressType": "IPv4",
                "ports": [{"name": "http", "port": 5000}],
                "endpoints": list(self.slices[service, part].values()),
            }
            if (service, part) in existing:
                self.namespace.call("PUT", f"endpointslices/{name}", body)
            else:
                self.namespace.call("POST", "endpointslices", body)


class ControllerPods:
    """Pod objects, from which the EndpointSlice controller makes the slices."""

    def __init__(self, namespace: Any, count: int, services: int) -> None:
        self.namespace = namespace
        self.count = count
        self.services = services

    def create(self) -> None:
        for number in range(self.services):
            self.namespace.service(f"app{number}", "register", "import")
        for number in range(self.count):
            self.add(1, number)
        wait_until("the controller is done", self.has_all_endpoints, TIMEOUT_S)

    def fail(self, number: int) -> None:
        self.namespace.set_ready(f"pod-1-{number}", False)

    def replace(self, numbers: range) -> None:
        for number in numbers:
            self.add(2, number)
            self.namespace.delete_pod(f"pod-1-{number}")

    def add(self, generation: int, number: int) -> None:
        self.namespace.pod(
            f"app{number % self.services}", f"pod-{generation}-{number}", address_of(generation, number)
        )

    def has_all_endpoints(self) -> bool:
        slices = self.namespace.slices("endpointslice-controller.k8s.io")
        return sum(len(one["endpoints"] or ()) for one in slices) == self.count


def cpu_s_of(processes: Iterable[Any]) -> float:
    ticks = 0
    for process in filter(None, processes):
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


class SyncRun:
    """One namespace whose Services have both labels."""

    def __init__(self, cluster: Cluster, pods: SlicePods | ControllerPods) -> None:
        self.cluster = cluster
        self.pods = pods
        self.namespace = pods.namespace
        self.node = cluster.leader()
        self.sync: Any = None

    def start_sync(self) -> None:
        self.sync = self.namespace.sync(",".join(f"127.0.0.1:{node.http}" for node in self.cluster.running()))
        self.wait_for("the sync is done", lambda: "in sync" in self.sync.log.read_text())

    def wait_for(self, what: str, probe: Callable[[], bool]) -> None:
        wait_until(what, lambda: probe() or self.sync.poll() is not None, TIMEOUT_S)
        assert self.sync.poll() is None, f"the sync has ended: {self.sync.log.read_text()}"

    def roll_out(self, rate: float) -> None:
        began = time.monotonic()
        for first in range(0, self.pods.count, STEP_PODS):
            time.sleep(max(0.0, began + first / rate - time.monotonic()))
            self.pods.replace(range(first, min(first + STEP_PODS, self.pods.count)))
            if first and first % 1000 == 0:
                print(f"  {first} pods replaced after {time.monotonic() - began:.0f} s", flush=True)
        ended = time.monotonic()
        self.wait_for("all new pods are registered", self.has_only_new_pods)
        print(f"From the last replaced pod to the registry: {time.monotonic() - ended:.2f} s", flush=True)

    def has_only_new_pods(self) -> bool:
        # The list is large, and reading it without a pause would slow the node down.
        time.sleep(0.1)
        checks = self.node.get("/v1/health/node/prod-shop").json()
        is_new = [":pod-2-" in one["CheckID"] and one["Status"] == "passing" for one in checks]
        return len(is_new) == self.pods.count and all(is_new)

    def cpu_s(self) -> dict[str, float]:
        return {
            "sync": cpu_s_of([self.sync]),
            "nodes": cpu_s_of(node.process for node in self.cluster.running()),
            "Kubernetes": cpu_s_of(self.namespace.plane.processes),
            "benchmark": time.process_time(),
        }

    def peak_mib(self) -> int:
        return int(Path(f"/proc/{self.sync.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10

    def applied(self) -> int:
        return int(self.node.status()["AppliedIndex"])

    def versions(self) -> object:
        """Return what any write to an instance or a slice changes."""
        return self.node.get("/v1/health/node/prod-shop").headers["x-consul-index"], self.namespace.slices()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        cpu_s = self.cpu_s()
        applied = self.applied()
        term = newest_term(self.cluster)
        yield
        used = ", ".join(f"{part} {total - cpu_s[part]:.1f}" for part, total in self.cpu_s().items())
        print(
            f"{name}: {time.monotonic() - began:.1f} s, {self.applied() - applied} writes, "
            f"{newest_term(self.cluster) - term} elections; CPU seconds: {used}; sync at most {self.peak_mib()} MiB",
            flush=True,
        )

    def pod_latency_s(self, number: int) -> float:
        began = time.monotonic()
        self.pods.fail(number)
        wait_until(
            "the pod is critical", lambda: len(self.node.get("/v1/health/state/critical").json()) > number
        )
        return time.monotonic() - began

    def instance_latency_s(self, number: int) -> float:
        name, address = "machines", f"192.0.2.{number + 1}"
        began = time.monotonic()
        body = {"Node": f"vm{number}", "Address": address, "Service": {"Service": name, "Port": 5000}}
        self.node.put("/v1/catalog/register", json.dumps(body).encode())
        path = f"endpointslices?labelSelector=kubernetes.io/service-name={name}"
        wait_until(
            "the instance is imported", lambda: f"'{address}'" in str(self.namespace.call("GET", path))
        )
        return time.monotonic() - began


def report_latency(name: str, measure: Callable[[int], float]) -> None:
    times = [measure(number) for number in range(CHANGES)]
    print(f"{name}: {statistics.median(times):.2f} s (median), {max(times):.2f} s at worst", flush=True)


def run_phases(run: SyncRun, rate: float) -> list[str]:
    """Return what did not hold."""
    run.namespace.service("machines", "register", "import")
    run.pods.create()
    term = newest_term(run.cluster)
    with run.phase(f"First sync of {run.pods.count} pods"):
        run.start_sync()
    applied = run.applied()
    with run.phase(f"{CHANGES} changed pods"):
        report_latency("From a pod to the registry", run.pod_latency_s)
    failures = ["a changed pod caused several writes"] if run.applied() - applied > CHANGES else []
    report_latency("From an instance to its slice", run.instance_latency_s)
    versions = run.versions()
    with run.phase("Idle"):
        time.sleep(IDLE_S)
    run.sync.terminate()
    run.sync.wait()
    run.sync = None
    with run.phase("Restart, whose writes are for the lock"):
        run.start_sync()
    failures += ["idling or the restart changed instances or slices"] if run.versions() != versions else []
    with run.phase("Rollout of all pods"):
        run.roll_out(rate)
    print(f"The log of the sync:\n{run.sync.log.read_text()}", end="")
    print(f"Elections: {newest_term(run.cluster) - term}")
    return failures + (["there was an election"] if newest_term(run.cluster) != term else [])


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--pods", type=int, default=5000, help=f"number of pods, at least {CHANGES}")
    parser.add_argument("--services", type=int, default=1, help="number of Services that share them")
    parser.add_argument("--rate", type=float, default=100, help="pods replaced per second, at most")
    parser.add_argument("--controller", action="store_true", help="use Pod objects and the real controller")
    options = parser.parse_args()
    if options.pods < CHANGES or options.services < 1 or options.rate <= 0:
        parser.error(f"use at least {CHANGES} pods, one Service and a rate above 0")
    plane_type: Any = ControlPlane
    namespace_type: Any = Namespace
    with (
        tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder,
        plane_type(Path(folder)) as plane,
        closing(namespace_type(plane, "shop", Path(folder))) as namespace,
        temporary_cluster() as cluster,
    ):
        kind = ControllerPods if options.controller else SlicePods
        failures = run_phases(SyncRun(cluster, kind(namespace, options.pods, options.services)), options.rate)
    for failure in failures:
        print(f"FAILED: {failure}")
    return 1 if failures else 0


if __name__ == "__main__":
    run_main(main)
