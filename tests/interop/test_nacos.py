"""Real Nacos clients against three nodes with default deny, beside Consul's API."""

import asyncio
import json
import os
import signal
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import pytest

from raftreg.nacos.requests import NacosRequests
from tests.certificates import Authority
from tests.cli.test_cli import Runner
from tests.cli.test_nacos_import import CONFIGS, NEW_FORMAT, pack
from tests.dev_node import DevNode
from tests.e2e.cluster import wait_until
from tests.failures import safety_check
from tests.interop.installed import needs
from tests.interop.nacos.programs import Hosts
from tests.interop.nacos.site import MANAGEMENT, Site, ports, register
from tests.interop.private_network import isolated

pytestmark = pytest.mark.timeout(900)

NAMES = ("nacos-3.2.1", "nacos-2.5.1", "nacos-2.0.4", "nacos-python")
LIBRARIES = [pytest.param(name, marks=needs(name)) for name in NAMES]
METADATA = {"management.port": "7081", "methods": "greet," * 100, "区域": "北京"}
RECORDINGS = (
    "NACOS_RECORDINGS"  # set to tests/nacos/recorded to renew the requests that the quick tests replay
)


@pytest.mark.parametrize("name", LIBRARIES)
@isolated
def test_library_finds_services_and_follows_configuration(tmp_path, name):
    site = Site(tmp_path)
    client = site.hosts.library(name, site.token)
    register(client, "web", port=80, weight=0.25, metadata=METADATA)
    assert [(client.address, METADATA)] == [(one["Address"], one["Meta"]) for one in site.passing("web")]
    assert [(0.25, METADATA)] == [(one["weight"], one["metadata"]) for one in client("instances", "web")]

    assert client("subscribe", "db") is True
    with site.timed("a push of instances"):
        site.api("PUT", "agent/service/register", {"Name": "db", "Address": "10.0.0.2", "Port": 5432})
        client.wait_for("service db", lambda hosts: ports(hosts) == [5432])
    site.api("PUT", "agent/service/deregister/db")
    client.wait_for("service db", lambda hosts: hosts == [])

    assert client("publish", "app.yml", "a: 端口") is True
    assert (
        "a: 端口" == site.api("GET", "kv/nacos/public/DEFAULT_GROUP/app.yml?raw") == client("get", "app.yml")
    )
    assert client("listen", "app.yml") is True
    for value in ("a: 2", "a: 3"):
        with site.timed("a push of a configuration"):
            site.api("PUT", "kv/nacos/public/DEFAULT_GROUP/app.yml", value)
            client.wait_for("config app.yml", value.__eq__)

    other = site.hosts.library(name, site.token, "dev")
    register(other, "web", port=81)
    assert [[80], [81]] == [ports(one("instances", "web")) for one in (client, other)]
    assert (["web"], None) == (other("services"), other("get", "app.yml"))
    (tmp_path / "token").write_text(MANAGEMENT)
    command = ("kv", "import", "-", "--namespace", "dev", "--token-file", str(tmp_path / "token"))
    Runner(f"127.0.0.1:{site.reader.http}").output(*command, given=pack(CONFIGS | NEW_FORMAT))
    wait_until("the import", lambda: other("get", "orders.yml") == CONFIGS["DEFAULT_GROUP/orders.yml"])
    assert [81] == [one["Port"] for one in site.passing("dev--DEFAULT_GROUP--web")]
    with site.timed("the removal of a killed process"):
        other.process.kill()
        wait_until("it is gone", lambda: not site.api("GET", "catalog/service/dev--DEFAULT_GROUP--web"), 20)

    anonymous = site.hosts.library(name)
    denied = "error 500" if name == "nacos-2.0.4" else "error 403"  # That version hides the code.
    with safety_check():
        wait_until(
            "a rejection", lambda: anonymous("register", "web", {"ip": "10.0.0.9", "port": 1}) == denied
        )
    assert (denied, []) == (anonymous("instances", "web"), anonymous("services"))
    site.assert_no_secret_is_logged()


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=needs(name)) for name in ("nacos-go", "nacos-rust")]
)
@isolated
def test_go_and_rust_libraries(tmp_path, name):
    site = Site(tmp_path)
    client = site.hosts.library(name, site.token)
    register(client, "web", port=80)
    register(client, "db", port=5432, ephemeral=False)
    assert [[80], [5432]] == [[one["Port"] for one in site.passing(service)] for service in ("web", "db")]
    missing = client("get", "app.yml")
    assert "" == missing if name == "nacos-go" else "config data not exist" in missing
    assert (True, "a: 端口") == (client("publish", "app.yml", "a: 端口"), client("get", "app.yml"))
    assert client("listen", "app.yml") is True
    for value in ("a: 2", "", "a: 3"):
        site.api("PUT", "kv/nacos/public/DEFAULT_GROUP/app.yml", value)
        client.wait_for("config app.yml", value.__eq__)
    anonymous = site.hosts.library(name)
    assert "Permission denied" in anonymous("get", "app.yml")
    assert anonymous("register", "web", {"ip": "10.0.0.9", "port": 1}) is not True
    assert [80] == [one["Port"] for one in site.passing("web")]
    site.assert_no_secret_is_logged()


