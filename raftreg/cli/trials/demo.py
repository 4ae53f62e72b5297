"""`raftreg demo`: a local cluster with sample services, whose leader is killed periodically."""

import asyncio
import http.client
import json
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

import click

from raftreg.cli.common.options import seconds
from raftreg.cli.common.output import warn
from raftreg.cli.common.transport import Client, CommandFailed, Timeouts
from raftreg.cli.trials.demo_shop import Shop
from raftreg.clock import SystemClock
from raftreg.formats.addresses import Address
from raftreg.runtime.startup import check_free
from raftreg.testing.process import CannotAct, local_nodes

# The demo's three node processes, with their data in one directory.

NODES: Final = ("n1", "n2", "n3")
_RAFT_OFFSET: Final = 10  # Raft port minus HTTP port


class DemoNodes:
    """Starts and stops the nodes. As a context manager, it stops all of them on exit."""

    def __init__(self, folder: Path, base_port: int) -> None:
        self.ports = {name: base_port + number for number, name in enumerate(NODES)}
        port_pairs = {name: (port, port + _RAFT_OFFSET) for name, port in self.ports.items()}
        self._nodes = local_nodes(folder, port_pairs)

    def __enter__(self) -> "DemoNodes":
        for name in NODES:
            self.start(name)
        return self

    def __exit__(self, *_: object) -> None:
        for node in self._nodes.values():
            node.signal(signal.SIGTERM)
        for node in self._nodes.values():
            # A node that does not stop in time has been killed.
            with suppress(CannotAct):
                asyncio.run(node.wait())

    def start(self, name: str) -> None:
        """Start or restart a node. The user's RAFTREG_ variables are ignored."""
        self._nodes[name].start()

    def kill(self, name: str) -> None:
        self._nodes[name].end()

    def check(self) -> None:
        """Raise CommandFailed, with the node's last log line, if a node has exited unexpectedly."""
        for name, node in self._nodes.items():
            if node.death():
                raise CommandFailed(f"{name} exited: {node.last_line()}; try another --base-port")


# The services that really run: two instances each of `user` and `order`. `order` discovers and calls `user`.

INSTANCES: Final = ("user-1", "user-2", "order-1", "order-2")
_RESPONSE_TIMEOUT_S: Final = 5.0


@contextmanager
def running(new_client: Callable[[], Client], base_port: int) -> Iterator[None]:
    """Start and register all instances, and stop them on exit."""
    with ExitStack() as stack:
        for number, name in enumerate(INSTANCES):
            server = ThreadingHTTPServer(("127.0.0.1", base_port + number), _handler(name, new_client))
            stack.callback(server.server_close)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
            _register(new_client(), name, server.server_port)
        yield


def _register(client: Client, name: str, port: int) -> None:
    service = name.partition("-")[0]
    check = {"HTTP": f"http://127.0.0.1:{port}/health", "Interval": "2s", "Status": "passing"}
    body = {
        "ID": name,
        "Name": service,
        "Address": "127.0.0.1",
        "Port": port,
        "Tags": ["api"],
        "Check": check,
    }
    client.put("/v1/agent/service/register", body)


def _handler(name: str, new_client: Callable[[], Client]) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            """Respond with the instance's name. An `order` instance adds the `user` instance that it called."""
            try:
                calls_upstream = name.startswith("order") and self.path != "/health"
                status = 200
                text = f"{name} asked {ask(new_client(), 'user')}" if calls_upstream else name
            except CommandFailed as failed:
                status = 503
                text = str(failed)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, format: str, *args: object) -> None:
            """Disable request logging."""

    return Handler


def ask(client: Client, service: str) -> str:
    """Call a random healthy instance, with failover, and return its body. Raises CommandFailed if all fail."""
    found = json.loads(client.get(f"/v1/health/service/{service}", {"passing": True}).body)
    first = int(SystemClock().uniform(0, len(found)))
    for row in found[first:] + found[:first]:
        address = Address(row["Service"]["Address"], row["Service"]["Port"])
        connection = http.client.HTTPConnection(*address, timeout=_RESPONSE_TIMEOUT_S)
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            text = response.read().decode("utf-8", "replace")
            if response.status == 200:
                return text
        except (OSError, http.client.HTTPException):
            continue
        finally:
            connection.close()
    raise CommandFailed(f"no instance of {service} responds")


# Runs the demo until Ctrl-C.

_START_S: Final = 60.0
_CALL_PAUSE_S: Final = 0.3
_POLL_S: Final = 0.05
_UI_NODE: Final = NODES[0]  # serves the web UI, so it is never killed
_RESTART_DELAY_S: Final = 5.0  # delay before a killed node is restarted
_SERVICES_OFFSET: Final = 20
_PORTS: Final = 24
_TIMEOUTS: Final = Timeouts(connect_s=1.0, answer_s=12.0, tells=False)


