"""`raftreg bench --instances` measures every part with a filled catalog."""

import json
from collections import Counter

import pytest
from click.testing import CliRunner

from raftreg.bench import catalog, election, run
from raftreg.bench.load import NotMeasured, expect_ok
from raftreg.cli.root import raftreg


def bench(folder, *arguments):
    options = ["--quiet", "--json", "--data", str(folder), "--out", str(folder / "report.html")]
    return CliRunner().invoke(raftreg, ["bench", *options, *arguments])


async def get(cluster, path):
    response = await cluster.on("n1", lambda connection: connection.request("GET", path))
    return json.loads(expect_ok(response).body)


def test_the_instances_are_registered_before_the_first_round_and_reported(tmp_path, monkeypatch):
    seen = {}

    async def failover(cluster, fault):
        if not seen:
            seen["checks"] = await get(cluster, "/v1/health/state/passing")
            seen["doctor"] = await get(cluster, "/v1/raftreg/doctor")
        return election.Failover(fault, 0.1, 0.11, (0.0, 0.12), [(-0.001, 0.0), (0.0, 0.12)], 0)

    monkeypatch.setattr(election, "failover", failover)
    monkeypatch.setattr(run, "BUDGET_S", 0.0)
    result = bench(tmp_path, "election", "--instances", "601")
    assert 0 == result.exit_code, result.output

    by_node = Counter(check["Node"] for check in seen["checks"] if check["Type"] == "ttl")
    assert {"n1": 201, "n2": 200, "n3": 200} == by_node
    assert seen["doctor"]["StateBytes"] / 601 == pytest.approx(catalog.INSTANCE_BYTES, rel=0.1)
    document = json.loads(result.stdout)
    assert 601 == document["instances"]
    assert "--instances 601" in document["command"]
    assert run.ROUNDS == document["election"]["kill"]["outage"]["samples"], "the time limit does not apply"
    assert "601 instances" in (tmp_path / "report.html").read_text("utf-8")


def test_no_part_is_measured_without_its_instances(tmp_path, monkeypatch):
    async def reject(cluster):
        raise NotMeasured("HTTP 507")

    monkeypatch.setattr(catalog.PopulatedCluster, "open", reject)
    result = bench(tmp_path, "--instances", "10")
    assert 1 == result.exit_code
    assert {f"{part}: HTTP 507" for part in run.PARTS} == set(json.loads(result.stdout)["problems"])
    assert [] == list(tmp_path.iterdir())


def test_a_size_beyond_the_quota_is_rejected_before_the_start(tmp_path, monkeypatch):
    # Each node gets 1 GiB, and so a quota of 128 MiB. 80 % of that hold 20,971 instances of 5 KiB.
    monkeypatch.setattr(catalog, "memory_limit", lambda: 3 << 30)
    result = bench(tmp_path, "--instances", "20972")
    assert 2 == result.exit_code
    assert "--instances can be at most 20971" in result.output
    assert [] == list(tmp_path.iterdir())
