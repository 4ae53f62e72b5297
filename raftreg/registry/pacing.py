"""Paces the watchers of a large result that keeps changing, such as a service during a deployment.

A change after a quiet period is sent at once, and starts a pause. Watchers that have received it wait for the end of
the pause, and then all get the result of that moment. If it has changed, the next pause begins. So the work of the node
and the traffic of a client are bounded, whatever the rate of changes.

Only lists of the catalog are paced. Keys and sessions are not, because lock holders watch them.
"""

import asyncio
from typing import Any, Final
from weakref import WeakValueDictionary

from raftreg.registry.read_cache import Encodings, ResultCache, Sharing
from raftreg.registry.watch import Watches
from raftreg.state import QueryResult, StateQuery, Topic, queries

# An instance takes about 750 bytes, so a watcher gets at most 2 MB per second before compression, up to 500 instances.
PAUSE_PER_ROW_S: Final = 0.0004
PAUSE_S_MAX: Final = 0.2
_PAUSE_S_MIN: Final = 0.02  # A shorter pause would rarely merge two changes.
_PACED: Final = (
    queries.AllInstances,
    queries.ConnectHealth,
    queries.ConnectNodes,
    queries.NodeChecks,
    queries.Nodes,
    queries.ServiceChecks,
    queries.ServiceHealth,
    queries.ServiceNodes,
    queries.ServiceTags,
    queries.StateChecks,
)


class WatcherGroup:
    """Watchers of one query that get the same result.

    Waking them takes many event loop iterations. They must not each cause a newer result to be encoded.
    """

    def __init__(self) -> None:
        self.result: tuple[QueryResult[Any], Encodings] | None = None
        # For each waiting request, the index that it has and the identical requests that may join it.
        self.watchers: dict[object, tuple[int, Sharing | None]] = {}

    def set_result(self, found: QueryResult[Any], encodings: Encodings) -> bool:
        """Give the watchers the query's current result. Return whether it is new to any of them."""
        self.result = found, encodings
        outdated = [sharing for index, sharing in self.watchers.values() if index < found.index]
        for sharing in filter(None, outdated):
            sharing.end()  # A request that arrives from now on may need a later result.
        return bool(outdated)


class Pause(WatcherGroup):
    """A period in which the watchers of one query get no response. They get the result of the moment when it ends."""

    def __init__(self, first_index: int, topic: Topic) -> None:
        super().__init__()
        self.first_index = first_index  # of the change that began this series of pauses
        self.topic = topic  # notified when the pause ends


def _pause_s(query: StateQuery[Any], result: QueryResult[Any]) -> float:
    """Return the length of the pause after this result, or 0 if its watchers are not paced."""
    subject = query.query if type(query) is queries.WithConfig else query
    if type(subject) not in _PACED:
        return 0.0
    pause_s = min(len(result.value) * PAUSE_PER_ROW_S, PAUSE_S_MAX)
    return pause_s if pause_s >= _PAUSE_S_MIN else 0.0


class Pacer:
    """The pauses of one node, by query."""

    def __init__(self, watch: Watches, results: ResultCache) -> None:
        self._watch = watch
        self._results = results
        self._pauses: dict[StateQuery[Any], Pause] = {}
        # The watchers that wait for a first change. A group exists for as long as one of them refers to it.
        self._quiet: WeakValueDictionary[StateQuery[Any], WatcherGroup] = WeakValueDictionary()
        self._count = 0

    def pause_for(self, query: StateQuery[Any], index: int) -> Pause | None:
        """Return the pause for a watcher with the result of `index`. One that lacks the first change does not wait."""
        pause = self._pauses.get(query)
        return pause if pause is not None and index >= pause.first_index else None

    def group_for_first_change(
        self, query: StateQuery[Any], current: QueryResult[Any]
    ) -> WatcherGroup | None:
        """Return the group for a watcher that has the current result, or None if that result is not paced."""
        return self._quiet.setdefault(query, WatcherGroup()) if _pause_s(query, current) else None

    def note_sent(self, query: StateQuery[Any], found: QueryResult[Any], encodings: Encodings) -> None:
        """Give the change that one watcher got to those that waited with it. Begin a pause, unless one is running."""
        group = self._quiet.pop(query, None)
        if group is not None:
            group.set_result(found, encodings)
        if query not in self._pauses:
            self._begin(query, found, found.index)

    def _begin(self, query: StateQuery[Any], sent: QueryResult[Any], first_index: int) -> None:
        if pause_s := _pause_s(query, sent):
            self._count += 1
            self._pauses[query] = Pause(first_index, ("pause", str(self._count)))
            asyncio.get_running_loop().call_later(pause_s, self._end, query)

    def _end(self, query: StateQuery[Any]) -> None:
        pause = self._pauses.pop(query)
        if not pause.watchers:
            return
        found, encodings = self._results.find(query)
        if pause.set_result(found, encodings):
            self._begin(query, found, pause.first_index)
        self._watch.notify((pause.topic,))
