"""A program is registered from the time its port accepts connections until it exits."""

import asyncio
import math
import signal
import socket
import subprocess
import sys
import threading
import time

import pytest

from raftreg.client import AsyncClient, Client, Denied, Unavailable
from raftreg.client.serving import registration
from raftreg.client.serving.readiness import Readiness
from tests.client.conftest import Registrar
from tests.client.following import Pool, eventually, logged
from tests.client.listening import Program
from tests.client.test_hidden_data import Secured
from tests.dev_node import DevNode
from tests.e2e.cluster import wait_until


def free_port():
    """A port on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def test_port_probe_ends_although_a_forked_worker_inherits_its_socket(registry, monkeypatch):
    inherited = []
    open_connection = asyncio.open_connection

    async def open_and_inherit(*address):
        reader, writer = await open_connection(*address)
        inherited.append(writer.get_extra_info("socket").dup())
        return reader, writer

    monkeypatch.setattr(asyncio, "open_connection", open_and_inherit)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with registry.registered("probed", port=listener.getsockname()[1], drain=0):
            probe, _ = listener.accept()
        with probe, inherited[0]:
            probe.settimeout(5)
            assert b"" == probe.recv(1)


def test_port_probe_that_connects_to_itself_neither_registers_nor_blocks_the_port(registry, monkeypatch):
    """The kernel may choose the probed port as the probe's own, if it is in the range of ephemeral ports."""
    port = free_port()
    open_connection = asyncio.open_connection

    async def connect_to_itself(*address):
        monkeypatch.setattr(asyncio, "open_connection", open_connection)
        return await open_connection(*address, local_addr=address)

    monkeypatch.setattr(asyncio, "open_connection", connect_to_itself)
    with registry.registered("unbound", port=port, drain=0) as me:
        assert not me.registered
        with socket.create_server(("127.0.0.1", port)):
            wait_until("the registration", lambda: me.registered, 10)


def test_instance_is_registered_on_listen_and_deregistered_on_exit(registry):
    with Program() as program:
        context = registry.registered(
            "order", port=program.port, tags=["v2"], meta={"zone": "a"}, weight=3, drain=0.3
        )
        with context as me:
            wait_until("the registration", lambda: bool(registry.lookup("order")), 10)
            one = registry.pick("order")
            assert (f"order-127.0.0.1-{program.port}", program.port, 3) == (one.id, one.port, one.weight)
            assert (me.id, ("v2",), {"zone": "a"}) == (one.id, one.tags, one.meta)
            began = time.monotonic()
        assert time.monotonic() - began > 0.25
        wait_until("the deregistration", lambda: not registry.lookup("order").all, 10)


def test_registration_waits_until_the_port_listens(node, monkeypatch, caplog):
    """Frameworks run their startup hooks before they listen."""

    async def run():
        port = free_port()
        async with AsyncClient(node.address) as own, own.registered("late", port=port, drain=0):
            await asyncio.sleep(0.3)
            before = len((await own.lookup("late")).all)
            server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", port)
            async with server, asyncio.timeout(5):
                while not await own.lookup("late"):  # noqa: ASYNC110  # a lookup has no event
                    await asyncio.sleep(0.01)
        return before

    monkeypatch.setattr(registration, "_STARTUP_WAIT_S", 0.1)
    assert 0 == asyncio.run(run())
    assert 1 == caplog.text.count("late is not registered yet: nothing listens on its port")


def test_a_forgotten_instance_is_registered_again(registry, node):
    """At the next heartbeat."""
    with Program() as program, registry.registered("forgotten", port=program.port, ttl=0.6, drain=0) as me:
        wait_until("the registration", lambda: bool(registry.lookup("forgotten")), 10)
        node.put(f"/v1/agent/service/deregister/{me.id}")
        wait_until("the deregistration", lambda: not registry.lookup("forgotten"), 10)
        assert wait_until("the registration", lambda: bool(registry.lookup("forgotten")), 10)


async def test_a_restore_just_after_a_late_registration_is_noticed(monkeypatch):
    """A program registers late if its port opens late, or if it starts while the cluster is being rebuilt."""
    pauses = asyncio.Queue()

    async def pause(program):
        resumed = asyncio.Event()
        pauses.put_nowait(resumed)
        await resumed.wait()

    monkeypatch.setattr("raftreg.client.serving.restores._CHECK_S", 0.0)
    monkeypatch.setattr(registration.RegisteredProgram, "_pause", pause)
    with Registrar() as node, socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        node.register("shop", port, ID=f"shop-127.0.0.1-{port}", Tags=["v1"])
        backup = node.get("/v1/snapshot")
        async with AsyncClient(node.address) as own, own.registered("shop", port=port, tags="v2", drain=0):
            listener.listen()
            after_registration = await pauses.get()
            node._ask("PUT", "/v1/snapshot", backup)
            after_registration.set()
            after_heartbeat = await pauses.get()
            instance = await own.pick("shop")
            monkeypatch.undo()
            after_heartbeat.set()
    assert ("v2",) == instance.tags


