"""Finished requests leave no reference cycles: a leader runs a full collection only once an hour."""

import asyncio
import gc
import json
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.server.node import Server, _loop_factory
from raftreg.versions import LEVEL_MAX
from tests.e2e.cluster import free_ports

ROOT = "7e577e57-7e57-7e57-7e57-000000000001"
UNKNOWN = "7e577e57-7e57-7e57-7e57-000000000002"
ROUNDS = 4


class Client:
    """One keep-alive connection. From the second identical request on, it takes the server's fast paths."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def send(self, method: str, target: str, body: object = None, token: str = ROOT) -> None:
        """Send a request without waiting for the response."""
        if self._streams is None:
            self._streams = await asyncio.open_connection("127.0.0.1", self.port)
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\n"
        length = "" if method == "GET" else f"Content-Length: {len(data)}\r\n"
        self._streams[1].write(f"{head}{length}\r\n".encode() + data)

    async def receive(self) -> tuple[int, dict[str, str], bytes]:
        """Return the status, headers and body of the next response."""
        assert self._streams is not None
        reader = self._streams[0]
        first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        return int(first.split()[1]), headers, await reader.readexactly(int(headers.get("Content-Length", 0)))

    async def call(
        self, status: int, method: str, target: str, body: object = None, token: str = ROOT
    ) -> bytes:
        """Send a request, check the status, and return the body."""
        await self.send(method, target, body, token)
        got, _, data = await self.receive()
        assert status == got, (target, data)
        return data

    async def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._streams is not None:
            self._streams[1].close()
            await self._streams[1].wait_closed()
            self._streams = None


async def _keys(client: Client, _: bool) -> None:
    await client.call(200, "PUT", "/v1/kv/a", b"1")
    await client.call(200, "PUT", "/v1/kv/a?flags=1", b"2")
    for query in ("", "?consistent", "?stale", "?recurse", "?keys"):
        await client.call(200, "GET", f"/v1/kv/a{query}")
    await client.call(200, "PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "a"}}])
    await client.call(200, "PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "a"}}])
    await client.call(200, "DELETE", "/v1/kv/a")


async def _catalog(client: Client, _: bool) -> None:
    node = {"Node": "h", "Address": "192.0.2.1", "Service": {"Service": "db"}}
    await client.call(200, "PUT", "/v1/catalog/register", node)
    for target in ("health/service/db", "catalog/services", "catalog/nodes?filter=Node==h"):
        await client.call(200, "GET", f"/v1/{target}")
    await client.call(200, "PUT", "/v1/catalog/deregister", {"Node": "h"})


async def _agent(client: Client, _: bool) -> None:
    await client.call(200, "PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1m"}})
    for verb in ("pass", "pass", "warn"):
        await client.call(200, "PUT", f"/v1/agent/check/{verb}/service:web")
    await client.call(200, "PUT", "/v1/agent/service/deregister/web")


async def _sessions(client: Client, _: bool) -> None:
    body = {"TTL": "60s", "LockDelay": "0s"}
    session = json.loads(await client.call(200, "PUT", "/v1/session/create", body))["ID"]
    await client.call(200, "PUT", f"/v1/kv/lock?acquire={session}")
    await client.call(200, "PUT", f"/v1/session/renew/{session}")
    await client.call(200, "PUT", f"/v1/session/destroy/{session}")


async def _errors(client: Client, has_acls: bool) -> None:
    await client.call(404, "GET", "/v1/kv/missing")
    await client.call(404, "GET", "/v1/nothing")
    await client.call(400, "PUT", "/v1/catalog/register", b"{")
    await client.call(400, "GET", "/v1/kv/a?index=x")
    await client.call(409, "PUT", "/v1/txn", [{"KV": {"Verb": "cas", "Key": "a", "Index": 1}}])
    await client.call(500, "PUT", f"/v1/kv/a?acquire={UNKNOWN}")
    await client.call(507, "PUT", "/v1/kv/large", bytes(60_000))
    orphan = {"Node": "h", "Address": "192.0.2.1", "Check": {"Name": "c", "ServiceID": "missing"}}
    await client.call(500, "PUT", "/v1/catalog/register", orphan)
    for token in (UNKNOWN, "") if has_acls else ():
        await client.call(403, "PUT", "/v1/kv/a", b"1", token)
        await client.call(403, "GET", "/v1/kv/a", None, token)


async def _blocking(client: Client, _: bool) -> None:
    """A query that times out, two identical ones that are woken, and one whose client leaves."""
    await client.send("PUT", "/v1/kv/watched", b"1")
    index = (await client.receive())[1]["X-Consul-Index"]
    await client.call(200, "GET", f"/v1/kv/watched?index={index}&wait=5ms")
    waiting = [Client(client.port) for _ in range(3)]
    for one in waiting:
        await one.call(200, "GET", "/v1/kv/watched")
        await one.send("GET", f"/v1/kv/watched?index={index}")
    await asyncio.sleep(0.02)
    await waiting.pop().close()
    await client.call(200, "PUT", "/v1/kv/watched", b"2")
    for one in waiting:
        assert 200 == (await one.receive())[0]
        await one.close()


async def _connections(client: Client, _: bool) -> None:
    for method in ("PUT", "GET"):
        once = Client(client.port)
        await once.call(200, method, "/v1/kv/once")
        await once.close()


async def _uploads(client: Client, _: bool) -> None:
    """A connection's last request has a body that aiohttp reads."""
    once = Client(client.port)
    await once.call(400, "PUT", "/v1/operator/autopilot/configuration", bytes(100_000))
    await once.close()


