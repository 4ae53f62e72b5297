"""`raftreg run --mesh` with a real Envoy, when something is late or goes missing."""

import os
import signal
import socket
import sys
import time
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from raftreg.cli.mesh.sidecar_ports import is_in_use
from raftreg.formats.addresses import Address
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.failures import safety_check
from tests.interop.installed import ENVOY, needs
from tests.interop.sidecars import MeshCluster, program, running
from tests.interop.test_envoy_mesh import _call, _context, _envoys
from tests.processes import children, is_running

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


def _run(mesh, service, options, program=_PROGRAM, port=80, *, main=("-m", "raftreg"), **variables):
    command = [sys.executable, *main, "run", "--mesh", *options, "--service", service]
    if port:
        command += [
            "--id",
            service,
            "--port",
            str(port),
            "--check",
            "none",
            "--drain",
            "0s",
            "--address",
            "127.0.0.1",
        ]
    environ = {**os.environ, **mesh.environ(service), "PATH": str(ENVOY.parent), **variables}
    return running([*command, "--", sys.executable, "-c", program], mesh.folder / f"{service}.log", environ)


def _connection(mesh, service):
    """Connect to the service's sidecar as web, once it is healthy."""
    (sidecar,) = wait_until(
        "the sidecar", lambda: mesh.get(f"/v1/health/connect/{service}?passing") or None, 60
    )
    port = sidecar["Service"]["Port"]
    return closing(HTTPSConnection("127.0.0.1", port, context=_context(mesh, "web"), timeout=30))


@pytest.mark.parametrize("by_ads", [False, True], ids=["rest", "ads"])
def test_envoy_follows_a_rotated_token_file(mesh, tmp_path, by_ads):
    old = mesh.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "vault"}]}).json()
    file = tmp_path / "token"
    file.write_text(old["SecretID"] + "\n")
    mesh.intentions("vault", {"web": "allow"})
    options = ["--token-file", str(file), *(mesh.xds if by_ads else ())]
    with program() as app, _run(mesh, "vault", options, port=app.port), _connection(mesh, "vault") as caller:
        assert 200 == _call(caller)[0]
        file.write_text(mesh.token("vault") + "\n")
        assert 200 == mesh.send("DELETE", f"/v1/acl/token/{old['AccessorID']}").status
        mesh.intentions("vault", {"web": "deny"})
        # A restart of Envoy would have closed this connection.
        with safety_check():
            wait_until("the deny", lambda: _call(caller)[0] == 403, 60)


def test_a_sidecar_works_without_a_temporary_directory(mesh, tmp_path):
    main = (
        "from raftreg.cli import root; from raftreg.cli.mesh import envoy_secrets; "
        "envoy_secrets._USUAL_PARENTS = (); root.raftreg()"
    )
    file = tmp_path / "token"
    file.write_text(mesh.token("sealed") + "\n")
    mesh.intentions("sealed", {"web": "allow"})
    with (
        program() as app,
        _run(mesh, "sealed", ["--token-file", str(file)], port=app.port, main=("-c", main), TMPDIR=""),
        _connection(mesh, "sealed") as caller,
    ):
        assert 200 == _call(caller)[0]
    assert "Set TMPDIR" in (mesh.folder / "sealed.log").read_text()


@pytest.mark.parametrize(("lost", "by_ads"), [("service", False), ("node", True)])
def test_an_upstream_that_the_token_may_no_longer_read_is_reported(mesh, lost, by_ads):
    def policy(readable):
        rules = [f'{resource}_prefix "" {{ policy = "read" }}' for resource in readable]
        return {"Name": lost, "Rules": "\n".join(['service_prefix "shop" { policy = "write" }', *rules])}

    needed = {"service", "node"}
    policy_id = mesh.put("/v1/acl/policy", policy(needed)).json()["ID"]
    token = mesh.put("/v1/acl/token", {"Policies": [{"ID": policy_id}]}).json()["SecretID"]
    (listen,) = free_ports(1)
    options = ["--listen", str(listen), *(mesh.xds if by_ads else ())]
    upstream = f"stock-{lost}"

    def is_logged(text):
        lines = (mesh.folder / "shop.log").read_text().splitlines()
        return any(text in line and upstream in line for line in lines)

    with program() as app:
        mesh.register(upstream, app.port)
        with _run(mesh, "shop", options, RAFTREG_HTTP_TOKEN=token), _connection(mesh, "shop"):
            mesh.put(f"/v1/acl/policy/{policy_id}", policy(needed - {lost}))
            wait_until("the warning", lambda: is_logged("has lost its route"), 60)
            mesh.put(f"/v1/acl/policy/{policy_id}", policy(needed))
            wait_until("the recovery", lambda: is_logged("has recovered its route"), 60)
            wait_until("a call", lambda: request(listen, "GET", "/", Host=upstream).status == 200)


