"""Linked datacenters in the test's own process, each with one in-memory node, and a TCP proxy between them."""

import asyncio
import io
import json
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass

import aiohttp
import pytest

from raftreg.clock import SystemClock
from raftreg.config import load
from raftreg.server.node import Server
from tests.asynchronous import until

ROOT = "00000000-0000-4000-8000-00000000aaaa"
PATIENCE_S = 30


def quick_links(monkeypatch):
    """Shorten the timeouts of links."""
    monkeypatch.setattr("raftreg.datacenters.frames.HEARTBEAT_S", 0.1)
    monkeypatch.setattr("raftreg.datacenters.endpoint.SILENCE_S", 0.5)
    monkeypatch.setattr("raftreg.datacenters.link.DOWN_S", 1.0)
    monkeypatch.setattr("raftreg.datacenters.link.RETRY_S", 0.1)
    monkeypatch.setattr("raftreg.datacenters.forwarder._POLL_S", 0.05)


@dataclass
class Reply:
    status: int
    headers: dict
    body: bytes

    @property
    def text(self):
        return self.body.decode()

    @property
    def json(self):
        assert self.status == 200, (self.status, self.body)
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["X-Consul-Index"])


class Wire:
    """A TCP proxy on loopback that delays, throttles or loses data, and resets connections."""

    def __init__(self, port: int, delay_s: float = 0.0) -> None:
        self.port, self.delay_s = port, delay_s
        self.rate = None  # bytes per second from the target, for each connection
        self.received = 0  # bytes from the target
        self._is_dropping = False
        self._tasks = set()
        self._writers = set()  # to the clients
        self._forgotten = set()

    @property
    def connections(self) -> int:
        return len(self._writers)

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def stop(self) -> None:
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def drop(self) -> None:
        """Pass no more data. A connection that has lost some never recovers, as after a long outage."""
        self._is_dropping = True

    def restore(self) -> None:
        self._is_dropping = False

    def forget(self) -> None:
        """Silence the open connections, like a firewall that has lost its state. New ones work."""
        self._forgotten |= self._writers

    def reset(self) -> None:
        """Abort the open connections on the side of the clients."""
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader, writer):
        self._tasks.add(asyncio.current_task())
        self._writers.add(writer)
        try:
            with suppress(OSError, asyncio.CancelledError):
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.port)
                directions = self._pass(reader, far_writer, writer), self._pass(far_reader, writer, writer)
                # A task that is cancelled before its first step never closes its writer.
                with closing(far_writer):
                    await asyncio.gather(*directions, return_exceptions=True)
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _pass(self, reader, writer, client):
        loop, is_broken, due = asyncio.get_running_loop(), False, 0.0
        try:
            while data := await reader.read(65536):
                is_broken = is_broken or self._is_dropping or client in self._forgotten
                if not is_broken:
                    self.received += len(data) if writer is client else 0
                    while self.rate and writer is client and data and not writer.is_closing():
                        await asyncio.sleep(max(min(len(data), 1024) / self.rate, due + 0.002 - loop.time()))
                        writer.write(b"" if writer.is_closing() else data[:1024])
                        data = data[1024:]
                    # Timers have a resolution of a millisecond, and equal ones run in any order.
                    due = max(loop.time() + self.delay_s, due + 0.002)
                    loop.call_at(due, lambda data=data: writer.is_closing() or writer.write(data))
            await asyncio.sleep(due + 0.002 - loop.time())
        finally:
            writer.close()


