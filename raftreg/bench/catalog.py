"""Fills the catalog of a temporary cluster, for `raftreg bench --instances`."""

import asyncio
import json
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

from raftreg.bench.cluster import BenchCluster
from raftreg.bench.election import running
from raftreg.bench.impact import wait_until_formed
from raftreg.bench.load import expect_ok
from raftreg.checkers.randomness import Stream
from raftreg.runtime.memory import budget_for, memory_limit
from raftreg.verify.local_cluster import LocalCluster

# What an instance with an address and one check takes of the storage quota, rounded up.
INSTANCE_BYTES = 5 * 1024
# The rest of the quota is for the benchmark's own writes.
QUOTA_SHARE = 0.8
INSTANCES_PER_SERVICE = 10
CLIENTS_PER_NODE = 16


def instances_max(nodes: int) -> int:
    """Return how many instances fit the default storage quota of nodes that share this machine's memory."""
    quota = budget_for(memory_limit() // nodes).state
    return int(QUOTA_SHARE * quota / INSTANCE_BYTES)


def _registration(number: int) -> bytes:
    instance = {
        "ID": f"instance-{number}",
        "Name": f"service-{number // INSTANCES_PER_SERVICE}",
        # Nothing connects to this address. It is not loopback, because such instances would fail with their node.
        "Address": f"192.0.2.{number % 254 + 1}",
        "Port": 8080,
        # Each new leader has to track this TTL, which outlasts the run without heartbeats.
        "Check": {"TTL": "168h", "Status": "passing"},
    }
    return json.dumps(instance).encode()


class PopulatedCluster(LocalCluster):
    """A local cluster that has `instances` healthy instances once it is open. `show` gets the progress as text."""

    def __init__(
        self,
        count: int,
        ports: Stream,
        data: Path | None,
        *,
        flags: Sequence[str],
        proxied: bool,
        instances: int,
        show: Callable[[str], None],
    ) -> None:
        super().__init__(count, ports, data, flags=flags, proxied=proxied)
        self._instances = instances
        self._show = show
        self._registered = 0

    async def open(self) -> None:
        """Start the nodes, and register an equal share through each. Raises a RaftregError if any is rejected."""
        await super().open()
        cluster = BenchCluster(self)
        await cluster.settle()
        await wait_until_formed(cluster)
        homes = cluster.nodes * CLIENTS_PER_NODE
        clients = [
            self._register(cluster, node, range(first, self._instances, len(homes)))
            for first, node in enumerate(homes)
        ]
        async with running(*clients) as tasks:
            await asyncio.gather(*tasks)

    async def _register(self, cluster: BenchCluster, node: str, numbers: range) -> None:
        with closing(cluster.connect(node)) as connection:
            for number in numbers:
                expect_ok(
                    await connection.request("PUT", "/v1/agent/service/register", _registration(number))
                )
                self._registered += 1
                if self._registered % 500 == 0:
                    self._show(f"registered {self._registered:,} of {self._instances:,} instances")
