"""Eureka's clients against three nodes with default deny, beside a client of Consul's API.

With --rewrite, their requests are saved in tests/eureka/recorded for the quick tests.
"""

import json
import os
import signal
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path

import pytest

from tests.docs.pages import blocks
from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.eureka.harness import instance
from tests.failures import safety_check
from tests.interop.installed import CLIENTS, PROMETHEUS, ROOT, needs, python_of
from tests.interop.test_spring import JAVA, START_S

pytestmark = [pytest.mark.slow_client, pytest.mark.timeout(900)]

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
HERE = Path(__file__).parent
YEARS = [pytest.param(year, marks=needs(f"eureka-{year}")) for year in ("2025", "2026")]
SCRIPTS = [pytest.param(name, marks=needs(f"eureka-{name}")) for name in ("python", "js")]
RECORDED_HEADERS = ("Accept", "Accept-Encoding", "Content-Type")


class Relay(BaseHTTPRequestHandler):
    """Sends each request to the next running node, and records it."""

    def relay(self):
        site, body = self.server.site, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        for _ in site.cluster.nodes:
            with suppress(ConnectionError):
                reply = next(site.turns).request(self.command, self.path, body, **self.headers)
                break
        headers = {name: self.headers[name] for name in RECORDED_HEADERS if name in self.headers}
        site.requests.append([self.command, self.path, headers, body.decode(), reply.status])
        self.send_response(reply.status)
        for name in reply.headers.keys() & {"content-type", "content-encoding", "content-length"}:
            self.send_header(name, reply.headers[name])
        self.end_headers()
        self.wfile.write(reply.body)

    do_GET = do_PUT = do_POST = do_DELETE = relay

    def log_message(self, *arguments):
        pass


class Site:
    """The cluster, the relay in front of it, and a token with the policy from the guide."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.requests = folder, stack, []
        self.cluster = stack.enter_context(Cluster(folder, acl="deny"))
        for node in self.cluster.nodes.values():
            node.environ = {"RAFTREG_ACL_MANAGEMENT_TOKEN": MANAGEMENT, "RAFTREG_CLUSTER_KEY": "k" * 43 + "="}
            node.arguments += ["--log-level=debug", f"--audit-file={folder / node.name}.audit.log"]
        self.cluster.start()
        self.turns = cycle(self.cluster.nodes.values())
        self.relay = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Relay))
        self.relay.site = self
        threading.Thread(target=self.relay.serve_forever).start()
        stack.callback(self.relay.shutdown)
        rules = next(block.code for block in blocks("docs/from-eureka.md") if block.language == "hcl")
        rules += "".join(f'service "{name}" {{ policy = "write" }}' for name in ("py-shop", "js-shop"))
        self.api("PUT", "/v1/acl/policy", {"Name": "shop", "Rules": rules})
        self.token = self.api("PUT", "/v1/acl/token", {"Policies": [{"Name": "shop"}]})["SecretID"]

    def api(self, method, path, body=None):
        """Send a request with the management token, until it succeeds."""

        def attempt():
            data = None if body is None else json.dumps(body).encode()
            reply = self.cluster.running()[0].request(method, path, data, X_Consul_Token=MANAGEMENT)
            return reply if reply.status < 300 else None

        return json.loads(wait_until(f"{method} {path}", attempt).body or "null")

    def url(self, port=0, *, has_token=True):
        """Return the URL for a client, by default that of the relay."""
        user = f"eureka:{self.token}@" if has_token else ""
        return f"http://{user}127.0.0.1:{port or self.relay.server_port}/eureka/"

    def run(self, name, command, **options):
        log = self.stack.enter_context((self.folder / f"{name}.out").open("ab"))
        # The kernel would send SIGHUP to a frozen client if the test's process group became an orphan.
        process = subprocess.Popen(
            command, start_new_session=True, **{"stdout": log, "stderr": log} | options
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def register(self, port, address="127.0.0.1"):
        """Register the service `pay` through Consul's API, with metadata that XML cannot carry."""
        meta = {"1st": "x", "note": "a\x01<b"}
        self.api(
            "PUT",
            "/v1/agent/service/register",
            {"Name": "Pay", "Address": address, "Port": port, "Meta": meta},
        )

    def seen(self, name, query="?passing"):
        """Return the instances that clients of Consul's API see."""
        rows = self.api("GET", f"/v1/health/service/{name}{query}")
        return sorted(f"{row['Service']['Address']}:{row['Service']['Port']}" for row in rows)

    def kill_leader(self):
        name = wait_until("a leader", lambda: self.api("GET", "/v1/raftreg/status")["Leader"] or None)
        self.cluster[name].kill()

    def wait_for_fetches(self, count):
        """Wait for that many fetches through the relay, and return their paths."""
        start = len(self.requests)

        def paths():
            return [path for method, path, *_ in self.requests[start:] if method == "GET"]

        wait_until("fetches", lambda: len(paths()) >= count)
        return set(paths())

    def save(self, name, config):
        """Keep each request that differs from the previous one with its method, unless its status is an outage's."""
        if config.getoption("--rewrite"):
            kept, last = [], {}
            for one in self.requests:
                if one[-1] < 500 and last.get(one[0]) != one:
                    last[one[0]] = one
                    kept.append(one)
            text = "".join(json.dumps(one) + "\n" for one in kept)
            (ROOT / "tests/eureka/recorded" / f"{name}.jsonl").write_text(text)


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        yield site
    logs = [path.read_text() for path in tmp_path.glob("*.log")]
    assert 6 == len(logs)
    assert not any(site.token in text or "Traceback" in text for text in logs)


