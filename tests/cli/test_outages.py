"""Long-running commands with a replaced cluster or a failing handler. tests/matrix has the other faults."""

import errno
import json
import os
import subprocess
import sys
import textwrap
import threading
import time
from contextlib import ExitStack

import pytest

from raftreg.cli.common.outages import CommandWatchState
from raftreg.cli.common.transport import Client, Timeouts, Unreachable, call_with_timeout, explain
from raftreg.cli.kv.lock import SessionLock
from raftreg.cli.watches.events import run_at_bursts
from raftreg.client.environment import parse_node
from tests.cli.receiver import Receiver
from tests.cli.test_cli import Runner
from tests.cli.test_kv_history import register, write
from tests.client.test_hidden_data import NODES, Secured
from tests.dev_node import DevNode
from tests.e2e.cluster import free_ports, request, wait_until
from tests.kept_cluster import KeptCluster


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

    def log(self):
        return self._stderr.read_text()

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


def test_a_standby_sender_reports_a_replaced_cluster_once_and_sends_a_reset(start, address):
    with Receiver() as receiver:
        feed = ("events", "--post", receiver.url, "--name", "feed", "--under", "a/")
        with DevNode(http=address) as node:
            active = start(address, *feed)
            active.prints("sending changes")
            standby = start(address, *feed)
            wait_until("its session", lambda: len(request(node.port, "GET", "/v1/session/list").json()) == 2)
            # Nothing shows that it has begun to wait.
            time.sleep(1)
        active.process.kill()
        standby.logs("feed feed is not up to date")
        with DevNode(http=address):
            standby.prints("sending changes")
            Runner(address).output("kv", "put", "a/new", "1")
            wait_until("the change", lambda: "a/new" in receiver.changed())
            log = standby.log()
    assert ["raftreg.reset", "raftreg.change"] == [event["type"] for event in receiver.events]
    assert (1, 1) == (log.count("is not up to date"), log.count("has recovered"))


def test_a_waiter_gets_the_lock_although_its_node_is_frozen(monkeypatch):
    monkeypatch.setattr("raftreg.cli.kv.lock.BLOCK_S", 1.0)
    with KeptCluster(3) as cluster:
        addresses = [parse_node(address) for address in cluster.addresses.split(",")]
        holder = SessionLock(Client(addresses[1]), "job/.lock", 1000)
        holder.create("holder", "1000s")
        holder.acquire(None)
        client = Client(*addresses, patience=Timeouts(answer_s=1000))
        call = client.call

        def freeze_and_call(method, path, parameters=None, *arguments, **named):
            if "index" in (parameters or {}):
                monkeypatch.setattr(client, "call", call)
                cluster.pause("n1")
                threading.Thread(target=holder.give_back).start()
            return call(method, path, parameters, *arguments, **named)

        monkeypatch.setattr(client, "call", freeze_and_call)
        waiter = SessionLock(client, "job/.lock", 1000)
        waiter.create("waiter", "1000s")
        call_with_timeout(30, lambda: waiter.acquire(None))
        assert waiter.token > holder.token
        cluster.resume("n1")
        waiter.give_back()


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


def test_watch_prints_the_deletion_of_all_that_its_token_may_read(start, monkeypatch):
    with DevNode(acl="allow") as node:
        secured = Secured(node)
        secured.allow(NODES + 'key "pool/size" { policy = "read" }\nservice "db" { policy = "read" }')
        monkeypatch.setenv("RAFTREG_HTTP_TOKEN", secured.token["SecretID"])
        keys = start(node.address, "watch", "prefix", "pool/")
        services = start(node.address, "watch", "services")
        keys.prints("pool/size")
        services.prints("db")
        secured.call("DELETE", "kv/pool/size")
        secured.call("PUT", "agent/service/deregister/db-1")
        assert keys.prints("[]")
        assert services.prints("{}")


def test_waiting_commands_outlast_a_deleted_token(start, tmp_path_factory, monkeypatch):
    file = tmp_path_factory.mktemp("credentials") / "token"
    monkeypatch.setenv("RAFTREG_HTTP_TOKEN_FILE", str(file))
    with DevNode(acl="allow") as node, Receiver() as receiver:
        secured = Secured(node)
        secured.allow(NODES + 'key_prefix "" { policy = "write" }\nsession_prefix "" { policy = "write" }')
        file.write_text(secured.token["SecretID"])
        holder = secured.call("PUT", "session/create", {"LockDelay": "0s"})["ID"]
        for prefix in ("job", "raftreg/feeds/feed"):
            secured.call("PUT", f"kv/{prefix}/.lock?acquire={holder}")
        standby = start(node.address, "events", "--post", receiver.url, "--name", "feed")
        wait_until("its session", lambda: len(secured.call("GET", "session/list")) == 2)
        waiter = start(node.address, "lock", "job", "--ttl", "1000s", "--", "echo", "acquired")

        def seconds_left():
            sessions = secured.call("GET", "raftreg/sessions")
            return next((row["Left"] for row in sessions if row["Name"] == "raftreg lock job"), None)

        # Nothing shows that a command has begun to wait, so let its session age.
        at_first = wait_until("its session", seconds_left)
        wait_until("it waits", lambda: seconds_left() < at_first - 3)
        secured.call("DELETE", f"acl/token/{secured.token['AccessorID']}")
        assert waiter.logs("valid token")
        assert standby.logs("feed feed is not up to date")
        file.write_text(secured.new_token()["SecretID"])
        assert standby.logs("feed feed has recovered")
        secured.call("PUT", f"session/destroy/{holder}")
        assert waiter.prints("acquired")
        assert standby.prints("sending changes")


