"""Deleted data leaves the disks of the nodes, by itself or on request."""

import json
import os

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.commands import raftreg

SECRET = b"a value that must not stay"


def _files(node):
    return [path for path in node.data.rglob("*") if path.is_file()]


def _holds_secret(node):
    return any(SECRET in path.read_bytes() for path in _files(node))


def test_no_disk_holds_a_deleted_value_after_a_compaction(tmp_path):
    with Cluster(tmp_path, snapshot_entries="20") as cluster:
        cluster.start()
        node, absent = cluster.followers()
        wait_until("the feature level", lambda: node.status()["FeatureLevel"] == LEVEL_MAX)
        node.put("/v1/kv/secret", SECRET)
        for number in range(50):
            node.put(f"/v1/kv/kept/{number}", b"kept")
        steps = [{"KV": {"Verb": "get", "Key": "secret"}}, {"KV": {"Verb": "delete", "Key": "secret"}}]
        assert 200 == node.put("/v1/txn", json.dumps(steps).encode()).status
        assert all(map(_holds_secret, cluster.running()))
        absent.kill()
        (node.data / "former-1").mkdir()

        partly = raftreg("operator", "compact", "--json", at=node)
        errors = {row["Node"]: row["Error"] for row in json.loads(partly.stdout)["Nodes"]}
        assert (1, "it is unreachable") == (partly.returncode, errors.pop(absent.name))
        assert "former-1" in errors.pop(node.name)
        assert [""] == list(errors.values())

        (node.data / "former-1").rmdir()
        cluster.start(absent.name)
        done = raftreg("operator", "compact", at=node)
        assert (0, 3) == (done.returncode, done.stdout.count("compacted")), done.stdout + done.stderr
        assert not any(map(_holds_secret, cluster.running()))

        for each in cluster.running():
            each.kill()
        cluster.start()
        for each in cluster.running():
            assert 50 == len(each.get("/v1/kv/kept/?keys&stale").json())


def test_deleting_keys_frees_the_disk(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        cluster.start()
        node, value = cluster["n1"], os.urandom(500_000)
        for number in range(24):
            assert 200 == node.put(f"/v1/kv/data/{number}", value).status
        node.request("DELETE", "/v1/kv/data/?recurse")
        wait_until("a compaction", lambda: "because the state has shrunk" in node.said(), 20)
        assert sum(path.stat().st_size for path in _files(node)) < 2 << 20


def test_a_rejection_names_only_what_the_token_may_read(tmp_path):
    root, token_file = {"X_Consul_Token": "7b0ad0a6-2a55-4f0e-9b1c-5a3f0c1d2e3f"}, tmp_path / "token"
    token_file.write_text(root["X_Consul_Token"])
    token_file.chmod(0o600)
    flags = {"acl": "deny", "acl-management-token-file": str(token_file), "max-state-bytes": "300kb"}
    with Cluster(tmp_path, 1, **flags) as cluster:
        cluster.start()
        node, value = cluster["n1"], bytes(200_000)
        wait_until("the token works", lambda: node.put("/v1/kv/hidden/a", value, **root).status == 200)
        policy = {"Name": "app", "Rules": 'key_prefix "app/" { policy = "write" }'}
        node.put("/v1/acl/policy", json.dumps(policy).encode(), **root)
        token = node.put("/v1/acl/token", b'{"Policies": [{"Name": "app"}]}', **root).json()["SecretID"]
        node.put("/v1/kv/app/own", b"1", X_Consul_Token=token)
        text = node.put("/v1/kv/app/more", value, X_Consul_Token=token).text
        assert ("app/own" in text, "hidden" in text) == (True, False), text
        assert "hidden/a" in node.put("/v1/kv/app/more", value, **root).text
        assert 403 == node.request("POST", "/v1/raftreg/compact", X_Consul_Token=token).status
