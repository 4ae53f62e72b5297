"""Runs a real Consul and a raftreg node on loopback, both with default deny, for the tests of `raftreg consul`."""

import json
import subprocess
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.cli.test_cli import Runner
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.interop.installed import CONSUL

CONSUL_SECRET = "c0000000-0000-4000-8000-000000000001"
RAFTREG_SECRET = "a0000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"master": CONSUL_SECRET, "agent": CONSUL_SECRET}}


@dataclass
class Api:
    port: int
    secret: str

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    def send(self, method, path, body=None):
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return request(self.port, method, f"/v1/{path}", content, X_Consul_Token=self.secret)

    def put(self, path, body=None, method="PUT"):
        reply = self.send(method, path, body)
        assert 200 == reply.status, reply.body
        return json.loads(reply.body or "null")

    def get(self, path):
        return self.put(path, method="GET")

    def ids(self, lookup):
        return sorted(row["Service"]["ID"] for row in self.get(f"health/service/{lookup}"))

    def has_agent(self, name):
        with suppress(OSError):
            return b"serfHealth" in self.send("GET", f"health/node/{name}").body
        return False

    def create_token(self, name, rules, **fields):
        self.put("acl/policy", {"Name": name, "Rules": rules})
        return self.put("acl/token", {"Description": name, "Policies": [{"Name": name}], **fields})


@contextmanager
def consul_agent(folder, name, *flags, ports=None, **settings):
    http, serf, server = free_ports(3)
    config = {
        "node_name": name,
        "bind_addr": "127.0.0.1",
        "disable_update_check": True,
        "disable_coordinates": True,
        "primary_datacenter": "dc1",
        "ports": {"http": http, "serf_lan": serf, "server": server, "serf_wan": -1, "dns": -1, "grpc": -1}
        | (ports or {}),
        "acl": ACL,
    }
    file = folder / f"{name}.json"
    file.write_text(json.dumps(config | settings))
    command = [CONSUL, "agent", "-log-level=info", f"-config-file={file}", *flags]
    with (
        (folder / f"{name}.log").open("a") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as process,
    ):
        try:
            api = Api(config["ports"]["http"], CONSUL_SECRET)
            wait_until(f"{name} has joined", lambda: api.has_agent(name))
            expected = 200 if settings.get("acl", ACL)["enabled"] else 401
            wait_until(
                f"{name} has left the legacy ACL mode",
                lambda: api.send("GET", "acl/policies").status == expected,
            )
            yield api
        finally:
            process.kill()


@dataclass
class Clusters:
    consul: Api
    raftreg: Api
    folder: Path

    def run(self, command, *options):
        """Run `raftreg consul COMMAND`. The options override those that name both sides."""
        return Runner(self.raftreg.address).run(
            *("consul", command, "--consul-addr", self.consul.address),
            *("--consul-token-file", str(self.folder / "consul.token")),
            *("--token-file", str(self.folder / "raftreg.token")),
            *options,
        )


@contextmanager
def both_clusters(folder, **consul_settings):
    """Consul's server and raftreg's member are both named n1."""
    (folder / "consul.token").write_text(CONSUL_SECRET)
    (folder / "raftreg.token").write_text(RAFTREG_SECRET)
    settings = {"acl-management-token-file": str(folder / "raftreg.token"), "agent-scope": "host"}
    with (
        DevNode(node="n1", acl="deny", **settings) as node,
        consul_agent(folder, "n1", "-dev", **consul_settings) as consul,
    ):
        raftreg = Api(node.port, RAFTREG_SECRET)
        wait_until("raftreg is ready", lambda: raftreg.has_agent("n1"))
        yield Clusters(consul, raftreg, folder)
