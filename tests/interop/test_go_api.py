"""Go's `consul/api` v1.34.5 against three nodes, with ACLs disabled and with default deny.

The assertions are in go_api/. A Go test that needs a fault prints `REQUEST action` and reads one line as the reply.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress

import pytest

from raftreg.verify.proxies import FaultProxies
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.e2e.proxies import around, lay
from tests.interop.haproxy import rolling_restart, three_hosts
from tests.interop.installed import CLIENTS, needs
from tests.jwts import Issuer

pytestmark = needs("go-api")

MANAGEMENT = "5a4e1f0c-0000-4000-8000-00000000000a"
APPLICATION = "5a4e1f0c-0000-4000-8000-00000000000b"
RULES = """
key_prefix "app/" { policy = "write" }
service_prefix "app" { policy = "write" }
node_prefix "app-" { policy = "write" }
node_prefix "" { policy = "read" }
session_prefix "" { policy = "write" }
query_prefix "app-" { policy = "write" }
event_prefix "app-" { policy = "write" }
"""
GO_TESTS = [
    *("KV", "Txn", "AgentServices", "AgentNode", "CatalogAndHealth", "ConfigEntries", "Sessions", "PreparedQueries"),
    *("Events", "Coordinates", "ACL", "UnsupportedFeatures", "Watch", "WatchCertificates", "Snapshot"),
    *("StatusAndOperator", "FaultLeaderKill", "FaultPartition"),
]  # fmt: skip


class GoClient:
    """Runs Go tests, and injects the faults that they request."""

    def __init__(self, cluster: Cluster, wires: FaultProxies, *, has_acls: bool) -> None:
        self.cluster, self.wires = cluster, wires
        self.leader = cluster["n1"]
        self.headers = {"X_Consul_Token": MANAGEMENT} if has_acls else {}
        issuer = Issuer()
        self.environ = {
            "NODES": " ".join(map(_address, cluster.nodes.values())),
            "JWT_KEY": issuer.public,
            "JWT": issuer.token(aud=None, exp=2**31),
        }
        if has_acls:
            self.environ |= {"MANAGEMENT_TOKEN": MANAGEMENT, "APPLICATION_TOKEN": APPLICATION}
            self._put("policy", {"Name": "application", "Rules": RULES})
            self._put("token", {"SecretID": APPLICATION, "Policies": [{"Name": "application"}]})

    def _put(self, kind: str, body: object) -> None:
        reply = self.leader.put(f"/v1/acl/{kind}", json.dumps(body).encode(), **self.headers)
        assert 200 == reply.status, reply.text

    def run(self, name: str) -> str:
        """Run one Go test and return its output."""
        command = [CLIENTS / "go-api" / "client", "-test.v", "-test.timeout=200s", f"-test.run=^Test{name}$"]
        output, pipe = [], subprocess.PIPE
        with subprocess.Popen(
            command, env=self.environ, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True
        ) as process:
            try:
                for line in process.stdout:
                    output.append(line)
                    if line.startswith("REQUEST "):
                        print(getattr(self, line.split()[1])() or "", file=process.stdin, flush=True)
            finally:
                process.kill()
        return "".join(output)

    def nodes(self) -> str:
        """Return the HTTP addresses, the leader's first."""
        self.leader = wait_until("all nodes follow one leader", self._common_leader)
        followers = [node for node in self.cluster.running() if node is not self.leader]
        return " ".join(map(_address, [self.leader, *followers]))

    def _common_leader(self) -> Node | None:
        names = set()
        with suppress(OSError):
            names = {
                node.get("/v1/raftreg/status", **self.headers).json()["Leader"]
                for node in self.cluster.running()
            }
        return self.cluster.nodes.get(names.pop()) if len(names) == 1 else None

    def kill(self) -> None:
        self.leader.kill()

    def restart(self) -> None:
        self.cluster.start(self.leader.name)

    def roll(self) -> None:
        rolling_restart(self.cluster)

    def isolate(self) -> None:
        self.wires.hold(around(self.cluster, [self.leader.name]))

    def heal(self) -> None:
        self.wires.heal()


def _address(node: Node) -> str:
    return f"127.0.0.1:{node.http}"


@pytest.fixture(scope="module", params=["off", "deny"])
def go(request, tmp_path_factory) -> Iterator[GoClient]:
    """A cluster in that ACL mode."""
    has_acls = request.param == "deny"
    # An isolated node notifies its lock holders after this timeout.
    cluster = Cluster(tmp_path_factory.mktemp("go"), acl=request.param, read_timeout="3s")
    with FaultProxies() as wires, cluster:
        lay(wires, cluster)
        if has_acls:
            for node in cluster.nodes.values():
                node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT
        cluster.start()
        yield GoClient(cluster, wires, has_acls=has_acls)


@pytest.mark.parametrize("name", GO_TESTS)
def test_go_client(go, name):
    """The Go test of that name passes."""
    output = go.run(name)
    assert f"--- PASS: Test{name} " in output, output


@needs("haproxy")
def test_locks_and_semaphores_survive_a_rolling_restart(trio, tmp_path):
    """The clients have the library's default options, and reach the nodes through HAProxy."""
    with FaultProxies() as wires, three_hosts(trio, tmp_path) as ports:
        go = GoClient(trio, wires, has_acls=False)
        go.environ["NODES"] = " ".join(f"127.0.0.1:{port}" for port in ports)
        output = go.run("RollingRestart")
    assert "--- PASS: TestRollingRestart " in output, output
