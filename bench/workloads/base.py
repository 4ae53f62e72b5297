"""The base class of workloads, and the test data that they share."""

import argparse
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import NamedTuple

from bench.harness import grpc, load
from bench.harness.apis import ETCD, Api, put_json, value
from bench.harness.client import succeeds
from bench.harness.clusters import NODES, Target
from bench.harness.results import CPU_PER_REQUEST, RATE
from tests.e2e.cluster import wait_until

# The length of a list of prepared requests.
REQUESTS = 40_000
ROUNDS = 5


class Sample(NamedTuple):
    metric: str
    value: float
    unit: str
    grpc: bool = False


Case = Callable[[Target], Iterable[Sample]]


class Workload(ABC):
    """`configure` and `prepare` run once per target, then each case once per round, then `verify`."""

    acl = False
    nodes = NODES
    # The peers in the tables of the docs.
    headline_peers: tuple[str, ...] = ("consul", "etcd")
    needs_own_cluster = False
    # A quick run has only one round of a slow workload.
    is_slow = False

    def __init__(self, options: argparse.Namespace, name: str) -> None:
        self.name, self.seed, self.headline = name, options.seed, options.headline
        self.quick: bool = options.quick or options.headline
        self.seconds: int = options.seconds or (1 if self.quick else 3)
        quick_rounds = 1 if self.is_slow else 2
        self.rounds: int = options.rounds or (quick_rounds if options.quick else ROUNDS)
        # Clients that last for all rounds. They are closed before the clusters stop.
        self.clients = ExitStack()
        # What was not measured, with the reason.
        self.skipped: list[str] = []

    def why_not(self, name: str) -> str:
        """Return why this product cannot run the workload, or "" if it can."""
        return ""

    def rounds_of(self, target: Target) -> int:
        """A peer that is very slow at a workload may take part in only the first rounds."""
        return self.rounds

    def configure(self, target: Target) -> None:  # noqa: B027
        """Change the arguments of the nodes before they start."""

    def prepare(self, target: Target) -> None:  # noqa: B027
        """Store the data that the cases need."""

    @abstractmethod
    def cases(self) -> dict[str, Case]:
        """Return the cases by title. A case yields nothing for a product that lacks the operation."""

    def verify(self, target: Target) -> None:  # noqa: B027
        """Raise AssertionError if the cluster returns wrong data."""

    def uses_grpc(self, target: Target) -> bool:
        if target.api is ETCD and not shutil.which(grpc.PROGRAM):
            self.skipped.append(f"etcd over gRPC: {grpc.PROGRAM} is not installed (Debian: nghttp2-client)")
            return False
        return target.api is ETCD


def throughput(target: Target, run: Callable[[], load.Load], *, grpc: bool = False) -> list[Sample]:
    """Run a load. Return its rate, its p99 if it has one, and the CPU time of all nodes per request."""
    before_s = target.cpu_s()
    result = run()
    used_s = target.cpu_s() - before_s
    samples = [Sample("rate", result.rate, RATE, grpc)]
    if result.p99_s:
        samples.append(Sample("p99", result.p99_s * 1e3, "ms", grpc))
    if target.nodes:
        samples.append(Sample(CPU_PER_REQUEST, used_s / result.requests * 1e6, "µs", grpc))
    return samples


def latency(result: load.Load, *, grpc: bool = False) -> list[Sample]:
    return [Sample("p50", result.p50_s * 1e3, "ms", grpc), Sample("p99", result.p99_s * 1e3, "ms", grpc)]


def median_and_max(seconds: Sequence[float], prefix: str = "") -> list[Sample]:
    p50 = load.percentile(seconds, 0.5)
    return [Sample(f"{prefix}p50", p50 * 1e3, "ms"), Sample(f"{prefix}max", max(seconds) * 1e3, "ms")]


@cache
def key_writes(api: Api) -> list[bytes]:
    """Writes of changing values to 1,000 keys."""
    return [api.put(f"key/{number % 1000}", value(number)).encode() for number in range(REQUESTS)]


def write_acl(target: Target, kind: str, body: object) -> None:
    """Create a policy or a token. Consul rejects these until some seconds after its first election."""
    request = put_json(f"/v1/acl/{kind}", body).with_token(target.token)
    wait_until(f"a {kind} is created", partial(succeeds, target.address(), request, 30.0))


def store(target: Target, keys: int, services: int = 0, instances: int = 10) -> None:
    """Store the keys `key/N` with 64 bytes each, and the services `service-N` with `instances` each."""
    batches = (range(start, min(keys, start + 64)) for start in range(0, keys, 64))
    requests = [
        target.api.put_many({f"key/{number}": value(number) for number in batch}) for batch in batches
    ]
    requests += [
        target.api.register(f"service-{one}", n) for one in range(services) for n in range(instances)
    ]
    load.fill(target.address(), (request.with_token(target.token) for request in requests), clients=32)
