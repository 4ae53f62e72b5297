"""Paces the watchers of a large result that keeps changing, such as a service during a deployment.

A change after a quiet period is sent at once, and starts a pause. Watchers that have received it get further changes
together when the pause ends. So the work of the node and the traffic of a client are bounded, whatever the rate of
changes. A watcher that is further behind is never held.

Only lists of the catalog are paced. Keys and sessions are not, because lock holders watch them.
"""

import asyncio
from typing import Any, Final, NamedTuple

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


class _Pause(NamedTuple):
    sent_index: int  # of the result that was sent when the pause began
    topic: Topic  # notified when it ends


class Pacer:
    """The pauses of one node, by query."""

    def __init__(self, watch: Watches) -> None:
        self._watch = watch
        self._pauses: dict[StateQuery[Any], _Pause] = {}
        self._count = 0

    def pause_for(self, query: StateQuery[Any], index: int) -> Topic | None:
        """Return the topic that a watcher with the result of `index` must wait for, or None if it need not wait."""
        pause = self._pauses.get(query)
        return pause.topic if pause is not None and index >= pause.sent_index else None

    def note_sent(self, query: StateQuery[Any], result: QueryResult[Any]) -> None:
        """Start a pause after a waiting watcher got a change, unless one is running or the result is small."""
        subject = query.query if type(query) is queries.WithConfig else query
        if type(subject) not in _PACED or query in self._pauses:
            return
        pause_s = min(len(result.value) * PAUSE_PER_ROW_S, PAUSE_S_MAX)
        if pause_s >= _PAUSE_S_MIN:
            self._count += 1
            self._pauses[query] = _Pause(result.index, ("pause", str(self._count)))
            asyncio.get_running_loop().call_later(pause_s, self._end, query)

    def _end(self, query: StateQuery[Any]) -> None:
        self._watch.notify((self._pauses.pop(query).topic,))
