"""Spring Cloud Consul: the sample application on two hosts, set up as docs/spring-cloud.md says."""

import base64
import json
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from http.client import HTTPException
from itertools import groupby

import pytest

from tests.docs.pages import blocks
from tests.e2e.cluster import Node, wait_until
from tests.interop.installed import CLIENTS, HAPROXY, needs
from tests.interop.private_network import PrivateNetwork, isolated

pytestmark = [pytest.mark.timeout(900), needs("haproxy")]

VERSIONS = [pytest.param(year, marks=needs(f"spring-{year}")) for year in ("2025", "2026")]
MANAGEMENT = "11111111-2222-3333-4444-555555555555"
NODES = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto", "-Xmx256m"]
START_S = 400
# Spring waits 55 s on a folder, so a missed wake-up exceeds the limit.
CHANGE_LIMIT_S, CHANGE_TARGET_S = 30, 5
DISCOVERY = "--spring.cloud.consul.discovery."
CHECKS = {
    "http": [DISCOVERY + "health-check-interval=1s", DISCOVERY + "health-check-timeout=5s"],
    "ttl": [DISCOVERY + "heartbeat.enabled=true", DISCOVERY + "heartbeat.ttl=6s"],
}
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def _call(method, url, body=None):
    """Return the status and the text of a response, or (0, "") without a connection."""
    data = body.encode() if isinstance(body, str) else None if body is None else json.dumps(body).encode()
    headers = {"X-Consul-Token": MANAGEMENT, "Content-Type": "application/json"}
    try:
        with _OPENER.open(urllib.request.Request(url, data, headers, method=method), timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except (OSError, HTTPException):
        return 0, ""


def _manual(page, language):
    return next(block.code for block in blocks(f"docs/{page}.md") if block.language == language)


class Site:
    """Three nodes in a private network. `token` has the policy from the guide if ACLs are enabled."""

    def __init__(self, folder, acl):
        self.folder, self.network, self.nodes, self.token = folder, PrivateNetwork(folder), {}, ""
        self.environ = {"RAFTREG_CLUSTER_KEY": "k" * 43 + "="}
        secret = {"RAFTREG_ACL_MANAGEMENT_TOKEN": MANAGEMENT} if acl == "deny" else {}
        peers = ",".join(f"n{address[-1]}={address}:8300" for address in NODES)
        for address in NODES:
            name = f"n{address[-1]}"
            flags = [
                f"--node={name}",
                f"--data-dir={folder / name}",
                f"--peers={peers}",
                f"--acl={acl}",
                "--dns=off",
            ]
            flags += [f"--http={address}:8500", f"--https={address}:8501", f"--raft={address}:8300"]
            node = Node(name, 8500, 8300, folder / name, folder / f"{name}.log", flags, self.environ | secret)
            self.nodes[address] = node
            node.start()
        for address in NODES:
            wait_until(
                f"{address} is ready", lambda at=address: _call("GET", f"http://{at}:8500/readyz")[0] == 200
            )
        if acl == "deny":
            self.api("PUT", "acl/policy", {"Name": "hello", "Rules": _manual("spring-cloud", "hcl")})
            self.token = self.api("PUT", "acl/token", {"Policies": [{"Name": "hello"}]})["SecretID"]

    def api(self, method, path, body=None):
        """Send a request with the management token to a running node, until it succeeds."""
        address = next(address for address, node in self.nodes.items() if node.process)

        def attempt():
            status, text = _call(method, f"http://{address}:8500/v1/{path}", body)
            return text if status == 200 else None

        return json.loads(wait_until(f"{method} {path}", attempt) or "null")

    def leader(self):
        """Return the address of the leader."""
        return wait_until("a leader", lambda: self.api("GET", "status/leader") or None).partition(":")[0]

    def hosts(self, query=""):
        """Return the addresses of the application's instances."""
        return sorted(row["Service"]["Address"] for row in self.api("GET", f"health/service/hello{query}"))

    def raftreg(self, *arguments):
        """Run a command of the CLI."""
        command = [sys.executable, "-m", "raftreg", *arguments]
        environ = os.environ | self.environ | {"CONSUL_HTTP_TOKEN": MANAGEMENT}
        return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    def trust_store(self):
        """Return the options that make a JVM trust the CA of the cluster."""
        authority, store = self.folder / "ca.pem", self.folder / "trust.p12"
        authority.write_text(self.raftreg("tls", "ca", "show").stdout)
        command = ["keytool", "-importcert", "-noprompt", "-file", authority, "-keystore", store]
        subprocess.run([*command, "-storepass", "changeit"], check=True)
        return [f"-Djavax.net.ssl.trustStore={store}", "-Djavax.net.ssl.trustStorePassword=changeit"]


class Instance:
    """The application on a host of its own, behind the proxy from the manual, which prefers the node `first`."""

    def __init__(self, site, name, address, first, command):
        self.name, self.url, self.log = name, f"http://{address}:8080", site.folder / f"{name}.log"
        enter = site.network.add_host(name, address)
        lines = _manual("cluster", "haproxy").splitlines()
        servers = sorted((line for line in lines if " server n" in line), key=lambda line: first not in line)
        config = "\n".join([*(line for line in lines if line not in servers), *servers, ""])
        if "--spring.cloud.consul.scheme=https" in command:
            config = config.replace(":8500", ":8501").replace(
                "default-server", "default-server check-ssl verify none"
            )
        (site.folder / f"{name}.cfg").write_text(config)
        environ = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": str(HAPROXY / "usr/lib/x86_64-linux-gnu")}
        subprocess.run(
            [*enter, HAPROXY / "usr/sbin/haproxy", "-D", "-f", site.folder / f"{name}.cfg"],
            env=environ,
            check=True,
        )
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [*enter, *command], env={"PATH": os.environ["PATH"]}, stdout=log, stderr=log
            )

    def get(self, path):
        """Return the text of a successful response, else None."""
        assert self.process.poll() is None, self.log.read_text()
        status, text = _call("GET", self.url + path)
        return text if status == 200 else None

    def reaches(self):
        """Return the hosts that four load-balanced calls reach. A failed call counts as ""."""
        return sorted({(self.get("/call") or "").rpartition(" ")[2] for _ in range(4)})

    def status(self):
        """Return the status that the instance reads from the registry for itself."""
        text = self.get("/actuator/serviceregistry") or ""
        return "OUT_OF_SERVICE" if "OUT_OF_SERVICE" in text else "UP" if "UP" in text else text


