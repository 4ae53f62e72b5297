"""Client-side load balancing and outlier ejection.

A picker receives the candidate instances, in a stable order, and this program's call statistics.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftreg.client.errors import NoInstance
from raftreg.client.records import Instances, ServiceInstance
from raftreg.clock import Clock

_FAILURES_MAX: Final = 5  # consecutive failures that eject an instance
_EJECTION_S: Final = 30.0  # first ejection time; doubles on each repeat
_EJECTION_MAX_S: Final = 600.0
_EWMA_WEIGHT: Final = 0.3  # the weight of the newest call in the average latency

Place = tuple[str, str, int]


@dataclass(slots=True)
class _CallStats:
    """The call statistics of one instance."""

    failures: int = 0  # in a row
    outs: int = 0  # consecutive ejections
    out_until: float = 0.0
    latency_s: float = 0.0
    calls: int = 0  # in progress


class Calls:
    """The outcomes of this program's calls to the instances of one service."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self._seen: dict[Place, _CallStats] = {}
        # A random start, so that programs do not all pick the same instance first.
        self._next_position = int(clock.uniform(0, 1_000_000))

    def next_turn(self) -> int:
        """Advance and return the round-robin counter."""
        self._next_position += 1
        return self._next_position

    def load(self, instance: ServiceInstance) -> float:
        """Return the expected latency, given the calls in progress. 0 for an instance that was never called."""
        seen = self._seen.get(_place(instance))
        return 0.0 if seen is None else seen.latency_s * (seen.calls + 1)

    def begin(self, instance: ServiceInstance) -> float:
        """Record the start of a call, and return the start time."""
        self._seen.setdefault(_place(instance), _CallStats()).calls += 1
        return self.clock.now()

    def end(self, instance: ServiceInstance, began: float, *, succeeded: bool | None) -> None:
        """Record the outcome of a call. `succeeded` is None if it says nothing about the instance's health."""
        seen = self._seen[_place(instance)]
        seen.calls -= 1
        if succeeded is None:
            return
        if succeeded:
            took_s = self.clock.now() - began
            seen.latency_s += (took_s - seen.latency_s) * (_EWMA_WEIGHT if seen.latency_s else 1.0)
            seen.failures = seen.outs = 0
            return
        seen.failures += 1
        if seen.failures >= _FAILURES_MAX:
            seen.out_until = self.clock.now() + min(_EJECTION_S * 2**seen.outs, _EJECTION_MAX_S)
            # One more failure ejects it again.
            seen.outs, seen.failures = min(seen.outs + 1, 10), _FAILURES_MAX - 1

    def usable(self, instances: Sequence[ServiceInstance]) -> Sequence[ServiceInstance]:
        """Return the instances that are not ejected. At most half of them are left out."""
        now = self.clock.now()
        ejected = [one for one in instances if self._ejected_until(one) > now]
        if not ejected:
            return instances
        # Readmit first those whose ejection ends soonest.
        avoided = sorted(ejected, key=self._ejected_until, reverse=True)[: len(instances) // 2]
        return [one for one in instances if one not in avoided]

    def keep_only(self, instances: Sequence[ServiceInstance]) -> None:
        """Drop the statistics of instances that are not in `instances` and have no calls in progress."""
        places = {_place(one) for one in instances}
        self._seen = {place: seen for place, seen in self._seen.items() if place in places or seen.calls}

    def _ejected_until(self, instance: ServiceInstance) -> float:
        seen = self._seen.get(_place(instance))
        return 0.0 if seen is None else seen.out_until


Picker = Callable[[Sequence[ServiceInstance], Calls], ServiceInstance]


def choose_instance(
    found: Instances,
    calls: Calls,
    tag: str | None,
    by: Picker,
    prefer: Mapping[str, str],
    without: Sequence[ServiceInstance] = (),
) -> ServiceInstance:
    """Choose among all instances of a service. Those in `without` are a last resort."""
    healthy = [one for one in found.healthy if tag is None or tag in one.tags]
    if not healthy:
        raise NoInstance(found.service, found.all, f'the tag "{tag}"' if tag is not None else "")
    candidates = calls.usable([one for one in healthy if one not in without] or healthy)
    near = [one for one in candidates if prefer.items() <= one.meta.items()] if prefer else candidates
    return by(near or candidates, calls)


def round_robin(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
    """Choose each instance in turn."""
    return instances[calls.next_turn() % len(instances)]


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
    """Choose the faster of two random instances, by the latencies that `using` and `http` measured."""
    first = random(instances, calls)
    others = [one for one in instances if one is not first]
    return min(first, random(others, calls), key=calls.load) if others else first


def consistent_hash(key: object) -> Picker:
    """Return a picker that maps a key to the same instance while that is available (rendezvous hashing)."""

    def pick(instances: Sequence[ServiceInstance], calls: Calls) -> ServiceInstance:
        def score(one: ServiceInstance) -> bytes:
            return hashlib.blake2b(f"{key}\0{one.id}\0{one}".encode(), digest_size=8).digest()

        return max(instances, key=score)

    return pick


def _place(instance: ServiceInstance) -> Place:
    return instance.id, instance.address, instance.port
