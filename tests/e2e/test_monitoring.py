"""The alerts and dashboard in cluster/monitoring, against the metrics of real nodes."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from tests.e2e.cluster import Cluster, free_ports, request, wait_until

FOLDER = Path(__file__).parents[2] / "cluster" / "monitoring"
DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text("utf-8"))
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]
needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="missing: prometheus (Debian has it in the package prometheus)",
)


@needs_prometheus
def test_alert_rules_pass_their_unit_tests() -> None:
    for words in ("check config prometheus.yml", "test rules alerts_test.yml"):
        done = subprocess.run(["promtool", *words.split()], cwd=FOLDER, capture_output=True, text=True)
        assert 0 == done.returncode, done.stdout + done.stderr


def test_each_alert_names_a_command_that_exists() -> None:
    """An operator will paste it."""
    for command in re.findall(r"command: raftreg (.*)", (FOLDER / "alerts.yml").read_text("utf-8")):
        assert 0 == CliRunner().invoke(raftreg, [*command.split(), "--help"]).exit_code, command


def test_each_panel_has_a_description_and_a_unit() -> None:
    assert all(panel["description"] and panel["fieldConfig"]["defaults"]["unit"] for panel in PANELS)


def test_every_referenced_metric_exists(stopped_cluster: Cluster, tmp_path: Path) -> None:
    key = str(tmp_path / "key")
    assert 0 == CliRunner().invoke(raftreg, ["keygen", key]).exit_code
    link = f"dc2=127.0.0.1:{free_ports(1)[0]}"
    for node in stopped_cluster.nodes.values():
        node.arguments += ["--datacenters", link, "--cluster-key-file", key, "--https", "127.0.0.1:0"]
    stopped_cluster.start()
    told = stopped_cluster.leader().get("/metrics").text
    named = set(re.findall(r"(?:raftreg|process)_\w+", (FOLDER / "alerts.yml").read_text("utf-8")))
    named |= {name for query in QUERIES for name in re.findall(r"(?:raftreg|process)_\w+", query)}
    assert [] == [name for name in sorted(named) if not re.search(rf"^{name}[ {{]", told, re.MULTILINE)]


class Prometheus:
    """A Prometheus with the project's files, but quicker."""

    def __init__(self, folder: Path, node: int) -> None:
        (self.port,) = free_ports(1)
        for name in ("prometheus.yml", "alerts.yml"):
            text = (FOLDER / name).read_text("utf-8").replace("localhost:8500", f"127.0.0.1:{node}")
            (folder / name).write_text(re.sub(r"(interval|for): \w+", r"\1: 1s", text), "utf-8")
        command = [
            "prometheus",
            f"--config.file={folder}/prometheus.yml",
            f"--storage.tsdb.path={folder}/data",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]
        self._log = (folder / "prometheus.log").open("wb")
        self._process = subprocess.Popen(command, stdout=self._log, stderr=self._log)

    def __enter__(self) -> "Prometheus":
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(20)
        self._log.close()

    def ask(self, path: str, **query: str) -> Any:
        """The data of an API response, or None while Prometheus starts."""
        try:
            reply = request(self.port, "GET", f"/api/v1/{path}?{urlencode(query)}")
        except OSError:
            return None
        return reply.json()["data"] if reply.status == 200 else None

    def finds(self, query: str) -> int:
        """How many series a query returns."""
        found = self.ask("query", query=query)
        return len(found["result"]) if found else 0

    def firing(self) -> set[str]:
        """The names of the alerts that fire."""
        alerts = (self.ask("alerts") or {"alerts": []})["alerts"]
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}


@needs_prometheus
def test_real_prometheus_scrapes_the_nodes_and_alerts_on_failures(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    leader.put("/v1/kv/a", b"x")
    first, second = cluster.followers()
    with Prometheus(tmp_path, leader.http) as prometheus:
        wait_until("all nodes are found", lambda: prometheus.finds('up{job="raftreg"} == 1') == 3)
        for query in QUERIES:
            wait_until(query, lambda query=query: prometheus.finds(query))  # type: ignore[misc]
        first.kill()
        wait_until(
            "the loss is told", lambda: {"RaftregNodeDown", "RaftregQuorumAtRisk"} <= prometheus.firing()
        )
        assert "RaftregNoLeader" not in prometheus.firing()
        second.kill()
        wait_until("the loss of the leader is told", lambda: "RaftregNoLeader" in prometheus.firing())