class Shop:
    """The Spring application in eureka_app."""

    def __init__(self, site, year, name, zone):
        (self.port,) = free_ports(1)
        self.address, self.log = f"127.0.0.1:{self.port}", site.folder / f"{name}.out"
        timeout = "rest-template-timeout" if year == "2025" else "timeout"
        options = {
            "server.address": "127.0.0.1",
            "server.port": self.port,
            "spring.application.name": "Shop-Api",
            "spring.cloud.loadbalancer.cache.enabled": "false",
            "management.endpoints.web.exposure.include": "serviceregistry",
            "eureka.instance.hostname": "127.0.0.1",
            "eureka.instance.ip-address": "127.0.0.1",
            "eureka.instance.instance-id": f"my host:{name}+1",
            "eureka.instance.lease-renewal-interval-in-seconds": 1,
            "eureka.instance.lease-expiration-duration-in-seconds": 8,
            "eureka.client.service-url.defaultZone": zone,
            "eureka.client.registry-fetch-interval-seconds": 1,
            "eureka.client.initial-instance-info-replication-interval-seconds": 1,
            "eureka.client.instance-info-replication-interval-seconds": 1,
            f"eureka.client.{timeout}.socket-timeout": 3000,
        }
        jar = CLIENTS / f"eureka-{year}/app/shop.jar"
        self.process = site.run(
            name, [*JAVA, "-jar", jar, *(f"--{key}={value}" for key, value in options.items())]
        )

    def get(self, path):
        """Return the text of a successful response, else None."""
        assert self.process.poll() is None, self.log.read_text()
        with suppress(OSError):
            reply = request(self.port, "GET", path)
            return reply.text if reply.status == 200 else None

    def wait_for(self, name, *addresses, timeout_s=60):
        expected = sorted(f"http://{address}" for address in addresses)
        wait_until(
            f"{name} is at {expected}",
            lambda: json.loads(self.get(f"/instances/{name}") or "null") == expected,
            timeout_s,
        )

    def override(self, status):
        body = json.dumps({"status": status}).encode()
        reply = request(self.port, "POST", "/actuator/serviceregistry", body, Content_Type="application/json")
        assert reply.status in (200, 204)


