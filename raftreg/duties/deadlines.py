"""A priority queue of deadlines by key, in which extending a deadline is O(1)."""

import heapq
import math
from typing import Final

Key = tuple[str, str]  # for example, a case-folded node name and a check id
# Maximum number of expirations proposed at once. More would block the event loop for too long.
AT_ONCE_MAX: Final = 128
_HEAP_SLACK: Final = 64


class Deadlines:
    """Deadlines by key. Extending one does not touch the heap: the old entry is re-pushed when popped."""

    def __init__(self) -> None:
        self._due: dict[Key, float] = {}
        self._heap: list[tuple[float, Key]] = []
        self._earliest: dict[Key, float] = {}  # the time of each key's valid heap entry

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, key: Key) -> bool:
        return key in self._due

    def due(self, key: Key) -> float | None:
        return self._due.get(key)

    def set(self, key: Key, due: float) -> None:
        self._due[key] = due
        heap_due = self._earliest.get(key)
        if heap_due is None or due < heap_due:
            self._push(key, due)

    def drop(self, key: Key) -> None:
        self._due.pop(key, None)

    def clear(self) -> None:
        self._due.clear()
        self._heap.clear()
        self._earliest.clear()

    def take_due(self, now: float, count_max: int | None = None) -> list[Key]:
        """Remove and return the due keys, earliest first, at most `count_max`."""
        taken: list[Key] = []
        while len(taken) != count_max and self._skip_outdated(now) <= now and self._heap:
            key = heapq.heappop(self._heap)[1]
            del self._earliest[key], self._due[key]
            taken.append(key)
        return taken

    def next_due(self) -> float | None:
        """Return a lower bound on the next deadline, or None if there are none."""
        return self._heap[0][0] if self._heap else None

    def earliest(self) -> float | None:
        """Like `next_due`, but exact and slower."""
        self._skip_outdated(math.inf)
        return self.next_due()

    def _skip_outdated(self, until: float) -> float:
        """Pop the entries of dropped and extended deadlines, up to a time. Return the time of the next entry."""
        while self._heap:
            at, key = self._heap[0]
            is_valid = self._earliest.get(key) == at
            if at > until or (is_valid and self._due.get(key) == at):
                return at
            heapq.heappop(self._heap)
            if is_valid:
                del self._earliest[key]
                if key in self._due:
                    self._push(key, self._due[key])
        return math.inf

    def _push(self, key: Key, due: float) -> None:
        self._earliest[key] = due
        heapq.heappush(self._heap, (due, key))
        if len(self._heap) > 2 * len(self._due) + _HEAP_SLACK:
            self._heap = [
                (at, key) for at, key in self._heap if key in self._due and self._earliest.get(key) == at
            ]
            self._earliest = {key: at for at, key in self._heap}
            heapq.heapify(self._heap)
