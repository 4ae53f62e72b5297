"""Envoy 1.40.2 with the generated bootstrap (REST and gRPC xDS), and proxyless gRPC clients."""

import http.client
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Self

import pytest
from click.testing import CliRunner

from raftreg.cli.root import raftreg
from tests.certificates import Authority
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.interop.installed import ENVOY, needs
from tests.interop.rollouts import change_subsets, steady_traffic

# Counts of failed checks, reads while an instance dies and canary requests, and the tolerance of the canary's share.
IS_FULL = os.environ.get("RAFTREG_ENVOY") == "full"
FAILURES, READS, SPLIT, ERROR = (50, 10_000, 2_000, 0.025) if IS_FULL else (3, 2_000, 600, 0.05)
SECRET = "aaaaaaaa-2222-3333-4444-555555555555"
pytestmark = [needs("envoy"), pytest.mark.timeout(240)]

BACKEND = """
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Port(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 65536  # one write for head and body, else each answer waits 40 ms for an ACK
    def do_GET(self):
        body = sys.argv[1].encode()
        self.send_response(200)
        self.send_header("X-Seen", ",".join(self.headers.get_all("X-Edit", ())))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass

class Server(ThreadingHTTPServer):
    request_queue_size = 128

Server(("127.0.0.1", int(sys.argv[1])), Port).serve_forever()
"""


class Sidecar:
    """An Envoy between this test and the services."""

    def __init__(self, listen: int, admin: int) -> None:
        self.listen, self.admin = listen, admin

    def get(self, host: str, connection: http.client.HTTPConnection | None = None) -> tuple[int, str]:
        """Status and body of a request for a service."""
        own = connection or http.client.HTTPConnection("127.0.0.1", self.listen, timeout=10)
        own.request("GET", "/", headers={"Host": host})
        answer = own.getresponse()
        text = answer.read().decode()
        if connection is None:
            own.close()
        return answer.status, text

    def many(self, host: str, count: int) -> Counter[tuple[int, str]]:
        """Return the responses to that many requests on one connection."""
        connection = http.client.HTTPConnection("127.0.0.1", self.listen, timeout=10)
        found = Counter(self.get(host, connection) for _ in range(count))
        connection.close()
        return found

    def reaches(self, host, ports):
        """Return whether ten requests all succeed, and reach each of these instances."""
        return {(200, str(port)) for port in ports} == set(self.many(host, 10))

    def rejected(self) -> int:
        """Return how many xDS updates Envoy has rejected."""
        text = request(self.admin, "GET", "/stats?filter=update_rejected").text
        assert "update_rejected" in text
        return sum(int(line.rpartition(" ")[2]) for line in text.splitlines())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[str]]]:
    """Three nodes, and where they serve xDS by gRPC."""
    with Cluster(tmp_path_factory.mktemp("mesh")) as nodes:
        places = [f"127.0.0.1:{port}" for port in free_ports(3)]
        for node, place in zip(nodes.nodes.values(), places, strict=True):
            node.arguments += ["--xds", place]
        nodes.start()
        yield nodes, places


@contextmanager
def running_envoy(folder: Path, *words: str, is_old: bool = False) -> Iterator[Sidecar]:
    """Run Envoy with only the generated bootstrap, or with that of release 0.1 if `is_old`."""
    listen, admin = free_ports(2)
    addresses = ["--listen", str(listen), "--admin", str(admin)]
    printed = CliRunner().invoke(raftreg, ["envoy", "bootstrap", *addresses, *words])
    assert 0 == printed.exit_code, printed.stderr
    log, bootstrap = folder / "envoy.log", json.loads(printed.stdout)
    if is_old:
        del bootstrap["layered_runtime"]
    with log.open("w") as file:
        process = subprocess.Popen(
            [ENVOY, "--config-yaml", json.dumps(bootstrap), "--use-dynamic-base-id", "--concurrency", "1"],
            stdout=file,
            stderr=file,
            env={},
        )
    try:
        found = Sidecar(listen, admin)
        wait_until("Envoy listens", lambda: _answers(found), 20)
        yield found
        assert 0 == found.rejected(), log.read_text()
    finally:
        process.terminate()
        process.wait(30)


@pytest.fixture(scope="module", params=["rest", "grpc"])
def sidecar(
    request: pytest.FixtureRequest,
    cluster: tuple[Cluster, list[str]],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Sidecar]:
    """An Envoy that follows all nodes, in each of the two ways."""
    nodes, places = cluster
    words = ["--http-addr", ",".join(f"127.0.0.1:{node.http}" for node in nodes.nodes.values())]
    if request.param == "grpc":
        words += ["--xds", ",".join(places)]
    with running_envoy(tmp_path_factory.mktemp("envoy"), *words) as found:
        yield found


