"""The only source of time, randomness and identifiers: no other module imports `time`, `random` or `uuid`.

Everything else takes a `Clock`, so that the simulation can run whole clusters on a fake one.
"""

import os
import random
import time
import uuid
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Protocol, TypeVar

T = TypeVar("T")


REST_S = 0.001
_ENTROPY_BYTES = 4096


def rest() -> None:
    """Sleep briefly in a worker thread, to release the GIL to the event loop."""
    time.sleep(REST_S)


def with_rests(pieces: Iterable[T]) -> Iterator[T]:
    """Yield the items, calling `rest` after each."""
    for chunk in pieces:
        yield chunk
        rest()


stopwatch = time.perf_counter  # high-resolution seconds, for measuring how long the event loop was blocked
cpu_stopwatch = time.thread_time  # the same in CPU time, which does not count while other processes run
# The clock of `time.monotonic`, which has another name on macOS. Tools such as freezegun do not replace this function.
unpatched_monotonic = partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))


class Clock(Protocol):
    """A node's source of time and randomness. The simulation replaces it."""

    def now(self) -> float:
        """Return monotonic seconds, including time spent suspended. Used for leases and timers."""

    def wall(self) -> float:
        """Return seconds since the Unix epoch. Never use this for ordering."""

    def uniform(self, low: float, high: float) -> float:
        """Return a random float between low and high."""

    def token(self, size: int) -> bytes:
        """Return `size` cryptographically random bytes."""

    def uuid(self) -> str:
        """Return a random UUID in its usual text form."""


class SystemClock:
    """The system's clock and entropy.

    It uses CLOCK_BOOTTIME, which unlike Linux's CLOCK_MONOTONIC advances during suspend. Otherwise a resumed leader
    would believe that its lease still holds.
    """

    def __init__(self) -> None:
        self._random = random.Random(os.urandom(16))
        self._entropy = memoryview(b"")  # buffered random bytes for `token`

    # A partial rather than a method, to save a Python call on every request.
    now = staticmethod(partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)))

    def wall(self) -> float:
        return time.time()

    def uniform(self, low: float, high: float) -> float:
        return self._random.uniform(low, high)

    def token(self, size: int) -> bytes:
        """Return `size` bytes from `os.urandom`, which is read in bulk."""
        if len(self._entropy) < size:
            self._entropy = memoryview(os.urandom(size + _ENTROPY_BYTES))
        token = self._entropy[:size].tobytes()
        self._entropy = self._entropy[size:]
        return token

    def uuid(self) -> str:
        return str(uuid.uuid4())


class ForkSafeClock(SystemClock):
    """A clock without random state in memory, for the client library.

    Forked workers would otherwise draw the same idempotency keys, and a node would take their writes for retries.
    """

    def __init__(self) -> None:
        super().__init__()
        self._random = random.SystemRandom()

    def token(self, size: int) -> bytes:
        return os.urandom(size)
