"""A program is registered from the time its port accepts connections until it exits."""

import asyncio
import signal
import socket
import subprocess
import sys
import time

import pytest

from raftreg.client import AsyncClient, Client, Unavailable, registration
from tests.client.listening import Program
from tests.e2e.cluster import wait_until


@pytest.fixture
def registry(node):
    with Client(node.address) as client:
        yield client


def free_port():
    """A port on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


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


def test_hung_program_fails_its_ttl_check(registry, node):
    """The heartbeat comes from its own event loop."""

    async def run(port):
        async with AsyncClient(node.address) as own, own.registered("hung", port=port, ttl=0.5, drain=0):
            async with asyncio.timeout(5):
                while not await own.lookup("hung"):  # noqa: ASYNC110  # a lookup has no event
                    await asyncio.sleep(0.01)
            end = time.monotonic() + 5
            while registry.lookup("hung"):
                assert time.monotonic() < end
                time.sleep(0.01)  # noqa: ASYNC251  # the program hangs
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
