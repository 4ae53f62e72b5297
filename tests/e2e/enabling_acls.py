"""Upgrades a cluster from the previous release and enables ACLs, under client load."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import Cluster, Node, Reply, wait_until

CLIENTS = 3
MANUAL = Path(__file__).resolve().parent.parent.parent / "docs" / "acl.md"
RULES = """
key_prefix "{name}/" {{ policy = "write" }}
service "{name}" {{ policy = "write" }}
node_prefix "" {{ policy = "read" }}
"""
_PAUSE_S = 0.01
_PATIENCE_S = 30.0
_NO_TOKEN = (403, "Permission denied")


class Client(threading.Thread):
    """Writes and reads its key, and registers and discovers its service, on each node in turn."""

    def __init__(self, name: str, nodes: list[Node]) -> None:
        super().__init__(name=name, daemon=True)
        self.secret = ""
        self.rounds = 0
        self.errors: list[str] = []
        self.over = threading.Event()
        self._nodes = nodes

    def run(self) -> None:
        """Go on until `over`."""
        while not self.over.wait(_PAUSE_S):
            try:
                self._round()
            except AssertionError as error:
                self.errors.append(str(error))
            self.rounds += 1

    def _round(self) -> None:
        value = str(self.rounds)
        self._ask("PUT", f"kv/{self.name}/x", value)
        found = self._ask("GET", f"kv/{self.name}/x?raw")
        assert value == found.text, f"read {found.text} instead of {value}"
        self._ask("PUT", "agent/service/register", json.dumps({"Name": self.name, "Port": 1}))
        found = self._ask("GET", f"health/service/{self.name}")
        assert found.json(), f"{self.name} is not found"

    def _ask(self, method: str, path: str, body: str = "") -> Reply:
        """Send one request, failing over to the next node if this one stops."""
        headers = {"X_Consul_Token": self.secret} if self.secret else {}
        deadline = time.monotonic() + _PATIENCE_S
        turns = takewhile(lambda _: time.monotonic() < deadline, count(self.rounds))
        for turn in turns:
            node = self._nodes[turn % len(self._nodes)]
            try:
                reply = node.request(method, f"/v1/{path}", body.encode(), **headers)
            except OSError:
                time.sleep(_PAUSE_S)
                continue
            assert reply.status == 200, f"{method} {path} at {node.name}: {reply.status} {reply.text}"
            return reply
        raise AssertionError(f"{method} {path}: no node answered")


class Load:
    """Clients that get tokens, and one that does not."""

    def __init__(self, nodes: list[Node]) -> None:
        self.clients = [Client(f"app{number}", nodes) for number in range(CLIENTS)]
        self.forgotten = Client("forgotten", nodes)

    @property
    def _all(self) -> list[Client]:
        return [*self.clients, self.forgotten]

    def __enter__(self) -> Self:
        for client in self._all:
            client.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for client in self._all:
            client.over.set()
        for client in self._all:
            client.join(_PATIENCE_S)

    def go_on(self, rounds: int = 6) -> None:
        """Wait until each client has sent requests to every node."""
        least = {client: client.rounds + rounds for client in self._all}
        wait_until("the clients", lambda: all(client.rounds >= count for client, count in least.items()))


def command(node: Node, *words: str, secret: str = "") -> str:
    """What a command of raftreg prints."""
    environ = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": os.pathsep.join(sys.path),
        "RAFTREG_HTTP_TOKEN": secret,
    }
    environ["RAFTREG_HTTP_ADDR"] = f"http://127.0.0.1:{node.http}"
    line = [sys.executable, "-m", "raftreg", *words]
    ended = subprocess.run(line, env=environ, capture_output=True, text=True, timeout=120)
    assert 0 == ended.returncode, f"{words}: {ended.stdout}{ended.stderr}"
    return ended.stdout


def close(
    cluster: Cluster, as_former: Callable[[Node], None], as_new: Callable[[Node], None], verify_s: int
) -> dict[str, Any]:
    """Upgrade node by node, give tokens to all clients but one, and enable default deny. Return measurements."""
    nodes = list(cluster.nodes.values())
    for node in nodes:
        as_former(node)
    cluster.start()
    with Load(nodes) as load:
        load.go_on()
        assert all(node.status()["FeatureLevel"] < LEVEL_MAX for node in nodes), (
            "this is not an older release"
        )
        for node in nodes:
            node.signal(signal.SIGTERM)
            node.wait()
            as_new(node)
            node.start()
            wait_until(f"{node.name} is ready", node.is_ready)
        wait_until("the level", lambda: all(node.status()["FeatureLevel"] == LEVEL_MAX for node in nodes))
        assert [] == [error for client in (*load.clients, load.forgotten) for error in client.errors]

        admin = json.loads(command(nodes[0], "acl", "bootstrap", "--format", "json"))["SecretID"]
        for client in load.clients:
            client.secret = _token(nodes[1], admin, client.name, RULES.format(name=client.name))
        load.go_on()
        command(nodes[1], "acl", "missing", "--clear", secret=admin)
        load.go_on()
        missing = command(nodes[2], "acl", "missing", secret=admin)
        assert "forgotten" in missing, missing
        assert not any(client.name in missing for client in load.clients), missing

        command(nodes[0], "acl", "mode", "deny", secret=admin)
        for node in nodes:
            assert _NO_TOKEN == _first(node), f"{node.name} is open"
        load.go_on()
        for node in nodes:
            node.kill()
            node.start()
            first = wait_until(f"{node.name} answers", partial(_first, node))
            assert _NO_TOKEN == first, f"{node.name} is open after kill -9"
            wait_until(f"{node.name} is ready", node.is_ready)
        load.go_on()
        verified = _verify(nodes, admin, verify_s)
        refused = len(load.forgotten.errors)
    assert [] == [error for client in load.clients for error in client.errors]
    assert refused, "the client without a token was not refused"
    return {
        "requests without an error": sum(4 * client.rounds for client in load.clients),
        "missing": missing,
        "verify": verified,
    }


def _verify(nodes: list[Node], admin: str, seconds: int) -> str:
    """Run `raftreg verify` with the policy that the manual gives for it."""
    blocks = MANUAL.read_text("utf-8").split("```")
    (rules,) = (block.removeprefix("hcl") for block in blocks if 'key_prefix "raftreg-verify"' in block)
    secret = _token(nodes[0], admin, "verify", rules)
    everywhere = ",".join(f"127.0.0.1:{node.http}" for node in nodes)
    options = ["--no-report", "--http", everywhere, "--seconds", str(seconds)]
    return command(nodes[0], "verify", *options, secret=secret)


def _token(node: Node, admin: str, name: str, rules: str) -> str:
    """Create a client's token on a node other than the one that it uses next."""
    policy = {"Name": name, "Rules": rules}
    token = {"Policies": [{"Name": name}]}
    assert 200 == node.put("/v1/acl/policy", json.dumps(policy).encode(), X_Consul_Token=admin).status
    return str(node.put("/v1/acl/token", json.dumps(token).encode(), X_Consul_Token=admin).json()["SecretID"])


def _first(node: Node) -> tuple[int, str] | None:
    """A node's response to a client without a token, or None while it is not listening."""
    try:
        reply = node.get("/v1/agent/self")
    except OSError:
        return None
    return reply.status, reply.text
