"""Behind a proxy on its own host, an instance gets the address that the nodes see."""

import json
import queue
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from raftreg.client import Client
from raftreg.runtime import gateways
from tests.api.trio import run
from tests.asynchronous import async_test
from tests.client.following import eventually, logged

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
OWN = "127.0.0.7"  # stands for the host's network address
setups = pytest.mark.parametrize(
    ("source", "listens_on", "expected", "warnings"),
    [
        pytest.param(OWN, "0.0.0.0", OWN, 0, id="proxy"),
        pytest.param(OWN, OWN, OWN, 0, id="server on the host's address"),
        pytest.param(OWN, "127.0.0.1", "127.0.0.1", 1, id="server on loopback"),
        pytest.param("198.51.100.77", "0.0.0.0", "127.0.0.1", 1, id="tunnel"),
        pytest.param("", "0.0.0.0", "127.0.0.1", 0, id="local node"),
    ],
)


@contextmanager
def node_that_sees(source):
    """Yield the address of a fake node, and a queue of the addresses that are registered there."""
    registered = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if self.path == "/v1/agent/service/register":
                registered.put(json.loads(body)["Address"])
            self.send_response(200)
            self.send_header("X-Raftreg-Source", source)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        def do_PUT(self):
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}", registered
        finally:
            server.shutdown()


@setups
def test_client_registers_a_reachable_address(caplog, source, listens_on, expected, warnings):
    with (
        node_that_sees(source) as (node, registered),
        socket.create_server((listens_on, 0)) as listener,
        Client(node) as registry,
        registry.registered("web", port=listener.getsockname()[1], drain=0),
    ):
        assert expected == registered.get(timeout=20)
    eventually(lambda: len(logged(caplog, "WARNING", "other hosts cannot reach")) == warnings)


@pytest.mark.slow
@setups
def test_run_registers_a_reachable_address(source, listens_on, expected, warnings):
    with node_that_sees(source) as (node, registered), socket.create_server((listens_on, 0)) as listener:
        arguments = f"run --http-addr {node} --service web --port {listener.getsockname()[1]} -- cat"
        command = [sys.executable, "-m", "raftreg", *arguments.split()]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            assert expected == registered.get(timeout=30)
            _, log = process.communicate(timeout=30)
    assert warnings == log.count("other hosts cannot reach")


@async_test(run)
async def test_node_names_the_source_unless_it_is_on_the_same_machine(trio, *, monkeypatch):
    monkeypatch.setattr(gateways, "default_gateways", lambda: {"172.17.0.1"})
    for client, expected in {"10.1.1.1": "10.1.1.1", "127.0.0.1": None, "172.17.0.1": None}.items():
        reply = await trio.ask("a", "GET", "/v1/status/leader", client=client)
        assert expected == reply.headers.get("X-Raftreg-Source")


@pytest.mark.skipif(sys.byteorder != "little", reason="the sample is little-endian")
def test_gateway_is_read_from_the_default_route(tmp_path, monkeypatch):
    routes = tmp_path / "route"
    routes.write_text("Iface Destination Gateway\neth0 00000000 010011AC\neth0 0000000A 020011AC\n")
    monkeypatch.setattr(gateways, "_ROUTES", routes)
    assert {"172.17.0.1"} == gateways.default_gateways.__wrapped__()
