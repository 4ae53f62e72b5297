"""A new leader loads the checks over several steps. Meanwhile, no TTL expires early or is forgotten."""

import pytest

from raftreg.duties.check_changes import CHANGED_MAX
from raftreg.duties.checks import SLOW_LOAD_S
from raftreg.duties.ttl import RemainingTTL
from raftreg.registry import EVERYTHING
from raftreg.state.commands import Deregister, LevelRaise
from raftreg.versions import MEMBER_CALLS
from tests.asynchronous import async_test
from tests.duties.in_memory import ttl_check
from tests.duties.test_checks import run

BATCHES = 4
TTL_S = 10


async def fill(scene):
    """Register checks, of which "a" is loaded first and "z" last."""
    others = [ttl_check(f"m{number}", 1000) for number in range((BATCHES - 1) * CHANGED_MAX)]
    await scene.register("n1", ttl_check("a", TTL_S), *others, ttl_check("z", TTL_S))


async def finish_loading(scene, time):
    for _ in range(BATCHES):
        await scene.at(time)


async def assert_expires_at(scene, check_id, time):
    await scene.at(time - 0.1)
    assert "critical" != scene.check("n1", check_id).status
    await scene.at(time + 0.1)
    assert "critical" == scene.check("n1", check_id).status


@async_test(run)
async def test_loading_pauses_between_batches_and_ttls_count_from_the_election(scene):
    await fill(scene)
    assert 0 < await scene.at(0) < 0.1
    await finish_loading(scene, 3)
    await assert_expires_at(scene, "z", TTL_S)


@async_test(run)
async def test_busy_leader_loads_the_rest_in_one_step(scene):
    await fill(scene)
    await scene.at(0)
    await scene.at(max(SLOW_LOAD_S, TTL_S))
    assert "critical" == scene.check("n1", "z").status


@pytest.mark.parametrize("check_id", ["a", "z"])
@pytest.mark.parametrize("event", ["heartbeat", "new status", "registration", "election"])
@async_test(run)
async def test_event_during_the_loading_restarts_the_ttl(scene, *, check_id, event):
    await fill(scene)
    await scene.at(0)
    scene.clock.time += 3
    if event == "registration":
        await scene.duty.on_again("n2", [["n1", check_id]])
    elif event == "election":
        scene.consensus.role = "follower"
        await scene.at(3)
        scene.consensus.role = "leader"
    else:
        await scene.beat(check_id, "passing" if event == "heartbeat" else "warning")
    await finish_loading(scene, 3)
    await assert_expires_at(scene, check_id, 3 + TTL_S)


@pytest.mark.parametrize("check_id", ["b", "y"])
@async_test(run)
async def test_check_that_is_added_during_the_loading_gets_a_full_ttl(scene, *, check_id):
    await fill(scene)
    await scene.at(0)
    await scene.register("n1", ttl_check(check_id, TTL_S))
    await finish_loading(scene, 3)
    await assert_expires_at(scene, check_id, 3 + TTL_S)


@async_test(run)
async def test_check_that_is_restored_during_the_loading_gets_a_full_ttl(scene):
    await fill(scene)
    await scene.at(0)
    scene.duty.on_topics([EVERYTHING])
    await finish_loading(scene, 3)
    await assert_expires_at(scene, "z", 3 + TTL_S)


@async_test(run)
async def test_heartbeat_from_before_the_election_does_not_shorten_the_ttl(scene):
    await fill(scene)
    await scene.beat("z", "passing")
    await finish_loading(scene, 60)
    await assert_expires_at(scene, "z", 60 + TTL_S)


@async_test(run)
async def test_expiry_of_a_check_that_was_removed_before_it_was_loaded_is_not_retried(scene):
    await fill(scene)
    await scene.at(0)
    await scene.beat("z", "passing")
    await scene.registry.write(Deregister("n1", check_id="z"))
    await scene.at(TTL_S)
    raft_index = scene.consensus.read_index_now()
    await scene.at(2 * TTL_S)
    assert raft_index == scene.consensus.read_index_now()


@async_test(run)
async def test_handover_reaches_a_check_that_is_not_loaded_yet(scene, *, monkeypatch):
    async def call(member_id, kind, term, timeout_s):
        return [RemainingTTL("n1", "z", scene.check("n1", "z").modify_index, seconds=4)]

    await scene.registry.write(LevelRaise(MEMBER_CALLS))
    await fill(scene)
    scene.consensus.peers = (scene.peer("n2", 0),)
    monkeypatch.setattr(scene.consensus.member_calls, "call", call)
    await finish_loading(scene, 0)
    await assert_expires_at(scene, "z", 4)
