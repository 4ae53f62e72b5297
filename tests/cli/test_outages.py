"""Long-running commands with a replaced cluster or a failing handler. tests/matrix has the other faults."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.cli.receiver import Receiver
from tests.cli.test_cli import Runner
from tests.cli.test_kv_history import register, write
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until


class Background:
    """A command whose output goes to files."""

    def __init__(self, folder, address, arguments):
        folder.mkdir()
        self._stdout = folder / "stdout"
        self._stderr = folder / "stderr"
        environ = os.environ | {"RAFTREG_HTTP_ADDR": address, "PYTHONPATH": os.pathsep.join(sys.path)}
        with self._stdout.open("wb") as stdout, self._stderr.open("wb") as stderr:
            command = [sys.executable, "-m", "raftreg", *arguments]
            self.process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=environ)

    def lines(self):
        return self._stdout.read_text().splitlines()

    def prints(self, text):
        return wait_until(text, lambda: text in self._stdout.read_text())

    def logs(self, text):
        return wait_until(text, lambda: text in self._stderr.read_text())


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(address, *arguments):
            command = Background(tmp_path / str(len(list(tmp_path.iterdir()))), address, arguments)
            stack.callback(command.process.wait)
            stack.callback(command.process.kill)
            return command

        yield start


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


def test_watches_of_the_catalog_keep_what_a_new_cluster_lacks(start, address):
    registration = ("services", "register", "web", "--ttl", "10m")
    with DevNode(http=address):
        Runner(address).output(*registration)
        watches = [start(address, "watch", *what.split()) for what in ("service web", "services", "checks")]
        assert all(watch.prints("web") for watch in watches)
    with DevNode(http=address):
        assert all(watch.logs("The cluster was replaced") for watch in watches)
        Runner(address).output(*registration)
        assert all(watch.logs("has recovered") for watch in watches)
        assert all("web" in line for watch in watches for line in watch.lines())
        Runner(address).output("services", "deregister", "web")
        wait_until("a real deletion", lambda: all("web" not in watch.lines()[-1] for watch in watches))


def test_a_webhook_gets_a_reset_when_the_cluster_is_replaced(start, address):
    with Receiver() as receiver:
        with DevNode(http=address):
            sender = start(address, "events", "--post", receiver.url, "--name", "feed", "--under", "a/")
            sender.prints("sending changes")
            Runner(address).output("kv", "put", "a/old", "1")
            wait_until("the change", lambda: "a/old" in receiver.changed())
        with DevNode(http=address):
            wait_until("the feed is taken again", lambda: len(sender.lines()) == 2)
            Runner(address).output("kv", "put", "a/new", "1")
            wait_until("the change", lambda: "a/new" in receiver.changed())
    assert "raftreg.reset" == receiver.events[-2]["type"]


def test_waiting_for_a_lock_outlasts_an_outage_and_the_session(start, address):
    with DevNode(http=address) as node:
        start(address, "lock", "job", "--", "sh", "-c", "echo first; exec sleep 600").prints("first")
        waiter = start(address, "lock", "job", "--ttl", "10s", "--", "echo", "second")
        wait_until("its session", lambda: len(request(node.port, "GET", "/v1/session/list").json()) == 2)
    assert waiter.logs("is not up to date")
    with DevNode(http=address):
        assert 0 == waiter.process.wait(60)
    assert ["second"] == waiter.lines()
    assert waiter.logs("has recovered")


def test_only_a_command_that_succeeded_is_evidence_for_a_rollout(start, cli, node):
    register(node, "shop")
    write(cli, "shop/a", b"old")
    watch = ("watch", "prefix", "shop/", "--instance")
    # "bmV3" is "new" in base64.
    failing = start(node.address, *watch, "shop-1", "--", "sh", "-c", "echo ran; ! grep -q bmV3")
    failing.prints("ran")
    options = ("--steps", "90", "--wait", "1h", "--json")
    rollout = json.loads(cli.output("kv", "rollout", "start", "shop", "shop/a=new", *options))
    assert failing.logs("exited with code 1")
    start(
        node.address, *watch, "shop-1", "--", "sh", "-c", "echo hangs; while kill -0 $PPID; do sleep 1; done"
    ).prints("hangs")
    start(node.address, *watch, "shop-2", "--", "true")

    def fetched():
        targets = request(node.port, "GET", f"/v1/raftreg/kv/rollouts/{rollout['ID']}").json()["Targets"]
        return [target["ID"] for target in targets if target["Version"]] or None

    assert ["shop-2"] == wait_until("the evidence", fetched)
