"""The client survives forks, a second event loop and the end of the main thread, and leaks nothing."""

import asyncio
import gc
import pickle
import queue
import signal
import sys
import weakref

import pytest

from raftreg.client import AsyncClient, Client, Denied, InvalidSettings, Refused, Try, Unavailable
from raftreg.errors import Damaged, Overloaded
from tests.client.following import Pool, eventually
from tests.client.listening import Program

pytestmark = pytest.mark.newest
unsupported = pytest.mark.skipif(sys.version_info >= (3, 14), reason="not supported; works up to Python 3.13")


def test_an_interruption_anywhere_in_a_call_leaves_the_client_usable(run):
    """The exception of a signal handler, such as Ctrl-C, can arrive after any call of a built-in function."""
    program = """
        import gc, warnings
        gc.disable()  # An exception in a finalizer would be printed.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")

        def interrupt(frame, event, argument):
            global calls_left
            if event == "c_return":
                calls_left -= 1
                if calls_left == 0:
                    raise KeyboardInterrupt

        registry = Client()
        registry.kv.get(KEY)
        signal.alarm(30)
        for position in range(1, 40):
            calls_left = position
            try:
                sys.setprofile(interrupt)
                registry.kv.get(KEY)
                sys.setprofile(None)
            except KeyboardInterrupt:
                pass
            registry.kv.get(KEY)
        print("usable")
    """
    assert "usable" == run(program)


def test_sigterm_waits_while_the_application_blocks_it(run):
    """A Celery worker blocks it while it holds a lock that the whole pool needs."""
    program = """
        registry = Client()
        registry.kv.get(KEY)
        for thread in threading.enumerate():
            if thread.name == "raftreg client call":
                thread.join()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getpid(), signal.SIGTERM)
        registry.kv.get(KEY)
        print("survived", flush=True)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    """
    assert "survived" == run(program, exit_code=-signal.SIGTERM)


@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()"])
def test_the_functions_of_the_application_run_with_sigterm_unblocked(run, first):
    """A subprocess would inherit the mask, and then ignore `terminate`."""
    program = """
        masks = {}
        def record(caller):
            masks[caller] = signal.pthread_sigmask(signal.SIG_BLOCK, [])
            return True
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            Client() as registry,
            registry.registered("masks", port=server.getsockname()[1], drain=0, ready=lambda: record("ready")),
            registry.config(PREFIX, Pool).on_change(lambda pool: record(pool.size)),
        ):
            registry.kv.put(KEY, "2")
            wait_for(lambda: 2 in masks and "ready" in masks)
            record("main")
        print(set().union(*masks.values()))
    """
    assert "set()" == run(program, first=first)


@pytest.mark.parametrize("fork", ["os.fork", pytest.param("ctypes.PyDLL(None).fork", marks=unsupported)])
def test_settings_follow_in_both_processes_after_a_fork(run, fork):
    program = f"""
        import ctypes
        settings = Client().config(PREFIX, Pool)
        time.sleep(0.5)  # Python cannot survive a fork in C while another thread wants the GIL.
        if {fork}():
            os.wait()
        else:
            signal.alarm(60)
            Client().kv.put(KEY, "2")
        wait_for(lambda: settings.value.size == 2)
        print("current", flush=True)
        os._exit(0)
    """
    assert "current\ncurrent" == run(program)


def test_forked_workers_lose_no_writes_and_exclude_each_other(run):
    """A node takes a write with another worker's idempotency key for a retry, and does not apply it."""
    program = """
        import multiprocessing
        registry = Client()
        registry.kv.put(KEY, "0")

        def increment(number):
            registry.kv.put(f"{PREFIX}done/{number}", "")
            with registry.lock(KEY) as lock:
                registry.kv.put(KEY, str(int(registry.kv.get(KEY).text) + 1))
                return lock.session

        with multiprocessing.get_context("fork").Pool(3, maxtasksperchild=1) as pool:
            sessions = set(pool.map(increment, range(6), chunksize=1))
        print(len(sessions), registry.kv.get(KEY).text, len(registry.kv.list(f"{PREFIX}done/")))
    """
    assert "6 6 6" == run(program)


