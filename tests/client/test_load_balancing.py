"""Pickers choose among healthy instances, and calls that failed count against them."""

import copy
import itertools
from collections import Counter
from functools import partial
from random import Random

import pytest

from raftreg.client import ServiceInstance, consistent_hash, least_latency, random, round_robin, weighted
from raftreg.client.services.calls import ChosenInstance
from raftreg.client.services.load_balancing import Calls
from raftreg.client.services.retries import AttemptFailure, HttpAttempts
from tests.fake_clock import FakeClock

pytestmark = pytest.mark.quick

ONES = [ServiceInstance("web", f"web-{n}", "10.0.0.1", n, weight=n) for n in range(1, 5)]


class Clock(FakeClock):
    """A manual clock with seeded randomness."""

    def __init__(self):
        super().__init__()
        self.uniform = Random(1).uniform


@pytest.fixture
def calls():
    """Call statistics on a manual clock."""
    return Calls(Clock())


def fail(calls, instance, times):
    """Let some calls to an instance fail."""
    for _ in range(times):
        calls.end(instance, calls.begin(instance), succeeded=False)


def test_round_robin_random_and_weighted_pickers_distribute_calls(calls):
    assert {1: 25, 2: 25, 3: 25, 4: 25} == Counter(round_robin(ONES, calls).port for _ in range(100))
    assert all(200 < count < 300 for count in Counter(random(ONES, calls).port for _ in range(1000)).values())
    shares = Counter(weighted(ONES, calls).port for _ in range(10_000))
    assert all(abs(shares[port] - port * 1000) < 200 for port in range(1, 5))


def test_hash_picker_keeps_a_key_on_its_instance(calls):
    places = {key: consistent_hash(key)(ONES, calls) for key in range(100)}
    assert 4 == len(set(map(str, places.values())))
    for key, place in places.items():
        if place is not ONES[0]:
            assert place is consistent_hash(key)(ONES[1:], calls)


def test_the_faster_of_two_is_chosen(calls):
    """The slowest of all gets no call, unless it is alone."""
    for one in ONES:
        began = calls.begin(one)
        calls.clock.time += 0.1 * one.port
        calls.end(one, began, succeeded=True)
    assert 4 not in {least_latency(ONES, calls).port for _ in range(200)}
    assert ONES[3] is least_latency(ONES[3:], calls)


def test_five_consecutive_failures_eject_an_instance(calls):
    """For 30 s. One more failure then ejects it for twice as long, until a call succeeds."""
    fail(calls, ONES[0], 4)
    assert len(calls.usable(ONES)) == 4
    fail(calls, ONES[0], 1)
    assert ONES[1:] == list(calls.usable(ONES))
    calls.clock.time += 31
    assert len(calls.usable(ONES)) == 4
    calls.end(ONES[1], calls.begin(ONES[1]), succeeded=True)
    fail(calls, ONES[0], 1)
    calls.clock.time += 31
    assert ONES[1:] == list(calls.usable(ONES))
    calls.clock.time += 30
    calls.end(ONES[0], calls.begin(ONES[0]), succeeded=True)
    fail(calls, ONES[0], 4)
    assert len(calls.usable(ONES)) == 4


def test_at_most_half_of_the_instances_are_ejected(calls):
    for one in ONES:
        fail(calls, one, 9)
    assert 2 == len(calls.usable(ONES))
    assert ONES[:1] == list(calls.usable(ONES[:1]))


def test_round_robin_reaches_all_instances_of_alternating_tags(calls):
    picks = Counter(round_robin(tagged, calls).port for _ in range(10) for tagged in (ONES[:2], ONES[2:]))
    assert {1: 5, 2: 5, 3: 5, 4: 5} == picks


def test_round_robin_starts_anywhere_in_forked_children(calls, monkeypatch):
    round_robin(ONES, calls)
    first_picks = set()
    for pid in range(1, 41):
        inherited = copy.copy(calls)
        inherited._rotations = {key: itertools.count() for key in calls._rotations}
        with monkeypatch.context() as child:
            child.setattr("os.getpid", partial(int, pid))
            first_picks.add(round_robin(ONES, inherited).port)
    assert {1, 2, 3, 4} == first_picks