def test_a_job_calls_others_without_a_port_and_logs_nothing(mesh):
    job = """
import os, urllib.request as http
print(http.urlopen(http.Request("http://" + os.environ["SERVICE_PROXY"], headers={"Host": "ledger"})).read().decode())
raise SystemExit(7)
"""
    mesh.intentions("ledger", {"job": "allow"})
    with program() as app, mesh.sidecar("ledger", app.port) as ledger:
        mesh.register("ledger", app.port, ledger.inbound)
        with _run(mesh, "job", [], job, port=None, no_proxy="*") as process:
            assert 7 == process.wait(60)
    assert f"{app.port} {mesh.id_of('job')}\n" == (mesh.folder / "job.log").read_text()


@pytest.mark.parametrize("option", ["--listen", "--inbound"])
def test_the_program_does_not_start_if_a_port_is_taken(mesh, option):
    with program() as other, _run(mesh, "second", [option, str(other.port)], "print('started')") as process:
        assert 2 == process.wait(60)
    (line,) = (mesh.folder / "second.log").read_text().splitlines()
    assert f"{other.port} is already in use" in line


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_program_is_stopped_if_its_port_is_taken_while_envoy_is_down(mesh):
    (port,) = free_ports(1)
    with _run(mesh, "robbed", ["--listen", str(port)]) as process, _connection(mesh, "robbed"):
        # While it is paused, `run` cannot restart Envoy.
        process.send_signal(signal.SIGSTOP)
        os.kill(_envoys(process.pid)[0], signal.SIGKILL)
        wait_until("a free port", lambda: not is_in_use(Address("127.0.0.1", port)))
        with socket.create_server(("127.0.0.1", port)):
            process.send_signal(signal.SIGCONT)
            assert 2 == process.wait(60)
    assert "Stopping the program" in (mesh.folder / "robbed.log").read_text()


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_envoy_does_not_outlive_a_killed_run(mesh):
    with _run(mesh, "killed", []) as process, _connection(mesh, "killed"):
        started = children(process.pid)
        process.kill()
        assert wait_until("the end of Envoy and the program", lambda: not any(map(is_running, started)))


def test_the_last_response_is_delivered_after_the_program_has_exited(mesh):
    size = 20_000_000  # more than the sockets buffer
    sender = f"""
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["SERVICE_PORT"])))
print("listening", flush=True)
connection, _ = server.accept()
connection.recv(65536)
connection.sendall(b"HTTP/1.1 200 OK\\r\\nContent-Length: {size}\\r\\n\\r\\n" + bytes({size}))
"""
    mesh.intentions("files", {"web": "allow"})
    with _run(mesh, "files", [], sender, *free_ports(1)), _connection(mesh, "files") as caller:
        wait_until("the program", lambda: "listening" in (mesh.folder / "files.log").read_text())
        caller.request("GET", "/")
        response = caller.getresponse()
        received = 0
        while chunk := response.read(100_000):
            received += len(chunk)
            time.sleep(0.01)
    assert size == received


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
        # Envoy opens many files once it runs.
        wait_until(
            "Envoy", lambda: any(Path(f"/proc/{pid}/fd/10").exists() for pid in _envoys(process.pid)), 60
        )
        envoy = _envoys(process.pid)[0]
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
            # The sidecar follows the instance through an alias check, which is a later write.
            wait_until("the sidecar is critical", lambda: mesh.get("/v1/health/connect/db?passing") == [], 10)
