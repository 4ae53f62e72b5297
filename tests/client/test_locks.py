"""A lock has one holder at a time, which is notified in time when it loses the lock."""

import asyncio
import json
import threading

import pytest

from raftreg.client import AsyncClient, Busy, Client, LockLost
from raftreg.client.lock_keys import LOCK_FLAG, SEMAPHORE_FLAG
from raftreg.errors import Refused
from tests.e2e.cluster import request, wait_until


def end_session(node, key):
    """End the session of a holder, as its TTL does when it is not renewed."""
    with Client(node.address) as registry:
        node.put(f"/v1/session/destroy/{registry.kv.get(key).session}")


def test_holders_take_turns_with_increasing_fencing_tokens(node):
    inside, tokens = [], []

    async def work(registry):
        async with registry.lock("lock/turns") as lock:
            assert lock.held
            inside.append(lock.token)
            await asyncio.sleep(0.01)
            assert inside == [lock.token]
            inside.clear()
            tokens.append(lock.token)

    async def run():
        async with AsyncClient(node.address) as registry, asyncio.timeout(20):
            await asyncio.gather(*(work(registry) for _ in range(8)))

    asyncio.run(run())
    assert 8 == len(tokens)
    assert sorted(tokens) == tokens


def test_busy_error_names_the_holder(node):
    with Client(node.address) as registry, registry.lock("lock/busy"):
        for wait in (0, 0.2):
            with (
                pytest.raises(Busy, match=r'the lock "lock/busy" is held by .+ [0-9]+'),
                registry.lock("lock/busy", wait=wait),
            ):
                raise AssertionError("another one holds it")


def test_a_lost_lock_cancels_the_body(node):
    """And raises LockLost; the token cannot be used any more."""

    async def run():
        async with AsyncClient(node.address) as registry, registry.lock("lock/lost") as lock:
            try:
                await asyncio.to_thread(end_session, node, "lock/lost")
                await asyncio.sleep(20)
            finally:
                with pytest.raises(LockLost):
                    seen.append(lock.token)
                seen.append("cancelled")

    seen = []
    with pytest.raises(LockLost, match="is lost"):
        asyncio.run(asyncio.wait_for(run(), 10))
    assert ["cancelled"] == seen


@pytest.mark.parametrize("how", ["deleted", "released", "destroyed"])
def test_losing_the_key_cancels_the_body_before_the_next_renewal(node, how):
    key = f"lock/{how}"

    async def hold(registry):
        async with registry.lock(key, ttl=600):
            session = (await registry.kv.get(key)).session
            if how == "deleted":
                await registry.kv.delete(key)
            else:
                path = f"kv/{key}?release=" if how == "released" else "session/destroy/"
                await asyncio.to_thread(node.put, f"/v1/{path}{session}")
            await asyncio.sleep(60)

    async def run():
        async with AsyncClient(node.address) as registry, asyncio.timeout(20):
            with pytest.raises(LockLost):
                await hold(registry)
            async with registry.lock(key, wait=0) as lock:
                return lock.held

    assert asyncio.run(run())


def test_takeover_loses_the_lock_but_a_plain_write_does_not(node):

    def work(registry):
        with registry.lock("lock/taken", ttl=600) as first:
            registry.kv.put("lock/taken", b"note")
            threading.Event().wait(0.2)
            assert first.held
            registry.kv.delete("lock/taken")
            with registry.lock("lock/taken") as second:
                wait_until("the lock", lambda: not first.held, 10)
                assert second.held

    with Client(node.address) as registry, pytest.raises(LockLost):
        work(registry)


def test_the_key_has_the_flag_of_consul_and_a_semaphore_is_left_alone(node):
    """A key without flags is from an earlier release."""
    with Client(node.address) as registry:
        registry.kv.put("lock/old", b"")
        with registry.lock("lock/old"):
            assert LOCK_FLAG == registry.kv.get("lock/old").flags
        index = registry.kv.put("lock/semaphore", b"{}", flags=SEMAPHORE_FLAG)
        with pytest.raises(Refused, match="belongs to a semaphore"), registry.lock("lock/semaphore"):
            raise AssertionError("it must not be held")
        assert index == registry.kv.get("lock/semaphore").modify_index


