"""Matches the filters of user events against this node, once, with the services that it had when they arrived.

A later registration or deregistration must not change the list of events: a watcher whose last event disappears handles
all the others again.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from raftreg.formats.regex import SEARCH_COST_MAX, Pattern, PatternError
from raftreg.model import SERVER_SERVICE, Event, Service
from raftreg.registry import Registry
from raftreg.runtime.event_loop import paced
from raftreg.state import EVERYTHING, Topic
from raftreg.state.features.events import EVENTS, RecentEvents

_SERVICES_AT_ONCE = 2000  # in one event loop iteration


class EventFilters:
    """The results of the filters of the recent events. They are local to this process."""

    def __init__(self) -> None:
        self._registry: Registry | None = None
        self._node_name = ""
        self._results: dict[str, bool] = {}
        # By ID: events that are not evaluated yet, with the services that this node had when they arrived.
        self._pending: dict[str, tuple[Event, Sequence[Service]]] = {}
        self._worker: asyncio.Task[None] | None = None

    def follow(self, registry: Registry, node_name: str) -> None:
        """Start tracking new events. Further calls do nothing."""
        if self._registry is None:
            self._registry = registry
            self._node_name = node_name
            registry.on_topics(self._on_topics, keys=False)
            self._track_new_events()

    async def matches(self, event: Event) -> bool:
        """Return whether the filters of a recent event matched this node when it arrived."""
        if not event.node_filter and not event.service_filter:
            return True
        # After a snapshot is installed, blocking queries are woken before `_on_topics` runs.
        if event.id not in self._results and event.id not in self._pending:
            self._track_new_events()
        await self._evaluate(event.id)
        return self._results.get(event.id, False)

    def _on_topics(self, topics: Sequence[Topic]) -> None:
        if EVENTS in topics or EVERYTHING in topics:
            self._track_new_events()

    def _track_new_events(self) -> None:
        """Drop the events that left the state, and capture the current services for the new ones."""
        assert self._registry is not None
        recent = self._registry.whole.local(RecentEvents()).value
        events = {event.id: event for event in recent if event.node_filter or event.service_filter}
        self._results = {key: result for key, result in self._results.items() if key in events}
        self._pending = {key: row for key, row in self._pending.items() if key in events}
        host = self._registry.state.catalog.host(self._node_name)
        for key, event in events.items():
            if key not in self._results and key not in self._pending:
                self._pending[key] = (
                    event,
                    host.hold()[1] if host is not None and event.service_filter else (),
                )
        # Evaluate even without a reader, so that old lists of services are freed.
        if self._pending and (self._worker is None or self._worker.done()):
            self._worker = asyncio.get_running_loop().create_task(self._evaluate_all())

    async def _evaluate_all(self) -> None:
        # Without google-re2 the event stays pending, and each reader gets this error.
        with suppress(PatternError):
            while self._pending:
                await self._evaluate(next(iter(self._pending)))

    async def _evaluate(self, event_id: str) -> None:
        if row := self._pending.get(event_id):
            self._results[event_id] = await _matches_node(*row, self._node_name)
            self._pending.pop(event_id, None)


async def _matches_node(event: Event, services: Sequence[Service], node_name: str) -> bool:
    if event.node_filter and not await _matching(event.node_filter, (node_name,)):
        return False
    if not event.service_filter:
        return True
    tags: dict[str, set[str]] = {}
    async for service in paced(services, _SERVICES_AT_ONCE):
        if service.id != SERVER_SERVICE:
            tags.setdefault(service.name, set()).update(service.tags or ())
    names = await _matching(event.service_filter, tags)
    if not event.tag_filter:
        return bool(names)
    return bool(await _matching(event.tag_filter, (tag for name in names for tag in tags[name])))


async def _matching(expression: str, texts: Iterable[str]) -> list[str]:
    """Return the texts that match. A text that would take too long to search counts as no match."""
    await asyncio.sleep(0)
    pattern = Pattern(expression)
    found = []
    spent = 0
    for text in texts:
        cost = pattern.cost(text)
        if cost <= SEARCH_COST_MAX and pattern.search(text):
            found.append(text)
        spent += cost
        if spent >= SEARCH_COST_MAX // 2:
            spent = 0
            await asyncio.sleep(0)
    return found
