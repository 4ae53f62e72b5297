"""Intervals and concurrency limits of probes. Pure: the time is passed in."""

from collections import deque
from typing import Final, Generic, TypeVar

T = TypeVar("T")


SLOW_S: Final = 1.0  # a check is slow if its last probe took longer


class Slots(Generic[T]):
    """Limits how many probes run at once. Slow checks get half of the slots, so they delay only each other."""

    def __init__(self, size: int) -> None:
        self._size = self._free_slots = size
        self._free_slow_slots = max(1, size // 2)
        self._waiting: tuple[deque[T], deque[T]] = (deque(), deque())  # quick checks, slow checks

    @property
    def taken(self) -> int:
        return self._size - self._free_slots

    def enter(self, thing: T, *, slow: bool) -> bool:
        """Take a slot and return True, or join the queue and return False."""
        if self._free_slots > 0 and (not slow or self._free_slow_slots > 0):
            self._free_slots -= 1
            self._free_slow_slots -= slow
            return True
        self._waiting[slow].append(thing)
        return False

    def leave(self, *, slow: bool) -> tuple[T, bool] | None:
        """Free a slot and pass it on. Return the next eligible waiter and whether it is slow, or None."""
        self._free_slots += 1
        self._free_slow_slots += slow
        for next_slow in (False, True):
            if self._waiting[next_slow] and (not next_slow or self._free_slow_slots > 0):
                self._free_slots -= 1
                self._free_slow_slots -= next_slow
                return self._waiting[next_slow].popleft(), next_slow
        return None


def next_time(due: float, interval_s: float, now: float) -> float:
    """Return the next due time after `due`, in step with the interval. Missed times are skipped."""
    steps = max(1, int((now - due) // interval_s) + 1)
    return due + steps * interval_s
