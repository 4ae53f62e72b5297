"""Locks and registrations end with their blocks, wherever an interruption or a cancellation arrives."""

import asyncio
import gc
import inspect
import itertools
import json
import socket
import sys
from contextlib import suppress

import anyio
import pytest

from raftreg.client import AsyncClient, Client
from raftreg.client.sync_locks import BlockingLock


class Interrupted(BaseException):
    pass


class Interrupter:
    """A profiler that raises at the nth place in the client's code where Python could run a signal handler.

    Those places are the start of a function, and the return from a built-in one.
    """

    def __init__(self, place):
        self.remaining = place

    def __call__(self, frame, event, argument):
        if event not in ("call", "c_return") or not frame.f_globals["__name__"].startswith("raftreg."):
            return
        # No context manager in Python can guard the start of its own `__exit__`. A generator's resumption
        # is reported as a call too, but there a profiler's exception skips handlers that a signal's would reach.
        if event == "call" and (frame.f_code is BlockingLock.__exit__.__code__ or _is_generator(frame)):
            return
        self.remaining -= 1
        if self.remaining == 0:
            raise Interrupted


def _is_generator(frame):
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def interrupt_everywhere(new_manager, body_fails):
    """Run a block once for each place, and yield the number of that place after the block has ended."""
    gc.collect()  # A finalizer from an earlier test would swallow the interruption.
    for place in itertools.count(1):
        interrupter = Interrupter(place)
        manager = new_manager()
        with suppress(Interrupted, ZeroDivisionError):
            sys.setprofile(interrupter)
            try:
                with manager:
                    if body_fails:
                        raise ZeroDivisionError
            finally:
                sys.setprofile(None)
        if interrupter.remaining > 0:
            assert place > 10, "too few interruptions to prove anything"
            gc.collect()  # The coroutines that never started warn now, while that is expected.
            return
        yield place


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0), backlog=1000) as listener:
        yield listener.getsockname()[1]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("body_fails", [False, True])
def test_an_interrupted_thread_releases_its_lock(node, body_fails):
    key = f"interrupted/{body_fails}"
    with Client(node.address) as registry:
        shared = registry.lock(key, wait=0)
        for place in interrupt_everywhere(lambda: shared, body_fails):
            assert registry.kv.get(key) is None, place


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("body_fails", [False, True])
def test_an_interrupted_thread_deregisters(node, port, body_fails):
    service = f"interrupted-{port}"
    with Client(node.address) as registry:
        for place in interrupt_everywhere(
            lambda: registry.registered(service, port=port, drain=0), body_fails
        ):
            assert [] == json.loads(node.get(f"/v1/catalog/service/{service}")), place


async def test_a_task_that_anyio_cancels_has_deregistered_when_its_block_ends(node, port):
    """The event loop may end right after the block, so the deregistration cannot be left to another task."""
    async with AsyncClient(node.address) as registry:
        with anyio.CancelScope() as scope:
            async with registry.registered("cancelled-by-anyio", port=port):
                scope.cancel()
                await asyncio.sleep(60)
        assert [] == json.loads(node.get("/v1/catalog/service/cancelled-by-anyio"))