class Site:
    """One datacenter."""

    def __init__(self, name, folder, session, flags):
        self.name, self._session = name, session
        self._tokens_file = folder / f"{name}.tokens"
        self.flags = {"dc": name, "node": "n0", "http": "127.0.0.1:0", "dns": "off"} | flags
        self._environ = {"RAFTREG_ACL_MANAGEMENT_TOKEN": ROOT} if flags.get("acl", "off") != "off" else {}
        self._stack = AsyncExitStack()

    def _load(self):
        return load(self.flags, self._environ, in_dev=True)

    def _set_links(self, links, tokens):
        """`links` maps names to a Site, a Wire, an address, or a list of those."""
        entries = [
            f"{name}={getattr(one, 'address', one)}"
            for name, some in links.items()
            for one in (some if isinstance(some, list) else [some])
        ]
        self.flags["datacenters"] = ",".join(entries) or None
        if tokens is not None:
            self._tokens_file.touch(0o600)
            self._tokens_file.write_text("".join(f"{name}={secret}\n" for name, secret in tokens.items()))
            self.flags["datacenter-tokens-file"] = str(self._tokens_file)

    async def start(self, links, tokens):
        self._set_links(links, tokens)
        server = Server(self._load(), SystemClock(), lambda error: pytest.fail(repr(error)), load=self._load)
        self.server = await self._stack.enter_async_context(server)
        self.address, self.datacenters = f"127.0.0.1:{server.http_port}", server.datacenters
        state = server.state
        await until(lambda: state.catalog.service_indexes and (not self._environ or state.acl.find(ROOT)))

    async def stop(self):
        await self._stack.aclose()

    async def relink(self, links, tokens=None):
        """Change the links and reload."""
        self._set_links(links, tokens)
        assert await self.server.reloads.run("test") == []

    async def until_up(self, *names):
        await until(lambda: all(self.datacenters.links[name].state == "up" for name in names))

    async def until_copied(self, other):
        """Wait until the copy has all writes that the other site has acknowledged."""
        assert await self.datacenters.links[other.name].wait_index(other.server.state.index, PATIENCE_S)

    async def request(self, method, path, body=None, *, token=None, headers=None):
        data = body if isinstance(body, bytes | str | None) else json.dumps(body)
        # aiohttp warns about large strings.
        data = io.BytesIO(data.encode()) if isinstance(data, str) and len(data) > 2**20 else data
        headers = (headers or {}) | ({"X-Consul-Token": token} if token else {})
        async with self._session.request(
            method, f"http://{self.address}{path}", data=data, headers=headers
        ) as got:
            return Reply(got.status, got.headers, await got.read())

    async def get(self, path, **options):
        return await self.request("GET", path, **options)

    async def put(self, path, body=None, **options):
        return await self.request("PUT", path, body, **options)

    async def register(self, service, *, node="n1", id=None, status="passing", address="10.0.0.1", **fields):
        """Register an instance with one check. `fields` are further fields of the service."""
        instance = id or f"{service}-1"
        body = {
            "Node": node,
            "Address": address,
            "Service": {"ID": instance, "Service": service, "Port": 80} | fields,
            "Check": {
                "CheckID": f"service:{instance}",
                "Name": "up",
                "ServiceID": instance,
                "Status": status,
            },
        }
        assert (await self.put("/v1/catalog/register", body, token=self._environ and ROOT)).json

    async def create_token(self, rules, secret=None, **fields):
        """Create a token with its own policy, which gets further `fields`. Return both as the API does."""
        name = f"policy-{self.server.state.index}"
        policy = (await self.put("/v1/acl/policy", {"Name": name, "Rules": rules} | fields, token=ROOT)).json
        body = {"Policies": [{"ID": policy["ID"]}]} | ({"SecretID": secret} if secret else {})
        return (await self.put("/v1/acl/token", body, token=ROOT)).json, policy


class Sites(AsyncExitStack):
    """Starts sites and wires, and stops them at the end of the block."""

    def __init__(self, folder):
        super().__init__()
        self._folder = folder

    async def __aenter__(self):
        self._session = await self.enter_async_context(
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        )
        return self

    async def start(self, name, links=None, tokens=None, **flags):
        """Start a datacenter. Settings are written with underscores, such as `audit_file`."""
        site = Site(
            name, self._folder, self._session, {key.replace("_", "-"): str(flags[key]) for key in flags}
        )
        self.push_async_callback(site.stop)
        await site.start(links or {}, tokens)
        return site

    async def wire(self, target, delay_s=0.0):
        """Start a proxy to a site's HTTP port, or to a port."""
        wire = Wire(target if isinstance(target, int) else target.server.http_port, delay_s)
        await wire.start()
        self.push_async_callback(wire.stop)
        return wire
