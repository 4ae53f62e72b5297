"""`consul intention`, and Traefik with `connectAware` in front of a sidecar and of a native service."""

import json
import os
import socketserver
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived

from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.failures import safety_check
from tests.interop.installed import CONSUL, needs
from tests.interop.test_traefik import routed, running_traefik
from tests.web_server import WebServer


@pytest.fixture(scope="module")
def mesh(trio):
    wait_until(
        "the mesh is enabled", lambda: trio["n1"].put("/v1/connect/ca/configuration", b"{}").status == 200
    )
    return trio


def environ(node):
    return {
        "PATH": os.environ["PATH"],
        "CONSUL_HTTP_ADDR": f"127.0.0.1:{node.http}",
        "CHECKPOINT_DISABLE": "1",
    }


def intention(node, *words, code=0):
    done = subprocess.run(
        [CONSUL, "intention", *words],
        env=environ(node),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert code == done.returncode, done
    return done.stdout + done.stderr


@needs("consul")
def test_consul_intention_commands(mesh):
    n1, n2, n3 = mesh.running()
    intention(n1, "create", "-meta", "team=shop", "web", "orders")
    assert "Allowed\n" == intention(n2, "check", "web", "orders")
    assert "duplicate" in intention(n2, "create", "-deny", "web", "orders", code=1)
    assert "shop" in intention(n3, "get", "web", "orders")
    intention(n3, "create", "-replace", "-deny", "web", "orders")
    assert "Denied\n" == intention(n1, "check", "web", "orders", code=1)
    n1.put("/v1/connect/intentions/exact?source=*&destination=orders", b'{"Action": "allow"}')
    assert "web => orders (deny)\n* => orders (allow)\n" == intention(n2, "match", "orders")
    for source in ("web", "*"):
        intention(n3, "delete", source, "orders")
    assert [] == n1.get("/v1/connect/intentions").json()


def register(node, name, port, connect):
    tags = ["traefik.enable=true", f"traefik.http.routers.{name}.rule=Host(`{name}.example`)"]
    service = {"Name": name, "Address": "127.0.0.1", "Port": port, "Tags": tags, "Connect": connect}
    assert 200 == node.put("/v1/agent/service/register", json.dumps(service).encode()).status


def connect_aware_traefik(tmp_path, node):
    options = {f"providers.consulcatalog.{name}": "true" for name in ("connectaware", "connectbydefault")}
    return running_traefik(tmp_path, node.http, options)


class Http2Handler(socketserver.BaseRequestHandler):
    """Consul's proxy offers HTTP/2 and passes bytes on, so the service behind it must speak that."""

    def handle(self):
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        with suppress(OSError):
            while data := self.request.recv(65536):
                for event in connection.receive_data(data):
                    if isinstance(event, RequestReceived):
                        self.server.requests += 1
                        connection.send_headers(event.stream_id, [(":status", "200")])
                        connection.send_data(event.stream_id, b"1", end_stream=True)
                self.request.sendall(connection.data_to_send())


@contextmanager
def service_with_sidecar(node, name):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Http2Handler) as server:
        server.requests, (port,) = 0, free_ports(1)
        check = {"TCP": f"127.0.0.1:{port}", "Interval": "200ms"}
        sidecar = {"Port": port, "Check": check, "Proxy": {"Config": {"bind_address": "127.0.0.1"}}}
        register(node, name, server.server_address[1], {"SidecarService": sidecar})
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        with subprocess.Popen([CONSUL, "connect", "proxy", "-sidecar-for", name], env=environ(node)) as proxy:
            try:
                yield server
            finally:
                proxy.kill()
                server.shutdown()


@needs("consul")
@needs("traefik")
@pytest.mark.timeout(300)
def test_traefik_reaches_a_sidecar_only_if_allowed(mesh, tmp_path):
    with (
        service_with_sidecar(mesh["n1"], "db") as service,
        connect_aware_traefik(tmp_path, mesh["n2"]) as port,
    ):
        with safety_check():
            wait_until("the sidecar rejects Traefik", lambda: routed(port, "db.example") in (500, 502), 60)
        assert 0 == service.requests
        intention(mesh["n3"], "create", "traefik", "db")
        wait_until("Traefik reaches the service", lambda: routed(port, "db.example") == 1, 60)


class NativeService(WebServer):
    """Terminates mutual TLS itself, and has each caller authorized."""

    def __init__(self, node, name, folder):
        super().__init__()
        self.node, self.name = node, name
        leaf = node.get(f"/v1/agent/connect/ca/leaf/{name}").json()
        (folder / "leaf.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        context = ssl.create_default_context(
            ssl.Purpose.CLIENT_AUTH, cadata=node.get("/v1/connect/ca/roots?pem=true").text
        )
        context.load_cert_chain(folder / "leaf.pem")
        context.verify_mode = ssl.CERT_REQUIRED
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def respond(self, request):
        uri = dict(request.connection.getpeercert()["subjectAltName"])["URI"]
        is_allowed = authorize(self.node, self.name, uri)
        return 200 if is_allowed else 403, b"1", {}


def authorize(node, target, uri):
    body = json.dumps({"Target": target, "ClientCertURI": uri}).encode()
    return node.request("POST", "/v1/agent/connect/authorize", body).json()["Authorized"]


@needs("traefik")
@pytest.mark.timeout(300)
def test_traefik_reaches_a_native_service_only_if_allowed(mesh, tmp_path):
    node = mesh["n1"]
    with (
        NativeService(node, "shop", tmp_path) as service,
        connect_aware_traefik(tmp_path, mesh["n2"]) as port,
    ):
        register(node, "shop", service.port, {"Native": True})
        with safety_check():
            wait_until("the service rejects Traefik", lambda: routed(port, "shop.example") == 403, 60)
        mesh["n3"].put("/v1/connect/intentions/exact?source=traefik&destination=shop", b'{"Action": "allow"}')
        assert 1 == routed(port, "shop.example")


def test_last_node_still_authorizes(mesh: Cluster):
    """This stops two nodes, so it comes last."""
    mesh["n1"].put("/v1/connect/intentions/exact?source=web&destination=cache", b'{"Action": "allow"}')
    survivor = mesh.followers()[0]
    prefix = f"spiffe://{survivor.get('/v1/connect/ca/roots').json()['TrustDomain']}/ns/default/dc/dc1/svc"
    for node in mesh.running():
        if node is not survivor:
            node.kill()
    assert [True, False] == [authorize(survivor, "cache", f"{prefix}/{name}") for name in ("web", "api")]
