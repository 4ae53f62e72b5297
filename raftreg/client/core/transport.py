"""The library's aiohttp transport. Failover is in `raftreg.client.failover`."""

import asyncio
import ipaddress
import logging
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NoReturn, Protocol
from weakref import WeakSet

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from raftreg.client.core.lock_waiters import LockWaiters
from raftreg.client.core.watch import WatchSupervisor, run_blocking
from raftreg.client.errors import Unavailable, Unknown
from raftreg.client.failover import (
    HEDGE_S,
    KnownNode,
    KnownNodes,
    NodeFailure,
    RegistryRequest,
    Reply,
    Sender,
    find_failure,
    resolve_all,
    set_reset_on_close,
)
from raftreg.clock import Clock
from raftreg.formats.addresses import Address, request_target
from raftreg.runtime.redaction import redact
from raftreg.tls.client import rejects_client, why_refused

log = logging.getLogger("raftreg.client")

WAIT_S: Final = 10.0  # wait time of a blocking query
_SILENT_S: Final = 13.0  # timeout of a blocking query; a node may add 1/16 to the wait
_CONNECT_S: Final = 1.0
# This includes the handshake, which is slow when all clients reconnect at once. It is below the default timeout, so
# that a write that never got a connection is known not to have happened.
_TLS_CONNECT_S: Final = 4.0
_RESOLVE_S: Final = 10.0  # how long the addresses of a name are cached

ProgramAttempt = asyncio.Task[Reply | NodeFailure]


class _ConnectionPool(Protocol):
    async def close(self) -> None: ...


