"""The load generators and measurements of `raftreg bench` report what really happens."""

import asyncio
import random
from contextlib import asynccontextmanager
from itertools import permutations
from unittest.mock import Mock

import pytest

from raftreg.bench import election, impact, replication, summary
from raftreg.bench.cluster import BenchCluster
from raftreg.bench.consistency import failover_windows
from raftreg.bench.load import BlockingConnection, LoadResult, NotMeasured, closed_loop, open_loop
from raftreg.bench.run import BenchOptions, BenchResults
from raftreg.bench.stats import Samples
from raftreg.clock import stopwatch
from raftreg.formats.addresses import Address
from raftreg.verify.client import NodeConnection, NoResponse
from raftreg.verify.history import FaultEvent, NodeSample, RunRecord
from raftreg.verify.local_cluster import LocalCluster
from raftreg.verify.proxies import FaultProxies
from raftreg.verify.remote_cluster import Remote


def unused():
    """A connection on which nothing is sent."""
    return NodeConnection(Address("127.0.0.1", 0), 1.0)


def test_percentiles_are_measured_values():
    """Nearest rank, and no p99 of a few samples."""
    hundred = Samples(range(100, 0, -1))
    assert {"samples": 100, "p50": 50, "p90": 90, "p99": 99, "max": 100} == hundred.json()
    assert {"samples": 3, "p50": 2, "max": 3} == Samples([3, 1, 2]).json()
    assert {"samples": 0} == Samples().json()
    assert [(25, 0.25), (50, 0.5), (75, 0.75), (100, 1.0)] == hundred.cdf(4)


def test_the_open_loop_counts_the_time_in_the_queue(monkeypatch):
    """A stall delays every request that was due during it, even if there is no connection to send it on."""
    monkeypatch.setattr("raftreg.bench.load.CONNECTIONS_MAX", 1)

    async def send(connection, number):
        await asyncio.sleep(0.4 if number == 0 else 0)

    load = asyncio.run(open_loop(unused, send, rate=100, seconds=0.395))
    assert 40 == len(load.latency)
    assert load.latency.at(0.5) > 0.19


def test_the_open_loop_counts_requests_that_never_complete(monkeypatch):
    """They add to the latency, but not to the throughput."""
    monkeypatch.setattr("raftreg.bench.load.DRAIN_S", 0.1)
    load = asyncio.run(open_loop(unused, lambda *_: asyncio.Event().wait(), rate=100, seconds=0.095))
    assert (10, 0) == (len(load.latency), load.throughput)
    assert not replication.RateStep(100, load).is_sustained


def test_a_constant_latency_is_not_saturation():
    """A distant cluster keeps up with a rate. One whose latency grows with every request does not."""
    distant = LoadResult(0.0, 1.19, [(n / 100, n / 100 + 0.2) for n in range(100)])
    saturated = LoadResult(0.0, 2.0, [(n / 100, (n + 1) / 50) for n in range(100)])
    assert replication.RateStep(100, distant).is_sustained
    assert 50 == pytest.approx(replication.RateStep(100, saturated).throughput, rel=0.02)


def test_the_closed_loop_does_not_count_connection_setup():
    """Even if a TLS handshake takes longer than the warm-up."""
    connected = []

    async def send(connection, number):
        await asyncio.sleep(0.1 if number == 0 else 0.001)
        if number == 0:
            connected.append(stopwatch())

    load = asyncio.run(closed_loop(unused, send, clients=2, seconds=0.02, warmup_s=0.01))
    assert min(end for _, end in load.requests) > connected[0] + 0.01


def test_failed_requests_are_errors_and_not_samples():
    """A fast rejection must not improve the latency."""

    async def send(connection, number):
        raise NotMeasured("HTTP 500")

    load = asyncio.run(closed_loop(unused, send, clients=2, seconds=0.05, warmup_s=0))
    assert ({"HTTP 500"}, []) == (set(load.errors), load.requests)


