"""grpc-go, grpc-java and grpcio find services by xds:/// at three nodes with ACLs and TLS.

The clients are in grpc_clients/. Each reads lines of `TARGET METHOD COUNT [HEADER VALUE]...`, makes that many calls,
and prints one line with the responses, or the status codes of calls that failed. With the argument `secure` it
uses xDS credentials, and with `serve PORT` it is a server.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from raftreg.tls.derived_ca import issued
from raftreg.tls.files import new_authority
from tests.certificates import write
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.interop.installed import CLIENTS, needs
from tests.interop.rollouts import change_subsets, steady_traffic

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses"),
]
SECRET = "aaaaaaaa-2222-3333-4444-555555555555"
NODES = "consul.service.consul"
HOSTS = {"n1": "127.0.0.11", "n2": "127.0.0.12", "n3": "127.0.0.13"}
UNKNOWN, DEADLINE_EXCEEDED, UNAVAILABLE = "2", "4", "14"


class Mesh:
    """Three nodes that serve xDS and DNS, each at its own address."""

    def __init__(self, nodes: Cluster, folder: Path) -> None:
        self.nodes, self.folder = nodes, folder
        self.xds, self.dns, https = free_ports(3)
        authority = new_authority("ca", now=time.time(), days=1)
        self.ca = write(folder, "ca", authority).certificate
        files = write(folder, "node", issued(authority, [NODES], now=time.time(), days=1))
        peers = ",".join(f"{name}={host}:{nodes[name].raft}" for name, host in HOSTS.items())
        for name, host in HOSTS.items():
            nodes[name].arguments.append(f"--peers={peers}")
            flags = {"raft": nodes[name].raft, "xds": self.xds, "dns": self.dns, "https": https}
            nodes[name].arguments += [f"--{flag}={host}:{port}" for flag, port in flags.items()]
            nodes[name].arguments += [f"--tls-cert-file={files.certificate}", f"--tls-key-file={files.key}"]
            nodes[name].environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = SECRET
        nodes.start()
        # Only for DNS, so that xDS still needs the token.
        self.put("/v1/agent/token/dns", {"Token": SECRET})
        wait_until(
            "all nodes in the catalog", lambda: 3 == len(self._get("/v1/health/service/consul?passing"))
        )

    def _get(self, path: str) -> list[object]:
        return self.nodes["n3"].get(path, X_Consul_Token=SECRET).json()

    def put(self, path: str, body: object = None) -> None:
        """Write through a node that runs."""
        port = self.nodes.running()[-1].http
        reply = request(port, "PUT", path, json.dumps(body).encode(), X_Consul_Token=SECRET)
        assert 200 == reply.status, reply.text

    def register(self, name: str, port: int, **more: object) -> None:
        """Register an instance."""
        service = {"Service": name, "ID": f"{name}-{port}", "Address": "127.0.0.1", "Port": port, **more}
        self.put("/v1/catalog/register", {"Node": "host", "Address": "127.0.0.1", "Service": service})

    def deregister(self, name: str, port: int) -> None:
        """Deregister an instance."""
        self.put("/v1/catalog/deregister", {"Node": "host", "ServiceID": f"{name}-{port}"})

    def configure(self, kind: str, name: str, **fields: object) -> None:
        """Store a config entry."""
        self.put("/v1/config", {"Kind": f"service-{kind}", "Name": name, **fields})

    def bootstrap(self) -> str:
        """The printed bootstrap, with one name for all nodes."""
        words = [
            "envoy",
            "bootstrap",
            "--grpc-client",
            f"--xds=https://{NODES}:{self.xds}",
            f"--ca-file={self.ca}",
        ]
        printed = CliRunner(env={"RAFTREG_HTTP_TOKEN": SECRET}).invoke(raftreg, words)
        assert 0 == printed.exit_code, printed.stderr
        return printed.stdout


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """The cluster, of which no client may reject an update."""
    folder = tmp_path_factory.mktemp("grpc")
    with Cluster(folder, acl="deny", read_timeout="3s") as nodes:
        yield Mesh(nodes, folder)
        for node in nodes.nodes.values():
            assert " rejected the " not in node.log.read_text()


class Backend(grpc.GenericRpcHandler):
    """A server that responds with its port. Methods named ...Slow take a second."""

    def __init__(self, port: int, *, is_failing: bool = False) -> None:
        self.port, self.is_failing = port, is_failing

    def service(self, details):
        """Handle every method."""

        def handle(_, context):
            if self.is_failing:
                context.abort(grpc.StatusCode.UNAVAILABLE, "on purpose")
            time.sleep(1.0 if details.method.endswith("Slow") else 0.0)
            return str(self.port).encode()

        return grpc.unary_unary_rpc_method_handler(handle)


@pytest.fixture(scope="module")
def ports() -> Iterator[list[int]]:
    """Two servers that work, and one that fails every call."""
    found = free_ports(3)
    with ExitStack() as stack:
        for port in found:
            server = grpc.server(ThreadPoolExecutor(4), [Backend(port, is_failing=port == found[2])])
            server.add_insecure_port(f"127.0.0.1:{port}")
            server.start()
            stack.callback(server.stop, 0)
        yield found


class Client:
    """A running client, and the service that the current test calls."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self.process, self.log, self.service = process, log, ""

    def call(self, count: int, method: str = "/a.B/Put", *headers: str) -> Counter[str]:
        """The results of that many calls."""
        print(f"xds:///{self.service}", method, count, *headers, file=self.process.stdin, flush=True)
        results = self.process.stdout.readline().split()
        assert count == len(results), self.log.read_text()
        assert UNKNOWN not in results, self.log.read_text()
        return Counter(results)

    def reaches(self, *results: object, method: str = "/a.B/Put", within_s: float = 15.0) -> None:
        """Wait until calls have exactly these results."""
        wanted = set(map(str, results))
        wait_until(f"calls to {wanted}", lambda: wanted == set(self.call(30, method)), within_s)


