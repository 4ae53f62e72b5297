"""One node in memory for all tests of the client that need no failover."""

import http.client
import json
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

from raftreg.client import Client
from tests.client.callers import Service
from tests.client.scripts import run_script
from tests.dev_node import DevNode
from tests.kept_cluster import KeptCluster


class Filled:
    """A registry at `port` on this machine, with helpers to populate it."""

    port: int

    def register(self, name: str, port: int, status: str = "passing", **fields: object) -> None:
        """Register an instance with a TTL check that has this status."""
        check = {"TTL": "10m", "Status": status, "Name": "the port"}
        body = {
            "Name": name,
            "ID": f"{name}-{port}",
            "Address": "127.0.0.1",
            "Port": port,
            "Check": check,
        } | fields
        self.put("/v1/agent/service/register", body)

    def put(self, path: str, body: object = None) -> bytes:
        """Send a PUT and return the response body."""
        return self._ask("PUT", path, None if body is None else json.dumps(body))

    def get(self, path: str) -> bytes:
        """Send a GET and return the response body."""
        return self._ask("GET", path)

    def _ask(self, method: str, path: str, body: str | None = None) -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=20)
        connection.request(method, path, body)
        response = connection.getresponse()
        content = response.read()
        connection.close()
        assert response.status == 200, content
        return content


class Registrar(Filled, DevNode):
    """One node."""


class Trio(Filled):
    """Three nodes. `address` has all of them."""

    def __init__(self, cluster: KeptCluster) -> None:
        self.address = cluster.addresses.replace("http://", "")
        self.port = int(self.address.rpartition(":")[2])


@pytest.fixture(scope="module")
def trio() -> Iterator[Trio]:
    """Three real nodes for the tests of a module."""
    with KeptCluster() as cluster:
        yield Trio(cluster)


@pytest.fixture(scope="session")
def node() -> Iterator[Registrar]:
    """The node. Tests share it, so each uses names of its own."""
    with Registrar() as started:
        yield started


@pytest.fixture
def registry(node):
    """A synchronous client of the shared node."""
    with Client(node.address) as client:
        yield client


@pytest.fixture
def service(node):
    """A service at the shared node, without instances."""
    with ExitStack() as stack:
        yield Service(node, stack)


@pytest.fixture
def run(node):
    """Return `run_script` for the shared node."""
    return partial(run_script, node)


@pytest.fixture
def short_waits(monkeypatch, caplog):
    """Shorten the client's waits, and capture its log."""
    monkeypatch.setattr("raftreg.client.core.transport.WAIT_S", 0.1)
    monkeypatch.setattr("raftreg.client.core.watch._RETRY_S", 0.1)
    caplog.set_level("INFO", "raftreg.client")