@needs("nacos-go")
@isolated
def test_go_client_registers_everything_despite_a_rate_limit(tmp_path):
    hosts, names = Hosts(tmp_path, "10.0.0.1:8500"), [f"web{number}" for number in range(10)]
    with DevNode(nacos="10.0.0.1:9500", **{"client-rate": "2"}):
        client = hosts.library("nacos-go")
        assert [True] * 10 == [client("register", name, {"ip": client.address, "port": 80}) for name in names]


@needs("nacos-go")
@isolated
def test_go_client_that_starts_without_a_quorum_registers_later(tmp_path):
    site = Site(tmp_path)
    for name in ("n2", "n3"):
        site.cluster[name].kill()
    client = site.hosts.library("nacos-go", site.token)
    assert client("register", "web", {"ip": client.address, "port": 80}) is not True
    site.cluster.start("n2")
    wait_until("the registration", lambda: site.passing("web") or None, 30)


@contextmanager
def without_a_gap(site, name):
    """Fail if any state of the reader has no passing instance. Blocking queries see nearly every state."""
    gaps, is_over = [], threading.Event()

    def watch():
        index = 0
        while not is_over.is_set():
            path = f"/v1/health/service/{name}?passing&stale&wait=200ms&index={index}"
            reply = site.reader.get(path, X_Consul_Token=MANAGEMENT)
            index = reply.headers["x-consul-index"]
            gaps.extend([index] * (len(reply.json()) != 1))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
        assert watcher.is_alive()
    finally:
        is_over.set()
        watcher.join()
    assert [] == gaps


@pytest.mark.parametrize("name", LIBRARIES)
@isolated
def test_instance_outlives_its_node_but_not_its_process(tmp_path, name):
    site = Site(tmp_path)
    client, nodes = site.hosts.library(name, site.token), list(site.cluster.nodes.values())
    register(client, "web", port=80)
    assert client("subscribe", "db") is True
    node = wait_until("the audit log", lambda: next(filter(site.registrations, nodes), None))
    for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP):
        others = [(other, site.registrations(other)) for other in nodes if other is not node]
        site.reader = others[0][0]

        def next_node(others=others):
            return next((other for other, before in others if site.registrations(other) > before), None)

        with without_a_gap(site, "web"):
            with site.timed(f"the move after {number.name}"):
                node.signal(number)
                # This change happens while the client moves.
                db = {"Service": "db", "Address": "10.0.0.2", "Port": int(number)}
                site.api("PUT", "catalog/register", {"Node": "db", "Address": "10.0.0.2", "Service": db})
                moved_to = wait_until("the client registers again", next_node)
            client.wait_for("service db", lambda hosts, port=number: ports(hosts) == [port])
            if number == signal.SIGSTOP:
                node.signal(signal.SIGCONT)
                time.sleep(8)  # The old node now sees that the connection is closed.
            else:
                node.wait()
                site.cluster.start(node.name)
        node = moved_to
    with site.timed("the removal of a frozen process"):
        client.process.send_signal(signal.SIGSTOP)
        wait_until("it is gone", lambda: not site.api("GET", "catalog/service/web"), 40)
    client.process.send_signal(signal.SIGCONT)
    assert wait_until("it is back", lambda: site.passing("web") or None)
    site.assert_no_secret_is_logged()


class _Stock(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"in stock")


@needs("nacos-spring")
@isolated
def test_spring_cloud_alibaba(tmp_path):
    site = Site(tmp_path)
    threading.Thread(target=ThreadingHTTPServer(("10.0.0.2", 80), _Stock).serve_forever, daemon=True).start()
    site.api("PUT", "agent/service/register", {"Name": "stock", "Address": "10.0.0.2", "Port": 80})
    site.api("PUT", "kv/nacos/public/DEFAULT_GROUP/orders.yml", "greeting: hello")
    orders = site.hosts.spring(site.token)
    assert ["orders", "stock"] == orders("services")
    [seen] = site.passing("orders")
    assert (orders.address, "SPRING_CLOUD") == (seen["Address"], seen["Meta"]["preserved.register.source"])
    assert ("in stock", "hello") == (orders("call", "stock"), orders("call", "orders"))
    site.api("PUT", "kv/nacos/public/DEFAULT_GROUP/orders.yml", "greeting: 你好")
    wait_until("the refresh", lambda: orders("call", "orders") == "你好")

    anonymous = site.hosts.spring()
    assert 0 != anonymous.process.wait(300)
    assert [seen] == site.passing("orders")
    orders.process.terminate()
    wait_until("it is gone", lambda: not site.passing("orders"), 20)
    site.assert_no_secret_is_logged()


