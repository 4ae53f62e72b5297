"""What the tests of the sync read from a node and write to it."""

import json

from tests.e2e.cluster import request


class Catalog:
    """A node's HTTP API."""

    def __init__(self, port, **headers):
        self.port, self.address, self._headers = port, f"127.0.0.1:{port}", headers

    def call(self, method, path, body=None):
        content = None if body is None else json.dumps(body).encode()
        reply = request(self.port, method, f"/v1/{path}", content, **self._headers)
        assert 200 == reply.status, reply.text
        return reply.json() if reply.body else None

    def machine(self, service, address, status="passing", port=5000, node="vm"):
        instance = {"ID": f"{service}-{address}", "Service": service, "Address": address, "Port": port}
        check = {"CheckID": instance["ID"], "Name": "up", "ServiceID": instance["ID"], "Status": status}
        body = {"Node": node, "Address": "192.0.2.1", "Service": instance, "Check": check}
        self.call("PUT", "catalog/register", body | {"SkipNodeUpdate": True})

    def rows(self, service):
        return self.call("GET", f"health/service/{service}")

    def statuses(self, service):
        return {row["Service"]["Address"]: row["Checks"][-1]["Status"] for row in self.rows(service)}

    def health(self):
        """The status and output of each sync's check."""
        return [(one["Status"], one["Output"]) for one in self.call("GET", "health/checks/raftreg-sync")]

    def has_health(self, status, text=""):
        return [True] == [found == status and text in output for found, output in self.health()]
