"""Recovery from failures: the write outage when the leader dies or hangs, and the time to restart with data."""

import asyncio
import json
import signal
import time
from functools import partial
from typing import Any

import uvloop

from bench.harness.apis import ETCD
from bench.harness.client import succeeds
from bench.harness.clusters import Target
from bench.workloads.base import Case, Sample, Workload, median_and_max, store
from raftreg.bench.cluster import BenchCluster
from raftreg.bench.election import failover
from raftreg.bench.load import expect_ok
from raftreg.errors import RaftregError
from raftreg.formats.addresses import Address
from raftreg.verify.client import NodeConnection
from raftreg.verify.remote_cluster import Remote
from tests.e2e.cluster import wait_until

TIMEOUT_S = 60.0
SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGTERM, "pause": signal.SIGSTOP, "resume": signal.SIGCONT}


class Processes(Remote):
    """Lets `raftreg.bench` act on the processes of a target."""

    def __init__(self, target: Target) -> None:
        super().__init__({node.name: Address("127.0.0.1", node.http) for node in target.nodes})
        self._nodes = {node.name: node for node in target.nodes}

    async def act(self, action: str, node: str) -> None:
        if action == "start":
            self._nodes[node].start()
            return
        self._nodes[node].signal(SIGNALS[action])
        if action in ("kill", "stop"):
            await asyncio.to_thread(self._nodes[node].wait)


class EtcdCluster(BenchCluster):
    def connect(self, node: str) -> NodeConnection:
        # etcd holds a write that it forwarded to a dead leader for 7 s. Such writes would occupy all connections
        # of the open loop, and make the outage look longer than it is.
        return NodeConnection(self.target.nodes[node], timeout_s=1.0)

    async def put(self, connection: NodeConnection, key: str, value: bytes) -> None:
        request = ETCD.put(key, value.decode())
        expect_ok(await connection.request(request.method, request.path, request.body.encode()))

    async def _status(self, connection: NodeConnection) -> Any:
        return json.loads(expect_ok(await connection.request("POST", "/v3/maintenance/status", b"{}")).body)

    async def leader_seen(self, connection: NodeConnection) -> str:
        return str((await self._status(connection)).get("leader", ""))

    async def is_leader(self, connection: NodeConnection) -> bool:
        status = await self._status(connection)
        return bool(status.get("leader") == status["header"]["member_id"])


class Failover(Workload):
    """The election benchmark of `raftreg bench`, on each product. A paused leader resembles a vanished host."""

    is_slow = needs_own_cluster = True
    headline_peers = ("consul-fast", "etcd-fast", "consul", "etcd")

    def rounds_of(self, target: Target) -> int:
        # With default settings, each failover of Consul takes about 15 s.
        return 1 if self.headline and target.name == "consul" else self.rounds

    def cases(self) -> dict[str, Case]:
        faults = {"kill -9": "kill"} | ({} if self.headline else {"stop": "stop", "pause": "pause"})
        return {title: partial(self._run, fault) for title, fault in faults.items()}

    def _run(self, fault: str, target: Target) -> list[Sample]:
        cluster, rounds = (EtcdCluster if target.api is ETCD else BenchCluster)(Processes(target)), []
        count = 1 if self.headline else 5 if self.quick else 12
        for _ in range(max(1, count // 4) if target.name == "consul" else count):
            try:
                rounds.append(uvloop.run(failover(cluster, fault, TIMEOUT_S)))
            except RaftregError as error:
                self.skipped.append(f"one {fault} of the leader of {target.name}: {error}")
        assert rounds, f"no failover completed: {self.skipped[-1]}"
        outages, elections = [one.outage_s for one in rounds], [one.elect_s for one in rounds]
        return median_and_max(outages, "outage ") + median_and_max(elections, "election ")


class Restart(Workload):
    """With 100,000 keys and 10,000 instances, or a tenth of that in a quick run."""

    is_slow = needs_own_cluster = True

    def prepare(self, target: Target) -> None:
        store(target, *((10_000, 100) if self.quick else (100_000, 1_000)))

    def cases(self) -> dict[str, Case]:
        return {"one node": self._one_node, "all nodes": self._all_nodes}

    def _one_node(self, target: Target) -> list[Sample]:
        follower = target.nodes[target.number_of("follower")]
        follower.kill()
        began = time.monotonic()
        follower.start()
        target.wait_until_ready()
        return [Sample("until ready", time.monotonic() - began, "s")]

    def _all_nodes(self, target: Target) -> list[Sample]:
        target.stop()
        began, write = time.monotonic(), target.api.put("restarted", "1")
        for node in target.nodes:
            node.start()
        wait_until("a write", lambda: any(succeeds(address, write) for address in target.addresses))
        seconds = time.monotonic() - began
        target.wait_until_ready()
        return [Sample("until a write", seconds, "s")]
