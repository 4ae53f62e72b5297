"""Starts a cluster with TLS and access control, and a fleet of clients for it."""

import asyncio
import gc
import json
import resource
import ssl
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.harness.apis import ETCD, b64, put_json
from bench.harness.client import Request, fetch, succeeds
from bench.harness.clusters import (
    MANAGEMENT_TOKEN,
    NODES,
    Consul,
    Raftreg,
    Target,
    address_of,
    find_program,
    new_target,
)
from bench.harness.fleet_clients import Endpoints, Fleet, Size
from tests.certificates import Authority
from tests.e2e.cluster import free_ports, wait_until

TOKEN = "cccccccc-2222-4333-8444-555555555555"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
RULES = 'service_prefix "service-" {{ policy = "{}" }}\nnode_prefix "" {{ policy = "read" }}'
INSTANCES_PER_AGENT = 100
PROGRESS_S = 10.0


@contextmanager
def fleet_cluster(product: str, size: Size, nodes: int = NODES) -> Iterator[tuple[Target, Fleet]]:
    """Yield the running cluster, and a fleet that has not started. Only raftreg can have another number of nodes."""
    # The nodes inherit the limit.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory(prefix="raftreg-bench-") as name:
        folder = Path(name)
        target = (
            Raftreg("raftreg-key", folder, MANAGEMENT_TOKEN, nodes)
            if product == "raftreg"
            else new_target(product, folder, {product: find_program(product)}, acl=product == "consul")
        )
        if isinstance(target, Consul):
            target.add_agents(-(-size.instances // INSTANCES_PER_AGENT))
        authority = Authority(folder)
        ports = _enable_tls(target, authority)
        try:
            for node in target.nodes:
                node.start()
            target.wait_until_ready()
            headers = _log_in(target)
            if isinstance(target, Consul):
                endpoints = _start_agents(target, headers)
            else:
                tls = ssl.create_default_context(cafile=authority.files.certificate)
                # The preferred curve depends on the system, and a handshake with P-384 takes four times as long.
                tls.set_ecdh_curve("prime256v1")
                http, dns = ([("127.0.0.1", port) for port in some] for some in (ports, target.dns_ports))
                endpoints = Endpoints(http, dns, tls, headers)
            yield target, Fleet(target.api, endpoints, size)
        finally:
            target.stop()


async def start_fleet(target: Target, fleet: Fleet, limit_s: float) -> float:
    """Start the clients, and return how long that took. Raises TimeoutError after `limit_s`."""
    began, starting = time.monotonic(), asyncio.create_task(fleet.start(wait_for_sync=bool(target.agents)))
    try:
        while not starting.done():
            await asyncio.wait([starting], timeout=min(PROGRESS_S, limit_s))
            elapsed = time.monotonic() - began
            print(f"fleet: {fleet.progress()} after {elapsed:.0f} s", file=sys.stderr)
            if elapsed >= limit_s and not starting.done():
                raise TimeoutError(
                    f"only {fleet.progress()} had started after {elapsed:.0f} s (--start-timeout)"
                )
        starting.result()
    finally:
        starting.cancel()
    # A collection with thousands of connections would stall the clients, and count as latency.
    gc.disable()
    return elapsed


def _start_agents(target: Consul, headers: str) -> Endpoints:
    """An instance reaches the agent on its host without TLS."""
    for agent in target.agents:
        agent.start()
    addresses, lookup = (
        [*map(address_of, target.agents)],
        target.api.lookup("service-0")._replace(headers=headers),
    )
    for address in addresses:
        wait_until("an agent reaches the servers", partial(succeeds, address, lookup))
    return Endpoints(addresses, [("127.0.0.1", port) for port in target.agent_dns_ports], None, headers)


def _enable_tls(target: Target, authority: Authority) -> list[int]:
    """Encrypt the traffic between nodes, and return the HTTPS ports of raftreg or etcd. The harness uses plain HTTP."""
    certificate, key = map(str, authority.issue("node"))
    ports = free_ports(len(target.nodes))
    for node, port in zip(target.nodes, ports, strict=True):
        if isinstance(target, Raftreg):
            node.arguments += ["--https", f"127.0.0.1:{port}"]
            node.arguments += ["--tls-cert-file", certificate, "--tls-key-file", key]
        elif target.api is ETCD:
            for peer in target.nodes:
                url = f"://127.0.0.1:{peer.raft}"
                node.arguments[:] = [one.replace(f"http{url}", f"https{url}") for one in node.arguments]
            node.arguments[node.arguments.index("--listen-client-urls") + 1] += f",https://127.0.0.1:{port}"
            node.arguments += ["--cert-file", certificate, "--key-file", key, "--peer-auto-tls"]
    if isinstance(target, Consul):
        files = f'cert_file = "{certificate}" key_file = "{key}" ca_file = "{authority.files.certificate}"'
        for node in (*target.nodes, *target.agents):
            node.arguments += ["-hcl", f"{files} verify_outgoing = true"]
    return ports


def _log_in(target: Target) -> str:
    """Create the clients' identity, and return the header line that they send."""
    if target.api is ETCD:
        user = {"name": "fleet", "password": "fleet"}
        services = {"permType": "READWRITE", "key": b64("service/"), "range_end": b64("service0")}
        steps: list[tuple[str, object]] = [
            ("role/add", {"name": "fleet"}),
            ("role/grant", {"name": "fleet", "perm": services}),
            *(("user/add", user | {"name": name}) for name in ("root", "fleet")),
            *(("user/grant", {"user": name, "role": name}) for name in ("root", "fleet")),
            ("enable", {}),
            ("authenticate", user),
        ]
        address = target.address()
        bodies = [
            fetch(address, Request("POST", f"/v3/auth/{path}", json.dumps(body))) for path, body in steps
        ]
        header = f"Authorization: {json.loads(bodies[-1])['token']}\r\n"
    else:
        steps = [
            ("policy", {"Name": "fleet", "Rules": RULES.format("write")}),
            ("policy", {"Name": "dns", "Rules": RULES.format("read")}),
            ("token", {"SecretID": TOKEN, "Policies": [{"Name": "fleet"}]}),
            (f"token/{ANONYMOUS}", {"Policies": [{"Name": "dns"}]}),
        ]
        for kind, body in steps:
            # Consul rejects these until its ACL system has started.
            request = put_json(f"/v1/acl/{kind}", body).with_token(target.token)
            wait_until(f"the ACL {kind} is written", partial(succeeds, target.address(), request, 30.0))
        header = f"X-Consul-Token: {TOKEN}\r\n"
    lookup = target.api.lookup("service-0")._replace(headers=header)
    wait_until("all nodes accept the token", lambda: all(succeeds(at, lookup) for at in target.addresses))
    return header
