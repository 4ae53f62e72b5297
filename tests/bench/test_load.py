"""The load generators, and the requests of the realistic traffic."""

import base64
import json
import re

import pytest

from bench import versus
from bench.harness import grpc, load
from bench.harness.apis import CONSUL, ETCD
from bench.harness.client import fetch
from bench.harness.clusters import MANAGEMENT_TOKEN, Target, address_of, temporary_cluster
from bench.harness.machine import steal_meter
from bench.workloads import traffic
from tests.e2e.cluster import free_ports

H2LOAD_OUTPUT = """
finished in 2.00s, 7478.00 req/s, 682.03KB/s
traffic: 1.33MB (1396798) total, 29.96KB (30680) headers (space savings 94.60%), 0.3KB (300) data
"""


@pytest.mark.parametrize("generator", [load.closed_loop, load.python_loop])
def test_a_load_sends_every_request_and_fails_on_an_error(generator):
    """Failed requests must never count as throughput."""
    with temporary_cluster(1) as cluster:
        address = address_of(cluster["n1"])
        writes = [CONSUL.put(key, "1").with_header("Connection", "close").encode() for key in "ab"]
        assert generator(address, writes, 1.0, 4).requests >= 2
        assert ["a", "b"] == cluster["n1"].get("/v1/kv/?keys").json()
        with pytest.raises(OSError, match="failed"):
            generator(address, [CONSUL.get("missing").encode()], 1.0, 4)


@pytest.mark.parametrize("kind", [traffic.Traffic, traffic.AclTraffic])
def test_raftreg_accepts_all_realistic_traffic(kind, monkeypatch):
    """This uses little data, and sends a few requests of each case."""
    for name, count in {"KEYS": 100, "SERVICES": 3, "CHECKS": 3, "REQUESTS": 20}.items():
        monkeypatch.setattr(traffic, name, count)
    monkeypatch.setattr(traffic, "prepared", traffic.prepared.__wrapped__)
    sent = []

    def short_loop(address, requests, seconds):
        sent.extend(requests)
        return load.python_loop(address, requests, 0.05, 2)

    monkeypatch.setattr(load, "closed_loop", short_loop)
    workload, (dns,) = kind(versus.parse(["--quick"]), "traffic"), free_ports(1)
    with temporary_cluster(1, dns=f"127.0.0.1:{dns}", **({"acl": "deny"} if kind.acl else {})) as cluster:
        target = Target("raftreg", cluster.running(), [dns], MANAGEMENT_TOKEN if kind.acl else "")
        workload.prepare(target)
        for title, case in workload.cases().items():
            values = {sample.metric: sample.value for sample in case(target)}
            assert values["rate"] > 0, title
            assert values["CPU per request"] > 0, title
        workload.verify(target)
        assert fetch(target.address(), CONSUL.get("key/99").with_token(target.token))
    traces = re.findall(rb"traceparent: 00-([0-9a-f]{32})-[0-9a-f]{16}-01\r", b"".join(sent))
    assert (80 if kind.acl else 120) == len(traces) == len(set(traces))


def test_spread_reads_cover_all_keys():
    """They must not turn into a benchmark of one cached response."""
    assert traffic.KEYS == len(set(traffic.prepared("key reads", CONSUL, "", 1)))


def test_etcd_stores_the_same_registration_as_consul():
    """Its key lies in the range that a lookup reads."""
    put, lookup = (json.loads(request.body) for request in (ETCD.register("web", 7), ETCD.lookup("web")))
    assert CONSUL.register("web", 7).body == base64.b64decode(put["value"]).decode()
    first, key, end = map(base64.b64decode, (lookup["key"], put["key"], lookup["range_end"]))
    assert first < key < end


def test_grpc_messages_are_protobuf():
    """Field 7 of a range request makes the read serializable."""
    assert b"\x0a\x02a/\x12\x02a0" == grpc.message("a/", "a0")
    assert b"\x0a\x01a\x38\x01" == grpc.message("a", stale=True)


def test_h2load_output_is_parsed_and_checked():
    """A gRPC error has status 200 and an empty body."""
    log = "1\t200\t1000\n2\t200\t2000\n3\t200\t9000\n"
    result = grpc.parse(H2LOAD_OUTPUT, log, 100)
    assert (7478, 3, 0.002) == (round(result.rate), result.requests, result.p50_s)
    for bad_log, bytes_min in ((log, 101), (log.replace("3\t200", "3\t503"), 100)):
        with pytest.raises(OSError, match="gRPC requests failed"):
            grpc.parse(H2LOAD_OUTPUT, bad_log, bytes_min)


def test_steal_time_is_a_share_of_all_cpu_time_since_the_start(tmp_path):
    stat = tmp_path / "stat"
    stat.write_text("cpu  10 0 10 10 0 0 0 500 7 0\ncpu0 1 2 3\n")
    stolen = steal_meter(stat)
    assert 0 == stolen()
    stat.write_text("cpu  60 0 20 25 0 0 0 525 99 0\ncpu0 1 2 3\n")
    assert 25 == stolen()