def test_lock_with_a_long_ttl_reports_a_frozen_node(monkeypatch):
    lines = []
    monkeypatch.setattr("raftreg.cli.common.output.warn", lines.append)
    with KeptCluster(1) as cluster:
        lock = SessionLock(Client(parse_node(cluster.addresses)), "job/.lock", 1000)
        lock.create("job", "1000s")
        lock.acquire(None)
        cluster.pause("n1")
        monkeypatch.setattr("raftreg.cli.kv.lock._SILENT_S", 0.1)
        wait_until("the warning", lambda: bool(lines))
        cluster.resume("n1")
        lock.give_back()
    assert "No node has responded" in lines[0]


def test_events_prints_the_history_of_a_node_without_a_quorum(start):
    with KeptCluster(2) as cluster:
        client = Client(parse_node(cluster.addresses.split(",")[0]))
        index = client.call("PUT", "/v1/kv/before").index
        client.get("/v1/kv/before")  # The node has now applied the write.
        cluster.kill("n2")
        assert start(str(client.address), "events", "--since", str(index - 1)).prints("before")


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_run_keeps_its_instance_although_its_log_cannot_be_written(node):
    arguments = ["run", "--service", "mute", "--id", "mute", "--port", "1", "--check", "none", "--", "cat"]
    command = [sys.executable, "-m", "raftreg", "--http-addr", node.address, *arguments]
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONUNBUFFERED": ""}

    def is_registered():
        return request(node.port, "GET", "/v1/agent/service/mute").status == 200

    with (
        open("/dev/full", "wb") as full_disk,
        subprocess.Popen(command, stdin=subprocess.PIPE, stderr=full_disk, env=environ) as process,
    ):
        wait_until("the instance", is_registered)
        request(node.port, "PUT", "/v1/agent/service/deregister/mute")
        wait_until("the instance is back", is_registered, 20)
    assert (0, False) == (process.returncode, is_registered())


def test_watch_reports_a_command_that_fails(start, node):
    assert start(node.address, "watch", "key", "a", "--", "sh", "-c", "exit 3").logs("exited with code 3")


def test_events_runs_a_command_again_that_could_not_be_started(monkeypatch, capsys):
    inputs = []

    def run(command, environ, stdin):
        inputs.append(stdin)
        if len(inputs) == 1:
            raise OSError(errno.ENOMEM, "Cannot allocate memory")
        return 0

    monkeypatch.setattr("raftreg.cli.watches.events.run_handler", run)
    monkeypatch.setattr("raftreg.cli.watches.events._PAUSE_MAX_S", 0.01)
    run_at_bursts(iter([("change", {"Changes": [{"Key": "a"}]})]), "reload")
    assert inputs[0] == inputs[1]
    assert "Cannot allocate memory" in capsys.readouterr().err


@pytest.mark.parametrize("node", ["http://192.0.2.1:8500", "https://192.0.2.1:8501"])
def test_a_closed_connection_is_reported_in_whole_sentences(node, capsys):
    cause = explain(ConnectionResetError(), parse_node(node), is_default=False)
    CommandWatchState("lock").fail(Unreachable(cause))
    warning = capsys.readouterr().err
    assert f"{cause}. If this lasts" in warning
    assert "?." not in warning


def test_a_signal_ends_an_idle_watch_even_if_it_does_not_interrupt_the_wait():
    """This needs a new process, because other tests may have changed signal handlers or masks."""
    program = """
        import asyncio, signal, threading
        from raftreg.cli.watches.following import _blocking
        async def signal_own_thread():
            await asyncio.sleep(0.2)
            signal.pthread_kill(threading.get_ident(), signal.SIGINT)
            await asyncio.sleep(10)
            print("changed")
            yield
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        try:
            next(_blocking(signal_own_thread()))
        except KeyboardInterrupt:
            print("interrupted")
    """
    printed = subprocess.check_output([sys.executable, "-c", textwrap.dedent(program)], text=True, timeout=60)
    assert "interrupted\n" == printed