def test_hung_program_fails_its_ttl_check(registry, node):
    """The heartbeat comes from its own event loop."""

    async def run(port):
        async with AsyncClient(node.address) as own, own.registered("hung", port=port, ttl=0.5, drain=0):
            async with asyncio.timeout(5):
                while not await own.lookup("hung"):  # noqa: ASYNC110  # a lookup has no event
                    await asyncio.sleep(0.01)
            # This blocks the event loop, as a hung program does.
            wait_until("the instance fails", lambda: not registry.lookup("hung"))
        return True

    with Program() as program:
        assert asyncio.run(run(program.port))


PROGRAM = """
import asyncio
from raftreg.client import AsyncClient

async def answer(reader, writer):
    writer.write(b"here")
    writer.close()

async def main():
    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with AsyncClient("{address}") as registry, registry.registered("told", port=port, drain={drain}):
        await server.serve_forever()

asyncio.run(main())
"""


def test_sigterm_deregisters_before_draining(registry, node):
    program = subprocess.Popen([sys.executable, "-c", PROGRAM.format(address=node.address, drain=0.5)])
    try:
        wait_until("the registration", lambda: bool(registry.lookup("told")), 20)
        port = registry.pick("told").port
        program.send_signal(signal.SIGTERM)
        wait_until("the deregistration", lambda: not registry.lookup("told").all, 10)
        with socket.create_connection(("127.0.0.1", port), 5) as connection:
            assert b"here" == connection.recv(10)
        assert -signal.SIGTERM == program.wait(10)
    finally:
        program.kill()


def test_repeated_signal_exits_immediately(registry, node):
    """A different signal does not: after Ctrl-C, parents send SIGTERM to their workers."""
    program = subprocess.Popen([sys.executable, "-c", PROGRAM.format(address=node.address, drain=30)])
    try:
        wait_until("the registration", lambda: bool(registry.lookup("told")), 20)
        program.send_signal(signal.SIGINT)
        wait_until("the deregistration", lambda: not registry.lookup("told").all, 10)
        program.send_signal(signal.SIGTERM)
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(0.2)
        program.send_signal(signal.SIGINT)
        assert program.wait(10) != 0
    finally:
        program.kill()


def test_a_program_runs_without_the_registry():
    """It is registered later; `required` raises instead."""
    address = f"127.0.0.1:{free_port()}"
    with Client(address, timeout=0.2) as registry:
        with registry.registered("alone", port=1, drain=5) as me:
            assert not me.registered
        with pytest.raises(Unavailable), registry.registered("alone", port=1, required=True):
            raise AssertionError("the body must not run")


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture
def secured():
    """A node at which no program may register yet."""
    with DevNode(acl="allow") as node:
        yield Secured(node)


@pytest.mark.parametrize("is_cached", [False, True])
def test_instance_is_in_lookups_when_the_block_begins(registry, port, is_cached):
    if is_cached:
        registry.lookup("immediate")
    with registry.registered("immediate", port=port, drain=0) as me:
        assert [me.id] == [instance.id for instance in registry.lookup("immediate")]


def test_a_port_that_is_a_string_gets_a_clear_error(registry):
    with (
        pytest.raises(TypeError, match="`port` must be an integer, not '80'"),
        registry.registered("a", port="80"),
    ):
        raise AssertionError("it must not be registered")


def test_a_string_is_one_tag(registry, port):
    with registry.registered("tagged", port=port, tags="v2", drain=0):
        assert ("v2",) == registry.pick("tagged").tags


def test_signal_handler_is_restored_after_the_block(registry, port):
    before = signal.getsignal(signal.SIGTERM)
    with registry.registered("restored", port=port, drain=0):
        assert before != signal.getsignal(signal.SIGTERM)
    assert before == signal.getsignal(signal.SIGTERM)


@pytest.mark.parametrize("listens", [True, False])
def test_required_registration_raises_if_it_is_denied(secured, port, listens):
    with secured.client() as registry:
        with pytest.raises(Denied), registry.registered("db", port=port if listens else 1, required=True):
            raise AssertionError("the body must not run")
        assert () == registry.health().watches


def test_required_registration_may_listen_later(registry):
    with registry.registered("later", port=1, required=True) as me:
        assert not me.registered


def test_lost_permission_is_reported_once_and_so_is_the_recovery(secured, port, caplog):
    caplog.set_level("INFO", "raftreg.client")
    may_register = 'service "db" { policy = "write" }'
    secured.allow(may_register)
    with secured.client() as registry, registry.registered("db", port=port, ttl=1.5, drain=0):
        secured.allow('key "a" { policy = "read" }')
        eventually(lambda: not registry.health().ok)
        secured.allow(may_register)
        eventually(lambda: logged(caplog, "INFO", "The registration of db has recovered."))
        assert registry.health().ok
    (warning,) = logged(caplog, "WARNING")
    assert "valid token" in warning


def test_config_rejects_a_registration_in_place_of_its_id(node):
    with (
        Client(node.address) as registry,
        registry.registered("mistaken", port=1, drain=0) as me,
        pytest.raises(TypeError, match=r"`instance` must be .*`me.id`"),
    ):
        registry.config("mistaken/", Pool, instance=me)


