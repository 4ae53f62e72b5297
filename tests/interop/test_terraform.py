"""Terraform 1.15 with the `consul` provider 2.23 and the `consul` state backend."""

import base64
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.e2e.cluster import Node
from tests.interop.installed import TERRAFORM, TERRAFORM_PROVIDERS, needs
from tests.interop.managed import MANAGEMENT_TOKEN, MODES, call, isolated_cluster
from tests.interop.network import needs_namespace

pytestmark = [needs("terraform"), needs_namespace()]

FILES = Path(__file__).with_name("terraform")
KINDS = (
    "proxy-defaults",
    "service-defaults",
    "service-resolver",
    "service-splitter",
    "service-router",
    "mesh",
)
LISTS = ("kv/app/?keys", "catalog/nodes", "catalog/services", "query", *(f"config/{kind}" for kind in KINDS))
ACL_LISTS = ("acl/policies", "acl/roles", "acl/tokens", "acl/auth-methods", "acl/binding-rules")
VERSIONS = {"CreateIndex", "ModifyIndex", "Hash"}
LOCK_FLAGS = 0x2DDCCBC058A50C18  # marks the key of a lock of Consul's Go client


def _terraform(folder: Path, node: Node, command: str, release: int = 1) -> subprocess.CompletedProcess[str]:
    environ = {
        "HOME": str(folder),
        "CHECKPOINT_DISABLE": "1",
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{node.http}",
        "CONSUL_HTTP_TOKEN": MANAGEMENT_TOKEN,
        "TF_CLI_ARGS": "-no-color",
        "TF_INPUT": "0",
        "TF_VAR_release": str(release),
    }
    return subprocess.run(
        [TERRAFORM, *command.split()], cwd=folder, env=environ, capture_output=True, text=True, check=False
    )


def _check(folder: Path, node: Node, command: str, release: int = 1) -> str:
    done = _terraform(folder, node, command, release)
    assert 0 == done.returncode, f"terraform {command}:\n{done.stdout[-6000:]}{done.stderr}"
    return done.stdout


def _contents(node: Node, mode: str) -> dict[str, object]:
    """Everything of the kinds that the configuration manages."""

    def unversioned(row: object) -> object:
        return {key: row[key] for key in row.keys() - VERSIONS} if isinstance(row, dict) else row

    paths = LISTS + (ACL_LISTS if mode == "deny" else ())
    return {path: [unversioned(row) for row in call(node, path) or ()] for path in paths}


@pytest.mark.parametrize("mode", MODES)
def test_apply_update_and_destroy(mode: str, tmp_path: Path) -> None:
    """After each apply, a plan at another node is empty. The state can be locked. Destroy leaves nothing."""
    work = tmp_path / "work"
    shutil.copytree(FILES, work, ignore=shutil.ignore_patterns("acl.tf") if mode == "off" else None)
    with isolated_cluster(tmp_path, mode) as cluster:
        one, two, three = cluster.running()
        before = _contents(three, mode)
        _check(work, one, f"init -plugin-dir={TERRAFORM_PROVIDERS}")
        for release in (1, 2):
            _check(work, one, "apply -auto-approve", release)
            _check(work, two, "plan -detailed-exitcode", release)

        state = json.loads(base64.b64decode(call(three, "kv/terraform/state")[0]["Value"]))
        assert {
            "release": "2",
            "pool": "20",
            "tags": ["v2"],
            "healthy": 1,
            "nodes": ["db-host", "n1", "n2", "n3"],
            "datacenter": "dc1",
            "datacenters": ["dc1"],
            "services": ["consul", "db"],
            "servers": 3,
            "protocol": "http",
        } == state["outputs"]["read"]["value"]
        assert [5432] == [row["Service"]["Port"] for row in call(three, "query/nearest-db/execute")["Nodes"]]
        assert [80, 20] == [split["Weight"] for split in call(three, "config/service-splitter/web")["Splits"]]
        if mode == "deny":
            secret = state["outputs"]["secret"]["value"]
            assert "2" == three.get("/v1/kv/app/release?raw", X_Consul_Token=secret).text
            assert 403 == three.put("/v1/kv/app/release", b"3", X_Consul_Token=secret).status

        session = call(three, "session/create", {"LockDelay": "1ms"})["ID"]
        assert call(three, f"kv/terraform/state/.lock?acquire={session}&flags={LOCK_FLAGS}", b"")
        assert "Error acquiring the state lock" in _terraform(work, two, "destroy -auto-approve", 2).stderr
        assert call(three, f"session/destroy/{session}", b"")

        _check(work, two, "destroy -auto-approve", 2)
        assert before == _contents(three, mode)