@pytest.mark.parametrize(
    "chunks",
    [
        [b"HTTP/1.1 200 OK\r\nContent-Length: 4", b"\r\n\r\ntr", b"ue"],
        [b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", b"4\r\ntrue\r\n", b"0\r\n\r\n"],
    ],
)
def test_a_blocking_connection_waits_for_the_whole_response(chunks):
    """However it is split. A connection that ends early is an error."""
    arriving = iter([*chunks, chunks[0], b""])
    connection = BlockingConnection(Address("127.0.0.1", 0), 1.0)
    connection._socket = Mock(recv=lambda size: next(arriving))
    response = asyncio.run(connection.request("PUT", "/"))
    assert (200, True) == (response.status, b"true" in response.body)
    with pytest.raises(NoResponse, match="closed"):
        asyncio.run(connection.request("PUT", "/"))


class Scripted(BenchCluster):
    """A cluster without a network. The first survivor takes over 0.1 s after the leader is paused."""

    def __init__(self, *, elects=True):
        super().__init__(Remote(dict.fromkeys(("n1", "n2", "n3"), Address("127.0.0.1", 0))))
        self.target, self.leader, self.elects, self.actions = self, "n1", elects, []

    def deaths(self):
        return []

    async def act(self, action, node):
        self.actions.append((action, node))
        if action == "pause" and node == self.leader:
            self.leader = ""
            if self.elects:
                successor = next(other for other in self.nodes if other != node)
                asyncio.get_running_loop().call_later(0.1, setattr, self, "leader", successor)

    def connect(self, node):
        connection = unused()
        connection.node = node
        return connection

    async def put(self, connection, key, value):
        if not self.leader:
            raise NotMeasured("no leader")

    async def leader_seen(self, connection):
        return self.leader

    async def is_leader(self, connection):
        return connection.node == self.leader


def test_the_fault_hits_a_leader_that_changed_during_the_warm_up():
    """On a busy machine, leadership can move between the start of a round and its fault."""

    async def run():
        asyncio.get_running_loop().call_later(election.BEFORE_FAULT_S / 2, setattr, cluster, "leader", "n3")
        return await election.failover(cluster, "pause")

    cluster = Scripted()
    found = asyncio.run(run())
    assert [("pause", "n3"), ("resume", "n3")] == cluster.actions
    assert 0 < found.detect_s <= found.elect_s
    assert min(found.elect_s, found.outage_s) > 0.09
    assert found.failed_writes


def test_a_round_without_an_election_is_explained_and_undone():
    """The error names what did not happen."""
    cluster = Scripted(elects=False)
    with pytest.raises(NotMeasured, match="no majority replaced n1 within 1 s"):
        asyncio.run(election.failover(cluster, "pause", timeout_s=1.0))
    assert ("resume", "n1") == cluster.actions[-1]


def test_only_faults_that_replace_the_leader_are_failovers():
    """Stale reads during the failure of a follower are not counted."""
    record = RunRecord(ended_s=9.0)
    record.faults = [FaultEvent("kill", "", (), 1.0, 2.0), FaultEvent("kill", "", (), 4.0, 5.0)]
    record.samples = [NodeSample("n1", 0.0, "leader", 1), NodeSample("n2", 4.2, "leader", 2)]
    assert [(4.0, 5.0)] == failover_windows(record)


@asynccontextmanager
async def local_cluster(folder):
    """Three real nodes."""
    target = LocalCluster(3, random.Random(), folder, flags=("--timing", "wan"))
    try:
        await target.open()
        yield BenchCluster(target)
    finally:
        await target.close()


def test_a_link_delay_shows_in_the_replication_latency(tmp_path):
    """No write commits in less than a round trip, or reaches a follower's state in less than one and a half."""

    async def run():
        async with local_cluster(tmp_path) as cluster:
            await cluster.target.slow(list(permutations(cluster.nodes, 2)), 0.02)
            return await replication.write_latency(cluster, 1, 64, 0.3)

    found = asyncio.run(run())
    assert 2 == len(found.applied)
    assert found.load.latency.at(0) >= 0.04
    assert found.everywhere.at(0) >= 0.06
    assert found.watched_commit.at(0) >= 0.04
    assert 2 * len(found.watched_commit) == len(found.everywhere), "both followers report each watched write"


async def test_the_impact_part_counts_what_clients_see(tmp_path, monkeypatch):
    """A session is destroyed and an instance is deregistered during the control run, and a real failure is missed."""
    monkeypatch.setattr(impact, "NOTICE_S", 1.0)
    async with local_cluster(tmp_path) as cluster:
        await cluster.settle()
        async with (fleet := impact.ClientFleet(cluster)).started():
            await fleet._call("n1", "PUT", f"session/destroy/{fleet._sessions['n2']}")
            await fleet._call("n1", "PUT", "agent/service/deregister/heartbeat-n1")
            await asyncio.sleep(3 * impact.HEARTBEAT_S)
            instance = {
                "ID": "heartbeat-n1",
                "Name": "heartbeat",
                "Address": "127.0.0.1",
                "Check": {"TTL": "1m"},
            }
            await fleet._call("n1", "PUT", "agent/service/register", instance)
            found = await fleet.measure("none")
    # Each of three watchers sees the instance leave and return.
    assert (1, 6, None) == (found.lost_locks, found.changed_lookups, found.noticed_s["heartbeat"])
    assert found.wakeups >= 6
    assert not found.is_harmless
    assert 0 < found.failed_requests < found.requests
    results = BenchResults(BenchOptions(("impact",)), "raftreg", 0.0, {}, impacts=[found])
    assert "6 changed lookups, 1 lost lock" in summary.sentences(results)["impact"]
    assert "NOT noticed within 1 s (no fault)" in summary.sentences(results)["impact"]


def test_delayed_chunks_overlap():
    """A proxy keeps reading while earlier data is delayed, so delays do not add up."""

    async def run(wires):
        arrived = asyncio.Queue()
        server = await asyncio.start_server(lambda *ends: arrived.put_nowait(ends), "127.0.0.1", 0)
        port = wires.lead("a", "b", server.sockets[0].getsockname()[1])
        wires.slow([("a", "b")], 60.0)
        async with server:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            _, far_writer = await arrived.get()
            writer.transport.set_write_buffer_limits(0)
            writer.write(bytes(10 << 20))
            await asyncio.wait_for(writer.drain(), 30.0)
            unsent = writer.transport.get_write_buffer_size()
            for each in (writer, far_writer):
                each.close()
            return unsent

    with FaultProxies() as wires:
        assert 0 == asyncio.run(run(wires))
