"""The synchronous client works under gevent, whenever that patches and wherever a signal arrives."""

import pytest

pytestmark = pytest.mark.newest

PATCH_ALL = "from gevent import monkey; monkey.patch_all()"


def test_gevent_application_and_its_callbacks_see_no_event_loop(run):
    program = """
        registry = Client()
        loops = []
        registry.on_change("consul", lambda instances: loops.append(asyncio._get_running_loop()))
        wait_for(lambda: loops)
        if not os.fork():
            registry.kv.put(KEY, "2")
            os._exit(0)
        os.wait()
        print(loops[0], asyncio._get_running_loop(), registry.kv.get(KEY).text)
    """
    assert "None None 2" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("thread=False", "Call `monkey.patch_all()` without `thread=False`."),
        ("select=False", "Call `monkey.patch_all()` without `select=False`."),
        ("thread=False, select=False", "None"),
    ],
)
def test_a_call_does_not_hang_if_gevent_patches_only_some_modules(run, arguments, expected):
    program = """
        signal.alarm(30)
        try:
            print(Client().kv.get(KEY))
        except RuntimeError as error:
            print(error)
    """
    assert run(program, first=f"from gevent import monkey; monkey.patch_all({arguments})").endswith(expected)


@pytest.mark.parametrize("first", ["import gevent", ""])
def test_gevent_may_patch_after_the_first_call(run, first):
    program = """
        registry = Client()
        sizes = []
        def record(pool):
            time.sleep(0.01)
            sizes.append(pool.size)
        registry.config(PREFIX, Pool).on_change(record)
        wait_for(lambda: sizes)
        from gevent import monkey
        monkey.patch_all(ssl=False)  # gevent warns if it patches `ssl` late.
        registry.kv.put(KEY, "2")
        wait_for(lambda: 2 in sizes)
        print(sizes)
    """
    assert "[0, 2]" == run(program, first=first)


def test_greenlets_start_subprocesses_at_once_after_a_late_patch(run):
    program = """
        signal.alarm(30)
        registry = Client()
        registry.kv.put(KEY, "1")
        import gevent.monkey, subprocess
        gevent.monkey.patch_all(ssl=False)
        def handle_request():
            subprocess.run(["true"])
            return registry.kv.get(KEY).text
        requests = [gevent.spawn(handle_request) for _ in range(3)]
        print(*(request.get() for request in requests))
    """
    assert "1 1 1" == run(program, first="import gevent")


def test_gevent_timeout_at_the_start_of_a_subprocess_reaches_the_application(run):
    """Python ignores exceptions in fork hooks, so a hook must not wait for other greenlets."""
    program = """
        import gevent, subprocess
        signal.alarm(30)
        registry = Client()
        registry.kv.put(KEY, "1")
        try:
            with gevent.Timeout(0):
                subprocess.run(["sleep", "0.2"])
        except gevent.Timeout:
            print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program, first=PATCH_ALL)


def test_forked_child_does_not_run_its_parents_loop_under_gevent(run):
    program = """
        from raftreg.client.process.loop_thread import shared_loop_thread
        pids = set()
        async def record_pid():
            while True:
                pids.add(os.getpid())
                await asyncio.sleep(0.01)
        registry = Client()
        shared_loop_thread().submit(record_pid())
        registry.kv.put(KEY, "1")
        if os.fork() == 0:
            time.sleep(0.1)
            print(os.getpid() in pids, registry.kv.get(KEY).text)
        else:
            os.wait()
    """
    assert "False 1" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("handler", ["signal.default_int_handler", "lambda *_: sys.exit()"])
def test_signal_that_interrupts_the_loops_greenlet_reaches_the_application(run, handler):
    program = f"""
        from raftreg.client.process.loop_thread import shared_loop_thread
        signal.alarm(30)
        signal.signal(signal.SIGINT, {handler})
        registry = Client()
        registry.kv.put(KEY, "1")
        try:
            shared_loop_thread().call_soon(lambda: signal.raise_signal(signal.SIGINT))
            time.sleep(5)
        except (KeyboardInterrupt, SystemExit):
            print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("call", ["interrupted()", "await_another_task()"])
def test_signal_during_another_greenlets_call_does_not_interrupt_the_cleanup(run, call):
    program = f"""
        import concurrent.futures, gevent
        from raftreg.client.process.loop_thread import shared_loop_thread
        async def interrupted():
            with socket.socket() as connecting:  # It is closed while the selector still has it.
                asyncio.get_running_loop().add_writer(connecting.fileno(), print)
                signal.raise_signal(signal.SIGTERM)
        async def await_another_task():
            await asyncio.create_task(interrupted())
        def work():
            try:
                shared_loop_thread().run({call})
            except concurrent.futures.CancelledError:
                return "cancelled"
        signal.alarm(30)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        worker = gevent.spawn(work)
        try:
            time.sleep(5)
        except SystemExit:
            print(worker.get())
    """
    assert "cancelled" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("error", ["KeyboardInterrupt", "Shutdown"])
