"""The application's log handlers may raise, block, and read settings."""

import asyncio
import logging
import threading

import pytest

from raftreg.client import AsyncClient, Client, LockLost
from raftreg.client.process import log_delivery
from raftreg.client.process.loop_thread import shared_loop_thread
from tests.client.following import eventually, logged

pytestmark = pytest.mark.newest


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


async def test_a_record_factory_that_raises_does_not_hide_the_loss_of_a_lock(node, monkeypatch, caplog):
    def factory(name, *arguments):
        if name == "raftreg.client":
            raise RuntimeError("Working outside of request context.")
        return logging.LogRecord(name, *arguments)

    async def work(registry):
        async with registry.lock("lock/broken-factory") as lock:
            await registry.kv.delete(lock.key)
            await asyncio.sleep(10)

    monkeypatch.setattr(logging, "_logRecordFactory", factory)
    async with AsyncClient(node.address) as registry:
        with pytest.raises(LockLost):
            await work(registry)
    assert logged(caplog, "ERROR", "is lost")


class BlockedHandler(logging.Handler):
    def __init__(self):
        super().__init__()
        self.messages = []
        self.unblocked = threading.Event()

    def emit(self, record):
        self.unblocked.wait(30)
        self.messages.append(record.getMessage())


@pytest.fixture
def blocked_handler(monkeypatch):
    handler = BlockedHandler()
    monkeypatch.setattr(log_delivery.log, "handlers", [handler])
    yield handler
    handler.unblocked.set()


async def log_numbers(count):
    for number in range(count):
        log_delivery.log.warning("%d", number)


def test_a_handler_that_blocks_does_not_stop_the_background_loop(node, blocked_handler):
    with Client(node.address) as registry:
        shared_loop_thread().run(log_numbers(3))
        registry.kv.put("blocked-handler", "")
    assert [] == blocked_handler.messages
    blocked_handler.unblocked.set()
    eventually(lambda: blocked_handler.messages == ["0", "1", "2"])


def test_the_loop_does_not_wait_for_a_debug_message(monkeypatch, blocked_handler, caplog):
    async def log_details():
        log_delivery.log.debug("details")

    monkeypatch.setattr(log_delivery, "_WAIT_S", 60)
    caplog.set_level(logging.DEBUG, "raftreg.client")
    shared_loop_thread().run(log_details())
    assert [] == blocked_handler.messages


def test_messages_continue_after_a_handler_raises_a_base_exception(monkeypatch):
    class Handler(logging.Handler):
        def emit(self, record):
            messages.append(record.getMessage())
            raise BaseException  # as `gevent.Timeout` is

    messages = []
    monkeypatch.setattr(log_delivery.log, "handlers", [Handler()])
    shared_loop_thread().run(log_numbers(2))
    eventually(lambda: "1" in messages)
    assert ["0", "1"] == messages[-2:]


def test_a_full_backlog_drops_the_oldest_messages_and_says_so(monkeypatch, blocked_handler):
    monkeypatch.setattr(log_delivery, "_BACKLOG_MAX", 2)
    shared_loop_thread().run(log_numbers(10))
    blocked_handler.unblocked.set()
    eventually(lambda: blocked_handler.messages[-2:] == ["8", "9"])
    assert "has dropped" in blocked_handler.messages[-3]


def test_a_slow_handler_gets_the_last_message_before_the_program_exits(run):
    program = """
        import logging
        from raftreg.client.process.loop_thread import shared_loop_thread
        class Handler(logging.Handler):
            def emit(self, record):
                time.sleep(0.2)
                print(record.getMessage())
        async def log():
            logging.getLogger("raftreg.client").warning("first")
            logging.getLogger("raftreg.client").warning("last")
        logging.basicConfig(handlers=[Handler()])
        shared_loop_thread().run(log())
    """
    assert ["first", "last"] == run(program).split()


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
        child = os.fork()
        if child == 0:
            signal.alarm(30)
            logging.info("The worker has started.")
            wait_for(lambda: settings.value.size == 2)
            os._exit(0)
        registry.kv.put(KEY, "2")
        # gevent may have reaped the child already, and keeps its status only for waitpid.
        print(os.waitpid(child, 0)[1])
    """
    assert "0" == run(program, first=first)


def test_forks_succeed_while_another_fork_hook_holds_the_lock_that_the_loop_waits_for(run):
    program = """
        import logging
        import raftreg.client.process.loop_thread as loop_thread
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
