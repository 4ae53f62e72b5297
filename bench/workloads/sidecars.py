"""What one registration costs a node that serves xDS to 100 sidecars, each of which follows all of 200 services.

Mutual TLS is enabled. The sidecars share one token, or each has its own with a service identity.
"""

import argparse
import asyncio
import itertools
import time
import uuid
from contextlib import ExitStack
from functools import partial

import uvloop

from bench.harness import load
from bench.harness.apis import put_json
from bench.harness.client import Request, fetch
from bench.harness.clusters import Target
from bench.harness.sidecars import Sidecar
from bench.workloads.base import Case, Sample, Workload, write_acl
from tests.e2e.cluster import free_ports

SIDECARS, SERVICES = 100, 200
TIMEOUT_S = 120.0
# Long enough for the node to finish the acknowledgements, and to end the pause in which it merges changes.
SETTLE_S = 0.5


def _registration(service: str, port: int) -> Request:
    instance = {"Name": service, "ID": f"{service}-{port}", "Address": "127.0.0.1", "Port": port}
    return put_json("/v1/agent/service/register", instance | {"Connect": {"Native": True}})


class Sidecars(Workload):
    acl = is_slow = needs_own_cluster = True
    nodes = 1
    headline_peers = ()

    def __init__(self, options: argparse.Namespace, name: str) -> None:
        super().__init__(options, name)
        divisor = 10 if options.quick else 1
        self._services = [f"service-{number}" for number in range(SERVICES // divisor)]
        self._secrets = {service: str(uuid.uuid4()) for service in self._services[: SIDECARS // divisor]}
        self._xds_ports: dict[str, int] = {}
        self._instance_ports = itertools.count(1)

    def why_not(self, name: str) -> str:
        return "" if name.startswith("raftreg") else "its servers do not serve this xDS configuration"

    def configure(self, target: Target) -> None:
        (self._xds_ports[target.name],) = free_ports(1)
        target.nodes[0].arguments += ["--xds", f"127.0.0.1:{self._xds_ports[target.name]}"]

    def prepare(self, target: Target) -> None:
        requests = [put_json("/v1/connect/ca/configuration", {"Provider": "consul"})]
        requests += [_registration(service, next(self._instance_ports)) for service in self._services * 2]
        load.fill(target.address(), (request.with_token(target.token) for request in requests))
        for service, secret in self._secrets.items():
            write_acl(target, "token", {"SecretID": secret, "ServiceIdentities": [{"ServiceName": service}]})

    def cases(self) -> dict[str, Case]:
        owners = list(self._secrets)
        return {
            "one token": partial(self._run, [owners[0]] * len(owners)),
            "a token each": partial(self._run, owners),
        }

    def _run(self, owners: list[str], target: Target) -> list[Sample]:
        """`owners` has the service of each sidecar, whose token it uses."""
        return uvloop.run(asyncio.wait_for(self._measure(owners, target), TIMEOUT_S))

    async def _measure(self, owners: list[str], target: Target) -> list[Sample]:
        address = target.address()
        change = _registration(self._services[-1], next(self._instance_ports)).with_token(target.token)
        with ExitStack() as stack:
            sidecars = []
            for owner in owners:
                transport, sidecar = await asyncio.get_running_loop().create_connection(
                    partial(Sidecar, self._services, owner, self._secrets[owner]),
                    "127.0.0.1",
                    self._xds_ports[target.name],
                )
                stack.callback(transport.abort)
                sidecars.append(sidecar)
            await asyncio.gather(*(sidecar.ready.wait() for sidecar in sidecars))
            await asyncio.sleep(SETTLE_S)
            for sidecar in sidecars:
                sidecar.changed.clear()

            before_s = target.cpu_s()
            began = time.monotonic()
            await asyncio.to_thread(fetch, address, change, TIMEOUT_S)
            await asyncio.gather(*(sidecar.changed.wait() for sidecar in sidecars))
            delay_s = time.monotonic() - began
            await asyncio.sleep(SETTLE_S)
            used_s = target.cpu_s() - before_s
        return [Sample("delay to the last sidecar", delay_s * 1e3, "ms"), Sample("CPU", used_s * 1e3, "ms")]
