"""Paces the watchers of a large result that keeps changing, such as a service during a deployment.

A change after a quiet period is sent at once, and starts a pause. Watchers that have received it wait for the end of
the pause, and then all get the result of that moment. If it has changed, the next pause begins. So the work of the node
and the traffic of a client are bounded, whatever the rate of changes.

Only lists of the catalog are paced. Keys and sessions are not, because lock holders watch them.
"""

import asyncio
from typing import Any, Final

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


class Pause:
    """A period in which the watchers of one query get no response."""

    def __init__(self, first_index: int, topic: Topic) -> None:
        self.first_index = first_index  # of the change that began this series of pauses
        self.topic = topic  # notified when the pause ends
        self.result: tuple[QueryResult[Any], Encodings] | None = None  # at that moment
        # For each waiting request, the index that it has and the identical requests that may join it.
        self.watchers: dict[object, tuple[int, Sharing | None]] = {}


class Pacer:
    """The pauses of one node, by query."""

    def __init__(self, watch: Watches, results: ResultCache) -> None:
        self._watch = watch
        self._results = results
        self._pauses: dict[StateQuery[Any], Pause] = {}
        self._count = 0

    def pause_for(self, query: StateQuery[Any], index: int) -> Pause | None:
        """Return the pause for a watcher with the result of `index`. One that lacks the first change does not wait."""
        pause = self._pauses.get(query)
        return pause if pause is not None and index >= pause.first_index else None

    def note_sent(self, query: StateQuery[Any], result: QueryResult[Any]) -> None:
        """Begin a pause after a waiting watcher got a change, unless one is running."""
        subject = query.query if type(query) is queries.WithConfig else query
        if type(subject) in _PACED and query not in self._pauses:
            self._begin(query, result, result.index)

    def _begin(self, query: StateQuery[Any], sent: QueryResult[Any], first_index: int) -> None:
        pause_s = min(len(sent.value) * PAUSE_PER_ROW_S, PAUSE_S_MAX)
        if pause_s >= _PAUSE_S_MIN:
            self._count += 1
            self._pauses[query] = Pause(first_index, ("pause", str(self._count)))
            asyncio.get_running_loop().call_later(pause_s, self._end, query)

    def _end(self, query: StateQuery[Any]) -> None:
        pause = self._pauses.pop(query)
        if not pause.watchers:
            return
        # Waking the watchers takes many event loop iterations. They must not each cause a newer result to be encoded.
        pause.result = self._results.find(query)
        found, _ = pause.result
        outdated = [sharing for index, sharing in pause.watchers.values() if index < found.index]
        for sharing in filter(None, outdated):
            sharing.end()  # A request that arrives from now on may need a later result.
        if outdated:
            self._begin(query, found, pause.first_index)
        self._watch.notify((pause.topic,))
