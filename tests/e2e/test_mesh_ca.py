"""The CA of the mesh on three nodes: identical leaves, revoked tokens, backups, and a lost quorum."""

import json

import pytest

from raftreg.versions import MESH
from tests.cli.test_cli import Runner
from tests.clients.managed import MANAGEMENT_TOKEN, call
from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster, finish_get, request, start_get, wait_until
from tests.mesh.harness import CONFIGURATION, LEAF, ROOTS, ROTATE

ADMIN = {"X_Consul_Token": MANAGEMENT_TOKEN}


@pytest.mark.slow
def test_leaves_on_three_nodes(tmp_path):
    with Cluster(tmp_path, acl="deny") as cluster:
        for node in cluster.nodes.values():
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT_TOKEN
        cluster.start()
        leader, nodes = cluster.leader(), cluster.running()
        wait_until("the token", lambda: leader.get("/v1/acl/token/self", **ADMIN).status == 200)
        wait_until("the level", lambda: call(leader, "raftreg/status")["FeatureLevel"] >= MESH)
        assert leader.put(CONFIGURATION, b'{"Config": {"LeafCertTTL": "720h"}}', **ADMIN).status == 200
        assert leader.request("POST", ROTATE, **ADMIN).status == 200
        token = call(leader, "acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
        path = f"{LEAF}web?stale&cached&token={token['SecretID']}"
        (body,) = {node.get(path).body for node in nodes}
        leaf, roots = json.loads(body), leader.get(ROOTS).json()

        waiting = [start_get(node.http, f"{path}&index={leaf['ModifyIndex']}") for node in nodes]
        assert leader.request("DELETE", f"/v1/acl/token/{token['AccessorID']}", **ADMIN).status == 200
        assert [node.get(path).status for node in nodes] == [403] * 3
        assert all("ACL not found" in finish_get(connection) for connection in waiting)

        backup = leader.get("/v1/snapshot", **ADMIN).body
        survivor, other = cluster.followers()
        leader.kill()
        other.kill()
        reply = survivor.get(f"{LEAF}web?stale", **ADMIN)
        assert (reply.status, "No cluster leader" in reply.text) == (500, True)
        assert survivor.get(f"{ROOTS}?stale").json() == roots
        assert not any("PRIVATE KEY" in node.said() for node in nodes)

    with DevNode() as restored:
        assert request(restored.port, "PUT", "/v1/snapshot", backup).status == 200
        found = request(restored.port, "GET", ROOTS).json()
        assert found["TrustDomain"] == roots["TrustDomain"]
        assert [root["RootCert"] for root in found["Roots"]] == [root["RootCert"] for root in roots["Roots"]]
        again = request(restored.port, "GET", f"{LEAF}web", **ADMIN).json()
        assert (again["CertPEM"], again["ModifyIndex"] > leaf["ModifyIndex"]) == (leaf["CertPEM"], True)
        (tmp_path / "a.snap").write_bytes(backup)
        for options in ((), ("--json",)):
            text = Runner(restored.address).output("snapshot", "inspect", str(tmp_path / "a.snap"), *options)
            assert "PRIVATE KEY" not in text
