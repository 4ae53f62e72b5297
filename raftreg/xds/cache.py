"""Caches a node's xDS resources, rebuilds them on changes, and wakes the affected clients."""

import asyncio
import logging
import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import cache, partial
from typing import Final

from msgspec import field

from raftreg.config.dns import DOMAIN
from raftreg.datacenters import Datacenters
from raftreg.datacenters.failover import live_copy
from raftreg.errors import RaftregError, Refused
from raftreg.model import FAULTS, KVEntry
from raftreg.model.instances import Instance
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.event_loop import spread
from raftreg.state import EVERYTHING, Topic
from raftreg.state.features.config_entries import ConfigList
from raftreg.state.queries import KVList, ServiceOverview, TrafficChange, prepare
from raftreg.structs import MutableStruct
from raftreg.xds import steps
from raftreg.xds.encoding import JSON, ResourceEncoding
from raftreg.xds.fault_injection import Fault, faults_at
from raftreg.xds.rejections import Rejections
from raftreg.xds.resources import ResourceRequest, Resources, Traffic, make
from raftreg.xds.routing import Chooser, Problem

log = logging.getLogger(__name__)

_LOCAL: Final = ReadOptions("stale")  # Routing must keep working without a leader.
# Interval for checking that clients still wait, have valid tokens, and should stay on this node.
_POLL_S: Final = 1.0
# How long to keep watching after the last poll. Envoy spreads its polls over all nodes, and each node must see every
# change in between to know which subsets have to drain.
_LINGER_S: Final = 90.0
_FAULTS_AT_ONCE: Final = 50
_PAUSE_FACTOR: Final = 10.0  # pause after a rebuild, as a multiple of its duration
_CLIENT_PAUSE_S: Final = 0.003  # pause per notified client, so that further changes are coalesced
_PAUSE_S_MAX: Final = 0.3
_STREAMS_AT_ONCE: Final = 4  # streams woken per event loop iteration
_VIEWS_MAX: Final = 64  # distinct permission sets whose resources are cached


class _LongPolls(MutableStruct):
    """The REST long polls that wait for a response to differ from `version`."""

    version: str
    changed: asyncio.Future[None]
    clients: int = 0


class _View(MutableStruct):
    """The resources and waiting clients for all tokens with the same permissions."""

    trust_domain: str = ""  # "" for clients without an identity
    resources: Resources | None = None
    making: asyncio.Lock = field(default_factory=asyncio.Lock)
    held: dict[ResourceRequest, _LongPolls] = field(default_factory=dict)  # REST long polls
    streams: dict[asyncio.Event, None] = field(default_factory=dict)  # set on any change
    following: asyncio.Task[None] | None = None
    polled_at: float = -math.inf  # when a REST client last began to wait
    # What the resources use of other datacenters, by datacenter.
    remote_topics: dict[str, set[Topic]] = field(default_factory=dict)
    remote_changed: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_idle(self) -> bool:
        return not self.held and not self.streams


def check_connected(registry: Registry) -> None:
    """Raise Refused (503) if this node is partitioned, so that clients move to a node with current data."""
    if registry.standing.is_cut_off():
        raise Refused(503, "this node has lost contact with the cluster: use another node")


def _admission_state(registry: Registry) -> tuple[object, ...]:
    """Return the state that decides whether clients may stay: ACL changes, removal and partition.

    Any ACL change counts, because different tokens with equal permissions share a view.
    """
    return registry.state.acl.changed, registry.consensus.is_removed(), registry.standing.is_cut_off()


def _faults(entries: Iterable[KVEntry], now: float) -> steps.Steps[tuple[dict[str, Fault], float]]:
    faults: dict[str, Fault] = {}
    until = math.inf
    for batch in steps.batches(entries, _FAULTS_AT_ONCE):
        found, end = faults_at(batch, now)
        faults |= found
        until = min(until, end)
        yield
    return faults, until


async def _next_change(view: _View, registry: Registry, options: ReadOptions) -> None:
    """Wait for a local change, or for a change to what the view uses of other datacenters."""
    local = registry.whole.read(TrafficChange(), options)
    if not view.remote_topics:
        await local
        return
    waits = asyncio.create_task(local), asyncio.create_task(view.remote_changed.wait())
    try:
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
    for ended in done:
        ended.result()


