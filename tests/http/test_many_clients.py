"""Many simultaneous clients."""

import asyncio
import re
import socket
from contextlib import ExitStack

import pytest
import uvloop

from raftreg.runtime.event_loop import REQUESTS, Wake
from tests.asynchronous import until
from tests.http.test_bypass import EVERYTHING, HOST, USUAL, Wire, known, listening, said, turns

pytestmark = pytest.mark.real_time


async def test_burst_of_clients_is_served_over_several_loop_iterations(monkeypatch) -> None:
    """Otherwise heartbeats and writes would wait for all of them."""
    # Only the count limits an iteration here, however slow the machine is.
    monkeypatch.setattr("raftreg.runtime.request_queues.stopwatch", lambda: 0.0)
    listener = await listening(EVERYTHING)
    wires = [await known(listener, USUAL[0]) for _ in range(REQUESTS * 2 + 1)]
    await turns()
    before = [len(wire.answers) for wire in wires]
    for wire in wires:
        wire.say(said(b"GET", b"/first", HOST))
        wire.say(said(b"GET", b"/second", HOST))
    answered = sum(len(wire.answers) > size for wire, size in zip(wires, before, strict=True))
    assert REQUESTS // 2 == answered
    await turns()
    for wire, size in zip(wires, before, strict=True):
        assert [b"first", b"second"] == re.findall(rb"'/(first|second)'", wire.answers[size:])
    await listener.stop(1.0)


def test_waiting_connections_are_accepted_together() -> None:
    """uvloop alone accepts one per event loop iteration, so 32 would need 32 of them."""

    async def main() -> None:
        listener = await listening(EVERYTHING)
        with ExitStack() as stack:
            for _ in range(32):
                stack.enter_context(socket.create_connection(("127.0.0.1", listener.port)))
            for _ in range(16):
                await asyncio.sleep(0)
            assert 32 == len(listener._http_connections.open)
        await listener.stop(1.0)

    uvloop.run(main())


async def test_clients_that_disconnect_together_are_closed_over_several_loop_iterations() -> None:
    """Otherwise a few thousand of them would cause an election."""
    listener = await listening(EVERYTHING)
    wires = [Wire(listener.connect()) for _ in range(600)]
    assert all(wire._protocol.eof_received() for wire in wires)
    assert not any(wire.closed for wire in wires[300:])
    await until(lambda: all(wire.closed for wire in wires))
    await listener.stop(1.0)


@pytest.mark.parametrize("eager", [EVERYTHING, ()], ids=["fast path", "aiohttp"])
async def test_requests_of_reset_connections_are_cancelled_over_several_loop_iterations(eager) -> None:
    running = set()

    async def handle(request):
        running.add(request.path)
        try:
            await Wake()
        finally:
            running.remove(request.path)

    listener = await listening(eager, handle)
    wires = [Wire(listener.connect()) for _ in range(900)]
    for number, wire in enumerate(wires):
        wire.say(said(b"GET", b"/%d?index=1" % number, HOST))
    await until(lambda: len(running) == len(wires))
    for wire in wires:
        wire.hang_up()
    await asyncio.sleep(0)
    assert running
    await until(lambda: not running)
    await listener.stop(1.0)
