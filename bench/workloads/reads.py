"""Repeated reads of 1,000 keys, and of one service with 1 to 500 instances, in each consistency mode.

These requests repeat, so raftreg serves them from its response cache. `traffic` has reads that miss it.
"""

from collections.abc import Iterator
from functools import partial

from bench.harness import grpc, load
from bench.harness.apis import CONSUL, DEFAULT, STALE
from bench.harness.client import fetch
from bench.harness.clusters import ROLES, Target
from bench.workloads.base import Case, Sample, Workload, store, throughput


class Reads(Workload):
    @property
    def _sizes(self) -> tuple[int, ...]:
        return (3, 50) if self.quick else (1, 3, 50, 500)

    def prepare(self, target: Target) -> None:
        store(target, 1000)
        load.fill(
            target.address(),
            (target.api.register(f"of-{size}", n) for size in self._sizes for n in range(size)),
        )

    def cases(self) -> dict[str, Case]:
        return {
            f"{f'{size} instances' if size else 'key'}, {mode}, {role}": partial(self._run, size, mode, role)
            for role in ROLES
            for mode in CONSUL.modes
            for size in (0, *self._sizes)
            if not (self.quick and size and mode != DEFAULT)
        }

    def _run(self, size: int, mode: str, role: str, target: Target) -> Iterator[Sample]:
        """Look up the service with `size` instances, or read keys if it is 0."""
        api, address, stale = target.api, target.address(role), mode == STALE
        if mode not in api.modes:
            return
        requests = (
            [api.lookup(f"of-{size}", mode)] if size else [api.get(f"key/{n}", mode) for n in range(1000)]
        )
        encoded = [request.encode() for request in requests]
        yield from throughput(target, partial(load.closed_loop, address, encoded, self.seconds))
        if self.uses_grpc(target):
            read = partial(grpc.lookup, address, f"of-{size}", size) if size else partial(grpc.get, address)
            yield from throughput(target, partial(read, self.seconds, stale=stale), grpc=True)

    def verify(self, target: Target) -> None:
        for size in self._sizes:
            for address in target.addresses:
                count = target.api.count(fetch(address, target.api.lookup(f"of-{size}"), 30.0))
                assert count == size, f"a lookup returned {count} of {size} instances"