def test_callback_continues_in_a_child_that_never_uses_the_client(run):
    program = """
        seen = []
        Client().config(PREFIX, Pool).on_change(seen.append)
        wait_for(lambda: seen)
        if os.fork():
            Client().kv.put(KEY, "2")
            os.wait()
        else:
            wait_for(lambda: seen[-1].size == 2)
            print("called")
    """
    assert "called" == run(program)


def test_all_threads_of_a_new_child_wait_for_current_settings(run):
    program = """
        from concurrent.futures import ThreadPoolExecutor
        settings = Client().config(PREFIX, Pool)
        if os.fork() == 0:
            Client().kv.put(KEY, "2")
            print(set(ThreadPoolExecutor(8).map(lambda _: settings.value.size, range(8))), flush=True)
            os._exit(0)
        os.wait()
    """
    assert "{2}" == run(program)


def test_an_idle_child_keeps_its_settings_current(run):
    """Its first call may come during an outage, when it is too late to catch up."""
    program = """
        sizes = []
        class RecordingPool(Pool):
            def __init__(self, size: int = 0):
                sizes.append(size)
        registry = Client()
        settings = registry.config(PREFIX, RecordingPool)
        if os.fork() == 0:
            wait_for(lambda: 2 in sizes)
            os._exit(0)
        registry.kv.put(KEY, "2")
        print(os.wait()[1])
    """
    assert "0" == run(program)


def test_child_that_exits_leaves_its_parent_registered(run):
    program = """
        registry = Client()
        server = socket.create_server(("127.0.0.1", 0))
        with registry.registered("parent", port=server.getsockname()[1], drain=0):
            if not os.fork():
                signal.alarm(60)
                sys.exit()
            print(os.wait()[1], len(registry.lookup("parent")))
    """
    assert "0 1" == run(program)


@unsupported
def test_child_that_leaves_asynchronous_blocks_frees_nothing_of_its_parent(run):
    """When a child calls `sys.exit`, `asyncio.run` cancels the tasks that it has inherited."""
    program = """
        import contextlib, selectors
        server = socket.create_server(("127.0.0.1", 0))
        registry = AsyncClient()

        async def hold(entered):
            async with registry.registered("async-parent", port=server.getsockname()[1], drain=0):
                async with registry.lock(KEY):
                    entered.set()
                    await asyncio.sleep(60)

        async def main():
            entered = asyncio.Event()
            holder = asyncio.create_task(hold(entered))
            await entered.wait()
            if not os.fork():
                signal.alarm(20)
                sys.exit()
            os.wait()
            with Client() as observer:
                print(len(observer.lookup("async-parent")), observer.kv.get(KEY) is not None, flush=True)
            os._exit(0)

        # The child would share an epoll object with its parent.
        runner = asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.PollSelector()))
        with contextlib.suppress(SystemExit), runner:
            runner.run(main())
        os._exit(0)
    """
    assert "1 True" == run(program)


def test_child_waits_its_turn_at_a_lock_object_that_its_parent_holds(run):
    program = """
        import multiprocessing
        registry = AsyncClient()
        lock = registry.lock(KEY)

        async def child():
            async with registry, lock:
                print("child", lock.held, flush=True)

        async def main():
            async with registry, lock:
                process.start()
                await asyncio.sleep(0.2)
                print("parent", lock.held, flush=True)

        process = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(child()))
        asyncio.run(main())
        process.join()
    """
    assert "parent True\nchild True" == run(program)


def test_child_that_is_forked_during_the_drain_deregisters_on_its_own_sigterm(run, node):
    program = """
        server = socket.create_server(("127.0.0.1", 0))
        port = server.getsockname()[1]
        registry = Client()
        with registry.registered("draining", port=port, drain=60):
            os.kill(os.getpid(), signal.SIGTERM)
            if not os.fork():
                with registry.registered("late-child", port=port, drain=0):
                    os.kill(os.getpid(), signal.SIGTERM)
                    time.sleep(60)
            print(os.wait()[1], len(registry.lookup("late-child").all), flush=True)
            os._exit(0)
    """
    assert f"{signal.SIGTERM:d} 0" == run(program)


