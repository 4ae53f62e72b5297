"""Mutual TLS between real Envoy sidecars, over REST and ADS."""

import http.client
import os
import re
import signal
import socket
import ssl
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

from tests.certificates import Authority
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.failures import safety_check
from tests.interop.installed import CONSUL, ENVOY, needs
from tests.interop.rollouts import steady_traffic
from tests.interop.sidecars import MANAGEMENT, MeshCluster, program, running
from tests.interop.test_grpc_clients import Backend
from tests.interop.test_traefik import routed, running_traefik
from tests.processes import children

pytestmark = [needs("envoy"), pytest.mark.timeout(300)]


@pytest.fixture(scope="module", params=["rest", "ads"])
def mesh(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("mesh")
    with Cluster(folder, size=1, acl="deny") as nodes:
        yield MeshCluster(nodes, folder, by_ads=request.param == "ads")


@pytest.fixture(scope="module")
def web(mesh):
    with mesh.sidecar("web") as found:
        yield found


@pytest.fixture(scope="module")
def database(mesh):
    with program() as app, mesh.sidecar("db", app.port) as sidecar:
        mesh.register("db", app.port, sidecar.inbound, Tags=["traefik.enable=true"])
        yield app, sidecar


@pytest.fixture
def db(mesh, web, database):
    """The program of db and its sidecar, which web may call."""
    mesh.intentions("db", {"web": "allow"})
    wait_until("a call", lambda: web.get("db") == (200, f"{database[0].port} {mesh.id_of('web')}"))
    return database


def _context(mesh, service):
    context = ssl.create_default_context(cadata=mesh.send("GET", "/v1/connect/ca/roots?pem=true").text)
    context.check_hostname = False
    if service:
        leaf, file = mesh.get(f"/v1/agent/connect/ca/leaf/{service}"), mesh.folder / "leaf.pem"
        file.write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        context.load_cert_chain(file)
    return context


def _call(connection, **headers):
    connection.request("GET", "/", headers=headers)
    response = connection.getresponse()
    return response.status, response.read().decode()


def _connect(sidecar, context):
    return closing(http.client.HTTPSConnection("127.0.0.1", sidecar.inbound, context=context, timeout=30))


def test_only_allowed_callers_reach_the_program(mesh, db, tmp_path):
    app, sidecar = db
    with _connect(sidecar, _context(mesh, "Web")) as connection:
        forged = {"x-forwarded-client-cert": f"URI={mesh.id_of('admin')}"}
        assert (200, f"{app.port} {mesh.id_of('Web')}") == _call(connection, **forged)
        assert 403 == _call(connection, **{"X-Status": "403"})[0]
    before, foreign = app.requests, _context(mesh, "")
    foreign.load_cert_chain(*Authority(tmp_path).issue("web"))
    for context in (foreign, _context(mesh, "")):
        with _connect(sidecar, context) as connection, pytest.raises((ssl.SSLError, ConnectionError)):
            _call(connection)
    with pytest.raises(ConnectionError):
        request(sidecar.inbound, "GET", "/")
    with _connect(sidecar, _context(mesh, "web2")) as connection:
        assert 403 == _call(connection)[0]
    assert before == app.requests
    wait_until(
        "the log line", lambda: f"denied a request from {mesh.id_of('web2')} " in sidecar.log.read_text()
    )
    # The program's own 403 is no denial.
    assert [1, 0] == [sidecar.log.read_text().count(f"{mesh.id_of(name)} ") for name in ("web2", "Web")]


def test_a_deny_applies_to_an_open_connection_and_no_change_closes_one(mesh, web, db):
    sidecar = db[1]
    opened = web.stat("cluster.db.upstream_cx_total")
    with _connect(sidecar, _context(mesh, "web")) as connection:
        assert 200 == _call(connection)[0]
        first = connection.sock
        for actions, status in (
            ({"WEB": "deny", "*": "allow"}, 403),
            ({"other": "deny", "*": "allow"}, 200),
            ({"other": "allow"}, 403),
            ({"*": "allow"}, 200),
        ):
            # A new cluster holds back other routes.
            mesh.configure("resolver", f"unrelated-{len(actions)}-{status}")
            mesh.intentions("db", actions)
            began = time.monotonic()
            wait_until("the new rule", lambda status=status: _call(connection)[0] == status)
            print(f"the rule applied after {time.monotonic() - began:.3f} s")
            assert status == web.get("db")[0]
        assert first is connection.sock
    assert opened == web.stat("cluster.db.upstream_cx_total")


def test_a_server_with_the_leaf_of_another_service_is_rejected(mesh, web, db):
    app, sidecar = db
    mesh.register("bank", app.port, sidecar.inbound)
    wait_until(
        "the sidecar", lambda: web.get("bank")[0] == 503 and web.stat("cluster.bank.ssl.fail_verify_san") > 0
    )
    before = app.requests
    assert {503} == {status for status, _ in web.many("bank", 3)}
    assert before == app.requests


def test_redirects_and_failovers_expect_the_identity_of_their_target(mesh, web, db):
    mesh.configure("resolver", "alias", Redirect={"Service": "db"})
    mesh.configure("resolver", "primary", Failover={"*": {"Service": "db"}})
    for name in ("alias", "primary"):
        wait_until(name, lambda name=name: web.get(name)[0] == 200)
        assert {web.get("db")} == set(web.many(name))


def test_plain_instances_are_used_until_the_service_is_strict(mesh, web, db):
    secure = 200, f"{db[0].port} {mesh.id_of('web')}"
    check = f"service:db-{db[0].port}-sidecar-proxy"
    with program() as other:
        plain = 200, str(other.port)
        mesh.register("db", other.port)
        wait_until("both", lambda: {secure, plain} == set(web.many("db")))
        mesh.put(f"/v1/agent/check/fail/{check}")
        wait_until("only the plain instance", lambda: {plain} == set(web.many("db")))
        mesh.put(f"/v1/agent/check/pass/{check}")
        mesh.configure("defaults", "db", MutualTLSMode="strict")
        wait_until("only the sidecar", lambda: {secure} == set(web.many("db")))
        before = other.requests
        assert ({secure}, before) == (set(web.many("db")), other.requests)
        mesh.put(f"/v1/agent/service/deregister/db-{other.port}")


def test_a_request_goes_to_another_instance_if_the_program_behind_a_sidecar_is_gone(mesh, web, db):
    (port,) = free_ports(1)
    with mesh.sidecar("db", port) as orphan:
        mesh.register("db", port, orphan.inbound)
        while orphan.stat("http.inbound.downstream_rq_5xx") == 0:
            assert {200} == {status for status, _ in web.many("db")}
        mesh.put(f"/v1/agent/service/deregister/db-{port}")
        wait_until("one instance", lambda: web.stat("cluster.db.membership_total") == 1)
    before = db[0].requests
    assert 503 == request(web.listen, "POST", "/", Host="db", X_Status="503").status
    assert before + 1 == db[0].requests


def test_a_native_instance_is_called_with_tls_at_its_own_address(mesh, web, db):
    """It is registered as a plain instance first, so only the endpoint's metadata changes."""
    with program() as app, mesh.sidecar("native", app.port) as server:
        mesh.intentions("native", {"web": "allow"})
        mesh.register("native", server.inbound)
        wait_until(
            "plain text",
            lambda: web.get("native")[0] == 503 and web.stat("cluster.native.upstream_cx_total") > 0,
        )
        mesh.register("native", server.inbound, Connect={"Native": True})
        wait_until("TLS", lambda: web.get("native")[0] == 200)
        assert (200, f"{app.port} {mesh.id_of('web')}") == web.get("native")


def test_websockets_and_http2_are_forwarded(mesh, web, db):
    with (
        socket.create_connection(("127.0.0.1", web.listen), 30) as connection,
        connection.makefile("rb") as lines,
    ):
        connection.sendall(b"GET / HTTP/1.1\r\nHost: db\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert b" 101 " in next(iter(list(iter(lines.readline, b"\r\n"))))
        connection.sendall(b"hello\n")
        assert b"HELLO\n" == lines.readline()
    (port,) = free_ports(1)
    server = grpc.server(ThreadPoolExecutor(1), [Backend(port)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    mesh.configure("defaults", "rpc", Protocol="grpc")
    mesh.intentions("rpc", {"web": "allow"})
    channel = grpc.insecure_channel(f"127.0.0.1:{web.listen}", [("grpc.default_authority", "rpc")])

    def call():
        with suppress(grpc.RpcError):
            return channel.unary_unary("/a.B/Put")(b"", timeout=10)

    with ExitStack() as stack, channel, mesh.sidecar("rpc", port) as sidecar:
        stack.callback(server.stop, 0)
        mesh.register("rpc", port, sidecar.inbound)
        assert str(port).encode() == wait_until("a gRPC call", call)


@needs("consul")
def test_envoy_calls_consul_connect_proxy(mesh, web):
    (port,) = free_ports(1)
    environ = {"CONSUL_HTTP_ADDR": mesh.http, "CONSUL_HTTP_TOKEN": mesh.token("legacy")}
    mesh.intentions("legacy", {"web": "allow"})
    with program() as app:
        command = [CONSUL, "connect", "proxy", "-service", "legacy", "-register"]
        command += ["-service-addr", f"127.0.0.1:{app.port}", "-listen", f"127.0.0.1:{port}"]
        with running(command, mesh.folder / "proxy.log", environ | {"CONSUL_HTTP_TOKEN": MANAGEMENT}):
            wait_until("a call", lambda: web.get("legacy")[0] == 200, 60)
            assert {(200, str(app.port))} == set(web.many("legacy"))


@needs("consul")
def test_consul_connect_proxy_calls_envoy_with_http1(mesh, db):
    (port,) = free_ports(1)
    environ = {
        "CONSUL_HTTP_ADDR": mesh.http,
        "CONSUL_HTTP_TOKEN": mesh.token("web"),
        "CHECKPOINT_DISABLE": "1",
    }

    def call():
        with suppress(OSError):
            return request(port, "GET", "/").text

    command = [CONSUL, "connect", "proxy", "-service", "web", "-upstream", f"db:{port}"]
    with running(command, mesh.folder / "upstream.log", environ):
        assert f"{db[0].port} {mesh.id_of('web')}" == wait_until("a call", call, 60)


@pytest.mark.parametrize("server_name", ["db", None])
def test_a_client_that_offers_only_h2_gets_it(mesh, db, server_name):
    """gRPC clients insist on it, and send no server name to an IP address."""
    context = _context(mesh, "web")
    context.set_alpn_protocols(["h2"])
    connection = socket.create_connection(("127.0.0.1", db[1].inbound), 30)
    with context.wrap_socket(connection, server_hostname=server_name) as secured:
        assert "h2" == secured.selected_alpn_protocol()


@pytest.mark.parametrize(
    "head",
    [b"GET / HTTP/1.0\r\nHost: db", b"GET / HTTP/1.1\r\nHost: db\r\nConnection: Upgrade\r\nUpgrade: TLS/1.2"],
    ids=["http-1.0", "tls-upgrade"],
)
def test_both_listeners_accept_ordinary_clients(mesh, web, db, head):
    outbound = socket.create_connection(("127.0.0.1", web.listen), 30)
    inbound = _context(mesh, "web").wrap_socket(socket.create_connection(("127.0.0.1", db[1].inbound), 30))
    for connection in (outbound, inbound):
        with connection, connection.makefile("rb") as lines:
            connection.sendall(head + b"\r\n\r\n")
            assert b" 200 " in lines.readline()


def test_sidecars_use_tls_1_3(web, db):
    assert web.stat("cluster.db.ssl.versions.TLSv1.3") > 0
    assert 0 == web.stat("cluster.db.ssl.versions.TLSv1.2")


def test_a_denied_service_cannot_call_under_the_name_of_its_sidecar(mesh, db):
    def status(caller):
        with _connect(db[1], _context(mesh, caller)) as connection:
            return _call(connection)[0]

    mesh.intentions("db", {"tool": "deny", "*": "allow"})
    wait_until("the wildcard", lambda: status("other-sidecar-proxy") == 200)
    assert 403 == status("Tool-Sidecar-Proxy")


def test_audit_mode_allows_and_logs_what_would_be_denied(mesh, web, db):
    _, sidecar = db
    with _connect(sidecar, _context(mesh, "forgotten")) as connection:
        # The sidecar may still have another test's intentions, under which a call succeeds without audit mode.
        with safety_check():
            wait_until("the intentions", lambda: _call(connection)[0] == 403)
        mesh.put("/v1/raftreg/mesh/mode/db", {"Mode": "audit"})
        wait_until("audit mode", lambda: _call(connection)[0] == 200)
        assert 200 == web.get("db")[0]
        line = f"would deny a request from {mesh.id_of('forgotten')} "
        wait_until("the log line", lambda: line in sidecar.log.read_text())
        mesh.put("/v1/raftreg/mesh/mode/db", {"Mode": "enforce"})
        with safety_check():
            wait_until("the denial", lambda: _call(connection)[0] == 403)
    assert f"would deny a request from {mesh.id_of('web')} " not in sidecar.log.read_text()


@needs("traefik")
def test_traefik_calls_envoy(mesh, db, tmp_path):
    mesh.intentions("db", {"traefik": "allow"})
    options = {"connectaware": "true", "connectbydefault": "true", "endpoint.token": mesh.token("traefik")}
    options["defaultrule"] = "Host(`db`)"
    more = {f"providers.consulcatalog.{name}": value for name, value in options.items()}
    with running_traefik(tmp_path, mesh.nodes["n1"].http, more) as port:
        call = partial(request, port, "GET", "/", Host="db")
        wait_until("Traefik", lambda: routed(port, "nobody") == 404, 60)
        wait_until("a call", lambda: call().status == 200, 60)
        assert f"{db[0].port} {mesh.id_of('traefik')}" == call().text
        mesh.intentions("db", {"traefik": "deny"})
        with safety_check():
            wait_until("the denial", lambda: call().status == 403)


# When it is stopped, it calls its own service through its sidecar.
_PROGRAM = """
import os, signal
from tests.interop import sidecars
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
sidecars.free_ports = lambda _: [int(os.environ["SERVICE_PORT"])]
with sidecars.program():
    signal.sigwait({signal.SIGTERM})
    port = int(os.environ["SERVICE_PROXY"].rpartition(":")[2])
    print("last call:", sidecars.request(port, "GET", "/", Host=os.environ["SERVICE_NAME"]).status)
"""


def _run_mesh(mesh, service, port):
    command = [sys.executable, "-m", "raftreg", "run", "--mesh", *mesh.xds, "--service", service]
    command += ["--port", str(port), "--address", "127.0.0.1", "--", sys.executable, "-c", _PROGRAM]
    environ = {**os.environ, **mesh.environ(service), "PATH": str(ENVOY.parent)}
    return running(command, mesh.folder / f"run-{port}.log", environ)


def _envoys(pid):
    return [
        child for child in children(pid) if b"--config-yaml" in Path(f"/proc/{child}/cmdline").read_bytes()
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_run_starts_envoy_restarts_it_and_stops_it(mesh, web):
    (port,) = free_ports(1)
    expected = 200, f"{port} {mesh.id_of('web')}"
    mesh.intentions("cart", {"web": "allow"})
    with _run_mesh(mesh, "cart", port) as process:
        assert expected == wait_until(
            "a response", lambda: (found := web.get("cart"))[0] == 200 and found, 60
        )
        assert expected == web.get("cart")
        envoy = _envoys(process.pid)[0]
        # A killed Envoy may be replaced before the next report, so it hangs first.
        os.kill(envoy, signal.SIGSTOP)
        wait_until("a failing check", lambda: not mesh.get("/v1/health/service/cart?passing"))
        os.kill(envoy, signal.SIGKILL)
        wait_until("the new Envoy", lambda: web.get("cart") == expected, 60)
        (sidecar,) = wait_until(
            "a passing check", lambda: mesh.get("/v1/health/connect/cart?passing") or None
        )
    assert [] == mesh.get("/v1/health/connect/cart") == mesh.get("/v1/health/service/cart")
    # The instance was already deregistered, and Envoy still running.
    assert re.search("last call: (404|503)", (mesh.folder / f"run-{port}.log").read_text())
    with pytest.raises(ConnectionRefusedError):
        request(sidecar["Service"]["Port"], "GET", "/")


@pytest.mark.slow_client
@pytest.mark.parametrize("by_ads", [False, True], ids=["rest", "ads"])
def test_no_request_fails_in_a_migration_renewals_a_rotation_and_outages(tmp_path, by_ads):
    with Cluster(tmp_path, acl="deny") as nodes, ExitStack() as stack:
        mesh = MeshCluster(nodes, tmp_path, by_ads=by_ads, leaf_ttl="30s")
        mesh.intentions("db", {"web": "allow"})
        # One request per connection, so that each needs a handshake.
        edit = {"RequestHeaders": {"Set": {"connection": "close"}}}
        mesh.configure("router", "db", Routes=[{"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": edit}])
        apps = [stack.enter_context(program()) for _ in range(3)]
        web = stack.enter_context(mesh.sidecar("web"))
        for app in apps:
            mesh.register("db", app.port)
        wait_until("all instances", lambda: [200] * 3 == [status for status, _ in web.many("db")])
        with steady_traffic(partial(web.many, "db")) as batches:
            for app in apps:
                sidecar = stack.enter_context(mesh.sidecar("db", app.port))
                mesh.register("db", app.port, sidecar.inbound)
                secure = 200, f"{app.port} {mesh.id_of('web')}"
                wait_until("mutual TLS", lambda secure=secure: secure in web.many("db"))
            mesh.configure("defaults", "db", MutualTLSMode="strict")

            def wait_for_leaves(count):
                serials = set()
                wait_until("new leaves", lambda: serials.add(_serial(web)) or len(serials) > count, 60)

            wait_for_leaves(1)
            assert 200 == mesh.send("POST", "/v1/raftreg/mesh/rotate").status
            wait_for_leaves(1)
            nodes[mesh.get("/v1/raftreg/status")["Leader"]].kill()
            wait_until(
                "the old root's end", lambda: 1 == len(mesh.get("/v1/connect/ca/roots?stale")["Roots"]), 90
            )
            wait_for_leaves(1)
            for node in nodes.running():
                node.kill()
            time.sleep(12)
        results = sum(batches, Counter())
        print(results.total(), "requests,", web.stat("cluster.db.ssl.handshake"), "handshakes")
        assert {200} == {status for status, _ in results}, results
        assert 0 == web.stat("cluster.db.upstream_cx_connect_fail")
        assert web.stat("cluster.db.ssl.handshake") > results.total() / 2


def _serial(sidecar):
    return request(sidecar.admin, "GET", "/certs").json()["certificates"][0]["cert_chain"][0]["serial_number"]
