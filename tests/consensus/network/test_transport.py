"""The peer transport on real loopback sockets."""

import asyncio
import logging
import pickle
import struct

import pytest

from raftreg.consensus.cluster.bootstrap import FORGETFUL
from raftreg.consensus.network import connection, connections, dialer
from raftreg.consensus.network.connection import DialTarget
from raftreg.consensus.network.frames import encode_frame
from raftreg.errors import StartRefused
from tests.asynchronous import until
from tests.consensus.loops import on_loop
from tests.consensus.transport_nodes import Stranger, Wire, addresses, free_address, running

pytestmark = pytest.mark.real_time


@on_loop
async def test_messages_go_both_ways_in_order() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known, key=b"key"), Wire("n2", known, key=b"key")
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n2.until_connected(n1)
        for number in range(100):
            assert n1.transport.send(n2.id, ["number", number, b"\x00" * number])
        assert n2.transport.send(n1.id, ["large", b"x" * (1 << 20)])
        await until(lambda: len(n2.messages) == 100)
        await until(lambda: bool(n1.messages))
        assert [(n1.id, ["number", number, b"\x00" * number]) for number in range(100)] == n2.messages
        assert [(n2.id, ["large", b"x" * (1 << 20)])] == n1.messages
        # Frames of one loop iteration are coalesced into one write.
        assert n2.turns < 20
    assert [("connected", n2.id)] == n1.events


@on_loop
async def test_five_nodes_form_a_full_mesh() -> None:
    known = addresses("n1", "n2", "n3", "n4", "n5")
    wires = [Wire(name, known) for name in ("n4", "n1", "n5", "n3", "n2")]
    async with running(*wires):
        for wire in wires:
            await wire.until_connected(*(other for other in wires if other is not wire))
            assert len(wires) - 1 == len(wire.transport.connected())


@on_loop
async def test_host_names_are_resolved() -> None:
    known = addresses("n1", "n2")
    by_name = {name: ("localhost", port) for name, (_, port) in known.items()}
    n1, n2 = Wire("n1", by_name, listen=known["n1"]), Wire("n2", by_name, listen=known["n2"])
    async with running(n1, n2):
        await n1.until_connected(n2)
        assert {n2.id} == n1.transport.connected()


@pytest.mark.parametrize("deaf", ["n1", "n2"])
@on_loop
async def test_nodes_connect_if_only_one_can_reach_the_other(deaf: str) -> None:
    known = addresses("n1", "n2")
    wrong = {**known, ("n2" if deaf == "n1" else "n1"): free_address()}
    n1 = Wire("n1", wrong if deaf == "n1" else known, listen=known["n1"])
    n2 = Wire("n2", wrong if deaf == "n2" else known, listen=known["n2"])
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n2.until_connected(n1)
        assert n1.transport.send(n2.id, ["there"])
        assert n2.transport.send(n1.id, ["and back"])


@on_loop
async def test_a_node_dials_at_once_when_it_starts() -> None:
    asked: list[dialer.DialTarget] = []

    class Switchboard:
        def is_up(self, target: dialer.DialTarget) -> bool:
            return False

        async def goes_plain(self, target: dialer.DialTarget) -> bool:
            asked.append(target)
            return await asyncio.get_running_loop().create_future()

    target = dialer.DialTarget("n2", ("127.0.0.1", 1))
    dialing = asyncio.create_task(dialer.Dialer(Switchboard(), target, None, lesser=True).run())
    for _ in range(20):
        await asyncio.sleep(0)
    dialing.cancel()
    assert [target] == asked


@pytest.mark.slow
@on_loop
async def test_simultaneous_dials_leave_one_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "LESSER_WAITS_AT_START_S", 0.0)

    async def one_pair() -> None:
        known = addresses("n1", "n2")
        n1, n2 = Wire("n1", known), Wire("n2", known)
        async with running(n1, n2):
            await n1.until_connected(n2)
            await n2.until_connected(n1)
            await n1.until_silence_breaks(n2.id)
            await n2.until_silence_breaks(n1.id)
            numbers = {wire.transport._exchange.live[other.id].number for wire, other in ((n1, n2), (n2, n1))}
            assert 1 == len(numbers)
            assert 1 == len(n1.transport._exchange.connections)
            assert 1 == len(n2.transport._exchange.connections)

    await asyncio.gather(*(one_pair() for _ in range(20)))


