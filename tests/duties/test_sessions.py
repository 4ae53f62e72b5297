"""The leader's session duty: TTLs, renewals, lock delays and leader changes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

import pytest

from raftreg.duties.deadlines import AT_ONCE_MAX
from raftreg.duties.sessions import CHANGES_AT_ONCE, SLACK_S_MAX, SessionDuty
from raftreg.errors import NotLeader, Refused
from raftreg.model import Node, Session
from raftreg.state import sessions
from raftreg.state.commands import (
    KVLock,
    Register,
    SessionCreate,
    SessionDestroy,
    SessionExpire,
    SessionsKeep,
)
from raftreg.state.queries import KVGet, LockDelays, Sessions
from tests.asynchronous import async_test
from tests.duties.in_memory import DutyStage, Stage
from tests.fake_cluster import FakeCluster
from tests.state.restores import restore_commands


class Scene(DutyStage[SessionDuty]):
    """A stage with the duty on it, and one node."""

    def __init__(self) -> None:
        super().__init__(SessionDuty)

    async def create(self, session_id: str, ttl_s: float = 0.0, **fields: object) -> None:
        """A session of node n1."""
        session = Session(session_id, "n1", ttl=f"{ttl_s:g}s", ttl_s=ttl_s, **fields)  # type: ignore[arg-type]
        await self.registry.write(SessionCreate(session))

    async def renew(self, session_id: str) -> object:
        """A renewal received by node n2."""
        return await self.duty.on_renewal("n2", session_id)

    def ids(self) -> list[str]:
        """The IDs of all sessions."""
        return [session.id for session in self.registry.local(Sessions()).value]


def run(scenario: Callable[[Scene], Awaitable[None]]) -> None:
    """Run a scenario on a fresh scene."""

    async def main() -> None:
        scene = Scene()
        await scene.consensus.start()
        await scene.register("n1")
        await scene.at(0)
        await scenario(scene)

    asyncio.run(main())


@pytest.mark.parametrize("ttl_s", [10.0, 30.0, 86_400.0])
def test_session_expires_within_a_tenth_after_its_ttl(ttl_s: float, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def scenario(scene: Scene) -> None:
        await scene.create("s1", ttl_s, name="mine")
        await scene.create("s2")
        await scene.at(0)
        assert ["s1", "s2"] == scene.ids()
        await scene.at(ttl_s)
        assert ["s1", "s2"] == scene.ids()
        await scene.at(ttl_s * 1.05)
        assert ["s2"] == scene.ids()
        assert 1 == scene.duty.expired
        assert f'session "mine" s1 of node n1 expired after {ttl_s:g}s' in caplog.messages

    run(scenario)


@async_test(run)
async def test_renewal_extends_the_deadline_without_a_log_entry(scene: Scene) -> None:
    await scene.create("s1", 10)
    await scene.at(0)
    index = scene.registry.state.index
    for time in (9.0, 18.0, 27.0):
        scene.clock.time = 1000.0 + time
        assert await scene.renew("s1") is True
        await scene.at(time + 5)
    assert index == scene.registry.state.index
    await scene.at(37.0)
    assert ["s1"] == scene.ids()
    await scene.at(38.0)
    assert [] == scene.ids()
    assert await scene.renew("s1") is False


@async_test(run)
async def test_renewal_without_ttl_is_a_no_op_and_unknown_session_is_rejected(scene: Scene) -> None:
    await scene.create("s1")
    assert await scene.renew("s1") is True
    assert await scene.renew("s2") is False
    with pytest.raises(Refused, match="malformed"):
        await scene.duty.on_renewal("n2", 5)
    assert 0 == scene.registry.state.sessions.keeper


@async_test(run)
async def test_idle_duty_sleeps_until_a_session_is_due(scene: Scene) -> None:
    assert 5.0 == await scene.at(1)
    assert 0 == scene.woken
    await scene.create("s1", 10)
    assert 1 <= scene.woken
    assert 5.0 == await scene.at(2)
    assert 0.0 < await scene.at(11) <= 10.0 + SLACK_S_MAX - 9.0


@async_test(run)
async def test_renewal_is_deferred_until_the_leader_owns_the_deadlines(scene: Scene) -> None:
    await scene.create("s1", 10)
    woken = scene.woken
    with pytest.raises(NotLeader):
        await scene.renew("s1")
    assert woken + 1 == scene.woken
    await scene.at(0)
    assert await scene.renew("s1") is True


@async_test(run)
async def test_renewal_without_a_lease_is_deferred(scene: Scene) -> None:
    await scene.create("s1", 10)
    await scene.at(0)
    lease = [True, False]
    scene.consensus.read_index_now = lambda: 1 if lease and lease.pop(0) else None  # type: ignore[method-assign]
    with pytest.raises(NotLeader, match="another node may be the leader"):
        await scene.renew("s1")


@async_test(run)
async def test_new_leader_gives_one_full_ttl(scene: Scene) -> None:
    await scene.create("s1", 10)
    await scene.at(0)
    scene.consensus.role = "follower"
    assert 5.0 == await scene.at(50)
    assert ["s1"] == scene.ids()
    scene.consensus.role = "leader"
    await scene.at(60)
    await scene.at(70)
    assert ["s1"] == scene.ids()
    await scene.at(71)
    assert [] == scene.ids()


@async_test(run)
async def test_leader_that_was_briefly_replaced_restarts_all_ttls(scene: Scene) -> None:
    await scene.create("s1", 10)
    await scene.at(0)
    await scene.registry.write(SessionsKeep())
    with pytest.raises(NotLeader):
        await scene.renew("s1")
    await scene.at(11)
    assert ["s1"] == scene.ids()
    await scene.at(21)
    assert (["s1"], 0) == (scene.ids(), scene.duty.expired)
    await scene.at(22)
    assert [] == scene.ids()


async def test_late_expiry_of_a_deposed_leader_changes_nothing() -> None:
    cluster = FakeCluster("n1", "n2")
    old, new = cluster.registry("n1"), cluster.registry("n2")
    stage = Stage()
    await old.write(Register("n1", Node("n1", "", "10.0.0.1")))
    await old.write(SessionCreate(Session("s1", "n1", ttl="10s", ttl_s=10.0)))
    keeper = await old.write(SessionsKeep())
    cluster.elect("n2")
    duty = SessionDuty(new, lambda: None)
    stage.consensus.role = "leader"
    new.consensus.status = stage.consensus.status  # type: ignore[method-assign]
    await duty.step()
    assert await duty.on_renewal("n1", "s1") is True
    late = await old.write(SessionExpire("s1", keeper.index))
    assert late.value is False
    assert ["s1"] == [session.id for session in new.local(Sessions()).value]


@async_test(run)
async def test_many_sessions_expire_in_batches(scene: Scene) -> None:
    for number in range(AT_ONCE_MAX + 5):
        await scene.create(f"s{number}", 10)
    await scene.at(0)
    assert 0.0 == await scene.at(11)
    assert 5 == len(scene.ids())
    await scene.at(11)
    assert [] == scene.ids()


def test_new_leader_scans_thousands_of_sessions_over_several_loop_iterations() -> None:

    async def scenario(scene: Scene) -> None:
        for number in range(3 * CHANGES_AT_ONCE):
            await scene.create(f"s{number}")
        turns = 0

        async def others() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        counting = asyncio.create_task(others())
        await scene.at(1)  # None of them has a TTL, so there is nothing to write.
        counting.cancel()
        assert 3 == turns

    run(scenario)


@pytest.mark.parametrize("topics_max", [1, 0], ids=["few", "many"])
def test_lock_delay_ends_on_time(monkeypatch: pytest.MonkeyPatch, topics_max: int) -> None:
    monkeypatch.setattr(sessions, "TOPICS_MAX", topics_max)

    async def scenario(scene: Scene) -> None:
        await scene.create("s1", lock_delay_ns=3_000_000_000)
        await scene.create("s2")
        assert (await scene.registry.write(KVLock("a", b"1", 0, "s1"))).value is True
        await scene.at(1)
        await scene.registry.write(SessionDestroy("s1"))
        assert 3.0 == await scene.at(1)
        assert (await scene.registry.write(KVLock("a", b"2", 0, "s2"))).value is False
        await scene.at(3.9)
        assert (await scene.registry.write(KVLock("a", b"2", 0, "s2"))).value is False
        await scene.at(4)
        assert (await scene.registry.write(KVLock("a", b"2", 0, "s2"))).value is True
        assert () == scene.registry.local(LockDelays()).value

    run(scenario)


@async_test(run)
async def test_restore_restarts_all_ttls(scene: Scene) -> None:
    await scene.create("s1", 10)
    await scene.registry.write(KVLock("a", b"1", 0, "s1"))
    dump = scene.registry.state.dump()
    await scene.at(0)
    await scene.at(11)
    assert [] == scene.ids()
    for command in restore_commands(dump):
        await scene.registry.write(command)
    assert ["s1"] == scene.ids()
    await scene.at(12)
    await scene.at(22)
    entry = scene.registry.local(KVGet("a")).value
    assert entry is not None
    assert "s1" == entry.session
    await scene.at(23)
    assert [] == scene.ids()
