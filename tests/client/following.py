"""A program that follows a service, settings and keys, for the tests of what it does when its registry changes."""

import json
import threading
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection

from raftreg.client import RaftregError
from tests.e2e.cluster import wait_until


@dataclass
class Pool:
    size: int = 0
    name: str = "default"


def logged(caplog, level, text=""):
    """Return the client's log messages of one level that contain the text."""
    records = [one for one in caplog.records if one.name == "raftreg.client" and one.levelname == level]
    return [one.getMessage() for one in records if text in one.getMessage()]


def call(node, method, path, body=None, token=""):
    """Send a request below /v1, and return the JSON response."""
    with closing(HTTPConnection(node.address, timeout=30)) as connection:
        content = None if body is None else json.dumps(body)
        connection.request(method, f"/v1/{path}", content, {"X-Consul-Token": token})
        response = connection.getresponse()
        content = response.read()
    assert 200 == response.status, content
    return json.loads(content or "null")


def register(node, port, token=""):
    body = {"Name": "db", "ID": f"db-{port}", "Address": "127.0.0.1", "Port": port}
    call(node, "PUT", "agent/service/register", body, token)


def fill(node, token=""):
    register(node, 1, token)
    call(node, "PUT", "kv/pool/size", 5, token)
    call(node, "PUT", "kv/pool/name", 7, token)


def eventually(condition):
    wait_until("the condition", lambda: bool(condition()), 60)


class Consumer(threading.Thread):
    """Collects the values of an iterator, and the error that ends it."""

    def __init__(self, iterator):
        super().__init__(daemon=True)
        self._iterator = iterator
        self.values = []
        self.error = None
        self.start()

    def run(self):
        try:
            for value in self._iterator:
                self.values.append(value)
        except RaftregError as error:
            self.error = error


class Follower:
    """Has three watches on what `fill` stores."""

    def __init__(self, registry):
        self.registry = registry
        self.settings = registry.config("pool/", Pool)
        self.keys = Consumer(registry.kv.watch("pool/"))
        eventually(lambda: len(self.keys.values) == 2)
        self.assert_first_data()

    def ports(self):
        return [instance.port for instance in self.registry.lookup("db")]

    def errors(self, text=""):
        return [
            watch.error for watch in self.registry.health().watches if watch.error and text in watch.error
        ]

    def deleted_keys(self):
        return [entry.key for entry in self.keys.values if entry.deleted]

    def assert_first_data(self):
        assert [1] == self.ports()
        assert Pool(5, "7") == self.settings.value
        assert [] == self.deleted_keys()