@on_loop
async def test_restarted_peer_is_a_new_connection() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1):
        async with running(n2):
            await n1.until_connected(n2)
        await until(lambda: not n1.transport.connected())
        again = Wire("n2", known)
        async with running(again):
            await n1.until_connected(again)
        await until(lambda: not n1.transport.connected())
    assert [("connected", n2.id), ("closed", n2.id)] * 2 == n1.events


@on_loop
async def test_second_process_with_the_same_member_id_is_rejected() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    copy = Wire("n2", known, listen=free_address())
    async with running(n1, n2):
        await n1.until_connected(n2)
        async with running(copy):
            await until(lambda: bool(copy.told))
        name, text = copy.told[0]
        assert "n1" == name
        assert f"{n2.id} is connected already" in text
        assert "copies of one data directory" in text
        assert n1.transport.send(n2.id, ["still there"])
        await until(lambda: bool(n2.messages))
    assert [("connected", n2.id)] == n1.events


@on_loop
async def test_duplicate_process_is_told_to_exit_if_the_original_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "RIVALRY_S", 0.2)
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    copy = Wire("n2", known, listen=free_address())
    async with running(n1, n2):
        await n1.until_connected(n2)
        async with running(copy):
            await until(lambda: any(text.startswith(FORGETFUL) for _, text in copy.told))
    assert not copy.told[0][1].startswith(FORGETFUL)
    assert [("connected", n2.id)] == n1.events


@on_loop
async def test_transport_accepts_a_new_incarnation_of_a_name() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    fresh = Wire("n2", known, incarnation="second", listen=free_address())
    async with running(n1, n2, fresh):
        await n1.until_connected(n2, fresh)
        assert {"n2.n2-first", "n2.second"} == n1.transport.connected()


@pytest.mark.parametrize("refuser", ["n1", "n2"])
@on_loop
async def test_rejection_is_logged_once_on_both_sides(
    refuser: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dialer, "LESSER_WAITS_AT_START_S", 60.0)  # the other way
    known = addresses("n1", "n2")
    wires = {name: Wire(name, known, key=b"key") for name in known}
    refused = "n2" if refuser == "n1" else "n1"
    wires[refuser].refusals[refused] = "not in my cluster"
    with caplog.at_level(logging.WARNING):
        async with running(*wires.values()):
            await until(lambda: len(wires[refused].told) >= 3)
    assert {(refuser, "not in my cluster")} == set(wires[refused].told)
    assert 1 == sum(
        f"refused {refused} (" in line and line.endswith(": not in my cluster") for line in caplog.messages
    )
    assert 1 == sum(
        f"{refuser} (" in line and "rejected this node: not in my" in line for line in caplog.messages
    )
    assert not wires[refuser].transport.connected()


@pytest.mark.parametrize(
    ("dialer_key", "acceptor_key", "text"),
    [
        (b"one", b"two", "the cluster keys of the two nodes differ"),
        (b"", b"two", "this node has a cluster key and n2 has none"),
        (b"one", b"", "this node has no cluster key and n2 has one"),
    ],
)
@on_loop
async def test_nodes_with_different_keys_do_not_connect(
    dialer_key: bytes, acceptor_key: bytes, text: str
) -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known, key=acceptor_key), Wire("n2", known, key=dialer_key)
    async with running(n1, n2):
        await until(lambda: bool(n2.told))
        assert ("n1", f"unproved: {text}") == n2.told[0]
        assert not n1.transport.connected() | n2.transport.connected()


@on_loop
async def test_peer_with_an_unexpected_name_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1", "n2")
    crossed = {**known, "n3": known["n1"]}
    n1, n4 = Wire("n1", known), Wire("n4", crossed)
    async with running(n1, n4):
        await until(lambda: any("was dialed as n3, but n1 responded" in text for _, text in n1.told))
    host, port = known["n1"]
    assert any(
        f"{host}:{port} was dialed as n3, but n1 responded: check --peers" in line for line in caplog.messages
    )


