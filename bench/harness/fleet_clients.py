"""The clients of a fleet: instances that register, send heartbeats and look up services, and watchers.

The load is an open loop. Requests are due at a fixed rate, and their latency counts from that time, including any wait
for a connection and all retries. A client whose node is down uses another.
"""

import asyncio
import base64
import errno
import itertools
import json
import random
import re
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from bench.harness.apis import DEFAULT, ETCD, STALE, Api, b64, put_json
from bench.harness.client import Address, Connection, Request
from bench.harness.fleet_protocols import ProbeTarget, Resolver

# Long enough that nothing expires while the fleet is being registered.
TTL_S = 900
INSTANCES_PER_SERVICE, WATCHERS_PER_SERVICE = 10, 20
CONCURRENT_REGISTRATIONS = 96
# A client uses a second connection only while its first one waits for a response.
CONNECTIONS_PER_CLIENT = 2
# All clients share one event loop, in which a TLS handshake takes over 1 ms. Hundreds at once would stall every client,
# also those of healthy nodes. So only this many watchers connect at a time, and this many other clients.
WATCHER_HANDSHAKES, CLIENT_HANDSHAKES = 8, 32
RETRY_S, SYNC_S, DRAIN_S = 0.1, 0.5, 4.0
HEARTBEATS, REGISTRATIONS, CHANGES = "heartbeats", "registrations", "changes"
UNWATCHED_REGISTRATIONS = "registrations without watchers"
LOOKUPS = LINEARIZABLE, STALE_LOOKUPS, DNS = "linearizable lookups", "stale lookups", "DNS lookups"
_INDEX = re.compile(rb"(?i)x-consul-index: (\d+)")
_VERSION = re.compile(rb'"version": ?"(\d+)"')


class Size(NamedTuple):
    """`registrations` and `lookups` are per second. Each instance has a heartbeat or a probe once in `interval_s`."""

    instances: int = 10_000
    watchers: int = 2_000
    registrations: int = 20
    lookups: int = 1_000
    interval_s: int = 10
    instances_per_probe: int = 2
    instances_per_client: int = 1

    def scaled(self, scale: float) -> "Size":
        instances, watchers, registrations, lookups = (max(1, round(number * scale)) for number in self[:4])
        instances += -instances % INSTANCES_PER_SERVICE
        return Size(instances, watchers, registrations, lookups, *self[4:])


class Endpoints(NamedTuple):
    """Where the clients send their requests. `headers` has their credentials."""

    http: Sequence[Address]
    dns: Sequence[Address]
    tls: ssl.SSLContext | None
    headers: str


class Rejected(Exception):
    """A request failed, and a retry would not help."""


@dataclass
class Timing:
    """A request, or a change on its way to the watchers. `waiting` counts who has yet to finish it."""

    due: float
    waiting: int = 1
    ended: float = 0.0

    def finish(self) -> None:
        self.waiting, self.ended = self.waiting - 1, monotonic()

    def seconds(self) -> float:
        """Return its duration, or its age if it is unfinished."""
        return (monotonic() if self.waiting else self.ended) - self.due


