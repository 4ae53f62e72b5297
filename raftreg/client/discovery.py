"""Service discovery: one watch per service, and an optional disk cache."""

import asyncio
import contextlib
import hashlib
import json
import logging
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftreg.client.errors import Unavailable
from raftreg.client.failover import RegistryRequest, Reply, Try
from raftreg.client.load_balancing import Calls, Picker, choose_instance
from raftreg.client.loop_thread import on_loop
from raftreg.client.records import Instances, ServiceInstance, instances_of
from raftreg.client.transport import Requests, follow
from raftreg.clock import Clock
from raftreg.errors import RaftregError, Refused

log = logging.getLogger("raftreg.client")

# --- The disk cache, so that a program can start while no node is reachable

_NAME_MAX: Final = 100  # characters of the cache key in the file name


class DiskCache:
    """Stores one file per response. Its modification time is when a node last confirmed the response."""

    def __init__(self, directory: str | Path | None, clock: Clock) -> None:
        self._directory = None if directory is None else Path(directory)
        self._clock = clock
        self._last: dict[str, bytes] = {}

    @property
    def is_used(self) -> bool:
        """Whether a cache directory is configured."""
        return self._directory is not None

    async def store(self, name: str, body: bytes) -> None:
        """Write a response, or touch its file if it is unchanged. I/O errors are only logged."""
        if self._directory is not None:
            try:
                await asyncio.to_thread(self._store, self._file(name), body, self._last.get(name) == body)
            except OSError as error:
                log.warning("cannot cache %s in %s: %s", name, self._directory, error.strerror)
            else:
                self._last[name] = body

    async def load(self, name: str) -> tuple[bytes, float] | None:
        """Return a cached response and its age in seconds, or None."""
        if self._directory is None:
            return None
        try:
            return await asyncio.to_thread(self._load, self._file(name))
        except FileNotFoundError:
            return None
        except OSError as error:
            log.warning("%s cannot be read from %s: %s", name, self._directory, error.strerror)
            return None
        except ValueError:
            log.warning("%s is damaged in %s, and not used", name, self._directory)
            return None

    def _file(self, name: str) -> Path:
        """Return the path for a cache key, which may contain any character."""
        assert self._directory is not None
        digest = hashlib.sha256(name.encode()).hexdigest()[:16]
        return self._directory / f"{quote(name, safe=' ')[:_NAME_MAX].replace(' ', '-')}-{digest}.json"

    @staticmethod
    def _store(file: Path, body: bytes, is_same: bool) -> None:
        if is_same:
            with contextlib.suppress(FileNotFoundError):
                os.utime(file)
                return
        file.parent.mkdir(parents=True, exist_ok=True)
        # Another process may be writing the same entry.
        new = file.with_suffix(f".{os.getpid()}")
        # Settings may be secrets.
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as handle:
            handle.write(body)
        new.replace(file)

    def _load(self, file: Path) -> tuple[bytes, float]:
        body = file.read_bytes()
        json.loads(body)  # a power failure may have corrupted the file
        return body, max(0.0, self._clock.wall() - file.stat().st_mtime)


_IDLE_S: Final = 600.0  # stop watching a service that is not looked up for this long
_HEARTBEAT_S: Final = 1.5  # the age that a current copy of another datacenter may report
_DISK_FALLBACK_S: Final = 0.5  # wait for a node this long before using the disk cache


@dataclass(slots=True)
class _WatchedService:
    """The cached instances of one service, and the state of its watch."""

    asked: RegistryRequest
    calls: Calls
    all: tuple[ServiceInstance, ...] | None = None  # None before the first response
    healthy: tuple[ServiceInstance, ...] = ()
    confirmed_at: float = 0.0
    used_at: float = 0.0
    refusal: RaftregError | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None

    def take(self, instances: tuple[ServiceInstance, ...], at: float) -> None:
        """Update the instances, and wake the callers that wait for the first response."""
        self.confirmed_at, self.refusal = at, None
        if instances != self.all:
            self.all, self.healthy = instances, tuple(one for one in instances if one.healthy)
            self.calls.keep_only(instances)
        self.changed.set()

    def refuse(self, refusal: RaftregError) -> None:
        """Record a rejection, and wake the callers that wait for the first response."""
        self.refusal = refusal
        self.changed.set()