def _command(version, *options, java=()):
    jar = CLIENTS / f"spring-{version}" / "app" / "hello.jar"
    return [
        *JAVA,
        *java,
        "-jar",
        jar,
        "--management.endpoints.web.exposure.include=health,serviceregistry",
        *options,
    ]


def _change(site, instances, greeting):
    """Change the configuration, and return the seconds until all instances use it."""
    site.api("PUT", "kv/config/hello/greeting", greeting)
    began = time.monotonic()
    wait_until(
        f"the greeting {greeting} arrives",
        lambda: all(one.get("/greeting") == f"{greeting} from {one.name}" for one in instances),
        CHANGE_LIMIT_S,
    )
    return time.monotonic() - began


def _set_status(site, version, one, status):
    """Take an instance out of service, or put it back."""
    code, _ = _call("POST", f"{one.url}/actuator/serviceregistry", {"status": status})
    if site.token and version == "2025":
        # This version sends no token with the request, so an operator has to do it.
        assert 500 == code
        site.api("PUT", f"agent/service/maintenance/hello~{one.name}?enable={str(status != 'UP').lower()}")
    else:
        assert code in (200, 204)


def _check_out_of_service(site, version, one, other):
    _set_status(site, version, one, "OUT_OF_SERVICE")
    assert [other.name] == site.hosts("?passing")
    # Spring reads its own status without a token, and so sees no checks with default deny.
    assert ("UP" if site.token else "OUT_OF_SERVICE", "UP") == (one.status(), other.status())
    wait_until("calls avoid the instance", lambda: one.reaches() == other.reaches() == [other.name])
    _set_status(site, version, one, "UP")
    assert "UP" == one.status()
    wait_until("calls reach both again", lambda: other.reaches() == ["alpha", "beta"])


