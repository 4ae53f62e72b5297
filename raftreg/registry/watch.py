"""Wakes blocking queries when a log entry changes a topic that they watch.

Waiters are one-shot: to keep waiting, a query registers again before it reads the state.

Entries never notify ("kv-under", prefix) directly; a change of ("kv", key) wakes the waiters of every watched prefix of
that key. Prefixes are compared as bytes and may end inside a character. A notification costs one lookup per topic, plus
one per distinct prefix length for a key.

Each woken query builds a response, so wake-ups are spread over event loop iterations. That way thousands of them delay
neither heartbeats, writes, nor the waiters of a later change.

("kv-beside", folder) is notified like ("kv-under", folder), but its waiters watch a prefix without keys in that folder,
and their results have not changed. A write only queues them as one set. A timer wakes them at a limited rate, so the
work does not grow with their number or with the number of writes.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from raftreg.runtime.event_loop import Wake, fan_out
from raftreg.runtime.memory import BLOCKED_QUERIES, collect_young
from raftreg.state import Topic
from raftreg.state.changes import TREE
from raftreg.state.tombstones import as_name

KEY = "kv"
UNDER = "kv-under"
BESIDE = "kv-beside"
SIBLING_INTERVAL_S = 0.25
SIBLING_BATCH = 100  # waiters that are woken in each interval
_PREFIX_KINDS = (UNDER, BESIDE)
WOKEN = 4  # waiters woken per event loop iteration; their responses take about 1 ms
BETWEEN_PAUSES = 3 * WOKEN
MANY = 100  # pause for writes only while every pending change has this many waiters


class Waiter:
    """One registration of a blocked query. `future` is done once any of the topics changed."""

    __slots__ = ("future", "topics")

    def __init__(self, topics: tuple[Topic, ...], future: Wake) -> None:
        self.topics = topics
        self.future = future


class Watches:
    """The blocking queries of this node, by topic. Not thread-safe."""

    def __init__(self) -> None:
        self._waiters: dict[Topic, set[Waiter]] = {}
        self._prefix_lengths: dict[int, int] = {}  # bytes -> how many prefixes of that length are watched
        self._triggered_waiters: deque[Waiter] = deque()  # waiters of the current change
        self._due: deque[deque[Waiter]] = deque()  # waiters by change, woken round-robin
        # Woken by the timer, which runs while there are any.
        self._sibling_waiters: deque[set[Waiter]] = deque()
        self._is_waking = False  # whether `_wake_due` is scheduled
        self._registration_count = 0
        self.is_writing: Callable[[], bool] = bool  # whether writes are in flight at this node

    def __len__(self) -> int:
        """Return how many topics are watched."""
        return len(self._waiters)

    def register(self, topics: tuple[Topic, ...]) -> Waiter:
        """Wait for a change of any of the topics. The caller must `remove` the waiter if it stops waiting."""
        self._registration_count += 1
        if self._registration_count % BLOCKED_QUERIES == 0:
            # Python starts no collection while new queries replace ended ones. A later one would scan them all at once.
            collect_young()
        waiter = Waiter(topics, Wake())
        for topic in topics:
            waiters = self._waiters.get(topic)
            if waiters is None:
                waiters = self._waiters[topic] = set()
                if topic[0] in _PREFIX_KINDS:
                    length = len(as_name(topic[1]))
                    self._prefix_lengths[length] = self._prefix_lengths.get(length, 0) + 1
            waiters.add(waiter)
        return waiter

    def remove(self, waiter: Waiter) -> None:
        """Unregister a waiter. Idempotent."""
        for topic in waiter.topics:
            waiters = self._waiters.get(topic)
            if waiters is None:
                continue
            waiters.discard(waiter)
            if not waiters:
                self._forget(topic)

    def notify(self, topics: Sequence[Topic]) -> None:
        if not self._waiters:
            return
        for topic in topics:
            self._wake(topic)
            if topic[0] == KEY and self._prefix_lengths:
                key = as_name(topic[1])
                for length in tuple(self._prefix_lengths):
                    if length <= len(key):
                        prefix = key[:length].decode("utf-8", "surrogateescape")
                        self._wake((UNDER, prefix))
                        if (BESIDE, prefix) in self._waiters:
                            self._wake((BESIDE, prefix))
            elif topic[0] == TREE:
                self._wake_tree(as_name(topic[1]))
        self._begin()

    def notify_all(self) -> None:
        """Wake all waiters: the state was replaced, or the node stops."""
        for topic in tuple(self._waiters):
            self._wake(topic)
        self._begin()

    def _wake_tree(self, prefix: bytes) -> None:
        """Wake the waiters of keys and prefixes that a deletion of all keys with `prefix` may have changed."""
        for topic in tuple(self._waiters):
            kind = topic[0]
            name = as_name(topic[1])
            if (kind in (KEY, UNDER, BESIDE) and name.startswith(prefix)) or (
                kind in _PREFIX_KINDS and prefix.startswith(name)
            ):
                self._wake(topic)

    def _wake(self, topic: Topic) -> None:
        """Queue the waiters of a topic for `_begin` or the timer."""
        waiters = self._waiters.get(topic)
        if waiters is None:
            return
        self._forget(topic)
        if topic[0] != BESIDE:
            self._triggered_waiters.extend(waiters)
            return
        if not self._sibling_waiters:
            asyncio.get_running_loop().call_later(SIBLING_INTERVAL_S, self._wake_siblings)
        self._sibling_waiters.append(waiters)

    def _wake_siblings(self) -> None:
        """Wake one batch of the waiters beside which a key changed, the oldest sets first."""
        while self._sibling_waiters and len(self._triggered_waiters) < SIBLING_BATCH:
            waiter = self._sibling_waiters[0].pop()
            if not self._sibling_waiters[0]:
                self._sibling_waiters.popleft()
            if not waiter.future.done():
                self._triggered_waiters.append(waiter)
        if self._sibling_waiters:
            asyncio.get_running_loop().call_later(SIBLING_INTERVAL_S, self._wake_siblings)
        self._begin()

    def _begin(self) -> None:
        """Wake some waiters now and the rest in later event loop iterations."""
        if not self._triggered_waiters:
            return
        self._due.append(self._triggered_waiters)
        self._triggered_waiters = deque()
        if not self._is_waking:
            self._is_waking = True
            fan_out(self._wake_due(), WOKEN, BETWEEN_PAUSES, self._may_pause)

    def _may_pause(self) -> bool:
        return self.is_writing() and min(map(len, self._due), default=0) >= MANY

    def _wake_due(self) -> Iterator[None]:
        while self._due:
            waiters = self._due.popleft()
            waiter = waiters.popleft()
            if waiters:
                self._due.append(waiters)
            self.remove(waiter)
            waiter.future.end()
            yield
        self._is_waking = False

    def _forget(self, topic: Topic) -> None:
        del self._waiters[topic]
        if topic[0] in _PREFIX_KINDS:
            length = len(as_name(topic[1]))
            self._prefix_lengths[length] -= 1
            if not self._prefix_lengths[length]:
                del self._prefix_lengths[length]
