"""Large messages do not block the event loop."""

import asyncio

import pytest

from raftreg.consensus.network import connection, connections
from tests.asynchronous import until
from tests.consensus.loops import on_loop
from tests.consensus.transport_nodes import Wire, addresses, running

pytestmark = pytest.mark.real_time


@on_loop
async def test_sending_large_messages_yields_to_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "LARGE_BYTES", 1 << 16)
    monkeypatch.setattr(connections, "LARGE_BYTES", 1 << 16)
    known = addresses("n1", "n2", "n3")
    n1, n2, n3 = (Wire(name, known) for name in known)
    sent = [["large", b"x" * (4 << 20)], ["small"], ["large", b"y" * (1 << 20)]]
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    async with running(n1, n2, n3):
        await n1.until_connected(n2, n3)
        counting = asyncio.create_task(count())
        for message in sent:
            assert n1.transport.send(n2.id, message)
            assert n1.transport.send(n3.id, message)
        for peer in (n2, n3):
            await until(lambda peer=peer: len(peer.messages) == len(sent))
            assert [(n1.id, message) for message in sent] == peer.messages
        counting.cancel()
    assert turns > 20


@on_loop
async def test_receiving_many_messages_yields_to_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_DELIVERY_S", 0.0)
    known = addresses("n1", "n2")
    n1, n2 = (Wire(name, known) for name in known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        for number in range(300):
            assert n1.transport.send(n2.id, ["small", number])
        seen = []
        while len(n2.messages) < 300:
            await asyncio.sleep(0)
            seen.append(len(n2.messages))
        assert [(n1.id, ["small", number]) for number in range(300)] == n2.messages
    assert len(set(seen)) > 100
