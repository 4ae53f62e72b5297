"""The API of a three-node cluster in memory, callable from any source address."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from raftreg.api import create_handler
from raftreg.api.context import ApiContext
from raftreg.clock import SystemClock
from raftreg.consensus import Status
from raftreg.duties.checks import CheckDuty
from raftreg.duties.messages import AGAIN_CALL, TTL_CALL
from raftreg.http.message import QueryString, Request, decode_percent
from raftreg.model import SERF_HEALTH, SERVER_SERVICE, Check, Service
from raftreg.model import Node as NodeRecord
from raftreg.state.commands import LevelRaise, Register
from raftreg.versions import LEVEL_MAX
from tests.api.in_process import Reply
from tests.fake_cluster import FakeCluster, FakeNode

NODES = ("a", "b", "c")


class Member(FakeNode):
    """A node that says whether it leads."""

    def status(self) -> Status:
        return replace(super().status(), role="leader" if self.cluster.leader == self.name else "follower")


class Line:
    """A connection from one address to another."""

    def __init__(self, client: str, node: str) -> None:
        self._names = {"peername": (client, 4711), "sockname": (node, 8500)}

    def get_extra_info(self, name: str, default: object = None) -> object:
        """The address of either end, with a port."""
        return self._names.get(name, default)


class Trio:
    """Three nodes at 10.0.0.1 to 10.0.0.3, which take turns as leader."""

    def __init__(self) -> None:
        self.cluster = FakeCluster(*NODES)
        self.contexts: dict[str, ApiContext] = {}
        for number, name in enumerate(NODES, 1):
            self.cluster.nodes[name] = Member(self.cluster, name)
            registry = self.cluster.registry(name)
            checks = CheckDuty(registry, lambda: None)
            registry.on_topics(checks.on_topics)
            registry.on_leader_call(TTL_CALL, checks.on_heartbeat, linearizable=True)
            registry.on_leader_call(AGAIN_CALL, checks.on_again)
            self.contexts[name] = ApiContext(
                registry, registry.clock, name, SystemClock().uuid(), advertise_address=f"10.0.0.{number}"
            )

    async def start(self, level: int = LEVEL_MAX) -> None:
        """Let the nodes register themselves in a cluster at that feature level."""
        registry = self.contexts["a"].registry
        await registry.write(LevelRaise(level))
        for name, context in self.contexts.items():
            record = NodeRecord(name, context.node_id, context.advertise_address)
            health = Check(name, SERF_HEALTH, SERF_HEALTH, "passing")
            server = Service(name, SERVER_SERVICE, SERVER_SERVICE)
            await registry.write(Register(name, node=record, service=server, checks=(health,)))

    async def ask(
        self,
        node: str,
        method: str,
        target: str,
        body: object = None,
        *,
        client: str = "127.0.0.1",
        forwarded_for: str = "",
        host: str = "",
    ) -> Reply:
        """Send a request from an address to a node."""
        context = self.contexts[node]
        path, _, query = target.partition("?")
        data = b"" if body is None else json.dumps(body).encode()
        line = Line(client, "127.0.0.1" if client.startswith("127.") else context.advertise_address)
        headers = {"X-Forwarded-For": forwarded_for} if forwarded_for else {}
        if host:
            headers["Host"] = host
        request = Request(
            method, decode_percent(path), path, QueryString.parse(query), headers, data, connection=line
        )
        context.proxies.identify(request)
        response = await create_handler(context)(request)
        return Reply(response.status, response.headers, response.body.decode())

    async def put(
        self,
        node: str,
        target: str,
        body: object = None,
        *,
        client: str = "127.0.0.1",
        forwarded_for: str = "",
    ) -> Reply:
        """A PUT that must succeed."""
        reply = await self.ask(node, "PUT", target, body, client=client, forwarded_for=forwarded_for)
        assert 200 == reply.status, reply
        return reply

    async def rows(self, target: str) -> list[dict[str, Any]]:
        """A list of objects that GET must give."""
        rows = (await self.ask("b", "GET", target)).json
        assert isinstance(rows, list), rows
        return rows

    async def instances(self, name: str) -> list[tuple[str, str, object]]:
        """ID, address and port of all instances of a service, by address."""
        rows = await self.rows(f"/v1/catalog/service/{name}")
        found = [(row["ServiceID"], row["ServiceAddress"], row["ServicePort"]) for row in rows]
        return sorted(found, key=lambda row: row[1])


def run(scenario: Callable[[Trio], Awaitable[None]]) -> None:
    """Run a scenario on three nodes."""

    async def main() -> None:
        trio = Trio()
        await trio.start()
        await asyncio.wait_for(scenario(trio), 20)

    asyncio.run(main())