def _java(mesh: Mesh) -> list[str]:
    """Java takes neither a CA nor a DNS server from the bootstrap."""
    store, hosts, home = mesh.folder / "trusted.p12", mesh.folder / "hosts", CLIENTS / "grpc-java"
    importing = ["-importcert", "-noprompt", "-file", mesh.ca, "-keystore", store, "-storepass", "secret"]
    subprocess.run(["keytool", *importing], check=True, capture_output=True)
    hosts.write_text("".join(f"{host} {NODES}\n" for host in HOSTS.values()))
    options = [f"-Djavax.net.ssl.trustStore={store}", "-Djavax.net.ssl.trustStorePassword=secret"]
    options += [f"-Djdk.net.hosts.file={hosts}", "-XX:TieredStopAtLevel=1"]
    return ["java", *options, "-cp", f"{home}:{home}/lib/*", "Client"]


@pytest.fixture(
    scope="module",
    params=["grpcio", *(pytest.param(name, marks=needs(name)) for name in ("grpc-go", "grpc-java"))],
)
def running(request: pytest.FixtureRequest, mesh: Mesh) -> Iterator[Client]:
    """A client in each language."""
    bootstrap = mesh.bootstrap()
    if request.param == "grpc-java":
        command = _java(mesh)
    else:
        python = [sys.executable, str(Path(__file__).with_name("grpc_clients") / "client.py")]
        command = python if request.param == "grpcio" else [str(CLIENTS / "grpc-go" / "client")]
        bootstrap = bootstrap.replace(NODES, f"dns://{HOSTS['n3']}:{mesh.dns}/{NODES}")
    log = mesh.folder / f"{request.param}.log"
    environ = {"PATH": os.environ["PATH"], "GRPC_XDS_BOOTSTRAP_CONFIG": bootstrap}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with log.open("w") as file, subprocess.Popen(command, env=environ, stderr=file, **pipes) as process:
        yield Client(process, log)
        process.kill()


