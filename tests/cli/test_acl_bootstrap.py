"""Enabling ACLs from the CLI, and recovering from a lost bootstrap token."""

import json
from pathlib import Path

from click.testing import CliRunner, Result

from raftreg.cli.root import raftreg
from tests.cli.test_cli import Runner
from tests.e2e.cluster import Cluster, Node


def run(node: Node, *words: str, token: str = "") -> Result:
    """Run a command at a node."""
    environ = {"RAFTREG_HTTP_ADDR": f"127.0.0.1:{node.http}", "RAFTREG_HTTP_TOKEN": token}
    return CliRunner(env=environ).invoke(raftreg, words, prog_name="raftreg")


def test_three_commands_enable_acls_without_disruption(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        n1, n2, n3 = cluster.nodes.values()
        assert "ACLs are disabled" in run(n1, "acl", "missing").stderr
        created = run(n1, "acl", "bootstrap", "--format", "json")
        assert "Store the SecretID safely." in created.stderr
        token = json.loads(created.stdout)["SecretID"]
        assert "the mode is allow\n" == run(n2, "acl", "mode").stdout
        assert 0 == run(n3, "kv", "put", "forgotten", "1").exit_code
        rows = json.loads(run(n2, "acl", "missing", "--json", token=token).stdout)
        assert [("127.0.0.1", 'key:write "forgotten"', 1, "n3")] == [
            (row["Who"], row["Needs"], row["Count"], row["Node"]) for row in rows
        ]
        assert "" == run(n2, "acl", "missing", "--clear", token=token).output
        assert "[]\n" == run(n2, "acl", "missing", "--json", token=token).stdout
        assert "the mode is deny\n" == run(n2, "acl", "mode", "deny", token=token).stdout
        refused = run(n3, "kv", "put", "forgotten", "2").stderr
        assert 'this requires key:write "forgotten", but no token was sent' in refused
        n3.kill()
        silent = run(n1, "acl", "missing", token=token)
        assert (1, "raftreg: n3 did not respond, so the list may be incomplete; try again\n") == (
            silent.exit_code,
            silent.stderr,
        )
        check_reset(n1, n2, token)


def check_reset(node: Node, other: Node, lost: str) -> None:
    """Check that write access to a node's data directory allows a new bootstrap, at that node only."""
    told = run(node, "acl", "bootstrap").stderr
    assert "go to a node and run `raftreg acl bootstrap --reset --data-dir DIR`" in told
    reset = ("acl", "bootstrap", "--reset", "--data-dir")
    assert "is not the data directory of" in run(node, *reset, str(other.data)).stderr
    assert not (other.data / "acl-bootstrap-reset").exists()
    created = run(node, *reset, str(node.data), "--format", "json")
    token = json.loads(created.stdout)["SecretID"]
    assert not (node.data / "acl-bootstrap-reset").exists()
    for secret in (token, lost):
        assert 0 == run(other, "kv", "list", token=secret).exit_code
    assert "the mode is deny\n" == run(other, "acl", "mode").stdout


def test_reset_needs_the_data_directory() -> None:
    """That is the proof that the user may do it."""
    result = Runner("127.0.0.1:1").run("acl", "bootstrap", "--reset")
    assert (
        2,
        "raftreg: --reset writes a file into the data directory of a node: give --data-dir DIR\n",
    ) == (
        result.exit_code,
        result.stderr,
    )
