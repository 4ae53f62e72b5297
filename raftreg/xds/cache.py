"""Caches a node's xDS resources, rebuilds them on changes, and wakes the affected clients.

There is a view for each set of permissions. Views that show the same services share their resources (see `builds`).
A build is discarded if the token's permissions changed while it ran.
"""

import asyncio
import logging
import math
from collections.abc import Hashable, Iterator, Sequence
from typing import Final

from msgspec import field

from raftreg.config.dns import DOMAIN
from raftreg.datacenters import Datacenters
from raftreg.errors import RaftregError, Refused
from raftreg.registry import ReadOptions, Registry
from raftreg.runtime.event_loop import spread
from raftreg.state import EVERYTHING, Topic
from raftreg.state.queries import ServiceOverview, TrafficChange
from raftreg.structs import MutableStruct
from raftreg.xds import steps
from raftreg.xds.builds import Build, Builder
from raftreg.xds.encoding import JSON, ResourceEncoding
from raftreg.xds.rejections import Rejections
from raftreg.xds.resources import ResourceRequest, Resources
from raftreg.xds.routing import Chooser, Problem

log = logging.getLogger(__name__)

# Interval for checking that clients still wait, have valid tokens, and should stay on this node.
_POLL_S: Final = 1.0
# How long to keep watching after the last poll. Envoy spreads its polls over all nodes, and each node must see every
# change in between to know which subsets have to drain.
_LINGER_S: Final = 90.0
_PAUSE_FACTOR: Final = 10.0  # pause after a rebuild, as a multiple of its duration
_CLIENT_PAUSE_S: Final = 0.003  # pause per notified client, so that further changes are coalesced
_PAUSE_S_MAX: Final = 0.3
_STREAMS_AT_ONCE: Final = 4  # streams woken per event loop iteration
_UNUSED_VIEWS_MAX: Final = 64  # cached views that no client follows


class _LongPolls(MutableStruct):
    """The REST long polls that wait for a response to differ from `version`."""

    version: str
    changed: asyncio.Future[None]
    clients: int = 0


class _View(MutableStruct):
    """The resources and waiting clients for all tokens with the same permissions."""

    permissions: Hashable
    form: ResourceEncoding
    trust_domain: str  # "" for clients without an identity
    build: Build | None = None
    rebuilds: int = 0  # that are running or waiting for their turn
    is_outdated: bool = False  # whether a rebuild has begun and not finished
    round_number: int = 0  # of `build`
    rebuild_s: float = 0.0  # how long it took, without waiting for other views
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

    @property
    def is_followed(self) -> bool:
        return self.following is not None and not self.following.done()

    @property
    def is_in_use(self) -> bool:
        """Also true without clients: before their first response, and between two of their requests."""
        return not self.is_idle or self.is_followed or self.rebuilds > 0

    @property
    def resources(self) -> Resources | None:
        return None if self.build is None else self.build.resources

    def current_resources(self, registry: Registry) -> Resources | None:
        """Return the resources, unless they have to be rebuilt."""
        resources = self.resources
        if resources is None or self.is_outdated or self.remote_changed.is_set():
            return None
        if registry.clock.wall() >= resources.until:
            return None
        return resources if resources.index == registry.whole.local(TrafficChange()).index else None

    def note_remote_read(self, datacenter: str, service: str) -> None:
        self.remote_topics.setdefault(datacenter, set()).update(ServiceOverview((service,)).topics())


class _Pause:
    """The pause after a change, in proportion to the work that it caused.

    It is common to all views, so that they rebuild from the same state and can share the result.
    """

    def __init__(self) -> None:
        self._round_number = 0
        self._busy_s = 0.0
        self._woken = 0
        self._ends_at = -math.inf  # loop time

    def note_work(self, round_number: int, busy_s: float, woken: int) -> None:
        now = asyncio.get_running_loop().time()
        if round_number != self._round_number or now >= self._ends_at:
            self._round_number = round_number
            self._busy_s = 0.0
            self._woken = 0
        self._busy_s += busy_s
        self._woken += woken
        pause_s = max(_PAUSE_FACTOR * self._busy_s, self._woken * _CLIENT_PAUSE_S)
        self._ends_at = now + min(pause_s, _PAUSE_S_MAX)

    async def wait(self) -> None:
        """Wait until the pause of the current round is over. Views that finish later extend it."""
        loop = asyncio.get_running_loop()
        round_number = self._round_number
        while True:
            await asyncio.sleep(max(0.0, self._ends_at - loop.time()))
            if self._round_number != round_number or loop.time() >= self._ends_at:
                return


def check_connected(registry: Registry) -> None:
    """Raise Refused (503) if this node is partitioned, so that clients move to a node with current data."""
    if registry.standing.is_cut_off():
        raise Refused(503, "this node has lost contact with the cluster: use another node")


