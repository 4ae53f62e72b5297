"""`max-feature-level` of any member keeps a downgrade possible."""

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until


def test_a_follower_holds_the_level_until_its_setting_is_reloaded(tmp_path):
    held, settings = LEVEL_MAX - 1, tmp_path / "n3.toml"
    settings.write_text(f"max-feature-level = {held}\n")
    with Cluster(tmp_path) as cluster:
        holder = cluster["n3"]
        holder.arguments += ["--config", str(settings)]
        cluster.start()
        wait_until("the held level", lambda: holder.status()["FeatureLevel"] >= held)
        if cluster.leader() is holder:
            assert 200 == holder.request("POST", "/v1/operator/raft/transfer-leader").status
        for node in cluster.running():
            wait_until("a note", lambda node=node: "max-feature-level on n3 holds" in str(node.status()), 10)
            assert held == node.status()["FeatureLevel"]

        other = next(node for node in cluster.followers() if node is not holder)
        other.kill()
        other.module, other.environ = "tests.e2e.older_release", {"RELEASE": str(held)}
        cluster.start(other.name)
        assert 200 == other.put("/v1/kv/downgraded", b"1").status
        other.kill()
        other.module = "raftreg"
        cluster.start(other.name)

        settings.write_text("")
        assert 200 == holder.put("/v1/agent/reload").status
        wait_until("the highest level", lambda: holder.status()["FeatureLevel"] == LEVEL_MAX, 10)
        assert "max-feature-level" not in str(holder.status())
