"""Key writes and service registrations, at the leader and through a follower."""

import json
from collections.abc import Iterator
from functools import partial

from bench.harness import grpc, load
from bench.harness.apis import ETCD, STALE, put_json, value
from bench.harness.client import fetch
from bench.harness.clusters import ROLES, Target
from bench.workloads.base import REQUESTS, Case, Sample, Workload, key_writes, latency, throughput
from tests.e2e.cluster import wait_until


class Writes(Workload):
    """Values of 64 bytes in 1,000 keys. A full run adds larger values."""

    def cases(self) -> dict[str, Case]:
        cases: dict[str, Case] = {}
        for role in ("leader",) if self.headline else ROLES:
            cases[f"1 client, {role}"] = partial(self._one_client, role, 64, 500 if self.quick else 2000)
            for clients in () if self.headline else (64,) if self.quick else (8, 64, 512):
                cases[f"{clients} clients, {role}"] = partial(self._many_clients, role, clients)
        for kib in () if self.quick else (1, 16, 128):
            cases[f"1 client, leader, {kib} KiB"] = partial(self._one_client, "leader", kib << 10, 200)
        return cases

    def _one_client(self, role: str, size: int, count: int, target: Target) -> Iterator[Sample]:
        requests = [target.api.put(f"key/{number % 1000}", value(number, size)) for number in range(count)]
        yield from latency(load.sequential(target.address(role), requests))
        if size == 64 and self.uses_grpc(target):
            yield from latency(grpc.put(target.address(role), self.seconds, 1), grpc=True)

    def _many_clients(self, role: str, clients: int, target: Target) -> Iterator[Sample]:
        address = target.address(role)
        yield from throughput(
            target, partial(load.closed_loop, address, key_writes(target.api), self.seconds, clients)
        )
        if self.uses_grpc(target):
            yield from throughput(target, partial(grpc.put, address, self.seconds, clients), grpc=True)

    def verify(self, target: Target) -> None:
        def agree() -> bool:
            bodies = [json.loads(fetch(at, target.api.get("key/7", STALE))) for at in target.addresses]
            return len({str(body["kvs"] if target.api is ETCD else body) for body in bodies}) == 1

        wait_until("all nodes have the same value of a key", agree, 20.0)


class Registrations(Workload):
    """64 clients change 1,000 instances through the catalog, or 100 through the agent API."""

    def cases(self) -> dict[str, Case]:
        return {
            f"{api}, {role}": partial(self._run, api, role) for role in ROLES for api in ("catalog", "agent")
        }

    def _run(self, api: str, role: str, target: Target) -> list[Sample]:
        if api == "catalog":
            requests = (target.api.register("registered", n % 1000, n) for n in range(REQUESTS))
        elif target.api is ETCD:
            return []
        else:
            bodies = (
                {"ID": f"agent-{n % 100}", "Name": "agent", "Meta": {"v": str(n)}} for n in range(REQUESTS)
            )
            requests = (put_json("/v1/agent/service/register", body | {"Port": 8080}) for body in bodies)
        encoded = [request.encode() for request in requests]
        return throughput(target, partial(load.closed_loop, target.address(role), encoded, self.seconds))
