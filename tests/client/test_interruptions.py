"""Locks and registrations end with their blocks, wherever an interruption or a cancellation arrives."""

import asyncio
import gc
import inspect
import itertools
import json
import socket
import sys
import time
from contextlib import suppress

import anyio
import pytest

from raftreg.client import AsyncClient, Client, LockLost, Put
from raftreg.client.process.loop_thread import shared_loop_thread

pytestmark = pytest.mark.newest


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
        # A generator's resumption is reported as a call too, but there a profiler's exception skips handlers that
        # a signal's would reach.
        if event == "call" and _is_generator(frame):
            return
        self.remaining -= 1
        if self.remaining == 0:
            raise Interrupted


def _is_generator(frame):
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def interrupt_everywhere(new_manager, body_fails):
    """Run a block once for each place, and yield the number of that place after the block has ended."""
    shared_loop_thread()  # Interrupting its creation would leave an unclosed loop, with a warning.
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


# --- The loss of a lock interrupts an asynchronous block


async def _fail_a_task_group():
    async def fail():
        raise ValueError

    with pytest.raises(ExceptionGroup):
        async with asyncio.TaskGroup() as jobs:
            jobs.create_task(fail())


@pytest.mark.parametrize("in_own_task", [False, True])
async def test_a_leader_whose_task_group_has_failed_runs_again_or_says_why_not(node, caplog, in_own_task):
    registry = AsyncClient(node.address)
    terms = []

    @registry.leader("lock/group")
    async def work():
        terms.append(work.lock.token)
        if len(terms) == 1:
            await (asyncio.create_task(_fail_a_task_group()) if in_own_task else _fail_a_task_group())
            await registry.kv.delete("lock/group")
            await asyncio.sleep(60)

    async with registry:
        await asyncio.gather(work(), return_exceptions=True)
    if in_own_task or sys.version_info >= (3, 13):
        assert 2 == len(terms)
    else:
        assert "Run such a group in a task of its own" in caplog.text


async def test_a_loss_does_not_hide_the_cancellation_of_a_block_that_cleans_up(node):
    async def work(registry):
        async with registry.lock("lock/cleanup") as lock:
            try:
                asyncio.current_task().cancel()
                await asyncio.sleep(60)
            finally:
                await registry.kv.delete(lock.key)
                await asyncio.sleep(60)

    async with AsyncClient(node.address) as registry:
        (error,) = await asyncio.gather(work(registry), return_exceptions=True)
    assert isinstance(error, asyncio.CancelledError)


async def test_the_loss_of_an_inner_lock_does_not_hide_that_of_the_outer_lock(node):
    async def work(registry):
        async with registry.lock("lock/both-outer") as outer, registry.lock("lock/both-inner") as inner:
            outer._session._lose("An outage.")
            asyncio.get_running_loop().call_soon(inner._session._lose, "The same outage.")
            await asyncio.sleep(60)

    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost, match="both-outer"):
            await work(registry)


async def test_a_leader_runs_again_if_a_task_of_its_group_notices_the_loss_first(node):
    registry = AsyncClient(node.address)
    terms = []

    async def write():
        work.lock.for_threads()._session.stop()  # as after a pause, before the session's timer has run
        await registry.kv.txn([Put("lock/group-result", "1")], lock=work.lock)

    async def run_jobs():
        async with asyncio.TaskGroup() as jobs:
            jobs.create_task(write())

    @registry.leader("lock/group-leader")
    async def work():
        terms.append(work.lock.token)
        if len(terms) == 1:
            await asyncio.create_task(run_jobs())

    async with registry:
        await work()
    assert 2 == len(terms)


async def test_a_loss_does_not_hide_the_other_errors_of_a_leaders_group(node):
    async def work():
        raise ExceptionGroup("jobs", [LockLost("lock/mixed"), ValueError()])

    async with AsyncClient(node.address) as registry, asyncio.timeout(30):
        with pytest.raises(ExceptionGroup):
            await registry.leader("lock/mixed")(work)()


@pytest.mark.parametrize("in_group", [False, True])
async def test_a_cancelled_leader_ends_even_if_its_last_fenced_write_fails(node, in_group):
    registry = AsyncClient(node.address)
    terms = []

    async def run_and_save():
        try:
            task.cancel()
            await asyncio.sleep(60)
        finally:
            work.lock.for_threads()._session.stop()
            await registry.kv.txn([Put("lock/checkpoint", "1")], lock=work.lock)

    @registry.leader("lock/stopping")
    async def work():
        terms.append(work.lock.token)
        assert 1 == len(terms), "the program would never shut down"
        if in_group:
            async with asyncio.TaskGroup() as jobs:
                jobs.create_task(run_and_save())
        else:
            await run_and_save()

    async with registry:
        task = asyncio.create_task(work())
        with pytest.raises((LockLost, ExceptionGroup, asyncio.CancelledError)):
            await task


