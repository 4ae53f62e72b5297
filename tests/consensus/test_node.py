"""Three members on real disks and sockets: bootstrap, forwarding, leadership transfer and restarts."""

import asyncio
import errno
import itertools
import time
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pysyncobj.serializer
import pysyncobj.syncobj
import pysyncobj.tcp_connection
import pysyncobj.transport
import pytest

from raftreg.clock import SystemClock
from raftreg.consensus.members import Members
from raftreg.consensus.network.connections import SEND_LIMIT_BYTES
from raftreg.consensus.network.frames import MESSAGE_LIMIT_BYTES
from raftreg.consensus.node import RaftNode, RaftSettings
from raftreg.errors import NotLeader, OutcomeUnknown, Overloaded, StartRefused
from raftreg.formats.addresses import Address
from tests.asynchronous import async_test, until
from tests.consensus.fake_engines import ListMachine
from tests.consensus.real_cluster import NAMES, Trio, with_trio
from tests.e2e.cluster import free_ports

pytestmark = pytest.mark.real_time


@async_test(with_trio)
async def test_three_empty_directories_become_one_cluster(trio: Trio) -> None:
    await trio.start()
    leader = await trio.leader()
    index, _ = await leader.propose(b"x")
    for node in trio.nodes.values():
        await node.wait_applied(index)
    assert 1 == len({node.status().cluster_id for node in trio.nodes.values()})
    assert [[b"x"]] * 3 == [machine.applied for machine in trio.machines.values()]


@pytest.mark.parametrize("order", [("n3", "n2", "n1"), ("n2", "n1", "n3")])
@async_test(with_trio)
async def test_the_order_of_the_first_start_does_not_matter(trio: Trio, *, order: tuple[str, ...]) -> None:
    for name in order:
        await trio.start(name)
        await asyncio.sleep(0)
    await until(lambda: all(peer.connected for node in trio.nodes.values() for peer in node.status().peers))
    assert await trio.leader() in trio.nodes.values()


