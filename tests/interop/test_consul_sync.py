"""`raftreg consul sync` with a real Consul, one round at a time."""

import json
from contextlib import closing

import pytest

from raftreg.cli.common.transport import Client
from raftreg.cli.consul.catalog import Catalog
from raftreg.cli.consul.sides import Consul, Raftreg, Side
from raftreg.cli.consul.sync import Sync
from raftreg.client.environment import parse_node
from raftreg.tls.client import client_tls
from tests.e2e.cluster import free_ports, request
from tests.interop.installed import needs
from tests.interop.real_consul import CONSUL_SECRET, both_clusters

pytestmark = needs("consul")


def register(api, name, **fields):
    api.put(
        "agent/service/register",
        {"Name": name, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}, **fields},
    )


def health(clusters):
    (check,) = clusters.raftreg.get("health/checks/consul-sync")
    return check["Status"]


@pytest.fixture
def clusters(tmp_path):
    with both_clusters(tmp_path) as running:
        register(running.consul, "web")
        register(running.raftreg, "web", Address="127.0.0.7")
        yield running


@pytest.fixture
def sync(clusters):
    client = Client(parse_node(clusters.raftreg.address), token=lambda: clusters.raftreg.secret)
    with closing(
        Consul(parse_node(clusters.consul.address), lambda: clusters.consul.secret, client_tls)
    ) as consul:
        yield Sync(consul, Raftreg(client))


def test_copies_follow_their_originals(clusters, sync):
    plan = clusters.run("sync", "--dry-run")
    assert (
        "register n1-consul/consul-web in raftreg\nregister raftreg-127-0-0-7/raftreg-web in Consul\n"
        == plan.stdout
    )
    assert "1 instance is healthy only in Consul: web on n1" in plan.stderr
    assert ["web"] == clusters.raftreg.ids("web")
    sync.run_round()
    assert "" == clusters.run("sync", "--dry-run").stdout, "a restarted sync has nothing to do"
    assert "passing" == health(clusters)
    for source, target, copy in (
        (clusters.consul, clusters.raftreg, "consul-api"),
        (clusters.raftreg, clusters.consul, "raftreg-api"),
    ):
        for port in (1, 2):
            register(source, "api", Port=port, Address="127.0.0.8")
            # The second round reads the first one's writes, so that only the next change causes reads.
            sync.run_round()
            sync.run_round()
            assert [port] == [row["ServicePort"] for row in target.get("catalog/service/api")]
        for path, expected in (
            ("maintenance?enable=true", []),
            ("maintenance?enable=false", [copy]),
            ("check/warn/service:api", []),
            ("check/pass/service:api", [copy]),
            ("service/deregister/api", []),
        ):
            source.put(f"agent/{path}")
            sync.run_round()
            assert expected == target.ids("api?passing"), path


def test_a_eureka_instance_reaches_consul_whatever_its_metadata(clusters, sync):
    meta = {"management.port": "81", "a.b": "dotted", "a_b": "plain", "long": "x" * 513, "consul-x": "1"}
    instance = {
        "instanceId": "host:orders:80",
        "app": "ORDERS",
        "hostName": "127.0.0.8",
        "ipAddr": "127.0.0.8",
        "status": "UP",
        "port": {"$": 80, "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn", "@class": "com.netflix.appinfo.MyDataCenterInfo"},
        "metadata": meta,
    }
    body = json.dumps({"instance": instance}).encode()
    headers = {"X_Consul_Token": clusters.raftreg.secret, "Content_Type": "application/json"}
    reply = request(clusters.raftreg.port, "POST", "/eureka/apps/ORDERS", body, **headers)
    assert 204 == reply.status, reply.body
    sync.run_round()
    (copy,) = clusters.consul.get("health/service/orders?passing")
    assert {"management_port": "81", "a_b": "plain"} == copy["Service"]["Meta"]
    plan = clusters.run("sync", "--dry-run")
    assert "" == plan.stdout, "the copy is current"
    assert "The copies of orders lack the metadata" in plan.stderr


def test_the_sync_resumes_after_each_write(clusters, monkeypatch):
    write = Side.write

    def write_and_die(*arguments):
        write(*arguments)
        raise SystemExit(137)

    monkeypatch.setattr(Side, "write", write_and_die)
    # Two copies and the sync's own service.
    assert [137] * 3 == [clusters.run("sync").exit_code for _ in range(3)]
    assert ["consul-web", "web"] == clusters.raftreg.ids("web?passing")
    assert ["raftreg-web", "web"] == clusters.consul.ids("web?passing")
    # The same three, and the two nodes of the copies.
    assert [137] * 5 + [0] == [clusters.run("sync", "--remove").exit_code for _ in range(6)]
    for api in (clusters.consul, clusters.raftreg):
        assert ["n1"] == [node["Node"] for node in api.get("catalog/nodes")]


def test_a_change_of_health_reads_only_that_service(clusters, sync, monkeypatch):
    register(clusters.consul, "other")
    sync.run_round()
    sync.run_round()
    names = set()
    read = Catalog._read
    monkeypatch.setattr(Catalog, "_read", lambda catalog, name: names.add(name) or read(catalog, name))
    for api in (clusters.consul, clusters.raftreg):
        api.put("agent/check/fail/service:web")
    sync.run_round()
    sync.run_round()
    assert {"web"} == names


def test_a_weakened_token_removes_no_copy(clusters, sync, capsys):
    sync.run_round()
    clusters.consul.secret = clusters.consul.create_token("weak", 'agent_prefix "" { policy = "read" }')[
        "SecretID"
    ]
    sync.run_round()
    sync.run_round()
    assert ["consul-web", "web"] == clusters.raftreg.ids("web?passing")
    assert 1 == capsys.readouterr().err.count("not a management token")
    assert "critical" == health(clusters)
    clusters.consul.secret = CONSUL_SECRET
    sync.run_round()
    assert "passing" == health(clusters)


def test_a_rejected_copy_blocks_no_other(clusters, sync, capsys):
    register(clusters.consul, "huge", Tags=["x" * 70_000])
    sync.run_round()
    sync.run_round()
    assert ["consul-web", "web"] == clusters.raftreg.ids("web")
    assert 1 == capsys.readouterr().err.count("cannot register n1-consul/consul-huge")
    assert "warning" == health(clusters)


def test_remove_deletes_only_copies_on_each_reachable_side(clusters, sync):
    sync.run_round()
    clusters.raftreg.put(
        "catalog/register", {"Node": "n1-consul", "SkipNodeUpdate": True, "Service": {"Service": "guest"}}
    )
    assert 1 == clusters.run("sync", "--remove", "--consul-addr", f"127.0.0.1:{free_ports(1)[0]}").exit_code
    assert ["web"] == clusters.raftreg.ids("web")
    assert {"consul", "guest", "web"} == clusters.raftreg.get("catalog/services").keys()
    assert 0 == clusters.run("sync", "--remove").exit_code
    assert ["n1"] == [node["Node"] for node in clusters.consul.get("catalog/nodes")]