@needs("nacos-dubbo")
@isolated
def test_dubbo(tmp_path):
    site = Site(tmp_path)
    first, consumer = site.hosts.dubbo(site.token, 20880), site.hosts.dubbo(site.token)
    assert "ready" == first("start")
    wait_until("a call", lambda: consumer("call") == "hello from 20880")
    interface = "greeter.Greeter___GreetingService"  # Dubbo replaces the $ of an inner class.
    for name in ("greeter-app", f"providers:{interface}:1.0:"):
        assert [first.address] == [one["Address"] for one in site.passing(name)]
    assert "greeter-app" == site.api("GET", f"kv/nacos/public/mapping/{interface}?raw")

    second = site.hosts.dubbo(site.token, 20881)
    wait_until("a call of the second provider", lambda: consumer("call") == "hello from 20881", 300)
    rule = "configVersion: v3.0\nscope: application\nkey: greeter-caller\nforce: true\nconditions: ['=> port=20881']"
    site.api("PUT", "kv/nacos/public/dubbo/greeter-caller.condition-router", rule)
    wait_until("the routing rule", lambda: {consumer("call") for _ in range(20)} == {"hello from 20881"})
    first.process.kill()
    wait_until(
        "one provider", lambda: [one["Address"] for one in site.passing("greeter-app")] == [second.address]
    )

    assert 0 != site.hosts.dubbo(port=20882).process.wait(300)
    assert 1 == len(site.passing("greeter-app"))
    site.assert_no_secret_is_logged()


@needs("nacos-3.2.1")
@isolated
def test_tls_needs_two_jvm_options(tmp_path):
    hosts, authority = Hosts(tmp_path, "10.0.0.1:8500"), Authority(tmp_path)
    files = authority.issue("n1", "10.0.0.1")
    tls = {"https": "10.0.0.1:8501", "tls-cert-file": str(files.certificate), "tls-key-file": str(files.key)}
    prefix = "-Dnacos.remote.client.rpc.tls."
    options = [f"{prefix}enable=true", f"{prefix}trustCollectionChainPath=file:{authority.files.certificate}"]
    with DevNode(nacos="10.0.0.1:9500", **tls):
        client = hosts.library("nacos-3.2.1", options=options)
        register(client, "web", port=80)
        assert [80] == ports(client("instances", "web"))


def _use_library(hosts, name):
    client = hosts.library(name)
    register(client, "web", port=1, weight=0.25, metadata={"a.b": "c"})
    assert client("subscribe", "web") is True
    register(client, "web", port=2)
    client.wait_for("service web", lambda found: ports(found) == [2])
    assert client("deregister", "web", {"ip": client.address, "port": 2}) is True
    if name != "nacos-2.0.4":
        assert client("batch", "web", [{"ip": client.address, "port": port} for port in (3, 4)]) is True
        register(client, "db", port=5, ephemeral=False)
        assert ([3, 4], ["db", "web"]) == (ports(client("instances", "web")), client("services"))
        assert client("deregister", "db", {"ip": client.address, "port": 5, "ephemeral": False}) is True
    assert (None, True) == (client("get", "app.yml"), client("listen", "app.yml"))
    assert client("publish", "app.yml", "a: 端口") is True
    client.wait_for("config app.yml", "a: 端口".__eq__)
    assert (True, None) == (client("remove", "app.yml"), client("get", "app.yml"))


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=needs(name)) for name in (*NAMES, "nacos-spring", "nacos-dubbo")]
)
@isolated
def test_without_acls_and_record_the_requests(tmp_path, name, monkeypatch):
    respond, rows, numbers, one_at_a_time = NacosRequests.respond, [], {}, asyncio.Lock()

    async def recording(self, connection, payload):
        async with one_at_a_time:
            kind, body = await respond(self, connection, payload)
        number = numbers.setdefault(connection.id, len(numbers))
        rows.append(
            [number, payload.type, json.loads(payload.body), kind, json.loads(msgspec.json.encode(body))]
        )
        return kind, body

    monkeypatch.setattr(NacosRequests, "respond", recording)
    hosts = Hosts(tmp_path, "10.0.0.1:8500")
    with DevNode(nacos="10.0.0.1:9500"):
        if name == "nacos-spring":
            assert "none" == hosts.spring()("call", "orders")
        elif name == "nacos-dubbo":
            assert "ready" == hosts.dubbo(port=20880)("start")
            consumer = hosts.dubbo()
            wait_until("a call", lambda: consumer("call") == "hello from 20880")
        else:
            _use_library(hosts, name)
        lines = [
            json.dumps(row, ensure_ascii=False, separators=(",", ":"))
            for row in rows
            if "Health" not in row[1]
        ]
    assert "ErrorResponse" not in {row[3] for row in rows}
    (Path(os.environ.get(RECORDINGS, tmp_path)) / f"{name}.jsonl").write_text("\n".join(lines) + "\n")