@on_loop
async def test_node_reports_dialing_itself(caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1")
    n1 = Wire("n1", {**known, "n0": known["n1"]})
    async with running(n1):
        await until(lambda: bool(n1.told))
    assert any("leads back to n1 itself" in line for line in caplog.messages)


@on_loop
async def test_node_names_are_case_insensitive(caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1", "n2")
    n1 = Wire("n1", {"n1": known["n1"], "N2": known["n2"]})
    n2 = Wire("n2", known)
    other = Wire("N1", {}, listen=free_address())
    other.transport.aim([DialTarget("", known["n1"])])
    async with running(n1, n2, other):
        await n1.until_connected(n2)
        await until(lambda: bool(other.told))
        assert {n2.id} == n1.transport.connected()
    assert "another process calls itself n1 too: names must differ, and not only in case" in other.told[0][1]


GARBAGE = {
    "random": bytes(range(7, 250)) * 40,
    "huge": struct.pack(">I", 1 << 31) + b"x",
    "empty-frame": b"\0\0\0\0",
    "http": b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n",
    "pickle": pickle.dumps({"__reduce__": print}, protocol=0),
    "pickle-frame": struct.pack(">I", 9) + pickle.dumps([1]),
    "not-a-hello": encode_frame(["append", 1, 2, 3]),
    "use-at-once": encode_frame(["use", 99]),
    "bad-refusal": encode_frame(["refused", 1, 2]),
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE.keys())
@on_loop
async def test_garbage_only_closes_its_connection(garbage: bytes, caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        for _ in range(3):
            stranger = await Stranger.to(known["n1"])
            stranger.writer.write(garbage)
            assert b"" == await stranger.rest()
            await stranger.close()
        assert n2.transport.send(n1.id, ["hello"])
        await until(lambda: bool(n1.messages))
    assert [("connected", n2.id)] == n1.events
    assert [] == n1.told
    assert 1 == sum("which is not a raftreg node" in line for line in caplog.messages)


@on_loop
async def test_garbage_on_a_live_connection_causes_a_reconnect() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n2.until_connected(n1)
        n2.transport._exchange.live[n1.id]._write_now(struct.pack(">I", 1 << 30))
        await until(lambda: len(n1.events) >= 3)
    assert [("connected", n2.id), ("dropped", n2.id), ("connected", n2.id)] == n1.events[:3]


@on_loop
async def test_slow_handshake_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HANDSHAKE_TIMEOUT_S", 0.2)
    known = addresses("n1")
    async with running(Wire("n1", known)):
        stranger = await Stranger.to(known["n1"])
        stranger.writer.write(b"\0\0")
        assert b"" == await stranger.rest()
        await stranger.close()


@on_loop
async def test_idle_unauthenticated_connections_do_not_lock_out_a_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "PENDING_HANDSHAKES_MAX", 3)
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1):
        strangers = [await Stranger.to(known["n1"]) for _ in range(8)]
        assert b"" == await strangers[0].rest()
        async with running(n2):
            await n1.until_connected(n2)
        assert len(n1.transport._exchange.connections) <= 3 + 1
        for stranger in strangers:
            await stranger.close()


@on_loop
async def test_silent_peer_is_disconnected() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n2.until_connected(n1)
        n2.transport._exchange.sweep = lambda: None  # type: ignore[method-assign]  # It says nothing any more.
        n1.clock.ahead_s += 60.0
        n1.transport._exchange.sweep()
        assert {n2.id} == n1.transport.connected()
        n1.clock.ahead_s += 0.2
        n1.transport._exchange.sweep()
        assert ("dropped", n2.id) == n1.events[1]
        heard = n1.transport.last_heard(n2.id)
        assert heard is not None
        assert n1.clock.now() - heard > 2.0


@on_loop
async def test_idle_connection_is_kept_alive() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    assert n1.transport.last_heard(n2.id) is None
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n1.until_silence_breaks(n2.id)
        await n1.until_silence_breaks(n2.id)
        assert [] == n1.messages


@on_loop
async def test_replaced_connection_delivers_nothing() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        old = n1.transport._exchange.live[n2.id]
        n1.transport.reset(n2.id)
        old.data_received(encode_frame(["late"]))
        assert set() == n1.transport.connected()
        assert not n1.transport.send(n2.id, ["nobody there"])
        await n1.until_connected(n2)
        assert old is not n1.transport._exchange.live[n2.id]
    assert [] == n1.messages


@on_loop
async def test_send_buffer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "SEND_LIMIT_BYTES", 10_000)
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n1, n2):
        await n1.until_connected(n2)
        await n2.until_connected(n1)
        sent = 0
        while n1.transport.send(n2.id, [b"x" * 1000]):
            sent += 1
        assert 10 == sent
        assert not n1.transport.has_room(n2.id)
        await until(lambda: n1.transport.has_room(n2.id))
        await until(lambda: len(n2.messages) == sent)


