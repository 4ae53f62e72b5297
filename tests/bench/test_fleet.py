"""The fleet benchmark at a tiny scale."""

import errno
import re
from contextlib import aclosing

import pytest
import uvloop

from bench import fleet
from bench.harness.apis import CONSUL
from bench.harness.client import Request, fetch
from bench.harness.fleet_clients import HEARTBEATS, LOOKUPS, Endpoints, Fleet, Rejected, Size, Timing
from bench.harness.fleet_cluster import fleet_cluster
from tests.bench.test_command import python


def rows(*arguments):
    code, output = python("-m", "bench", "fleet", "--seconds", "1", *arguments)
    assert 0 == code, output
    return [
        [cell.strip() for cell in line.split("|")[1:-1]] for line in output.splitlines() if line[:1] == "|"
    ]


def test_the_fleet_is_measured_with_and_without_a_leader_failure():
    table = rows("--scale", "0.02", "--rounds", "1")
    assert "200 instances" == table[0][0]
    assert float(dict(table)["Probes per second"]) > 0
    at = [row[0] for row in table].index("p99 until all watchers see a change, ms")
    assert fleet.AFTER_KILL == table[at + 1][0]
    assert all(float(row[1].replace(",", "")) > 0 for row in table[at : at + 2])


def test_capacity_has_the_cost_of_each_operation():
    titles = {row[0] for row in rows("--scale", "0.005", "--capacity", "--rounds", "1")}
    assert {"HTTP probe", "Stale lookup", "Registration", "Each watcher that a change wakes"} <= titles


def test_memory_is_measured_for_instances_connections_and_watchers():
    table = {row[0]: row[1] for row in rows("--scale", "0.005", "--memory")}
    assert float(table["Each instance, measured with 750"].removesuffix(" KiB")) > 0
    assert {"Each open TLS connection, measured with 50", "Each watcher, measured with 50"} <= set(table)


def test_each_instance_has_a_connection_and_every_kind_of_lookup_notices_missing_instances():
    async def run(target, clients):
        def send(method, path):
            return fetch(target.address(), Request(method, path).with_token(target.token), 30.0)

        async with aclosing(clients):
            await clients.start()
            assert int(re.search(rb"\nraftreg_client_connections (\d+)", send("GET", "/metrics"))[1]) >= 10
            await clients.open_all_connections()
            assert int(re.search(rb"\nraftreg_client_connections (\d+)", send("GET", "/metrics"))[1]) >= 20
            await clients.run(0.1, dict.fromkeys(LOOKUPS, 10))
            assert 0 == clients.incomplete
            for number in range(10):
                send("PUT", f"/v1/agent/service/deregister/i-{number}")
            await clients.run(0.1, dict.fromkeys(LOOKUPS, 10))
            assert len(LOOKUPS) == clients.incomplete

    with fleet_cluster("raftreg", Size(10, watchers=0), nodes=1) as (target, clients):
        uvloop.run(run(target, clients))


def test_clients_that_lack_file_descriptors_fail_instead_of_retrying(monkeypatch):
    async def connect(*arguments, **options):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("asyncio.open_connection", connect)
    clients = Fleet(CONSUL, Endpoints([("127.0.0.1", 0)], [], None, ""), Size(10))
    with pytest.raises(Rejected, match="ulimit"):
        uvloop.run(clients.run(0.01, {HEARTBEATS: 1}))


def test_the_large_fleet_has_the_documented_rates():
    rates = Fleet(CONSUL, Endpoints([], [], None, ""), fleet.LARGE).rates()
    assert [1500, 10, 100, 100, 100] == list(rates.values())


def test_rounds_are_shown_as_a_median_and_a_range():
    assert "| 20 (10 to 90) |" in fleet.comparison(Size(), {"a": {fleet.CPU: [90, 10, 20]}}, [fleet.CPU])


async def test_warm_up_lasts_until_the_latency_has_settled(monkeypatch):
    latencies_s = [3.0, 1.0, 0.08, 0.07, 0.06]

    async def run(seconds, rates):
        timing = Timing(due=0, waiting=0, ended=latencies_s.pop(0))
        return {kind: [timing] for kind in rates}

    clients = Fleet(CONSUL, Endpoints([], [], None, ""), Size(10))
    monkeypatch.setattr(clients, "run", run)
    await fleet.settle(clients, 1)
    assert [0.06] == latencies_s


def test_only_a_product_with_agents_has_their_cost():
    columns = {"a": {fleet.CPU: [20.0]}, "b": {fleet.CPU: [3.0], fleet.AGENT_CPU: [45.0]}}
    assert [f"| {fleet.CPU} | 20 | 3 |", f"| {fleet.AGENT_CPU} | n/a | 45 |"] == fleet.comparison(
        Size(), columns, fleet.DOC_ROWS["fleet"]
    ).splitlines()[2:]


@pytest.mark.parametrize(
    "arguments", ["--versus zookeeper", "--versus etcd --capacity", "--versus etcd --large", "--scale 0"]
)
def test_wrong_options_are_rejected(arguments):
    code, output = python("-m", "bench", "fleet", *arguments.split())
    assert 2 == code
    assert f"error: {arguments.split()[0]}" in output
