"""The fixture `raftreg_cluster` starts real nodes for tests, and removes them."""

import glob
import subprocess
import sys
import tempfile
import tomllib

import pytest

from raftreg.client import Client
from tests.client.samples import PAGE
from tests.docs.pages import ROOT, blocks

PLUGIN = "raftreg.pytest_plugin"
MODULE = "raftreg.testing.pytest_plugin"


def run_pytest(folder, text, *options, **variables):
    """Run a test of a user. Return the exit code, and what was printed."""
    (folder / "test_user.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-q", "-p", PLUGIN, "-p", "no:cacheprovider", *options, folder]
    environ = {"PATH": "", "PYTHONPATH": str(ROOT), "TMPDIR": str(folder), **variables}
    done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout


def test_manual_sample_passes_and_cleans_up(tmp_path):
    (code,) = [block.code for block in blocks(PAGE) if "raftreg_cluster" in block.code]
    status, printed = run_pytest(tmp_path, code)
    assert 0 == status, printed
    assert [] == glob.glob(f"{tmp_path}/raftreg-test-*")


def test_a_failure_shows_the_logs(tmp_path):
    """The last lines of each node."""
    text = "def test_it(raftreg_cluster):\n    with raftreg_cluster(1):\n        assert False\n"
    status, printed = run_pytest(tmp_path, text)
    assert 1 == status
    assert "--- the last lines of n1" in printed


def test_a_client_from_the_import_uses_the_session_cluster(tmp_path, node, registry):
    (tmp_path / "conftest.py").write_text(
        "from raftreg.client import Client\nClient().kv.put('imported', '1')"
    )
    text = """
from raftreg.client import Client
registry = Client()
def test_it(raftreg_session_cluster):
    assert registry.kv.get("imported")
    assert Client(raftreg_session_cluster.addresses).kv.get("imported")
"""
    shell = {"RAFTREG_HTTP_ADDR": node.address, "CONSUL_HTTP_TOKEN_FILE": "absent"}
    status, printed = run_pytest(tmp_path, text, "-o", "raftreg_nodes=1", **shell)
    assert 0 == status, printed
    assert "not a test cluster" not in printed
    assert registry.kv.get("imported") is None
    assert [] == glob.glob(f"{tmp_path}/raftreg-test-*")


@pytest.mark.skipif(pytest.version_tuple < (9,), reason="pytest 9 introduced this table")
@pytest.mark.parametrize(("value", "expected"), [("1", 0), ("-1", 4), ('"many"', 4)])
def test_the_option_is_a_number_in_pyproject_toml(tmp_path, value, expected):
    (tmp_path / "pyproject.toml").write_text(f"[tool.pytest]\nraftreg_nodes = {value}\n")
    status, printed = run_pytest(tmp_path, "def test_it(raftreg_session_cluster): pass")
    assert expected == status, printed


@pytest.mark.parametrize(("at_import", "in_test"), [("Client()", "None"), ("None", "Client()")])
def test_a_client_of_the_shells_registry_causes_a_warning(tmp_path, node, at_import, in_test):
    text = f"""
from raftreg.client import Client
clients = [{at_import}]
def test_it(raftreg_cluster):
    clients.extend([Client(raftreg_cluster(1).addresses), {in_test}])
"""
    status, printed = run_pytest(tmp_path, text, RAFTREG_HTTP_ADDR=node.address)
    assert 0 == status, printed
    assert 1 == printed.count("not a test cluster")
    assert f"uses http://{node.address}," in printed


def test_unused_plugin_imports_nothing_else():
    program = f"import sys, {MODULE}; print(*(name for name in sys.modules if name.startswith('raftreg')))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert {"raftreg", "raftreg._compat", "raftreg._compat.finder", "raftreg.testing", MODULE} == set(
        done.stdout.split()
    )
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert {PLUGIN: MODULE} == project["entry-points"]["pytest11"]


def test_nodes_are_killed_paused_and_started_again(tmp_path, monkeypatch):
    """By name or by role."""
    from raftreg.testing import ThrowAwayCluster

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with ThrowAwayCluster() as cluster, Client(cluster.addresses) as registry:
        registry.kv.put("a", b"1")
        killed = cluster.kill("leader")
        assert killed != cluster.leader
        cluster.start(killed)
        paused = cluster.pause("follower")
        registry.kv.put("a", b"2")
        cluster.resume(paused)
        cluster.stop_all()
        cluster.start()
        assert b"2" == registry.kv.get("a").value
