"""Measures what healthy clients notice of a node failure, and how soon real failures are noticed meanwhile."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftreg.bench import socket_owners
from raftreg.bench.cluster import SETTLE_S, BenchCluster
from raftreg.bench.election import failed, running
from raftreg.bench.load import NotMeasured, expect_ok
from raftreg.clock import stopwatch
from raftreg.verify.client import NodeConnection, NodeResponse, NoResponse, NotSent
from raftreg.verify.local_cluster import LocalCluster
from raftreg.versions import LEVEL_MAX

# The first is the control. The others hit the leader, except for the restart of every node in turn.
FAULTS: tuple[str, ...] = ("none", "rolling_restart", "kill", "pause", "partition")
if socket_owners.is_supported():
    FAULTS += ("lost_route",)
# Each kind of check has a service that stays healthy, and one whose instances really fail during each fault.
KINDS = ("probe", "heartbeat")
INTERVAL_S = 1
TTL_S = 4
SESSION_TTL_S = 10
HEARTBEAT_S = 0.5
TIMEOUT_S = 1.0
WAIT_S = 1.0
POLL_S = 0.05
# A node stays down for at least DOWN_S, and until the real failures are noticed, but no longer than NOTICE_S.
DOWN_S = 2.0
NOTICE_S = 10.0
# Late effects of a fault still count for this long after the cluster has recovered.
AFTER_RECOVERY_S = 1.5


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """What the clients saw from one fault until the cluster had recovered."""

    fault: str
    # By kind of check: the time until every failed instance was critical, or None if that took over NOTICE_S.
    noticed_s: dict[str, float | None]
    # Blocking queries on a healthy service that returned a new index, and those that returned other instances.
    wakeups: int = 0
    changed_lookups: int = 0
    lost_locks: int = 0
    requests: int = 0
    # Requests that succeeded on another node, and those that were rejected or failed on every node.
    retried_requests: int = 0
    failed_requests: int = 0

    @property
    def is_harmless(self) -> bool:
        """Whether clients that fail over saw nothing of the fault, and the real failures were noticed."""
        seen = self.wakeups, self.changed_lookups, self.lost_locks, self.failed_requests
        return not any(seen) and None not in self.noticed_s.values()


class _Client:
    """Sends one request at a time to one node, and moves on to the next node after an error."""

    def __init__(self, cluster: BenchCluster, home: int, counts: Counter[str], timeout_s: float) -> None:
        self._connections = [NodeConnection(at, timeout_s) for at in cluster.target.nodes.values()]
        self._counts = counts
        self.home = self.current = home

    async def send(self, method: str, path: str, *, may_be_missing: bool = False) -> NodeResponse | None:
        """Try each node once, and count the outcome. Return None if the request failed."""
        self._counts["requests"] += 1
        first = self.current
        size = len(self._connections)
        for attempt in range(size):
            with suppress(NotSent, NoResponse):
                response = await self._connections[(first + attempt) % size].request(method, f"/v1/{path}")
                if response.status == 200 or (may_be_missing and response.status == 404):
                    self._counts["retried_requests"] += attempt > 0
                    return response
                if response.status < 500:
                    break
            self.current = (first + attempt + 1) % size
        self._counts["failed_requests"] += 1
        return None

    def close(self) -> None:
        for connection in self._connections:
            connection.close()


class ClientFleet:
    """For each node: one instance of every service, a watcher of each healthy service, and a lock holder."""

    def __init__(self, cluster: BenchCluster) -> None:
        self._cluster = cluster
        self._counts: Counter[str] = Counter()
        self._clients: list[_Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._sessions: dict[str, str] = {}
        self._is_failing = False
        self._ignored_pid: int | None = None  # of the node whose probes are sent to the black hole
        self._black_hole_port = 0

    @asynccontextmanager
    async def started(self) -> AsyncIterator[None]:
        """Run the clients until the block ends. Raises a RaftregError if they cannot be set up."""
        await wait_until_formed(self._cluster)
        with ExitStack() as stack:
            server = await asyncio.start_server(self._respond, "127.0.0.1", 0)
            stack.callback(server.close)
            self._black_hole_port = stack.enter_context(_black_hole())

            def client(home: int, timeout_s: float = TIMEOUT_S) -> _Client:
                self._clients.append(_Client(self._cluster, home, self._counts, timeout_s))
                return stack.enter_context(closing(self._clients[-1]))

            for node in self._cluster.nodes:
                await self._register(node, server.sockets[0].getsockname()[1])
                await self._acquire(node)
            loops = []
            for home, node in enumerate(self._cluster.nodes):
                loops += [self._watch(client(home, WAIT_S + TIMEOUT_S), kind) for kind in KINDS]
                loops += [self._beat(client(home), node), self._renew(client(home), node)]
                loops += [self._beat(client(home), node, fails=True)]
            async with running(*loops) as self._tasks:
                await self._recover()
                self._counts.clear()
                yield

    async def measure(self, fault: str) -> FaultImpact:
        """Inject one of the FAULTS and undo it. Raises a RaftregError if the cluster does not recover."""
        cluster = self._cluster
        leader = await cluster.settle()
        victim, *others = cluster.nodes if fault == "rolling_restart" else [leader]
        survivor = next(node for node in cluster.nodes if node != victim)
        try:
            if fault == "none":
                detection_s = await self._fail_instances(survivor)
            elif fault == "lost_route":
                detection_s = await self._lose_route(victim, survivor)
            else:
                async with failed(cluster, "stop" if others else fault, victim) as fault_task:
                    await fault_task
                    detection_s, _ = await asyncio.gather(
                        self._fail_instances(survivor), asyncio.sleep(DOWN_S)
                    )
            for node in others:
                await cluster.settle()
                async with failed(cluster, "stop", node) as fault_task:
                    await fault_task
                    await asyncio.sleep(DOWN_S)
            await self._recover()
            return FaultImpact(fault, detection_s, **self._counts)
        finally:
            self._counts.clear()

    async def _lose_route(self, victim: str, survivor: str) -> dict[str, float | None]:
        """Keep the probes of one node from connecting until it reports that, and fail the instances meanwhile."""

        async def is_reported() -> bool:
            return "probe" in (await self._call(victim, "GET", "raftreg/doctor"))["Unreachable"]["Services"]

        target = self._cluster.target
        assert isinstance(target, LocalCluster), "the impact part starts its own cluster"
        self._ignored_pid = target.pid_of(victim)
        try:
            detection_s = await self._fail_instances(survivor)
            await _wait_until(f"{victim} did not report its unreachable targets", is_reported)
            return detection_s
        finally:
            self._ignored_pid = None

    async def _recover(self) -> None:
        """Wait until every instance passes, return the clients to their nodes, and count and retake lost locks."""
        await self._cluster.settle()
        await _wait_until("the instances did not pass", self._all_pass)
        for client in self._clients:
            client.current = client.home
        await asyncio.sleep(AFTER_RECOVERY_S)
        for node, session in self._sessions.items():
            (key,) = await self._call(node, "GET", f"kv/lock/{node}")
            if key.get("Session") != session:
                self._counts["lost_locks"] += 1
                await self._acquire(node)
        for task in self._tasks:
            if task.done():
                task.result()

    async def _fail_instances(self, survivor: str) -> dict[str, float | None]:
        """Fail the instances of the failing services until their own checks are critical, and return the times."""
        began = stopwatch()
        self._is_failing = True
        detection_s: dict[str, float | None] = dict.fromkeys(KINDS)
        client = _Client(self._cluster, self._cluster.nodes.index(survivor), Counter(), TIMEOUT_S)
        try:
            while None in detection_s.values() and stopwatch() - began < NOTICE_S:
                for kind in (kind for kind in KINDS if detection_s[kind] is None):
                    response = await client.send("GET", f"health/checks/failing-{kind}")
                    if response and {check["Status"] for check in json.loads(response.body)} == {"critical"}:
                        detection_s[kind] = stopwatch() - began
                await asyncio.sleep(POLL_S)
        finally:
            self._is_failing = False
            client.close()
        return detection_s

    async def _call(self, node: str, method: str, path: str, body: object = None) -> Any:
        """Send a request that is not counted, and return its JSON. Raises a RaftregError if it fails."""
        data = b"" if body is None else json.dumps(body).encode()
        response = await self._cluster.on(node, lambda to: to.request(method, f"/v1/{path}", data))
        return json.loads(expect_ok(response).body or b"null")

    async def _all_pass(self) -> bool:
        nodes = self._cluster.nodes
        names = (*KINDS, *(f"failing-{kind}" for kind in KINDS))
        found = [await self._call(nodes[0], "GET", f"health/service/{name}?passing") for name in names]
        return all(len(rows) == len(nodes) for rows in found)

    async def _register(self, node: str, port: int) -> None:
        for prefix in ("", "failing-"):
            url = f"http://127.0.0.1:{port}/{prefix}probe"
            probe = {"HTTP": url, "Interval": f"{INTERVAL_S}s", "Timeout": f"{TTL_S}s"}
            for kind, check in zip(KINDS, (probe, {"TTL": f"{TTL_S}s"}), strict=True):
                name = prefix + kind
                instance = {"ID": f"{name}-{node}", "Name": name, "Address": "127.0.0.1", "Check": check}
                await self._call(node, "PUT", "agent/service/register", instance)

    async def _acquire(self, node: str) -> None:
        """Take a lock with a new session that has the default checks."""
        options = {"TTL": f"{SESSION_TTL_S}s", "LockDelay": "1ms"}
        session = self._sessions[node] = (await self._call(node, "PUT", "session/create", options))["ID"]
        acquire = partial(self._call, node, "PUT", f"kv/lock/{node}?acquire={session}")
        await _wait_until(f"the lock of {node} was not free", acquire)

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Respond to a probe. A node that fails may abandon it."""
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            _, port = writer.get_extra_info("peername")
            _, own_port = writer.get_extra_info("sockname")
            if self._ignored_pid and await asyncio.to_thread(
                socket_owners.owns_connection, self._ignored_pid, port, own_port
            ):
                # Dropping one process's packets needs root. A redirect gives it the same timeout while connecting.
                location = b"http://127.0.0.1:%d/" % self._black_hole_port
                writer.write(b"HTTP/1.1 302 Found\r\nLocation: %s\r\nContent-Length: 0\r\n\r\n" % location)
                return
            status = b"500 Failing" if b"/failing-" in head and self._is_failing else b"200 OK"
            writer.write(b"HTTP/1.1 %s\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)

    async def _watch(self, client: _Client, service: str) -> None:
        index = 0
        instances = set[str]()
        while True:
            path = f"health/service/{service}?passing&index={index}&wait={WAIT_S:g}s"
            if response := await client.send("GET", path):
                found = {row["Service"]["ID"] for row in json.loads(response.body)}
                self._counts["wakeups"] += response.index != index
                self._counts["changed_lookups"] += found != instances
                index = response.index or 0
                instances = found
            await asyncio.sleep(POLL_S)

    async def _beat(self, client: _Client, node: str, *, fails: bool = False) -> None:
        while True:
            if not (fails and self._is_failing):
                await client.send("PUT", f"agent/check/pass/service:{'failing-' * fails}heartbeat-{node}")
            await asyncio.sleep(HEARTBEAT_S)

    async def _renew(self, client: _Client, node: str) -> None:
        while True:
            # A session that has ended is counted once, as a lost lock.
            await client.send("PUT", f"session/renew/{self._sessions[node]}", may_be_missing=True)
            await asyncio.sleep(SESSION_TTL_S / 5)


@contextmanager
def _black_hole() -> Iterator[int]:
    """Yield a loopback port whose accept queue is full, so that Linux drops attempts to connect."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        socket.create_connection(server.getsockname()),
    ):
        yield server.getsockname()[1]


async def wait_until_formed(cluster: BenchCluster) -> None:
    """Wait until every node has the newest feature level, and is in the catalog, which sessions need."""

    async def get(node: str, path: str) -> Any:
        response = await cluster.on(node, lambda connection: connection.request("GET", path))
        return json.loads(expect_ok(response).body)

    async def is_formed() -> bool:
        levels = {(await get(node, "/v1/raftreg/status"))["FeatureLevel"] for node in cluster.nodes}
        members = await get(cluster.nodes[0], "/v1/health/service/consul?passing")
        return levels == {LEVEL_MAX} and len(members) == len(cluster.nodes)

    await _wait_until("the feature level was not raised", is_formed)


async def _wait_until(problem: str, holds: Callable[[], Awaitable[bool]]) -> None:
    deadline = stopwatch() + SETTLE_S
    while not await holds():
        if stopwatch() > deadline:
            raise NotMeasured(f"{problem} within {SETTLE_S:g} s")
        await asyncio.sleep(2 * POLL_S)
