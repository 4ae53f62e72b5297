"""The asynchronous client."""

import asyncio
import logging
import math
import sys
import warnings
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, closing
from functools import partial
from numbers import Real
from pathlib import Path
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar

import aiohttp

from raftreg.client.configuration.followed import FollowedSettings, OpenSettings
from raftreg.client.core.disk_cache import DiskCache
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.core.transport import Requests
from raftreg.client.environment import node_urls, tls_source, token_source
from raftreg.client.events import RegistryChange, changes
from raftreg.client.failover import Stats
from raftreg.client.identity import MeshIdentity
from raftreg.client.keys.kv import AsyncKeyValues
from raftreg.client.locking.leaders import LeaderFunction, LeaderLock, async_leader
from raftreg.client.locking.lock import Lock, check_lock_arguments
from raftreg.client.process.log_delivery import protect_logger
from raftreg.client.records import Instances, ServiceInstance
from raftreg.client.services.calls import Balancer, ChosenInstance, Use
from raftreg.client.services.discovery import Lookups
from raftreg.client.services.http_sessions import ServiceSessions
from raftreg.client.services.load_balancing import Picker, round_robin
from raftreg.client.serving.readiness import ReadyFunction
from raftreg.client.serving.registration import InstanceSpec, RegisteredProgram, WorkerGroup
from raftreg.client.supervision import Health
from raftreg.clock import ForkSafeClock

log = logging.getLogger("raftreg.client")
protect_logger()

P = ParamSpec("P")
T = TypeVar("T")