def test_a_burst_of_failures_causes_one_ejection(calls):
    straggler, *burst = [calls.begin(ONES[0]) for _ in range(13)]
    calls.clock.time += 1
    for began in burst:
        calls.end(ONES[0], began, succeeded=False)
    calls.end(ONES[0], straggler, succeeded=True)
    assert calls.is_ejected(ONES[0])
    calls.clock.time += 31
    assert not calls.is_ejected(ONES[0])


@pytest.mark.parametrize(("cancelled_after_s", "is_ejected"), [(1, False), (3, True)])
def test_a_cancelled_call_is_a_failure_only_if_it_was_overdue(calls, cancelled_after_s, is_ejected):
    began = calls.begin(ONES[1])
    calls.clock.time += 2
    calls.end(ONES[1], began, succeeded=True)
    for _ in range(5):
        began = calls.begin(ONES[0])
        calls.clock.time += cancelled_after_s
        calls.cancel(ONES[0], began)
    assert is_ejected == calls.is_ejected(ONES[0])


def test_short_timeouts_eject_an_instance_before_any_call_has_succeeded(calls):
    for _ in range(5):
        began = calls.begin(ONES[0])
        calls.clock.time += 0.1
        calls.cancel(ONES[0], began)
    assert calls.is_ejected(ONES[0])


def test_least_latency_avoids_an_instance_that_has_never_responded(calls):
    hanging_calls = 0
    for _ in range(200):
        instance = least_latency(ONES[:2], calls)
        began = calls.begin(instance)
        calls.clock.time += 0.01
        if instance is ONES[0]:
            hanging_calls += 1
        else:
            calls.end(instance, began, succeeded=True)
    assert 1 == hanging_calls


def test_retries_are_limited_to_a_fifth_of_the_requests_and_a_reserve(calls):
    def is_retried():
        attempts = HttpAttempts(lambda error: AttemptFailure.SENT, is_repeatable=True)
        attempts.begin(ChosenInstance(ONES[0], ONES, calls))
        return attempts.retry_after_error(ConnectionResetError())

    assert sum(is_retried() for _ in range(1000)) == pytest.approx(1000 / 5 + 100, abs=1)
    calls.clock.time += 60
    assert all(is_retried() for _ in range(100)), "the reserve has refilled"


@pytest.mark.parametrize(("pause_s", "is_retried"), [(1, False), (10, True)])
def test_retries_stop_only_while_all_instances_keep_failing(calls, pause_s, is_retried):
    for one in ONES:
        fail(calls, one, 5)
    calls.clock.time += pause_s
    attempts = HttpAttempts(lambda error: AttemptFailure.SENT, is_repeatable=True)
    attempts.begin(ChosenInstance(ONES[0], ONES, calls))
    assert is_retried == attempts.retry_after_status(503)


def test_all_instances_return_soon_after_a_long_outage_of_the_whole_service(calls):
    def call_each_second(seconds, *, succeeded):
        for _ in range(seconds):
            calls.clock.time += 1
            instance = round_robin(calls.usable(ONES), calls)
            calls.end(instance, calls.begin(instance), succeeded=succeeded)

    call_each_second(1200, succeeded=False)
    call_each_second(30, succeeded=True)
    assert ONES == list(calls.usable(ONES))


def test_an_outage_does_not_lengthen_the_ejection_of_a_rarely_called_instance(calls):
    # The fifth failure ejects each instance, and the sixth does so again.
    for _ in range(6):
        for one in ONES:
            fail(calls, one, 1)
        calls.clock.time += 31
    assert ONES == list(calls.usable(ONES))


def test_least_latency_does_not_prefer_an_ejected_instance_to_a_slow_one(calls):
    slow, *failing = ONES[:3]
    began = calls.begin(slow)
    calls.clock.time += 2
    calls.end(slow, began, succeeded=True)
    for one in failing:
        fail(calls, one, 5)
    chosen = Counter(least_latency(calls.usable(ONES[:3]), calls) for _ in range(1000))
    assert chosen[slow] > 450, "as many as round robin would give it"
