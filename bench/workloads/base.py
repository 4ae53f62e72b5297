"""The base class of workloads, and the test data that they share."""

import argparse
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import NamedTuple

from bench.harness import grpc, load
from bench.harness.apis import ETCD, Api, value
from bench.harness.clusters import Target
from bench.harness.results import RATE

# The length of a list of prepared requests.
REQUESTS = 40_000


class Sample(NamedTuple):
    metric: str
    value: float
    unit: str
    grpc: bool = False


Case = Callable[[Target], Iterable[Sample]]


class Workload(ABC):
    """`prepare` runs once per target, then each case once per round, then `verify`."""

    acl = False
    needs_own_cluster = False
    # A quick run has only one round of a slow workload.
    is_slow = False

    def __init__(self, options: argparse.Namespace, name: str) -> None:
        self.name, self.seed, self.headline = name, options.seed, options.headline
        self.quick: bool = options.quick or options.headline
        self.seconds: int = options.seconds or (2 if options.headline else 1 if self.quick else 5)
        self.rounds: int = options.rounds or (
            3 if not self.quick else 1 if self.is_slow and options.quick else 2
        )
        # What was not measured, with the reason.
        self.skipped: list[str] = []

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


def throughput(result: load.Load, *, grpc: bool = False) -> list[Sample]:
    return [Sample("rate", result.rate, RATE, grpc), Sample("p99", result.p99_s * 1e3, "ms", grpc)]


def latency(result: load.Load, *, grpc: bool = False) -> list[Sample]:
    return [Sample("p50", result.p50_s * 1e3, "ms", grpc), Sample("p99", result.p99_s * 1e3, "ms", grpc)]


def median_and_max(seconds: Sequence[float], prefix: str = "") -> list[Sample]:
    p50 = load.percentile(seconds, 0.5)
    return [Sample(f"{prefix}p50", p50 * 1e3, "ms"), Sample(f"{prefix}max", max(seconds) * 1e3, "ms")]


@cache
def key_writes(api: Api) -> list[bytes]:
    """Writes of changing values to 1,000 keys."""
    return [api.put(f"key/{number % 1000}", value(number)).encode() for number in range(REQUESTS)]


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