class AsyncClient:
    """A client for service discovery, keys and locks. Use `async with`, or call `close` to stop its watches."""

    def __init__(
        self,
        addresses: str | Iterable[str] | None = None,
        *,
        timeout: float | None = 5.0,
        cache_dir: str | Path | None = None,
        token: str | None = None,
        ca_file: str | Path | None = None,
        client_cert: str | Path | None = None,
        client_key: str | Path | None = None,
    ) -> None:
        """`addresses` lists nodes, as a comma-separated string or an iterable.

        It defaults to RAFTREG_HTTP_ADDR, then CONSUL_HTTP_ADDR, then 127.0.0.1:8500. Requests fail after `timeout`
        seconds, or never if it is None. `cache_dir` caches results on disk, so that a program can start while no node
        is reachable. `token` and the PEM files for HTTPS default to the same environment variables as in the CLI.
        """
        if timeout is None:
            timeout = math.inf
        _check_timeout(timeout)
        _report_broken_asyncio()
        clock = ForkSafeClock()
        self._timeout_s = timeout
        urls = node_urls(addresses)
        tls = tls_source(urls, ca_file, client_cert, client_key)
        self._requests = Requests(urls, clock, token_source(token), tls)
        self._disk_cache = DiskCache(cache_dir, clock)
        self._lookups = Lookups(self._requests, self._disk_cache, timeout)
        self._open_settings = OpenSettings()
        self._identities: dict[str, MeshIdentity] = {}
        self.kv = AsyncKeyValues(self._requests, timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop all watches and close the connections.

        A call that waits for a lock raises RuntimeError. A lock that is held stays so until its block ends.
        """
        await self._requests.lock_waiters.interrupt()
        await self._disconnect()

    async def _disconnect(self) -> None:
        self._requests.follow_loop()
        await asyncio.sleep(0)  # lets the connections of a previous event loop close
        await self._open_settings.close()
        while self._identities:
            _, identity = self._identities.popitem()
            await identity._stop()
        await self._lookups.close()
        await self._requests.close()
        await asyncio.sleep(0)  # transports close in the next event loop iteration

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Warn about watches that nothing can stop. At exit, the default argument outlives the module's globals."""
        requests = getattr(self, "_requests", None)  # The constructor may have raised.
        if requests is None or is_finalizing():
            return
        if requests.is_loop_running and requests.watches.health().watches:
            message = "An AsyncClient was dropped while its watches run. Use `async with`, or call `close`."
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)

    @property
    def _sessions(self) -> ServiceSessions:
        self._requests.require_loop()
        if not isinstance(self._requests.service_sessions, ServiceSessions):
            self._requests.service_sessions = ServiceSessions()
        return self._requests.service_sessions

    @property
    def stats(self) -> Stats:
        """Request counters of this client."""
        return self._requests.stats

    def health(self) -> Health:
        """Return the subject, age and error of each watch, and `ok` if none has an error. Sends no request."""
        self._requests.watches.before_use()
        return self._requests.watches.health()

    async def lookup(
        self, service: str, *, tag: str | None = None, max_age: float | None = None, dc: str | None = None
    ) -> Instances:
        """Return the instances of a service.

        The first lookup queries a node. Later ones are served from a cache that a watch keeps up to date, even while
        all nodes are down. Raises Unavailable if the cached result is older than `max_age` seconds and cannot be
        refreshed. `dc` is a linked datacenter, or "*" for all of them and the local one.
        """
        return await self._lookups.of(dc).find(service, tag, max_age)

    def watch(
        self, service: str, *, tag: str | None = None, dc: str | None = None
    ) -> AsyncIterator[Instances]:
        """Yield the result of `lookup` now and after each change, until the client is closed.

        Rapid changes may be coalesced.
        """
        return self._lookups.of(dc).watch(service, tag)

    async def on_change(
        self,
        service: str,
        callback: Callable[[Instances], object],
        *,
        tag: str | None = None,
        dc: str | None = None,
    ) -> ChangeSubscription:
        """Call a function with the result of `lookup` now and after each change, in a thread of its own."""
        return await self._lookups.of(dc).subscribe(service, tag, callback)

    async def pick(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        max_age: float | None = None,
        dc: str | None = None,
    ) -> ServiceInstance:
        """Return a healthy instance, chosen by the load balancer `by`. Raises NoInstance if there is none.

        Healthy instances whose metadata contains all pairs of `prefer` take priority. For `dc`, see `lookup`.
        """
        balancer = Balancer(service, tag, by, prefer or {})
        found = await self.lookup(service, max_age=max_age, dc=dc)
        return balancer.choose(found, self._lookups.of(dc).calls(service), ()).instance

    def using(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
    ) -> AbstractAsyncContextManager[ServiceInstance]:
        """Return a context manager that picks an instance for one call, like `pick`, and records the outcome.

        An exception in the body counts as a failure. After five in a row the instance is ejected for 30 s, and for
        longer each time. At most half of the instances are ejected.
        """
        balancer = Balancer(service, tag, by, prefer or {})

        async def choose(tried: Sequence[ServiceInstance]) -> ServiceInstance:
            return (await self._choose(balancer, tried)).instance

        return Use(self._lookups, service, choose)

    def http(
        self,
        service: str,
        *,
        tag: str | None = None,
        by: Picker = round_robin,
        prefer: Mapping[str, str] | None = None,
        identity: MeshIdentity | None = None,
        keep_cookies: bool | None = None,
    ) -> aiohttp.ClientSession:
        """Return an HTTP session that balances requests over a service's instances. Pass paths as URLs.

        A failed request is retried at another instance if that is safe. With `identity`, requests use mutual TLS.
        All callers share the session, which closes with this client. Unless `keep_cookies` is False, they also share
        the cookies that it receives. If it is None, the first such cookie causes a warning.
        """
        return self._http(Balancer(service, tag, by, prefer or {}), identity, keep_cookies=keep_cookies)

    def _http(
        self, balancer: Balancer, identity: MeshIdentity | None, *, keep_cookies: bool | None
    ) -> aiohttp.ClientSession:
        return self._sessions.get(self._lookups, balancer, identity, keep_cookies=keep_cookies)

    async def _choose(self, balancer: Balancer, tried: Sequence[ServiceInstance]) -> ChosenInstance:
        found = await self.lookup(balancer.service)
        return balancer.choose(found, self._lookups.calls(balancer.service), tried)

    def registered(
        self,
        service: str,
        *,
        port: int,
        address: str | None = None,
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        weight: int = 1,
        ttl: float = 10.0,
        drain: float = 2.0,
        required: bool = False,
        ready: ReadyFunction | None = None,
    ) -> AbstractAsyncContextManager[RegisteredProgram]:
        """Return a context manager that registers this program as an instance once its port accepts connections.

        `address` defaults to the local address that reaches the registry. Heartbeats are sent from the program's event
        loop, so the instance turns critical if that hangs for `ttl` seconds. On exit it is deregistered, then waits
        `drain` seconds for remaining callers. A registration that fails is retried in the background, or with
        `required` raises Unavailable, Denied or Refused. `ready` is called before each heartbeat, and the instance is
        critical unless it returns true.
        """
        return self._registered_program(
            InstanceSpec(service, port, address, tags, meta or {}, weight, ttl, drain, required, ready)
        )

    def _registered_program(self, what: InstanceSpec, worker: WorkerGroup | None = None) -> RegisteredProgram:
        return RegisteredProgram(self._requests, what, self._timeout_s, worker, self._lookups)

    async def config(
        self, prefix: str, model: type[T], *, instance: str | None = None
    ) -> FollowedSettings[T]:
        """Return live settings, whose `value` is a `model` built from the keys under the prefix.

        The model is a dataclass, msgspec struct or pydantic model. Raises InvalidSettings if a field without a default
        has no valid key. Otherwise an invalid value is logged, and the field keeps its last valid one.

        If no node is reachable, the disk cache is used, or else the defaults. With `instance`, the
        ID of this program's service instance, the settings also follow the rollouts that choose it.
        """
        return await self._follow(FollowedSettings(self._requests, self._disk_cache, prefix, model, instance))

    async def _follow(self, settings: FollowedSettings[T]) -> FollowedSettings[T]:
        self._requests.require_loop()
        await self._open_settings.add(settings)
        await settings.begin(self._timeout_s)
        return settings

    async def identity(self, service: str) -> MeshIdentity:
        """Return TLS contexts for mutual TLS as `service`, which follow renewals until this client is closed.

        The token needs write on the service. Raises Denied, Refused or Unavailable if there is no first certificate.
        """
        if service not in self._identities:
            identity = MeshIdentity(service)
            await identity._load(self._requests, self._timeout_s)
            # Another task may have loaded the same identity meanwhile.
            if self._identities.setdefault(service, identity) is identity:
                identity._start(self._requests)
        return self._identities[service]

    def lock(self, key: str, *, wait: float | None = None, ttl: float = 10.0) -> Lock:
        """Return a context manager that holds a distributed lock. Its `token` is a fencing token.

        If the lock is lost or not renewed in time, the body is cancelled before another program can acquire it, and
        LockLost is raised. Raises Busy if it cannot be acquired within `wait` seconds.
        """
        return Lock(self._requests, key, ttl, wait, self._timeout_s)

    def leader(
        self, key: str, *, ttl: float = 10.0
    ) -> Callable[[Callable[P, Awaitable[T]]], LeaderFunction[P, Coroutine[Any, Any, T]]]:
        """Return a decorator for leader election: the function runs only while this program holds the lock `key`.

        A call waits for the lock, also through outages. If the lock is lost, the function is cancelled, and runs again
        once it is reacquired. The decorated function's `lock` has the fencing `token`.
        """
        check_lock_arguments(key, ttl)
        return lambda function: async_leader(function, key, partial(self._leader_lock, key, ttl))

    def _leader_lock(self, key: str, ttl: float) -> Lock:
        return LeaderLock(self._requests, key, ttl, None, self._timeout_s)

    def events(
        self,
        *,
        since: int | None = None,
        kind: str | Sequence[str] | None = None,
        service: str | Sequence[str] | None = None,
        node: str | Sequence[str] | None = None,
        under: str | None = None,
        values: bool = False,
    ) -> AsyncIterator[RegistryChange]:
        """Yield each change after index `since`, without gaps across failovers.

        Without `since`, the stream starts when the iteration does, and not at this call.
        `kind` is node, service, check, key, session, event, query, config, rule or rollout. `under` selects keys by
        prefix, and `values` includes their values. An empty list is no filter, like None.
        Raises TooOld if `since` is older than the event buffer.
        """
        filters = {"kind": kind, "service": service, "node": node, "under": under, "values": values}
        return changes(self._requests, since, filters)


def _report_broken_asyncio() -> None:
    """Log an error if asyncio does not recognize its own cancellations. Single requests still work then."""
    with closing(asyncio.BaseEventLoop()) as loop:
        future = loop.create_future()
    future.cancel()
    try:
        future.result()
    except asyncio.CancelledError:
        pass
    except BaseException:
        # Python 3.11's C module keeps raising the exception class from the first import.
        log.error(
            "asyncio was unloaded and imported again, which breaks its timeouts. Heartbeats, locks and watches "
            "can stop. With ddtrace, set DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE=false."
        )


def _check_timeout(timeout: object) -> None:
    if not isinstance(timeout, Real) or math.isnan(timeout):
        raise ValueError(f"`timeout` must be a number of seconds, or None for no limit, not {timeout!r}")
