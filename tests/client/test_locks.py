"""A lock has one holder at a time, which is notified in time when it loses the lock."""

import asyncio
import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from dataclasses import dataclass
from enum import Enum
from fractions import Fraction
from types import SimpleNamespace

import anyio
import httpx
import pytest
from fastapi import Depends, FastAPI

from raftreg.client import AsyncClient, Busy, Client, Denied, LockLost, Put, Unavailable, Unknown
from raftreg.client.keys.lock_keys import LOCK_FLAG, SEMAPHORE_FLAG
from raftreg.client.process.loop_thread import LoopThread, shared_loop_thread
from raftreg.errors import Refused
from tests.asynchronous import until
from tests.client.following import logged
from tests.client.nodes import answering, nodes
from tests.e2e.cluster import request, wait_until
from tests.failures import safety_check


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
@pytest.mark.safety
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
                with safety_check():
                    wait_until("the lock", lambda: not first.held, 10)
                assert second.held

    with Client(node.address) as registry, pytest.raises(LockLost):
        work(registry)


def test_the_key_has_the_flag_of_consul_and_a_semaphore_is_left_alone(node):
    """A key without flags is from an earlier release."""
    with Client(node.address) as registry:
        registry.kv.put("lock/old/.lock", b"")
        with registry.lock("lock/old/.lock"):
            assert LOCK_FLAG == registry.kv.get("lock/old/.lock").flags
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


@pytest.mark.slow
@pytest.mark.safety
def test_a_lock_that_is_not_renewed_in_time_is_lost(node):
    """The holder gives up before the registry does, even if it cannot reach a node."""

    async def unreachable(request, timeout_s, *_):
        raise Unavailable(request.what, timeout_s)

    async def run():
        async with AsyncClient(node.address) as registry, registry.lock("lock/late") as lock:
            lock._requests.send = unreachable
            await asyncio.sleep(60)

    with pytest.raises(LockLost):
        asyncio.run(asyncio.wait_for(run(), 30))


def test_session_that_ends_while_waiting_is_replaced(node):

    async def run():
        async with AsyncClient(node.address) as registry:
            async with registry.lock("lock/waiting"):
                waiting = registry.lock("lock/waiting")
                task = asyncio.create_task(_token(waiting))
                while not waiting._holder:  # noqa: ASYNC110  # a lock has no event for this
                    await asyncio.sleep(0.01)
                await asyncio.sleep(0.1)
                await asyncio.to_thread(node.put, f"/v1/session/destroy/{waiting._session.id}")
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
            lock._session._renewed_at -= 10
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


async def test_tasks_that_share_a_lock_object_take_turns(node):
    steps = []

    async def work(lock):
        async with lock:
            steps.append("enter")
            with pytest.raises(RuntimeError, match="not reentrant"):
                await _token(lock)
            await asyncio.sleep(0.02)
            assert lock.held
            steps.append("exit")

    async with AsyncClient(node.address) as registry:
        lock = registry.lock("lock/shared")
        await asyncio.gather(*(work(lock) for _ in range(3)))
    assert ["enter", "exit"] * 3 == steps


def test_threads_that_share_a_lock_object_take_turns(node):
    steps = []

    def work(manager):
        with manager as lock:
            steps.append("enter")
            with pytest.raises(RuntimeError, match="not reentrant"), manager:
                steps.append("nested")
            threading.Event().wait(0.02)
            assert lock.held
            steps.append("exit")

    with Client(node.address) as registry, ThreadPoolExecutor() as pool:
        list(pool.map(work, [registry.lock("lock/threads")] * 3))
    assert ["enter", "exit"] * 3 == steps


def test_another_thread_may_leave_the_block(node):
    with Client(node.address) as registry, ThreadPoolExecutor() as pool:
        manager = registry.lock("lock/handed-over")
        pool.submit(manager.__enter__).result()
        manager.__exit__(None, None, None)
        assert registry.kv.get("lock/handed-over") is None


