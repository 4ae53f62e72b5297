"""What the inbound listener of a real Envoy does with unusual callers."""

import http.client
import socket
from contextlib import closing

import pytest

from tests.e2e.cluster import Cluster, wait_until
from tests.interop.installed import needs
from tests.interop.sidecars import MeshCluster, program
from tests.interop.test_envoy_mesh import _context

pytestmark = [needs("envoy"), pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The cluster, the sidecars of web and db, and the program of db."""
    folder = tmp_path_factory.mktemp("inbound")
    with Cluster(folder, size=1, acl="deny") as nodes, program() as app:
        mesh = MeshCluster(nodes, folder, by_ads=True)
        mesh.intentions("db", {"web": "allow"})
        with mesh.sidecar("web") as web, mesh.sidecar("db", app.port) as db:
            mesh.register("db", app.port, db.inbound)
            wait_until("a call", lambda: web.get("db")[0] == 200)
            yield mesh, web, db, app


def test_no_spelling_of_the_identity_header_reaches_the_program(pair):
    mesh, _, db, app = pair
    names = ("x_forwarded_client_cert", "X-Forwarded_Client-Cert", "x.forwarded.client.cert")
    with closing(
        http.client.HTTPSConnection("127.0.0.1", db.inbound, context=_context(mesh, "web"))
    ) as caller:
        caller.request("GET", "/", headers=dict.fromkeys(names, "URI=admin") | {"x_other": "1"})
        assert 200 == caller.getresponse().status
    assert "URI=admin" not in app.headers.values()
    assert "1" == app.headers["x_other"]


def test_a_websocket_reaches_a_service_whose_protocol_is_http2(pair):
    mesh, web, db, _ = pair

    def is_echoed():
        with (
            socket.create_connection(("127.0.0.1", web.listen), 30) as caller,
            caller.makefile("rb") as lines,
        ):
            caller.sendall(b"GET / HTTP/1.1\r\nHost: db\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
            if b" 101 " not in lines.readline():
                return False
            list(iter(lines.readline, b"\r\n"))
            caller.sendall(b"hello\n")
            return lines.readline() == b"HELLO\n"

    mesh.configure("defaults", "db", Protocol="http2")
    wait_until("HTTP/2", lambda: is_echoed() and db.stat("http.inbound.downstream_rq_http2_total") > 0, 30)
    assert is_echoed()
    mesh.configure("defaults", "db", Protocol="http")


@pytest.mark.slow_client
def test_a_peer_that_starts_no_handshake_is_disconnected(pair):
    with socket.create_connection(("127.0.0.1", pair[2].inbound), 60) as silent:
        assert b"" == silent.recv(1)
