"""A Nomad server and five clients. Each has its own address, which is also the source of its requests to the nodes."""

import contextlib
import json
import subprocess
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tests.e2e.cluster import Cluster, Node, wait_until
from tests.interop.haproxy import haproxy
from tests.interop.installed import NOMAD
from tests.interop.managed import MANAGEMENT_TOKEN, create_token
from tests.interop.network import ip

SERVER = "10.0.0.1"
CLIENTS = tuple(f"10.0.0.{number}" for number in range(2, 7))
URL = f"http://{SERVER}:4646"
JWKS_URL = f"{URL}/.well-known/jwks.json"
AGENT_RULES = """
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "write" }
"""
# Nomad creates its cgroups in a private tmpfs and runs unprivileged. The PID namespace ends its tasks with it.
_CONFINED = (
    *("unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-ec"),
    'mount -t tmpfs nomad /sys/fs/cgroup; exec unshare --user --map-user=1000 --map-group=1000 "$0" "$@"',
)
_ENVIRON = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "CHECKPOINT_DISABLE": "1"}
_BALANCER = """
defaults
    mode http
    timeout connect 5s
    timeout client 11m
    timeout server 11m
    retries 3
    option redispatch 1
listen nodes
    bind {host}:8500
    source {host}
    balance roundrobin
    option httpchk GET /readyz
    timeout check 5s
    default-server check inter 1s
"""


@dataclass(frozen=True)
class Nomad:
    """The server's API and command line."""

    node: Node  # for commands that talk to Consul

    def run(self, *arguments: str) -> str:
        """Run a `nomad` command that must succeed, and return its output."""
        environ = _ENVIRON | {
            "NOMAD_ADDR": URL,
            "CONSUL_HTTP_ADDR": f"127.0.0.1:{self.node.http}",
            "CONSUL_HTTP_TOKEN": MANAGEMENT_TOKEN,
        }
        done = subprocess.run([NOMAD, *arguments], env=environ, capture_output=True, text=True, check=False)
        assert 0 == done.returncode, f"nomad {arguments}:\n{done.stdout}{done.stderr}"
        return done.stdout

    def get(self, path: str) -> Any:
        """Return a JSON response of the API."""
        return json.loads(fetch(f"{URL}/v1/{path}"))

    def ready_clients(self) -> int:
        """Count the clients that can run tasks."""
        try:
            return sum(row["Status"] == "ready" for row in self.get("nodes"))
        except OSError:
            return 0


def fetch(url: str) -> str:
    """Return the body of a GET, ignoring the environment's proxy settings."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
        return response.read().decode()


@contextlib.contextmanager
def nomad_cluster(cluster: Cluster, followers: list[Node], mode: str, folder: Path) -> Iterator[Nomad]:
    """Start the agents in the cluster's namespace. The clients find the server through the catalog.

    The first two clients use the same follower, and the third uses the other one. The last two are behind load
    balancers that keep the source address and send each request to the next node.
    """
    first, second = followers
    token = create_token(first, "nomad-agents", AGENT_RULES) if mode == "deny" else ""
    with contextlib.ExitStack() as stack:
        for host, node in zip((SERVER, *CLIENTS), (second, first, first, second, None, None), strict=True):
            ip(f"address add {host}/32 dev lo")
            if node is None:
                servers = "".join(f"    server {n.name} 127.0.0.1:{n.http}\n" for n in cluster.running())
                stack.enter_context(haproxy(_BALANCER.format(host=host) + servers, folder / f"{host}.cfg"))
                address = f"{host}:8500"
                wait_until("the load balancer forwards", partial(_responds, f"http://{address}/readyz"))
            else:
                # The nodes listen on all addresses. A connection to this one has the host as its source.
                target = host.replace("10.0.", "10.1.")
                ip(f"route add local {target} dev lo src {host}")
                address = f"{target}:{node.http}"
            stack.enter_context(_agent(_config(host, address, token, folder), folder / f"{host}.json"))
            if host == SERVER:
                wait_until("the Nomad server is registered", lambda: _server_is_listed(first), 120)
                wait_until("it has a signing key", lambda: json.loads(fetch(JWKS_URL))["keys"] or None)
        nomad = Nomad(first)
        wait_until("the Nomad clients are ready", lambda: nomad.ready_clients() == len(CLIENTS), 180)
        yield nomad


def _responds(url: str) -> bool:
    try:
        fetch(url)
    except OSError:
        return False
    return True


def _server_is_listed(node: Node) -> bool:
    return bool(node.get("/v1/health/service/nomad?passing&tag=rpc", X_Consul_Token=MANAGEMENT_TOKEN).json())


def _config(host: str, address: str, token: str, folder: Path) -> dict[str, Any]:
    # The default of 5 s is too short for a machine that runs twelve agents and their tasks.
    consul: dict[str, Any] = {"address": address, "timeout": "60s"}
    if token:
        identity = {"aud": ["consul.io"], "ttl": "1h"}
        consul |= {"token": token, "service_identity": identity, "task_identity": identity}
    config = {
        "name": host,
        "bind_addr": host,
        "data_dir": str(folder / host),
        "disable_update_check": True,
        "consul": consul,
    }
    if host == SERVER:
        return config | {"server": {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "2m"}}
    client = {
        "enabled": True,
        "network_interface": "lo",
        "cpu_total_compute": 1000,
        "host_network": [{"own": {"cidr": f"{host}/32"}}],
        "options": {
            "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,vault",
            "driver.allowlist": "raw_exec",
        },
    }
    return config | {"client": client, "plugin": [{"raw_exec": {"config": {"enabled": True}}}]}


@contextlib.contextmanager
def _agent(config: dict[str, Any], path: Path) -> Iterator[None]:
    path.write_text(json.dumps(config))
    command = [*_CONFINED, NOMAD, "agent", f"-config={path}"]
    with (
        path.with_suffix(".log").open("wb") as log,
        subprocess.Popen(command, env=_ENVIRON, stdout=log, stderr=log) as process,
    ):
        try:
            yield
        except BaseException:
            print(f"--- the last lines of Nomad at {path.stem}\n{Path(log.name).read_text()[-2000:]}")
            raise
        finally:
            process.kill()