class _Resolver(AbstractResolver):
    """Resolves the nodes' names. aiohttp's own resolver would wait for a free thread of the application's executor."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return await run_blocking(self._resolve, host, port, family)

    async def close(self) -> None:
        pass

    @staticmethod
    def _resolve(host: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
        results = []
        for found_family, _, protocol, _, address in socket.getaddrinfo(
            host, port, family, socket.SOCK_STREAM
        ):
            # Unlike `address[0]`, this includes the interface of a link-local IPv6 address.
            ip_address, _ = socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
            results.append(
                ResolveResult(
                    hostname=host,
                    host=ip_address,
                    port=port,
                    family=found_family,
                    proto=protocol,
                    flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
                )
            )
        return results


class _NodeResponse(aiohttp.ClientResponse):
    """Resets the connection of an abandoned write. aiohttp calls `close` for that, and `release` after a response."""

    def close(self) -> None:
        transport = self.connection.transport if self.connection is not None else None
        if transport is not None and self.method != "GET":
            with suppress(OSError, RuntimeError):  # The socket or its event loop may be closed already.
                if (connection := transport.get_extra_info("socket")) is not None:
                    set_reset_on_close(connection)
                transport.abort()
        super().close()


class _NodeSessions:
    """Two sessions that share their connections. Tracers such as OpenTelemetry see only one of them."""

    def __init__(self, connect_s: float) -> None:
        self.connector = aiohttp.TCPConnector(limit=0, resolver=_Resolver())
        self.traced = self._create(connect_s)
        self.untraced = self._create(connect_s)
        self.untraced.trace_configs.clear()  # Tracers add themselves to every new session.

    def _create(self, connect_s: float) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=self.connector,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=connect_s),
            cookie_jar=aiohttp.DummyCookieJar(),
            response_class=_NodeResponse,
        )

    async def close(self) -> None:
        await self.connector.close()  # A session counts as closed once its connector is.


class Requests(Sender[ProgramAttempt]):
    """Sends requests to the nodes over a pool of aiohttp connections."""

    def __init__(
        self,
        urls: Sequence[str],
        clock: Clock,
        token: Callable[[], str],
        tls: Callable[[], Any] = lambda: True,
    ) -> None:
        super().__init__(KnownNodes(urls, clock), clock, token)
        self._tls = tls
        self._session: _NodeSessions | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = os.getpid()
        self._inherited_pools: list[_ConnectionPool] = []
        self._resolved_at: dict[Address, float] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._connect_s = _TLS_CONNECT_S if any(url.startswith("https:") for url in urls) else _CONNECT_S
        self.urls = tuple(urls)
        self.lock_waiters = LockWaiters()
        self.watches = WatchSupervisor(clock)
        self.watches.before_use = self.follow_loop
        self.service_sessions: _ConnectionPool | None = None  # those of `http`, which belong to the same loop
        all_transports.add(self)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "A raftreg client cannot be pickled or deep-copied, because it has connections. "
            "Create one in each process, for example when your module is imported."
        )

    def copy(self) -> "Requests":
        """Return a transport to the same nodes, with connections of its own, for use in another event loop."""
        copy = Requests(self.urls, self.clock, self._token, self._tls)
        copy.nodes = self.nodes  # These know which nodes have failed.
        return copy

    @property
    def is_loop_running(self) -> bool:
        """Whether the event loop that has the connections and watches runs in this process."""
        return self._loop is not None and self._pid == os.getpid() and self._loop.is_running()

    def follow_loop(self) -> None:
        """Move to the caller's event loop after a fork, or if the previous one has stopped. Watches keep their data."""
        loop = asyncio._get_running_loop()
        if loop is None or loop is self._loop or self.is_loop_running:
            return
        if self._loop is not None:
            self._background = set()
            self._resolved_at = {}
            for pool in self._take_pools():
                self._discard(pool, self._loop)
        if self._loop is not None or self._pid != os.getpid():
            self.watches.restart()
        self._loop = loop
        self._pid = os.getpid()

    def require_loop(self) -> None:
        """Like `follow_loop`, but raise RuntimeError if another event loop is still using the client."""
        self.follow_loop()
        if self._loop is not asyncio.get_running_loop():
            raise RuntimeError(
                "This AsyncClient is in use by an event loop in another thread. "
                "Create one for each loop, or use the thread-safe Client."
            )

    def _take_pools(self) -> list[_ConnectionPool]:
        pools: list[_ConnectionPool | None] = [self._session, self.service_sessions]
        self._session = None
        self.service_sessions = None
        return [pool for pool in pools if pool is not None]

    def _discard(self, pool: _ConnectionPool, loop: asyncio.AbstractEventLoop) -> None:
        """Give up the connections of another event loop."""
        if self._pid != os.getpid():
            # Closing or finalizing them would shut down connections that the parent process uses.
            self._inherited_pools.append(pool)
        elif loop.is_closed():
            self._in_background(pool.close())
        else:
            loop.call_soon_threadsafe(lambda: self._in_background(pool.close()))

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def close(self) -> None:
        """End all watches, and close all connections."""
        await self.watches.close()
        for task in self._background:
            task.cancel()
        self._loop = None  # Any event loop may use the client next.
        for pool in self._take_pools():
            await pool.close()

    async def send(
        self, asked: RegistryRequest, timeout_s: float, hedge_s: float = HEDGE_S, *, once: bool = False
    ) -> Reply:
        self.require_loop()
        began = asyncio.get_running_loop().time()
        try:
            return await super().send(asked, timeout_s, hedge_s, once=once)
        except (Unavailable, Unknown):
            self.drop_idle_connections(began)
            raise

    async def watch(self, asked: RegistryRequest, index: int, wait_s: float = WAIT_S) -> Reply:
        """Run a blocking query on `index`, for up to `wait_s`. Retries indefinitely while no node responds.

        If a node stays silent for too long, the next one is tried. Index 0 returns immediately.
        """
        if not index:
            return await self.send(asked, float("inf"))
        return await self.send(_blocking(asked, index, wait_s), float("inf"), _SILENT_S)

    async def watch_once(self, request: RegistryRequest, index: int) -> Reply | None:
        """Run a blocking query at the preferred node. Returns None if that node fails or stays silent."""
        node = self.nodes.in_order()[0]
        result = await self.send_to(node, _blocking(request, index, WAIT_S), _SILENT_S)
        return result if isinstance(result, Reply) else None

    async def send_to(
        self, node: KnownNode, request: RegistryRequest, timeout_s: float
    ) -> Reply | NodeFailure:
        """Send a read to one node, without failover. Raises Refused or Denied as `send` does."""
        self._counts["requests"] += 1
        self._counts["tries"] += 1
        try:
            async with asyncio.timeout(timeout_s):
                result = await self._try(node, request, request.headers)
        except TimeoutError:
            result = NodeFailure("did not respond in time", is_definite=False)
        if isinstance(result, NodeFailure):
            self._counts["failures"] += 1
            self.nodes.failed(node)
            return result
        self.nodes.answered(node)
        return self._accepted(result, request)

    @asynccontextmanager
    async def streamed(
        self, node: KnownNode, asked: RegistryRequest, silent_s: float
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Stream the response of one node, and fail after `silent_s` seconds without data.

        Any status other than 200 and 410 is an error, as in `send`.
        """
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=self._connect_s, sock_read=silent_s)
        async with self._open_session(asked).get(
            self._url(node, asked),
            headers=self._headers(node),
            timeout=timeout,
            allow_redirects=False,
            **self._tls_arguments(node),
        ) as response:
            is_from_node = Reply(response.status, response.headers, b"", node.url).is_from_node
            if response.status not in (200, 410) or not is_from_node:
                reply = Reply(response.status, response.headers, await response.read(), node.url)
                failure = find_failure(reply, asked)
                if failure is not None:
                    raise aiohttp.ClientError(failure.why)
                self._accepted(reply, asked)  # raises the node's rejection
            yield response

    def _begin(self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]) -> ProgramAttempt:
        return asyncio.create_task(self._try(node, request, headers))

    async def _wait(self, attempts: Collection[ProgramAttempt], seconds: float) -> Collection[ProgramAttempt]:
        done, _ = await asyncio.wait(attempts, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        return done

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def drop_idle_connections(self, request_began: float) -> None:
        """After a timeout, close the connections that were last used before `request_began`, in the loop's time.

        A proxy or firewall may have forgotten them all, and each would then use up the whole time of one retry.
        Those that have worked meanwhile stay, or many timeouts at once would cause a storm of TLS handshakes.
        """
        if self._session is None:
            return
        # aiohttp has no public API for this. Its pool skips closed connections.
        idle_by_host = getattr(self._session.connector, "_conns", {})
        for idle in idle_by_host.values():
            for protocol, idle_since in idle:
                if idle_since < request_began and protocol.is_connected():
                    # `close` would wait 30 s for the peer to end TLS, and closing the client would wait for that.
                    protocol.abort()

    def _timeout_error(self, request: RegistryRequest, timeout_s: float) -> Exception:
        """Return Unknown for a write that may have happened, else Unavailable."""
        error = Unknown if request.method != "GET" and request.may_have_happened else Unavailable
        return error(redact(request.what), timeout_s, tuple(request.tries.values()))

    async def _try(
        self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]
    ) -> Reply | NodeFailure:
        """Send the request to one node."""
        began = self.clock.now()
        name = node.name or node.address
        if began - self._resolved_at.get(name, float("-inf")) > _RESOLVE_S:
            self._resolved_at[name] = began
            if not _is_ip_address(name.host):
                self._in_background(self._resolve(node, name))
        result = await self._exchange(node, request, headers)
        if log.isEnabledFor(logging.DEBUG):
            outcome = result.status if isinstance(result, Reply) else result.why
            took_ms = 1000 * (self.clock.now() - began)
            log.debug("%s, %.0f ms", redact(f"{request.what} at {node.url}: {outcome}"), took_ms)
        return result

    async def _resolve(self, node: KnownNode, name: Address) -> None:
        """Find all addresses of a name, since aiohttp stays with the first one that accepts connections."""
        try:
            self.nodes.expand(node, await run_blocking(resolve_all, name))
        except (OSError, UnicodeError) as error:
            # The previous addresses stay in use, and a request to the name itself reports the error.
            log.debug("%s does not resolve: %s", name.host, error)

    def _headers(self, node: KnownNode) -> dict[str, str]:
        return self._credentials() | ({"Host": str(node.name)} if node.name else {})

    async def _exchange(
        self, node: KnownNode, request: RegistryRequest, headers: Mapping[str, str]
    ) -> Reply | NodeFailure:
        """Return the response, or a failure that says whether the node may have applied the request."""
        all_headers = {**headers, **self._headers(node)}
        try:
            async with self._open_session(request).request(
                request.method,
                self._url(node, request),
                data=request.body or None,
                headers=all_headers,
                allow_redirects=False,
                **self._tls_arguments(node),
            ) as response:
                reply = Reply(response.status, response.headers, await response.read(), node.url)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            return NodeFailure(_reason(error), is_definite=True)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            cause = error.__cause__
            if isinstance(cause, ssl.SSLError) and rejects_client(cause):
                return NodeFailure(_tls_reason(cause), is_definite=True)
            return NodeFailure(f"broke off: {redact(str(error)) or type(error).__name__}", is_definite=False)
        return find_failure(reply, request) or reply

    @staticmethod
    def _url(node: KnownNode, request: RegistryRequest) -> URL:
        return URL(node.url + request_target(request.path, request.parameters), encoded=True)

    def _tls_arguments(self, node: KnownNode) -> dict[str, Any]:
        """Return aiohttp's TLS arguments for the node."""
        if not node.url.startswith("https:"):
            return {}
        tls = self._tls()
        return {"ssl": tls.context, "server_hostname": tls.server_name or (node.name and node.name.host)}

    def _open_session(self, request: RegistryRequest) -> aiohttp.ClientSession:
        self.require_loop()
        if self._session is None:
            self._session = _NodeSessions(self._connect_s)
        return self._session.traced if request.is_traced else self._session.untraced


# The pytest plugin warns of those that lead to a real registry.
all_transports: Final[WeakSet[Requests]] = WeakSet()


def _blocking(request: RegistryRequest, index: int, wait_s: float) -> RegistryRequest:
    return replace(request, parameters={**request.parameters, "index": index, "wait": f"{wait_s:.3f}s"})


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _tls_reason(error: ssl.SSLError) -> str:
    return f"has no TLS connection. {why_refused(error, use_env_names=True)}"


def _reason(error: Exception) -> str:
    """Describe a connection error in a few words."""
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return "has a name that does not resolve"
    if isinstance(error.__cause__, ssl.SSLError):
        return _tls_reason(error.__cause__)
    if isinstance(error, aiohttp.ClientConnectorError):
        refused = isinstance(error.os_error, ConnectionRefusedError)
        return (
            "refused the connection" if refused else f"cannot be reached: {error.os_error.strerror or error}"
        )
    return "does not accept the connection in time"
