"""The manual's procedures for a lost quorum and a lost cluster, followed literally with ACLs and a cluster key."""

import json
import re
import shlex
import signal
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until

DOCS = Path(__file__).parents[2] / "docs"


def _blocks(page, heading):
    section = (DOCS / page).read_text("utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def _readiness(node):
    try:
        return node.get("/readyz").text
    except OSError:
        return ""


class Site:
    """Three hosts as the production guide sets them up, with a lock and an instance registered through each."""

    def __init__(self, cluster):
        self.nodes = list(cluster.nodes.values())
        self.token = ""
        self.cluster_id = ""
        n1 = self.nodes[0]
        self.run("raftreg keygen cluster.key", n1)
        for node in self.nodes:
            self._configure(node, peers=cluster.peers)
        cluster.start()
        self.token = wait_until("the first token", self._bootstrap)
        wait_until(
            "the level", lambda: self.call(n1, "GET", "/v1/raftreg/status")["FeatureLevel"] == LEVEL_MAX
        )
        self.cluster_id = self.call(n1, "GET", "/v1/raftreg/status")["ClusterID"]
        autopilot = self.call(n1, "GET", "/v1/operator/autopilot/configuration")
        self.call(
            n1,
            "PUT",
            "/v1/operator/autopilot/configuration",
            autopilot | {"ServerStabilizationTime": "100ms"},
        )
        for node in self.nodes:
            others = ",".join(f"127.0.0.1:{other.raft}" for other in self.nodes if other is not node)
            self._configure(node, join=others)
            instance = {"Name": "web", "ID": node.name, "Address": "192.0.2.1", "Port": node.http}
            self.call(node, "PUT", "/v1/agent/service/register", instance)
            self.lock(node, f"locks/{node.name}")
        self.holders = self._holders(n1)

    def _configure(self, node, **membership):
        settings = {
            "node": node.name,
            "data-dir": node.data,
            "cluster-key-file": Path("cluster.key").absolute(),
            "http": f"127.0.0.1:{node.http}",
            "raft": f"127.0.0.1:{node.raft}",
            "dns": "off",
            "acl": "deny",
            **membership,
        }
        file = node.data.with_suffix(".toml")
        file.write_text("".join(f'{name} = "{value}"\n' for name, value in settings.items()))
        node.arguments = ["--config", str(file)]

    def _bootstrap(self):
        response = self.nodes[0].put("/v1/acl/bootstrap")
        return response.status == 200 and response.json()["SecretID"]

    def call(self, node, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        response = node.request(method, path, data, X_Consul_Token=self.token)
        assert 200 == response.status, response.text
        return response.json() if response.body else None

    def lock(self, node, key):
        """Return the fencing token."""
        session = self.call(node, "PUT", "/v1/session/create", {"TTL": "10m"})["ID"]
        assert self.call(node, "PUT", f"/v1/kv/{key}?acquire={session}")
        return self.call(node, "GET", f"/v1/kv/{key}")[0]["ModifyIndex"]

    def _holders(self, node):
        return [entry.get("Session") for entry in self.call(node, "GET", "/v1/kv/locks/?recurse")]

    def run(self, block, node):
        """Run the commands of a block on a node's host."""
        block = block.replace("/var/lib/raftreg", str(node.data))
        block = block.replace("/etc/raftreg/raftreg.toml", str(node.data.with_suffix(".toml")))
        block = block.replace("https://10.0.0.1:8501", f"127.0.0.1:{self.nodes[0].http}")
        for line in block.splitlines():
            match shlex.split(line.removeprefix("sudo ")):
                case ["systemctl", "start", "raftreg"]:
                    node.start()
                case ["systemctl", "stop", "raftreg"]:
                    if node.process is not None:
                        node.signal(signal.SIGTERM)
                        node.wait()
                case ["mv", source, target]:
                    Path(source).rename(target)
                case ["raftreg", *words]:
                    self._raftreg(words)
                case _:
                    pytest.fail(f"unknown command: {line}")

    def _raftreg(self, words):
        if "--from-this-node" in words:
            # The response to the prompt, which needs a terminal.
            words += ["--yes-i-understand", self.cluster_id]
        addresses = ",".join(f"127.0.0.1:{node.http}" for node in self.nodes)
        environ = {"RAFTREG_HTTP_ADDR": addresses, "CONSUL_HTTP_TOKEN": self.token}
        result = CliRunner().invoke(raftreg, words, env=environ)
        # A busy machine gets warnings from doctor.
        assert result.exit_code in ((0, 3) if words == ["doctor"] else (0,)), result.output

    def check_data(self, node, members):
        def catalog():
            return [row["Node"] for row in self.call(node, "GET", "/v1/catalog/nodes")]

        wait_until(f"a catalog with {members}", lambda: members == catalog())
        assert self.holders == self._holders(node)
        assert 3 == len(self.call(node, "GET", "/v1/health/service/web?passing"))
        assert 403 == node.put("/v1/kv/anonymous").status
        assert 403 == node.put("/v1/acl/bootstrap").status

    def add_the_others(self):
        n1, n2, n3 = self.nodes
        *steps, add = _blocks("recovery.md", "Add the other nodes again")
        self.check_data(n1, ["n1"])
        for step in steps:
            self.run(step, n2)
            self.run(step, n3)
        self.run(add, n1)
        self.check_data(n3, ["n1", "n2", "n3"])
        assert 3 == len(self.call(n3, "GET", "/v1/status/peers"))


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Cluster(tmp_path) as cluster:
        yield Site(cluster)


def test_recover_from_a_lost_quorum(site):
    n1, n2, n3 = site.nodes
    old_token = site.lock(n1, "before")
    n2.kill()
    n3.kill()
    # A supervisor restarts the nodes on empty disks, and they learn the old cluster's ID.
    for node in (n2, n3):
        node.data.rename(f"lost-{node.name}")
        node.start()
    wait_until("two pending nodes", lambda: all(site.cluster_id in _readiness(node) for node in (n2, n3)))
    for block in _blocks("recovery.md", "Recover from a lost quorum"):
        site.run(block, n1)
    site.add_the_others()
    assert site.lock(n2, "after") > old_token


def test_rebuild_a_lost_cluster(site):
    n1, n2, _ = site.nodes
    # The restore takes the old cluster's indexes far beyond those of the backup.
    site.run("raftreg snapshot save backup.snap\nraftreg snapshot restore backup.snap --yes", n1)
    old_token = site.lock(n1, "before")
    for node in site.nodes:
        node.kill()
    n1.data.rename("lost")
    for block in _blocks("backup.md", "Rebuild a lost cluster"):
        site.run(block, n1)
    site.add_the_others()
    assert old_token + 1_000_000 < site.lock(n2, "after") < 2**53
