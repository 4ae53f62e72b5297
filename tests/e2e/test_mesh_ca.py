"""The CA of the mesh on three nodes: identical leaves, revoked tokens, backups, and a lost quorum."""

import json

import pytest

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import finish_get, request, start_get, wait_until
from tests.interop.managed import call
from tests.mesh.cluster import ADMIN, mesh_cluster
from tests.mesh.harness import LEAF, ROOTS, ROTATE


@pytest.mark.slow
def test_leaves_on_three_nodes(tmp_path):
    with mesh_cluster(tmp_path, "720h") as nodes:
        leader, survivor, other = nodes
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
        leader.kill()
        other.kill()
        reply = survivor.get(f"{LEAF}web?stale", **ADMIN)
        assert (reply.status, "No cluster leader" in reply.text) == (500, True)
        assert survivor.get(f"{ROOTS}?stale").json() == roots
        assert not any("PRIVATE KEY" in node.said() for node in nodes)

        # Until it has a leader, a restarted node does not know whether the mesh is enabled.
        survivor.kill()
        survivor.start()
        wait_until("the listener", lambda: "HTTP on" in survivor.said())
        for method, route in (
            ("POST", "agent/connect/authorize"),
            ("GET", "config/service-intentions?stale"),
        ):
            reply = survivor.request(method, f"/v1/{route}", b"{}" if method == "POST" else None, **ADMIN)
            assert reply.status == 503, reply.text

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
