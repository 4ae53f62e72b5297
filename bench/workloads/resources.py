"""CPU of all nodes together, and memory and disk of the largest node: when idle, per operation, and by data size."""

import time
from collections.abc import Callable, Iterator
from functools import partial

from bench.harness import grpc, load, machine
from bench.harness.clusters import Target
from bench.workloads.base import Case, Sample, Workload, key_writes, store


def _memory(target: Target) -> Sample:
    return Sample("memory of a node", max(node.resident_mib() for node in target.nodes), "MiB")


class Resources(Workload):
    is_slow = needs_own_cluster = True
    _has_data = False

    def cases(self) -> dict[str, Case]:
        cases: dict[str, Case] = {
            "KV PUT, 64 clients": partial(self._per_operation, True, 64),
            "KV PUT, 1 client": partial(self._per_operation, True, 1),
            "KV GET, 64 clients": partial(self._per_operation, False, 64),
        }
        # The other cases need an empty cluster, so only the first round has them.
        if self._has_data:
            return cases
        self._has_data = True
        for keys in (1_000, 10_000) if self.quick else (1_000, 10_000, 100_000):
            cases[f"{keys:,} keys, {keys // 10:,} instances"] = partial(self._with_data, keys)
        return {"idle": self._idle, **cases}

    def _idle(self, target: Target) -> list[Sample]:
        seconds, before = 5 * self.seconds, target.cpu_s()
        time.sleep(seconds)
        return [
            Sample("CPU of all nodes", (target.cpu_s() - before) / seconds * 100, "% of a core"),
            _memory(target),
        ]

    def _per_operation(self, writes: bool, clients: int, target: Target) -> Iterator[Sample]:
        def cost(run: Callable[[], load.Load]) -> float:
            before, result = target.cpu_s(), run()
            return (target.cpu_s() - before) / result.requests * 10_000

        store(target, 1000)
        address, api = target.address(), target.api
        requests = (
            key_writes(api) if writes else [api.get(f"key/{number}").encode() for number in range(1000)]
        )
        yield Sample(
            "CPU per 10,000", cost(partial(load.closed_loop, address, requests, self.seconds, clients)), "s"
        )
        if clients > 1 and self.uses_grpc(target):
            run = grpc.put if writes else grpc.get
            yield Sample("CPU per 10,000", cost(lambda: run(address, self.seconds)), "s", grpc=True)

    def _with_data(self, keys: int, target: Target) -> list[Sample]:
        store(target, keys, keys // 100)
        disk = max(machine.disk_mib(node.data) for node in target.nodes)
        return [_memory(target), Sample("disk of a node", disk, "MiB")]
