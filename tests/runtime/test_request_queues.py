"""When queued requests are started, and when they are shed."""

import asyncio
from functools import partial

import pytest

from raftreg.errors import Overloaded
from raftreg.runtime import request_queues
from raftreg.runtime.request_queues import OVERLOAD_S, WAIT_S_MAX, RequestQueue, RequestQueues

COST_S = 0.001


class Node:
    """A queue on a fake clock, which only requests advance."""

    def __init__(self, shedding_s=0.0):
        self.now, self.shedding_s, self.pending = 0.0, shedding_s, 0
        self.queue, self.served, self.shed = RequestQueue(), [], 0

    def arrive(self, count):
        for _ in range(count):
            self.pending += 1
            if self.queue.try_start():
                self.handle(self.now, False)
            else:
                self.queue.add(partial(self.handle, self.now))

    def handle(self, since, is_late):
        self.pending -= 1
        self.now += self.shedding_s if is_late else COST_S
        if is_late:
            self.shed += 1
        else:
            self.served.append(self.now - since)
        return is_late

    async def load(self, rate, seconds):
        began, sent = self.now, 0
        while self.now < began + seconds:
            due = 1 + int((self.now - began) * rate)
            self.arrive(due - sent)
            sent = due
            await asyncio.sleep(0)
            self.now += 0.0001

    async def drain(self):
        while self.pending:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await asyncio.sleep(0)


@pytest.fixture
def node(monkeypatch):
    node = Node()
    monkeypatch.setattr(request_queues, "stopwatch", lambda: node.now)
    return node


async def test_overload_bounds_the_latency_and_ends_with_the_load(node):
    await node.load(3 / COST_S, 6.0)
    assert max(node.served) < OVERLOAD_S
    assert max(node.served[-1000:]) < WAIT_S_MAX + 0.05
    assert len(node.served) > 5000 < node.shed
    await node.drain()
    node.shed = 0
    node.arrive(1500)
    await node.drain()
    assert 0 == node.shed


async def test_shedding_does_not_starve_the_other_requests(node):
    node.shedding_s = COST_S / 2
    await node.load(4 / COST_S, 4.0)
    node.served.clear()
    await node.load(4 / COST_S, 2.0)
    assert len(node.served) > 300


@pytest.mark.parametrize("pause_s", [0.0, 0.9, 60.0])
async def test_a_burst_is_served_in_full_even_if_the_loop_pauses(node, pause_s):
    node.arrive(1800)
    await asyncio.sleep(0)
    node.now += pause_s
    await node.drain()
    assert (1800, 0) == (len(node.served), node.shed)
    assert 1800 == sum(node.queue.waits.buckets)


async def test_a_long_but_steady_queue_is_not_shed(node):
    node.arrive(700)
    await node.load(0.95 / COST_S, 4.0)
    assert (0, True) == (node.shed, node.pending > 100)


def test_the_backlog_after_a_pause_of_the_process_is_not_shed():
    queues = RequestQueues()
    queues.since_pause_s = lambda: 3.0
    assert (False, 0, None) == (queues.try_shed(), queues.shed, queues.since_shed_s())
    queues.since_pause_s = lambda: 30.0
    assert (True, 1) == (queues.try_shed(), queues.shed)


@pytest.mark.real_time
async def test_a_blocked_queue_starts_nothing_but_still_sheds(node):
    queues = RequestQueues()
    queues.by_kind["large"].is_blocked = lambda: True
    late, gone = (asyncio.create_task(queues.wait("large")) for _ in range(2))
    await asyncio.sleep(0)
    gone.cancel()
    while not late.done():
        node.now += 0.1
        await asyncio.sleep(0.002)
    assert (Overloaded, 1) == (type(late.exception()), queues.shed)
    assert node.now > OVERLOAD_S
    waiting = asyncio.create_task(queues.wait("large"))
    await asyncio.sleep(0.01)
    assert not waiting.done()
    queues.by_kind["large"].is_blocked = lambda: False
    await waiting
