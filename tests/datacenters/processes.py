"""Datacenters of one process each, all linked to each other, for tests with real clients and signals."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.e2e.cluster import Cluster, Node, free_ports, wait_until


@contextmanager
def linked_nodes(folder: Path, count: int = 2, environs=None) -> Iterator[list[Node]]:
    """Run dc1, dc2 and so on with DNS and xDS. Every node is named n1. `environs` has variables by datacenter."""
    with ExitStack() as stack:
        names = [f"dc{number}" for number in range(1, count + 1)]
        nodes = [stack.enter_context(Cluster(folder / name, 1, dc=name))["n1"] for name in names]
        links = ",".join(f"{name}=127.0.0.1:{node.http}" for name, node in zip(names, nodes, strict=True))
        for name, node in zip(names, nodes, strict=True):
            node.environ |= (environs or {}).get(name, {})
            dns, xds = (f"127.0.0.1:{port}" for port in free_ports(2))
            node.arguments[node.arguments.index("--dns") + 1] = dns
            node.arguments += ["--xds", xds, "--datacenters", links]
            node.start()
        for node in nodes:
            wait_until("a node is ready", node.is_ready)
        for node in nodes:
            wait_until("all links are up", lambda node=node: {"up"} == set(link_states(node).values()))
        yield nodes


def link_states(node: Node) -> dict[str, str]:
    return {link["Name"]: link["State"] for link in node.get("/v1/raftreg/datacenters").json()}


def flag(node: Node, name: str) -> str:
    return node.arguments[node.arguments.index(f"--{name}") + 1]


def register(node: Node, name: str, port: int, **more: object) -> None:
    """Register an instance whose ID is its name, with a passing TTL check."""
    check = {"TTL": "10m", "Status": "passing"}
    service = {"Name": name, "Address": "127.0.0.1", "Port": port, "Check": check, **more}
    assert 200 == node.put("/v1/agent/service/register", json.dumps(service).encode()).status
