"""Changing the transport's dial targets, on real loopback sockets."""

import asyncio
from dataclasses import replace

import pytest

from raftreg.consensus.network.connection import DialTarget
from tests.asynchronous import until
from tests.consensus.loops import on_loop
from tests.consensus.transport_nodes import Wire, addresses, free_address, running

pytestmark = pytest.mark.real_time


@on_loop
async def test_transport_dials_only_its_current_targets() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", {}, listen=known["n1"]), Wire("n2", {}, listen=known["n2"])
    async with running(n1):
        async with running(n2):
            n1.transport.aim([DialTarget("n2", free_address())])
            await asyncio.sleep(0.1)
            assert not n1.transport.connected()
            n1.transport.aim([DialTarget("n2", known["n2"])])
            await n1.until_connected(n2)
            n1.transport.aim([])
            assert {n2.id} == n1.transport.connected()
        await until(lambda: not n1.transport.connected())
        again = Wire("n2", {}, listen=known["n2"])
        async with running(again):
            await asyncio.sleep(0.2)
            assert not n1.transport.connected()


@on_loop
async def test_unnamed_address_is_dialed_and_any_peer_accepted() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", {}, listen=known["n1"]), Wire("n2", {}, listen=known["n2"])
    async with running(n1, n2):
        n2.transport.aim([DialTarget("", known["n1"])])
        await n2.until_connected(n1)
        n2.transport.aim([])
        await n1.until_connected(n2)
        assert n2.transport.send(n1.id, ["still there"])
        await until(lambda: bool(n1.messages))


@on_loop
async def test_pending_node_with_a_members_name_does_not_stop_dialing_it() -> None:
    known = addresses("n1", "n2")
    n1 = Wire("n1", {}, listen=known["n1"])
    fresh = Wire("n2", {}, incarnation="second")
    n2 = Wire("n2", {}, listen=known["n2"])
    async with running(n1, fresh):
        fresh.transport.aim([DialTarget("n1", known["n1"])])
        await n1.until_connected(fresh)
        n1.transport.aim([DialTarget("n2", known["n2"], n2.id)])
        async with running(n2):
            await n1.until_connected(n2, fresh)
            assert {n2.id, fresh.id} == n1.transport.connected()


@pytest.mark.parametrize(
    ("said", "shown"), [(":8300", "127.0.0.1:8300"), ("h:1", "h:1"), (":x", ":x"), ("", "")]
)
@on_loop
async def test_peer_without_an_advertised_host_gets_its_source_address(said: str, shown: str) -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    n2.hello = replace(n2.hello, advertise={"raft": said})
    told: list[str] = []
    connected = n1.connected
    n1.connected = lambda hello: (told.append(hello.advertise["raft"]), connected(hello))[1]  # type: ignore[method-assign,func-returns-value]
    async with running(n1, n2):
        await n1.until_connected(n2)
    assert [shown] == told