@on_loop
async def test_stop_flushes_pending_messages() -> None:
    known = addresses("n1", "n2")
    n1, n2 = Wire("n1", known), Wire("n2", known)
    async with running(n2):
        async with running(n1):
            await n1.until_connected(n2)
            await n2.until_connected(n1)
            n1.transport.send(n2.id, ["take over"])
        await until(lambda: bool(n2.messages))
    assert [(n1.id, ["take over"])] == n2.messages


@on_loop
async def test_port_in_use_gives_a_one_line_error() -> None:
    known = addresses("n1")
    host, port = known["n1"]
    async with running(Wire("n1", known)):
        with pytest.raises(StartRefused, match=f"cannot listen on {host}:{port} .* Address already in use"):
            await Wire("n1", known).transport.start()


@on_loop
async def test_dead_address_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1", "n2", "n3")
    n3 = Wire("n3", known)
    attempts = 0
    original = n3.transport.dial_failed

    def counted(target: DialTarget, text: str) -> None:
        nonlocal attempts
        attempts += 1
        original(target, text)

    n3.transport.dial_failed = counted  # type: ignore[method-assign]
    async with running(n3):
        await until(lambda: attempts >= 6)
    assert 2 == len(caplog.messages)
    host, port = known["n1"]
    assert f"cannot reach n1 at {host}:{port}: Connection refused; retrying" in caplog.messages


@on_loop
async def test_truncated_hello_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    known = addresses("n1")
    n1 = Wire("n1", known)
    hello = encode_frame(["hello", Wire("n9", known).hello.encode(), b"c" * 32, False])
    async with running(n1):
        for cut in range(0, len(hello), 7):
            stranger = await Stranger.to(known["n1"])
            stranger.writer.write(hello[:cut])
            await stranger.close()
        await until(lambda: not n1.transport._exchange.connections)
        await asyncio.sleep(0)
    assert [] == n1.events


@on_loop
async def test_unresolvable_address_is_retried(caplog: pytest.LogCaptureFixture) -> None:
    known = addresses("n1", "n2")
    known["n1"] = ("a..b", 1)
    n2 = Wire("n2", known)
    attempts = 0
    original = n2.transport.dial_failed

    def counted(target: DialTarget, text: str) -> None:
        nonlocal attempts
        attempts += 1
        original(target, text)

    n2.transport.dial_failed = counted  # type: ignore[method-assign]
    async with running(n2):
        await until(lambda: attempts >= 2)
    assert 1 == len(
        [line for line in caplog.messages if "cannot reach n1 at a..b:1: invalid host name" in line]
    )


@on_loop
async def test_memory_for_past_incarnations_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "REMEMBERED_MAX", 2)
    known = addresses("n1", "n2")
    n1 = Wire("n1", known)
    async with running(n1):
        for number in range(4):
            n2 = Wire("n2", known, incarnation=f"{number}")
            async with running(n2):
                await n1.until_connected(n2)
            await until(lambda: not n1.transport.connected())
        heard = [n1.transport.last_heard(f"n2.{number}") is not None for number in range(4)]
        assert [False, False, True, True] == heard