def _answers(sidecar: Sidecar) -> bool:
    try:
        return sidecar.get("nobody")[0] == 404
    except OSError:
        return False


@pytest.fixture
def backends() -> Iterator[dict[int, subprocess.Popen[bytes]]]:
    """Two servers, by port, that respond with their port."""
    started = {port: subprocess.Popen([sys.executable, "-c", BACKEND, str(port)]) for port in free_ports(2)}
    try:
        for port in started:
            wait_until("a server", lambda port=port: _listens(port), 20)
        yield started
    finally:
        for process in started.values():
            process.kill()
            process.wait()


def _listens(port: int) -> bool:
    try:
        return request(port, "GET", "/").status == 200
    except OSError:
        return False


def _register(nodes: Cluster, name: str, port: int, **more: object) -> None:
    service = {"Name": name, "ID": f"{name}-{port}", "Address": "127.0.0.1", "Port": port, **more}
    assert 200 == nodes["n1"].put("/v1/agent/service/register", json.dumps(service).encode()).status


def test_requests_follow_the_health_of_instances(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    """A new service is reached within a second, and a failed instance gets nothing half a second later."""
    nodes, name = cluster[0], f"web-{sidecar.listen}"
    first, second = backends
    for port in backends:
        _register(nodes, name, port, Check={"TTL": "10m", "Status": "passing"})
    wait_until("the new service", lambda: sidecar.get(name)[0] == 200, 1.0)
    wait_until("both instances", lambda: sidecar.reaches(name, backends), 1.0)
    for _ in range(FAILURES):
        nodes["n2"].put(f"/v1/agent/check/fail/service:{name}-{first}")
        time.sleep(0.5)
        assert {(200, str(second))} == set(sidecar.many(name, 20))
        nodes["n3"].put(f"/v1/agent/check/pass/service:{name}-{first}")
        wait_until("both instances", lambda: sidecar.reaches(name, backends), 1.0)


def test_headers_are_changed_and_failover_targets_take_over(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    """Routes and splits both change headers. A percent sign that begins no known variable is text."""
    name = f"edit-{sidecar.listen}"
    _register(cluster[0], f"{name}-b", next(iter(backends)))
    request_headers = {"Add": {"x-edit": "5% %PROTOCOL% %ENVIRONMENT(A)%"}, "Remove": ["x-edit"]}
    to = {"RequestHeaders": request_headers, "RetryOn": ["5xx"], "IdleTimeout": "5s"}
    for kind, fields in {
        "resolver": {"Failover": {"*": {"Targets": [{"Service": "nobody"}, {"Service": f"{name}-b"}]}}},
        "splitter": {"Splits": [{"Weight": 100, "ResponseHeaders": {"Set": {"x-by": "split"}}}]},
        "router": {
            "Routes": [{"Match": {"HTTP": {"PathPrefix": "/a", "CaseInsensitive": True}}, "Destination": to}]
        },
    }.items():
        entry = json.dumps({"Kind": f"service-{kind}", "Name": name, **fields})
        assert 200 == cluster[0]["n1"].put("/v1/config", entry.encode()).status

    def seen() -> tuple[str | None, ...]:
        with closing(http.client.HTTPConnection("127.0.0.1", sidecar.listen, timeout=10)) as connection:
            connection.request("GET", "/A", headers={"Host": name, "X-Edit": "old"})
            return tuple(map(connection.getresponse().getheader, ("x-seen", "x-by")))

    wait_until("the changed headers", lambda: seen() == ("5% HTTP/1.1 %ENVIRONMENT(A)%", "split"), 10)


def test_no_read_fails_when_an_instance_is_killed(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    """Envoy retries at another instance, whether or not the registry has noticed."""
    name = f"kill-{sidecar.listen}"
    for port in backends:
        _register(cluster[0], name, port)
    wait_until("both instances", lambda: sidecar.reaches(name, backends), 5.0)
    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(sidecar.many, name, READS // 4) for _ in range(4)]
        time.sleep(0.2)
        next(iter(backends.values())).kill()
        answers = sum((one.result() for one in running), Counter())
    assert {200} == {status for status, _ in answers}, answers


def test_splitter_sends_its_share_to_the_canary(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    nodes, name = cluster[0], f"split-{sidecar.listen}"
    subsets = {}
    for version, port in zip(("old", "new"), backends, strict=True):
        _register(nodes, name, port, Meta={"version": version})
        subsets[version] = {"Filter": f"Service.Meta.version == {version}"}
    splits = [{"Weight": 90, "ServiceSubset": "old"}, {"Weight": 10, "ServiceSubset": "new"}]
    for entry in (
        {"Kind": "service-resolver", "Name": name, "Subsets": subsets},
        {"Kind": "service-splitter", "Name": name, "Splits": splits},
    ):
        assert 200 == nodes["n1"].put("/v1/config", json.dumps(entry).encode()).status
    time.sleep(2.0)  # Until then requests go to both alike.
    new = sidecar.many(name, SPLIT)[200, str(list(backends)[1])]
    assert 0.1 == pytest.approx(new / SPLIT, abs=ERROR)


def _configure(nodes: Cluster, kind: str, name: str, **fields: object) -> None:
    entry = {"Kind": f"service-{kind}", "Name": name, **fields}
    reply = nodes["n1"].put("/v1/config", json.dumps(entry).encode())
    assert 200 == reply.status, reply.text


def test_no_request_fails_while_subsets_and_splits_change(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    """Updates are make-before-break."""
    nodes, name = cluster[0], f"rollout-{sidecar.listen}"
    answers = [(200, str(port)) for port in backends]
    for version, port in zip(("old", "new"), backends, strict=True):
        _register(nodes, name, port, Meta={"version": version})
    wait_until("both instances", lambda: set(answers) == set(sidecar.many(name, 10)), 10.0)
    with steady_traffic(lambda: sidecar.many(name, 20)) as batches:

        def arrives(version: int) -> None:
            wait_until("the split", lambda: batches[-1:] == [{answers[version]: 20}], 15)

        change_subsets(partial(_configure, nodes), name, arrives)
    assert set(answers) == set(sum(batches, Counter()))


def test_a_sidecar_with_an_old_bootstrap_works_and_is_safe(
    cluster: tuple[Cluster, list[str]], backends: dict[int, subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    """It accepts large expressions, and a service named like its cluster for the registry is just a service."""
    nodes, port = cluster[0], next(iter(backends))
    route = {"Match": {"HTTP": {"PathRegex": "/([0-9a-f-]{36}){0,3}"}}, "Destination": {"Service": "xds"}}
    _configure(nodes, "router", "orders", Routes=[route])
    _register(nodes, "xds", port, Address="localhost")
    _register(nodes, "broken", 70_000)
    with running_envoy(tmp_path, "--http-addr", str(nodes["n1"].http), is_old=True) as sidecar:
        assert (200, str(port)) == sidecar.get("orders") == sidecar.get("xds")


def test_fault_starts_at_once_and_expires_without_its_node(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    nodes, name = cluster[0], f"frail-{sidecar.listen}"
    _register(nodes, name, next(iter(backends)))
    wait_until("the service", lambda: sidecar.get(name)[0] == 200, 5.0)
    words = ["fault", "set", name, "--abort", "418", "--for", "2s"]
    began = time.monotonic()
    result = CliRunner().invoke(raftreg, [*words, "--http-addr", f"127.0.0.1:{nodes['n2'].http}"])
    assert 0 == result.exit_code, result.stderr
    wait_until("the fault", lambda: sidecar.get(name)[0] == 418, 1.0)
    nodes["n2"].kill()
    wait_until("its end", lambda: sidecar.get(name)[0] == 200, 4.0)
    assert 1.8 < time.monotonic() - began
    nodes.start("n2")


def test_envoy_survives_the_loss_of_each_node(
    cluster: tuple[Cluster, list[str]], sidecar: Sidecar, backends: dict[int, subprocess.Popen[bytes]]
) -> None:
    """The fault injection test covers n2."""
    nodes = cluster[0]
    for node in ("n1", "n3"):
        nodes[node].kill()
        nodes.leader()
        name, alive = f"{node}-{sidecar.listen}", nodes.running()[0]
        service = {"Name": name, "Address": "127.0.0.1", "Port": next(iter(backends))}
        assert 200 == alive.put("/v1/agent/service/register", json.dumps(service).encode()).status
        wait_until("the new service", lambda name=name: sidecar.get(name)[0] == 200, 5.0)
        nodes.start(node)


GREETER = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
import grpc

def greet(request, context):
    return sys.argv[1].encode()

server = grpc.server(ThreadPoolExecutor(4))
method = grpc.unary_unary_rpc_method_handler(greet)
server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("hello.Greeter", {"GetGreeting": method}),))
server.add_insecure_port("127.0.0.1:" + sys.argv[1])
server.start()
server.wait_for_termination()
"""
CALLER = """
import sys
import grpc

call = grpc.insecure_channel("xds:///" + sys.argv[1]).unary_unary("/hello.Greeter/GetGreeting")
for line in sys.stdin:
    try:
        print(" ".join(call(b"", timeout=10, wait_for_ready=True).decode() for _ in range(int(line))), flush=True)
    except grpc.RpcError as error:
        print("failed", error.code(), error.details().replace("\\n", " "), flush=True)
"""


class Caller:
    """A program that calls a service by xds:///."""

    def __init__(self, name: str, places: list[str], folder: Path, *options: str) -> None:
        words = ["envoy", "bootstrap", "--grpc-client", "--xds", ",".join(places), *options]
        environ = {"GRPC_XDS_BOOTSTRAP_CONFIG": CliRunner().invoke(raftreg, words).stdout}
        with (folder / "caller.log").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", CALLER, name],
                env=environ,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def call(self, count: int) -> list[str]:
        """Return the responses to that many calls."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{count}\n")
        self.process.stdin.flush()
        return self.process.stdout.readline().split()


def test_grpc_clients_find_servers_without_a_proxy(
    cluster: tuple[Cluster, list[str]], tmp_path: Path
) -> None:
    """Servers join and leave within half a second, faults take effect, and no read fails when a server is killed."""
    nodes, places = cluster
    ports = free_ports(2)
    servers = [subprocess.Popen([sys.executable, "-c", GREETER, str(port)]) for port in ports]
    caller = Caller("greeter", places, tmp_path)
    try:
        _register(nodes, "greeter", ports[0])
        assert [str(ports[0])] * 3 == caller.call(3)
        _register(nodes, "greeter", ports[1])
        wait_until("both servers", lambda: set(map(str, ports)) == set(caller.call(10)), 0.5)
        words = ["fault", "set", "greeter", "--abort", "503", "--for", "1s"]
        assert 0 == CliRunner().invoke(raftreg, [*words, "--http-addr", str(nodes["n1"].http)]).exit_code
        wait_until("the fault", lambda: "failed" in caller.call(1), 1.0)
        wait_until("its end", lambda: "failed" not in caller.call(1), 2.0)
        nodes["n2"].put(f"/v1/agent/service/deregister/greeter-{ports[0]}")
        time.sleep(0.5)
        assert {str(ports[1])} == set(caller.call(20))
        _register(nodes, "greeter", ports[0])
        wait_until("both servers", lambda: set(map(str, ports)) == set(caller.call(10)), 0.5)
        servers[0].kill()
        assert {str(ports[1])} >= set(caller.call(200)) - {str(ports[0])}
    finally:
        for process in (*servers, caller.process):
            process.kill()
            process.communicate()


def test_xds_works_with_acls_and_tls(tmp_path: Path, backends: dict[int, subprocess.Popen[bytes]]) -> None:
    authority, (http, https, xds, greeter) = Authority(tmp_path), free_ports(4)
    files, token = authority.issue("n1"), tmp_path / "token"
    token.write_text(SECRET)
    token.chmod(0o600)
    ports = {"http": http, "https": https, "xds": xds}
    words = [word for name, port in ports.items() for word in (f"--{name}", f"127.0.0.1:{port}")]
    words += ["--tls-cert-file", str(files.certificate), "--tls-key-file", str(files.key), "--dns", "off"]
    words += ["--acl", "deny", "--acl-management-token-file", str(token)]
    place = f"https://127.0.0.1:{xds}"
    options = ["--ca-file", str(authority.files.certificate), "--token-file", str(token)]

    def register(name: str, port: int) -> bool:
        service = json.dumps({"Name": name, "Address": "127.0.0.1", "Port": port}).encode()
        try:
            answer = request(http, "PUT", "/v1/agent/service/register", service, X_Consul_Token=SECRET)
        except OSError:
            return False
        return answer.status == 200

    with ExitStack() as stack:
        for command in (["-m", "raftreg", "dev", *words], ["-c", GREETER, str(greeter)]):
            process = subprocess.Popen([sys.executable, *command])
            stack.callback(process.wait, 30)
            stack.callback(process.terminate)
        wait_until("the node", lambda: register("web", next(iter(backends))), 20)
        assert register("greeter", greeter)
        sidecar = stack.enter_context(running_envoy(tmp_path, "--xds", place, *options))
        wait_until("the service", lambda: sidecar.get("web")[0] == 200, 5.0)
        caller = stack.enter_context(Caller("greeter", [place], tmp_path, *options))
        assert [str(greeter)] == caller.call(1)
