"""A rolling deployment: the instances of one service are replaced one by one, while many clients watch it.

One node has a service of 500 instances, and 500 watchers that ask for gzip. A round replaces 20 instances per second
for three seconds, and ends when every watcher is up to date. A replacement is a deregistration and a registration.
A slow server merges changes and so sends fewer responses: read its CPU time together with the delay.
"""

import argparse
import asyncio
import json
import time
import uuid
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

import uvloop

from bench.harness import load
from bench.harness.apis import CONSUL
from bench.harness.client import Address, Connection, fetch
from bench.harness.clusters import Target, pid_of
from bench.harness.machine import resident_mib
from bench.harness.watchers import TIMEOUT_S, Response, recording_watchers
from bench.workloads.base import Case, Sample, Workload, write_acl

SERVICE = "web"
INSTANCES = WATCHERS = 500
REPLACEMENTS_PER_S = 20
REPLACEMENTS = 60
RULES = """
service "{watched}" {{ policy = "read" }}
node_prefix "" {{ policy = "read" }}
service "{own}" {{ policy = "write" }}
"""


@dataclass
class _Deployment:
    """The service on one target. Its instances have consecutive numbers, beginning with `oldest`."""

    responses_until: Callable[[int], list[list[Response]]]
    oldest: int = 0


def delay_to_last_watcher_s(responses: Sequence[Sequence[Response]], index: int, due: float) -> float:
    """Return the time from `due` until every watcher had a response that includes the change with this index."""
    first_with_change = (
        received[bisect_left(received, index, key=lambda response: response.raft_index)]
        for received in responses
    )
    return max(response.at for response in first_with_change) - due


class Storm(Workload):
    """Without ACLs."""

    is_slow = needs_own_cluster = True
    nodes = 1
    headline_peers = ("consul",)

    def __init__(self, options: argparse.Namespace, name: str) -> None:
        super().__init__(options, name)
        divisor = 10 if options.quick else 1
        self._instances = INSTANCES // divisor
        self._watchers = WATCHERS // divisor
        self._replacements = REPLACEMENTS // divisor
        self._deployments: dict[str, _Deployment] = {}
        self._secrets = [str(uuid.uuid4()) if self.acl else "" for _ in range(self._watchers)]

    def why_not(self, name: str) -> str:
        return "it has no blocking queries" if name.startswith("etcd") else ""

    def rounds_of(self, target: Target) -> int:
        # Consul needs about 40 s of CPU time for a round.
        return 1 if self.headline and target.name == "consul" else self.rounds

    def create_token(self, target: Target, client: str, secret: str) -> None:
        """Create the token of a watcher, which belongs to the service named `client`."""

    def prepare(self, target: Target) -> None:
        for number, secret in enumerate(self._secrets):
            self.create_token(target, f"client-{number}", secret)
        address = target.address()
        registrations = (CONSUL.register(SERVICE, number) for number in range(self._instances))
        load.fill(address, (request.with_token(target.token) for request in registrations))
        watch = CONSUL.watch(SERVICE).with_header("Accept-Encoding", "gzip")
        watches = [(address, watch.with_token(secret)) for secret in self._secrets]
        self._deployments[target.name] = _Deployment(self.clients.enter_context(recording_watchers(watches)))

    def cases(self) -> dict[str, Case]:
        return {"deployment": self._deploy}

    def _deploy(self, target: Target) -> list[Sample]:
        deployment = self._deployments[target.name]
        replaced = range(deployment.oldest, deployment.oldest + self._replacements)
        deployment.oldest = replaced.stop
        address = target.address()

        before_s = target.cpu_s()
        due_by_instance = uvloop.run(self._replace_all(address, target.token, replaced))
        rows = json.loads(fetch(address, CONSUL.lookup(SERVICE).with_token(target.token), TIMEOUT_S))
        indexes = {row["Service"]["ID"]: row["Service"]["ModifyIndex"] for row in rows}
        # A replacement ends with its registration, so the newest instance is the last change.
        responses = deployment.responses_until(max(indexes.values()))
        used_ms = (target.cpu_s() - before_s) * 1e3

        delays_s = [
            delay_to_last_watcher_s(responses, indexes[instance], due)
            for instance, due in due_by_instance.items()
        ]
        return [
            Sample("delay to the last watcher", median(delays_s) * 1e3, "ms"),
            Sample("CPU per response", used_ms / sum(map(len, responses)), "ms"),
            Sample("CPU per replacement", used_ms / len(replaced), "ms"),
            Sample("peak memory", resident_mib(pid_of(target.nodes[0]), "VmHWM"), "MiB"),
        ]

    async def _replace_all(self, address: Address, token: str, replaced: range) -> dict[str, float]:
        """Keep the schedule however slow the server is. Return when each new instance was due, by its ID."""
        began = time.monotonic()

        async def replace(old: int) -> tuple[str, float]:
            new = old + self._instances
            due = began + (old - replaced.start) / REPLACEMENTS_PER_S
            await asyncio.sleep(due - time.monotonic())
            async with asyncio.timeout(TIMEOUT_S), Connection(address) as connection:
                for request in (CONSUL.deregister(SERVICE, old), CONSUL.register(SERVICE, new)):
                    request.check(*await connection.send(request.with_token(token).encode()))
            return f"{SERVICE}-{new}", due

        return dict(await asyncio.gather(*map(replace, replaced)))

    def verify(self, target: Target) -> None:
        # ACLs filter a lookup instead of rejecting it, and an empty response would be cheap.
        lookup = CONSUL.lookup(SERVICE).with_token(self._secrets[-1])
        count = CONSUL.count(fetch(target.address(), lookup, TIMEOUT_S))
        assert count == self._instances, f"a watcher sees {count} of {self._instances} instances"


class TokenStorm(Storm):
    """Each watcher has its own token with a service identity, which may read the whole catalog."""

    acl = True

    def create_token(self, target: Target, client: str, secret: str) -> None:
        write_acl(target, "token", {"SecretID": secret, "ServiceIdentities": [{"ServiceName": client}]})


class PolicyStorm(Storm):
    """Each watcher has its own token and its own policy, which may read no other service than the watched one."""

    acl = True

    def create_token(self, target: Target, client: str, secret: str) -> None:
        write_acl(target, "policy", {"Name": client, "Rules": RULES.format(watched=SERVICE, own=client)})
        write_acl(target, "token", {"SecretID": secret, "Policies": [{"Name": client}]})
