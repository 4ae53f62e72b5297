"""py-consul 1.8.0: its own test suite, run in its own environment against a node of raftreg."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.dev_node import DevNode
from tests.e2e.cluster import Cluster
from tests.interop.installed import CLIENTS, needs, python_of

HERE = Path(__file__).resolve().parent
SECRET = "aaaaaaaa-1111-2222-3333-444444444444"
CONSUL_PORT = "8500"  # where some tests expect the server that they speak to
PASSED = 164  # of the 168 tests of the suite; py_consul_conftest.py names the others, which must fail

pytestmark = needs("py-consul")


@pytest.mark.timeout(600)
def test_py_consul_suite_passes(tmp_path: Path) -> None:
    """Except for the tests of features that raftreg lacks."""
    suite = tmp_path / "suite"
    shutil.copytree(CLIENTS / "py-consul" / "sdist" / "tests", suite / "tests")
    shutil.copy(HERE / "py_consul_conftest.py", suite / "conftest.py")
    secret = tmp_path / "secret"
    secret.write_text(SECRET)
    secret.chmod(0o600)
    closed = DevNode(**{"node": "closed", "acl": "deny", "acl-management-token-file": str(secret)})
    with closed, Cluster(tmp_path / "node", size=1) as cluster:
        node = cluster["n1"]  # under another name, as the suite registers an n1
        node.arguments += ["--enable-script-checks", "--node=own", f"--peers=own=127.0.0.1:{node.raft}"]
        cluster.start()
        port = str(node.http)
        agent = suite / "tests" / "api" / "test_agent.py"
        agent.write_text(agent.read_text("utf-8").replace(CONSUL_PORT, port), "utf-8")
        options = ["-q", "-o", "asyncio_mode=auto", "-p", "no:cacheprovider"]
        done = subprocess.run(
            [python_of("py-consul"), "-m", "pytest", *options, "tests"],
            cwd=suite,
            env={
                "PATH": os.environ["PATH"],
                "RAFTREG_PORT": port,
                "CLOSED_PORT": str(closed.port),
                "CLOSED_TOKEN": SECRET,
            },
            capture_output=True,
            text=True,
            check=False,
        )
    assert 0 == done.returncode, done.stdout[-8000:]
    assert f"{PASSED} passed" in done.stdout, done.stdout[-8000:]
