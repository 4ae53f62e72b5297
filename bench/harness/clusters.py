"""Starts clusters of raftreg, Consul and etcd on loopback, with the launcher of the end-to-end tests."""

import base64
import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import raftreg
from bench.harness.apis import CONSUL, ETCD, Api
from bench.harness.client import Address, Request, fetch
from bench.harness.machine import cpu_s
from tests.e2e.cluster import Cluster, Node, free_ports, wait_until

NODES = 3
ROLES = ("leader", "follower")
MANAGEMENT_TOKEN = "bbbbbbbb-2222-4333-8444-555555555555"
ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def temporary_cluster(size: int = NODES, **settings: str) -> Iterator[Cluster]:
    """A running raftreg cluster in a temporary directory. With `acl`, it accepts MANAGEMENT_TOKEN."""
    with (
        tempfile.TemporaryDirectory(prefix="raftreg-bench-") as folder,
        Cluster(Path(folder), size, **settings) as cluster,
    ):
        if "acl" in settings:
            for node in cluster.nodes.values():
                node.environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = MANAGEMENT_TOKEN
        cluster.start()
        yield cluster


def address_of(node: Node) -> Address:
    return "127.0.0.1", node.http


def pid_of(node: Node) -> int:
    assert node.process is not None, f"{node.name} is not running"
    return node.process.pid


def newest_term(cluster: Cluster) -> int:
    return max(int(node.status()["Term"]) for node in cluster.running())


def restart_s(node: Node) -> float:
    """Kill a raftreg node, and return the time from its start until it is ready."""
    node.kill()
    began = time.monotonic()
    node.start()
    wait_until(f"{node.name} is ready", node.is_ready, 600.0)
    return time.monotonic() - began


def find_program(name: str) -> str:
    """Prefer the program that tests/interop/install.sh installed."""
    return str(next(ROOT.glob(f".clients/{name}*/usr/bin/{name}"), name))


class ProgramNode(Node):
    """A node whose `arguments` are its whole command line."""

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class Target:
    """A cluster under comparison. Nodes are numbered in the order of `addresses`."""

    api: Api = CONSUL

    def __init__(
        self, name: str, nodes: Sequence[Node], dns_ports: Sequence[int] = (), token: str = ""
    ) -> None:
        self.name, self.nodes, self.dns_ports, self.token = name, nodes, dns_ports, token
        self.addresses = [address_of(node) for node in nodes]
        # Consul's client agents.
        self.agents: list[Node] = []

    def version(self) -> str:
        config = self._get(0, "/v1/agent/self").get("Config", {})
        return str(config.get("RaftregVersion") or config.get("Version", ""))

    def _get(self, number: int, path: str) -> Any:
        return json.loads(fetch(self.addresses[number], Request("GET", path).with_token(self.token)))

    def _id(self, number: int) -> str:
        return str(self.nodes[number].raft)

    def _leader_id(self, number: int) -> str:
        """Return the `_id` of the leader as this node sees it, or ""."""
        return str(self._get(number, "/v1/status/leader").rpartition(":")[2])

    def is_ready(self, number: int) -> bool:
        with suppress(OSError, ValueError):
            return bool(self._leader_id(number))
        return False

    def wait_until_ready(self) -> None:
        for number in range(len(self.addresses)):
            wait_until(f"{self.name}: node {number + 1} is ready", partial(self.is_ready, number))

    def number_of(self, role: str) -> int:
        """Return the leader or a follower, once all nodes agree on the leader."""
        numbers = range(len(self.addresses))

        def leader() -> list[int] | None:
            with suppress(OSError, ValueError):
                ids = {self._leader_id(number) for number in numbers}
                return [number for number in numbers if ids == {self._id(number)}] or None
            return None

        return (wait_until(f"{self.name}: a leader", leader)[0] + (role != "leader")) % len(numbers)

    def address(self, role: str = "leader") -> Address:
        return self.addresses[self.number_of(role)]

    def cpu_s(self) -> float:
        """Return the CPU time of all nodes together, or 0 if they are not processes of this run."""
        return cpu_s(*map(pid_of, self.nodes))

    def stop(self) -> None:
        for node in (*self.agents, *self.nodes):
            if node.process is not None:
                node.kill()


class Raftreg(Target):
    """raftreg from this clone. `raftreg-key` has a cluster key, so that its nodes encrypt their traffic."""

    def __init__(self, name: str, folder: Path, token: str = "", size: int = NODES) -> None:
        nodes, dns_ports = list(Cluster(folder, size).nodes.values()), free_ports(size)
        for node, port in zip(nodes, dns_ports, strict=True):
            node.arguments += ["--dns", f"127.0.0.1:{port}"]
            if token:
                node.environ |= {"RAFTREG_ACL": "deny", "RAFTREG_ACL_MANAGEMENT_TOKEN": token}
            if name == "raftreg-key":
                node.environ["RAFTREG_CLUSTER_KEY"] = base64.b64encode(bytes(32)).decode()
        super().__init__(name, nodes, dns_ports, token)

    def version(self) -> str:
        return raftreg.__version__

    def is_ready(self, number: int) -> bool:
        return self.nodes[number].is_ready()


