"""A seeded simulation of callers and of fast, slow, hanging, failing and recovering instances.

The yardsticks are small models of two published designs: Envoy's ejection after consecutive errors, and Finagle's
peak EWMA. Neither program runs here. `pytest -s` prints the shares.
"""

import heapq
import math
from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest

from raftreg.client import ServiceInstance, least_latency, random, round_robin, weighted
from raftreg.client.services.load_balancing import Calls
from tests.fake_clock import FakeClock

INSTANCES = [ServiceInstance("web", f"web-{port}", "127.0.0.1", port) for port in range(5)]
FAULTY = INSTANCES[0]
CALLS_PER_S = 40
TIMEOUT_S = 2.0
FAST_S = 0.01
SLOW_S = 0.5
FAULT_BEGINS_S = 10
FAULT_ENDS_S = 70
RECOVERED_S = 120  # after ejections of 30 s and 60 s
END_S = 150
# A fault's latency, and the probability that a call fails.
FAULTS = {"slow": (SLOW_S, 0), "hanging": (math.inf, 0), "failing": (0.001, 1), "flaky": (FAST_S, 0.5)}


@dataclass
class Call:
    instance: ServiceInstance
    began: float
    latency_s: float
    failed: bool


class Raftreg:
    def __init__(self, clock, picker):
        self._calls = Calls(clock)
        self._picker = picker

    def begin(self):
        instance = self._picker(self._calls.usable(INSTANCES), self._calls)
        self._calls.begin(instance)
        return instance

    def end(self, call):
        if call.latency_s == TIMEOUT_S:
            self._calls.cancel(call.instance, call.began)
        else:
            self._calls.end(call.instance, call.began, succeeded=not call.failed)


class OutlierDetection:
    """Round robin. Five consecutive errors eject a host for 30 s times the number of its ejections."""

    def __init__(self, clock):
        self._clock = clock
        self._position = 0
        self._errors = Counter()
        self._ejections = Counter()
        self._ejected_until = Counter()

    def begin(self):
        hosts = [one for one in INSTANCES if self._ejected_until[one] <= self._clock.now()]
        self._position += 1
        return hosts[self._position % len(hosts)]

    def end(self, call):
        host = call.instance
        if self._ejected_until[host] > self._clock.now():
            return
        self._errors[host] = self._errors[host] + 1 if call.failed else 0
        if self._errors[host] == 5:
            self._errors[host] = 0
            self._ejections[host] += 1
            self._ejected_until[host] = self._clock.now() + 30 * self._ejections[host]


class PeakEwma:
    """The better of two hosts, by a latency that jumps to peaks and decays over 10 s, times the pending calls."""

    def __init__(self, clock):
        self._clock = clock
        self._random = Random(clock.uniform(0, 1))
        self._cost = Counter()
        self._observed_at = Counter()
        self._pending = Counter()

    def begin(self):
        host = min(self._random.sample(INSTANCES, 2), key=self._load)
        self._pending[host] += 1
        return host

    def end(self, call):
        self._pending[call.instance] -= 1
        self._observe(call.instance, call.latency_s)

    def _load(self, host):
        self._observe(host, 0)
        return self._cost[host] * (self._pending[host] + 1)

    def _observe(self, host, latency_s):
        weight = math.exp((self._observed_at[host] - self._clock.now()) / 10)
        self._cost[host] = max(latency_s, self._cost[host] * weight + latency_s * (1 - weight))
        self._observed_at[host] = self._clock.now()


def simulate(seed, fault, policy, *arguments):
    """Return all calls. They arrive at random, whether or not earlier ones have ended, and are not retried."""
    world = Random(seed)
    clock = FakeClock()
    clock.time = 0.0
    clock.uniform = Random(seed + 1000).uniform
    balancer = policy(clock, *arguments)
    calls = []
    endings = []
    now = 0.0
    while now < END_S:
        now += world.expovariate(CALLS_PER_S)
        while endings and endings[0][0] <= now:
            clock.time, number = heapq.heappop(endings)
            balancer.end(calls[number])
        clock.time = now
        instance = balancer.begin()
        is_faulty = instance is FAULTY and FAULT_BEGINS_S <= now < FAULT_ENDS_S
        typical_s, failure_rate = FAULTS[fault] if is_faulty else (FAST_S, 0)
        latency_s = min(typical_s * world.uniform(1, 1.5), TIMEOUT_S)
        failed = world.random() < failure_rate or latency_s == TIMEOUT_S
        heapq.heappush(endings, (now + latency_s, len(calls)))
        calls.append(Call(instance, now, latency_s, failed))
    return calls


def bad_share(fault, policy, *arguments, seeds=3):
    """Return the share of failed and slow calls during the fault."""
    calls = [call for seed in range(seeds) for call in simulate(seed, fault, policy, *arguments)]
    during = [call for call in calls if FAULT_BEGINS_S <= call.began < FAULT_ENDS_S]
    share = sum(call.failed or call.latency_s >= SLOW_S for call in during) / len(during)
    print(f"{fault}, {policy.__name__}: {share:.2%}")
    return share


# Half a percentage point, where a policy that ignores the fault has up to 20.
TOLERANCE = 0.005


@pytest.mark.parametrize("fault", ["hanging", "failing", "flaky"])
def test_round_robin_does_as_well_as_outlier_detection(fault):
    # When a flaky instance first fails five times in a row varies widely.
    seeds = 30 if fault == "flaky" else 3
    model = bad_share(fault, OutlierDetection, seeds=seeds)
    assert bad_share(fault, Raftreg, round_robin, seeds=seeds) <= model + TOLERANCE


@pytest.mark.parametrize("fault", FAULTS)
def test_least_latency_does_as_well_as_both_models(fault):
    best = min(bad_share(fault, PeakEwma), bad_share(fault, OutlierDetection))
    assert bad_share(fault, Raftreg, least_latency) <= best + TOLERANCE


@pytest.mark.parametrize("picker", [round_robin, random, weighted, least_latency])
@pytest.mark.parametrize("fault", ["slow", "hanging", "failing"])
def test_a_recovered_instance_gets_its_share_again(fault, picker):
    late = [call.instance for call in simulate(0, fault, Raftreg, picker) if call.began >= RECOVERED_S]
    assert late.count(FAULTY) / len(late) == pytest.approx(1 / len(INSTANCES), abs=0.07)
