"""Unchanged programs with two linked datacenters, whose nodes and instances have the same names and IDs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from tests.datacenters.processes import flag, linked_nodes, register
from tests.e2e.cluster import wait_until
from tests.interop.installed import CLIENTS, CONSUL, needs, takes_long
from tests.interop.test_envoy import running_envoy
from tests.interop.test_grpc_clients import UNAVAILABLE, Client, ports
from tests.interop.test_prometheus import running_prometheus, targets_of
from tests.interop.test_traefik import routed, running_traefik

__all__ = ["ports"]
pytestmark = pytest.mark.timeout(300)
_PROMETHEUS = """
scrape_configs:
  - job_name: found
    scrape_interval: 1s
    consul_sd_configs:
      - {{server: "127.0.0.1:{http}", datacenter: "*", refresh_interval: 1s, services: [scraped]}}
    relabel_configs:
      - {{source_labels: [__meta_consul_node], target_label: node}}
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with linked_nodes(tmp_path_factory.mktemp("datacenters")) as found:
        yield found


@needs("consul")
def test_consul_commands_reach_another_datacenter(nodes):
    def consul(*words):
        environ = {"PATH": os.environ["PATH"], "CONSUL_HTTP_ADDR": f"127.0.0.1:{nodes[0].http}"}
        return subprocess.check_output([CONSUL, *words], env=environ, text=True, timeout=60)

    consul("kv", "put", "-datacenter=dc2", "cli/a", "two")
    assert [404, 200] == [node.get("/v1/kv/cli/a").status for node in nodes]
    assert "two\n" == consul("kv", "get", "-datacenter=dc2", "cli/a")
    assert ["cli/a"] == [one["key"] for one in json.loads(consul("kv", "export", "-datacenter=dc2"))]
    consul("kv", "delete", "-datacenter=dc2", "cli/a")
    assert 404 == nodes[1].get("/v1/kv/cli/a").status
    register(nodes[1], "only-there", 80)
    assert "dc1\ndc2\n" == consul("catalog", "datacenters")
    wait_until("the service", lambda: "only-there" in consul("catalog", "services", "-datacenter=dc2"))
    assert "only-there" not in consul("catalog", "services")
    assert "dc2" == consul("catalog", "nodes", "-datacenter=dc2").split()[-1]
    members = [line.split() for line in consul("members", "-wan").splitlines()[1:]]
    assert [("n1.dc1", "alive"), ("n1.dc2", "alive")] == [(row[0], row[2]) for row in members]
    assert "held\n" == consul("lock", "-datacenter=dc2", "cli/lock", "echo held")


@needs("prometheus")
@takes_long()
def test_prometheus_scrapes_all_datacenters(nodes, tmp_path):
    for node in nodes:
        register(node, "scraped", node.http)
    with running_prometheus(tmp_path, _PROMETHEUS.format(http=nodes[0].http)) as port:
        wait_until("both targets", lambda: {"n1": "up", "n1.dc2": "up"} == targets_of(port, label="node"), 90)
        nodes[1].put("/v1/agent/service/deregister/scraped")
        assert wait_until("one target", lambda: {"n1": "up"} == targets_of(port, label="node"), 90)


@needs("traefik")
def test_traefik_balances_over_all_datacenters(nodes, backends, tmp_path):
    tags = ["traefik.enable=true", "traefik.http.routers.web.rule=Host(`web.example`)"]
    for node, backend in zip(nodes, backends, strict=True):
        register(node, "web", backend, Tags=tags)
    with running_traefik(
        tmp_path, nodes[0].http, {"providers.consulcatalog.endpoint.datacenter": "*"}
    ) as port:

        def reached():
            return {routed(port, "web.example") for _ in range(6)}

        wait_until("both backends", lambda: set(backends) == reached(), 60)
        nodes[1].put("/v1/agent/check/fail/service:web")
        assert wait_until("the local backend", lambda: {backends[0]} == reached(), 60)


@needs("envoy")
@pytest.mark.parametrize("transport", ["rest", "grpc"])
def test_envoy_fails_over_and_returns(nodes, backends, tmp_path, transport):
    name = f"api-{transport}"
    for node, backend in zip(nodes, backends, strict=True):
        register(node, name, backend)
    resolver = {"Kind": "service-resolver", "Name": name, "Failover": {"*": {"Datacenters": ["dc2"]}}}
    assert 200 == nodes[0].put("/v1/config", json.dumps(resolver).encode()).status
    words = ["--http-addr", f"127.0.0.1:{nodes[0].http}"]
    words += ["--xds", flag(nodes[0], "xds")] if transport == "grpc" else []
    local, remote = ((200, str(port)) for port in backends)
    with running_envoy(tmp_path, *words) as sidecar:
        wait_until("the local instance", lambda: local == sidecar.get(name))
        for node, verb, expected in (
            (nodes[0], "fail", remote),
            (nodes[1], "fail", (503, "no healthy upstream")),
            (nodes[1], "pass", remote),
            (nodes[0], "pass", local),
        ):
            assert 200 == node.put(f"/v1/agent/check/{verb}/service:{name}").status
            wait_until(f"{expected}", lambda expected=expected: expected == sidecar.get(name))


@pytest.mark.parametrize("program", ["grpcio", pytest.param("grpc-go", marks=needs("grpc-go"))])
def test_a_proxyless_grpc_client_fails_over_and_returns(nodes, ports, tmp_path, program):
    local, remote, _ = ports
    register(nodes[0], program, local)
    register(nodes[1], program, remote)
    resolver = {"Kind": "service-resolver", "Name": program, "Failover": {"*": {"Datacenters": ["dc2"]}}}
    assert 200 == nodes[0].put("/v1/config", json.dumps(resolver).encode()).status
    words = ["envoy", "bootstrap", "--grpc-client", "--xds", flag(nodes[0], "xds")]
    environ = {
        "PATH": os.environ["PATH"],
        "GRPC_XDS_BOOTSTRAP_CONFIG": CliRunner().invoke(raftreg, words).stdout,
    }
    python = [sys.executable, Path(__file__).with_name("grpc_clients") / "client.py"]
    command = python if program == "grpcio" else [CLIENTS / "grpc-go" / "client"]
    log, pipes = tmp_path / "client.log", {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with log.open("w") as file, subprocess.Popen(command, env=environ, stderr=file, **pipes) as process:
        client = Client(process, log)
        client.service = program
        client.reaches(local, within_s=60)
        for node, verb, expected in (
            (nodes[0], "fail", remote),
            (nodes[1], "fail", UNAVAILABLE),
            (nodes[1], "pass", remote),
            (nodes[0], "pass", local),
        ):
            assert 200 == node.put(f"/v1/agent/check/{verb}/service:{program}").status
            client.reaches(expected, within_s=60)
        process.kill()