def _peer_nodes(folder: Path, size: int) -> list[Node]:
    folder.mkdir(parents=True, exist_ok=True)
    names = [f"n{number + 1}" for number in range(size)]
    ports = [free_ports(2) for _ in names]
    return [
        ProgramNode(name, http, raft, folder / name, folder / f"{name}.log", [])
        for name, (http, raft) in zip(names, ports, strict=True)
    ]


class Consul(Target):
    """Default settings, except for the connection limit per client. `consul-fast` has raft_multiplier 1."""

    def __init__(self, name: str, folder: Path, program: str, token: str = "", size: int = NODES) -> None:
        super().__init__(name, _peer_nodes(folder, size), free_ports(size), token)
        self.agent_dns_ports: list[int] = []
        self._program, self._gossip = program, free_ports(size)
        for node, dns, lan, wan in zip(
            self.nodes, self.dns_ports, self._gossip, free_ports(size), strict=True
        ):
            self._configure(node, f"server = {node.raft} serf_lan = {lan} serf_wan = {wan} dns = {dns}")
            node.arguments += ["-server", f"-bootstrap-expect={size}"]

    def add_agents(self, count: int) -> None:
        """Add client agents, which the caller starts."""
        ports = iter(free_ports(3 * count))
        for number, (http, lan, dns) in enumerate(zip(ports, ports, ports, strict=True)):
            data = self.nodes[0].data.with_name(f"agent{number + 1}")
            self.agents.append(agent := ProgramNode(data.name, http, 0, data, data.with_suffix(".log"), []))
            self.agent_dns_ports.append(dns)
            self._configure(agent, f"serf_lan = {lan} dns = {dns}")

    def _configure(self, node: Node, ports: str) -> None:
        hcl = f"ports {{ http = {node.http} {ports} }} limits {{ http_max_conns_per_client = 16384 }}"
        hcl += " disable_update_check = true"
        if self.name == "consul-fast":
            hcl += " performance { raft_multiplier = 1 }"
        if self.token:
            tokens = f'tokens {{ master = "{self.token}" agent = "{self.token}" }}'
            hcl += f' primary_datacenter = "dc1" acl {{ enabled = true default_policy = "deny" {tokens} }}'
        node.arguments += [self._program, "agent", f"-node={node.name}", f"-data-dir={node.data}"]
        node.arguments += ["-bind=127.0.0.1", "-log-level=warn", "-hcl", hcl]
        node.arguments += [f"-retry-join=127.0.0.1:{port}" for port in self._gossip]

    def version(self) -> str:
        output = subprocess.check_output([self.nodes[0].arguments[0], "version"], text=True)
        return output.split()[1].removeprefix("v")


class Etcd(Target):
    """Default settings. `etcd-fast` has a heartbeat interval of 10 ms and an election timeout of 100 ms."""

    api = ETCD

    def __init__(self, name: str, folder: Path, program: str, size: int = NODES) -> None:
        super().__init__(name, _peer_nodes(folder, size))
        members = ",".join(f"{node.name}=http://127.0.0.1:{node.raft}" for node in self.nodes)
        for node in self.nodes:
            client, peer = f"http://127.0.0.1:{node.http}", f"http://127.0.0.1:{node.raft}"
            node.arguments += [program, "--name", node.name, "--data-dir", str(node.data), "--logger", "zap"]
            node.arguments += ["--listen-client-urls", client, "--advertise-client-urls", client]
            node.arguments += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            node.arguments += ["--initial-cluster", members, "--log-level", "error"]
            if name == "etcd-fast":
                node.arguments += ["--heartbeat-interval", "10", "--election-timeout", "100"]

    def _status(self, number: int) -> Any:
        return json.loads(fetch(self.addresses[number], Request("POST", "/v3/maintenance/status", "{}")))

    def version(self) -> str:
        return str(self._status(0)["version"])

    def _id(self, number: int) -> str:
        return str(self._status(number)["header"]["member_id"])

    def _leader_id(self, number: int) -> str:
        return str(self._status(number).get("leader", ""))


class External(Target):
    """A running cluster with Consul's API. Its processes are neither signalled nor inspected."""

    def __init__(self, urls: Sequence[str]) -> None:
        super().__init__("running", [])
        self.addresses = [(url.hostname or "", url.port or 80) for url in map(urlsplit, urls)]

    def _id(self, number: int) -> str:
        return str(self._get(number, "/v1/agent/self")["Member"]["Tags"]["port"])

    def wait_until_ready(self) -> None:
        for number, (host, port) in enumerate(self.addresses):
            if not self.is_ready(number):
                raise OSError(f"http://{host}:{port} does not respond, or has no leader")


def new_target(
    name: str, folder: Path, programs: dict[str, str], *, acl: bool = False, size: int = NODES
) -> Target:
    """Return a cluster that is not started yet. Raises LookupError with the reason if there can be none."""
    product, token = name.partition("-")[0], MANAGEMENT_TOKEN if acl else ""
    if product == "raftreg":
        return Raftreg(name, folder, token, size)
    if (program := shutil.which(programs[product])) is None:
        raise LookupError(
            f"{programs[product]} is not installed: see bench/README.md, or use --{product} PATH"
        )
    if product == "consul":
        return Consul(name, folder, program, token, size)
    if acl:
        raise LookupError("it does not have Consul's ACLs")
    return Etcd(name, folder, program, size)