def test_a_pool_thread_that_has_entered_for_one_request_may_wait_for_the_next(node):
    """FastAPI enters a dependency in a new context, and in a thread that then serves other requests."""
    with Client(node.address) as registry:
        manager = registry.lock("lock/dependency", wait=0)
        first = Context().run(manager.__enter__)
        with pytest.raises(Busy):
            Context().run(manager.__enter__)
        assert first.held
        Context().run(manager.__exit__, None, None, None)
        assert registry.kv.get("lock/dependency") is None


def test_the_next_request_waits_for_one_that_has_lost_the_shared_lock(node):
    """Each step runs in a new context, as FastAPI runs those of a dependency."""
    with Client(node.address) as registry, ThreadPoolExecutor(1) as pool:
        manager = registry.lock("lock/next-request")
        lost = Context().run(manager.__enter__)
        registry.kv.delete("lock/next-request")
        with safety_check():
            wait_until("the loss", lambda: not lost.held)
        entering = pool.submit(Context().run, manager.__enter__)
        with pytest.raises(TimeoutError):
            entering.result(timeout=0.3)
        with pytest.raises(LockLost):
            Context().run(manager.__exit__, None, None, None)
        assert entering.result(timeout=30).held
        Context().run(manager.__exit__, None, None, None)
        assert registry.kv.get("lock/next-request") is None


async def test_a_task_that_waits_for_its_turn_goes_on_waiting_if_its_first_request_fails(node, monkeypatch):
    async def fail_once():
        monkeypatch.undo()
        raise Unavailable("PUT /v1/session/create", 5, ())

    async def enter(lock):
        async with lock:
            return lock.held

    async with AsyncClient(node.address) as registry:
        lock = registry.lock("lock/queued")
        async with lock:
            waiting = asyncio.create_task(enter(lock))
            await asyncio.sleep(0)
            monkeypatch.setattr(lock, "_attempt", fail_once)
        assert await waiting


def test_a_thread_that_waits_for_its_turn_gives_up_at_its_deadline(node):
    with Client(node.address) as registry, ThreadPoolExecutor(1) as pool:
        manager = registry.lock("lock/turn", wait=0.1)
        with manager, pytest.raises(Busy, match="another thread of this program"):
            pool.submit(manager.__enter__).result()
        with manager as lock:
            assert lock.held


def test_an_abandoned_generator_releases_its_lock_in_the_clients_own_thread(node):
    """The garbage collector closes a generator in any thread, for example after a download was interrupted."""

    def download(manager):
        with manager:
            yield

    with Client(node.address) as registry:
        manager = registry.lock("lock/abandoned", wait=10)
        abandoned = download(manager)
        Context().run(next, abandoned)
        shared_loop_thread().call_soon(abandoned.close)
        with manager as lock:
            assert lock.held


def test_an_interruption_while_the_acquisition_is_submitted_ends_the_wait(node, monkeypatch):
    """Ctrl-C and Celery's time limits raise their exception between any two statements."""

    def submit_and_interrupt(self, function):
        monkeypatch.undo()
        self.call_soon(function)
        raise InterruptedError

    with ThreadPoolExecutor(1) as pool, Client(node.address) as registry, registry.lock("lock/interrupted"):
        monkeypatch.setattr(LoopThread, "call_soon", submit_and_interrupt)
        entering = pool.submit(registry.lock("lock/interrupted", wait=4).__enter__)
        assert isinstance(entering.exception(timeout=3), InterruptedError)


async def test_an_attempt_that_is_applied_after_its_cancellation_leaves_no_key(node, monkeypatch):
    async with AsyncClient(node.address) as registry:
        send = registry._requests.send
        delayed = []

        async def send_transaction_late(request, timeout_s):
            if request.path == "/v1/txn":
                delayed.append(request)
                raise asyncio.CancelledError
            if request.path.startswith("/v1/session/destroy/"):
                assert 200 == (await send(delayed.pop(), timeout_s)).status
            return await send(request, timeout_s)

        monkeypatch.setattr(registry._requests, "send", send_transaction_late)
        with pytest.raises(asyncio.CancelledError):
            await registry.lock("lock/delayed-attempt").__aenter__()
        assert await registry.kv.get("lock/delayed-attempt") is None