@pytest.mark.parametrize(
    ("acl", "check", "scheme"),
    [("off", "http", "http"), ("off", "ttl", "http"), ("deny", "http", "https"), ("deny", "ttl", "http")],
)
@pytest.mark.parametrize("version", VERSIONS)
@isolated
def test_two_hosts_run_the_application_with_its_default_id(version, acl, check, scheme, tmp_path):
    """Discovery, configuration, maintenance and shutdown work, before and after the leader is killed."""
    site = Site(tmp_path, acl)
    # Tombstones in a folder that the application watches.
    site.api("PUT", "kv/config/application/greeting", "Old")
    site.api("DELETE", "kv/config/?recurse")
    site.api("PUT", "kv/config/hello/greeting", "Hi")
    options = [*CHECKS[check]]
    if acl == "deny":
        options += [
            f"--spring.cloud.consul.{part}.acl-token={site.token}" for part in ("config", "discovery")
        ]
    if scheme == "https":
        options += ["--spring.cloud.consul.scheme=https", "--spring.cloud.consul.port=8501"]
    command = _command(version, *options, java=site.trust_store() if scheme == "https" else ())
    # Without ACLs both hosts use the leader. With ACLs they use different nodes.
    leader = site.leader()
    second = leader if acl == "off" else next(address for address in NODES if address != leader)
    alpha = Instance(site, "alpha", "10.0.0.11", leader, command)
    beta = Instance(site, "beta", "10.0.0.12", second, command)
    for one in (alpha, beta):
        assert f"Hi from {one.name}" == wait_until("it starts", lambda one=one: one.get("/greeting"), START_S)
    wait_until("both pass", lambda: site.hosts("?passing") == ["alpha", "beta"])
    kinds = {row["Type"] for row in site.api("GET", "health/checks/hello")}
    assert {check} == kinds
    wait_until("calls reach both", lambda: alpha.reaches() == beta.reaches() == ["alpha", "beta"])
    delays = [_change(site, (alpha, beta), "Hey")]
    _check_out_of_service(site, version, beta, alpha)
    _check_out_of_service(site, version, alpha, beta)

    site.nodes[site.leader()].kill()
    time.sleep(10)  # longer than the TTL, so that the instances pass only if their checks still work
    wait_until("both pass again", lambda: site.hosts("?passing") == ["alpha", "beta"])
    wait_until("calls reach both again", lambda: alpha.reaches() == beta.reaches() == ["alpha", "beta"])
    delays.append(_change(site, (alpha, beta), "Howdy"))
    (tmp_path / "delays.json").write_text(json.dumps(delays))
    _check_out_of_service(site, version, beta, alpha)

    for one, left in ((alpha, ["beta"]), (beta, [])):
        one.process.send_signal(signal.SIGTERM)
        one.process.wait(120)
        assert left == site.hosts() == site.hosts("?passing")


@pytest.mark.parametrize("version", VERSIONS)
@isolated
def test_explain_shows_a_registration_without_a_token(version, tmp_path):
    """2025.0.0 exits, 2026.0.0 runs unregistered. `raftreg explain` gives the reason in both cases."""
    site = Site(tmp_path, "deny")
    command = _command(version, f"--spring.cloud.consul.config.acl-token={site.token}")
    alpha = Instance(site, "alpha", "10.0.0.11", NODES[0], command)
    if version == "2025":
        assert 1 == alpha.process.wait(START_S)
    else:
        wait_until("it starts", lambda: "Started Hello" in alpha.log.read_text(), START_S)
        assert "Hello from alpha" == alpha.get("/greeting")
    assert [] == site.hosts()
    told = site.raftreg("explain", "hello", f"--http-addr={NODES[0]}:8500")
    assert 1 == told.returncode
    assert "from 10.0.0.11" in told.stdout
    assert "403 Permission denied" in told.stdout


@pytest.mark.parametrize("version", VERSIONS)
@isolated
def test_the_application_follows_a_rollback_and_never_sees_a_rejected_value(version, tmp_path):
    site, key = Site(tmp_path, "off"), "config/hello/greeting"

    def kv(*arguments):
        return site.raftreg("kv", *arguments, f"--http-addr={NODES[1]}:8500")

    schema = json.dumps({"type": "string", "pattern": "^[A-Z][a-z]+$"})
    assert 0 == kv("rule", "set", "config/hello/", "--format=yaml", f"--schema={schema}").returncode
    assert 0 == kv("put", key, "Hi").returncode
    alpha = Instance(site, "alpha", "10.0.0.11", NODES[0], _command(version))
    seen = [wait_until("it starts", lambda: alpha.get("/greeting"), START_S)]

    def greets(greeting):
        seen.append(alpha.get("/greeting"))
        return seen[-1] == f"{greeting} from alpha"

    assert 0 == kv("put", key, "Hey").returncode
    wait_until("the change arrives", lambda: greets("Hey"), CHANGE_LIMIT_S)

    assert "invalid value" in kv("put", key, "oops!").stderr
    operation = {"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(b"oops!").decode()}}
    assert 409 == _call("PUT", f"http://{NODES[2]}:8500/v1/txn", [operation])[0]
    end = time.monotonic() + CHANGE_TARGET_S
    while time.monotonic() < end:
        assert greets("Hey")
        time.sleep(0.1)

    assert 0 == kv("rollback", key).returncode
    wait_until("the rollback arrives", lambda: greets("Hi"), CHANGE_LIMIT_S)
    assert ["Hi", "Hey", "Hi"] == [text.split()[0] for text, _ in groupby(seen)]
    assert 1 == alpha.log.read_text().count("Started Hello")