@async_test(with_trio)
async def test_timers_that_are_already_due_are_handled(
    trio: Trio, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uvloop then returns a handle without a time."""
    loop = asyncio.get_running_loop()
    at_their_time, numbers = loop.call_at, itertools.count()

    def call_at(when: float, callback: Callable[..., object], *args: object, **how: Any) -> Any:
        handle = at_their_time(when, callback, *args, **how)
        is_ours = getattr(callback, "__name__", "") == "_timer_fired"
        return types.SimpleNamespace(cancel=handle.cancel) if is_ours and next(numbers) % 2 else handle

    monkeypatch.setattr(loop, "call_at", call_at)
    await trio.start()
    leader = await trio.leader()
    for number in range(20):
        await leader.propose(b"%d" % number)
        await asyncio.sleep(0.01)
    assert {} == trio.ended
    assert next(numbers) > 4


@async_test(with_trio)
async def test_machine_pause_does_not_cause_an_election(trio: Trio) -> None:
    trio.timings = {}
    await trio.start()
    before = (await trio.leader()).status()
    for _ in range(3):
        asyncio.get_running_loop().call_soon(time.sleep, 0.35)
        await asyncio.sleep(0.1)
    after = (await trio.leader()).status()
    assert (before.id, before.term) == (after.id, after.term)


@async_test(with_trio)
async def test_leader_ticks_under_sustained_write_load(trio: Trio) -> None:
    await trio.start()
    leader = await trio.leader()
    assert [leader] == [node for node in trio.nodes.values() if node.is_leader()]
    raft = leader.runner.raft
    with mock.patch.object(raft, "tick", wraps=raft.tick) as tick:
        for _ in range(4):
            raft.propose(b"x", lambda result, known: None)
            time.sleep(0.09)  # noqa: ASYNC251
            await asyncio.sleep(0)
    assert tick.call_count >= 3


@async_test(with_trio)
async def test_two_of_three_nodes_do_not_bootstrap(trio: Trio) -> None:
    await trio.start("n1", "n2")
    await asyncio.sleep(0.5)
    assert {"starting"} == {node.status().role for node in trio.nodes.values()}
    with pytest.raises(NotLeader, match="not joined"):
        await trio.nodes["n1"].propose(b"x")


@async_test(with_trio)
async def test_a_follower_reads_and_calls_through_the_leader(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()

    async def serve(caller: str, data: bytes) -> bytes:
        return caller.encode() + b" says " + data

    leader.serve_calls(serve)
    index, _ = await leader.propose(b"x")
    for confirm in (False, True):
        read_index = await follower.read_index(confirm=confirm)
        assert read_index >= index
        await follower.wait_applied(read_index)
    assert f"{follower.settings.name} says hello".encode() == await follower.call_leader(b"hello")


@async_test(with_trio)
async def test_oversized_rpc_response_is_reported_as_unknown_outcome(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()

    async def serve(caller: str, data: bytes) -> bytes:
        return bytes(MESSAGE_LIMIT_BYTES)

    leader.serve_calls(serve)
    with pytest.raises(OutcomeUnknown, match="failed at it"):
        await follower.call_leader(b"hello")


@async_test(with_trio)
async def test_concurrent_large_rpc_responses_all_arrive(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()

    async def serve(caller: str, data: bytes) -> bytes:
        return data * SEND_LIMIT_BYTES

    leader.serve_calls(serve)
    calls = [follower.call_leader(bytes((number,))) for number in range(4)]
    assert [0, 1, 2, 3] == [answer[0] for answer in await asyncio.wait_for(asyncio.gather(*calls), 30)]


@async_test(with_trio)
async def test_stopping_leader_transfers_leadership(trio: Trio) -> None:
    await trio.start()
    leader = await trio.leader()
    await leader.propose(b"x")
    term = leader.status().term
    await trio.stop(leader.settings.name)
    assert term + 1 == (await trio.leader()).status().term


@async_test(with_trio, snapshot_entries=20)
async def test_state_survives_a_full_cluster_restart(trio: Trio) -> None:
    await trio.start()
    leader = await trio.leader()
    for number in range(60):
        await leader.propose(b"%d" % number)
    await trio.stop()
    await trio.start()
    index, _ = await (await trio.leader()).propose(b"60")
    for node in trio.nodes.values():
        await node.wait_applied(index)
    assert [[b"%d" % number for number in range(61)]] * 3 == [
        machine.applied for machine in trio.machines.values()
    ]


@async_test(with_trio, snapshot_entries=20)
async def test_a_member_that_was_away_is_caught_up_by_snapshot(trio: Trio) -> None:
    await trio.start()
    away = (await trio.follower()).settings.name
    await trio.stop(away)
    leader = await trio.leader()
    for number in range(100):
        index, _ = await leader.propose(b"%d" % number)
    await trio.start(away)
    await trio.nodes[away].wait_applied(index)
    assert trio.machines[leader.settings.name].applied == trio.machines[away].applied


@async_test(with_trio)
async def test_wiped_member_becomes_pending_and_the_cluster_continues(
    trio: Trio, *, caplog: pytest.LogCaptureFixture
) -> None:
    await trio.start()
    wiped = (await trio.follower()).settings.name
    await trio.stop(wiped)
    await trio.start(wiped, directory="empty")
    node, leader = trio.nodes.pop(wiped), await trio.leader()
    await until(lambda: f"To add it, run `raftreg operator raft replace {wiped}`" in caplog.text)
    await until(lambda: [wiped] == [each.name for each in leader.status().strangers])
    stranger = leader.status().strangers[0]
    assert (node.status().id, str(Address(*trio.addresses[wiped]))) == (stranger.id, stranger.address)
    assert stranger.id not in {peer.id for peer in node.status().peers}
    assert (None, False) == (node.status().leader_id, node.status().removed)
    await leader.propose(b"still here")
    with pytest.raises(NotLeader):
        await node.propose(b"x")
    assert {} == trio.ended
    await node.stop()


@async_test(with_trio)
async def test_member_of_another_cluster_is_rejected(trio: Trio, *, tmp_path: Path) -> None:
    await trio.start()
    await trio.leader()
    foreign = trio.nodes["n3"]
    await trio.stop("n3")
    other = Trio(tmp_path / "other")
    await other.start()
    await other.leader()
    await other.stop()
    await trio.start("n3", directory="other/n3")
    await until(lambda: "n3" in trio.ended)
    assert "is in cluster" in str(trio.ended["n3"])
    assert foreign is not trio.nodes["n3"]


class _NoPickle:
    """Replaces pysyncobj's pickle module, and fails on any use."""

    def __getattr__(self, name: str) -> object:
        raise AssertionError(f"pickle.{name} was reached")


def test_pickle_is_never_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (pysyncobj.syncobj, pysyncobj.serializer, pysyncobj.transport, pysyncobj.tcp_connection):
        if hasattr(module, "pickle"):
            monkeypatch.setattr(module, "pickle", _NoPickle())

    async def scenario(trio: Trio) -> None:
        await trio.start()
        away = (await trio.follower()).settings.name
        await trio.stop(away)
        for number in range(50):
            index, _ = await (await trio.leader()).propose(b"%d" % number)
        await trio.start(away)
        await trio.nodes[away].wait_applied(index)
        await trio.stop()
        await trio.start()
        index, _ = await (await trio.leader()).propose(b"again")
        await trio.nodes[away].wait_applied(index)
        assert 51 == len(trio.machines[away].applied)
        assert {} == trio.ended

    with_trio(tmp_path, scenario, snapshot_entries=20)


@async_test(with_trio)
async def test_a_data_directory_is_used_by_one_node_at_a_time(trio: Trio, *, tmp_path: Path) -> None:
    await trio.start("n1")
    with pytest.raises(StartRefused, match="in use by a running node"):
        await Trio(tmp_path).start("n1")
    assert NAMES[0] in trio.nodes


@async_test(with_trio)
async def test_leader_under_load_transfers_leadership_promptly(
    trio: Trio, *, caplog: pytest.LogCaptureFixture
) -> None:
    await trio.start()
    for rounds in range(1, 4):
        leader = await trio.leader()
        await leader.propose(b"settled")
        term = leader.status().term
        writes = [asyncio.ensure_future(leader.propose(b"x%d" % number)) for number in range(50)]
        await asyncio.sleep(0)
        name = leader.settings.name
        await trio.stop(name)
        # If the successor's disk is faster, it takes over before this leader has seen the commit.
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
        assert all(isinstance(outcome, tuple | OutcomeUnknown) for outcome in outcomes)
        successor = await trio.leader()
        assert term + 1 == successor.status().term
        await successor.propose(b"taken over")
        assert 50 * rounds == sum(data[:1] == b"x" for data in trio.machines[successor.settings.name].applied)
        await trio.start(name)
    assert [] == [line for line in caplog.messages if "transfer timed out" in line]


@async_test(with_trio)
async def test_follower_with_a_full_disk_still_forwards_writes(trio: Trio) -> None:
    await trio.start()
    leader, follower = await trio.leader(), await trio.follower()
    for node in (leader, follower):
        assert node.runner is not None
        node.runner.disk_full = True
    with pytest.raises(NotLeader):
        await follower.propose(b"x")
    with pytest.raises(Overloaded):
        await leader.propose(b"x")


@async_test(with_trio)
async def test_leader_without_file_descriptors_transfers_leadership(
    trio: Trio, *, caplog: pytest.LogCaptureFixture
) -> None:
    await trio.start()
    leader = await trio.leader()
    assert leader.runner is not None
    leader.runner._disk_filled(OSError(errno.EMFILE, "Too many open files"))
    with pytest.raises((Overloaded, NotLeader)):
        await leader.propose(b"x")
    await until(lambda: leader.status().leader_name not in (None, leader.settings.name))
    (told,) = [line for line in caplog.messages if "out of file descriptors" in line]
    assert "(Too many open files); raise the limit (ulimit -n, LimitNOFILE= of systemd" in told
    leader.runner._disk_filled(None)
    assert (False, False) == (leader.runner.disk_full, leader.runner.raft.election.cannot_lead)
    assert {} == trio.ended


@async_test(with_trio)
async def test_genesis_is_ignored_while_stopping(trio: Trio) -> None:
    await trio.start("n1")
    node = trio.nodes["n1"]
    await trio.stop("n1")
    node._adopt(Members.genesis(["n1.0", "n2.0", "n3.0"]).encode(), False)
    assert node.runner is None


@async_test(with_trio)
async def test_stopping_leader_without_a_successor_fails_pending_proposals(trio: Trio) -> None:
    await trio.start()
    leader = await trio.leader()
    name = leader.settings.name
    await trio.stop(*(set(NAMES) - {name}))
    write = asyncio.ensure_future(leader.propose(b"x"))
    await asyncio.sleep(0)
    await trio.stop(name)
    with pytest.raises((OutcomeUnknown, NotLeader)):
        await write


def test_feature_level_5_serves_only_tls(tmp_path: Path) -> None:

    async def serves_plain(directory: str, key: bytes | None, level: int) -> bool:
        """Run a node of its own cluster, whose state is at that level."""
        address = "127.0.0.1", free_ports(1)[0]
        settings = RaftSettings("n1", tmp_path / directory, address, {"n1": address}, key)
        machine = ListMachine()
        machine.feature_level = level
        node = RaftNode(settings, machine, SystemClock(), lambda error: None)
        await node.start()
        await node.stop()
        return node.cluster_keys.allows_plaintext

    async def scenario() -> None:
        assert [True, False, False] == [await serves_plain("a", bytes(32), level) for level in (4, 5, 1)]
        assert [True, True] == [await serves_plain("b", None, level) for level in (5, 1)]

    asyncio.run(scenario())
