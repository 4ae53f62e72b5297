"""Client-side load balancing and outlier ejection.

A picker receives the candidate instances, in a stable order, and this program's call statistics.
"""

import asyncio
import hashlib
import itertools
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftreg.client.errors import NoInstance
from raftreg.client.records import Instances, ServiceInstance
from raftreg.clock import Clock

_FAILURES_MAX: Final = 5  # consecutive failures that eject an instance
_EJECTION_S: Final = 30.0  # first ejection time; doubles on each repeat
_EJECTION_MAX_S: Final = 600.0
_RECENT_FAILURE_S: Final = 5.0

_LATENCY_DECAY_S: Final = 5.0  # a call that was 1,000 times slower than usual is forgotten after 35 s
_LATENCY_MIN_S: Final = 1e-6  # so that calls in progress count before any latency is measured
_FAILURE_PENALTY_MAX_S: Final = 1.0
_USUAL_LATENCY_WEIGHT: Final = 0.1  # the weight of the newest call in the service's average
_TIMEOUT_MIN_S: Final = 0.04  # an earlier cancellation is not taken for a timeout

_RETRY_SHARE: Final = 0.2
_RETRY_RESERVE: Final = 100  # covers the requests that are in progress when an instance dies
_RETRY_WINDOW_S: Final = 10.0

_ROTATIONS_MAX: Final = 1024

Place = tuple[str, str, int]


@dataclass(slots=True)
class _CallStats:
    """The call statistics of one instance."""

    failures: int = 0  # in a row
    failed_at: float = -math.inf
    ejected_at: float = -math.inf
    ejection_s: float = 0.0  # the length of the last ejection; 0 after a success
    is_needed: bool = False  # whether it was called during that ejection, because others failed too
    latency_s: float = 0.0
    measured_at: float = -math.inf
    in_progress: list[float] = field(default_factory=list)  # start times, oldest first

    def record_latency(self, latency_s: float, now: float) -> None:
        """Update the peak EWMA, which rises at once and falls with time."""
        weight = math.exp((self.measured_at - now) / _LATENCY_DECAY_S)
        self.latency_s = max(latency_s, self.latency_s * weight + latency_s * (1 - weight))
        self.measured_at = now

    def record_success(self, began: float, now: float) -> None:
        self.record_latency(now - began, now)
        # A call from before the ejection does not show that the instance has recovered.
        if began >= self.ejected_at:
            self.failures = 0
            self.ejection_s = 0.0

    def record_failure(self, began: float, now: float, service_succeeded_at: float) -> None:
        # Without a penalty, an instance that fails quickly would attract calls.
        penalty_s = min(2 * self.latency_s, _FAILURE_PENALTY_MAX_S)
        self.record_latency(max(now - began, penalty_s), now)
        self.failed_at = now
        # Only calls that began after an ejection can cause the next one, so a burst counts once.
        if began < self.ejected_at + self.ejection_s:
            if began > self.ejected_at:
                self.is_needed = True
            return
        self.failures += 1
        if self.failures >= _FAILURES_MAX:
            # Doubling during an outage of the whole service would leave half of it unused long after its recovery.
            is_outlier = service_succeeded_at > self.ejected_at and not self.is_needed
            previous_s = self.ejection_s if is_outlier else 0.0
            self.ejected_at = now
            self.ejection_s = min(max(2 * previous_s, _EJECTION_S), _EJECTION_MAX_S)
            self.is_needed = False