class Discovery:
    """A node's cache of xDS resources. Not thread-safe."""

    def __init__(
        self, choose: Chooser, domains: tuple[str, ...] = (DOMAIN,), datacenters: Datacenters | None = None
    ) -> None:
        """`choose` evaluates subset filters. `domains` are the DNS domains that the node serves."""
        self.choose = choose
        self._domains = domains
        self._views: dict[Hashable, _View] = {}
        self.rejections = Rejections()
        self._datacenters = datacenters
        if datacenters is not None:
            datacenters.on_topics(self._on_remote_topics)

    @property
    def has_links(self) -> bool:
        return self._datacenters is not None and bool(self._datacenters.links)

    def _on_remote_topics(self, datacenter: str, topics: Sequence[Topic]) -> None:
        for view in self._views.values():
            used = view.remote_topics.get(datacenter)
            if EVERYTHING in topics or (used is not None and not used.isdisjoint(topics)):
                view.remote_changed.set()

    def _remote(self, view: _View, registry: Registry, datacenter: str, service: str) -> Sequence[Instance]:
        """Return a service's instances in another datacenter, or none unless its link is up."""
        query = ServiceOverview((service,))
        view.remote_topics.setdefault(datacenter, set()).update(query.topics())
        copy = live_copy(self._datacenters, datacenter, registry)
        rows = () if copy is None else copy.local(query).value
        return rows[0][2] if rows else ()

    def problems(self, index: int) -> Iterator[Problem]:
        """Yield the problems of the cached resources that are being watched or were built at `index`."""
        for view in self._views.values():
            is_followed = view.following is not None and not view.following.done()
            if view.resources is not None and (is_followed or view.resources.index == index):
                yield from view.resources.problems

    def _view(self, registry: Registry, form: ResourceEncoding, trust_domain: str = "") -> _View:
        key = registry.rights, form.source, trust_domain
        view = self._views.pop(key, None) or _View(trust_domain)
        self._views[key] = view  # LRU order: most recently used last.
        if len(self._views) > _VIEWS_MAX:
            idle = next((at for at, one in self._views.items() if one.is_idle and one is not view), None)
            if idle is not None:
                self._views.pop(idle).polled_at = -math.inf
        return view

    async def current(self, registry: Registry, trust_domain: str = "") -> Resources:
        """Return the resources visible to the token of `registry`, built from the local state.

        Raises Refused (503) while this node's state is incomplete. `trust_domain` is for clients with an identity.
        """
        await registry.check_complete()
        return await self._rebuild(self._view(registry, JSON, trust_domain), registry, JSON)

    async def follow(
        self,
        registry: Registry,
        form: ResourceEncoding,
        changed: asyncio.Event,
        *,
        is_starting: bool = False,
        trust_domain: str = "",
    ) -> Resources:
        """Return the resources for a stream, and set `changed` once when they or the permissions may have changed.

        With many clients the resources lag slightly, because changes are coalesced. Raises Refused (503) if the client
        should use another node. A client that `is_starting` may stay on a partitioned node.
        """
        await registry.check_complete()
        if not is_starting:
            check_connected(registry)
        view = self._view(registry, form, trust_domain)
        if view.resources is None or view.following is None or view.following.done():
            await self._rebuild(view, registry, form)
        assert view.resources is not None
        view.streams[changed] = None
        self._start(view, registry, form)
        return view.resources

    def leave(self, changed: asyncio.Event) -> None:
        """Unregister a closed stream."""
        for view in self._views.values():
            view.streams.pop(changed, None)

    async def _rebuild(self, view: _View, registry: Registry, form: ResourceEncoding) -> Resources:
        whole = registry.whole
        async with view.making:
            index = whole.local(TrafficChange()).index
            previous = view.resources
            if previous is not None and view.remote_changed.is_set():
                previous.until = -math.inf
            view.remote_changed.clear()
            if previous is not None and previous.index == index and registry.clock.wall() < previous.until:
                return previous
            view.remote_topics = {}
            for _ in prepare(whole.state):
                await asyncio.sleep(0)
            # No write can be applied between these two, so an instance is never seen without its sidecar.
            catalog = whole.local(ServiceOverview()).value if view.trust_domain else ()
            services = (await registry.read(ServiceOverview(), _LOCAL)).value
            entries = (await registry.read(ConfigList(""), _LOCAL)).value
            now = registry.clock.wall()
            faults, until = await steps.run(_faults(whole.local(KVList(FAULTS)).value, now))
            remote = cache(partial(self._remote, view, registry)) if self.has_links else None
            traffic = Traffic(
                services,
                entries,
                faults,
                self.choose,
                self._domains,
                whole.datacenter,
                form,
                now,
                remote,
                view.trust_domain,
                catalog,
            )
            made = await steps.run(make(traffic, previous))
            made.index = index
            made.until = min(made.until, until)
            # A subset that is hidden from the token would be wrongly reported as undefined.
            made.problems = [
                one
                for one in made.problems
                if all(registry.may("service", "read", name) for name in one.others)
            ]
            view.resources = made
            return made

    async def wait(
        self, registry: Registry, wanted: ResourceRequest, version: str, wait_s: float, trust_domain: str = ""
    ) -> None:
        """Block until the response may differ from `version`, `wait_s` seconds pass, or the node stops."""
        view = self._view(registry, JSON, trust_domain)
        view.polled_at = registry.clock.now()
        self._start(view, registry, JSON)
        resources = view.resources
        if resources is not None:
            found, _ = await steps.run(resources.answering(wanted))
            if found != version or resources is not view.resources:
                return
        held = view.held.get(wanted)
        if held is not None and held.version != version:
            self._wake(view, wanted)
            held = None
        if held is None:
            held = view.held[wanted] = _LongPolls(version, asyncio.get_running_loop().create_future())
        held.clients += 1
        try:
            await asyncio.wait((held.changed,), timeout=wait_s)
        finally:
            held.clients -= 1
            if not held.clients and view.held.get(wanted) is held:
                del view.held[wanted]

    def _start(self, view: _View, registry: Registry, form: ResourceEncoding) -> None:
        if view.following is None or view.following.done():
            view.following = asyncio.create_task(self._follow(view, registry, form, view.resources))

    async def _follow(
        self, view: _View, registry: Registry, form: ResourceEncoding, previous: Resources | None
    ) -> None:
        """While clients wait, rebuild the resources after each change and wake the affected clients."""
        clock = registry.clock
        try:
            permissions = registry.rights
            seen = _admission_state(registry)
            while not registry.stopping and registry.rights == permissions:
                began = clock.now()
                if view.is_idle and began > view.polled_at + _LINGER_S:
                    break
                resources = await self._rebuild(view, registry, form)
                took_s = clock.now() - began
                woken = 0
                if previous is None or resources.serial != previous.serial:
                    woken = self._wake_streams(view) + await steps.run(self._wake_outdated(view, resources))
                previous = resources
                if seen != (seen := _admission_state(registry)):
                    self._wake_all(view)
                await asyncio.sleep(min(max(_PAUSE_FACTOR * took_s, woken * _CLIENT_PAUSE_S), _PAUSE_S_MAX))
                wait_s = max(0.0, min(_POLL_S, resources.until - clock.wall()))
                after = ReadOptions("stale", index=resources.index, wait_s=wait_s)
                await _next_change(view, registry, after)
        except RaftregError as error:  # The token is no longer valid. Clients with other tokens continue.
            log.debug("stopped watching the resources for a token: %s", error)
        finally:  # The remaining clients recheck and start a new task.
            self._wake_all(view)

    def _wake_outdated(self, view: _View, resources: Resources) -> steps.Steps[int]:
        """Wake the long polls whose version is outdated, and return their number."""
        woken = 0
        for resource_request, held in tuple(view.held.items()):
            version, _ = yield from resources.answering(resource_request)
            if version != held.version and view.held.get(resource_request) is held:
                woken += held.clients
                self._wake(view, resource_request)
            yield
        return woken

    def _wake_all(self, view: _View) -> None:
        self._wake_streams(view)
        for resource_request in tuple(view.held):
            self._wake(view, resource_request)

    @staticmethod
    def _wake_streams(view: _View) -> int:
        """Wake all streams, a few per event loop iteration, and return their number."""
        streams = view.streams
        view.streams = {}
        spread(map(asyncio.Event.set, streams), _STREAMS_AT_ONCE)
        return len(streams)

    @staticmethod
    def _wake(view: _View, resource_request: ResourceRequest) -> None:
        held = view.held.pop(resource_request)
        if not held.changed.done():
            held.changed.set_result(None)
