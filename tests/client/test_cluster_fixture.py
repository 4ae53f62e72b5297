"""The fixture `raftreg_cluster` starts real nodes for tests, and removes them."""

import glob
import subprocess
import sys
import tempfile
import tomllib

from raftreg.client import Client
from tests.client.samples import PAGE
from tests.docs.pages import ROOT, blocks

PLUGIN = "raftreg.pytest_plugin"
MODULE = "raftreg.testing.pytest_plugin"


def run_pytest(folder, text):
    """Run a test of a user. Return the exit code, and what was printed."""
    (folder / "test_user.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-q", "-p", PLUGIN, "-p", "no:cacheprovider", folder]
    environ = {"PATH": "", "PYTHONPATH": str(ROOT), "TMPDIR": str(folder)}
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
