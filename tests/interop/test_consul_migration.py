"""Runs the commands of the manual to move two hosts from a real Consul and back, while their services call each other.

The test stands in for systemd, and each host is a loopback address.
"""

import json
import os
import re
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.interop.haproxy import local_proxy
from tests.interop.installed import CONSUL, PROMETHEUS, ROOT, needs
from tests.interop.real_consul import CONSUL_SECRET, Api, both_clusters, consul_agent
from tests.web_server import WebServer

SERVICES = ("web", "api")
OPERATOR_SECRET = "c0000000-0000-4000-8000-000000000002"
OPERATOR_RULES = " ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in ("node", "agent", "service"))
READ_RULES = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


def samples(heading):
    section = (ROOT / "docs" / "from-consul.md").read_text().split(f"### {heading}")[1].split("\n##")[0]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)


def start(command, api, folder):
    path = os.pathsep.join([str(Path(sys.executable).parent), str(CONSUL.parent), os.environ["PATH"]])
    environ = {"PATH": path, "CONSUL_HTTP_ADDR": api.address, "CONSUL_HTTP_TOKEN": api.secret}
    return subprocess.Popen(["sh", "-c", f"exec {command}"], env=environ, cwd=folder)


def run(commands, api, folder):
    for command in commands.splitlines():
        assert 0 == start(command, api, folder).wait(), command


class Backend(WebServer):
    def __init__(self, address, port):
        self._bind_to = (address, port)
        super().__init__()

    def server_bind(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self._bind_to)
        self.server_port = self._bind_to[1]


class Host:
    """`web` is defined in a service file, and `api` registers itself. Both call all healthy instances."""

    def __init__(self, clusters, address, secret):
        self.clusters = clusters
        self.address = address
        self.secret = secret
        self.port, self.serf_port = free_ports(2)
        self.local_port = None  # of the agent or the proxy
        self.units = {name: ExitStack() for name in ("my-app", "raftreg-services", "haproxy", "consul")}
        self.rounds = 0
        self.failures = []
        self.folder = clusters.folder / address
        (self.folder / "consul.d").mkdir(parents=True)
        service = self.definition("web") | {"token": secret}
        (self.folder / "consul.d" / "web.json").write_text(json.dumps({"service": service}))

    def definition(self, name):
        return {
            "name": name,
            "port": self.port,
            "check": {"http": f"http://{self.address}:{self.port}/", "interval": "1s"},
        }

    def follow(self, commands, drain=None):
        for command in commands.replace("/etc/consul.d", "consul.d").splitlines():
            match command.split():
                case ["sleep", _]:
                    drain(self)
                case ["systemctl", "stop", unit, _] | ["systemctl", "disable", "--now", unit]:
                    self.units[unit].close()
                case ["systemctl", "start", unit, _] | ["systemctl", "enable", "--now", unit]:
                    self.start_unit(unit)
                case _:
                    run(command, Api(self.local_port, OPERATOR_SECRET), self.folder)

    def start_unit(self, unit):
        enter = self.units[unit].enter_context
        if unit == "consul":
            server = self.clusters.consul.get("agent/self")["Member"]["Port"]
            agent = consul_agent(
                self.folder,
                self.address.replace(".", "-"),
                f"-config-dir={self.folder / 'consul.d'}",
                ports={"serf_lan": self.serf_port},
                bind_addr=self.address,
                data_dir=str(self.folder / "data"),
                start_join=[f"127.0.0.1:{server}"],
            )
            self.local_port = enter(agent).port
        elif unit == "haproxy":
            nodes = dict.fromkeys(range(3), SimpleNamespace(http=self.clusters.raftreg.port))
            self.local_port = enter(local_proxy(SimpleNamespace(nodes=nodes), self.address, self.folder))
        elif unit == "my-app":
            enter(self.application())
        else:
            self.follow(re.search("ExecStart=/opt/raftreg/bin/(.*)", samples("Register service files")[0])[1])

    @contextmanager
    def application(self):
        api = Api(self.local_port, self.secret)
        stop = threading.Event()
        caller = threading.Thread(target=self.call_services, args=(api, stop))
        with Backend(self.address, self.port):
            api.put("agent/service/register", self.definition("api"))
            if not self.rounds:
                wait_until("the services have started", lambda: self.listed(api) == len(SERVICES))
            caller.start()
            try:
                yield
            finally:
                stop.set()
                caller.join()
            api.put("agent/service/deregister/api")

    def call_services(self, api, stop):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while not stop.wait(0.05):
            for name in SERVICES:
                try:
                    rows = api.get(f"health/service/{name}?passing")
                    assert rows, f"{name} has no instance"
                    for row in rows:
                        address = row["Service"]["Address"] or row["Node"]["Address"]
                        opener.open(f"http://{address}:{row['Service']['Port']}/", timeout=30).close()
                except Exception as error:
                    self.failures.append(error)
            self.rounds += 1

    def listed(self, api):
        rows = [row for name in SERVICES for row in api.get(f"health/service/{name}?passing")]
        return sum(row["Service"]["Port"] == self.port for row in rows)

    def wait_until_listed(self, count):
        sides = (self.clusters.consul, self.clusters.raftreg)
        wait_until(
            f"both sides list {count} instances", lambda: all(self.listed(api) == count for api in sides)
        )

    def finish_calls(self):
        current = self.rounds
        wait_until("the running calls have ended", lambda: self.rounds > current)


