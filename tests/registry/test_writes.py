"""The write path: batching, forwarding, retries and errors."""

import asyncio
from collections.abc import Awaitable

import pytest

from raftreg.consensus.network.frames import MESSAGE_LIMIT_BYTES
from raftreg.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded, Refused, Removed
from raftreg.registry import ReadOptions, Registry
from raftreg.registry.registry import COMMAND_BYTES_MAX
from raftreg.registry.writes import BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, IN_FLIGHT_COMMANDS_MAX
from raftreg.state.commands import Deregister, KVDelete, KVOperand, KVSet, Register, Transaction, TxnOperation
from raftreg.state.queries import KVGet, KVKeys
from raftreg.state.wire import decode_batch
from tests.asynchronous import async_test, until
from tests.fake_cluster import FakeCluster, run

SHORT_S = 0.2


def put(registry: Registry, key: str, value: bytes = b"v") -> asyncio.Task[object]:
    """Begin to write a key."""
    return asyncio.get_running_loop().create_task(_put(registry, key, value))


async def _put(registry: Registry, key: str, value: bytes) -> object:
    return (await registry.write(KVSet(key, value))).value


def sizes(cluster: FakeCluster) -> list[int]:
    """How many commands each log entry holds."""
    return [len(decode_batch(entry)) for entry in cluster.log]


@pytest.mark.parametrize("name", ["a", "b"])
@async_test(run)
async def test_writes_of_one_loop_iteration_share_an_entry(cluster: FakeCluster, *, name: str) -> None:
    leader, registry = cluster.registry("a"), cluster.registry(name)
    registry = leader if name == "a" else registry
    results = await asyncio.gather(*(registry.write(KVSet(str(n), b"v")) for n in range(100)))
    assert sizes(cluster) == [100]
    assert len({result.index for result in results}) == 100
    assert {result.value for result in results} == {True}


@pytest.mark.real_time
@async_test(run)
async def test_write_in_flight_on_a_removed_node_gets_its_result(cluster: FakeCluster) -> None:
    cluster.registry("a")
    registry, node = cluster.registry("b"), cluster.nodes["b"]
    node.lags = True
    writing = put(registry, "k")
    assert (set(), {writing}) == await asyncio.wait([writing], timeout=0.5)
    node.removed = True
    assert await writing is True


@pytest.mark.real_time
@async_test(run)
async def test_removed_node_still_retries_an_accepted_write(cluster: FakeCluster) -> None:
    cluster.registry("c")
    registry, node = cluster.registry("b"), cluster.nodes["b"]
    cluster.elect(None)
    writing = put(registry, "k")
    await asyncio.sleep(0.05)
    node.removed = node.lags = True
    cluster.elect("c")
    assert await writing is True
    assert 1 == len(cluster.log)


@async_test(run)
async def test_removed_node_rejects_new_writes(cluster: FakeCluster) -> None:
    cluster.registry("a").on_leader_call("kind", _answer)
    registry, node = cluster.registry("b"), cluster.nodes["b"]
    assert 1 == await registry.tell_leader("kind", 1)
    await registry.read(KVGet("k"))
    node.removed = node.lags = True
    calls: list[Awaitable[object]] = [
        registry.write(KVSet("k", b"v")),
        registry.write(KVSet("k", b"v"), as_leader=True),
        registry.tell_leader("kind", 2),
        registry.read(KVGet("k"), ReadOptions()),
        registry.read(KVGet("k"), ReadOptions("consistent")),
    ]
    for call in calls:
        with pytest.raises(Removed, match="This node was removed from cluster"):
            await asyncio.wait_for(call, 1)
    assert [] == cluster.log
    assert (await registry.read(KVGet("k"), ReadOptions("stale"))).value is None
    node.removed = node.lags = False
    assert (await registry.write(KVSet("k", b"v"))).value is True


async def _answer(caller: str, payload: object) -> object:
    return payload


@pytest.mark.slow
@async_test(run)
async def test_writes_accepted_during_a_transfer_go_to_the_next_leader(cluster: FakeCluster) -> None:
    registry, cluster.hands_over = cluster.registry("a"), True
    writing = [put(registry, str(n)) for n in range(IN_FLIGHT_COMMANDS_MAX)]
    assert not (await asyncio.wait(writing, timeout=0.3))[0]
    cluster.hands_over = False
    assert {True} == set(await asyncio.gather(*writing))


@pytest.mark.real_time
@async_test(run)
async def test_timed_out_writes_waiting_for_a_leader_are_cleaned_up(cluster: FakeCluster) -> None:
    registry = cluster.registry("a", timeout_s=SHORT_S)
    cluster.elect(None)
    writing = []
    for turn in range(8):
        writing.append(put(registry, str(turn)))
        await asyncio.sleep(SHORT_S / 2)
    ended = [write for write in writing if write.done()]
    assert {NoLeader} == {type(write.exception()) for write in ended}
    assert len(ended) >= 4
    assert len(registry._changes._waiters) <= len(writing) - len(ended)
    await asyncio.wait(writing)
    assert not registry._changes._waiters


