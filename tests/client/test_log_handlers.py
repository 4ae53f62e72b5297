"""The application's log handlers may raise, and may read settings."""

import asyncio
import logging

import pytest

from raftreg.client import AsyncClient, LockLost


class BrokenHandler(logging.Handler):
    def emit(self, record):
        raise PermissionError


async def test_a_handler_that_raises_does_not_hide_the_loss_of_a_lock(node, monkeypatch, capsys):
    async def work(registry):
        async with registry.lock("lock/broken-handler") as lock:
            await registry.kv.delete(lock.key)
            await asyncio.sleep(10)
            raise AssertionError("the block runs beside the next holder")

    monkeypatch.setattr(logging.getLogger("raftreg.client"), "handlers", [BrokenHandler()])
    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost):
            await work(registry)
    printed = capsys.readouterr().err
    assert "is lost" in printed
    assert "A log handler raised PermissionError" in printed


@pytest.mark.parametrize("first", ["", "from gevent import monkey; monkey.patch_all()"])
def test_a_handler_may_read_a_setting_in_a_new_child(run, first):
    program = """
        import logging
        class Handler(logging.Handler):
            def emit(self, record):
                settings.value
        registry = Client()
        settings = registry.config(PREFIX, Pool)
        logging.basicConfig(level=logging.DEBUG, handlers=[Handler()])
        if os.fork() == 0:
            signal.alarm(30)
            logging.info("The worker has started.")
            wait_for(lambda: settings.value.size == 2)
            os._exit(0)
        registry.kv.put(KEY, "2")
        print(os.wait()[1])
    """
    assert "0" == run(program, first=first)


def test_forks_succeed_while_another_fork_hook_holds_the_lock_that_the_loop_waits_for(run):
    program = """
        import logging
        import raftreg.client.loop_thread as loop_thread
        loop_thread._PAUSE_S = loop_thread._APPLICATION_JOIN_S = 0.1
        mutex = threading.Lock()
        class Handler(logging.Handler):
            def emit(self, record):
                with mutex:
                    pass
        def lock_handler():
            mutex.acquire()
            loop_thread.shared_loop_thread().call_soon(lambda: logging.warning("An outage."))
        signal.alarm(30)
        logging.basicConfig(handlers=[Handler()])
        os.register_at_fork(before=lock_handler, after_in_parent=mutex.release, after_in_child=mutex.release)
        registry = Client()
        registry.on_change("order", lambda instances: time.sleep(60))
        for number in range(5):
            if os.fork() == 0:
                registry.kv.put(PREFIX + str(number), "")
                os._exit(0)
        wait_for(lambda: len(registry.kv.list(PREFIX)) == 5)
        print(sum(thread.name == "raftreg client" for thread in threading.enumerate()))
    """
    assert "1" == run(program)
