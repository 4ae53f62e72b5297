"""A node takes new tokens and another log level without a restart."""

import json
import signal
import uuid

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.commands import raftreg


def test_tokens_and_log_level_are_reloaded_from_their_files(tmp_path):
    token_file, settings = tmp_path / "token", tmp_path / "node.toml"
    first, second, own = (str(uuid.uuid4()) for _ in range(3))
    token_file.write_text(first)
    token_file.chmod(0o600)
    settings.write_text('log-level = "info"\n')
    flags = {"config": str(settings), "acl": "deny", "acl-management-token-file": str(token_file)}
    with Cluster(tmp_path / "node", 1, **flags) as cluster:
        cluster.start()
        node = cluster["n1"]

        def may_list(secret):
            return node.get("/v1/acl/tokens", X_Consul_Token=secret).status == 200

        wait_until("the first token", lambda: may_list(first))
        assert not may_list(second)
        assert 403 == node.put("/v1/agent/reload").status
        token_file.write_text(second)
        settings.write_text('log-level = "debug"\n')
        node.data.joinpath("acl-tokens.json").write_text(f'{{"default": "{own}"}}')
        node.signal(signal.SIGHUP)
        wait_until(
            "a reload", lambda: "reloaded (SIGHUP): log level debug; tokens of this node" in node.said()
        )
        wait_until("the second token", lambda: may_list(second))
        assert may_list(first)
        assert own not in node.said()
        assert 403 == node.get("/v1/agent/self").status


def test_self_preservation_is_switched_without_a_restart(tmp_path):
    settings = tmp_path / "node.toml"
    settings.write_text("")
    with Cluster(tmp_path / "node", 1, config=str(settings)) as cluster:
        cluster.start()
        node = cluster["n1"]
        wait_until("the feature level", lambda: node.status()["FeatureLevel"] == LEVEL_MAX)
        for number in range(10):
            service = {"Name": f"web{number}", "Check": {"TTL": "1s", "Status": "passing"}}
            assert 200 == node.put("/v1/agent/service/register", json.dumps(service).encode()).status

        def is_held():
            return "10 of 10 instances are silent" in str(node.status()["Warnings"])

        wait_until("self-preservation", is_held)
        for value, expected in (("off", False), ("50%", True)):
            settings.write_text(f'hold-removals-above = "{value}"')
            assert (200, expected) == (node.put("/v1/agent/reload").status, is_held())
        assert "50%" == node.get("/v1/raftreg/doctor").json()["Settings"]["hold-removals-above"]
        assert 400 == node.request("POST", "/v1/raftreg/scale-down?service=web1").status
        accepted = raftreg("operator", "accept-scale-down", "--json", at=node)
        assert {"Accepted": 10, "RemovalsHeld": None} == json.loads(accepted.stdout)
        assert not is_held()
