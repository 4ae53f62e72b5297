"""When a new leader continues the TTL deadlines of the previous one."""

import asyncio

import pytest
from msgspec.structs import replace

from raftreg.duties.ttl import TTLChecks
from raftreg.duties.ttl_handover import GAP_S_MAX, TTLHandover
from raftreg.state.commands import LevelRaise
from raftreg.versions import MEMBER_CALLS
from tests.duties.in_memory import Stage, ttl_check

CHECK = ttl_check("web", 10)
TERM = 7


@pytest.mark.parametrize(
    "obstacle",
    [None, "old heartbeat", "early heartbeat", "new heartbeat", "changed check", "skipped term", "outage"],
)
async def test_deadline_continues_only_if_no_heartbeat_can_have_been_missed(obstacle):
    stage = Stage()
    await stage.consensus.start()
    previous = TTLChecks()
    handover = TTLHandover(stage.registry, previous)
    previous.inherit(CHECK, stage.clock.time)
    if obstacle == "old heartbeat":
        previous.refresh(CHECK, "", stage.clock.time)
    stage.clock.time += 6
    await handover.confirm_serving()
    stage.clock.time += GAP_S_MAX * (2 if obstacle == "outage" else 0.5)
    handover.step_down(TERM)

    successor = TTLChecks()
    if obstacle == "early heartbeat":
        successor.refresh(CHECK, "", 0)
    successor.inherit(replace(CHECK, modify_index=9) if obstacle == "changed check" else CHECK, 0)
    if obstacle == "new heartbeat":
        successor.refresh(CHECK, "", 0)
    for remaining in handover.remaining_of(TERM + 1 if obstacle == "skipped term" else TERM):
        successor.shorten(remaining, 0)
    # The previous leader has served for 6 s of the TTL of 10 s.
    assert (10 if obstacle else 4) == successor.next_due()


@pytest.mark.parametrize(("first_commit_s", "due_s"), [(0, 1), (3, 10)])
async def test_time_until_the_new_leader_serves_counts_as_an_outage(monkeypatch, first_commit_s, due_s):
    stage = Stage()
    await stage.consensus.start()
    await stage.registry.write(LevelRaise(MEMBER_CALLS))
    stage.consensus.peers = (stage.peer("n2", 0),)
    elected_at = stage.clock.time
    previous = TTLChecks()
    previous.inherit(CHECK, elected_at - 9)
    handover = TTLHandover(stage.registry, previous)
    await handover.confirm_serving()
    handover.step_down(TERM)

    async def read(query):
        stage.clock.time += first_commit_s

    async def call(member_id, kind, term, timeout_s):
        return handover.remaining_of(term)

    monkeypatch.setattr(stage.registry, "read", read)
    monkeypatch.setattr(stage.consensus.member_calls, "call", call)
    successor = TTLChecks()
    successor.inherit(CHECK, elected_at)
    await TTLHandover(stage.registry, successor).take_over(TERM + 1)
    assert elected_at + due_s == successor.next_due()


@pytest.mark.parametrize("has_quorum", [True, False])
async def test_idle_leader_without_a_lease_hands_over_if_it_has_a_quorum(monkeypatch, has_quorum):
    stage = Stage()
    await stage.consensus.start()
    previous = TTLChecks()
    previous.inherit(CHECK, stage.clock.time)
    handover = TTLHandover(stage.registry, previous)
    monkeypatch.setattr(stage.consensus, "read_index_now", lambda: None)
    if not has_quorum:
        monkeypatch.setattr(stage.registry, "read", lambda query: asyncio.Event().wait())
    await handover.confirm_serving()
    handover.step_down(TERM)
    assert has_quorum == bool(handover.remaining_of(TERM))