class Fleet:
    """Instance N belongs to service N // 10. Registrations change the first instance of each watched service.

    etcd has neither probes nor DNS. All its instances renew a lease, and a serializable read replaces a DNS lookup.
    """

    def __init__(self, api: Api, endpoints: Endpoints, size: Size) -> None:
        self.endpoints, self.size, self._api = endpoints, size, api
        self.probe_target = ProbeTarget()
        # Lookups that lacked an instance, although all are healthy.
        self.incomplete = 0
        self._idle: dict[tuple[int, int], list[Connection]] = defaultdict(list)
        self._slots = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(CONNECTIONS_PER_CLIENT))
        self._watcher_handshakes = asyncio.Semaphore(WATCHER_HANDSHAKES)
        self._client_handshakes = asyncio.Semaphore(CLIENT_HANDSHAKES)
        self._resolvers = [Resolver(address) for address in endpoints.dns]
        self._down: set[int] = set()
        # By service. The version of its first instance is the number of its changes.
        self._changes: dict[int, list[Timing]] = defaultdict(list)
        self._watchers: list[asyncio.Task[None]] = []
        self._registered, self._random = 0, random.Random(1)
        self.with_ttl = [number for number in range(size.instances) if not self._is_probed(number)]
        # Consecutive heartbeats come from different clients.
        self._beating = itertools.cycle(self._random.sample(self.with_ttl, len(self.with_ttl)))
        watched_services = -(-size.watchers // WATCHERS_PER_SERVICE)
        self._watched = itertools.cycle(range(watched_services))
        self._unwatched = itertools.cycle(range(watched_services, size.instances // INSTANCES_PER_SERVICE))

    def progress(self) -> str:
        return f"{self._registered:,} instances and {len(self._watchers):,} watchers"

    def rates(self) -> dict[str, float]:
        """Return the requests per second of the whole fleet, by kind."""
        size = self.size
        writes = {HEARTBEATS: len(self.with_ttl) / size.interval_s, REGISTRATIONS: size.registrations}
        return writes | dict.fromkeys(LOOKUPS, size.lookups / len(LOOKUPS))

    def definition(self, number: int, version: int = 0) -> dict[str, object]:
        """Return the registration of an instance."""
        probe = {"HTTP": self.probe_target.url, "Interval": f"{self.size.interval_s}s"}
        return {
            "ID": f"i-{number}",
            "Name": f"service-{number // INSTANCES_PER_SERVICE}",
            "Address": f"127.{1 + (number >> 16)}.{number >> 8 & 255}.{number & 255}",
            "Port": 8080,
            "Meta": {"version": str(version)},
            "Check": (probe if self._is_probed(number) else {"TTL": f"{TTL_S}s"}) | {"Status": "passing"},
        }

    async def start(self, *, wait_for_sync: bool = False) -> None:
        """Register the instances and start the watchers. Consul's agents update the catalog only afterwards."""
        asyncio.get_running_loop().set_exception_handler(_report_unless_disconnected)
        await asyncio.gather(self.probe_target.start(), *(one.start() for one in self._resolvers))
        size = self.size
        # Instances that share a client do not follow each other.
        remaining = iter(sorted(range(size.instances), key=lambda n: n % size.instances_per_client))

        async def register() -> None:
            for number in remaining:
                await self._register(number, is_new=True)
                self._registered += 1

        await asyncio.gather(*(register() for _ in range(CONCURRENT_REGISTRATIONS)))
        passing = Request("GET", "/v1/health/state/passing")
        while wait_for_sync and (await self._call(0, passing)).count(b'"service:i-') < size.instances:  # noqa: ASYNC110
            await asyncio.sleep(SYNC_S)
        for number in range(size.watchers):
            is_ready = asyncio.get_running_loop().create_future()
            self._watchers.append(task := asyncio.create_task(self._watch(number, is_ready)))
            # The first responses arrive in batches, so that the listen queues do not overflow.
            if number % 50 == 49 or number == size.watchers - 1:
                # A watcher ends only with an error, which `run` raises.
                await asyncio.wait((is_ready, task), return_when=asyncio.FIRST_COMPLETED)

    async def open_all_connections(self) -> None:
        """Give each client the second connection that it would otherwise open during the first slow response."""

        async def connect(client: int) -> None:
            node = self._node(client)
            while len(self._idle[client, node]) < CONNECTIONS_PER_CLIENT:
                connection = await self._connect(node, self._client_handshakes, [])
                # A node may close a connection that has never sent a request.
                await connection.send(self._encode(self._api.lookup("service-0", STALE)))
                self._idle[client, node].append(connection)

        await asyncio.gather(*map(connect, range(self.size.instances // self.size.instances_per_client)))

    async def run(self, seconds: float, rates: Mapping[str, float]) -> dict[str, list[Timing]]:
        """Send a load for some time. Return the timings by kind, once all have finished or DRAIN_S has passed."""
        began = monotonic()
        timings: dict[str, list[Timing]] = {kind: [] for kind in (*rates, CHANGES)}
        tasks: list[asyncio.Task[None]] = []
        requests: dict[str, Callable[[float], Awaitable[None]]] = {
            HEARTBEATS: lambda _: self._beat(next(self._beating)),
            REGISTRATIONS: partial(self._change, self._watched, timings[CHANGES]),
            UNWATCHED_REGISTRATIONS: partial(self._change, self._unwatched, []),
            **{kind: partial(self._look_up, kind) for kind in LOOKUPS},
        }

        async def timed(kind: str, timing: Timing) -> None:
            await requests[kind](timing.due)
            timing.finish()

        async def send(kind: str, rate: float) -> None:
            for number in range(max(1, round(seconds * rate))):
                # Requests that were due at the same instants would share more work than real ones.
                due = began + (number + self._random.random()) / max(rate, 1 / seconds)
                if due > monotonic():
                    await asyncio.sleep(max(0.001, due - monotonic()))
                timings[kind].append(timing := Timing(min(due, monotonic())))
                tasks.append(asyncio.create_task(timed(kind, timing)))

        await asyncio.gather(asyncio.sleep(seconds), *itertools.starmap(send, rates.items()))
        end = monotonic() + DRAIN_S
        for timing in itertools.chain(*timings.values()):
            while timing.waiting and monotonic() < end:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        for task in (*tasks, *self._watchers):
            if task.done():
                task.result()
        for task in tasks:
            task.cancel()
        return timings

    async def aclose(self) -> None:
        for task in self._watchers:
            task.cancel()
        await asyncio.gather(*self._watchers, return_exceptions=True)
        for connection in itertools.chain(*self._idle.values()):
            await connection.__aexit__()
        self.probe_target.close()
        for resolver in self._resolvers:
            resolver.close()
        # Transports close their sockets in the next iteration.
        await asyncio.sleep(0)

    def _is_probed(self, number: int) -> bool:
        return self._api is not ETCD and (number + 1) % self.size.instances_per_probe == 0

    async def _register(self, number: int, *, is_new: bool = False) -> None:
        service, place = divmod(number, INSTANCES_PER_SERVICE)
        body = self.definition(number, 0 if place else len(self._changes[service]))
        request = put_json("/v1/agent/service/register", body)
        if self._api is ETCD:
            if is_new:
                await self._call(number, _etcd("lease/grant", ID=number + 1, TTL=TTL_S))
            key = b64(f"service/service-{service}/{number}")
            request = _etcd("kv/put", key=key, value=b64(request.body), lease=number + 1)
        await self._call(number, request)

    async def _change(self, services: Iterator[int], timings: list[Timing], due: float) -> None:
        service = next(services)
        watchers = min(WATCHERS_PER_SERVICE, self.size.watchers - service * WATCHERS_PER_SERVICE)
        timings.append(timing := Timing(due, max(0, watchers)))
        self._changes[service].append(timing)
        await self._register(service * INSTANCES_PER_SERVICE)

    async def _beat(self, number: int) -> None:
        await self._call(
            number, _etcd("lease/keepalive", ID=number + 1) if self._api is ETCD else heartbeat(number)
        )

    async def _look_up(self, kind: str, _due: float) -> None:
        instance, other = (self._random.randrange(self.size.instances) for _ in range(2))
        service = f"service-{other // INSTANCES_PER_SERVICE}"
        if kind == DNS and self._resolvers:
            # An answer has only some of the instances.
            is_complete = await self._resolve(instance, service) > 0
        else:
            trace = self._random.getrandbits(63) + 1
            request = self._api.lookup(service, DEFAULT if kind == LINEARIZABLE else STALE)
            body = await self._call(
                instance, request.with_header("traceparent", f"00-{trace:032x}-{trace:016x}-01")
            )
            # ACLs filter a lookup instead of rejecting it, so a status of 200 proves little.
            is_complete = (
                body.count(b'"lease"' if self._api is ETCD else b'"version"') == INSTANCES_PER_SERVICE
            )
        self.incomplete += not is_complete

    async def _resolve(self, instance: int, service: str) -> int:
        while True:
            node = self._node(instance // self.size.instances_per_client)
            async with self._failing_over(node):
                return await self._resolvers[node].count(f"{service}.service.consul")

    async def _call(self, instance: int, request: Request) -> bytes:
        """Retry on the connection of the instance until the request succeeds, and return the body."""
        client = instance // self.size.instances_per_client
        while True:
            node = self._node(client)
            async with self._slots[client], self._failing_over(node):
                idle = self._idle[client, node]
                connection = idle.pop() if idle else await self._connect(node, self._client_handshakes, idle)
                try:
                    status, body = await connection.send(self._encode(request))
                except BaseException:
                    await connection.__aexit__()
                    raise
                idle.append(connection)
                if await _succeeded(request, status, body):
                    return body

    async def _watch(self, number: int, is_ready: asyncio.Future[None]) -> None:
        service = number // WATCHERS_PER_SERVICE
        changes, index = self._changes[service], 0
        seen = len(changes)
        follow = self._etcd_events if self._api is ETCD else self._blocking_queries
        while True:
            node = self._node(number)
            async with self._failing_over(node), AsyncExitStack() as stack:
                connection = await self._connect(node, self._watcher_handshakes, [])
                stack.push_async_exit(connection)
                async for index, body in follow(connection, f"service-{service}", index):  # noqa: B007, B020
                    version = max([seen, *map(int, _VERSION.findall(body))])
                    for change in changes[seen:version]:
                        change.finish()
                    seen = version
                    if not is_ready.done():
                        is_ready.set_result(None)

    async def _blocking_queries(
        self, connection: Connection, service: str, index: int
    ) -> AsyncIterator[tuple[int, bytes]]:
        request = self._api.watch(service)
        while True:
            query = request._replace(path=f"{request.path}&index={index}&wait=5m")
            status, body = await connection.send(self._encode(query))
            if await _succeeded(query, status, body) and (found := _INDEX.search(connection.head)):
                yield (index := int(found[1])), body

    async def _etcd_events(
        self, connection: Connection, service: str, index: int
    ) -> AsyncIterator[tuple[int, bytes]]:
        fields = json.loads(self._api.watch(service).body)["create_request"]
        request = _etcd("watch", create_request=fields | {"start_revision": index and index + 1})
        async for line in connection.lines(self._encode(request)):
            result = json.loads(line).get("result") or {"canceled": True}
            if result.get("canceled"):
                break
            pairs = [event["kv"] for event in result.get("events", ())]
            index = int(pairs[-1]["mod_revision"] if pairs else index or result["header"]["revision"])
            yield index, b"".join(base64.b64decode(pair["value"]) for pair in pairs)
        await asyncio.sleep(RETRY_S)

    def _node(self, client: int) -> int:
        """Return the client's own node. The clients of a dead node spread over the others."""
        nodes = range(len(self.endpoints.http))
        if client % len(nodes) not in self._down:
            return client % len(nodes)
        others = [node for node in nodes if node not in self._down]
        if not others:
            raise Rejected("all nodes are down")
        return others[client // len(nodes) % len(others)]

    @asynccontextmanager
    async def _failing_over(self, node: int) -> AsyncIterator[None]:
        """Suppress the error of a broken connection, so that the caller retries."""
        try:
            yield
        except ConnectionRefusedError:
            self._down.add(node)
        except (OSError, EOFError) as error:
            if isinstance(error, OSError) and error.errno == errno.EMFILE:
                raise Rejected(
                    "the clients have too many connections: raise `ulimit -Hn`, or lower --scale"
                ) from error
            await asyncio.sleep(0.001)

    async def _connect(self, node: int, handshakes: asyncio.Semaphore, idle: list[Connection]) -> Connection:
        """Open a connection, unless one of the client's becomes idle while it waits for its turn."""
        async with handshakes:
            if node in self._down:
                raise ConnectionRefusedError
            if idle:
                return idle.pop()
            return await Connection(self.endpoints.http[node], self.endpoints.tls).__aenter__()

    def _encode(self, request: Request) -> bytes:
        return request._replace(headers=request.headers + self.endpoints.headers).encode()


def heartbeat(instance: int) -> Request:
    return Request("PUT", f"/v1/agent/check/pass/service:i-{instance}")


def _report_unless_disconnected(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """uvloop logs a traceback for each TLS connection to a killed node. Their clients get an error too, and retry."""
    if "the handler is closed" not in str(context.get("exception")):
        loop.default_exception_handler(context)


async def _succeeded(request: Request, status: int, body: bytes) -> bool:
    """Return False after a pause if the request should be sent again. etcd's streams report errors with 200."""
    if status == 200 and not body.startswith(b'{"error"'):
        return True
    if 200 < status < 500 and status not in (408, 429):
        raise Rejected(f"{request.method} {request.path}: {status} {body[:200]!r}")
    await asyncio.sleep(RETRY_S)
    return False


def _etcd(path: str, **fields: object) -> Request:
    return Request("POST", f"/v3/{path}", json.dumps(fields))