class RetryBudget:
    """Limits retries to a share of the recent requests, plus a reserve."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._balance = 0.0  # negative while the reserve is in use
        self._updated_at = clock.now()

    def deposit(self) -> None:
        """Count a request."""
        self._decay()
        self._balance += _RETRY_SHARE

    def withdraw(self) -> bool:
        """Count a retry, or return False if the budget allows none."""
        self._decay()
        if self._balance - 1 < -_RETRY_RESERVE:
            return False
        self._balance -= 1
        return True

    def _decay(self) -> None:
        """Move the balance toward zero, so that old requests and retries stop counting."""
        now = self._clock.now()
        self._balance *= math.exp((self._updated_at - now) / _RETRY_WINDOW_S)
        self._updated_at = now


class Calls:
    """The outcomes of this program's calls to the instances of one service.

    Threads share it without a lock, which a fork could leave held. A race loses one sample at worst.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.retry_budget = RetryBudget(clock)
        self._stats: dict[Place, _CallStats] = {}
        self._rotations: dict[int, Iterator[int]] = {}
        self._usual_latency_s: float | None = None
        self._ejections_end_at = -math.inf
        self._succeeded_at = -math.inf
        self._on_next_failure: Callable[[], object] | None = None

    async def until_failure(self) -> None:
        """Wait until a call fails, in any thread. Only the latest waiter is woken."""
        has_failed = asyncio.Event()
        self._on_next_failure = partial(asyncio.get_running_loop().call_soon_threadsafe, has_failed.set)
        await has_failed.wait()

    def next_turn(self, instances: Sequence[ServiceInstance] = ()) -> int:
        """Advance and return the round-robin counter of these candidates.

        With one counter for the service, two alternating tags would each see only every second value.
        """
        places = tuple(map(_place, instances))
        # Without the process ID, forked children would all continue at the parent's turn, and short-lived ones would
        # call a single instance.
        key = hash((os.getpid(), places))
        rotation = self._rotations.get(key)
        if rotation is None:
            if len(self._rotations) >= _ROTATIONS_MAX:
                self._rotations.clear()
            # A random start, so that programs do not all pick the same instance first.
            rotation = self._rotations[key] = itertools.count(int(self.clock.uniform(0, 1_000_000)))
        return next(rotation)

    def load(self, instance: ServiceInstance) -> float:
        """Return the expected latency, given the calls in progress. 0 for an instance that was never called."""
        stats = self._stats.get(_place(instance))
        if stats is None:
            return 0.0
        now = self.clock.now()
        latency_s = max(stats.latency_s, _LATENCY_MIN_S)
        active_at = stats.measured_at
        in_progress = stats.in_progress.copy()
        if in_progress:
            # A hanging instance completes no call, so its silence has to count as latency.
            silent_s = now - max(in_progress[0], stats.measured_at)
            latency_s = max(latency_s, silent_s)
            active_at = max(active_at, in_progress[-1])
        # The estimate fades while the instance is avoided, so that it is eventually tried again.
        return latency_s * (len(in_progress) + 1) * math.exp((active_at - now) / _LATENCY_DECAY_S)

    def begin(self, instance: ServiceInstance) -> float:
        """Record the start of a call, and return the start time."""
        place = _place(instance)
        stats = self._stats.get(place) or self._stats.setdefault(place, _CallStats())
        began = self.clock.now()
        stats.in_progress.append(began)
        return began

    def end(self, instance: ServiceInstance, began: float, *, succeeded: bool | None) -> None:
        """Record the outcome of a call. `succeeded` is None if it says nothing about the instance's health."""
        try:
            stats = self._stats[_place(instance)]
            stats.in_progress.remove(began)
        except (KeyError, ValueError):
            return  # The instance was deregistered during the call.
        now = self.clock.now()
        if succeeded:
            stats.record_success(began, now)
            self._succeeded_at = now
            took_s = now - began
            usual_s = took_s if self._usual_latency_s is None else self._usual_latency_s
            self._usual_latency_s = usual_s + (took_s - usual_s) * _USUAL_LATENCY_WEIGHT
        elif succeeded is not None:
            stats.record_failure(began, now, self._succeeded_at)
            self._ejections_end_at = max(self._ejections_end_at, stats.ejected_at + stats.ejection_s)
            self._notify_of_failure()

    def _notify_of_failure(self) -> None:
        notify = self._on_next_failure
        self._on_next_failure = None
        if notify is not None:
            with suppress(RuntimeError):  # The waiter's event loop may be closed.
                notify()

    def cancel(self, instance: ServiceInstance, began: float) -> None:
        """End a cancelled call. Timeouts arrive as cancellations, so an overdue call counts as a failure."""
        usual_s = self._usual_latency_s or 0.0  # If the preferred instance hangs, no call has succeeded yet.
        is_overdue = self.clock.now() - began > max(usual_s, _TIMEOUT_MIN_S)
        self.end(instance, began, succeeded=False if is_overdue else None)

    def is_ejected(self, instance: ServiceInstance) -> bool:
        stats = self._stats.get(_place(instance))
        return stats is not None and self.clock.now() < stats.ejected_at + stats.ejection_s

    def keeps_failing(self, instance: ServiceInstance) -> bool:
        """Whether the instance is ejected and has just failed. One that was ejected earlier may have recovered."""
        return self.is_ejected(instance) and self.clock.now() - self._failed_at(instance) < _RECENT_FAILURE_S

    def usable(self, instances: Sequence[ServiceInstance]) -> Sequence[ServiceInstance]:
        """Return the instances that are not ejected. At most half are left out: those that failed last."""
        if self.clock.now() >= self._ejections_end_at:
            return instances
        ejected = sorted(filter(self.is_ejected, instances), key=self._failed_at, reverse=True)
        avoided = {_place(one) for one in ejected[: len(instances) // 2]}
        # Two nodes can list the same instance, and then one place stands for both entries.
        return [one for one in instances if _place(one) not in avoided] or instances

    def keep_only(self, instances: Sequence[ServiceInstance]) -> None:
        """Drop the statistics of instances that are not in `instances`."""
        for place in set(self._stats) - {_place(one) for one in instances}:
            self._stats.pop(place, None)

    def _failed_at(self, instance: ServiceInstance) -> float:
        stats = self._stats.get(_place(instance))
        return -math.inf if stats is None else stats.failed_at


Picker = Callable[[Sequence[ServiceInstance], Calls], ServiceInstance]


def choose_instance(
    found: Instances,
    calls: Calls,
    tag: str | None,
    by: Picker,
    prefer: Mapping[str, str],
    without: Sequence[ServiceInstance] = (),
) -> ServiceInstance:
    """Choose among the instances of a service. Those in `without` have just failed, and are a last resort."""
    healthy = healthy_with_tag(found, tag)
    if not healthy:
        raise NoInstance(found.service, found.all, f'the tag "{tag}"' if tag is not None else "")
    candidates: Sequence[ServiceInstance]
    if without:
        untried = [one for one in healthy if one not in without]
        candidates = [one for one in untried if not calls.is_ejected(one)] or untried or calls.usable(healthy)
    else:
        candidates = calls.usable(healthy)
    if prefer:
        preferred = [one for one in candidates if prefer.items() <= one.meta.items()]
        # Some ejected instances remain candidates if most fail. They must not get all calls.
        if not all(map(calls.is_ejected, preferred)):
            candidates = preferred
    return by(candidates, calls)


def healthy_with_tag(found: Instances, tag: str | None) -> Sequence[ServiceInstance]:
    return found.healthy if tag is None else [one for one in found.healthy if tag in one.tags]


def round_robin(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
    """Choose each instance in turn."""
    return instances[calls.next_turn(instances) % len(instances)]


def random(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
    """Choose an instance uniformly at random."""
    return instances[int(calls.clock.uniform(0, len(instances))) % len(instances)]


def weighted(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
    """Choose at random, in proportion to the weights that the instances were registered with."""
    left = calls.clock.uniform(0, sum(one.weight for one in instances))
    for one in instances:
        left -= one.weight
        if left < 0:
            return one
    return instances[-1]


def least_latency(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
    """Choose the better of two random instances, by recent latency and calls in progress (peak EWMA)."""
    first = random(instances, calls)
    others = [one for one in instances if one is not first]
    second = random(others, calls) if others else first
    # If most instances fail, some ejected ones remain candidates. Failing fast must not win them more than their share.
    if calls.is_ejected(second) and not calls.is_ejected(first):
        return first
    return min(first, second, key=calls.load)


def consistent_hash(key: object) -> Picker:
    """Return a picker that maps a key to the same instance while that is available (rendezvous hashing)."""

    def pick(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
        def score(one: ServiceInstance) -> bytes:
            return hashlib.blake2b(f"{key}\0{one.id}\0{one}".encode(), digest_size=8).digest()

        return max(instances, key=score)

    return pick


def _place(instance: ServiceInstance) -> Place:
    return instance.id, instance.address, instance.port