@async_test(run)
async def test_batches_are_bounded_in_number_and_bytes(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    await asyncio.gather(*(registry.write(KVSet(str(n), b"v")) for n in range(BATCH_COMMANDS_MAX + 1)))
    assert sizes(cluster) == [BATCH_COMMANDS_MAX, 1]
    cluster.log.clear()
    cluster.nodes["a"].applied = 0
    big = b"x" * (BATCH_BYTES_MAX // 2)
    await asyncio.gather(*(registry.write(KVSet(str(n), big)) for n in range(3)))
    await registry.write(KVSet("huge", b"x" * (2 * BATCH_BYTES_MAX)))
    assert sizes(cluster) == [1, 1, 1, 1]


@async_test(run)
async def test_large_values_share_an_entry(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    await asyncio.gather(*(registry.write(KVSet(str(n), b"x" * 100_000)) for n in range(20)))
    assert [10, 10] == sizes(cluster)


@async_test(run)
async def test_long_transactions_get_small_batches(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    long = Transaction(tuple(TxnOperation("set", kv=KVOperand(str(n))) for n in range(64)))
    await asyncio.gather(*(registry.write(long) for _ in range(8)))
    assert max(sizes(cluster)) <= 3


@async_test(run)
async def test_results_of_a_batch_fit_into_a_frame(cluster: FakeCluster) -> None:
    cluster.registry("a")
    registry = cluster.registry("b")
    await asyncio.gather(*(registry.write(KVSet(f"big/{n}", b"x" * 240_000)) for n in range(4)))
    write, read = TxnOperation("set", kv=KVOperand("k")), TxnOperation("get-tree", kv=KVOperand("big/"))
    await asyncio.gather(*(registry.write(Transaction((write,))) for _ in range(20)))
    assert 20 == sizes(cluster)[-1]
    answers: list[int] = []
    serve = cluster.nodes["a"].handler
    assert serve is not None

    async def measured(caller: str, data: bytes) -> bytes:
        answer = await serve(caller, data)
        answers.append(len(answer))
        return answer

    cluster.nodes["a"].handler = measured
    await asyncio.gather(*(registry.write(Transaction((write, read))) for _ in range(20)))
    assert MESSAGE_LIMIT_BYTES > max(answers) > 960_000


@async_test(run)
async def test_follower_responds_only_after_applying_the_write(cluster: FakeCluster) -> None:
    cluster.registry("a")
    registry = cluster.registry("b")
    cluster.nodes["b"].lags = True
    writing = put(registry, "k")
    await until(lambda: len(cluster.log) == 1)
    await asyncio.sleep(0)
    assert not writing.done()
    cluster.nodes["b"].catch_up()
    assert await writing is True
    entry = registry.local(KVGet("k")).value
    assert entry is not None
    assert entry.value == b"v"


@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize("fault", ["lost", "dropped"])
@async_test(run)
async def test_unknown_outcome_is_retried_and_applied_once(
    cluster: FakeCluster, *, name: str, fault: str
) -> None:
    leader = cluster.registry("a")
    registry = leader if name == "a" else cluster.registry(name)
    cluster.faults = [fault]
    written = await registry.write(KVSet("k", b"v", cas=0))
    assert written.value is True
    entry = leader.local(KVGet("k")).value
    assert entry is not None
    assert (entry.create_index, entry.modify_index) == (written.index, written.index)


@async_test(run)
async def test_write_waits_for_a_leader(cluster: FakeCluster) -> None:
    cluster.registry("a")
    registry = cluster.registry("b")
    cluster.elect(None)
    writing = put(registry, "k")
    await asyncio.sleep(0)
    cluster.elect("b")
    assert await writing is True


@pytest.mark.parametrize("fault", ["", "dropped"])
@async_test(run)
async def test_leader_only_write_is_not_forwarded_to_a_successor(cluster: FakeCluster, *, fault: str) -> None:
    cluster.registry("b")
    registry = cluster.registry("a")
    cluster.faults.append(fault)
    if not fault:
        cluster.elect("b")
    with pytest.raises(OutcomeUnknown if fault else NotLeader):
        await registry.write(KVSet("k", b"v"), as_leader=True)
    cluster.elect("b")
    await asyncio.sleep(0)
    assert sizes(cluster) == []


@pytest.mark.real_time
@async_test(run)
async def test_write_without_a_leader_fails_with_no_effect(cluster: FakeCluster) -> None:
    registry = cluster.registry("a", timeout_s=SHORT_S)
    cluster.elect(None)
    with pytest.raises(NoLeader):
        await registry.write(KVSet("k", b"v"))
    cluster.elect("a")
    await registry.write(KVSet("other", b"v"))
    assert registry.local(KVKeys("", "")).value == ("other",)


@pytest.mark.real_time
@pytest.mark.parametrize("fault", ["lost", "hang"])
@async_test(run)
async def test_timeout_after_a_possible_append_reports_unknown_outcome(
    cluster: FakeCluster, *, fault: str
) -> None:
    registry = cluster.registry("a", timeout_s=SHORT_S)
    cluster.faults = [fault]
    writing = put(registry, "k")
    await until(lambda: not cluster.faults)
    if fault == "lost":
        cluster.elect(None)
    with pytest.raises(OutcomeUnknown):
        await writing


@async_test(run)
async def test_hung_leader_is_abandoned_when_another_is_elected(cluster: FakeCluster) -> None:
    cluster.registry("a")
    registry = cluster.registry("b")
    cluster.nodes["b"].calls_hang = True
    writing = put(registry, "k")
    await asyncio.sleep(0.01)
    cluster.nodes["b"].calls_hang = False
    cluster.registry("c")
    cluster.elect("c")
    assert await writing is True


@pytest.mark.real_time
@pytest.mark.slow
@async_test(run)
async def test_in_flight_writes_are_bounded(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    cluster.faults = ["hang"] * (IN_FLIGHT_COMMANDS_MAX // BATCH_COMMANDS_MAX)
    writing = [put(registry, str(n)) for n in range(IN_FLIGHT_COMMANDS_MAX)]
    await until(lambda: not cluster.faults)
    with pytest.raises(Overloaded):
        await registry.write(KVSet("more", b"v"))
    cluster.released.set()
    assert {True} == set(await asyncio.gather(*writing))
    assert (await registry.write(KVSet("more", b"v"))).value is True


@pytest.mark.parametrize("name", ["a", "b"])
@async_test(run)
async def test_overload_is_reported_to_the_client(cluster: FakeCluster, *, name: str) -> None:
    leader = cluster.registry("a")
    registry = leader if name == "a" else cluster.registry(name)
    cluster.faults = ["overloaded"]
    with pytest.raises(Overloaded):
        await registry.write(KVSet("k", b"v"))
    assert cluster.log == []


@async_test(run)
async def test_cancelled_client_does_not_affect_its_batch(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    cluster.faults = ["hang"]
    first, second = put(registry, "first"), put(registry, "second")
    await until(lambda: not cluster.faults)
    first.cancel()
    await asyncio.wait([first])
    cluster.released.set()
    assert await second is True
    assert first.cancelled()
    assert registry.local(KVKeys("", "")).value == ("first", "second")
    await registry.stop()


@async_test(run)
async def test_rejected_command_does_not_affect_its_batch(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    results = await asyncio.gather(
        registry.write(KVSet("k", b"v")),
        registry.write(Register("nowhere")),
        registry.write(Deregister("nowhere")),
        return_exceptions=True,
    )
    assert sizes(cluster) == [3]
    assert isinstance(results[1], Refused)
    assert [False, True, False] == [isinstance(result, Exception) for result in results]


@async_test(run)
async def test_unencodable_command_is_rejected(cluster: FakeCluster) -> None:
    registry = cluster.registry("a")
    with pytest.raises(Refused) as caught:
        await registry.write(KVSet("k", b"v", flags=2**64))
    assert caught.value.status == 400
    assert cluster.log == []


@async_test(run)
async def test_same_request_id_is_applied_once(cluster: FakeCluster) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    first = await leader.write(KVSet("k", b"v"), request_id=b"0123456789abcdef")
    await leader.write(KVDelete("k"))
    again = await follower.write(KVSet("k", b"v"), request_id=b"0123456789abcdef")
    assert first == again
    assert leader.local(KVGet("k")).value is None


@async_test(run)
async def test_command_too_large_for_a_frame_is_rejected(cluster: FakeCluster) -> None:
    for name in ("a", "b"):
        with pytest.raises(Refused, match="Request too large") as caught:
            await cluster.registry(name).write(KVSet("k", bytes(COMMAND_BYTES_MAX)))
        assert 413 == caught.value.status
    assert [] == cluster.log


def test_stop_does_not_wait_for_a_leader(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(cluster: FakeCluster) -> None:
        registry = cluster.registry("b")
        cluster.leader = None
        write = put(registry, "k")
        await asyncio.sleep(0)
        await registry.stop()
        with pytest.raises(NoLeader, match="stopping"):
            await write

    run(scenario)
    assert [] == caplog.messages


def test_stop_logs_the_number_of_writes_with_unknown_outcome(caplog: pytest.LogCaptureFixture) -> None:

    async def scenario(cluster: FakeCluster) -> None:
        registry = cluster.registry("a")
        cluster.faults = ["hang"]
        write = put(registry, "k")
        await until(lambda: not cluster.faults)
        cluster.leader = None
        await registry.stop()
        with pytest.raises(OutcomeUnknown, match="stopping"):
            await write

    run(scenario)
    said = "writes left without an outcome: 1; their clients cannot know whether they happened"
    assert [said] == caplog.messages


@async_test(run)
async def test_write_arriving_during_shutdown_gets_a_response(cluster: FakeCluster) -> None:
    registry = cluster.registry("b")
    cluster.leader = None
    first = put(registry, "k")
    stop = asyncio.create_task(registry.stop())
    await asyncio.sleep(0.01)
    last = put(registry, "l")
    asyncio.get_running_loop().call_soon(stop.cancel)
    for write in (first, last):
        with pytest.raises(NoLeader, match="stopping"):
            await write