def test_signal_inside_gevents_selector_leaves_the_client_usable(run, error):
    program = f"""
        class Shutdown(Exception):
            pass
        def interrupt(frame, event, function):
            # The selector has removed a watcher from one of its tables, and has not yet added it to the other.
            if event == "c_return" and frame.f_code.co_name == "select" and function.__name__ == "append":
                raise {error}
        signal.alarm(30)
        registry = Client()
        registry.kv.put(KEY, "1")
        try:
            sys.setprofile(interrupt)
            registry.kv.get(KEY)
        except {error}:
            print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("call", ["lose_tracer()", "shared_loop_thread().call_soon(lose_tracer)"])
def test_client_works_after_greenlet_has_removed_its_tracer(run, call):
    """greenlet removes a tracer that raises, as any Python function does if Ctrl-C interrupts it."""
    program = f"""
        import greenlet
        from raftreg.client.process.loop_thread import shared_loop_thread
        def lose_tracer():
            greenlet.settrace(None)
        signal.alarm(30)
        registry = Client()
        registry.kv.put(KEY, "1")
        {call}
        time.sleep(0.05)
        print(registry.kv.get(KEY).text, asyncio._get_running_loop())
    """
    assert "1 None" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("use", ["identity.server_context()", "context.wrap_socket(socket.socket())"])
def test_an_identity_says_so_if_gevent_patches_after_the_import(run, use):
    program = f"""
        import warnings
        from gevent import monkey
        from raftreg.client import MeshIdentity

        identity = MeshIdentity("web")
        context = identity.client_context("db")
        warnings.simplefilter("ignore", monkey.MonkeyPatchWarning)
        monkey.patch_all()
        try:
            {use}
        except RuntimeError as error:
            print(error)
    """
    assert "`monkey.patch_all()` first" in run(program)


def test_a_watch_survives_ctrl_c_inside_its_task_under_gevent(run):
    program = """
        def interrupt_once(*arguments):
            del state.confirm
            raise KeyboardInterrupt

        registry = Client()
        settings = registry.config(PREFIX, Pool)
        (state,) = registry._client._requests.watches._states
        state.confirm = interrupt_once
        try:
            registry.kv.put(KEY, "1")
            time.sleep(60)
        except KeyboardInterrupt:
            registry.kv.put(KEY, "2")
        wait_for(lambda: settings.value.size == 2)
        print(registry.health().ok)
    """
    assert "True" == run(program, first=PATCH_ALL)


@pytest.mark.parametrize("error", ["SystemExit", "Shutdown"])
def test_signal_that_leaves_the_selectors_timeout_running_does_not_end_the_loop(run, error):
    program = f"""
        import gevent
        from raftreg.client.process.loop_thread import shared_loop_thread
        class Shutdown(BaseException):
            pass
        def interrupted_select(timeout):
            gevent.Timeout.start_new(0.01)
            raise {error}
        signal.alarm(30)
        registry = Client()
        registry.kv.put(KEY, "1")
        try:
            shared_loop_thread()._loop._selector.select = interrupted_select
            registry.kv.get(KEY)
        except {error}:
            time.sleep(0.05)
            print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program, first=PATCH_ALL)


def test_callbacks_resume_in_a_child_that_patches_after_the_fork(run):
    program = """
        registry = Client()
        sizes = []
        registry.config(PREFIX, Pool).on_change(lambda pool: sizes.append(pool.size))
        if os.fork() == 0:
            from gevent import monkey
            monkey.patch_all(ssl=False)
            wait_for(lambda: 2 in sizes)
            registry.kv.put(KEY, "3")
            wait_for(lambda: 3 in sizes)
            os._exit(0)
        registry.kv.put(KEY, "2")
        print(os.wait()[1])
    """
    assert "0" == run(program, first="import gevent")


def test_an_identity_rejects_truststore_after_gevent_has_derived_from_its_class(run):
    program = """
        import warnings
        warnings.simplefilter("ignore")  # gevent warns that `ssl` is imported already.
        import ssl
        ssl.SSLContext.__module__ = "truststore._api"
        from gevent import monkey
        monkey.patch_all()
        from raftreg.client import MeshIdentity
        try:
            MeshIdentity("db").server_context()
        except RuntimeError as error:
            print(error)
    """
    assert "truststore has patched `ssl`" in run(program)
