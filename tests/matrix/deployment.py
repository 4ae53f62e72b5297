"""The registry as its operator sees it: three nodes with mutual TLS and default deny, and the data in them."""

import json
import time
import uuid
from contextlib import ExitStack

from tests.certificates import Authority, Files
from tests.e2e.cluster import Cluster, free_ports, wait_until
from tests.matrix.gateway import FixedResponse, Gateway

MANAGEMENT_TOKEN = "7e577e57-7e57-7e57-7e57-000000000001"
PERMISSIONS = """
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
"""


def replace_file(path, text):
    """Replace a file atomically, as a secret manager does."""
    new = path.with_suffix(".new")
    new.write_text(text, "utf-8")
    new.chmod(0o600)
    new.replace(path)


class Deployment:
    """Programs connect through `gateways`, and the operator directly. `stack` stops everything."""

    def __init__(self, folder, stack: ExitStack):
        self.folder = folder
        self.stack = stack
        self.version = 0  # of the data that the programs follow
        self.token_file = folder / "token"
        self.ca_file = folder / "trusted.pem"
        self.node_certificate = Files(folder / "node.pem", folder / "node-key.pem")
        self.client_certificate = Files(folder / "client.pem", folder / "client-key.pem")
        self._https_ports = {}  # by HTTP port

        authority = Authority(folder)
        replace_file(self.ca_file, authority.files.certificate.read_text())
        self.install_certificates(authority)
        self.gateways = {}
        self.cluster = self.new_cluster("first")
        for name in self.cluster.nodes:
            self.gateways[name] = Gateway()
            stack.callback(self.gateways[name].stop)
        self.connect(*self.gateways)
        self.token = new_token()
        self.set_up_access()
        replace_file(self.token_file, self.token["SecretID"])
        self.put("/v1/connect/ca/configuration", {"Provider": "consul"})
        self.trust_domain = self.get("/v1/connect/ca/roots")["TrustDomain"]

    @property
    def versioned_address(self):
        """An address for Kubernetes, which rejects loopback. It is reserved for documentation, and never contacted."""
        return f"192.0.2.{self.version}"

    def environment(self):
        """Return the variables with which a program finds the registry."""
        return {
            "RAFTREG_HTTP_ADDR": ",".join(f"https://127.0.0.1:{one.port}" for one in self.gateways.values()),
            "RAFTREG_HTTP_TOKEN_FILE": str(self.token_file),
            "RAFTREG_CACERT": str(self.ca_file),
            "RAFTREG_CLIENT_CERT": str(self.client_certificate.certificate),
            "RAFTREG_CLIENT_KEY": str(self.client_certificate.key),
        }

    def new_cluster(self, name):
        cluster = Cluster(
            self.folder / name,
            acl="deny",
            timing="wan",
            max_state_bytes="1MiB",
            tls_cert_file=str(self.node_certificate.certificate),
            tls_key_file=str(self.node_certificate.key),
            tls_client_ca_file=str(self.ca_file),
        )
        for node, port in zip(cluster.nodes.values(), free_ports(3), strict=True):
            self._https_ports[node.http] = port
            node.arguments += ["--https", f"127.0.0.1:{port}"]
            node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT_TOKEN
        self.stack.enter_context(cluster).start()
        self.operator_node = cluster["n1"]
        return cluster

    def connect(self, *names):
        """Let these gateways forward to their nodes. This closes their connections."""
        for name in names:
            self.gateways[name].route(self._https_ports[self.cluster[name].http])

    def avoid(self, node):
        """Send the operator's requests to another node, because this one is about to fail."""
        self.operator_node = next(other for other in self.cluster.running() if other is not node)

    def leader(self):
        address = wait_until("a leader", lambda: self.get("/v1/status/leader") or None)
        return next(node for node in self.cluster.running() if address.endswith(f":{node.raft}"))

    def install_certificates(self, authority):
        for files in (self.node_certificate, self.client_certificate):
            for issued, installed in zip(authority.issue("issued"), files, strict=True):
                replace_file(installed, issued.read_text())

    def set_up_access(self):
        """Create the programs' policy and token."""
        wait_until("ACLs", lambda: self.call("GET", "/v1/acl/policies", accept=(200, 401, 403)).status == 200)
        self.put("/v1/acl/policy", {"Name": "programs", "Rules": PERMISSIONS})
        self.put("/v1/acl/token", self.token)

    def permit(self, rules):
        policy = self.get("/v1/acl/policy/name/programs")
        self.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "programs", "Rules": rules})

    def publish(self):
        """Write the next version into everything that a program can follow."""
        self.version += 1
        self.call("PUT", "/v1/kv/app/version", f"{self.version:03}".encode())
        backend = self.stack.enter_context(FixedResponse(200, str(self.version)))
        web = {"Service": "web", "Port": backend.port, "Meta": {"version": f"{self.version:03}"}}
        self.put("/v1/catalog/register", {"Node": "here", "Address": "127.0.0.1", "Service": web})
        machine = {"Service": "machine", "Address": self.versioned_address, "Port": 80}
        self.put("/v1/catalog/register", {"Node": "here", "Address": "127.0.0.1", "Service": machine})
        sources = [{"Name": f"v{self.version:03}", "Action": "allow"}]
        self.put("/v1/config", {"Kind": "service-intentions", "Name": "db", "Sources": sources})
        self.call("POST", "/v1/raftreg/mesh/rotate?revoke")
        self.published_at = time.monotonic()

    def call(self, method, path, body=None, accept=(200,)):
        """Send a request as the operator. It is repeated during an election."""
        headers = {"X_Consul_Token": MANAGEMENT_TOKEN, "Idempotency_Key": uuid.uuid4().hex}

        def attempt():
            response = self.operator_node.request(method, path, body, **headers)
            is_election = b"leader" in response.body or b"outcome unknown" in response.body
            return (
                None
                if response.status in (429, 503) or (response.status == 500 and is_election)
                else response
            )

        response = wait_until(f"{method} {path}", attempt)
        assert response.status in accept, f"{method} {path}: {response.status} {response.text}"
        return response

    def get(self, path):
        response = self.call("GET", path, accept=(200, 404))
        return response.json() if response.status == 200 else []

    def put(self, path, document):
        self.call("PUT", path, json.dumps(document).encode())


def new_token():
    return {
        "AccessorID": str(uuid.uuid4()),
        "SecretID": str(uuid.uuid4()),
        "Policies": [{"Name": "programs"}],
    }
