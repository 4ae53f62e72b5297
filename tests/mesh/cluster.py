"""Three nodes with default deny and the mesh enabled."""

import json
from contextlib import contextmanager

from raftreg.versions import MESH
from tests.e2e.cluster import Cluster, wait_until
from tests.interop.managed import MANAGEMENT_TOKEN, call
from tests.mesh.harness import CONFIGURATION

ADMIN = {"X_Consul_Token": MANAGEMENT_TOKEN}


@contextmanager
def mesh_cluster(folder, leaf_ttl):
    """Yield the nodes, the leader first."""
    with Cluster(folder, acl="deny") as cluster:
        for node in cluster.nodes.values():
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT_TOKEN
        cluster.start()
        node = cluster["n1"]
        wait_until("the token", lambda: node.get("/v1/acl/token/self", **ADMIN).status == 200)
        wait_until("the level", lambda: call(node, "raftreg/status")["FeatureLevel"] >= MESH)
        body = json.dumps({"Provider": "consul", "Config": {"LeafCertTTL": leaf_ttl}}).encode()
        assert node.put(CONFIGURATION, body, **ADMIN).status == 200
        leader = wait_until("a leader", lambda: call(node, "raftreg/status")["Leader"])
        yield sorted(cluster.running(), key=lambda one: one.name != leader)
