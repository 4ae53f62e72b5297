"""The cluster under measurement, and the few requests that the benchmarks send to it."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import TypeVar

from raftreg.bench.load import BlockingConnection, NotMeasured, expect_ok
from raftreg.clock import stopwatch
from raftreg.errors import RaftregError
from raftreg.tls.client import ClientTls
from raftreg.verify.client import NodeConnection
from raftreg.verify.nemesis import role_and_term
from raftreg.verify.run import POLICY_NEEDED
from raftreg.verify.target import VerifyTarget

T = TypeVar("T")

TIMEOUT_S = 15.0
SETTLE_S = 30.0


class BenchCluster:
    """Speaks Consul's API to the nodes of a target. For another API, override the four methods that take a connection.

    They raise a RaftregError if the request fails.
    """

    def __init__(
        self,
        target: VerifyTarget,
        prefix: str = "raftreg-bench",
        token: str = "",
        tls: ClientTls | None = None,
    ) -> None:
        self.target = target
        self.prefix = prefix
        self._token = token
        self._tls = tls
        self.nodes = list(target.nodes)

    def connect(self, node: str) -> NodeConnection:
        """Return a new keep-alive connection, which connects on its first request."""
        connection = NodeConnection(self.target.nodes[node], TIMEOUT_S, self._token, self._tls)
        # Many TLS handshakes at once are slow, and repeating them would only add load.
        connection.connect_timeout_s = TIMEOUT_S
        return connection

    def connect_blocking(self, node: str) -> NodeConnection:
        """Return a connection with less overhead, for a client that runs alone."""
        return BlockingConnection(self.target.nodes[node], TIMEOUT_S, self._token, self._tls)

    async def put(self, connection: NodeConnection, key: str, value: bytes) -> None:
        """Write a key, and return when the write is committed."""
        expect_ok(await connection.request("PUT", f"/v1/kv/{self.prefix}/{key}", value))

    async def wait_applied(self, connection: NodeConnection, key: str, index: int) -> int:
        """Wait until the node's own copy has the key with an index greater than `index`, and return that index."""
        after = index
        while True:
            path = f"/v1/kv/{self.prefix}/{key}?stale&raw&index={after}&wait=5s"
            response = await connection.request("GET", path)
            after = response.index or 0
            if response.status != 404 and expect_ok(response).index != index:
                return after

    async def leader_seen(self, connection: NodeConnection) -> str:
        """Return any identifier of the leader that the node follows, or "" if it knows none. Must not block."""
        return expect_ok(await connection.request("GET", "/v1/status/leader?stale")).text.strip('"')

    async def is_leader(self, connection: NodeConnection) -> bool:
        response = await connection.request("GET", "/v1/raftreg/status")
        if response.status == 404:
            response = await connection.request("GET", "/v1/agent/self")
        return role_and_term(json.loads(expect_ok(response).body))[0] == "leader"

    async def on(self, node: str, send: Callable[[NodeConnection], Awaitable[T]]) -> T:
        """Send one request to a node on a new connection."""
        with closing(self.connect(node)) as connection:
            return await send(connection)

    async def leaders(self) -> list[str]:
        """Return the nodes that consider themselves the leader now."""
        found = await asyncio.gather(*(self.on(node, self.is_leader) for node in self.nodes))
        return [node for node, leads in zip(self.nodes, found, strict=True) if leads]

    async def settle(self) -> str:
        """Wait until every node accepts a write and exactly one leads, and return it. Raises NotMeasured on timeout."""
        reason = "the nodes did not respond"
        deadline = stopwatch() + SETTLE_S
        leaderless = 0
        while stopwatch() < deadline:
            try:
                for node in self.nodes:
                    await self.on(node, lambda connection: self.put(connection, "ready", b"1"))
                if len(leaders := await self.leaders()) == 1:
                    return leaders[0]
                reason = f"{len(leaders)} nodes claim to be the leader"
                leaderless += not leaders
            except RaftregError as error:
                reason = str(error)
                if "Permission denied" in reason and reason.startswith("HTTP 403"):
                    raise NotMeasured(f"{reason}; {POLICY_NEEDED}") from None
            if leaderless == 10:
                raise NotMeasured(
                    "writes succeed, but none of the nodes is the leader: list all of them in --http"
                )
            if deaths := self.target.deaths():
                raise NotMeasured(deaths[0])
            await asyncio.sleep(0.05)
        raise NotMeasured(f"the cluster was not healthy within {SETTLE_S:g} s: {reason}")
