"""A cluster with mutual TLS and default-deny ACLs, Envoy sidecars with an identity, and programs behind them."""

import http.client
import json
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from click.testing import CliRunner

from raftreg.cli.root import raftreg
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.interop.installed import ENVOY

MANAGEMENT = "aaaaaaaa-2222-3333-4444-555555555555"


class MeshCluster:
    """`xds` has the options that select ADS, and is empty for REST."""

    def __init__(self, nodes: Cluster, folder: Path, *, by_ads: bool, leaf_ttl: str = "1h") -> None:
        self.nodes, self.folder = nodes, folder
        places = [f"127.0.0.1:{port}" for port in free_ports(len(nodes.nodes))]
        for node, place in zip(nodes.nodes.values(), places, strict=True):
            node.arguments += ["--xds", place]
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT
        nodes.start()
        self.http = ",".join(f"127.0.0.1:{node.http}" for node in nodes.nodes.values())
        self.xds = ["--xds", ",".join(places)] if by_ads else []
        body = json.dumps({"Provider": "consul", "Config": {"LeafCertTTL": leaf_ttl}}).encode()
        wait_until("the mesh", lambda: self.send("PUT", "/v1/connect/ca/configuration", body).status == 200)
        self.domain = self.get("/v1/connect/ca/roots")["TrustDomain"]
        self.token = cache(self._token)

    def send(self, method, path, body=None):
        return request(self.nodes.running()[-1].http, method, path, body, X_Consul_Token=MANAGEMENT)

    def get(self, path):
        return self.send("GET", path).json()

    def put(self, path, body=None):
        reply = self.send("PUT", path, json.dumps(body or {}).encode())
        assert 200 == reply.status, reply.text
        return reply

    def _token(self, service):
        return self.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": service}]}).json()["SecretID"]

    def environ(self, service):
        return {"RAFTREG_HTTP_ADDR": self.http, "RAFTREG_HTTP_TOKEN": self.token(service)}

    def id_of(self, service):
        return f"spiffe://{self.domain}/ns/default/dc/dc1/svc/{service}"

    def configure(self, kind, name, **fields):
        self.put("/v1/config", {"Kind": f"service-{kind}", "Name": name, **fields})

    def intentions(self, destination, actions):
        sources = [{"Name": name, "Action": action} for name, action in actions.items()]
        self.configure("intentions", destination, Sources=sources)

    def register(self, name, port, sidecar_port=0, **more):
        """Register an instance with the ID NAME-PORT."""
        service = {"Name": name, "ID": f"{name}-{port}", "Address": "127.0.0.1", "Port": port, **more}
        if sidecar_port:
            check = {"TTL": "1h", "Status": "passing"}
            service["Connect"] = {"SidecarService": {"Port": sidecar_port, "Check": check}}
        self.put("/v1/agent/service/register", service)

    def bootstrap(self, service, *words):
        words = ["envoy", "bootstrap", "--service", service, *self.xds, *words]
        printed = CliRunner(env=self.environ(service)).invoke(raftreg, words)
        assert 0 == printed.exit_code, printed.stderr
        return printed.stdout

    @contextmanager
    def sidecar(self, service, app=0) -> Iterator["Sidecar"]:
        """Run Envoy with only the generated bootstrap. It must not reject an update."""
        found = Sidecar(*free_ports(3), self.folder)
        words = ["--listen", str(found.listen), "--admin", str(found.admin)]
        words += ["--inbound", f"127.0.0.1:{found.inbound}", "--app", str(app)] if app else []
        command = [ENVOY, "--config-yaml", self.bootstrap(service, *words), "--disable-hot-restart"]
        command += ["--concurrency", "1", "--file-flush-interval-msec", "50"]
        with running(command, found.log, self.environ(service)):
            wait_until("Envoy", found.is_ready, 60)
            yield found
            assert 0 == found.stat("update_rejected"), found.log.read_text()


@contextmanager
def running(command, log: Path, environ, **options) -> Iterator[subprocess.Popen]:
    with log.open("w") as file:
        process = subprocess.Popen(command, **{"stdout": file, "stderr": file, "env": environ, **options})
    with process:
        try:
            yield process
        except BaseException:
            print(log.read_text()[-2000:])
            raise
        finally:
            process.terminate()


class Sidecar:
    def __init__(self, listen, inbound, admin, folder) -> None:
        self.listen, self.inbound, self.admin, self.log = (
            listen,
            inbound,
            admin,
            folder / f"envoy-{listen}.log",
        )

    def is_ready(self):
        with suppress(OSError):
            return request(self.admin, "GET", "/ready").status == 200 and self.get("nobody")[0] == 404
        return False

    def stat(self, pattern):
        """Return the sum of the matching statistics."""
        text = request(self.admin, "GET", f"/stats?filter={pattern}").text
        return sum(int(line.rpartition(" ")[2]) for line in text.splitlines())

    def get(self, host, **headers):
        reply = request(self.listen, "GET", "/", Host=host, **headers)
        return reply.status, reply.text

    def many(self, host, count=10) -> Counter:
        """Send POST requests, which Envoy does not repeat once they have reached a server."""
        found = Counter()
        with closing(http.client.HTTPConnection("127.0.0.1", self.listen, timeout=30)) as connection:
            for _ in range(count):
                connection.request("POST", "/", headers={"Host": host})
                response = connection.getresponse()
                found[response.status, response.read().decode()] += 1
        return found


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 65536

    def do_GET(self):
        self.server.requests += 1
        self.server.headers = self.headers
        if self.headers["Upgrade"]:
            self.wfile.write(b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n")
            self.wfile.flush()
            self.wfile.write(self.rfile.readline().upper())
            self.close_connection = True
            return
        certificates = ",".join(self.headers.get_all("x-forwarded-client-cert", ()))
        callers = [part.partition(";")[0].partition(",")[0] for part in certificates.split("URI=")[1:]]
        body = " ".join([str(self.server.port), *callers]).encode()
        self.send_response(int(self.headers["X-Status"] or 200))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass


@contextmanager
def program() -> Iterator[ThreadingHTTPServer]:
    """A server that responds with its port and the caller's ID, and counts its requests."""
    with ThreadingHTTPServer(("127.0.0.1", *free_ports(1)), _Handler) as server:
        server.port, server.requests = server.server_address[1], 0
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
