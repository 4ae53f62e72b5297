"""Service discovery: one watch per service, whose last result outlives any outage."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from raftreg.client.core.blocking_queries import OUTAGE_S, FollowedRows, Row, RowKind
from raftreg.client.core.cached_watch import CachedWatch
from raftreg.client.core.disk_cache import DiskCache
from raftreg.client.core.subscriptions import ChangeSubscription
from raftreg.client.core.transport import WAIT_S, Requests
from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest, Try
from raftreg.client.process.loop_thread import on_loop
from raftreg.client.records import Instances, ServiceInstance, instances_from_rows, plain_text
from raftreg.client.services.load_balancing import Calls, Picker, choose_instance
from raftreg.errors import Denied, RaftregError

log = logging.getLogger("raftreg.client")

_IDLE_S: Final = 600.0  # stop watching a service that is not looked up for this long
_HEARTBEAT_S: Final = 1.5  # the age that a current copy of another datacenter may report
_POLL_S: Final = 0.5  # between reads while a blocking query hangs


def _identify(row: Row) -> tuple[object, ...]:
    """Identify an instance. Its node is left out, because that may differ in a new cluster."""
    service = row["Service"]
    return service["ID"], service.get("Address") or row["Node"].get("Address"), service.get("Port")


INSTANCES = RowKind(
    identify=_identify,
    name=lambda row: row["Service"]["ID"],
    permissions=lambda row: {f"service:read:{row['Service']['Service']}"},
    refill_s=10.0,  # programs register again at their next heartbeat
    remedy="Register the service again, or restore a backup.",
    node=lambda row: row["Node"]["Node"],
)


class _WatchedService:
    """The cached instances of one service, and their watch."""

    def __init__(self, requests: Requests, disk_cache: DiskCache, name: str, dc: str | None) -> None:
        self.name = name
        self.calls = Calls(requests.clock)
        self.instances = Instances(name, healthy=(), all=(), age=0.0)
        self.used_at = requests.clock.now()
        self.is_loaded = False  # whether a lookup may return without waiting
        request = RegistryRequest("GET", f"/v1/health/service/{name}", {"dc": dc})
        self.watch = CachedWatch(
            requests,
            subject=f"lookup of {name} in datacenter {dc}" if dc else f"lookup of {name}",
            rows=FollowedRows(requests, request, INSTANCES, f"service:read:{name}"),
            apply=self._apply,
            disk_cache=disk_cache,
            cache_key=f"datacenter {dc} service {name}" if dc else f"service {name}",
            convert=instances_from_rows,
        )

    def result(self, tag: str | None) -> Instances:
        """Return the cached instances. Any thread may call this."""
        cached = self.instances
        age = self.watch.state.age
        if tag is None:
            return Instances(self.name, cached.healthy, cached.all, age)
        return Instances(self.name, _with_tag(cached.healthy, tag), _with_tag(cached.all, tag), age)

    async def refresh_after_failed_calls(self) -> None:
        """Read the instances again when a call fails. Its instance may have left while the watch's node hangs."""
        while True:
            await self.calls.until_failure()
            previous = self.instances
            await self._refresh()
            if self.instances is previous:
                # With this pause, a failing service can only double the load of its watches.
                await asyncio.sleep(WAIT_S)
                continue
            await asyncio.sleep(_POLL_S)
            # The result may lack an instance that is restarting, and no failed call would show that it is back.
            while self.watch.is_query_behind and self.watch.state.failure is None:
                await self._refresh()
                await asyncio.sleep(_POLL_S)

    async def _refresh(self) -> None:
        with suppress(RaftregError):  # The watch reports its own failures.
            await self.watch.refresh(OUTAGE_S)

    async def _apply(self, rows: list[Row]) -> None:
        instances = instances_from_rows(rows)
        if instances != self.instances.all:
            healthy = tuple(one for one in instances if one.healthy)
            self.instances = Instances(self.name, healthy=healthy, all=instances, age=0.0)
            self.calls.keep_only(instances)