@pytest.mark.slow_client
@pytest.mark.safety
@needs("consul")
@needs("haproxy")
def test_no_call_fails_on_the_way_there_and_back(tmp_path):
    # The timing of `-dev` would declare an agent on a busy machine dead.
    gossip = {"probe_interval": "5s", "probe_timeout": "3s"}
    with both_clusters(tmp_path, gossip_lan=gossip) as clusters, ExitStack() as stack:
        consul, raftreg = clusters.consul, clusters.raftreg

        def step(heading, number=0):
            return samples(heading)[number].replace("10.0.0.9:8500", consul.address)

        def drain(host):
            host.wait_until_listed(0)
            for caller in hosts:
                caller.finish_calls()

        token = consul.put("acl/token", {"ServiceIdentities": [{"ServiceName": name} for name in SERVICES]})
        for name in ("dns", "default"):
            (tmp_path / f"{name}.token").write_text(consul.create_token(name, READ_RULES)["SecretID"])
        consul.create_token("operator", OPERATOR_RULES, SecretID=OPERATOR_SECRET)
        consul.put("kv/other", b"old")
        hosts = [Host(clusters, address, token["SecretID"]) for address in ("127.0.0.2", "127.0.0.3")]
        for host in hosts:
            for unit in reversed(host.units.values()):
                stack.push(unit)
            host.start_unit("consul")
            host.start_unit("my-app")
        run(step("2.") + step("3."), raftreg, tmp_path)
        sync = stack.enter_context(start(step("4."), raftreg, tmp_path))
        stack.callback(sync.kill)
        for host in hosts:
            host.wait_until_listed(len(SERVICES))
        for heading, side_with_copies, prefix in (
            ("5.", consul, "raftreg-"),
            ("Go back", raftreg, "consul-"),
        ):
            for host in hosts:
                host.follow(step(heading), drain)
                host.wait_until_listed(len(SERVICES))
            assert [True, True] == [name.startswith(prefix) for name in side_with_copies.ids("web?passing")]

        raftreg.put("kv/billing/total", b"new")
        consul.put("kv/other", b"new")
        run(step("Go back", 1), raftreg, tmp_path)
        assert [b"new", b"new"] == [
            consul.send("GET", f"kv/{key}?raw").body for key in ("billing/total", "other")
        ]
        sync.terminate()
        assert 0 == sync.wait(30)
        assert 2 == len(raftreg.ids("web")), "the copies stay"
        run(step("6."), raftreg, tmp_path)
        assert ["consul"] == list(raftreg.get("catalog/services"))
        assert [[], []] == [host.failures for host in hosts]


def test_the_script_reports_to_a_ttl_check(tmp_path):
    (tmp_path / "host.token").write_text(CONSUL_SECRET)
    with DevNode() as node:
        api = Api(node.port, "")
        check = re.search("`(check {.*?})`", (ROOT / "docs" / "from-consul.md").read_text())[1]
        (tmp_path / "web.hcl").write_text(f'service {{\nname = "web"\n{check}\n}}')
        run("raftreg services register web.hcl", api, tmp_path)
        script = samples("Replace a script")[0].replace("127.0.0.1:8500", node.address)
        (tmp_path / "report-check").write_text(script.replace("/etc/raftreg/", ""))
        for code, status in enumerate(("passing", "warning", "critical")):
            run(f"sh report-check web-script sh -c 'exit {code}'", api, tmp_path)
            assert status == api.get("health/checks/web")[0]["Status"]


@pytest.mark.slow_client
@needs("prometheus")
def test_prometheus_labels_a_target_with_its_host(tmp_path):
    port, backend_port = free_ports(2)

    def hosts():
        with suppress(OSError, ValueError):
            targets = request(port, "GET", "/api/v1/targets").json()["data"]["activeTargets"]
            return [target["labels"]["host"] for target in targets] or None

    with DevNode() as node, Backend("127.0.0.2", backend_port):
        api = Api(node.port, "")
        api.put("agent/service/register", {"Name": "web", "Address": "127.0.0.2", "Port": backend_port})
        (tmp_path / "prometheus.yml").write_text(
            samples("Templates")[1].replace("127.0.0.1:8500", node.address)
        )
        with start(f"{PROMETHEUS} --web.listen-address=127.0.0.1:{port}", api, tmp_path) as prometheus:
            try:
                assert ["127.0.0.2"] == wait_until("Prometheus has a target", hosts)
            finally:
                prometheus.kill()
