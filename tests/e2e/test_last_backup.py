"""A node that has lost its quorum saves what it has, marked as possibly stale."""

import json
import uuid

from raftreg.api.schema.snapshot_archive import unpack_all
from raftreg.state import State
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.commands import raftreg


def _contents(archive):
    meta, dump = unpack_all([archive])
    state = State()
    state.load(b"".join(dump))
    return meta.is_stale, state.kv.get("last").value


def test_a_restarted_survivor_saves_its_whole_log(tmp_path):
    """With ACLs, only for the configured management token: another one may have been revoked."""
    secret, token_file = str(uuid.uuid4()), tmp_path / "token"
    token_file.write_text(secret)
    token_file.chmod(0o600)
    flags = {"acl": "deny", "acl-management-token-file": str(token_file), "read-timeout": "1s"}
    with Cluster(tmp_path, 2, **flags) as cluster:
        cluster.start()
        node, root = cluster["n1"], {"X_Consul_Token": secret}
        wait_until("the token works", lambda: node.put("/v1/kv/last", b"first", **root).status == 200)
        policies = json.dumps({"Policies": [{"Name": "global-management"}]}).encode()
        other = node.put("/v1/acl/token", policies, **root).json()["SecretID"]
        assert 200 == node.put("/v1/kv/last", b"write", **root).status
        assert (False, b"write") == _contents(node.get("/v1/snapshot?stale", **root).body)
        cluster["n2"].kill()
        node.kill()

        file = tmp_path / "offline.snap"
        saved = raftreg("snapshot", "save", file, "--data-dir", node.data)
        assert (0, True) == (saved.returncode, "may be stale" in saved.stderr), saved.stderr
        assert (True, b"write") == _contents(file.read_bytes())
        checked = raftreg("snapshot", "check", file)
        assert (0, True) == (checked.returncode, "may be stale" in checked.stderr)

        node.start()
        wait_until("it listens", lambda: "HTTP on" in node.said())
        assert (True, b"write") == _contents(node.get("/v1/snapshot?stale", **root).body)
        assert 500 == node.get("/v1/snapshot", **root).status
        assert 500 == node.get("/v1/snapshot?stale", X_Consul_Token=other).status
        token_file = tmp_path / "other"
        token_file.write_text(other)
        options = ("--stale", "--http-addr", f"127.0.0.1:{node.http}", "--token-file", token_file)
        rejected = raftreg("snapshot", "save", file, *options)
        assert (1, True) == (rejected.returncode, "--data-dir" in rejected.stderr), rejected.stderr
