"""`raftreg run --mesh` with a real Envoy, when something is late or goes missing."""

import os
import sys
from pathlib import Path

import pytest

from tests.clients.installed import ENVOY, needs
from tests.clients.sidecars import MeshCluster, running
from tests.clients.test_envoy_mesh import _children
from tests.e2e.cluster import Cluster, free_ports, wait_until

pytestmark = [needs("envoy"), pytest.mark.timeout(300)]

# It exits if its sidecar does not listen yet.
_PROGRAM = """
import os, signal, socket
socket.create_connection(os.environ["SERVICE_PROXY"].split(":")).close()
signal.pause()
"""


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    with Cluster(folder, size=1, acl="deny") as nodes:
        yield MeshCluster(nodes, folder, by_ads=True, leaf_ttl="30s")


def _run(mesh, service, xds):
    command = [sys.executable, "-m", "raftreg", "run", "--mesh", *xds, "--service", service, "--id", service]
    command += ["--port", "80", "--check", "none", "--drain", "0s", "--address", "127.0.0.1"]
    environ = {**os.environ, **mesh.environ(service), "PATH": str(ENVOY.parent)}
    return running([*command, "--", sys.executable, "-c", _PROGRAM], mesh.folder / f"{service}.log", environ)


def test_the_program_starts_after_envoy_and_a_deregistered_sidecar_returns(mesh):
    with _run(mesh, "cart", mesh.xds) as process:
        wait_until("the sidecar", lambda: mesh.get("/v1/health/connect/cart?passing") != [], 60)
        mesh.put("/v1/agent/service/deregister/cart-sidecar-proxy")
        wait_until("the sidecar again", lambda: mesh.get("/v1/health/connect/cart?passing") != [], 30)
        assert process.poll() is None
    assert 1 == (mesh.folder / "cart.log").read_text().count(" again, because")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_stop_before_envoy_is_ready_leaves_no_envoy(mesh):
    with _run(mesh, "late", ["--xds", f"127.0.0.1:{free_ports(1)[0]}"]) as process:
        wait_until("Envoy's log", lambda: "[warning]" in (mesh.folder / "late.log").read_text(), 60)
        envoy = _children(process.pid)[0]
    assert (143, False) == (process.returncode, Path(f"/proc/{envoy}").exists())


@pytest.mark.slow_client
def test_an_instance_whose_certificate_has_expired_is_unhealthy(tmp_path):
    """The nodes still get its reports, but have no xDS port any more."""
    with Cluster(tmp_path, size=1, acl="deny") as nodes:
        mesh = MeshCluster(nodes, tmp_path, by_ads=True, leaf_ttl="30s")
        with _run(mesh, "db", mesh.xds):
            wait_until("the instance", lambda: mesh.get("/v1/health/connect/db?passing") != [], 60)
            nodes["n1"].kill()
            del nodes["n1"].arguments[-2:]
            nodes.start()
            wait_until(
                "the check",
                lambda: "certificate has expired" in mesh.send("GET", "/v1/health/checks/db").text,
                90,
            )
            assert [] == mesh.get("/v1/health/connect/db?passing")
