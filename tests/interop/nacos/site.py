"""A cluster with default deny for real clients in a private network."""

import json
import time
from contextlib import contextmanager

from tests.docs.pages import blocks
from tests.e2e.cluster import Cluster, wait_until
from tests.e2e.proxies import lay
from tests.interop.nacos.programs import Hosts

MANAGEMENT = "11111111-2222-3333-4444-555555555555"


class Site:
    """Three nodes. `token` has the policies of docs/from-nacos.md, and may read the node `db`."""

    def __init__(self, folder, wires=None):
        """With `wires`, the nodes reach each other through these FaultProxies."""
        self.folder, self.cluster = folder, Cluster(folder, acl="deny", log_level="debug")
        self.hosts = Hosts(folder, "10.0.0.1:8501,10.0.0.1:8502,10.0.0.1:8503")
        for port, node in enumerate(self.cluster.nodes.values(), 8501):
            node.http, node.environ = port, {"RAFTREG_ACL_MANAGEMENT_TOKEN": MANAGEMENT}
            node.arguments += [f"--http=0.0.0.0:{port}", f"--nacos=0.0.0.0:{port + 1000}"]
            node.arguments += [f"--audit-file={folder / node.name}.audit.log"]
        if wires is not None:
            lay(wires, self.cluster)
        self.cluster.start()
        self.reader = self.cluster["n1"]
        rules = "".join(block.code for block in blocks("docs/from-nacos.md") if block.language == "hcl")
        self.api("PUT", "acl/policy", {"Name": "nacos", "Rules": rules + 'node "db" { policy = "read" }'})
        self.token = self.api("PUT", "acl/token", {"Policies": [{"Name": "nacos"}]})["SecretID"]

    def api(self, method, path, body=None):
        data = body.encode() if isinstance(body, str) else body and json.dumps(body).encode()
        reply = self.reader.request(method, f"/v1/{path}", data, X_Consul_Token=MANAGEMENT)
        assert 200 == reply.status, reply.text
        return reply.text if path.endswith("?raw") else json.loads(reply.body or "null")

    def passing(self, name):
        return [row["Service"] for row in self.api("GET", f"health/service/{name}?passing")]

    def registrations(self, node):
        """Count the registrations that the node has accepted."""
        lines = (self.folder / f"{node.name}.audit.log").read_text().splitlines()
        return sum("/registerInstance" in line and '"status":200' in line for line in lines)

    @contextmanager
    def timed(self, what):
        began = time.monotonic()
        yield
        self.note_delay(what, began)

    def note_delay(self, what, began):
        """Write a duration to delays.txt in the test's directory."""
        with (self.folder / "delays.txt").open("a") as delays:
            print(f"{what}: {time.monotonic() - began:.2f} s", file=delays)

    def assert_no_secret_is_logged(self):
        logs = list(self.folder.glob("n?.*log"))
        assert 6 == len(logs)
        assert [] == [log.name for log in logs if self.token in log.read_text()]
        assert [] == [log.name for log in logs if "Traceback" in log.read_text()]


def ports(instances):
    return sorted(instance["port"] for instance in instances)


def register(client, name, **fields):
    """Register an instance. The first call may come before the client has connected."""
    wait_until("a registration", lambda: client("register", name, {"ip": client.address} | fields) is True)
