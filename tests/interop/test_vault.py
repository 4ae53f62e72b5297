"""Vault 2.0.1 with the cluster as its storage: its data, its lock and its entry in the catalog."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import Cluster, free_ports, request, wait_until
from tests.interop.installed import VAULT, needs

pytestmark = needs("vault")


@pytest.fixture
def vaults(trio: Cluster, tmp_path: Path) -> Iterator[dict[int, subprocess.Popen[bytes]]]:
    """Two servers by their ports, each with a node of its own."""
    with ExitStack() as stack:
        found = {}
        for node in (trio["n1"], trio["n2"]):
            port, peers = free_ports(2)
            listener = {
                "address": f"127.0.0.1:{port}",
                "cluster_address": f"127.0.0.1:{peers}",
                "tls_disable": True,
            }
            config = {
                "storage": {"consul": {"address": f"127.0.0.1:{node.http}", "path": "vault/"}},
                "listener": {"tcp": listener},
                "api_addr": f"http://127.0.0.1:{port}",
                "cluster_addr": f"https://127.0.0.1:{peers}",
                "disable_mlock": True,
            }
            file = tmp_path / f"{node.name}.json"
            file.write_text(json.dumps(config))
            log = stack.enter_context(file.with_suffix(".log").open("wb"))
            process = subprocess.Popen([str(VAULT), "server", f"-config={file}"], stdout=log, stderr=log)
            stack.callback(process.wait, timeout=30)
            stack.callback(process.terminate)
            found[port] = process
        yield found


def _call(port: int, method: str, path: str, body: object = None, token: str = "") -> Any:
    """Return a server's response, or None if there is none yet."""
    data = None if body is None else json.dumps(body).encode()
    try:
        reply = request(port, method, f"/v1/{path}", data, X_Vault_Token=token)
    except OSError:
        return None
    return reply.json() if reply.status == 200 else True if reply.status == 204 else None


@pytest.mark.timeout(300)
def test_standby_takes_over_with_the_stored_secrets(
    trio: Cluster, vaults: dict[int, subprocess.Popen[bytes]]
) -> None:

    def active() -> int | None:
        """Return the port of the server that the catalog lists as active."""
        rows = trio["n3"].get("/v1/health/service/vault?passing&tag=active").json()
        return int(rows[0]["Service"]["Port"]) if rows else None

    first, second = vaults
    shares = {"secret_shares": 1, "secret_threshold": 1}
    made = wait_until("Vault has its storage", lambda: _call(first, "PUT", "sys/init", shares))
    for port in vaults:
        assert False is _call(port, "PUT", "sys/unseal", {"key": made["keys"][0]})["sealed"]
        assert first == wait_until("the first one leads", active)
    token = made["root_token"]
    assert wait_until(
        "it takes secrets", lambda: _call(first, "POST", "sys/mounts/kv", {"type": "kv"}, token)
    )
    assert _call(first, "PUT", "kv/name", {"value": "kept"}, token)
    vaults[first].terminate()
    wait_until("the second one leads", lambda: active() == second)
    read = wait_until("it has the secret", lambda: _call(second, "GET", "kv/name", token=token))
    assert {"value": "kept"} == read["data"]