async def test_a_task_cannot_block_its_loop_to_wait_for_another_task(node):
    async def enter(manager):
        manager.__enter__()

    with Client(node.address) as registry:
        manager = registry.lock("lock/one-loop", wait=0)
        await asyncio.create_task(enter(manager))
        with pytest.raises(RuntimeError, match="not reentrant"):
            await asyncio.create_task(enter(manager))
        manager.__exit__(None, None, None)


def test_a_member_of_a_string_enum_stands_for_its_value_as_a_key_and_as_a_service(node):
    names = Enum("Name", {"KEY": "enum/key", "SERVICE": "enum-service", "HOST": "127.0.0.1"}, type=str)
    with Client(node.address) as registry, socket.create_server(("127.0.0.1", 0)) as listener:
        registry.kv.put(names.KEY, "value")
        assert b"value" == registry.kv.get("enum/key").value
        assert ["enum/key"] == [entry.key for entry in registry.kv.list(names.KEY)]
        with registry.registered(
            names.SERVICE, address=names.HOST, port=listener.getsockname()[1], drain=0
        ) as me:
            assert me.id.startswith("enum-service-127.0.0.1-")
            assert [me.id] == [one.id for one in registry.lookup(names.SERVICE)]


def test_a_member_of_a_string_enum_locks_its_value(node):
    keys = Enum("Key", {"NIGHTLY": "lock/nightly"}, type=str)
    with Client(node.address) as registry, registry.lock(keys.NIGHTLY, wait=0) as lock:
        assert lock.session == registry.kv.get("lock/nightly").session


def test_the_ttl_may_be_any_real_number(node):
    with Client(node.address) as registry, registry.lock("lock/real", ttl=Fraction(21, 2)) as lock:
        assert "10.5s" == json.loads(node.get(f"/v1/session/info/{lock.session}"))[0]["TTL"]


@pytest.mark.parametrize("value", [b"", b"apples 40", b"\xff"])
def test_a_locked_key_keeps_its_data(node, value):
    with Client(node.address) as registry:
        registry.kv.put("lock/stock", value, flags=7)
        with registry.lock("lock/stock"):
            with pytest.raises(Busy, match="another program"), registry.lock("lock/stock", wait=0):
                raise AssertionError("it is held")
            assert value == registry.kv.get("lock/stock").value
        entry = registry.kv.get("lock/stock")
    assert value == entry.value
    assert 7 == entry.flags
    assert entry.session is None


def test_the_key_is_removed_unless_the_holder_stored_a_value(node):
    with Client(node.address) as registry:
        with registry.lock("lock/count") as lock:
            first = lock.token
        assert registry.kv.get("lock/count") is None
        with registry.lock("lock/count") as lock:
            assert first < lock.token
            registry.kv.update("lock/count", lambda old: old or b"apples 1")
        assert "apples 1" == registry.kv.get("lock/count").text


def test_a_value_that_is_stored_with_the_flags_of_the_lock_is_kept(node):
    """It has the form of a host name and a process ID, and a careful writer copies the flags that it has read."""
    with Client(node.address) as registry:
        with registry.lock("lock/copied"):
            registry.kv.put("lock/copied", "apples 40", flags=registry.kv.get("lock/copied").flags)
        with registry.lock("lock/copied"):
            pass
        assert b"apples 40!" == registry.kv.update("lock/copied", lambda old: old + b"!")


def test_a_key_that_is_named_like_a_lock_keeps_its_data(node):
    with Client(node.address) as registry:
        registry.kv.put("lock/named/.lock", "apples 40")
        with registry.lock("lock/named/.lock"):
            pass
        assert "apples 40" == registry.kv.get("lock/named/.lock").text