async def test_a_block_is_cancelled_again_if_the_first_cancellation_is_swallowed(node, monkeypatch):
    """Python 3.11's `wait_for` does that if its result is ready too, which is usual after a pause of the program."""

    async def work(registry):
        async with registry.lock("lock/swallowed") as lock:
            with suppress(asyncio.CancelledError):
                await registry.kv.delete(lock.key)
                await asyncio.sleep(60)
            await asyncio.sleep(5)
            raise AssertionError("the block runs beside the next holder")

    monkeypatch.setattr("raftreg.client.locking.cancellation._CANCEL_AGAIN_S", 0.001)
    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost):
            await work(registry)
        await asyncio.sleep(0.01)
    assert 0 == asyncio.current_task().cancelling()


async def test_a_plain_thread_cannot_use_the_token_of_a_later_call_of_its_leader(node):
    registry = AsyncClient(node.address)
    locks = []

    def in_thread():
        with pytest.raises(RuntimeError, match="for_threads"):
            Client(node.address).kv.txn([Put("lock/threads-result", "1")], lock=work.lock)
        return [lock.held for lock in locks]

    @registry.leader("lock/threads")
    async def work():
        locks.append(work.lock.for_threads())
        if len(locks) == 1:
            await registry.kv.delete("lock/threads")
            await asyncio.sleep(60)
        return await asyncio.get_running_loop().run_in_executor(None, in_thread)

    async with registry:
        assert [False, True] == await work()


async def test_a_block_that_withdraws_the_cancellation_may_finish(node, monkeypatch):
    async def work(registry):
        async with registry.lock("lock/withdrawn") as lock:
            with suppress(asyncio.CancelledError):
                await registry.kv.delete(lock.key)
                await asyncio.sleep(60)
            asyncio.current_task().uncancel()
            await asyncio.sleep(0.1)
            finished.set()

    finished = asyncio.Event()
    monkeypatch.setattr("raftreg.client.locking.cancellation._CANCEL_AGAIN_S", 0.02)
    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost):
            await work(registry)
    assert finished.is_set()


@pytest.mark.parametrize("is_swallowed", [False, True])
async def test_a_block_that_handles_the_loss_of_an_inner_lock_is_still_stopped(node, is_swallowed):
    """After a pause, both locks expire at once. A task that is ready to run sees only the last cancellation."""

    async def work(registry):
        async with registry.lock("lock/scheduler") as outer:
            with suppress(LockLost):
                async with registry.lock("lock/job") as inner:
                    outer._session._lose("A pause.")
                    if is_swallowed:
                        with suppress(asyncio.CancelledError):
                            await asyncio.sleep(60)
                    inner._session._lose("The same pause.")
                    await asyncio.sleep(60)
            raise AssertionError("the block runs beside the next holder")

    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost, match="scheduler"):
            await work(registry)
    assert 0 == asyncio.current_task().cancelling()


async def test_a_shutdown_during_a_long_cleanup_after_a_loss_is_not_forgotten(node, monkeypatch):
    """A TaskGroup raises only the first cancellation that it gets. LockLost would restart a leader function."""

    async def job(lock):
        try:
            lock._session._lose("An outage.")
            await asyncio.sleep(60)
        finally:
            task.cancel()
            await asyncio.sleep(0.1)

    async def work(registry):
        async with registry.lock("lock/long-cleanup") as lock, asyncio.TaskGroup() as jobs:
            jobs.create_task(job(lock))

    monkeypatch.setattr("raftreg.client.locking.cancellation._CANCEL_AGAIN_S", 0.02)
    async with AsyncClient(node.address) as registry:
        task = asyncio.create_task(work(registry))
        (error,) = await asyncio.gather(task, return_exceptions=True)
    assert isinstance(error, asyncio.CancelledError)


async def test_a_loss_does_not_hide_a_shutdown_whose_cleanup_awaits_again(node):
    """Python does not chain the two cancellations then. The same applies to `wait_for` and most `async with`."""

    async def save(lock):
        try:
            asyncio.get_running_loop().call_soon(lock._session._lose, "An outage.")
            await asyncio.sleep(60)
        finally:
            await asyncio.sleep(0)

    async def work(registry):
        async with registry.lock("lock/nested-cleanup") as lock:
            try:
                asyncio.current_task().cancel()
                await asyncio.sleep(60)
            finally:
                await save(lock)

    async with AsyncClient(node.address) as registry:
        (error,) = await asyncio.gather(work(registry), return_exceptions=True)
    assert isinstance(error, asyncio.CancelledError)


async def test_a_cancelled_leader_ends_even_if_its_error_does_not_show_the_cancellation(node):
    registry = AsyncClient(node.address)
    terms = []

    @registry.leader("lock/caught")
    async def work():
        terms.append(work.lock.token)
        assert 1 == len(terms), "the program would never shut down"
        with suppress(asyncio.CancelledError):
            asyncio.current_task().cancel()
            await asyncio.sleep(60)
        work.lock.for_threads()._session.stop()
        await registry.kv.txn([Put("lock/checkpoint", "1")], lock=work.lock)

    async with registry:
        with pytest.raises(LockLost):
            await asyncio.create_task(work())