def _admission_state(registry: Registry) -> tuple[object, ...]:
    """Return the state that decides whether clients may stay: ACL changes, removal and partition.

    Any ACL change counts, because different tokens with equal permissions share a view.
    """
    return registry.state.acl.changed, registry.consensus.is_removed(), registry.standing.is_cut_off()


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
        self._builder = Builder(choose, domains, datacenters)
        self._building = asyncio.Lock()  # One view at a time, so that the others find what it has built.
        self._pause = _Pause()
        self._views: dict[Hashable, _View] = {}
        self.rejections = Rejections()
        if datacenters is not None:
            datacenters.on_topics(self._on_remote_topics)

    @property
    def has_links(self) -> bool:
        return self._builder.has_links

    def _on_remote_topics(self, datacenter: str, topics: Sequence[Topic]) -> None:
        for view in self._views.values():
            used = view.remote_topics.get(datacenter)
            if EVERYTHING in topics or (used is not None and not used.isdisjoint(topics)):
                view.remote_changed.set()

    def problems(self, index: int) -> Iterator[Problem]:
        """Yield the problems of the cached resources that are being watched or were built at `index`."""
        shown: dict[Resources, None] = {}
        for view in self._views.values():
            if view.resources is not None and (view.is_followed or view.resources.index == index):
                shown[view.resources] = None
        for resources in shown:
            yield from resources.problems

    def _view(self, registry: Registry, form: ResourceEncoding, trust_domain: str = "") -> _View:
        permissions = registry.rights
        key = permissions, form.source, trust_domain
        view = self._views.pop(key, None)
        if view is None:
            view = _View(permissions, form, trust_domain)
            self._evict_unused()
        self._views[key] = view  # LRU order: most recently used last.
        return view

    def _evict_unused(self) -> None:
        """Make room for a view."""
        unused = [key for key, view in self._views.items() if not view.is_in_use]
        for key in unused[: max(0, len(unused) + 1 - _UNUSED_VIEWS_MAX)]:
            del self._views[key]

    async def current(self, registry: Registry, trust_domain: str = "") -> Resources:
        """Return the resources visible to the token of `registry`, built from the local state.

        Raises Refused (503) while this node's state is incomplete. `trust_domain` is for clients with an identity.
        """
        await registry.check_complete()
        while True:  # again if the token's permissions change meanwhile
            if resources := await self._rebuild(self._view(registry, JSON, trust_domain), registry):
                return resources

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
        resources = None
        while resources is None:  # again if the token's permissions change meanwhile
            view = self._view(registry, form, trust_domain)
            resources = view.resources if view.is_followed else None
            if resources is None:
                resources = await self._rebuild(view, registry)
        view.streams[changed] = None
        self._start(view, registry)
        return resources

    def leave(self, changed: asyncio.Event) -> None:
        """Unregister a closed stream."""
        for view in self._views.values():
            view.streams.pop(changed, None)

    async def _rebuild(self, view: _View, registry: Registry, *, may_lag: bool = False) -> Resources | None:
        """Return resources that are at least as new as the state is now. With `may_lag`, any newer ones are enough.

        Returns None if the token's permissions have changed, since the view's other tokens must not get the result.
        """
        if resources := view.current_resources(registry):
            return resources
        too_old = view.round_number if may_lag and view.build is not None else self._builder.rounds_begun
        view.rebuilds += 1
        try:
            async with self._building:
                if registry.rights != view.permissions:
                    return None
                return view.current_resources(registry) or await self._build(view, registry, too_old)
        finally:
            view.rebuilds -= 1

    async def _build(self, view: _View, registry: Registry, too_old: int) -> Resources | None:
        """Build a view from a round after `too_old`. Returns None if the token's permissions change meanwhile."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        # Comparing the permissions afterwards would miss a change that was reverted.
        rights_changes = registry.rights_changes
        inputs = await self._builder.round_after(too_old, registry)
        view.is_outdated = True  # in case the build is cancelled or discarded
        view.remote_changed.clear()
        view.remote_topics = {}
        build = await self._builder.build(
            inputs,
            registry,
            form=view.form,
            trust_domain=view.trust_domain,
            previous=view.resources,
            on_remote_read=view.note_remote_read,
        )
        view.rebuild_s = loop.time() - began
        if registry.rights_changes != rights_changes:
            return None
        view.build = build
        view.is_outdated = False
        view.round_number = inputs.number
        return build.resources

    async def wait(
        self, registry: Registry, wanted: ResourceRequest, version: str, wait_s: float, trust_domain: str = ""
    ) -> None:
        """Block until the response may differ from `version`, `wait_s` seconds pass, or the node stops."""
        view = self._view(registry, JSON, trust_domain)
        view.polled_at = registry.clock.now()
        self._start(view, registry)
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

    def _start(self, view: _View, registry: Registry) -> None:
        if not view.is_followed:
            view.following = asyncio.create_task(self._follow(view, registry, view.resources))

    async def _follow(self, view: _View, registry: Registry, previous: Resources | None) -> None:
        """While clients wait, rebuild the resources after each change and wake the affected clients."""
        clock = registry.clock
        try:
            admission = _admission_state(registry)
            while not registry.stopping and registry.rights == view.permissions:
                if view.is_idle and clock.now() > view.polled_at + _LINGER_S:
                    break
                resources = await self._rebuild(view, registry, may_lag=True)
                if resources is None:
                    break
                woken = 0
                if previous is None or resources.serial != previous.serial:
                    woken = self._wake_streams(view) + await steps.run(self._wake_outdated(view, resources))
                if (current := _admission_state(registry)) != admission:
                    admission = current
                    self._wake_all(view)
                if resources is not previous:
                    self._pause.note_work(view.round_number, view.rebuild_s, woken)
                previous = resources
                await self._pause.wait()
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