def test_ready_decides_the_status(registry, port, caplog):
    released = threading.Event()
    behaviours = [lambda: False]

    def why():
        return registry.lookup("readiness").all[0].why

    with registry.registered("readiness", port=port, ttl=3, drain=0, ready=lambda: behaviours[-1]()):
        assert "critical" == registry.lookup("readiness").all[0].status
        behaviours.append(lambda: registry.kv.get("no such key") is None)  # It may use the client.
        eventually(lambda: registry.lookup("readiness"))
        behaviours.append(lambda: 1 / 0)
        eventually(lambda: "raised ZeroDivisionError" in why())
        behaviours.append(lambda: True)
        eventually(lambda: registry.lookup("readiness"))
        behaviours.append(released.wait)
        eventually(lambda: "did not return" in why())
        released.set()
        eventually(lambda: registry.lookup("readiness"))
    assert 1 == len(logged(caplog, "WARNING", "ZeroDivisionError"))
    assert 1 == len(logged(caplog, "WARNING", "is not ready"))


class GreenletTimeout(BaseException):
    """Like `gevent.Timeout`, this is not an `Exception`."""


@pytest.mark.parametrize("error", [asyncio.CancelledError, StopIteration, SystemExit, GreenletTimeout])
async def test_ready_recovers_from_an_exception_that_is_special_to_asyncio(error):
    def ready():
        if errors:
            raise errors.pop()
        return True

    errors = [error]
    readiness = Readiness("web", ready, timeout_s=10)
    await readiness.update()
    assert "raised" in readiness.problem
    await readiness.update()
    assert "passing" == readiness.status


async def test_a_failed_task_group_in_ready_does_not_cancel_the_heartbeats():
    async def ping():
        raise ConnectionError

    async def ready():
        async with asyncio.TaskGroup() as group:
            group.create_task(ping())

    readiness = Readiness("web", ready, timeout_s=10)
    await readiness.update()
    assert "critical" == readiness.status
    assert 0 == asyncio.current_task().cancelling()


async def test_ready_is_called_again_if_one_call_never_returns():
    def ready():
        calls.append(True)
        return len(calls) > 1 or released.wait()

    calls = []
    released = threading.Event()
    readiness = Readiness("web", ready, timeout_s=0.1)
    try:
        await readiness.update()
        assert "critical" == readiness.status
        async with asyncio.timeout(20):
            while readiness.problem:
                await asyncio.sleep(0.05)
                await readiness.update()
    finally:
        released.set()


async def test_ready_is_called_again_if_the_cleanup_of_a_cancelled_call_hangs():
    async def ready():
        calls.append(True)
        if len(calls) == 1:
            try:
                await released.wait()
            finally:
                await released.wait()
        return True

    calls = []
    released = asyncio.Event()
    readiness = Readiness("web", ready, timeout_s=0.1)
    async with asyncio.timeout(20):
        await readiness.update()
        assert "did not return" in readiness.problem
        while readiness.problem:
            await asyncio.sleep(0.05)
            await readiness.update()
    released.set()


async def test_ready_does_not_run_on_the_event_loop_if_no_thread_can_start(monkeypatch):
    def refuse(function, name):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr("raftreg.client.process.threads.application_threads.start", refuse)
    readiness = Readiness("web", lambda: True, timeout_s=10)
    await readiness.update()
    assert "raised RuntimeError" in readiness.problem


async def test_calls_of_ready_that_all_hang_become_rare():
    def ready():
        calls.append(True)
        released.wait()

    calls = []
    released = threading.Event()
    readiness = Readiness("web", ready, timeout_s=0.01)
    began = time.monotonic()
    for _ in range(60):
        await readiness.update()
        await asyncio.sleep(0.01)
    released.set()
    first_pause_s = 0.03
    assert len(calls) <= 1 + math.log2(1 + (time.monotonic() - began) / first_pause_s)


async def test_a_late_result_of_ready_does_not_count():
    released = threading.Event()
    readiness = Readiness("web", released.wait, timeout_s=0.2)
    await readiness.update()
    asyncio.get_running_loop().call_soon(released.set)
    await readiness.update()
    assert "critical" == readiness.status


async def test_ready_may_be_asynchronous_only_for_the_async_client(node, registry, port):
    async def ready():
        return False

    async with AsyncClient(node.address) as own, own.registered("awaited", port=port, drain=0, ready=ready):
        assert "critical" == (await own.lookup("awaited")).all[0].status
    with pytest.raises(TypeError, match="`ready`"), registry.registered("awaited", port=port, ready=ready):
        raise AssertionError("the body must not run")


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    ("host", "address", "warnings"),
    [("127.0.0.1", "192.0.2.1", 1), ("0.0.0.0", "192.0.2.1", 0), ("127.0.0.1", "localhost", 0)],
)
def test_a_port_that_listens_only_on_loopback_causes_a_warning(registry, caplog, host, address, warnings):
    with (
        socket.create_server((host, 0)) as listener,
        registry.registered("loopback", port=listener.getsockname()[1], address=address, drain=0) as me,
    ):
        assert me.registered
    eventually(lambda: len(logged(caplog, "WARNING", "only on loopback")) == warnings)