def test_a_signal_ends_a_synchronous_call_even_if_it_does_not_interrupt_the_wait(run):
    """This needs a new process, because other tests may have changed signal handlers or masks."""
    program = """
        from raftreg.client.process.loop_thread import shared_loop_thread
        async def signal_own_thread():
            await asyncio.sleep(0.2)
            signal.pthread_kill(threading.get_ident(), signal.SIGINT)
            await asyncio.sleep(10)
            print("finished")
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
        try:
            shared_loop_thread().run(signal_own_thread())
        except KeyboardInterrupt:
            print("interrupted")
    """
    assert "interrupted" == run(program)


async def test_a_blocked_event_loop_is_not_reported_as_a_network_failure(node, monkeypatch, caplog):
    """The query on the key times out too, and its timer runs before that of the session."""

    async def work(registry):
        async with registry.lock("lock/blocked-loop") as lock:
            await asyncio.sleep(0)  # starts the query
            while lock.held:
                time.sleep(0.01)  # noqa: ASYNC251  # the program hangs
            await asyncio.sleep(60)

    monkeypatch.setattr("raftreg.client.locking.session.VALID_TTL_RATIO", 0.05)
    monkeypatch.setattr("raftreg.client.locking.session.WATCH_TIMEOUT_S", 0.2)
    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost):
            await work(registry)
    assert "its event loop was blocked" in caplog.text


def test_a_signal_that_is_handled_as_the_block_ends_releases_the_lock(run, tmp_path):
    """Like Celery's soft time limit during a query that then fails."""
    program = f"""
        import sqlite3

        def interrupt(number, frame):
            raise TimeoutError

        databases = [sqlite3.connect("{tmp_path}/db", timeout=1) for _ in range(2)]
        databases[0].execute("begin exclusive")
        signal.signal(signal.SIGALRM, interrupt)
        registry = Client()
        try:
            with registry.lock(KEY):
                signal.setitimer(signal.ITIMER_REAL, 0.1)
                databases[1].execute("begin exclusive")
        except TimeoutError:
            print(registry.kv.get(KEY))
    """
    assert "None" == run(program)


def test_an_abandoned_generator_holds_a_shared_lock_during_its_cleanup(registry):
    def rows():
        with shared as lock:
            try:
                yield
            finally:
                was_held.append(lock.held)

    was_held = []
    shared = registry.lock("interrupted/generator")
    cycle = [rows()]
    cycle.append(cycle)
    next(cycle[0])
    del cycle
    gc.collect()
    assert [True] == was_held


@pytest.mark.parametrize("is_async", [False, True])
def test_a_block_that_ends_during_its_drain_neither_loses_nor_repeats_the_signal(run, is_async):
    program = f"""
        async def async_job():
            async with AsyncClient() as registry, registry.registered("brief", port=port, drain=0.5) as me:
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.to_thread(wait_for, lambda: not me.registered)
                print(len(handled), end=" ")

        def job():
            with Client() as registry, registry.registered("brief", port=port, drain=0.5) as me:
                os.kill(os.getpid(), signal.SIGTERM)
                wait_for(lambda: not me.registered)
                print(len(handled), end=" ")

        handled = []
        signal.signal(signal.SIGTERM, lambda *arguments: handled.append(True))
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        for count in (1, 2):
            {"asyncio.run(async_job())" if is_async else "job()"}
            wait_for(lambda: len(handled) == count)
    """
    assert "0 1" == run(program)


@pytest.mark.parametrize("handler", ["lambda *arguments: sys.exit(0)", "signal.SIG_DFL"])
def test_a_postponed_signal_does_not_cut_off_the_cleanup_after_a_block(run, handler):
    """The cleanup outlasts the drain only if there is a handler, because the default action follows the drain."""
    program = f"""
        signal.signal(signal.SIGTERM, {handler})
        has_handler = callable(signal.getsignal(signal.SIGTERM))
        listener = socket.create_server(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        try:
            with Client().registered("cleaning", port=port, drain=1 if has_handler else 30) as me:
                os.kill(os.getpid(), signal.SIGTERM)
                wait_for(lambda: not me.registered)
        finally:
            time.sleep(1.5)
            print("done", flush=True)
            os._exit(0)
    """
    assert "done" == run(program)


def test_a_postponed_signal_cancels_its_task_before_the_cleanup_after_a_block(run):
    program = """
        async def main():
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
            listener = socket.create_server(("127.0.0.1", 0))
            async with AsyncClient() as registry:
                try:
                    async with registry.registered("flushing", port=listener.getsockname()[1]) as me:
                        os.kill(os.getpid(), signal.SIGTERM)
                        await asyncio.to_thread(wait_for, lambda: not me.registered)
                except asyncio.CancelledError:
                    print("cancelled", end=" ")
                await asyncio.sleep(0.3)
                print("flushed")

        asyncio.run(main())
    """
    assert "cancelled flushed" == run(program)
