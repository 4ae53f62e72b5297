"""Two real `consul connect proxy` and curl, with default deny and certificates that are renewed every 10 s."""

import json
import os
import subprocess
import threading
from contextlib import ExitStack, contextmanager

import pytest

from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.interop.installed import CONSUL, needs, needs_program
from tests.interop.managed import call
from tests.mesh.cluster import ADMIN, mesh_cluster
from tests.web_server import WebServer

pytestmark = [needs("consul"), needs_program("curl")]


class Service(WebServer):
    requests = 0

    def respond(self, request):
        self.requests += 1
        return 200, b"db", {}


@contextmanager
def sidecar(node, folder, name, port, registration):
    token = call(node, "acl/token", {"ServiceIdentities": [{"ServiceName": name}]})["SecretID"]
    body = {"Name": name, "Address": "127.0.0.1", "Port": port, "Connect": {"SidecarService": registration}}
    put(node, "agent/service/register", body)
    environ = {
        "PATH": os.environ["PATH"],
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{node.http}",
        "CONSUL_HTTP_TOKEN": token,
    }
    command = [CONSUL, "connect", "proxy", "-sidecar-for", name]
    with (
        open(folder / f"{name}-proxy.log", "wb") as log,
        subprocess.Popen(command, env=environ, stdout=log, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.kill()


def put(node, path, body):
    reply = node.put(f"/v1/{path}", json.dumps(body).encode(), **ADMIN)
    assert reply.status == 200, reply.text


def set_intention(node, action):
    put(
        node,
        "config",
        {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": action}]},
    )


def is_served(port):
    try:
        return request(port, "GET", "/").body == b"db"
    except OSError:
        return False


def curl(folder, port, leaf_port, roots):
    """Call db as web, with the certificate of the cluster at `leaf_port`."""
    leaf = request(leaf_port, "GET", "/v1/agent/connect/ca/leaf/web", **ADMIN).json()
    (folder / "web.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    (folder / "ca.pem").write_text(roots)
    # The proxy offers HTTP/2, whatever the service speaks.
    command = ["curl", "-s", "--noproxy", "*", "--http1.1", "--cacert", "ca.pem", "--cert", "web.pem"]
    command += ["--resolve", f"db.service.consul:{port}:127.0.0.1", f"https://db.service.consul:{port}/"]
    return subprocess.run(command, cwd=folder, capture_output=True, timeout=60, check=False).stdout


@pytest.mark.real_time
@pytest.mark.timeout(240)
def test_only_allowed_calls_pass_and_none_fails(tmp_path):
    with ExitStack() as stack:
        leader, first, second = stack.enter_context(mesh_cluster(tmp_path, "30s"))
        service = stack.enter_context(Service())
        set_intention(first, "allow")
        inbound, unused, upstream = free_ports(3)
        upstreams = {"Upstreams": [{"DestinationName": "db", "LocalBindPort": upstream}]}
        checked = {"Port": inbound, "Check": {"TCP": f"127.0.0.1:{inbound}", "Interval": "1s"}}
        stack.enter_context(sidecar(first, tmp_path, "db", service.port, checked))
        stack.enter_context(sidecar(second, tmp_path, "web", 1, {"Port": unused, "Proxy": upstreams}))
        wait_until("the first call", lambda: is_served(upstream))
        roots = first.get("/v1/connect/ca/roots?pem").text
        assert curl(tmp_path, inbound, first.http, roots) == b"db"

        set_intention(second, "deny")
        assert not is_served(upstream)
        set_intention(second, "allow")
        assert not is_served(inbound)
        with DevNode() as other:
            request(other.port, "PUT", "/v1/connect/ca/configuration", b"{}")
            assert curl(tmp_path, inbound, other.port, roots) == b""
        assert service.requests == 2

        results, done = [], threading.Event()

        def keep_calling():
            while not done.wait(0.02):
                results.append(is_served(upstream))

        caller = threading.Thread(target=keep_calling)
        caller.start()
        try:
            assert second.request("POST", "/v1/raftreg/mesh/rotate", **ADMIN).status == 200
            paths = [f"agent/connect/ca/leaf/{name}" for name in ("web", "db")]
            indexes = {path: call(first, path)["ModifyIndex"] for path in paths}
            leader.kill()
            for path, index in indexes.items():
                assert call(first, f"{path}?index={index}&wait=20s")["ModifyIndex"] > index
            count = len(results)
            wait_until("more calls", lambda: len(results) > count + 20)
        finally:
            done.set()
            caller.join()
        assert results.count(False) == 0, f"of {len(results)}"
        # A client that still has only the first root accepts the new chain.
        assert curl(tmp_path, inbound, first.http, roots) == b"db"
