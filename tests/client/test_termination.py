"""A registered program that SIGTERM ends releases its locks, and nobody gets them while it still runs."""

import signal

import pytest

from raftreg.client import Busy
from tests.client.following import eventually

pytestmark = pytest.mark.newest

SETUP = """
server = socket.create_server(("127.0.0.1", 0))
INSTANCE = dict(service="terminated", port=server.getsockname()[1], drain=0)

def work():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(60)

def lead():
    with Client().lock(LOCK, ttl=600):
        work()
"""
PROGRAMS = {
    "main thread": """
with Client().registered(**INSTANCE):
    lead()
""",
    "other thread": """
with Client().registered(**INSTANCE):
    threading.Thread(target=lead).start()
    time.sleep(60)
""",
    "asyncio": """
async def main():
    async with AsyncClient() as registry, registry.lock(LOCK, ttl=600), registry.registered(**INSTANCE):
        await asyncio.to_thread(work)
asyncio.run(main())
""",
}


@pytest.mark.parametrize("holder", PROGRAMS)
def test_sigterm_releases_the_lock_and_keeps_its_data(run, registry, holder):
    key = f"terminated/{holder}"
    registry.kv.put(key, "data", flags=7)
    run(SETUP + PROGRAMS[holder], first=f"LOCK = {key!r}", exit_code=-signal.SIGTERM)
    with registry.lock(key, wait=30):
        entry = registry.kv.get(key)
    assert ("data", 7) == (entry.text, entry.flags)


def test_a_lock_delay_keeps_the_next_holder_out(run, registry):
    longer_delay = "\nfrom raftreg.client.locking import termination\ntermination._LOCK_DELAY_S = 60"
    run(SETUP + PROGRAMS["other thread"], first='LOCK = "delayed"' + longer_delay, exit_code=-signal.SIGTERM)
    eventually(lambda: registry.kv.get("delayed").session is None)
    with pytest.raises(Busy), registry.lock("delayed", wait=0):
        pass


def test_a_program_that_survives_the_signal_keeps_its_lock(run):
    program = """
handled = []
signal.signal(signal.SIGTERM, lambda *_: handled.append(True))
with Client() as registry, registry.registered(**INSTANCE), registry.lock(KEY) as lock:
    os.kill(os.getpid(), signal.SIGTERM)
    wait_for(lambda: handled)
    print(registry.kv.get(KEY).session == lock.session)
"""
    assert "True" == run(SETUP + program)


def test_a_thread_that_notices_the_release_logs_no_loss(run):
    program = """
import logging
from raftreg.client import LockLost
from raftreg.client.process.shutdown import stopping
logging.basicConfig(stream=sys.stdout, format="%(name)s: %(message)s")
try:
    with Client().lock(KEY) as lock:
        stopping.before_termination()
        wait_for(lambda: not lock.held)
except LockLost:
    print("stopped")
"""
    printed = run(program)
    assert "stopped" in printed
    assert "is lost" not in printed


def test_uvicorn_releases_the_lock_of_a_task_that_the_lifespan_only_cancels(run, registry):
    program = """
import contextlib, fastapi, uvicorn
from raftreg.client import plugins
registry = AsyncClient()

@registry.leader("cancelled", ttl=600)
async def schedule():
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(60)

async def start_when_serving():
    while not web.started:
        await asyncio.sleep(0.01)
    await schedule()

@contextlib.asynccontextmanager
async def lifespan(app):
    async with registry:
        task = asyncio.create_task(start_when_serving())
        yield
        task.cancel()

app = fastapi.FastAPI(lifespan=plugins.starlette.registered(**INSTANCE, inner=lifespan, registry=registry))
web = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
web.run([server])
"""
    run(SETUP + program, exit_code=-signal.SIGTERM)
    assert registry.kv.get("cancelled") is None