def test_sigterm_ends_a_child_that_is_busy_outside_python(run):
    """`Pool.terminate` relies on the default action, since a handler in Python would never get to run."""
    program = """
        server = socket.create_server(("127.0.0.1", 0))
        read_end, write_end = os.pipe()
        with Client().registered("with-pool", port=server.getsockname()[1], drain=0):
            if not (child := os.fork()):
                signal.alarm(10)
                os.write(write_end, b"started")
                sum(range(10**15))
            os.read(read_end, 1)
            time.sleep(0.1)
            os.kill(child, signal.SIGTERM)
            print(os.wait()[1])
    """
    assert f"{signal.SIGTERM:d}" == run(program)


def test_sigterm_right_after_the_fork_ends_the_child(run):
    """Python drops a signal that its own handler has caught before the child is set up."""
    program = """
        server = socket.create_server(("127.0.0.1", 0))
        statuses = set()
        with Client().registered("hasty", port=server.getsockname()[1], drain=0):
            for _ in range(20):
                if not (child := os.fork()):
                    time.sleep(1)
                    os._exit(0)
                os.kill(child, signal.SIGTERM)
                statuses.add(os.wait()[1])
        print(*statuses, len(signal.pthread_sigmask(signal.SIG_BLOCK, ())))
    """
    assert f"{signal.SIGTERM:d} 0" == run(program)


def test_child_that_outlives_a_server_does_not_block_its_next_start(run):
    program = """
        from raftreg.client import plugins
        server = socket.create_server(("127.0.0.1", 0))
        lifespan = plugins.starlette.registered("orphaning", port=server.getsockname()[1], drain=0)
        read_end, write_end = os.pipe()

        async def serve():
            async with lifespan(None):
                if not os.fork():
                    os.close(write_end)
                    os.read(read_end, 1)  # until the parent exits
                    os._exit(0)

        signal.alarm(20)
        asyncio.run(serve())
        asyncio.run(serve())
        print("started twice")
    """
    assert "started twice" == run(program)


def test_second_exit_hook_does_not_cancel_the_watchdog_before_the_worker_has_left(run):
    """uWSGI's gevent loop can call the exit hook again while the first call is waiting."""
    program = """
        import atexit, gevent
        from raftreg.client.plugins import wsgi
        from raftreg.client.process.shutdown import stopping
        class Watchdog:
            def __init__(self, *arguments):
                pass
            def cancel(self):
                print("too early" if stopping._registrations else "cancelled")
        signal.alarm(30)
        os.environ["RUN_MAIN"] = "true"
        wsgi.Watchdog = Watchdog
        hooks = []
        atexit.register = hooks.append
        with socket.create_server(("127.0.0.1", 0)) as server:
            wsgi.registered(None, "two-exits", port=server.getsockname()[1])
            gevent.joinall([gevent.spawn(hook) for hook in 2 * hooks])
    """
    assert "cancelled" == run(program, first="from gevent import monkey; monkey.patch_all()")


def test_sigterm_deregisters_a_synchronous_program(run, node):
    program = """
        server = socket.create_server(("127.0.0.1", 0))
        with Client().registered("terminated", port=server.getsockname()[1], drain=0, required=True):
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(60)
    """
    run(program, exit_code=-signal.SIGTERM)
    with Client(node.address) as registry:
        assert () == registry.lookup("terminated").all


def test_names_resolve_and_watches_run_after_the_main_thread_has_ended(run, node, tmp_path):
    program = f"""
        def work():
            threading.main_thread().join()
            registry = Client("localhost:{node.port}", cache_dir="{tmp_path}")
            settings = registry.config(PREFIX, Pool)
            registry.kv.put(KEY, "2")
            wait_for(lambda: settings.value.size == 2)
            print("current")

        threading.Thread(target=work).start()
    """
    assert "current" == run(program)


def test_exit_handler_from_before_the_import_can_use_the_client(run):
    first = "import atexit; atexit.register(lambda: print(registry.kv.get(KEY).text))"
    program = """
        registry = Client()
        registry.kv.put(KEY, "2")
        unfinished = registry.kv.watch(PREFIX)
        next(unfinished)
    """
    assert "2" == run(program, first=first)


