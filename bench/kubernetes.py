"""Measures `raftreg kubernetes sync` with three nodes, a real API server and the real EndpointSlice controller.

    tests/clients/install.sh helm etcd kubernetes
    bench/run.sh kubernetes [--pods 5000] [--services 1]

It registers all pods, idles, changes single pods and instances, restarts the sync, and replaces every pod. Writes are
Raft commands. The exit code is 1 if idling or the restart changes an instance, if one changed pod causes more than
one write, or if there is an election.
"""

import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.cli import new_parser, run_main
from bench.harness.clusters import newest_term, temporary_cluster
from tests.clients.kubernetes_cluster import ControlPlane, Namespace
from tests.e2e.cluster import Cluster, wait_until

CHANGES = 10
IDLE_S = 20
TIMEOUT_S = 1200


class SyncRun:
    """One namespace whose Services have both labels."""

    def __init__(self, cluster: Cluster, namespace: Any, pods: int, services: int) -> None:
        self.cluster, self.namespace, self.pods, self.services = cluster, namespace, pods, services
        self.node = cluster.leader()
        self.sync: Any = None

    def start_sync(self) -> None:
        self.sync = self.namespace.sync(",".join(f"127.0.0.1:{node.http}" for node in self.cluster.running()))
        wait_until("the sync is done", lambda: "in sync" in self.sync.log.read_text(), TIMEOUT_S)

    def add_pod(self, generation: int, number: int) -> None:
        address = f"10.{generation}.{number // 250}.{number % 250 + 1}"
        self.namespace.pod(f"app{number % self.services}", f"pod-{generation}-{number}", address)

    def replace_pod(self, number: int) -> None:
        self.add_pod(2, number)
        self.namespace.delete_pod(f"pod-1-{number}")

    def for_each_pod(self, action: Callable[[int], None]) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(action, range(self.pods)))

    def has_all_endpoints(self) -> bool:
        slices = self.namespace.slices("endpointslice-controller.k8s.io")
        return sum(len(one["endpoints"] or ()) for one in slices) == self.pods

    def has_generation(self, generation: int) -> bool:
        time.sleep(0.5)
        checks = self.node.get("/v1/health/node/prod-shop").json()
        is_new = [f":pod-{generation}-" in one["CheckID"] and one["Status"] == "passing" for one in checks]
        return len(is_new) == self.pods and all(is_new)

    def cpu_s(self) -> float:
        if self.sync is None:
            return 0.0
        fields = Path(f"/proc/{self.sync.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_mib(self) -> int:
        return int(Path(f"/proc/{self.sync.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10

    def applied(self) -> int:
        return int(self.node.status()["AppliedIndex"])

    def versions(self) -> object:
        """Return what any write to an instance or a slice changes."""
        return self.node.get("/v1/health/node/prod-shop").headers["x-consul-index"], self.namespace.slices()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began, cpu_s, applied = time.monotonic(), self.cpu_s(), self.applied()
        yield
        print(
            f"{name}: {time.monotonic() - began:.1f} s, {self.applied() - applied} writes; "
            f"the sync used {self.cpu_s() - cpu_s:.1f} CPU seconds, and at most {self.peak_mib()} MiB",
            flush=True,
        )

    def pod_latency_s(self, number: int) -> float:
        began = time.monotonic()
        self.namespace.set_ready(f"pod-1-{number}", False)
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


def run_phases(run: SyncRun) -> list[str]:
    """Return what did not hold."""
    run.namespace.service("machines", "import")
    for number in range(run.services):
        run.namespace.service(f"app{number}", "register", "import")
    run.for_each_pod(partial(run.add_pod, 1))
    wait_until("the controller is done", run.has_all_endpoints, TIMEOUT_S)
    term = newest_term(run.cluster)
    with run.phase(f"First sync of {run.pods} pods"):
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
        run.for_each_pod(run.replace_pod)
        wait_until("all new pods are registered", partial(run.has_generation, 2), TIMEOUT_S)
    print(f"Elections: {newest_term(run.cluster) - term}")
    return failures + (["there was an election"] if newest_term(run.cluster) != term else [])


def main() -> int:
    parser = new_parser(__doc__)
    parser.add_argument("--pods", type=int, default=5000, help=f"number of pods, at least {CHANGES}")
    parser.add_argument("--services", type=int, default=1, help="number of Services that share them")
    options = parser.parse_args()
    if options.pods < CHANGES or options.services < 1:
        parser.error(f"use at least {CHANGES} pods and one Service")
    plane_type: Any = ControlPlane
    namespace_type: Any = Namespace
    with (
        tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder,
        plane_type(Path(folder)) as plane,
        closing(namespace_type(plane, "shop", Path(folder))) as namespace,
        temporary_cluster() as cluster,
    ):
        failures = run_phases(SyncRun(cluster, namespace, options.pods, options.services))
    for failure in failures:
        print(f"FAILED: {failure}")
    return 1 if failures else 0


if __name__ == "__main__":
    run_main(main)
