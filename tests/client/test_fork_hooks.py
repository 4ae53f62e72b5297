"""The pause of the client during a fork holds up neither signal handlers, other forks nor the child."""

import threading

import pytest

from raftreg.client.process.threads import ThreadGroup

pytestmark = pytest.mark.newest


def test_the_client_needs_no_new_thread_after_a_fork(run):
    """At the limit of tasks, the child takes the last free one."""
    program = """
        def refuse(thread):
            raise RuntimeError("can't start new thread")

        registry = Client()
        registry.kv.put(KEY, "1")
        threading.Thread.start = refuse
        signal.alarm(20)
        if os.fork() == 0:
            os._exit(0)
        os.wait()
        print(registry.kv.get(KEY).text)
    """
    assert "1" == run(program)


def test_a_signal_handler_may_call_the_client_during_a_fork(run):
    program = """
        registry = Client()
        registry.kv.put(KEY, "1")
        signal.signal(signal.SIGCHLD, lambda *_: registry.kv.put(KEY, "2"))
        signal.alarm(30)
        for _ in range(100):
            if os.fork() == 0:
                os._exit(0)
        print(registry.kv.get(KEY).text)
    """
    assert "2" == run(program)


def test_each_of_two_forking_threads_waits_for_a_callback(run):
    program = """
        def resize(pool):
            with mutex:
                resizing.set()
                time.sleep(0.5)

        def fork():
            child = os.fork()
            if child == 0:
                os._exit(mutex.locked())
            statuses.append(os.waitpid(child, 0)[1])

        mutex = threading.Lock()
        resizing = threading.Event()
        statuses = []
        registry = Client()
        registry.config(PREFIX, Pool).on_change(resize)
        resizing.wait(60)
        threads = [threading.Thread(target=fork) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(statuses)
    """
    assert "[0, 0]" == run(program)


def test_an_earlier_fork_hook_may_read_settings_in_the_child(run):
    program = """
        registry = Client()
        registry.kv.put(KEY, "2")
        settings = registry.config(PREFIX, Pool)
        if os.fork() == 0:
            signal.alarm(30)
            print(registry.kv.get(KEY).text, flush=True)
            os._exit(0)
        os.wait()
    """
    hook = "import os\nos.register_at_fork(after_in_child=lambda: settings.value)\n"
    assert "2" == run(program, first=hook)


def test_two_callbacks_that_fork_do_not_wait_for_each_other(run):
    """If they did, one would give up and warn on standard error."""
    program = """
        def fork(pool):
            both_called.wait(60)
            child = os.fork()
            if child == 0:
                os._exit(0)
            statuses.append(os.waitpid(child, 0)[1])

        both_called = threading.Barrier(2)
        statuses = []
        registry = Client()
        settings = registry.config(PREFIX, Pool)
        settings.on_change(fork)
        settings.on_change(fork)
        wait_for(lambda: len(statuses) == 2)
        registry.kv.get(KEY)
        print(statuses)
    """
    assert "[0, 0]" == run(program)


def test_a_fork_waits_for_a_function_that_runs_before_its_thread_start_has_returned(monkeypatch):
    def function():
        is_running.set()
        may_return.wait(20)

    def start_and_join(thread):
        start(thread)
        is_running.wait(20)
        have_ended.append(group.join(0))

    is_running = threading.Event()
    may_return = threading.Event()
    have_ended = []
    group = ThreadGroup()
    start = threading.Thread.start
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start_and_join)
        group.start(function, "early")
    may_return.set()
    assert [False] == have_ended