def test_a_lock_is_not_taken_for_a_setting(node, caplog):
    @dataclass
    class Settings:
        owner: str = "nobody"

    with Client(node.address) as registry, registry.lock("locked/owner"), registry.lock("locked/.lock"):
        assert "nobody" == registry.config("locked/", Settings).value.owner
    assert "" == caplog.text


async def test_cancellation_by_anyio_at_any_await_releases_the_lock(node):
    """The cancellation comes during the first request, then during the second one, and so on."""

    async def cancel_after(scope, requests):
        while registry.stats.requests < requests:  # noqa: ASYNC110
            await asyncio.sleep(0)
        scope.cancel()

    async with AsyncClient(node.address) as registry:
        for count in range(1, 8):  # four requests acquire the lock, and three release it
            with anyio.CancelScope() as scope:
                canceller = asyncio.create_task(cancel_after(scope, registry.stats.requests + count))
                async with registry.lock("lock/anyio", ttl=600):
                    await asyncio.sleep(0.01)
            await canceller
            assert scope.cancelled_caught
            entry = await registry.kv.get("lock/anyio")
            assert entry is None or entry.session is None


def test_update_calls_its_function_in_the_calling_thread(node):
    with Client(node.address) as registry:
        value = registry.kv.update("lock/update", lambda _: b"%d" % threading.get_ident())
    assert threading.get_ident() == int(value)


@pytest.mark.safety
def test_a_synchronous_leader_finds_out_that_it_was_deposed(node, caplog):
    with Client(node.address) as registry:

        @registry.leader("lead/deposed")
        def work():
            assert work.lock.token > 0
            end_session(node, "lead/deposed")
            wait_until("the loss", lambda: not registry.health().ok)
            assert not work.lock.held
            assert ["ERROR"] == [record.levelname for record in caplog.records]

        assert not work.lock.held
        with pytest.raises(LockLost):
            work()


async def test_a_candidate_waits_through_an_outage():
    async with AsyncClient("127.0.0.1:1", timeout=0.05) as registry:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(registry.leader("lead/outage")(asyncio.sleep)(0), 0.3)


@pytest.mark.parametrize("client", [Client, AsyncClient])
@pytest.mark.parametrize("method", ["lock", "leader"])
def test_a_short_ttl_is_rejected_at_the_call(client, method):
    with pytest.raises(ValueError, match="`ttl` must be between 10 and 86400 seconds, not 5"):
        getattr(client("127.0.0.1:1"), method)("key", ttl=5)


def sessions_for(node, key):
    return [session for session in json.loads(node.get("/v1/session/list")) if session["Name"] == key]


def test_close_interrupts_a_candidate_and_leaves_the_holder_its_lock(node):
    key = "lock/closed"
    with Client(node.address) as registry, ThreadPoolExecutor() as pool, registry.lock(key) as lock:
        candidate = pool.submit(registry.leader(key)(lambda: "led"))
        wait_until("the candidate", lambda: len(sessions_for(node, key)) == 2)
        registry.close()
        with pytest.raises(RuntimeError, match="closed while it waited"):
            candidate.result(30)
        assert lock.session == registry.kv.get(key).session


async def test_close_ends_the_sessions_of_waiting_tasks(node):
    key = "lock/closed-tasks"
    async with AsyncClient(node.address) as holder, holder.lock(key), asyncio.timeout(30):
        async with AsyncClient(node.address) as registry:
            lock = registry.lock(key)
            waiters = asyncio.gather(_token(lock), _token(lock), return_exceptions=True)
            await asyncio.to_thread(wait_until, "the first attempt", lambda: bool(lock._holder))
        assert 1 == len(sessions_for(node, key))
        assert [RuntimeError, RuntimeError] == [type(error) for error in await waiters]


def _generator():
    yield


@pytest.mark.parametrize("function", [_token, _generator])
@pytest.mark.parametrize("method", ["lock", "leader"])
def test_a_function_that_would_run_after_the_release_is_rejected(method, function):
    with pytest.raises(TypeError, match="after the lock is released"):
        getattr(Client("127.0.0.1:1"), method)("key")(function)