def test_a_lock_that_a_rule_rejects_fails_at_once(node):
    request(node.port, "PUT", "/v1/raftreg/kv/rules/ruled/", b'{"Format": "json"}')
    with Client(node.address) as registry:
        with (
            pytest.raises(Refused, match="raftreg kv rule set ruled/job"),
            registry.lock("ruled/job", wait=1),
        ):
            raise AssertionError("it must not be held")
        request(node.port, "PUT", "/v1/raftreg/kv/rules/ruled/job", b"{}")
        with registry.lock("ruled/job") as lock:
            assert lock.held


def test_a_lock_that_is_not_renewed_in_time_is_lost(node):
    """The holder gives up before the registry does, even if it cannot reach a node."""

    async def run():
        async with AsyncClient(node.address) as registry, registry.lock("lock/late") as lock:
            lock._valid_until = lock._clock.now() + 0.1
            lock._renew_task.cancel()
            lock._requests._token = lambda: "unknown"
            lock._renew_task = asyncio.create_task(lock._renew())
            await asyncio.sleep(20)

    with pytest.raises(LockLost):
        asyncio.run(asyncio.wait_for(run(), 10))


def test_session_that_ends_while_waiting_is_replaced(node):

    async def run():
        async with AsyncClient(node.address) as registry:
            async with registry.lock("lock/waiting"):
                waiting = registry.lock("lock/waiting")
                task = asyncio.create_task(_token(waiting))
                while not waiting._session:  # noqa: ASYNC110  # a lock has no event for this
                    await asyncio.sleep(0.01)
                await asyncio.sleep(0.1)
                await asyncio.to_thread(node.put, f"/v1/session/destroy/{waiting._session}")
            return await asyncio.wait_for(task, 10)

    assert asyncio.run(run()) > 0


async def _token(lock):
    async with lock:
        return lock.token


def test_cancellation_releases_the_lock_and_propagates(node):

    async def run():
        async with AsyncClient(node.address) as registry:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2), registry.lock("lock/cancelled"):
                    await asyncio.sleep(20)
            async with registry.lock("lock/cancelled", wait=0) as lock:
                return lock.held

    assert asyncio.run(run())


def test_sync_lock_reports_loss_through_its_token(node):
    """A thread cannot be cancelled."""

    def work(registry):
        with registry.lock("lock/thread") as lock:
            tokens.append(lock.token)
            lock._valid_until = 0.0
            with pytest.raises(LockLost):
                tokens.append(lock.token)

    tokens = []
    with Client(node.address) as registry, pytest.raises(LockLost):
        work(registry)
    assert 1 == len(tokens)


def test_leadership_passes_on_when_the_function_returns(node):
    with Client(node.address) as registry:
        order, release = [], threading.Event()

        @registry.leader("lead/sync")
        def work(name):
            order.append(name)
            release.wait(10)
            order.append(f"{name} ends")
            return name

        threads = [threading.Thread(target=work, args=(name,)) for name in "ab"]
        for thread in threads:
            thread.start()
        wait_until("the lock", lambda: bool(order), 10)
        assert 1 == len(order)
        release.set()
        for thread in threads:
            thread.join(10)
        first, second = order[0], order[2]
        assert [first, f"{first} ends", second, f"{second} ends"] == order
        assert "work" == work.__name__


def test_leader_function_runs_again_after_losing_the_lock(node):
    calls = []

    async def run():
        async with AsyncClient(node.address) as registry:

            @registry.leader("lead/again")
            async def work():
                calls.append(len(calls))
                if len(calls) == 1:
                    raise LockLost("lead/again")
                return "done"

            return await work()

    assert "done" == asyncio.run(run())
    assert [0, 1] == calls


def test_the_session_depends_on_its_ttl_alone(node):
    """So a dead node takes no lock away."""
    with Client(node.address) as registry, registry.lock("lock/session"):
        session = registry.kv.get("lock/session").session
        found = json.loads(node.get(f"/v1/session/info/{session}"))
        assert (10_000_000_000, 0) == (int(float(found[0]["TTL"][:-1]) * 1e9), found[0]["LockDelay"])
        assert not found[0].get("Checks") and not found[0].get("NodeChecks")  # noqa: PT018
