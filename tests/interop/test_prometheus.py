"""Prometheus 2.34.0 with consul_sd_configs: what is registered in raftreg is what it scrapes."""

import json
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.interop.acl_cluster import closed
from tests.interop.installed import PROMETHEUS, needs, takes_long

pytestmark = [needs("prometheus"), takes_long()]
_CONFIG = """
global: {{scrape_interval: 1s}}
scrape_configs:
  - job_name: found
    metrics_path: /v1/agent/metrics
    params: {{format: [prometheus]}}
    consul_sd_configs:
      - server: 127.0.0.1:{http}
        refresh_interval: 1s
        services: [prom-a, prom-b]
        tags: [scraped]
    relabel_configs:
      - source_labels: [__meta_consul_service]
        target_label: service
  - job_name: zones
    metrics_path: /v1/agent/metrics
    params: {{format: [prometheus]}}
    consul_sd_configs:
      - server: 127.0.0.1:{http}
        refresh_interval: 1s
    relabel_configs:
      - source_labels: [__meta_consul_health, __meta_consul_tags]
        regex: passing;.*,zone-[ab],.*
        action: keep
      - source_labels: [__meta_consul_service]
        target_label: service
      - source_labels: [__meta_consul_tags]
        regex: .*,zone-([a-z]),.*
        target_label: zone
"""
_WITH_TOKEN = """
scrape_configs:
  - job_name: found
    scrape_interval: 1s
    metrics_path: /metrics
    authorization: {{credentials: {token}}}
    consul_sd_configs:
      - server: 127.0.0.1:{http}
        refresh_interval: 1s
        token: {token}
    relabel_configs:
      - source_labels: [__meta_consul_service]
        target_label: service
"""


@pytest.fixture
def prometheus(trio: Cluster, tmp_path: Path) -> Iterator[int]:
    """The port of a Prometheus that discovers through n2."""
    with running_prometheus(tmp_path, _CONFIG.format(http=trio["n2"].http)) as port:
        yield port


@contextmanager
def running_prometheus(tmp_path: Path, text: str) -> Iterator[int]:
    (port,) = free_ports(1)
    config, log = tmp_path / "prometheus.yml", tmp_path / "prometheus.log"
    config.write_text(text)
    command = [
        str(PROMETHEUS),
        f"--config.file={config}",
        f"--storage.tsdb.path={tmp_path / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield port
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(timeout=30)


def targets_of(port: int, job: str = "found", label: str = "service") -> dict[str, str]:
    """Health of each target of a job by one of its labels."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/targets", timeout=5) as answer:
            targets: Any = json.loads(answer.read())["data"]["activeTargets"]
    except OSError:
        return {}
    return {each["labels"][label]: each["health"] for each in targets if each["scrapePool"] == job}


def _scraped(port: int) -> dict[str, str] | None:
    """The targets, once none of them is waiting for its first scrape."""
    targets = targets_of(port)
    return None if "unknown" in targets.values() else targets


def _register(cluster: Cluster, via: str, name: str, tags: list[str], **more: object) -> None:
    body = {"Name": name, "Address": "127.0.0.1", "Port": cluster["n1"].http, "Tags": tags, **more}
    assert 200 == cluster[via].put("/v1/agent/service/register", json.dumps(body).encode()).status


@pytest.mark.timeout(300)
def test_targets_follow_the_registry(trio: Cluster, prometheus: int) -> None:
    """A service appears as a target, a second one joins it, one that is deregistered goes; all without a restart."""
    _register(trio, "n1", "prom-a", ["scraped"])
    _register(trio, "n1", "prom-b", ["other"])
    wait_until("prom-a is a target", lambda: set(targets_of(prometheus)) == {"prom-a"}, 60)
    _register(trio, "n3", "prom-b", ["scraped"])
    wait_until("prom-b joins", lambda: set(targets_of(prometheus)) == {"prom-a", "prom-b"}, 60)
    trio["n1"].put("/v1/agent/service/deregister/prom-a")
    wait_until("prom-a goes", lambda: set(targets_of(prometheus)) == {"prom-b"}, 60)
    assert {"prom-b": "up"} == wait_until("prom-b was scraped", lambda: _scraped(prometheus), 60)


@pytest.mark.timeout(300)
def test_tags_select_targets_and_become_labels(trio: Cluster, prometheus: int) -> None:

    def zones() -> set[str]:
        return set(targets_of(prometheus, "zones", "zone"))

    checked = {"Check": {"CheckID": "prom-check", "TTL": "600s", "Status": "passing"}}
    _register(trio, "n1", "prom-c", ["first", "zone-a"])
    _register(trio, "n3", "prom-d", ["zone-b"], **checked)
    _register(trio, "n1", "prom-e", ["zone-c"])
    wait_until("two services are targets", lambda: zones() == {"a", "b"}, 60)
    trio["n3"].put("/v1/agent/check/fail/prom-check")
    wait_until("the failing one goes", lambda: zones() == {"a"}, 60)
    trio["n3"].put("/v1/agent/check/pass/prom-check")
    assert wait_until("it comes back", lambda: zones() == {"a", "b"}, 60)


@pytest.mark.timeout(300)
def test_discovery_works_with_the_documented_acl_permissions(tmp_path: Path) -> None:
    rules = "".join(f'{kind}_prefix "" {{ policy = "read" }}\n' for kind in ("agent", "node", "service"))
    with closed(rules) as node:
        body = {"Name": "prom-a", "Address": "127.0.0.1", "Port": node.port}
        node.call("PUT", "/v1/agent/service/register", body)
        with running_prometheus(tmp_path, _WITH_TOKEN.format(http=node.port, token=node.token)) as port:
            wait_until("prom-a was scraped", lambda: targets_of(port).get("prom-a") == "up", 60)
        assert set() == node.missing()