@pytest.mark.parametrize("year", YEARS)
def test_spring_cloud_netflix(year, site, pytestconfig):
    """Alpha knows all three nodes. Beta reaches another one with each request."""
    alpha = Shop(site, year, "alpha", ",".join(site.url(node.http) for node in site.cluster.running()))
    beta = Shop(site, year, "beta", site.url())

    def wait_for(observer, *shops, timeout_s=60):
        addresses = sorted(shop.address for shop in shops)
        observer.wait_for("shop-api", *addresses, timeout_s=timeout_s)
        assert addresses == site.seen("shop-api")

    site.register(alpha.port)
    for one in (alpha, beta):
        wait_for(one, alpha, beta, timeout_s=START_S)
        one.wait_for("pay", alpha.address)
        assert str(alpha.port) == one.get("/call/pay")

    center = {"@class": "com.example.Cloud", "name": "Amazon", "metadata": {"availability-zone": "a"}}
    for address in ("127.0.0.2", "127.0.0.3"):
        site.api("POST", "/eureka/apps/ODD", instance("odd", address=address, dataCenterInfo=center, Tags=[]))
        beta.wait_for("odd", f"{address}:6001")

    for change, out, back in (
        (lambda status: beta.get(f"/health/{status}"), "DOWN", "UP"),
        (beta.override, "OUT_OF_SERVICE", "CANCEL_OVERRIDE"),
    ):
        change(out)
        wait_for(alpha, alpha)
        assert out == json.loads(beta.get("/actuator/serviceregistry"))["status"]
        change(back)
        wait_for(alpha, alpha, beta)

    alpha.process.send_signal(signal.SIGSTOP)
    wait_for(beta, beta)
    reasons = [
        reason
        for one in site.api("GET", "/v1/raftreg/explain/shop-api")["Instances"]
        for reason in one["Reasons"]
    ]
    assert ["missed-lease"] == [reason["Cause"] for reason in reasons]
    alpha.process.send_signal(signal.SIGCONT)
    for one in (beta, alpha):
        wait_for(one, alpha, beta)
    assert {"/eureka/apps/delta"} == site.wait_for_fetches(6)

    site.kill_leader()
    end, ports = time.monotonic() + 20, set()  # longer than the lease
    while time.monotonic() < end:
        ports |= {one.get("/call/shop-api") for one in (alpha, beta)}
        time.sleep(0.1)
    assert {str(alpha.port), str(beta.port)} == ports
    wait_for(alpha, alpha, beta)

    beta.process.terminate()
    beta.process.wait(120)
    assert [alpha.address] == site.seen("shop-api", "")
    wait_for(alpha, alpha)
    site.save(f"spring-{year}", pytestconfig)


@pytest.mark.parametrize("year", YEARS)
def test_spring_without_a_token_neither_registers_nor_sees_a_service(year, site):
    site.register(6001)
    shop = Shop(site, year, "alpha", site.url(has_token=False))
    with safety_check():
        wait_until(
            "a rejection", lambda: any(one[0] == "POST" and one[-1] == 403 for one in site.requests), START_S
        )
    site.wait_for_fetches(2)
    shop.wait_for("pay")
    assert [] == site.seen("shop-api", "")