def test_async_client_and_its_settings_move_to_a_second_event_loop(run, node):
    program = """
        registry = AsyncClient()

        async def call():
            async with registry.http("looped").get("/") as response:
                print(response.status)

        async def first():
            await call()
            return await registry.config(PREFIX, Pool)

        async def second(settings):
            await registry.kv.put(KEY, "2")
            while settings.value.size != 2:
                await asyncio.sleep(0.01)
            await call()

        asyncio.run(second(asyncio.run(first())))
        asyncio.run(registry.close())
    """
    with Program() as instance:
        node.register("looped", instance.port)
        assert "200\n200" == run(program)


def test_lookups_stay_current_if_each_has_an_event_loop_of_its_own(run):
    program = """
        registry = AsyncClient()
        def count():
            return len(asyncio.run(registry.lookup("short-loops")))
        print(count())
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            Client().registered("short-loops", port=server.getsockname()[1], drain=0),
        ):
            print(count())
        print(count())
        asyncio.run(registry.close())
    """
    assert ["0", "1", "0"] == run(program).split()


def test_settings_warn_once_if_they_are_read_long_after_their_event_loop_has_ended(run):
    program = """
        import logging, raftreg.client.configuration.followed
        logging.basicConfig(stream=sys.stdout)
        raftreg.client.configuration.followed.STALE_S = 0.01
        registry = AsyncClient()
        settings = asyncio.run(registry.config(PREFIX, Pool))
        time.sleep(0.02)
        print(settings.value, settings.value)
        asyncio.run(registry.close())
    """
    assert 1 == run(program).count("use `Client` instead")


async def test_async_client_rejects_two_event_loops_at_once(node):
    async with AsyncClient(node.address) as registry:
        await registry.kv.get("a")
        with pytest.raises(RuntimeError, match="in use by an event loop in another thread"):
            await asyncio.to_thread(asyncio.run, registry.config("a/", Pool))


async def test_closed_async_client_is_free_for_another_running_loop(node):
    registry = AsyncClient(node.address)

    async def read():
        async with registry:
            return await registry.kv.get("absent")

    await read()
    assert await asyncio.to_thread(asyncio.run, read()) is None


def test_program_exits_quietly_while_daemon_threads_lead_and_wait(run):
    program = """
        registry = Client()
        lead = registry.leader(KEY)(lambda: time.sleep(60))
        for _ in range(2):
            threading.Thread(target=lead, daemon=True).start()
        wait_for(lambda: lead.lock.held and len(registry.health().watches) == 2)
    """
    assert "" == run(program)


def test_dropped_client_is_closed_and_freed(node):
    registry = Client(node.address)
    registry.lookup("consul")
    requests = weakref.ref(registry._client._requests)
    del registry

    def is_freed():
        gc.collect()
        return requests() is None

    eventually(is_freed)
    assert requests() is None


def test_callback_outlives_its_dropped_client(node):
    results = queue.Queue()
    with Client(node.address).on_change("outlived", results.put):
        assert not results.get(timeout=60)
        gc.collect()
        node.register("outlived", 1)
        assert results.get(timeout=60)


async def test_dropped_async_client_warns(node):
    registry = AsyncClient(node.address)
    await registry.lookup("consul")
    requests = registry._requests
    with pytest.warns(ResourceWarning, match="An AsyncClient was dropped"):
        del registry
    await requests.close()