class Lookups:
    """Serves lookups from memory, except for the first one of each service."""

    def __init__(self, requests: Requests, kept: DiskCache, timeout_s: float, dc: str | None = None) -> None:
        self._requests = requests
        self._disk_cache = kept
        self._timeout_s = timeout_s
        self._clock = requests.clock
        self._watched: dict[str, _WatchedService] = {}
        self._dc = dc
        self._remote: dict[str, Lookups] = {}  # by datacenter

    def of(self, dc: str | None) -> "Lookups":
        """Return the lookups of a datacenter, by default the local one."""
        if not dc:
            return self
        remote = self._remote.get(dc)
        if remote is None:
            created = Lookups(self._requests, self._disk_cache, self._timeout_s, plain_text(dc))
            remote = self._remote.setdefault(dc, created)  # Another thread may have been faster.
        return remote

    async def close(self) -> None:
        """Stop all watches."""
        while self._remote:
            _, remote = self._remote.popitem()
            await remote.close()
        while self._watched:
            _, watched = self._watched.popitem()
            await watched.watch.stop()

    def inherit(self, former: "Lookups") -> None:
        """Take over another client's cached instances."""
        for dc, remote in former._remote.items():
            self.of(dc).inherit(remote)
        for name, previous in former._watched.items():
            watched = self._start(name)
            watched.instances = previous.instances
            watched.is_loaded = previous.is_loaded
            watched.watch.state.confirmed_at = previous.watch.state.confirmed_at

    async def find(self, name: str, tag: str | None, max_age: float | None) -> Instances:
        """Implement `AsyncClient.lookup`. A cached result is returned without moving to the event loop."""
        check_tag(tag)
        watched = await self._load(name)
        if max_age is not None and watched.watch.state.age > max_age:
            await on_loop()
            await self._refresh(watched.watch, max_age)
        return watched.result(tag)

    async def pick(
        self,
        name: str,
        tag: str | None,
        by: Picker,
        prefer: Mapping[str, str],
        max_age: float | None,
        without: Iterable[ServiceInstance] = (),
    ) -> ServiceInstance:
        """Choose an instance, and one in `without` only as a last resort. Earlier releases had this method."""
        found = await self.find(name, None, max_age)
        return choose_instance(found, self.calls(name), tag, by, prefer, tuple(without))

    async def refresh_if_cached(self, name: str) -> None:
        """Let the next lookup see a write of this program, which the watch may not have received yet."""
        watched = self._watched.get(name)
        if watched is not None and watched.is_loaded:
            with suppress(RaftregError):  # The watch reports its own failures.
                await watched.watch.refresh(self._timeout_s)

    def calls(self, name: str) -> Calls:
        """Return the call statistics of a service that has been looked up."""
        watched = self._watched.get(name)
        # Another thread may have closed the client since the lookup.
        return Calls(self._clock) if watched is None else watched.calls

    async def watch(self, name: str, tag: str | None) -> AsyncGenerator[Instances]:
        """Implement `AsyncClient.watch`."""
        check_tag(tag)
        watched = await self._load(name)
        async with aclosing(watched.watch.values(partial(watched.result, tag), _are_same)) as results:
            async for result in results:
                yield result

    async def subscribe(
        self, name: str, tag: str | None, callback: Callable[[Instances], object]
    ) -> ChangeSubscription:
        """Implement `AsyncClient.on_change`."""
        check_tag(tag)
        watched = await self._load(name)
        return watched.watch.subscribe(partial(watched.result, tag), _are_same, callback)

    async def _load(self, name: str) -> _WatchedService:
        """Return the cached service. If its watch is not running yet, start it and wait for data."""
        self._requests.watches.before_use()
        watched = self._watched.get(name)
        if watched is None or not watched.is_loaded:
            await on_loop()
            self._requests.require_loop()
            watched = self._start(name)
            if not watched.is_loaded:  # Another thread may have loaded it meanwhile.
                await watched.watch.load(self._timeout_s)
                watched.is_loaded = watched.watch.is_running
        elif watched.watch.state.has_moved:
            await watched.watch.catch_up()
        watched.used_at = self._clock.now()
        return watched

    def _start(self, name: str) -> _WatchedService:
        name = plain_text(name)
        if name not in self._watched:
            self._watched[name] = _WatchedService(self._requests, self._disk_cache, name, self._dc)
        watched = self._watched[name]
        watched.used_at = self._clock.now()
        if not watched.watch.is_running:
            self._requests.watches.start(watched.watch.state, partial(self._follow_until_idle, watched))
        return watched

    async def _follow_until_idle(self, watched: _WatchedService) -> None:
        """Run the watch until the service has no listeners and has not been looked up for `_IDLE_S`."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check_idle() -> None:
            nonlocal timer
            if watched.watch.has_listeners or self._clock.now() - watched.used_at < _IDLE_S:
                timer = loop.call_later(_IDLE_S / 10, check_idle)
                return
            watched.watch.pause()
            watched.is_loaded = False
            # Instances stay, since the next lookup may come during an outage. Unknown names must not pile up.
            if not watched.instances.all:
                self._watched.pop(watched.name, None)

        timer = loop.call_later(0, check_idle)
        refresher = asyncio.create_task(watched.refresh_after_failed_calls(), name="raftreg: failed calls")
        try:
            await watched.watch.follow()
        finally:
            timer.cancel()
            if not loop.is_closed():
                refresher.cancel()

    async def _refresh(self, watch: CachedWatch, max_age: float) -> None:
        """Query a node, and raise unless that gives a result of at most `max_age` seconds."""
        await watch.refresh(self._timeout_s)
        state = watch.state
        if isinstance(state.failure, Denied):
            raise state.failure
        if self._dc:
            if state.age > max_age + _HEARTBEAT_S:
                outdated = Try(f"the copy of datacenter {self._dc}", f"is {state.age:.1f} s old")
                raise Unavailable(state.subject, self._timeout_s, (outdated,))
        elif state.failure is not None:
            outdated = Try("the result", f"is {state.age:.1f} s old. {state.failure}")
            raise Unavailable(state.subject, self._timeout_s, (outdated,))


def check_tag(tag: object) -> None:
    """Raise TypeError for a value such as a list, which would match no instance."""
    if tag is not None and not isinstance(tag, str):
        raise TypeError(f"tag must be a string, not {tag!r}")


def _are_same(first: Instances, second: Instances) -> bool:
    return first.all == second.all


def _with_tag(instances: Iterable[ServiceInstance], tag: str) -> tuple[ServiceInstance, ...]:
    return tuple(one for one in instances if tag in one.tags)
