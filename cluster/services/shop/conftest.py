"""Starts three nodes that deny by default, and the services with tokens of their own."""

import os
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from raftreg.client import Client

HERE = Path(__file__).parent
MANAGEMENT_TOKEN = str(uuid.uuid4())


@pytest.fixture(scope="module")
def cluster(raftreg_cluster, tmp_path_factory):
    token_file = tmp_path_factory.mktemp("acl") / "management.token"
    token_file.touch(mode=0o600)
    token_file.write_text(MANAGEMENT_TOKEN)
    with raftreg_cluster(3, acl="deny", acl_management_token_file=str(token_file)) as started:
        yield started


@pytest.fixture(scope="module")
def registry(cluster):
    with Client(cluster.addresses, token=MANAGEMENT_TOKEN, timeout=30) as client:
        yield client


@pytest.fixture(scope="module")
def processes(cluster, registry):
    """One instance of stock and two of shop, by process ID."""
    registry.kv.put("shop/settings/currency", "EUR")
    policy = create(cluster, "policy", Name="shop", Rules=(HERE / "shop.hcl").read_text())
    policies = {"stock": [], "shop": [{"ID": policy["ID"]}]}
    started = {}
    with ExitStack() as stack:
        for name in ("stock", "shop", "shop"):
            token = create(
                cluster, "token", ServiceIdentities=[{"ServiceName": name}], Policies=policies[name]
            )
            process = stack.enter_context(start(name, cluster, token["SecretID"]))
            stack.callback(process.kill)
            started[process.pid] = process
        yield started


def create(cluster, kind, **fields):
    url = f"{cluster.addresses.split(',')[0]}/v1/acl/{kind}"
    headers = {"X-Consul-Token": MANAGEMENT_TOKEN}
    return httpx.put(url, json=fields, headers=headers, timeout=30, trust_env=False).raise_for_status().json()


def start(name, cluster, token):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    environment = {
        key: value for key, value in os.environ.items() if not key.startswith(("RAFTREG_", "CONSUL_"))
    }
    environment |= {"PORT": str(port), "RAFTREG_HTTP_ADDR": cluster.addresses, "RAFTREG_HTTP_TOKEN": token}
    return subprocess.Popen([sys.executable, HERE / f"{name}.py"], env=environment)