@pytest.mark.parametrize("key", ["lock/other", "lead/restarted"])
async def test_a_leader_says_so_when_a_loss_that_its_lock_has_not_seen_restarts_it(node, caplog, key):
    """A fenced write finds the leader's own lock lost first if the node that watches the key hangs."""
    errors = [LockLost(key)]

    async def work():
        if errors:
            raise errors.pop()

    async with AsyncClient(node.address) as registry:
        await registry.leader("lead/restarted")(work)()
    assert f'starts again, because the lock "{key}" is lost' in caplog.text


async def test_a_session_that_locks_the_key_too_late_does_not_block_the_next_attempt(node, monkeypatch):
    """A paused node responds after the client has stopped relying on the session."""

    async def lock_key_slowly(entry, session):
        monkeypatch.undo()
        await lock._lock_key(entry, session)
        session._renewed_at -= 600

    async with AsyncClient(node.address) as registry:
        lock = registry.lock("lock/slow-attempt", ttl=600, wait=10)
        monkeypatch.setattr(lock, "_lock_key", lock_key_slowly)
        async with lock:
            assert [lock.session] == [session["ID"] for session in sessions_for(node, lock.key)]


async def test_a_holder_warns_once_if_its_own_program_keeps_waiting(node, monkeypatch, caplog):
    monkeypatch.setattr("raftreg.client.core.lock_waiters._CHECK_INTERVAL_S", 0.02)
    key = "lock/own-waiters"
    async with AsyncClient(node.address) as registry, asyncio.TaskGroup() as tasks, registry.lock(key):
        tasks.create_task(_token(registry.lock(key, wait=60)))
        tasks.create_task(registry.leader(key)(asyncio.sleep)(0))
        await asyncio.sleep(0.2)
        assert [] == logged(caplog, "WARNING"), "a limited wait and a candidate cannot deadlock"
        tasks.create_task(_token(registry.lock(key)))
        await until(lambda: logged(caplog, "WARNING"))
        await asyncio.sleep(0.2)
        assert 1 == len(logged(caplog, "WARNING", "1 of its own calls"))


async def test_more_requests_than_fastapi_has_threads_may_wait_in_an_asynchronous_dependency(node):
    registry = AsyncClient(node.address)
    lock = registry.lock("lock/fastapi")
    app = FastAPI()

    async def hold():
        async with lock:
            yield

    @app.get("/", dependencies=[Depends(hold)])
    def endpoint():
        return lock.token

    async with registry, httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http, asyncio.timeout(60):
        # FastAPI has 40 threads.
        responses = await asyncio.gather(*(http.get("http://shop/") for _ in range(60)))
    assert 60 == len({response.json() for response in responses})


def test_leaving_a_block_sets_no_context_variable(node):
    """Python 3.11 crashes if the garbage collector sets one while the application sets another."""
    with Client(node.address) as registry:
        manager = registry.lock("lock/collected")
        manager.__enter__()
        collector = Context()
        collector.run(manager.__exit__, None, None, None)
    assert [] == list(collector)


@pytest.mark.parametrize("wait", [None, 1])
async def test_all_tasks_that_share_a_lock_object_learn_that_the_token_is_rejected(wait):
    async with nodes(answering(403, "Permission denied")) as denying, AsyncClient(denying.urls) as registry:
        lock = registry.lock("lock/denied", wait=wait)
        async with asyncio.timeout(10):
            errors = await asyncio.gather(_token(lock), _token(lock), return_exceptions=True)
    assert [Denied, Denied] == [type(error) for error in errors]


async def test_work_that_outlives_its_block_cannot_use_the_lock_of_the_next_block(node):
    """A cancellation ends the block, but not a thread that it started, such as a synchronous FastAPI endpoint."""
    async with AsyncClient(node.address) as registry:
        shared = registry.lock("lock/outlived")
        async with shared as previous:
            pass
        async with shared as current:
            assert shared.token == current.token
            assert not previous.held
            with pytest.raises(LockLost):
                await registry.kv.txn([Put("lock/outlived-data", "stale")], lock=previous)