@click.command()
@click.option(
    "--base-port",
    type=click.IntRange(1024, 65000),
    default=8500,
    metavar="N",
    help="First of the 24 ports to use.  [8500]",
)
@click.option(
    "--kill-every",
    metavar="DURATION",
    callback=seconds,
    default="20s",
    help="How often to kill the leader.  [20s]",
)
def demo(base_port: int, kill_every: float) -> None:
    """Run a three-node cluster with sample services, and watch it survive leader failures.

    The cluster holds a small online shop: eight services, a flapping instance, a canary split, settings with a
    history, and a lock that changes hands. The leader is killed periodically and restarted. The first node hands
    over leadership instead, so its address always works. Ctrl-C stops everything and removes all files.

    \b
      raftreg demo
      raftreg demo --base-port 9500 --kill-every 1m
    """
    for port in range(base_port, base_port + _PORTS):
        check_free(Address("127.0.0.1", port), "the demo (--base-port)")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="raftreg-demo-") as folder,
            DemoNodes(Path(folder), base_port) as nodes,
        ):
            _Demo(nodes, base_port).run(kill_every)
    except KeyboardInterrupt:
        click.echo("stopped all nodes and services")


class _Demo:
    """Calls the sample services continuously, kills leaders, and reports the results."""

    def __init__(self, nodes: DemoNodes, base_port: int) -> None:
        self._nodes = nodes
        self._base_port = base_port
        self._clock = SystemClock()
        self._calls = self._failures = 0
        self._shop = Shop(self._client())
        self._began = self._clock.now()

    def run(self, kill_every: float) -> None:
        self._wait_for_leader("", _START_S)
        with running(self._client, self._base_port + _SERVICES_OFFSET):
            self._shop.fill()
            click.echo(f"three nodes are running; the web UI is at http://127.0.0.1:{self._base_port}/ui/")
            click.echo("8 services are registered; order discovers and calls user, and search-2 flaps")
            click.echo(
                f"payment has a canary and a rollout: http://127.0.0.1:{self._base_port}/ui/service?name=payment"
            )
            while True:
                self._move_leadership()
                self._call_for(kill_every)
                self._kill_leader()

    def _client(self) -> Client:
        addresses = (Address("127.0.0.1", port) for port in self._nodes.ports.values())
        return Client(*addresses, patience=_TIMEOUTS)

    def _call_for(self, duration_s: float) -> None:
        """Call the services for `duration_s` seconds, counting failures, and keep the shop busy."""
        end = self._clock.now() + duration_s
        while self._clock.now() < end:
            self._calls += 1
            try:
                ask(self._client(), "order")
            except CommandFailed:
                self._failures += 1
            try:
                self._shop.step(self._clock.now() - self._began)
            except CommandFailed as failed:
                self._nodes.check()
                warn(f"a sample write failed: {failed}")
            threading.Event().wait(_CALL_PAUSE_S)
        self._nodes.check()

    def _move_leadership(self) -> None:
        """If the node that is never killed is the leader, transfer leadership to another one."""
        if self._leader() == _UI_NODE:
            try:
                self._client().call("POST", "/v1/operator/raft/transfer-leader")
            except CommandFailed as failed:
                warn(f"{_UI_NODE} stays the leader for now: {failed}")

    def _kill_leader(self) -> None:
        leader = self._leader()
        if leader is None or leader == _UI_NODE:
            return
        begun = self._clock.now()
        self._nodes.kill(leader)
        following = self._wait_for_leader(leader, _START_S)
        gap_ms = round((self._clock.now() - begun) * 1000)
        click.echo(
            f"killed the leader {leader}; this client saw {following} as the leader {gap_ms} ms after the kill "
            f"(the web UI shows the time between the two leaders, as a node measured it); "
            f"{self._calls} calls so far, {self._failures} failed"
        )
        self._call_for(_RESTART_DELAY_S)
        self._nodes.start(leader)

    def _wait_for_leader(self, other_than: str, timeout_s: float) -> str:
        """Wait for a leader other than `other_than` and return its name. Raises CommandFailed on timeout."""
        end = self._clock.now() + timeout_s
        while self._clock.now() < end:
            found = self._leader()
            if found not in (None, other_than):
                return str(found)
            if not other_than:
                self._nodes.check()
            threading.Event().wait(_POLL_S)
        raise CommandFailed("no leader was elected in time")

    def _leader(self) -> str | None:
        """Return the name of a node that reports itself as leader, or None."""
        for name in NODES:
            try:
                client = Client(Address("127.0.0.1", self._nodes.ports[name]), patience=_TIMEOUTS)
                if client.get("/v1/raftreg/status").table("Role")["Role"] == "leader":
                    return name
            except CommandFailed:
                continue
        return None