class Script:
    """eureka_client.py or eureka_client.js."""

    def __init__(self, site, language, address, *, has_token=True):
        program = [python_of("eureka-python"), HERE / "eureka_client.py"]
        self.process = site.run(
            language,
            [
                *(program if language == "python" else ["node", HERE / "eureka_client.js"]),
                site.url(has_token=has_token),
                address,
            ],
            env={"PATH": os.environ["PATH"], "NODE_PATH": str(CLIENTS / "eureka-js/node_modules")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def call(self, command, argument=None):
        print(json.dumps([command, argument]), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def wait_for(self, name, *addresses):
        wait_until(f"{name} is at {addresses}", lambda: self.call("instances", name) == list(addresses))


@pytest.mark.parametrize("language", SCRIPTS)
def test_script_clients(language, site, pytestconfig):
    name = "py-shop" if language == "python" else "js-shop"
    site.register(7001)
    anonymous = Script(site, language, "127.0.0.2", has_token=False)
    site.wait_for_fetches(1)
    assert ([], []) == (anonymous.call("instances", "pay"), site.seen(name, ""))
    anonymous.process.kill()
    anonymous.process.wait()

    old = Script(site, language, "127.0.0.2")
    old.wait_for(name, "127.0.0.2:6001")
    old.process.kill()
    site.requests.clear()
    client = Script(site, language, "127.0.0.3")

    def wait_for(*addresses):
        client.wait_for(name, *addresses)
        assert list(addresses) == site.seen(name)

    wait_for("127.0.0.3:6001")
    client.wait_for("pay", "127.0.0.1:7001")
    for command, out in (("health", "DOWN"), ("override", "OUT_OF_SERVICE")):
        client.call(command, out)
        wait_for()
        client.call(command, "UP")
        wait_for("127.0.0.3:6001")
    client.process.send_signal(signal.SIGSTOP)
    wait_until("the lease expires", lambda: site.seen(name) == [])
    client.process.send_signal(signal.SIGCONT)
    wait_until("the lease is renewed", lambda: site.seen(name) == ["127.0.0.3:6001"])
    site.wait_for_fetches(2)
    # eureka-js-client fetches the full list by default.
    assert {"/eureka/apps/delta" if language == "python" else "/eureka/apps/"} == site.wait_for_fetches(4)

    site.kill_leader()
    end = time.monotonic() + 10  # longer than the lease
    while time.monotonic() < end:
        assert ["127.0.0.3:6001"] == client.call("instances", name)
        assert ["127.0.0.1:7001"] == client.call("instances", "pay")
        time.sleep(0.1)
    client.call("stop")
    client.process.kill()
    assert [] == site.seen(name, "")
    site.save(language, pytestconfig)


@needs("prometheus")
def test_prometheus_discovers_the_instances_of_both_protocols(site, pytestconfig):
    site.register(7001)
    metadata = {"management.port": "1", "prometheus.io/scrape": "true"}
    site.api("POST", "/eureka/apps/SHOP", instance(address="127.0.0.2", metadata=metadata))
    discovery = {"server": site.url(has_token=False), "refresh_interval": "1s"}
    login = {"basic_auth": {"username": "eureka", "password": site.token}}
    # Dropped targets are listed, but not scraped.
    jobs = [
        {"job_name": name, "eureka_sd_configs": [config], "relabel_configs": [{"action": "drop"}]}
        for name, config in (("anonymous", discovery), ("token", discovery | login))
    ]
    config, (port,) = site.folder / "prometheus.yml", free_ports(1)
    config.write_text(json.dumps({"scrape_configs": jobs}))
    flags = [f"--config.file={config}", f"--web.listen-address=127.0.0.1:{port}"]
    site.run("prometheus", [PROMETHEUS, *flags], cwd=site.folder)

    def targets():
        with suppress(OSError, ValueError):
            dropped = request(port, "GET", "/api/v1/targets").json()["data"]["droppedTargets"]
            return {
                (one["job"], one["__address__"]): one for one in (row["discoveredLabels"] for row in dropped)
            }
        return {}

    wait_until("both", lambda: targets().keys() == {("token", "127.0.0.1:7001"), ("token", "127.0.0.2:6001")})
    assert "1" == targets()["token", "127.0.0.2:6001"]["__meta_eureka_app_instance_metadata_management_port"]
    site.api("DELETE", "/eureka/apps/SHOP/a")
    wait_until("one", lambda: targets().keys() == {("token", "127.0.0.1:7001")})
    site.save("prometheus", pytestconfig)