async def test_the_value_of_a_block_works_as_the_lock_object(node):
    async with AsyncClient(node.address) as registry:
        lock = await registry.lock("lock/value", wait=0).__aenter__()
        with pytest.raises(RuntimeError, match="not reentrant"):
            await _token(lock)
        await lock.__aexit__(None, None, None)
        async with lock:
            assert lock.held
        assert await registry.kv.get(lock.key) is None


async def test_a_thread_of_the_previous_term_stays_deposed_when_its_program_leads_again(node):
    registry = AsyncClient(node.address)
    contexts = []

    @registry.leader("lead/terms")
    async def work():
        contexts.append(copy_context())  # as `asyncio.to_thread` does
        if len(contexts) == 1:
            await registry.kv.delete("lead/terms")
            await asyncio.sleep(60)
        return [context.run(lambda: work.lock.held) for context in contexts]

    async with registry:
        assert [False, True] == await work()


async def test_a_release_does_not_make_all_waiters_of_a_client_compete(node):
    async def work(registry):
        async with registry.lock("lock/queue"):
            await asyncio.sleep(0.02)

    waiters = 60
    async with AsyncClient(node.address) as registry, asyncio.timeout(120):
        await asyncio.gather(*(work(registry) for _ in range(waiters)))
        # A waiter needs about 15 requests for its two attempts, its wait and its release.
        assert registry.stats.requests < 20 * waiters
    assert [] == sessions_for(node, "lock/queue")


async def test_a_waiter_whose_attempt_may_have_succeeded_does_not_queue_behind_another(node, monkeypatch):
    async def succeed_without_a_response(entry, session):
        monkeypatch.undo()
        await candidate._lock_key(entry, session)
        other = registry.lock(candidate.key)
        tasks.create_task(_token(other))
        await until(lambda: other._holder)
        raise Unknown("PUT /v1/txn", 5)

    async with AsyncClient(node.address) as registry, asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        candidate = registry._leader_lock("lock/unknown", 600)
        monkeypatch.setattr(candidate, "_lock_key", succeed_without_a_response)
        assert await _token(candidate) > 0


async def test_a_program_with_a_slower_connection_can_win_a_released_lock(node, monkeypatch):
    """If all waiters tried at once, the program that is closest to the nodes would win every time."""

    async def attempt_from_afar():
        await asyncio.sleep(0.05)
        return await attempt()

    monkeypatch.setattr("raftreg.client.locking.lock._PAUSE_S", 60)
    async with AsyncClient(node.address) as one, AsyncClient(node.address) as other, asyncio.timeout(30):
        near = one.lock("lock/distance")
        far = other.lock("lock/distance")
        near._clock = SimpleNamespace(uniform=lambda low, high: high)
        far._clock = SimpleNamespace(uniform=lambda low, high: low)
        attempt = far._attempt
        monkeypatch.setattr(far, "_attempt", attempt_from_afar)
        async with one.lock("lock/distance"):
            near_task = asyncio.create_task(_token(near))
            far_task = asyncio.create_task(_token(far))
            await until(lambda: near._holder and far._holder)
        await far_task
        assert not near_task.done()
        near_task.cancel()
        await asyncio.wait([near_task])


async def test_health_leaves_out_queued_waiters_because_no_node_confirms_them(node):
    async with AsyncClient(node.address) as registry:
        async with asyncio.TaskGroup() as tasks, registry.lock("lock/health"):
            waiters = [registry.lock("lock/health") for _ in range(3)]
            for waiter in waiters:
                tasks.create_task(_token(waiter))
            await until(lambda: all(waiter._holder for waiter in waiters))
            assert 2 == len(registry.health().watches), "the holder and the first waiter"
        assert () == registry.health().watches