@pytest.mark.quick
@pytest.mark.parametrize(
    "error",
    [
        Refused(400, "no"),
        Denied("key:read", operations=(1,), text="no"),
        Overloaded("busy", 3.0),
        Damaged("file", 7, "a wrong checksum", "Restore it."),
        Unavailable(what="GET /", timeout=1.0, tries=(Try("a", "is down"),)),
        InvalidSettings("app/", "Pool", ("size is missing",)),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_can_be_pickled(error):
    copy = pickle.loads(pickle.dumps(error))
    assert type(error) is type(copy)
    assert str(error) == str(copy)
    assert vars(error) == vars(copy)


def test_callback_continues_in_a_child_that_closes_all_descriptors(run):
    """Daemons do that, and so does the scheduler of `celery worker --beat`."""
    program = """
        registry = Client()
        sizes = []
        registry.config(PREFIX, Pool).on_change(lambda pool: sizes.append(pool.size))
        if os.fork() == 0:
            time.sleep(0.1)
            os.closerange(3, 1000)
            wait_for(lambda: 2 in sizes)
            os._exit(0)
        time.sleep(0.3)
        registry.kv.put(KEY, "2")
        print(os.wait()[1])
    """
    assert "0" == run(program)


def test_waking_the_loop_of_the_parent_writes_to_no_socket_of_a_daemon(run):
    """A failed call does that, until the child's lookup has had a response."""
    program = """
        import select
        from raftreg.client.process.loop_thread import shared_loop_thread
        parent_loop = shared_loop_thread()
        if os.fork() == 0:
            os.closerange(3, 1000)
            sockets = [end for _ in range(20) for end in socket.socketpair()]
            parent_loop.call_soon(print)
            readable, _, _ = select.select(sockets, [], [], 0)
            os._exit(len(readable))
        print(os.wait()[1])
    """
    assert "0" == run(program)


@pytest.mark.parametrize("function", ["callback", "ready"])
@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()"])
def test_a_child_does_not_inherit_a_mutex_that_a_function_of_the_application_holds(run, function, first):
    program = f"""
        mutex = threading.Lock()
        def work(*values):
            with mutex:
                time.sleep(0.3)
                registry.kv.get(KEY)  # This needs the loop, which the fork pauses.
            return True
        def block(port):
            if {function!r} == "callback":
                return registry.on_change("order", work)
            return registry.registered("mutex", port=port, drain=0, ttl=3, ready=work)
        registry = Client()
        with socket.create_server(("127.0.0.1", 0)) as server, block(server.getsockname()[1]):
            wait_for(mutex.locked)
            if os.fork() == 0:
                os._exit(mutex.locked())
            print(os.wait()[1])
    """
    assert "0" == run(program, first=first)


# Makes a fork give up on a callback at once, and hides the warning about that.
IMPATIENT_FORK = """
import logging, raftreg.client.process.loop_thread
raftreg.client.process.loop_thread._APPLICATION_JOIN_S = 0
logging.disable()
"""


def test_a_callback_that_makes_another_thread_fork_is_repeated_only_once(run):
    program = """
        generation = 0
        def start_child():
            global generation
            if os.fork() == 0:
                generation += 1
                settings.value  # resumes the callback
                time.sleep(2)
                os._exit(0)
        def callback(pool):
            print(generation, flush=True)
            time.sleep(0.1)
            if generation < 3:
                threading.Thread(target=start_child).start()
            time.sleep(60)
        settings = Client().config(PREFIX, Pool)
        settings.on_change(callback)
        time.sleep(2)
    """
    assert ["0", "1"] == run(program, first=IMPATIENT_FORK).split()


@pytest.mark.parametrize(("forker", "calls"), [("main", "2"), ("callback", "1")])
def test_a_child_repeats_a_callback_unless_that_has_forked_it(run, forker, calls):
    """No node is reachable, so the repetition must not wait for a response."""
    program = f"""
        pids = []
        def fork_if(name):
            if name == {forker!r} and len(pids) == 1:
                if os.fork() == 0:
                    wait_for(lambda: len(pids) >= {calls})
                    time.sleep(1.5)  # Callbacks resume after 1 s.
                    print(len(pids), flush=True)
                else:
                    os.wait()
                os._exit(0)
            time.sleep(60)
        def callback(pool):
            pids.append(os.getpid())
            has_subscribed.wait()
            fork_if("callback")
        has_subscribed = threading.Event()
        Client("127.0.0.1:1", timeout=0.1).config(PREFIX, Pool).on_change(callback)
        has_subscribed.set()
        wait_for(lambda: pids)
        time.sleep(0.1)
        fork_if("main")
    """
    assert calls == run(program, first=IMPATIENT_FORK)


def test_ready_and_callbacks_leave_no_connection_to_djangos_database(run, tmp_path):
    program = f"""
        import django
        from django.conf import settings
        from django.db import connections
        database = dict(ENGINE="django.db.backends.sqlite3", NAME="{tmp_path}/db")
        settings.configure(DATABASES=dict(default=database))
        django.setup()
        used = []
        def query(*values):
            connections["default"].cursor().execute("SELECT 1")
            used.append(connections["default"])
            return True
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            Client() as registry,
            registry.on_change("order", query),
            registry.registered("database", port=server.getsockname()[1], drain=0, ready=query),
        ):
            wait_for(lambda: len(used) >= 2)
        wait_for(lambda: not any(one.connection for one in used))
        print("closed")
    """
    assert "closed" == run(program)


def test_a_process_that_only_imports_the_application_does_not_keep_a_dead_server_passing(run):
    program = """
        import logging, multiprocessing
        from raftreg.client import plugins
        logging.disable()  # the warning that nothing listens
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
            server = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60])
            server.start()
        registry = Client()
        plugins.wsgi.registered(None, "imported", port=port, ttl=1)
        wait_for(lambda: registry.lookup("imported"))
        server.kill()
        wait_for(lambda: not registry.lookup("imported"))
        print(registry.lookup("imported").all[0].status)
    """
    assert "critical" == run(program)


SELF_IMPORTING_MODULE = """
import dataclasses
from raftreg.client import Client

@dataclasses.dataclass
class Settings:
    size: int = 0
    def __post_init__(self):
        import shop

settings = Client(timeout=2, cache_dir={cache_dir!r}).config({prefix!r}, Settings)
"""


@pytest.mark.parametrize(("has_key", "has_cache"), [(False, False), (True, False), (True, True)])
def test_a_model_that_imports_its_own_module_starts_or_names_the_cause(
    run, node, tmp_path, has_key, has_cache
):
    prefix = f"self-import-{has_key}/"
    cache_dir = str(tmp_path / "cache") if has_cache else None
    (tmp_path / "shop.py").write_text(SELF_IMPORTING_MODULE.format(prefix=prefix, cache_dir=cache_dir))
    if has_key:
        node.put(f"/v1/kv/{prefix}size", 2)
    program = f"""
        import logging
        import raftreg.client.core.cached_watch as cached_watch
        cached_watch._STUCK_S = 3
        logging.basicConfig(stream=sys.stdout)
        sys.path.append("{tmp_path}")
        signal.alarm(30)
        import shop
    """
    assert has_key == ("does not import a module" in run(program))


@pytest.mark.parametrize("is_inside", [True, False])
def test_sigterm_ends_a_program_whose_later_handler_calls_the_previous_one(run, is_inside):
    program = f"""
        def terminate():
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(10)
        signal.alarm(20)
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            Client().registered("chained", port=server.getsockname()[1], drain=0),
        ):
            previous = signal.signal(signal.SIGTERM, lambda number, frame: previous(number, frame))
            if {is_inside}:
                terminate()
        terminate()
    """
    assert "" == run(program, exit_code=-signal.SIGTERM)


def test_the_client_survives_if_a_closed_standard_input_is_replaced(run):
    """uWSGI's spooler does that after its post-fork hooks."""
    program = """
        signal.alarm(20)
        os.close(0)
        registry = Client()
        registry.kv.put(KEY, "1")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program)


def test_a_name_lookup_that_hangs_does_not_delay_the_exit(run):
    program = """
        from raftreg.client import Unavailable
        socket.getaddrinfo = lambda *arguments, **options: threading.Event().wait()

        async def main():
            async with AsyncClient("registry.test:8500", timeout=0.2) as registry:
                try:
                    await registry.kv.get("a")
                except Unavailable:
                    print("unavailable")

        signal.alarm(20)
        asyncio.run(main())
    """
    assert "unavailable" == run(program)


def test_the_exit_waits_for_a_validator(run):
    """Python would end its thread, which aborts the process if that is inside an extension such as pydantic's."""
    program = """
        @dataclasses.dataclass
        class Checked:
            size: int = 0

            def __post_init__(self):
                if self.size == 2:
                    validating.set()
                    time.sleep(0.2)
                    print("validated", flush=True)

        validating = threading.Event()
        registry = Client()
        settings = registry.config(PREFIX, Checked)
        registry.kv.put(KEY, "2")
        validating.wait(60)
    """
    assert "validated" == run(program)
