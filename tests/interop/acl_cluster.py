"""A default-deny cluster for one client, with exactly the permissions that docs/acl.md lists for it."""

import http.client
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.dev_node import DevNode


class Closed:
    """A node of mode `deny`, and the token of the client."""

    def __init__(self, node: DevNode, rules: str) -> None:
        """Create the tokens, then switch to default deny."""
        self.port = node.port
        self._first = ""
        self._first = self.call("PUT", "/v1/acl/bootstrap?mode=allow")["SecretID"]
        self.call("PUT", "/v1/acl/policy", {"Name": "client", "Rules": rules})
        self.token: str = self.call("PUT", "/v1/acl/token", {"Policies": [{"Name": "client"}]})["SecretID"]
        self.call("PUT", "/v1/raftreg/acl/mode", {"Mode": "deny"})

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request with the management token."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        headers = {"X-Consul-Token": self._first} if self._first else {}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
        connection.close()
        assert 200 == response.status, (path, text)
        return json.loads(text) if text else None

    def missing(self) -> set[str]:
        """Return the permissions that requests lacked."""
        return {row["Needs"] for row in self.call("GET", "/v1/raftreg/acl/missing")}


@contextmanager
def closed(rules: str) -> Iterator[Closed]:
    """Run such a node."""
    with DevNode(node="n1") as node:
        yield Closed(node, rules)