class Lookups:
    """Serves lookups from memory, except for the first one of each service."""

    def __init__(self, requests: Requests, kept: DiskCache, timeout_s: float, dc: str | None = None) -> None:
        self._requests, self._disk_cache, self._timeout_s = requests, kept, timeout_s
        self._clock = requests.clock
        self._watched: dict[str, _WatchedService] = {}
        self._dc = dc
        self._remote: dict[str, Lookups] = {}  # by datacenter

    def of(self, dc: str | None) -> "Lookups":
        """Return the lookups of a datacenter, by default the local one."""
        if not dc:
            return self
        return self._remote.get(dc) or self._remote.setdefault(
            dc, Lookups(self._requests, self._disk_cache, self._timeout_s, dc)
        )

    async def close(self) -> None:
        """Stop all watches."""
        while self._remote:
            await self._remote.popitem()[1].close()
        tasks = [watched.task for watched in self._watched.values() if watched.task is not None]
        self._watched.clear()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def inherit(self, former: "Lookups") -> None:
        """Take over another client's cached instances."""
        for dc, remote in former._remote.items():
            self.of(dc).inherit(remote)
        for name, watched in former._watched.items():
            if watched.all is not None:
                self._begin(name).take(watched.all, watched.confirmed_at)

    async def find(self, name: str, tag: str | None, max_age: float | None) -> Instances:
        watched = self._watched.get(name)
        if watched is None or watched.all is None:
            await on_loop()
            watched = self._watched.get(name) or self._begin(name)
        if watched.all is None:
            await self._first_result(name, watched)
        watched.used_at = self._clock.now()
        age = self._age(watched)
        if max_age is not None and age > max_age:
            await on_loop()
            await self._refresh(watched)
            age = self._age(watched)
            if self._dc and age > max_age + _HEARTBEAT_S:
                outdated = Try(f"the copy of datacenter {self._dc}", f"is {age:.1f} s old")
                raise Unavailable(f"lookup of {name}", self._timeout_s, (outdated,))
        all_instances = watched.all or ()
        if tag is None:
            return Instances(name, watched.healthy, all_instances, age)
        return Instances(
            name, tuple(one for one in watched.healthy if tag in one.tags), _with_tag(all_instances, tag), age
        )

    async def pick(
        self,
        name: str,
        tag: str | None,
        by: Picker,
        prefer: Mapping[str, str],
        max_age: float | None,
        without: Iterable[ServiceInstance] = (),
    ) -> ServiceInstance:
        """Implement `AsyncClient.pick`. Instances in `without` are chosen only as a last resort."""
        found = await self.find(name, None, max_age)
        return choose_instance(found, self.calls(name), tag, by, prefer, tuple(without))

    def calls(self, name: str) -> Calls:
        """Return the call statistics of a service that has been looked up."""
        return self._watched[name].calls

    def _begin(self, name: str) -> _WatchedService:
        request = RegistryRequest("GET", f"/v1/health/service/{name}", {"dc": self._dc})
        watched = _WatchedService(request, Calls(self._clock))
        watched.task = asyncio.create_task(self._follow(name, watched), name=f"raftreg: {name}")
        self._watched[name] = watched
        return watched

    async def _follow(self, name: str, watched: _WatchedService) -> None:
        """Update the cache until the service is idle. During an outage the last result stays indefinitely."""
        last = b""
        watched.used_at = self._clock.now()
        async for reply in follow(self._requests, watched.asked, watched.refuse):
            if self._clock.now() - watched.used_at > _IDLE_S:
                del self._watched[name]
                return
            if reply.body == last and watched.all is not None:
                watched.take(watched.all, self._confirmed_at(reply))
                continue
            try:
                watched.take(instances_of(reply.body), self._confirmed_at(reply))
            except Refused as refusal:
                log.warning("lookup of %s: %s", name, refusal)
                watched.refuse(refusal)
                continue
            last = reply.body
            await self._disk_cache.store(self._cache_key(name), last)

    def _cache_key(self, name: str) -> str:
        return f"datacenter {self._dc} service {name}" if self._dc else f"service {name}"

    def _confirmed_at(self, reply: Reply) -> float:
        """Return when a response was known to be current. A node's copy of another datacenter may be old."""
        age_ms = reply.headers.get("X-Consul-LastContact", "") if self._dc else ""
        return self._clock.now() - (int(age_ms) / 1000 if age_ms.isdigit() else 0.0)

    def _age(self, watched: _WatchedService) -> float:
        return max(0.0, self._clock.now() - watched.confirmed_at)

    async def _first_result(self, name: str, watched: _WatchedService) -> None:
        """Wait for the first response, falling back to the disk cache after _DISK_FALLBACK_S."""
        if self._disk_cache.is_used:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(watched.changed.wait(), _DISK_FALLBACK_S)
            stored = await self._disk_cache.load(self._cache_key(name)) if watched.all is None else None
            if stored is not None and watched.all is None:
                body, age = stored
                watched.take(instances_of(body), self._clock.now() - age)
        if watched.all is None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(watched.changed.wait(), self._timeout_s)
        if watched.all is None:
            tries = tuple(watched.asked.tries.values())
            raise watched.refusal or Unavailable(f"lookup of {name}", self._timeout_s, tries)

    async def _refresh(self, watched: _WatchedService) -> None:
        """Query a node now. Raises Unavailable immediately if the watch has just failed on every node."""
        tries = tuple(watched.asked.tries.values())
        if len(tries) == self._requests.nodes.count:
            raise Unavailable(f"lookup of {watched.asked.path.rpartition('/')[2]}", self._timeout_s, tries)
        request = RegistryRequest("GET", watched.asked.path, watched.asked.parameters)
        reply = await self._requests.send(request, self._timeout_s)
        watched.take(instances_of(reply.body), self._confirmed_at(reply))


def _with_tag(instances: Iterable[ServiceInstance], tag: str) -> tuple[ServiceInstance, ...]:
    return tuple(one for one in instances if tag in one.tags)