@pytest.fixture
def client(running: Client) -> Iterator[Client]:
    """The client, with a new service to call."""
    running.service = f"s{time.monotonic_ns()}"
    logged = running.log.stat().st_size
    yield running
    sys.stderr.write(running.log.read_text()[logged:][-1000:])


def test_instances_join_and_leave(mesh: Mesh, client: Client, ports: list[int]) -> None:
    """The last one too. Instances that gRPC would reject do not affect the others."""
    first, second, _ = ports
    mesh.register(client.service, first)
    client.reaches(first, within_s=30)
    mesh.register(client.service, second)
    mesh.register(client.service, 1, Address="localhost")
    mesh.register(client.service, 70_000)
    client.reaches(first, second)
    for port in (1, 70_000, first):
        mesh.deregister(client.service, port)
    client.reaches(second)
    for _ in range(2):
        mesh.deregister(client.service, second)
        client.reaches(UNAVAILABLE)
        mesh.register(client.service, second)
        client.reaches(second)
    assert {str(second): 20} == client.call(20)


@pytest.mark.parametrize("policy", ["", "random", "least_request", "maglev"])
def test_weights_apply_under_every_policy(mesh: Mesh, client: Client, ports: list[int], policy: str) -> None:
    """Weights of 9 and 1 give about 90 and 10 per cent."""
    heavy, light, _ = ports
    hashed = {"HashPolicies": [{"Field": "header", "FieldValue": "x-user"}]} if policy == "maglev" else {}
    mesh.configure("resolver", client.service, LoadBalancer={"Policy": policy, **hashed})
    mesh.register(client.service, heavy, Weights={"Passing": 9, "Warning": 1})
    mesh.register(client.service, light)
    client.reaches(heavy, light)
    if hashed:
        assert 1 == len(client.call(30, "/a.B/Put", "x-user", "ada"))
    else:
        assert 0.9 == pytest.approx(client.call(400)[str(heavy)] / 400, abs=0.07)


def _versions(mesh: Mesh, name: str, ports: list[int]) -> dict[str, object]:
    for version, port in zip(("old", "new"), ports, strict=False):
        mesh.register(name, port, Meta={"version": version})
    return {version: {"Filter": f"Service.Meta.version == {version}"} for version in ("old", "new")}


def test_routes_and_splits(mesh: Mesh, client: Client, ports: list[int]) -> None:
    """By header, HTTP method and expression, with a timeout, and to a service that does not exist."""
    name, old, new = client.service, *map(str, ports[:2])
    mesh.configure("resolver", name, Subsets=_versions(mesh, name, ports), DefaultSubset="old")
    routes = [
        ({"Methods": ["get"]}, {"Service": "nobody"}),
        ({"QueryParam": [{"Name": "q", "Present": True}]}, {"Service": "nobody"}),
        ({"Header": [{"Name": "X-Id", "Regex": "[0-9a-f-]{36}"}]}, {"ServiceSubset": "new"}),
        ({"PathExact": "/a.B/Post", "Methods": ["post"]}, {"ServiceSubset": "new"}),
        ({"PathRegex": ".*Slow"}, {"RequestTimeout": "200ms"}),
        ({"PathPrefix": "/a.Nobody/"}, {"Service": "nobody"}),
    ]
    mesh.configure(
        "router", name, Routes=[{"Match": {"HTTP": http}, "Destination": to} for http, to in routes]
    )
    client.reaches(new, method="/a.B/Post")
    assert {old: 5} == client.call(5)
    assert {new: 5} == client.call(5, "/a.B/Put", "x-id", SECRET)
    assert {DEADLINE_EXCEEDED: 1} == client.call(1, "/a.B/PutSlow")
    assert {UNAVAILABLE: 1} == client.call(1, "/a.Nobody/Put")
    splits = [{"Weight": 80, "ServiceSubset": "old"}, {"Weight": 20, "ServiceSubset": "new"}]
    mesh.configure("splitter", name, Splits=splits)
    client.reaches(old, new)
    assert 0.2 == pytest.approx(client.call(400)[new] / 400, abs=0.09)


