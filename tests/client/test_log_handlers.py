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
