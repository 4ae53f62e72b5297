"""This node's copy of the catalog in Eureka's terms, with the changes of the last three minutes.

It follows the event buffer, so its cost depends on the number of changes, not of instances. It stays empty until this
node sees the first Eureka fetch or registration.
"""

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from raftreg.eureka.listing import Listing
from raftreg.eureka.registration import LEASE_CHECK, STATUS_CHECK
from raftreg.model import SERVER_SERVICE, Service
from raftreg.model.instances import host_of
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state import Topic
from raftreg.state.catalog_indexes import MARK
from raftreg.state.changes import DELETE, RESET, Change, fold

DELTA_RETENTION_S: Final = 180
_AT_ONCE: Final = 100  # instances or commands per event loop iteration (about 1 ms)

Place = tuple[str, str]  # folded node name, and the ID of a service or check
Key = tuple[str, str]  # application and instance ID


class CatalogMirror:
    """The instances by application and ID. Its attributes are consistent from the end of `update` to the next await.

    Attributes:
        counts: The number of instances by service name, `Listing.node` and status.
        changed: The index of each recent change, the last version of its instance and its actionType, oldest first.
        version: The index of the last change to an instance.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.apps: dict[str, dict[str, Listing]] = {}
        self.counts: Counter[tuple[str, str, str]] = Counter()
        self.changed: OrderedDict[Key, tuple[int, Listing, str]] = OrderedDict()
        self.version = 0
        self._index = -1  # the last command that is mirrored
        self._keys: dict[Place, Key] = {}
        # Concurrent registrations can leave several records with one key. Clients must see only one of them.
        self._candidates: dict[Key, dict[Place, Listing]] = {}
        self._check_owners: dict[Place, str] = {}
        # The state's index at each of the last seconds in which there was a leader.
        self._ticks: deque[int] = deque(maxlen=DELTA_RETENTION_S + 1)
        self._update_lock = asyncio.Lock()
        self._is_due = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def instance_count(self) -> int:
        return len(self._candidates)

    async def start(self) -> None:
        self._registry.on_topics(self._on_topics, keys=False)
        self._tasks = [asyncio.create_task(self._record_ticks()), asyncio.create_task(self._follow())]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    def tick(self) -> None:
        """Note that a second has passed. Without a leader it does not count, because clients cannot fetch."""
        if self._registry.consensus.has_leader():
            self._ticks.append(self._registry.state.index)
        if self._index >= 0:
            self._is_due.set()

    async def update(self) -> None:
        """Catch up with the local state, and forget the changes that are too old for the delta."""
        async with self._update_lock:
            async for _ in paced(self._catch_up(), _AT_ONCE):
                continue
        if len(self._ticks) > DELTA_RETENTION_S:
            while self.changed and next(iter(self.changed.values()))[0] <= self._ticks[0]:
                self.changed.popitem(last=False)

    async def _record_ticks(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.tick()

    async def _follow(self) -> None:
        """Update without waiting for a fetch, so that the fields of an instance are known after its deletion."""
        while await self._is_due.wait():
            self._is_due.clear()
            await self.update()

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        checks = self._registry.state.catalog.check_changes
        if self._index >= 0 or (checks and checks[-1][2].startswith(STATUS_CHECK)):
            self._is_due.set()

    def _catch_up(self) -> Iterator[None]:
        """Yield after each small step. It may be abandoned at any of them, and the state may change in between."""
        state = self._registry.state
        recent = self._registry.recent
        while self._index < state.index:
            if self._index < (floor := recent.floor):
                yield from self._refresh_all(floor)
                self._index = floor
                continue
            rows = list(islice(recent.after(self._index), _AT_ONCE))
            if not rows:
                self._index = state.index
            for index, changes, _, _ in rows:
                yield from self._apply(index, changes)
                self._index = index
                if index % 10 == 0:  # Skipping a command that changed only keys takes a tenth of a step.
                    yield

    def _apply(self, index: int, changes: Sequence[Change]) -> Iterator[None]:
        """Refresh the instances that one command changed. The service ID "" stands for all on a node."""
        places: dict[Place, None] = {}
        leases: set[Place] = set()
        for change in changes:
            match change:
                case ("node", _, node, *_):
                    places[fold(node), ""] = None
                case ("service", action, node, service_id, *_):
                    places[place := (fold(node), service_id)] = None
                    if action == DELETE and place not in self._keys and service_id != SERVER_SERVICE:
                        self._note_unseen_deletion(index, change, has_lease=place in leases)
                case ("check", _, node, check_id, str(service_id), _, *statuses):
                    # The check may have belonged to another service. A new output of a node's check changes nothing.
                    owner = self._check_owners.get((fold(node), check_id), service_id)
                    if service_id or owner or len(set(statuses)) != 1:
                        places[fold(node), owner] = places[fold(node), service_id] = None
                    if owner != service_id or not statuses:
                        self._check_owners.pop((fold(node), check_id), None)
                    if check_id.startswith(LEASE_CHECK):
                        leases.add((fold(node), service_id))
                case _ if change == RESET:
                    yield from self._refresh_all(index)
        for node, service_id in places:
            host = self._registry.state.catalog.hosts.get(node)
            for one in [service_id] if service_id else list(host.services) if host else ():
                self._refresh(index, (node, one))
                yield

    def _refresh_all(self, index: int) -> Iterator[None]:
        """Treat every instance as changed, because the changes up to `index` are unknown."""
        self._check_owners = {}
        for place in list(self._keys):
            self._refresh(index, place)
            yield
        for node, host in list(self._registry.state.catalog.hosts.items()):
            for service_id in list(host.services):
                self._refresh(index, (node, service_id))
                yield

    def _refresh(self, index: int, place: Place) -> None:
        """Replace what is mirrored of one catalog record by its current state."""
        node, service_id = place
        if (key := self._keys.pop(place, None)) is not None:
            del self._candidates[key][place]
            self._elect(index, key)
        host = self._registry.state.catalog.hosts.get(node)
        if host is not None and service_id in host.services and service_id != SERVER_SERVICE:
            _, service, checks = host.instance(service_id)
            listing = Listing(service, checks, host.node.address, times=self._registry.state.times)
            key = self._keys[place] = listing.app, listing.id
            self._candidates.setdefault(key, {})[place] = listing
            self._elect(index, key)
            for check in checks:
                if not host_of(check):  # Its events name each instance.
                    self._check_owners.setdefault((node, check.id), check.service_id)

    def _elect(self, index: int, key: Key) -> None:
        """List the most recently written record with this key, or none."""
        app, instance_id = key
        listed = self.apps.setdefault(app, {})
        if (old := listed.pop(instance_id, None)) is not None:
            self._count(old, -1)
            self._note(index, old)
        if candidates := self._candidates[key]:
            new = listed[instance_id] = max(candidates.values(), key=lambda one: one.service.modify_index)
            self._count(new, 1)
            self._note(index, new)
        else:
            del self._candidates[key]
        if not listed:
            del self.apps[app]

    def _count(self, listing: Listing, step: int) -> None:
        group = listing.service.name, listing.node, listing.status
        self.counts[group] += step
        if not self.counts[group]:
            del self.counts[group]

    def _note(self, index: int, listing: Listing) -> None:
        exists = listing.id in self.apps.get(listing.app, ())
        self.changed[listing.app, listing.id] = index, listing, "MODIFIED" if exists else "DELETED"
        self.changed.move_to_end((listing.app, listing.id))
        self.version = index

    def _note_unseen_deletion(self, index: int, change: Change, *, has_lease: bool) -> None:
        """Note an instance that was gone before it was mirrored, with the few fields that its event has."""
        _, _, node, service_id, name, address, port, _ = change
        service = Service(node, service_id, name, address=address, port=port)
        host = self._registry.state.catalog.host(node)
        instance_id = service_id.removeprefix(f"{name}/").removesuffix(MARK + address) if has_lease else ""
        listing = Listing(service, (), "" if host is None else host.node.address, instance_id)
        key = listing.app, listing.id
        existing = self.apps.get(listing.app, {}).get(listing.id) or self.changed.get(key, (0, listing))[1]
        self._note(index, existing)