def test_reads_are_retried_by_default_and_other_methods_on_request(
    mesh: Mesh, client: Client, ports: list[int]
) -> None:
    name, good = client.service, str(ports[0])
    routes = [
        {"Match": {"HTTP": {"PathPrefix": "/a.Timed/"}}, "Destination": {"RequestTimeout": "5s"}},
        {"Match": {"HTTP": {"PathPrefix": "/a.Retried/"}}, "Destination": {"NumRetries": 2**32 - 1}},
        {
            "Match": {"HTTP": {"PathPrefix": "/A.ON/", "CaseInsensitive": True}},
            "Destination": {
                "RetryOn": ["5xx", "internal"],
                "NumRetries": 3,
                "RequestHeaders": {"Set": {"a": "b"}},
            },
        },
    ]
    mesh.configure("router", name, Routes=routes)
    for port in (ports[0], ports[2]):
        mesh.register(name, port)
    client.reaches(good, UNAVAILABLE)
    for method in ("/a.B/GetUser", "/a.Timed/ListUsers", "/a.Retried/Put", "/a.On/Put"):
        assert {good: 10} == client.call(10, method), method
    assert UNAVAILABLE in client.call(10, "/a.Timed/Put")


def test_fault_injection_and_failover(mesh: Mesh, client: Client, ports: list[int]) -> None:
    """A fault begins and ends. Another service takes over when the last instance leaves."""
    name, (own, backup, _) = client.service, ports
    mesh.register(name, own)
    mesh.register(f"{name}-backup", backup)
    mesh.configure("resolver", name, Failover={"*": {"Service": f"{name}-backup"}})
    client.reaches(own)
    runner = CliRunner(env={"RAFTREG_HTTP_TOKEN": SECRET, "RAFTREG_HTTP_ADDR": str(mesh.nodes["n1"].http)})
    assert 0 == runner.invoke(raftreg, ["fault", "set", name, "--abort", "503", "--for", "1m"]).exit_code
    client.reaches(UNAVAILABLE)
    assert 0 == runner.invoke(raftreg, ["fault", "clear", name]).exit_code
    client.reaches(own)
    mesh.deregister(name, own)
    client.reaches(backup)


def test_no_call_fails_while_subsets_and_splits_change(mesh: Mesh, client: Client, ports: list[int]) -> None:
    """Updates are make-before-break."""
    _versions(mesh, client.service, ports)
    client.reaches(*ports[:2])
    with steady_traffic(lambda: client.call(20)) as batches:

        def arrives(version: int) -> None:
            wait_until("the split", lambda: batches[-1:] == [{str(ports[version]): 20}], 15)

        change_subsets(mesh.configure, client.service, arrives)
    assert set(map(str, ports[:2])) == set(sum(batches, Counter()))


def _followed_by(mesh: Mesh, client: Client) -> str:
    """The node to which most of the client's xDS connections go."""
    process = Path(f"/proc/{client.process.pid}")
    sockets = {os.path.realpath(one).rpartition("[")[2][:-1] for one in (process / "fd").iterdir()}
    rows = [
        line.split()
        for table in ("tcp", "tcp6")
        for line in (process / "net" / table).read_text().splitlines()
    ]
    peers = [row[2][-13:] for row in rows if row[9] in sockets and row[3] == "01"]
    return max(HOSTS, key=lambda name: peers.count(f"{10 + int(name[1]):02X}00007F:{mesh.xds:04X}"))


def test_a_client_leaves_a_node_that_is_killed(mesh: Mesh, client: Client, ports: list[int]) -> None:
    """One host name resolves to all nodes."""
    first, second, _ = ports
    mesh.register(client.service, first)
    client.reaches(first)
    node = _followed_by(mesh, client)
    mesh.nodes[node].kill()
    wait_until(
        "a leader", lambda: mesh.nodes.running()[-1].get("/v1/kv/a", X_Consul_Token=SECRET).status == 404
    )
    mesh.register(client.service, second)
    mesh.deregister(client.service, first)
    client.reaches(second)
    assert {str(second): 20} == client.call(20)
    mesh.nodes.start(node)
