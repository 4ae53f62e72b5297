"""Three nodes in their own network namespace, with ACLs off or default deny."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raftreg.versions import HOSTS
from tests.e2e.cluster import Cluster, Node, wait_until
from tests.interop.network import loopback_only

MODES = ("off", "deny")
MANAGEMENT_TOKEN = "5f0c7d1e-3b0a-4c56-9d1f-7a2e8b6c4d10"


@contextlib.contextmanager
def isolated_cluster(folder: Path, mode: str) -> Iterator[Cluster]:
    """Run the nodes, which serve HTTP on all addresses of the namespace."""
    with loopback_only(), Cluster(folder, acl=mode) as cluster:
        for node in cluster.nodes.values():
            node.arguments += ["--http", f"0.0.0.0:{node.http}"]
            if mode != "off":
                node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT_TOKEN
        cluster.start()
        wait_until(
            "the feature level is raised",
            lambda: all(call(node, "raftreg/status")["FeatureLevel"] >= HOSTS for node in cluster.running()),
        )
        yield cluster


def call(node: Node, path: str, body: object = None) -> Any:
    """GET the path, or PUT the body, with the management token. Return the JSON response, or None for 404."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    reply = node.request(
        "GET" if body is None else "PUT", f"/v1/{path}", data, X_Consul_Token=MANAGEMENT_TOKEN
    )
    if reply.status == 404:
        return None
    assert 200 == reply.status, (path, reply.text)
    return reply.json()


def create_token(node: Node, name: str, rules: str) -> str:
    """Create a policy and a token that has it. Return the secret."""
    call(node, "acl/policy", {"Name": name, "Rules": rules})
    return call(node, "acl/token", {"Policies": [{"Name": name}]})["SecretID"]
