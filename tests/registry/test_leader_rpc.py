"""RPCs to the leader."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftreg.errors import NoLeader, OutcomeUnknown, Refused
from raftreg.http.eager_tasks import begin
from raftreg.registry.leader_rpc import BATCH_MESSAGES_MAX
from tests.asynchronous import async_test
from tests.fake_cluster import FakeCluster, run

SHORT_S = 0.2


@async_test(run)
async def test_message_reaches_the_leader_across_a_failover(cluster: FakeCluster) -> None:
    for name in ("a", "b", "c"):
        registry = cluster.registry(name)
        registry.on_leader_call("who", _answer_as(name))
    assert await registry.tell_leader("who", ["x", b"y"]) == ["a", "c", ["x", b"y"]]
    cluster.elect(None)
    asking = asyncio.get_running_loop().create_task(registry.tell_leader("who", None))
    await asyncio.sleep(0)
    cluster.elect("b")
    assert await asking == ["b", "c", None]
    with pytest.raises(Refused, match="no messages"):
        await registry.tell_leader("what", None)


def _answer_as(name: str) -> Callable[[str, object], Awaitable[object]]:
    async def answer(caller: str, payload: object) -> object:
        return [name, caller, payload]

    return answer


@async_test(run)
async def test_invalid_bytes_from_a_peer_are_rejected(cluster: FakeCluster) -> None:
    cluster.registry("a")
    for data in (b"", b"\x01garbage", b"\x02\xc1", b"\x02\x01", b"\x09"):
        with pytest.raises(Refused):
            await cluster.nodes["b"].call_leader(data)
    assert cluster.log == []


@async_test(run)
async def test_messages_of_one_loop_iteration_share_an_rpc(cluster: FakeCluster) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    calls: list[bytes] = []
    serve = cluster.nodes["a"].handler
    assert serve is not None

    async def counted(caller: str, data: bytes) -> bytes:
        calls.append(data)
        return await serve(caller, data)

    cluster.nodes["a"].serve_calls(counted)
    leader.on_leader_call("even", _even)
    answers = await asyncio.gather(
        *(follower.tell_leader("even", number) for number in range(5)), return_exceptions=True
    )
    assert 1 == len(calls)
    calls.clear()
    await asyncio.gather(*(follower.tell_leader("even", 2 * number) for number in range(300)))
    assert 2 == len(calls)
    assert [0, 2, 4] == answers[::2]
    assert ["1 is odd", "internal error: ZeroDivisionError"] == [str(answer) for answer in answers[1::2]]


@pytest.mark.real_time
@async_test(run)
async def test_delayed_messages_leave_with_the_first_that_is_due(cluster: FakeCluster) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    leader.on_leader_call("even", _even)
    for delay_s in (0.0, 0.01):
        delayed = asyncio.create_task(follower.tell_leader("even", 2, 600.0))
        await asyncio.sleep(0.01)
        assert not delayed.done()
        assert (4, 2) == (await follower.tell_leader("even", 4, delay_s), await delayed)
    full_batch = (follower.tell_leader("even", 0, 600.0) for _ in range(BATCH_MESSAGES_MAX))
    assert {0} == set(await asyncio.gather(*full_batch))


async def _even(caller: str, payload: object) -> object:
    assert isinstance(payload, int)
    if payload == 1:
        raise Refused(500, "1 is odd")
    return payload if payload % 2 == 0 else payload // 0


@pytest.mark.real_time
@async_test(run)
async def test_only_failed_messages_are_retried(cluster: FakeCluster) -> None:
    seen: list[object] = []

    async def fails_once(caller: str, payload: object) -> object:
        seen.append(payload)
        if seen.count(payload) == 1 and payload == "unlucky":
            raise OutcomeUnknown("leadership was lost")
        return payload

    cluster.registry("a").on_leader_call("echo", fails_once)
    follower = cluster.registry("b", timeout_s=SHORT_S)
    telling = (follower.tell_leader("echo", word) for word in ("lucky", "unlucky"))
    assert ["lucky", "unlucky"] == await asyncio.gather(*telling)
    assert ["lucky", "unlucky", "unlucky"] == seen
    cluster.nodes["b"].calls_hang = True
    with pytest.raises(OutcomeUnknown, match="in time"):
        await follower.tell_leader("echo", "unanswered")


@async_test(run)
async def test_a_handler_that_waits_does_not_delay_the_rest_of_its_batch(cluster: FakeCluster) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    last_ran = asyncio.Event()

    async def handle(caller: str, payload: object) -> object:
        if payload == 4:
            last_ran.set()
        elif payload in (1, 2):
            await last_ran.wait()
        return payload

    leader.on_leader_call("wait", handle)
    results = await asyncio.gather(*(follower.tell_leader("wait", number) for number in range(5)))
    assert [0, 1, 2, 3, 4] == results


@async_test(run)
async def test_message_needs_no_task_and_is_dropped_if_its_sender_is_gone(cluster: FakeCluster) -> None:
    heard, woken = [], asyncio.Event()

    async def note(caller, payload):
        heard.append(payload)

    cluster.registry("a").on_leader_call("note", note)
    follower = cluster.registry("b")
    gone, waiting = (begin(follower.tell_leader("note", name)) for name in ("gone", "waiting"))
    gone.cancel()
    assert waiting.when_woken(woken.set)
    await woken.wait()
    assert (None, ["waiting"]) == (waiting.go_on(), heard)


@async_test(run)
async def test_batch_of_linearizable_messages_waits_for_one_read(
    cluster: FakeCluster, *, monkeypatch
) -> None:
    leader, follower = cluster.registry("a"), cluster.registry("b")
    events: list[object] = []

    async def read(query: object, options: object) -> None:
        if not events:
            events.append("failed read")
            raise NoLeader("no quorum")
        events.append("read")

    async def handle(caller: str, payload: object) -> None:
        events.append(payload)

    monkeypatch.setattr(leader.consensus, "read_index_now", lambda: None)
    monkeypatch.setattr(leader._reader, "read", read)
    leader.on_leader_call("beat", handle, linearizable=True)
    await asyncio.gather(*(follower.tell_leader("beat", number) for number in range(3)))
    assert ["failed read", "read", 0, 1, 2] == events