PATHS: tuple[Callable[[Client, bool], Awaitable[None]], ...] = (
    _keys, _catalog, _agent, _sessions, _errors, _blocking, _connections, _uploads,
)  # fmt: skip


def _collected() -> Counter[str]:
    """Return the types of the objects that only a collection frees."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    found = Counter(type(one).__qualname__ for one in gc.garbage)
    gc.garbage.clear()
    gc.collect()
    return found


async def _start(stack: AsyncExitStack, folder: Path, acl: str) -> list[Server]:
    """Start two members in this process. Return the leader, then the follower."""
    ports = dict(zip(("n1", "n2"), free_ports(2), strict=True))
    peers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items())
    environ = {"RAFTREG_ACL_MANAGEMENT_TOKEN": ROOT} if acl == "deny" else {}
    servers = []
    for name, port in ports.items():
        flags = {"node": name, "data-dir": str(folder / name), "raft": f"127.0.0.1:{port}", "peers": peers}
        flags |= {"http": "127.0.0.1:0", "dns": "off", "acl": acl, "max-state-bytes": "50kb", "timing": "wan"}
        server = Server(load(flags, environ), SystemClock(), lambda error: pytest.fail(repr(error)))
        servers.append(await stack.enter_async_context(server))

    def is_ready(server: Server) -> bool:
        state = server.state
        has_token = acl != "deny" or state.acl.find(ROOT) is not None
        return has_token and state.level == LEVEL_MAX and len(state.catalog.hosts) == len(ports)

    while not all(map(is_ready, servers)):  # noqa: ASYNC110 - no event tells of this
        await asyncio.sleep(0.05)
    return sorted(servers, key=lambda server: not server.leads())


@pytest.mark.slow
@pytest.mark.parametrize("acl", ["off", "deny"])
def test_requests_leave_no_cycles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, acl: str) -> None:
    """With the collector disabled, every path is run several times, at the leader and at a follower."""
    # Otherwise the node itself would collect young cycles, and hide them.
    monkeypatch.setattr("raftreg.registry.replica.collect_young", lambda: None)
    monkeypatch.setattr("raftreg.registry.watch.collect_young", lambda: None)

    async def scenario() -> dict[str, Counter[str]]:
        leaks = {}
        async with asyncio.timeout(120), AsyncExitStack() as stack:
            for role, server in zip(("leader", "follower"), await _start(stack, tmp_path, acl), strict=True):
                client = Client(server.http_port)
                stack.push_async_callback(client.close)
                for path in PATHS:
                    await path(client, acl == "deny")
                    gc.collect()
                    for _ in range(ROUNDS):
                        await path(client, acl == "deny")
                    await asyncio.sleep(0.02)
                    if found := _collected():
                        leaks[f"{role}{path.__name__}"] = found
        return leaks

    gc.disable()
    # Collections then skip the objects of pytest, which would take long enough for an election.
    gc.freeze()
    try:
        with asyncio.Runner(debug=False, loop_factory=_loop_factory()) as runner:
            assert {} == runner.run(scenario())
    finally:
        gc.unfreeze()
        gc.enable()
